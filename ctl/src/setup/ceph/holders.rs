//! Finds what uses a block device. An exclusive open alone misses loop devices and programs such as QEMU.

use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use nix::sys::stat::{major, minor};

/// The trimmed text of a file in sysfs or procfs; empty if it is missing.
pub fn attribute(folder: &Path, name: &str) -> String {
    String::from_utf8_lossy(&fs::read(folder.join(name)).unwrap_or_default())
        .trim()
        .to_owned()
}

/// The paths in a folder; none if it is missing.
pub fn entries(folder: &Path) -> Vec<PathBuf> {
    fs::read_dir(folder)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
        .collect()
}

/// `MAJOR:MINOR` of a block device.
pub fn device_number(about: &fs::Metadata) -> Option<String> {
    about
        .file_type()
        .is_block_device()
        .then(|| format!("{}:{}", major(about.rdev()), minor(about.rdev())))
}

/// The node of the device with this folder in sysfs.
pub fn node(sys: &Path) -> String {
    format!("/dev/{}", name(sys).replace('!', "/"))
}

fn name(path: &Path) -> String {
    path.file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .into_owned()
}

/// Describes a use of one of `devices`, which are folders in sysfs.
pub fn find(devices: &[PathBuf]) -> Option<String> {
    let numbers: Vec<String> = devices.iter().map(|sys| attribute(sys, "dev")).collect();
    // Other paths are not examined, because their file system may hang.
    let is_device = |path: &Path| {
        path.starts_with("/dev")
            && fs::metadata(path)
                .is_ok_and(|about| device_number(&about).is_some_and(|number| numbers.contains(&number)))
    };
    let mounts = attribute(Path::new("/proc/self"), "mountinfo");
    if let Some(folder) = mount_point(&mounts, &numbers, &is_device) {
        return Some(format!("is mounted at {folder}"));
    }
    let stacked = devices.iter().flat_map(|sys| entries(&sys.join("holders")));
    let loops = entries(Path::new("/sys/block"))
        .into_iter()
        .filter(|sys| is_device(Path::new(&attribute(sys, "loop/backing_file"))));
    if let Some(holder) = stacked.chain(loops).next() {
        return Some(format!("is held by {}", node(&holder)));
    }
    // The link of a descriptor has the permissions with which the file was opened.
    let writes = |link: &PathBuf| {
        fs::read_link(link).is_ok_and(|path| is_device(&path))
            && fs::symlink_metadata(link).is_ok_and(|about| about.mode() & 0o200 != 0)
    };
    let writer = entries(Path::new("/proc")).into_iter().find(|process| {
        name(process)
            .parse::<u32>()
            .is_ok_and(|pid| pid != std::process::id())
            && entries(&process.join("fd")).iter().any(writes)
    })?;
    Some(format!(
        "is held by process {} ({})",
        name(&writer),
        attribute(&writer, "comm")
    ))
}

/// Searches proc_pid_mountinfo(5). Btrfs shows a number of its own, so the source is compared too.
fn mount_point<'a>(
    mounts: &'a str,
    numbers: &[String],
    is_device: &dyn Fn(&Path) -> bool,
) -> Option<&'a str> {
    mounts.lines().find_map(|line| {
        let mut fields = line.split(' ');
        let (number, folder) = (fields.nth(2)?, fields.nth(1)?);
        let source = fields.skip_while(|field| *field != "-").nth(2)?;
        (numbers.iter().any(|own| own == number) || is_device(Path::new(source))).then_some(folder)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_is_found_by_number_or_source() {
        let mounts = "cut\n30 1 8:17 / /srv rw shared:1 - ext4 /dev/root rw\n31 1 0:44 / /data rw - btrfs /dev/sdc rw\n";
        let find = |number: &str, node: &str| {
            mount_point(mounts, &[number.to_owned()], &|path| path == Path::new(node))
        };
        assert_eq!(find("8:17", "/dev/sdb1"), Some("/srv"));
        assert_eq!(find("8:32", "/dev/sdc"), Some("/data"));
        assert_eq!(find("8:1", "/dev/sda1"), None);
    }
}
