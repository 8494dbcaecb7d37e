//! Stores in `cluster.json` the lineage of the cluster with which the host has registered. The lineage distinguishes
//! clusters that were created under the same id.

use std::fs;
use std::io;
use std::path::Path;

use drover_proto::v1::Lineage;
use serde::{Deserialize, Serialize};

use crate::host::store::replace_private;

const LINEAGE_FILE: &str = "cluster.json";

/// The cluster with which the host has registered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registration {
    formed_ms: u64,
    restores: u32,
    /// Whether the cluster's controllers send the `FORMATION_KEY` header in every answer.
    #[serde(default)]
    pub(crate) has_formation: bool,
}

impl Registration {
    /// Creates a registration from a cluster's lineage.
    pub fn new(Lineage { formed_ms, restores }: Lineage, has_formation: bool) -> Self {
        Self {
            formed_ms,
            restores,
            has_formation,
        }
    }

    /// Whether registering as `new` switches to an unrelated cluster, as opposed to the same or a restored cluster.
    pub(crate) fn is_left_for(self, new: Self) -> bool {
        self.formed_ms != 0 && new.formed_ms != self.formed_ms && new.restores == 0
    }

    /// The cluster's lineage.
    pub fn lineage(self) -> Lineage {
        Lineage {
            formed_ms: self.formed_ms,
            restores: self.restores,
        }
    }
}

/// The host's cluster; empty before the first registration.
pub fn load(data_dir: &Path) -> Registration {
    let record = fs::read(data_dir.join(LINEAGE_FILE)).unwrap_or_default();
    // Treat a file that cannot be read as missing.
    serde_json::from_slice(&record).unwrap_or_default()
}

/// Stores the registration durably: a host that lost it would obey controllers from before a restore.
pub fn save(data_dir: &Path, registration: Registration) -> io::Result<()> {
    let path = data_dir.join(LINEAGE_FILE);
    replace_private(&path, &serde_json::to_vec(&registration)?)?;
    fs::File::open(path)?.sync_all()?;
    fs::File::open(data_dir)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn load_returns_the_last_saved_registration() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(load(dir.path()), Registration::default());
        for restores in [1, 2] {
            let lineage = Lineage {
                formed_ms: 7,
                restores,
            };
            let registration = Registration::new(lineage, restores == 2);
            save(dir.path(), registration).unwrap();
            assert_eq!(load(dir.path()), registration);
        }
        fs::write(dir.path().join(LINEAGE_FILE), "{").unwrap();
        assert_eq!(load(dir.path()), Registration::default());
    }
}
