//! The progress of a maintenance run, in a file beside the development cluster's folder.
//!
//! The file exists from a run's first drain to its end. It is written only when the run advances, so its modification time
//! tells how long the run has been idle.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard};
use std::time::{SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};

use crate::context::{default_dev_dir, env_path};
use crate::failure::{CliError, Exit, Result};
use crate::units::to_ms;

/// Where a run is.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Run {
    pub exec: String,
    pub hosts: Vec<String>,
    pub done: Vec<String>,
    /// Hosts for which the command has succeeded, and which boot they ran before.
    pub ran: BTreeMap<String, String>,
    /// When each host was done, in Unix milliseconds.
    #[serde(default)]
    pub done_ms: BTreeMap<String, u64>,
    /// Whether the user left the order of the hosts open.
    #[serde(default)]
    pub monitors_first: bool,
}

impl Run {
    /// Leaves out the hosts that are no longer in the cluster, and returns them.
    pub fn drop_removed(&mut self, exists: impl Fn(&str) -> bool) -> Vec<String> {
        self.done.retain(|host| exists(host));
        self.done_ms.retain(|host, _| exists(host));
        self.ran.retain(|host, _| exists(host));
        self.hosts.extract_if(.., |host| !exists(host)).collect()
    }

    pub fn is_complete(&self) -> bool {
        self.hosts.iter().all(|host| self.done.contains(host))
    }
}

/// A run and its file.
pub(super) struct Noted {
    path: PathBuf,
    run: Mutex<Run>,
}

impl Noted {
    /// Changes nothing on the disk.
    pub fn new(cluster: &str) -> Result<Self> {
        let folder = default_dev_dir(env_path)?;
        let folder = folder.parent().unwrap_or(&folder);
        Ok(Self {
            path: folder.join(format!("maintenance-{cluster}.json")),
            run: Mutex::default(),
        })
    }

    /// The run in the file, and when it last advanced in Unix milliseconds.
    ///
    /// # Errors
    /// The file exists, but cannot be read. Ignoring it would repeat the finished hosts.
    pub fn unfinished(&self) -> Result<Option<(Run, u64)>> {
        let read = std::fs::read(&self.path).and_then(|bytes| Ok(serde_json::from_slice::<Run>(&bytes)?));
        let mut run = match read {
            Ok(run) => run,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            Err(error) => {
                let message = format!(
                    "the progress of an unfinished run in {} cannot be read: {error}; start again with --anew",
                    self.path.display()
                );
                return Err(CliError::new(Exit::Refused, "maintenance", message));
            }
        };
        let changed = std::fs::metadata(&self.path).and_then(|file| file.modified());
        let changed_ms = changed.map_or(0, unix_ms);
        // The files of older releases have no times, and may name a host twice.
        run.hosts = each_once(&run.hosts);
        for host in &run.done {
            run.done_ms.entry(host.clone()).or_insert(changed_ms);
        }
        Ok(Some((run, changed_ms)))
    }

    pub fn run(&self) -> MutexGuard<'_, Run> {
        self.run.lock().expect("no holder of the run's lock panics")
    }

    /// Creates the file's folder, so that a run which cannot do so fails before its first drain.
    pub fn prepare(&self) -> Result<()> {
        let Some(folder) = self.path.parent() else {
            return Ok(());
        };
        std::fs::create_dir_all(folder).map_err(|error| CliError::io(folder.display(), &error))
    }

    /// Creates the file, unless it exists.
    pub fn begin(&self) -> Result<()> {
        if self.path.exists() {
            return Ok(());
        }
        self.change(|_| {})
    }

    pub fn change(&self, change: impl FnOnce(&mut Run)) -> Result<()> {
        let mut run = self.run();
        change(&mut run);
        let staged = self.path.with_extension("new");
        let bytes = serde_json::to_vec(&*run).unwrap_or_default();
        std::fs::write(&staged, bytes)
            .and_then(|()| std::fs::File::open(&staged)?.sync_all())
            .and_then(|()| std::fs::rename(&staged, &self.path))
            .map_err(|error| CliError::io(self.path.display(), &error))
    }

    /// Removes the file, if it exists.
    pub fn discard(&self) -> Result<()> {
        match std::fs::remove_file(&self.path) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                Err(CliError::io(self.path.display(), &error))
            }
            _ => Ok(()),
        }
    }
}

pub(super) fn unix_ms(time: SystemTime) -> u64 {
    to_ms(time.duration_since(UNIX_EPOCH).unwrap_or_default())
}

/// The hosts in the same order, without repetitions.
pub(super) fn each_once(hosts: &[String]) -> Vec<String> {
    let mut seen = BTreeSet::new();
    hosts.iter().filter(|host| seen.insert(*host)).cloned().collect()
}
