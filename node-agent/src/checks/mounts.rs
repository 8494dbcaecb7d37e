//! Checks in `/proc/self/mountstats` that a pool's mount supports locks, and how long a lost host's locks stay held.

use std::path::Path;

use drover_proto::v1::HostCheck;

/// Longest NFS server lease that causes no warning, in seconds.
const LEASE_S_MAX: u32 = 30;

/// A mounted file system: its type and its NFS options.
struct Mount<'a> {
    kind: &'a str,
    options: Vec<&'a str>,
}

impl<'a> Mount<'a> {
    /// The mount that contains `folder`. The longest mount point wins; among equal ones, the last mounted.
    fn of(folder: &Path, mountstats: &'a str) -> Option<Self> {
        let mounts = mountstats.split("\ndevice ").filter_map(|mount| {
            let (_, rest) = mount.lines().next()?.split_once(" mounted on ")?;
            let (point, kind) = rest.split_once(" with fstype ")?;
            let point = point.replace("\\040", " ");
            let kind = kind.split(' ').next()?;
            folder.starts_with(&point).then_some((point.len(), kind, mount))
        });
        let (_, kind, mount) = mounts.max_by_key(|(length, ..)| *length)?;
        let lists = mount.lines().filter_map(|line| {
            let (key, list) = line.trim().split_once(':')?;
            matches!(key, "opts" | "nfsv4").then_some(list.trim())
        });
        let options = lists.flat_map(|list| list.split(',')).collect();
        Some(Self { kind, options })
    }

    fn has(&self, options: &[&str]) -> bool {
        options.iter().any(|option| self.options.contains(option))
    }
}

/// Checks the mount of the pool in `folder`, a path without symbolic links.
pub fn check(pool: &str, folder: &Path, read: &impl Fn(&str) -> String) -> Vec<HostCheck> {
    let mountstats = read("/proc/self/mountstats");
    let Some(mount) = Mount::of(folder, &mountstats) else {
        return vec![HostCheck::ok("pool", format!("{pool}: writable"))];
    };
    let mut checks = Vec::new();
    if mount.has(&["nolock", "local_lock=flock", "local_lock=all"]) {
        checks.push(HostCheck::failed(
            "pool",
            format!(
                "{pool}: its locks stay on this host, so the server does not keep a lost host from writing"
            ),
            "mount it without nolock and local_lock",
        ));
    }
    if mount.has(&["vers=2", "vers=3"]) {
        checks.push(HostCheck::warning(
            "pool",
            format!(
                "{pool}: with NFSv3 a lost host keeps its locks until it is back, so its VMs cannot fail over"
            ),
            "mount it with vers=4",
        ));
    }
    if mount.has(&["soft", "softerr"]) {
        checks.push(HostCheck::warning(
            "pool",
            format!("{pool}: it is mounted soft, so a slow server ends VMs with I/O errors"),
            "mount it with hard",
        ));
    }
    let lease_s = mount
        .options
        .iter()
        .find_map(|option| option.strip_prefix("lease_time=")?.parse::<u32>().ok());
    if lease_s.is_some() && read("/sys/module/nfs/parameters/recover_lost_locks") == "Y" {
        checks.push(HostCheck::failed(
            "pool",
            format!("{pool}: this host takes lost locks again, and could overwrite the disk of a VM that has failed over"),
            "echo N > /sys/module/nfs/parameters/recover_lost_locks, and remove that option from /etc/modprobe.d",
        ));
    }
    if let Some(lease_s) = lease_s.filter(|lease_s| *lease_s > LEASE_S_MAX) {
        checks.push(HostCheck::warning(
            "pool",
            format!("{pool}: after the loss of a host, its VMs wait {lease_s} s until the NFS server revokes their locks"),
            "on a Linux server: nfsconf --set nfsd lease-time 20; systemctl restart nfs-server",
        ));
    }
    if checks.is_empty() {
        let locks = lease_s.map_or_else(String::new, |lease_s| {
            format!("; a lost host's locks last {lease_s} s")
        });
        checks.push(HostCheck::ok(
            "pool",
            format!("{pool}: writable, on {}{locks}", mount.kind),
        ));
    }
    checks
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::CheckResult::{self, Failed, Warning};
    use proptest::prelude::*;

    use super::*;
    use crate::checks::kernel::tests::files;

    fn found(folder: &str, options: &str, lease_s: u32) -> Vec<(CheckResult, String)> {
        let mountstats = format!(
            "device /dev/sda1 mounted on / with fstype ext4\n\
             device systemd-1 mounted on /mnt/a\\040b with fstype autofs\n\
             device server:/vms mounted on /mnt/a\\040b with fstype nfs4 statvers=1.1\n\
             \topts:\trw,{options},proto=tcp\n\tage:\t5\n\
             \tnfsv4:\tbm0=0xfdffbfff,sessions,lease_time={lease_s},lease_expired=0\n\
             device proc mounted on /proc with fstype proc"
        );
        let checks = check(
            "p",
            Path::new(folder),
            &files(&[("/proc/self/mountstats", &mountstats)]),
        );
        checks
            .into_iter()
            .map(|check| (check.result(), check.message))
            .collect()
    }

    #[test]
    fn mount_check_result_depends_on_mount_options() {
        let good = "vers=4.2,hard,local_lock=none";
        for (folder, options, lease_s, result, words) in [
            (
                "/mnt/a b/vms",
                good,
                20,
                CheckResult::Ok,
                "on nfs4; a lost host's locks last 20 s",
            ),
            ("/mnt/a bc", good, 90, CheckResult::Ok, "on ext4"),
            ("/mnt/a b", good, 90, Warning, "wait 90 s"),
            (
                "/mnt/a b",
                "vers=4.2,hard,local_lock=flock",
                20,
                Failed,
                "stay on this host",
            ),
            ("/mnt/a b", "vers=3,hard", 20, Warning, "NFSv3"),
            ("/mnt/a b", "vers=4.2,soft", 20, Warning, "soft"),
        ] {
            let found = found(folder, options, lease_s);
            assert!(
                matches!(&found[..], [(is, message)] if *is == result && message.contains(words)),
                "{found:?}"
            );
        }
    }

    proptest! {
        #[test]
        fn check_handles_arbitrary_mountstats(text in "(device |mounted on |with fstype |opts:|lease_time=|[ -~]|\n|/){0,60}") {
            prop_assert!(!check("p", Path::new("/a"), &|_| text.clone()).is_empty());
        }
    }
}
