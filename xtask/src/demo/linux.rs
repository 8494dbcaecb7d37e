//! The demo with the distribution's Linux kernel: a file in memory and one on disk keep their checksums across a migration.

use super::cluster::{Cluster, START_TIMEOUT};
use super::migration::Migration;
use super::shell::Shell;
use crate::Outcome;
use crate::tool::show;

/// The images that `ctl dev up` adds.
const KERNEL: &str = "linux";
const INITRD: &str = "linux-initrd";
/// The network that `ctl dev up` creates where it can.
const NETWORK: &str = "nat0";

/// Writes random data to a file in memory (`/tmp` is a tmpfs) and to one on the disk.
const WRITE_FILES: [&str; 3] = [
    "mke2fs /dev/vda >/dev/null && mount -t ext4 /dev/vda /mnt",
    "head -c 4194304 /dev/urandom >/tmp/in-memory",
    "head -c 4194304 /dev/urandom >/mnt/on-disk && sync",
];

/// Boots the guest and migrates it; returns the result.
pub fn play(cluster: &Cluster) -> Outcome<String> {
    if !cluster.names("image")?.iter().any(|image| image == INITRD) {
        return Err(
            "failed: the cluster has no Linux guest; see the warning of `ctl dev up` above".to_owned(),
        );
    }
    let has_network = cluster.names("network")?.iter().any(|name| name == NETWORK);
    let vm = cluster.free_name("linux")?;
    start(cluster, &vm, has_network)?;

    println!("\nWaiting for Linux to boot.");
    let mut shell = Shell::attach(cluster.ctl(&["vm", "console", &vm]))?;
    let release = shell.show("uname -sr")?;
    if has_network {
        shell.ask("until ip route | grep -q default; do sleep 1; done")?;
        shell.show("ip -4 addr show eth0 | grep inet")?;
    }
    for command in WRITE_FILES {
        shell.show(command)?;
    }
    let in_memory = shell.show("sha256sum /tmp/in-memory")?;
    let on_disk = shell.show("sha256sum /mnt/on-disk")?;
    println!();

    let migration = Migration::run(cluster, &vm)?;

    println!();
    compare("in memory", &in_memory, &shell.show("sha256sum /tmp/in-memory")?)?;
    // Direct I/O: the guest's page cache has migrated too, and would answer instead of the disk.
    let read_disk = "dd if=/mnt/on-disk iflag=direct bs=1M status=none | sha256sum";
    compare("on disk", &on_disk, &shell.show(read_disk)?)?;
    check_kernel_log(&shell.ask("dmesg | grep ACPI")?)?;
    Ok(format!(
        "{migration}, {} kept its files in memory and on disk",
        release.trim()
    ))
}

/// Creates a volume and a VM, both named `vm`, and starts the VM.
fn start(cluster: &Cluster, vm: &str, has_network: bool) -> Outcome<()> {
    show(&mut cluster.ctl(&["volume", "create", vm, "--size", "32M"]))?;
    let mut create = cluster.ctl(&["vm", "create", vm, "--image", KERNEL, "--initrd", INITRD]);
    create.args([
        "--cmdline",
        "console=ttyS0 quiet",
        "--memory",
        "160MiB",
        "--disk",
        vm,
    ]);
    if has_network {
        create.args(["--nic", NETWORK]);
    }
    show(create.args(["--start", "--wait", "--timeout", START_TIMEOUT]))
}

/// Compares two outputs of `sha256sum`.
fn compare(place: &str, before: &str, after: &str) -> Outcome<()> {
    match (checksum(before), checksum(after)) {
        (Some(before), Some(after)) if before == after => Ok(()),
        _ => Err(format!(
            "failed: the checksum of the file {place} was `{}` and is now `{}`",
            before.trim(),
            after.trim()
        )),
    }
}

/// The SHA-256 sum in `output`, which may also have kernel messages.
fn checksum(output: &str) -> Option<&str> {
    let is_sum = |word: &&str| word.len() == 64 && word.bytes().all(|byte| byte.is_ascii_hexdigit());
    output.split_whitespace().find(is_sum)
}

/// Fails if the kernel has logged an error about the VMM's ACPI tables or devices.
fn check_kernel_log(log: &str) -> Outcome<()> {
    let is_error = |line: &&str| line.contains("ACPI Error") || line.contains("ACPI BIOS Error");
    match log.lines().find(is_error) {
        Some(line) => Err(format!("failed: the guest's kernel logged: {line}")),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_changed_or_missing_checksum_fails() {
        let (one, other) = ("a".repeat(64), "b".repeat(64));
        assert_eq!(
            compare("on disk", &format!("{one}  /mnt/file\n"), &format!("{one}  -\n")),
            Ok(())
        );
        assert!(compare("on disk", &one, &other).is_err());
        assert!(compare("on disk", "no such file", "no such file").is_err());
    }

    #[test]
    fn an_acpi_error_fails() {
        let good = "[0.1] ACPI: Interpreter enabled\n";
        assert_eq!(check_kernel_log(good), Ok(()));
        let bad = format!("{good}[0.2] ACPI Error: Could not enable GlobalLock event\n");
        assert!(check_kernel_log(&bad).is_err_and(|error| error.contains("GlobalLock")));
    }
}
