//! Checks whether a local controller's log shares a disk with a pool. Sharing slows hand-overs, because each
//! hand-over syncs the log, and the sync waits for the guests' writes.
//!
//! The packages put the controller's folder beside the agent's. A controller with another `data_dir` is not found.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use drover_proto::v1::HostCheck;

/// The block devices by number, in sysfs.
const DEVICES: &str = "/sys/dev/block";
/// Maximum depth of stacked block devices to follow, such as encryption on LVM on RAID.
const LAYERS_MAX: u32 = 8;

/// A warning if the pool in `folder` shares a disk with the controller's log; blocks on storage.
pub fn check(pool: &str, folder: &Path, agent_dir: &Path) -> Option<HostCheck> {
    let log = log_folder(agent_dir);
    let [log_device, pool_device] = [log.as_path(), folder].map(device_number);
    share_a_disk(Path::new(DEVICES), &log_device?, &pool_device?).then(|| {
        HostCheck::warning(
            "controller-disk",
            format!("the controller's log shares a disk with the pool {pool}, so busy guests lengthen the blackouts of migrations"),
            format!("move {} or the pool to another disk", log.display()),
        )
    })
}

/// The default data folder of a controller on this machine; it may not exist.
pub fn log_folder(agent_dir: &Path) -> PathBuf {
    agent_dir.with_file_name("controller")
}

/// `MAJOR:MINOR` of the file system that contains `path`.
fn device_number(path: &Path) -> Option<String> {
    let device = fs::metadata(path).ok()?.dev();
    Some(format!("{}:{}", libc::major(device), libc::minor(device)))
}

fn share_a_disk(devices: &Path, one: &str, other: &str) -> bool {
    let disks_of = |number: &str| disks(&devices.join(number), LAYERS_MAX);
    // Compare the device numbers too, because file systems such as ZFS and NFS have no block device.
    one == other || !disks_of(one).is_disjoint(&disks_of(other))
}

/// The folders in sysfs of the whole disks below a block device.
fn disks(device: &Path, layers: u32) -> BTreeSet<PathBuf> {
    let Ok(mut device) = device.canonicalize() else {
        return BTreeSet::new();
    };
    if device.join("partition").exists() {
        device.pop();
    }
    let lower: Vec<_> = fs::read_dir(device.join("slaves"))
        .into_iter()
        .flatten()
        .flatten()
        .collect();
    if lower.is_empty() || layers == 0 {
        return BTreeSet::from([device]);
    }
    lower
        .iter()
        .flat_map(|entry| disks(&entry.path(), layers - 1))
        .collect()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use drover_proto::v1::CheckResult;

    use super::*;

    #[test]
    fn partitions_and_logical_volumes_resolve_to_their_disk() {
        let sysfs = tempfile::tempdir().unwrap();
        let at = |path: &str| sysfs.path().join(path);
        for (number, device) in [("8:1", "sda/sda1"), ("8:2", "sda/sda2"), ("8:17", "sdb/sdb1")] {
            fs::create_dir_all(at(device)).unwrap();
            fs::write(at(device).join("partition"), "").unwrap();
            symlink(at(device), at(number)).unwrap();
        }
        fs::create_dir_all(at("dm-0/slaves")).unwrap();
        symlink(at("sda/sda2"), at("dm-0/slaves/sda2")).unwrap();
        symlink(at("dm-0"), at("253:0")).unwrap();
        let shared = ["8:2", "253:0", "8:17", "0:40"].map(|other| share_a_disk(sysfs.path(), "8:1", other));
        assert_eq!(shared, [true, true, false, false]);
        assert!(!share_a_disk(sysfs.path(), "0:40", "0:41"));
    }

    #[test]
    fn check_warns_if_a_pool_shares_a_disk_with_a_controller() {
        let folder = tempfile::tempdir().unwrap();
        let found = || check("fast", folder.path(), &folder.path().join("agent"));
        assert_eq!(found(), None);
        fs::create_dir(folder.path().join("controller")).unwrap();
        assert_eq!(found().unwrap().result(), CheckResult::Warning);
    }
}
