//! Probes for installed programs.

use std::env;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::Probe;

/// Searched after `PATH`, which may be unset or lack the administrator's programs.
const SYSTEM_FOLDERS: [&str; 4] = ["/usr/sbin", "/sbin", "/usr/bin", "/bin"];

/// The file of a program. An absolute path stands for itself.
pub fn find(program: &str) -> Option<PathBuf> {
    env::split_paths(&env::var_os("PATH").unwrap_or_default())
        .chain(SYSTEM_FOLDERS.map(PathBuf::from))
        .map(|folder| folder.join(program))
        .find(|file| file.is_file())
}

/// The trimmed output of a command that succeeds, or else its error message.
pub fn output(command: &mut Command) -> Result<String, String> {
    let output = command
        .stdin(Stdio::null())
        .output()
        .map_err(|error| error.to_string())?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() {
        return Ok(text(&output.stdout));
    }
    Err(text(&output.stderr))
}

fn not_installed(program: &str, package: &str) -> String {
    format!("{program} is not installed (package {package})")
}

/// The program is installed, possibly as an applet of busybox.
pub fn any_version(program: &str, package: &str) -> Probe {
    find(program)
        .map(drop)
        .ok_or_else(|| not_installed(program, package))
}

/// The programs are installed. Applets of busybox do not count, because they lack most options.
pub fn installed(programs: &[&str], package: &str) -> Probe {
    let is_applet = |file: &Path| file.canonicalize().is_ok_and(|file| file.ends_with("busybox"));
    for program in programs {
        if find(program).is_none_or(|file| is_applet(&file)) {
            return Err(not_installed(program, package));
        }
    }
    Ok(())
}

pub fn dpkg() -> Probe {
    installed(&["dpkg-deb"], "dpkg")?;
    installed(&["dpkg-shlibdeps"], "dpkg-dev")?;
    installed(&["apt"], "apt")
}

pub fn systemd() -> Probe {
    installed(&["/lib/systemd/systemd"], "systemd")?;
    installed(&["setpriv", "unshare", "nsenter"], "util-linux")?;
    installed(&["pgrep"], "procps")?;
    installed(&["groupadd"], "passwd")
}

pub fn chromium() -> Probe {
    let browser = env::var("CHROMIUM").unwrap_or_else(|_| "chromium".to_owned());
    installed(&[&browser], "chromium")
}

pub fn s3_server() -> Probe {
    let missing =
        "SeaweedFS's program weed is not installed, nor is micromamba, which gets it from conda-forge";
    let found = find("weed").or_else(|| find("micromamba"));
    found.map(drop).ok_or_else(|| missing.to_owned())
}

pub fn rclone_s3() -> Probe {
    let serves_s3 =
        || output(Command::new("rclone").args(["serve", "--help"])).is_ok_and(|help| help.contains(" s3 "));
    if find("micromamba").is_some() || serves_s3() {
        return Ok(());
    }
    Err("rclone 1.65 or newer is not installed, nor is micromamba, which gets it from conda-forge".to_owned())
}

pub fn spin() -> Probe {
    installed(&["spin"], "spin")?;
    installed(&["gcc"], "gcc")
}

/// The major and minor number of a version such as `v20.19.1` or `3.11`.
fn parse_version(text: &str) -> Option<(u32, u32)> {
    let mut numbers = text.trim_start_matches('v').split('.');
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

fn at_least(program: &str, version: &str, oldest: (u32, u32)) -> Probe {
    if parse_version(version) >= Some(oldest) {
        return Ok(());
    }
    Err(format!(
        "{program} {version} is older than {}.{}",
        oldest.0, oldest.1
    ))
}

pub fn node(oldest: (u32, u32)) -> Probe {
    let version =
        output(Command::new("node").arg("--version")).map_err(|_| not_installed("node", "nodejs"))?;
    at_least("Node.js", &version, oldest)?;
    installed(&["npm"], "npm")
}

pub fn python() -> Probe {
    // Debian ships venv with Python, but ensurepip, which venv needs, in another package.
    let script = "import ensurepip, sys, venv; print('%d.%d' % sys.version_info[:2])";
    let version = output(Command::new("python3").args(["-c", script]))
        .map_err(|_| not_installed("python3 with venv", "python3-venv"))?;
    at_least("Python", &version, (3, 11))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_compared_by_their_numbers() {
        for version in ["v20.19.0", "v20.100.1", "22.0"] {
            assert_eq!(at_least("Node.js", version, (20, 19)), Ok(()));
        }
        for version in ["v9.20.0", "v20.2.0", "unknown"] {
            assert!(at_least("Node.js", version, (20, 19)).is_err(), "{version}");
        }
    }

    #[test]
    fn a_missing_program_is_named_with_its_package() {
        assert_eq!(any_version("sh", "dash"), Ok(()));
        assert_eq!(
            installed(&["no-such-program"], "tools"),
            Err("no-such-program is not installed (package tools)".to_owned())
        );
    }
}
