//! Finds the block devices and NFS mounts on which a buffer must not change during its write.
//!
//! With direct I/O the buffer is the guest's memory. A device that reads it twice, for a mirror or a checksum, would let a guest
//! store different copies, or cause errors that remove a healthy drive from its array.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::OnceLock;

use rustix::fs::{major, minor};

const DEVICES: &str = "/sys/dev/block";

/// The numbers of the devices that accept changing buffers, as `major:minor`.
static SURVEY: OnceLock<BTreeSet<OsString>> = OnceLock::new();

/// Examines all devices for later disks. Call it outside the sandbox, which has no sysfs.
pub(crate) fn survey() {
    SURVEY.get_or_init(|| {
        let devices = fs::read_dir(DEVICES).into_iter().flatten().flatten();
        let accepting = devices.filter(|device| accepts_changes(&device.path()));
        accepting
            .map(|device| device.file_name())
            .chain(accepting_nfs(&mount_table()))
            .collect()
    });
}

/// Whether the device of `file` needs stable pages, or is unknown.
pub(super) fn are_needed(file: &File) -> bool {
    let Ok(metadata) = file.metadata() else {
        return true;
    };
    let device = if metadata.is_file() {
        metadata.dev()
    } else {
        metadata.rdev()
    };
    let number = OsString::from(format!("{}:{}", major(device), minor(device)));
    match SURVEY.get().filter(|_| crate::sandbox::entered()) {
        Some(accepting) => !accepting.contains(&number),
        None => {
            !accepts_changes(&Path::new(DEVICES).join(&number))
                && !accepting_nfs(&mount_table()).contains(&number)
        }
    }
}

fn mount_table() -> String {
    String::from_utf8_lossy(&fs::read("/proc/self/mountinfo").unwrap_or_default()).into_owned()
}

/// The device numbers of the NFS mounts without Kerberos checksums. proc_pid_mountinfo(5) describes the table.
fn accepting_nfs(mount_table: &str) -> Vec<OsString> {
    let number = |line: &str| {
        let (mount, file_system) = line.split_once(" - ")?;
        let mut fields = file_system.split(' ');
        let (kind, options) = (fields.next()?, fields.nth(1)?);
        let has_checksums = options
            .split(',')
            .any(|option| matches!(option, "sec=krb5i" | "sec=krb5p"));
        let number = mount.split(' ').nth(2)?;
        (matches!(kind, "nfs" | "nfs4") && !has_checksums).then(|| OsString::from(number))
    };
    mount_table.lines().filter_map(number).collect()
}

/// `device` is a folder of sysfs. DRBD, integrity profiles and iSCSI's digests set `stable_writes`, but mirrors do not.
fn accepts_changes(device: &Path) -> bool {
    if device.join("partition").exists() {
        return accepts_changes(&device.join(".."));
    }
    let read = |name| fs::read_to_string(device.join(name)).unwrap_or_default();
    let mut lower = fs::read_dir(device.join("slaves"))
        .into_iter()
        .flatten()
        .flatten();
    // LVM reserves these names for the legs of its mirrors and arrays.
    let is_leg = |name: String| name.contains("_rimage_") || name.contains("_mimage_");
    read("queue/stable_writes").trim() == "0"
        && matches!(read("md/level").trim(), "" | "raid0" | "linear")
        && !is_leg(read("dm/name"))
        && lower.all(|device| accepts_changes(&device.path()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mirror_or_checksum_is_found_below_a_logical_volume_and_a_partition() {
        for (name, value, expected) in [
            ("md/level", "raid0\n", true),
            ("md/level", "raid1\n", false),
            ("md/level", "raid10\n", false),
            ("dm/name", "vg-pool_tdata\n", true),
            ("dm/name", "vg-pool_rimage_0\n", false),
            ("queue/stable_writes", "1\n", false),
        ] {
            let sysfs = tempfile::tempdir().unwrap();
            let (volume, lower) = (sysfs.path().join("dm-0"), sysfs.path().join("lower"));
            for (path, value) in [
                (volume.join("queue/stable_writes"), "0\n"),
                (lower.join("queue/stable_writes"), "0\n"),
                (lower.join("p1/partition"), "1\n"),
                (lower.join(name), value),
            ] {
                fs::create_dir_all(path.parent().unwrap()).unwrap();
                fs::write(path, value).unwrap();
            }
            fs::create_dir(volume.join("slaves")).unwrap();
            std::os::unix::fs::symlink(lower.join("p1"), volume.join("slaves/p1")).unwrap();
            assert_eq!(accepts_changes(&volume), expected, "{name}: {value}");
            assert!(!accepts_changes(&sysfs.path().join("unknown")));
        }
    }

    #[test]
    fn only_nfs_mounts_without_kerberos_checksums_accept_changes() {
        let table = "30 1 0:50 / /a\\040-\\040b rw shared:5 - nfs4 nas:/a rw,vers=4.2,sec=sys\n\
                     31 1 0:51 / /b rw - nfs nas:/b rw,sec=krb5,hard\n\
                     32 1 0:52 / /c rw - nfs4 nas:/c rw,sec=krb5i,hard\n\
                     33 1 0:53 / /d rw - nfs4 nas:/d rw,sec=krb5p\n\
                     34 1 9:0 / /e rw - ext4 /dev/md0 rw\n\
                     35 1 0:54 / /f rw - nfs4";
        assert_eq!(accepting_nfs(table), ["0:50", "0:51"]);
    }
}
