//! Probes for programs that tests unpack from the distribution's packages if they are not installed.

use std::env;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::Probe;
use crate::programs::{find, installed, output};

const QEMU: &str = "qemu-system-x86_64";

/// Succeeds if `present`, or if apt's package lists have one of `packages`.
fn present_or_in_apt(present: bool, packages: &[&str]) -> Probe {
    let is_known = |package: &&str| {
        output(Command::new("apt-cache").args(["show", package]))
            .is_ok_and(|record| record.contains("\nFilename:"))
    };
    if present || packages.iter().any(is_known) {
        return Ok(());
    }
    Err(format!(
        "{} is neither installed nor available through apt",
        packages.join(" or ")
    ))
}

/// Whether the emulated host's cache has this folder. Looking there is much quicker than asking apt.
fn is_unpacked(name: &str) -> bool {
    let variable = |name| {
        env::var_os(name)
            .filter(|value| !value.is_empty())
            .map(PathBuf::from)
    };
    variable("XDG_CACHE_HOME")
        .or_else(|| Some(variable("HOME")?.join(".cache")))
        .is_some_and(|cache| cache.join("drover/emulated-host").join(name).exists())
}

pub fn prometheus() -> Probe {
    present_or_in_apt(
        installed(&["prometheus", "promtool"], "prometheus").is_ok(),
        &["prometheus"],
    )
}

pub fn proxies() -> Probe {
    ["nginx", "haproxy"]
        .into_iter()
        .try_for_each(|name| present_or_in_apt(find(name).is_some(), &[name]))
}

pub fn mail_server() -> Probe {
    let imported = output(Command::new("/usr/bin/python3").args(["-c", "import aiosmtpd.smtp"]));
    present_or_in_apt(imported.is_ok(), &["python3-aiosmtpd"])
}

pub fn ceph() -> Probe {
    present_or_in_apt(is_unpacked("ceph"), &["ceph-osd"])
}

pub fn qemu() -> Probe {
    present_or_in_apt(find(QEMU).is_some() || is_unpacked(QEMU), &["qemu-system-x86"])
}

fn has_static_busybox() -> bool {
    find("busybox").is_some_and(|busybox| output(Command::new("ldd").arg(busybox)).is_err())
}

/// Whether the running kernel's image is readable and it has KVM for AMD processors, which QEMU emulates.
fn has_usable_kernel() -> bool {
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let modules = Path::new("/lib/modules").join(release.trim());
    let images = [
        modules.join("vmlinuz"),
        format!("/boot/vmlinuz-{}", release.trim()).into(),
    ];
    images.iter().any(|image| fs::File::open(image).is_ok())
        && fs::read_to_string(modules.join("modules.dep")).is_ok_and(|list| list.contains("/kvm-amd.ko"))
}

pub fn emulated_host() -> Probe {
    qemu()?;
    present_or_in_apt(
        is_unpacked("busybox") || has_static_busybox(),
        &["busybox-static"],
    )?;
    present_or_in_apt(
        is_unpacked("kernel") || has_usable_kernel(),
        &["linux-image-cloud-amd64", "linux-image-virtual"],
    )
}

pub fn firmware_guests() -> Probe {
    for (file, package) in [
        ("/usr/share/OVMF/OVMF_CODE_4M.fd", "ovmf"),
        ("/usr/share/seabios/vgabios-ramfb.bin", "seabios"),
        ("cpio", "cpio"),
        ("mformat", "mtools"),
        ("mkfs.xfs", "xfsprogs"),
        ("qemu-img", "qemu-utils"),
        ("sfdisk", "fdisk"),
        ("xorrisofs", "xorriso"),
    ] {
        installed(&[file], package)?;
    }
    // An archive with this kernel is Debian's, and has the other packages too.
    present_or_in_apt(false, &["linux-image-cloud-amd64"])
}

pub fn intel_host() -> Probe {
    for (file, package) in [
        (
            "/usr/share/keyrings/debian-archive-keyring.gpg",
            "debian-archive-keyring",
        ),
        ("cpio", "cpio"),
        ("lz4", "lz4"),
        ("mke2fs", "e2fsprogs"),
        ("objcopy", "binutils"),
        ("xorrisofs", "xorriso"),
        ("xz", "xz-utils"),
    ] {
        installed(&[file], package)?;
    }
    debian_mirror()
}

/// Programs that were built on another release may not run on Debian 13, and an upgrade to it must begin with Debian 12.
pub fn debian_13() -> Probe {
    let version = fs::read_to_string("/etc/debian_version").unwrap_or_default();
    if !version.starts_with("12.") {
        return Err("this machine does not run Debian 12".to_owned());
    }
    installed(&["mmdebstrap"], "mmdebstrap")?;
    installed(
        &["/usr/share/keyrings/debian-archive-trixie-automatic.gpg"],
        "debian-archive-keyring",
    )?;
    debian_mirror()
}

fn debian_mirror() -> Probe {
    match output(Command::new("apt-get").args(["indextargets", "Label: Debian"])) {
        Ok(lists) if !lists.is_empty() => Ok(()),
        _ => Err("apt knows no Debian mirror".to_owned()),
    }
}
