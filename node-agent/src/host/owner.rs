//! Records which host the agent's data folder belongs to. An agent ends VMMs that the cluster does not want on its host, so
//! it must refuse the folder of another host.
//!
//! The record is `agent.json`. If it is missing, the VMMs' configurations identify the host. The record also contains the
//! installation id, by which the cluster notices that an agent uses a new folder and does not know the VMMs that run on its
//! host.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use drover_proto::data_folder::VMS;
use nix::fcntl::{Flock, FlockArg};
use serde::{Deserialize, Serialize};

/// File name of the owner record.
const FILE: &str = "agent.json";

/// A host of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    /// The cluster's id.
    pub cluster_id: String,
    /// The host's name.
    pub host: String,
}

impl std::fmt::Display for Owner {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "host {:?} of cluster {:?}", self.host, self.cluster_id)
    }
}

#[derive(Debug, Serialize, Deserialize)]
struct Record {
    #[serde(flatten)]
    owner: Owner,
    installation: String,
}

/// Why an agent cannot use a folder.
#[derive(Debug, thiserror::Error)]
pub enum OwnerError {
    /// The folder belongs to another host.
    #[error(
        "{folder} belongs to {found}, but this is {claimed}, whose agent would end the VMs in it; use the folder of {claimed} or a new one"
    )]
    Another {
        /// The folder.
        folder: PathBuf,
        /// The folder's owner.
        found: Owner,
        /// The host that tried to claim the folder.
        claimed: Owner,
    },
    /// The record cannot be read or written.
    #[error("{path}: {source}")]
    Io {
        /// The path of the record.
        path: PathBuf,
        /// The error.
        source: io::Error,
    },
}

/// Checks that `data_dir` belongs to the owner, records that, and returns the installation id. The folder must exist.
///
/// # Errors
/// The folder belongs to another host, or the record cannot be read or written.
pub fn claim(data_dir: &Path, owner: &Owner) -> Result<String, OwnerError> {
    let path = data_dir.join(FILE);
    let failed = |source| OwnerError::Io {
        path: path.clone(),
        source,
    };
    // An existing record needs no lock: it is written atomically and never changes.
    let _lock = (!path.exists())
        .then(|| lock(data_dir))
        .transpose()
        .map_err(failed)?;
    let recorded: Option<Record> = match fs::read(&path) {
        Ok(record) => Some(serde_json::from_slice(&record).map_err(|error| failed(error.into()))?),
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        Err(error) => return Err(failed(error)),
    };
    let found = recorded.as_ref().map(|record| record.owner.clone());
    if let Some(found) = found
        .or_else(|| owner_of_vmms(data_dir))
        .filter(|found| found != owner)
    {
        return Err(OwnerError::Another {
            folder: data_dir.to_owned(),
            found,
            claimed: owner.clone(),
        });
    }
    if let Some(record) = recorded {
        return Ok(record.installation);
    }
    let mut id = [0; 16];
    getrandom::fill(&mut id).map_err(|error| failed(io::Error::other(error.to_string())))?;
    let record = Record {
        owner: owner.clone(),
        installation: format!("{:032x}", u128::from_le_bytes(id)),
    };
    write(data_dir, &path, &record).map_err(failed)?;
    Ok(record.installation)
}

/// Locks the folder, so that only one of several agents that start together writes the record.
fn lock(data_dir: &Path) -> io::Result<Flock<File>> {
    Flock::lock(File::open(data_dir)?, FlockArg::LockExclusive).map_err(|(_, errno)| errno.into())
}

/// Writes the record durably and atomically.
fn write(data_dir: &Path, path: &Path, record: &Record) -> io::Result<()> {
    let staged = data_dir.join(format!("{FILE}.new"));
    let file = File::create(&staged)?;
    serde_json::to_writer(&file, record)?;
    file.sync_all()?;
    fs::rename(&staged, path)?;
    File::open(data_dir)?.sync_all()
}

/// The host in the configuration of any VMM in the folder.
fn owner_of_vmms(data_dir: &Path) -> Option<Owner> {
    let children = |folder: PathBuf| {
        fs::read_dir(folder)
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path())
    };
    children(data_dir.join(VMS)).flat_map(children).find_map(|vmm| {
        let config = fs::read(vmm.join("config.json")).ok()?;
        serde_json::from_slice(&config).ok()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn owner(host: &str) -> Owner {
        Owner {
            cluster_id: "prod".to_owned(),
            host: host.to_owned(),
        }
    }

    #[test]
    fn concurrent_folder_claims_return_the_same_installation_id() {
        let (dir, start) = (tempfile::tempdir().unwrap(), std::sync::Barrier::new(8));
        let claim_together = || {
            start.wait();
            claim(dir.path(), &owner("host1")).unwrap()
        };
        let ids = std::thread::scope(|scope| {
            let agents = [(); 8].map(|()| scope.spawn(claim_together));
            agents.map(|agent| agent.join().unwrap())
        });
        let stored = claim(dir.path(), &owner("host1")).unwrap();
        assert_eq!(ids, [stored.as_str(); 8]);
    }

    #[test]
    fn folder_belongs_permanently_to_the_first_claiming_host() {
        let dir = tempfile::tempdir().unwrap();
        let installation = claim(dir.path(), &owner("host1")).unwrap();
        assert_eq!(claim(dir.path(), &owner("host1")).unwrap(), installation);
        let another = tempfile::tempdir().unwrap();
        assert_ne!(claim(another.path(), &owner("host1")).unwrap(), installation);
        let refused = claim(dir.path(), &owner("host2")).unwrap_err().to_string();
        assert!(
            refused.contains("\"host1\"") && refused.contains("\"host2\""),
            "{refused}"
        );
        let other_cluster = Owner {
            cluster_id: "test".to_owned(),
            ..owner("host1")
        };
        assert!(matches!(
            claim(dir.path(), &other_cluster),
            Err(OwnerError::Another { .. })
        ));
    }

    #[test]
    fn owner_is_read_from_vmm_configs_if_the_record_is_missing() {
        let dir = tempfile::tempdir().unwrap();
        let vmm = dir.path().join("vms/vm1/e3-start");
        fs::create_dir_all(&vmm).unwrap();
        fs::write(
            vmm.join("config.json"),
            r#"{"cluster_id": "prod", "host": "host1", "vm": "vm1", "epoch": 3}"#,
        )
        .unwrap();
        assert!(claim(dir.path(), &owner("host2")).is_err());
        assert!(!dir.path().join(FILE).exists(), "who is refused writes nothing");
        claim(dir.path(), &owner("host1")).unwrap();
        assert!(dir.path().join(FILE).exists());
    }

    #[test]
    fn claim_fails_on_a_corrupt_record() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(FILE), "{").unwrap();
        let error = claim(dir.path(), &owner("host1")).unwrap_err();
        assert!(error.to_string().contains("agent.json"), "{error}");
    }
}
