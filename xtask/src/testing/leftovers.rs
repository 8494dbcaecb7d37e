//! Removes what tests leave behind if they are killed, or if their daemons outlive their own cleanup.

use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use drover_capabilities::Janitor;

use crate::Outcome;

const CGROUP_MOUNT: &str = "/sys/fs/cgroup";

/// The temporary folder of one test. It is removed with its content when it is dropped, or when the runner is killed.
pub struct Scratch {
    folder: PathBuf,
    _janitor: Janitor,
}

impl Scratch {
    /// Creates one in this machine's temporary folder.
    pub fn create() -> Outcome<Self> {
        let parent = std::env::temp_dir();
        Self::create_in(&parent).map_err(|error| {
            let parent = parent.display();
            format!("cannot create a folder in {parent}: {error}; set TMPDIR to another folder")
        })
    }

    /// The name is short, because the path of a socket has at most 107 bytes.
    fn create_in(parent: &Path) -> io::Result<Self> {
        for number in 0..=u16::MAX {
            let folder = parent.join(format!("xt{number}"));
            match fs::create_dir(&folder) {
                Err(error) if error.kind() == ErrorKind::AlreadyExists => continue,
                created => created?,
            }
            let scratch = Self {
                _janitor: Janitor::start([&folder])?,
                folder,
            };
            // The mode of `/tmp`, for processes that change their user.
            fs::set_permissions(scratch.path(), Permissions::from_mode(0o1777))?;
            return Ok(scratch);
        }
        Err(ErrorKind::AlreadyExists.into())
    }

    pub fn path(&self) -> &Path {
        &self.folder
    }
}

/// Removes the control group `drover`, which the tests' agents create below that of this process, if it is empty.
pub fn remove_cgroup() {
    let own = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    remove_cgroup_in(Path::new(CGROUP_MOUNT), &own);
}

fn remove_cgroup_in(mount: &Path, own: &str) {
    // The clusters of other runs hold a shared lock, because released agents do not create the group again.
    let Some(_lock) = File::open(mount).ok().filter(|lock| lock.try_lock().is_ok()) else {
        return;
    };
    for (controllers, group) in own
        .lines()
        .filter_map(|line| line.split_once(':')?.1.split_once(":/"))
    {
        let _ = fs::remove_dir(mount.join(controllers).join(group).join("drover"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scratch_folder_removes_only_its_own_content() {
        let parent = tempfile::tempdir().unwrap();
        let [first, second] = [(); 2].map(|()| Scratch::create_in(parent.path()).unwrap());
        fs::create_dir_all(first.path().join(".tmp/data")).unwrap();
        drop(first);
        assert!(second.path().exists());
        assert_eq!(fs::read_dir(parent.path()).unwrap().count(), 1);
    }

    #[test]
    fn only_an_empty_group_that_no_cluster_needs_is_removed() {
        let mount = tempfile::tempdir().unwrap();
        let groups = [
            "memory/own/drover",
            "drover",
            "memory/other/drover",
            "pids/drover/vmm",
        ]
        .map(|group| mount.path().join(group));
        for group in &groups {
            fs::create_dir_all(group).unwrap();
        }
        let remaining = || {
            remove_cgroup_in(mount.path(), "8:pids:/\n4:memory:/own\n0::/\n");
            groups.each_ref().map(|group| group.exists())
        };
        let cluster = File::open(mount.path()).unwrap();
        cluster.lock_shared().unwrap();
        assert_eq!(remaining(), [true; 4]);
        cluster.unlock().unwrap();
        assert_eq!(remaining(), [false, false, true, true]);
    }
}
