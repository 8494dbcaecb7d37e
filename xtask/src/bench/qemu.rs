//! Finds the QEMU that migrations, storage, disks and NICs are compared with: the system's if it is recent enough, else that of
//! Debian 12's backports.
//!
//! The backport is unpacked into the target folder. apt works with its own sources, lists and cache there, so nothing on the
//! system changes.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use crate::Outcome;
use crate::artifacts::target_dir;
use crate::setup::debian_mirror;
use crate::tool::{ask, command};

const PROGRAM: &str = "qemu-system-x86_64";
const PACKAGE: &str = "qemu-system-x86";

/// The package of QEMU's RBD driver, and the driver's file in it.
const RBD_DRIVER: (&str, &str) = ("qemu-block-extra", "usr/lib/x86_64-linux-gnu/qemu/block-rbd.so");

/// The oldest major version that the comparison accepts.
const MAJOR_MIN: u32 = 10;

/// The Debian release whose backports have that version.
const RELEASE: &str = "bookworm";

/// The C library must be the one of the system's dynamic loader.
const NEVER_UNPACKED: [&str; 2] = ["libc6", "libc-bin"];

/// Starts the unpacked QEMU with its own libraries, modules and firmware. It starts no other program, because the start of QEMU
/// is part of the measured time.
const WRAPPER: &str = r#"#!/bin/sh
root="${0%/*}"
export LD_LIBRARY_PATH="$root/usr/lib/x86_64-linux-gnu:$root/lib/x86_64-linux-gnu:$root/usr/lib/x86_64-linux-gnu/ceph"
export QEMU_MODULE_DIR="$root/usr/lib/x86_64-linux-gnu/qemu"
exec "$root/usr/bin/qemu-system-x86_64" -L "$root/usr/share/qemu" -L "$root/usr/share/seabios" -L /usr/share/seabios "$@"
"#;

/// A QEMU of version [`MAJOR_MIN`] or newer.
pub fn recent() -> Outcome<PathBuf> {
    if is_recent(Path::new(PROGRAM)) {
        return Ok(PROGRAM.into());
    }
    let folder = target_dir()?.join("bench-qemu");
    let wrapper = folder.join(PROGRAM);
    if !is_recent(&wrapper) || !folder.join(RBD_DRIVER.1).exists() {
        unpack_backport(&folder).map_err(|why| {
            format!(
                "The benchmark compares with QEMU {MAJOR_MIN} or newer, which is not installed and cannot be unpacked: {why}\n\
                 Name a QEMU of any version with --qemu PROGRAM, or run only Drover's migrations with --peer none."
            )
        })?;
    }
    Ok(wrapper)
}

fn is_recent(program: &Path) -> bool {
    ask(&mut command(program, &["--version"])).is_ok_and(|text| major_version(&text) >= Some(MAJOR_MIN))
}

/// The major version in the output of `--version`.
fn major_version(text: &str) -> Option<u32> {
    text.split_once("version ")?.1.split('.').next()?.parse().ok()
}

/// Replaces `folder` with the unpacked backport and the dependencies that the system lacks. The wrapper is written last, so a
/// folder that has it is complete.
fn unpack_backport(folder: &Path) -> Outcome<()> {
    let mirror = mirror()?;
    eprintln!(
        "Unpacking QEMU from {RELEASE}-backports into {}",
        folder.display()
    );
    let failed = |error: std::io::Error| format!("{}: {error}", folder.display());
    if folder.exists() {
        fs::remove_dir_all(folder).map_err(failed)?;
    }
    let state = folder.join("apt");
    for name in ["lists/partial", "cache/archives/partial", "empty", "downloads"] {
        fs::create_dir_all(state.join(name)).map_err(failed)?;
    }
    fs::write(state.join("sources.list"), sources(&mirror)).map_err(failed)?;
    fs::write(state.join("apt.conf"), configuration(&state)).map_err(failed)?;
    let downloads = state.join("downloads");
    let apt_get = |words: &[&str]| {
        let mut apt_get = command("apt-get", &["-q", "-c"]);
        ask(apt_get
            .arg(state.join("apt.conf"))
            .args(words)
            .current_dir(&downloads))
    };
    let backports = format!("{RELEASE}-backports");
    apt_get(&["--error-on=any", "update"])?;
    let plan = apt_get(&[
        "-s",
        "--no-install-recommends",
        "--reinstall",
        "-t",
        &backports,
        "install",
        PACKAGE,
        RBD_DRIVER.0,
    ])?;
    apt_get(&[&["-t", &backports, "download"], &planned_packages(&plan)[..]].concat())?;
    for archive in fs::read_dir(&downloads).map_err(failed)? {
        ask(command("dpkg-deb", &["-x"])
            .arg(archive.map_err(failed)?.path())
            .arg(folder))?;
    }
    fs::remove_dir_all(&state).map_err(failed)?;
    let wrapper = folder.join(PROGRAM);
    fs::write(&wrapper, WRAPPER).map_err(failed)?;
    fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755)).map_err(failed)?;
    match ask(&mut command(&wrapper, &["--version"]))? {
        text if major_version(&text) >= Some(MAJOR_MIN) => Ok(()),
        text => Err(format!(
            "{backports} has {}",
            text.lines().next().unwrap_or_default()
        )),
    }
}

/// The mirror from which this machine gets Debian 12.
fn mirror() -> Outcome<String> {
    let system = fs::read_to_string("/etc/os-release").unwrap_or_default();
    if !system
        .lines()
        .any(|line| line == format!("VERSION_CODENAME={RELEASE}"))
    {
        return Err("this system is not Debian 12".to_owned());
    }
    debian_mirror().ok_or_else(|| "apt knows no Debian mirror; run `apt-get update`".to_owned())
}

fn sources(mirror: &str) -> String {
    let line = |suffix| {
        format!(
            "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg target=Packages] {mirror} {RELEASE}{suffix} main\n"
        )
    };
    ["", "-backports"].map(line).concat()
}

/// The apt configuration that is read after the system's. It keeps settings such as proxies, and drops the hooks that would
/// update the system's caches.
fn configuration(state: &Path) -> String {
    let state = state.display();
    format!(
        "Dir::Etc::SourceList \"{state}/sources.list\";\n\
         Dir::Etc::SourceParts \"{state}/empty\";\n\
         Dir::State::Lists \"{state}/lists\";\n\
         Dir::Cache \"{state}/cache\";\n\
         Dir::Log \"{state}/cache\";\n\
         #clear APT::Update::Pre-Invoke;\n\
         #clear APT::Update::Post-Invoke;\n\
         #clear APT::Update::Post-Invoke-Success;\n"
    )
}

/// The packages in the lines `Inst name …` of a simulated installation.
fn planned_packages(plan: &str) -> Vec<&str> {
    plan.lines()
        .filter_map(|line| line.strip_prefix("Inst ")?.split_whitespace().next())
        .filter(|package| !NEVER_UNPACKED.contains(package))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn major_version_is_read_from_the_first_line() {
        assert_eq!(
            major_version("QEMU emulator version 10.0.2 (Debian 1:10.0.2)\n"),
            Some(10)
        );
        assert_eq!(major_version("QEMU emulator version 7.2.22"), Some(7));
        assert_eq!(major_version(""), None);
    }

    #[test]
    fn plan_yields_its_packages_without_the_c_library() {
        let plan = "Reading package lists...\nInst libc6 [2.36] (2.37)\nInst seabios (1.16.3)\nConf seabios (1.16.3)\n";
        assert_eq!(planned_packages(plan), ["seabios"]);
    }
}
