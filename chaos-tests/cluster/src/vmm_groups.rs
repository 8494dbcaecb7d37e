//! Removes the control groups that agents create for their VMMs, and cannot remove when they are killed.
//!
//! The agents of all tests share one parent group, which released agents create only when they start. So each cluster holds
//! a shared lock, and only the last one removes the parent.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::slowed;

const MOUNT: &str = "/sys/fs/cgroup";
/// The name of a VMM's group begins with this many digits of the digest of its agent's data folder.
const AGENT_CHARS: usize = 8;
/// An empty group of this age is a leftover. A younger one may belong to a VMM that another test is starting.
const LEFTOVER_AGE: Duration = Duration::from_secs(60);

/// The groups of a cluster's VMMs. Create it before the agents start, and drop it after all processes have ended.
pub struct VmmGroups {
    agents: Vec<String>,
    /// `None`: this machine has no control groups.
    lock: Option<File>,
}

impl VmmGroups {
    /// The groups of the agents with these data folders.
    pub fn of(data_dirs: impl IntoIterator<Item = PathBuf>) -> Self {
        let digest = |folder: PathBuf| {
            blake3::hash(folder.as_os_str().as_encoded_bytes()).to_hex()[..AGENT_CHARS].to_owned()
        };
        Self {
            agents: data_dirs.into_iter().map(digest).collect(),
            lock: File::open(MOUNT).ok().filter(|lock| lock.lock_shared().is_ok()),
        }
    }

    fn is_leftover(&self, group: &fs::DirEntry) -> bool {
        let name = group.file_name();
        let created = group.metadata().and_then(|group| group.modified());
        self.agents
            .iter()
            .any(|agent| name.to_string_lossy().starts_with(agent))
            || created.is_ok_and(|created| created.elapsed().is_ok_and(|age| age > slowed(LEFTOVER_AGE)))
    }
}

/// The kernel refuses to remove a group that is in use.
impl Drop for VmmGroups {
    fn drop(&mut self) {
        let parents = parents();
        for group in parents.iter().flat_map(fs::read_dir).flatten().flatten() {
            if self.is_leftover(&group) {
                let _ = fs::remove_dir(group.path());
            }
        }
        let is_last = |lock: &File| lock.unlock().is_ok() && lock.try_lock().is_ok();
        if self.lock.as_ref().is_some_and(is_last) {
            for parent in parents {
                let _ = fs::remove_dir(parent);
            }
        }
    }
}

/// The parent of the VMMs' groups in each hierarchy.
fn parents() -> Vec<PathBuf> {
    let own = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let parent = |line: &str| {
        let (controllers, group) = line.split_once(':')?.1.split_once(":/")?;
        Some(Path::new(MOUNT).join(controllers).join(group).join("drover"))
    };
    own.lines().filter_map(parent).collect()
}
