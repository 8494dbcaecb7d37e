//! The results of the last orders, in one file that survives a power cut.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::updates::Request;
use crate::util::files::private_options;

const FILE: &str = "results.json";
const STAGED_FILE: &str = "results.new";
/// Number of results that are kept. The cluster repeats only a host's newest order.
const RESULTS_MAX: usize = 32;

#[derive(Serialize, Deserialize)]
struct Entry {
    order: String,
    failure: Option<String>,
}

/// The stored results, oldest first. The caller must hold the service's lock.
pub(super) struct Results {
    folder: PathBuf,
    entries: Vec<Entry>,
}

impl Results {
    /// Reads the results. A file that cannot be read counts as empty.
    pub(super) fn load(state_dir: &Path) -> Self {
        let stored = fs::read(state_dir.join(FILE)).unwrap_or_default();
        Self {
            folder: state_dir.to_owned(),
            entries: serde_json::from_slice(&stored).unwrap_or_default(),
        }
    }

    pub(super) fn find(&self, request: &Request) -> Option<Result<(), String>> {
        let order = request.order()?;
        let entry = self.entries.iter().find(|entry| entry.order == order)?;
        Some(entry.failure.clone().map_or(Ok(()), Err))
    }

    pub(super) fn store(mut self, request: &Request, result: &Result<(), String>) -> io::Result<()> {
        self.entries.push(Entry {
            order: request.order().unwrap_or_default().to_owned(),
            failure: result.clone().err(),
        });
        let kept = &self.entries[self.entries.len().saturating_sub(RESULTS_MAX)..];
        let mut staged = private_options()
            .truncate(true)
            .open(self.folder.join(STAGED_FILE))?;
        staged.write_all(&serde_json::to_vec(kept)?)?;
        staged.sync_all()?;
        fs::rename(self.folder.join(STAGED_FILE), self.folder.join(FILE))?;
        fs::File::open(&self.folder)?.sync_all()
    }
}
