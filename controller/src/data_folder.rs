//! Records which member owns a data folder. Sharing or swapping data between members would break Raft's
//! voting guarantees.
//!
//! ```text
//!   new folder ── the cluster is formed, or admits it under a new id ──> has entries ── they are lost ──> new folder
//! ```

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow, bail};
use serde::{Deserialize, Serialize};

use crate::config::Config;

/// Name of the file in the data folder that records its owner.
const FILE: &str = "member.json";

/// The contents of `member.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    cluster_id: String,
    /// The configured id.
    id: u64,
    #[serde(default)]
    installation: String,
    /// The Raft member id assigned on admission, if any. It overrides `id`.
    number: Option<u64>,
    /// Whether the member has had log entries.
    #[serde(default)]
    remembers: bool,
}

/// The data folder of a member.
#[derive(Clone, Debug)]
pub struct DataFolder {
    path: PathBuf,
    record: Record,
}

impl DataFolder {
    /// Creates the folder, or checks that it belongs to this member.
    pub fn claim(config: &Config) -> anyhow::Result<Self> {
        let path = &config.data_dir;
        // Restrict the folder to its owner, because the Raft log contains secrets.
        let mut private = DirBuilder::new();
        private.recursive(true).mode(0o700);
        private
            .create(path)
            .with_context(|| format!("data_dir is {}", path.display()))?;
        let file = path.join(FILE);
        let new = Record {
            cluster_id: config.cluster_id.clone(),
            id: config.id,
            installation: String::new(),
            number: None,
            remembers: false,
        };
        let found = match fs::read(&file) {
            Ok(found) => serde_json::from_slice(&found).with_context(|| file.display().to_string())?,
            Err(error) if error.kind() == ErrorKind::NotFound => new.clone(),
            Err(error) => return Err(error).with_context(|| file.display().to_string()),
        };
        if (&found.cluster_id, found.id) != (&new.cluster_id, new.id) {
            bail!(
                "data_dir is {}, which belongs to controller {} of cluster {:?}; this is controller {} of {:?}",
                path.display(),
                found.id,
                found.cluster_id,
                new.id,
                new.cluster_id
            );
        }
        let mut folder = Self {
            path: path.clone(),
            record: found,
        };
        if folder.record.installation.is_empty() {
            folder.begin()?;
        }
        Ok(folder)
    }

    /// Starts over with a new installation id.
    fn begin(&mut self) -> anyhow::Result<()> {
        let mut id = [0; 16];
        getrandom::fill(&mut id).map_err(|error| anyhow!("no random numbers: {error}"))?;
        self.record.installation = format!("{:032x}", u128::from_le_bytes(id));
        (self.record.number, self.record.remembers) = (None, false);
        self.write()
    }

    /// Records whether the log has entries. If previously recorded entries are lost, the folder is treated as new.
    pub(crate) fn note_memory(&mut self, is_there: bool) -> anyhow::Result<()> {
        if is_there == self.record.remembers {
            return Ok(());
        }
        if !is_there {
            return self.begin();
        }
        self.record.remembers = true;
        self.write()
    }

    /// Stores the member id that the cluster assigned on admission.
    pub(crate) fn admit(&mut self, number: u64) -> anyhow::Result<()> {
        self.record.number = Some(number);
        self.write()
    }

    /// The member's id in the Raft group.
    pub(crate) fn number(&self) -> u64 {
        self.record.number.unwrap_or(self.record.id)
    }

    /// Whether the member has been admitted but has no log entries yet.
    pub(crate) fn is_admitted(&self) -> bool {
        self.record.number.is_some() && !self.record.remembers
    }

    /// The folder's installation id.
    pub(crate) fn installation(&self) -> &str {
        &self.record.installation
    }

    /// Writes the file atomically and durably.
    fn write(&self) -> anyhow::Result<()> {
        let write = |folder: &Path| -> io::Result<()> {
            let staged = folder.join(format!("{FILE}.new"));
            let file = File::create(&staged)?;
            serde_json::to_writer(&file, &self.record)?;
            file.sync_all()?;
            fs::rename(&staged, folder.join(FILE))?;
            File::open(folder)?.sync_all()
        };
        write(&self.path).with_context(|| format!("cannot write to data_dir {}", self.path.display()))
    }
}
