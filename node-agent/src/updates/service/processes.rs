//! Facts from `/proc` that do not depend on the distribution: the boot, the kernel, running VMMs and outdated Ceph daemons.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader};
use std::path::{Path, PathBuf};

use drover_proto::v1::HostUpdates;

use super::ceph_encryption;

const CEPH_DAEMONS: [&str; 3] = ["ceph-mon", "ceph-mgr", "ceph-osd"];
/// The kernel appends this to the path of a file that was replaced or removed (proc_pid_exe(5)).
const DELETED: &str = " (deleted)";

/// Refuses a reboot that was ordered for another boot, or that would hit a guest.
pub(super) fn check_reboot(proc: &Path, boot_id: &str) -> Result<(), String> {
    let unknown = |error| format!("the host was not rebooted: {}: {error}", proc.display());
    if read_line(&proc.join("sys/kernel/random/boot_id")).map_err(unknown)? != boot_id {
        return Err("the host was not rebooted, because the order is for another boot".to_owned());
    }
    let vmms = named(proc, &["drover-vmm"]).map_err(unknown)?;
    match vmms
        .iter()
        .find(|vmm| has_vm(vmm))
        .and_then(|vmm| vmm.file_name())
    {
        Some(pid) => Err(format!(
            "the host was not rebooted, because a VM runs in drover-vmm (process {})",
            pid.display()
        )),
        None => Ok(()),
    }
}

/// Adds the kernel's release and the need to restart Ceph.
pub(super) fn complete(proc: &Path, updates: HostUpdates) -> HostUpdates {
    let daemons = named(proc, &CEPH_DAEMONS).unwrap_or_default();
    HostUpdates {
        kernel: read_line(&proc.join("sys/kernel/osrelease")).unwrap_or_default(),
        ceph_restart_needed: daemons.iter().any(|daemon| runs_replaced_code(daemon))
            || ceph_encryption::awaits_restart(&proc.join("self/root")),
        ..updates
    }
}

/// The folders of the processes that have one of these names.
fn named(proc: &Path, names: &[&str]) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(proc)? {
        let process = entry?.path();
        if read_line(&process.join("comm")).is_ok_and(|name| names.contains(&name.as_str())) {
            found.push(process);
        }
    }
    Ok(found)
}

/// Whether a VMM was started for a VM. The agent starts others to ask for their features, such as right after an upgrade.
fn has_vm(vmm: &Path) -> bool {
    let arguments = fs::read(vmm.join("cmdline")).unwrap_or_default();
    (arguments.split(|byte| *byte == 0)).any(|argument| argument.starts_with(b"--config"))
}

/// Every library counts, such as OpenSSL, because needrestart leaves Ceph's daemons to the maintenance runs.
fn runs_replaced_code(daemon: &Path) -> bool {
    let is_replaced_library = |mapping: String| mapping.ends_with(DELETED) && mapping.contains(".so");
    fs::read_link(daemon.join("exe")).is_ok_and(|program| program.to_string_lossy().ends_with(DELETED))
        || File::open(daemon.join("maps")).is_ok_and(|maps| {
            BufReader::new(maps)
                .lines()
                .map_while(Result::ok)
                .any(is_replaced_library)
        })
}

fn read_line(file: &Path) -> io::Result<String> {
    Ok(fs::read_to_string(file)?.trim_end().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_replaced_library_needs_a_restart() {
        let daemon = tempfile::tempdir().unwrap();
        for (file, expected) in [
            ("/usr/lib/x86_64-linux-gnu/libcrypto.so.3", false),
            ("/usr/lib/x86_64-linux-gnu/libcrypto.so.3 (deleted)", true),
            ("/[aio] (deleted)", false),
        ] {
            let maps = format!("7f00-7f10 r-xp 00000000 08:01 17 {file}\n");
            fs::write(daemon.path().join("maps"), maps).unwrap();
            assert_eq!(runs_replaced_code(daemon.path()), expected, "{file}");
        }
    }
}
