//! `ctl cluster backup` and `ctl cluster restore`: what the controllers know, in a file, and a new cluster that goes on from it.
//!
//! ```text
//!   file:  "drover-backup 1\n" · BLAKE3 of the rest, 32 bytes · a message `Backup`
//! ```

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use drover_proto::v1;
use drover_views::ClusterView;
use prost::Message;

use super::Session;
use crate::client::RetryPolicy;
use crate::failure::{CliError, Exit, Result};
use crate::units::instant;

const MAGIC: &[u8] = b"drover-backup 1\n";
const HASH_BYTES: usize = 32;
/// No backup is larger, bytes.
const FILE_BYTES_MAX: u64 = drover_proto::BACKUP_MESSAGE_BYTES_MAX as u64;
/// What the cluster takes at a time, bytes.
const PIECE_BYTES: usize = 200 << 10;

/// `ctl cluster backup`
pub async fn backup(session: &Session, file: &Path, stale: bool) -> Result<()> {
    if file.exists() {
        let message = format!("{} already exists; choose another file", file.display());
        return Err(CliError::new(Exit::Refused, "file_exists", message));
    }
    let backup = session.client.backup(stale).await?;
    write(file, &encode(&backup)).map_err(|error| CliError::io(file.display(), &error))?;
    let made = serde_json::json!({
        "file": file, "cluster_id": backup.cluster_id, "made_ms": backup.made_ms, "applied": backup.applied,
    });
    let sentence = format!(
        "saved the controllers' state to {}; it contains cloud-init secrets, but no volumes or snapshots",
        file.display()
    );
    session.out.done(&made, &sentence)
}

/// `ctl cluster restore`
pub async fn restore(session: &Session, file: &Path) -> Result<()> {
    let backup = read(file)?;
    session.out.note(&format!(
        "restoring the state of cluster {} from {}",
        backup.cluster_id,
        instant(backup.made_ms)
    ));
    let total = backup.state.len();
    let mut cluster = v1::Cluster::default();
    for (number, data) in backup.state.chunks(PIECE_BYTES).enumerate() {
        let offset = number * PIECE_BYTES;
        cluster = session.client.restore_cluster(data, offset, total).await?;
    }
    let sentence = "backup restored; the cluster continues when all hosts have reported their VMs. `ctl cluster status` shows which are missing, `ctl events` \
                    what has changed since the backup";
    session.out.done(&ClusterView::from(cluster), sentence)
}

/// `ctl cluster restore --end`
pub async fn end_recovery(session: &Session) -> Result<()> {
    let before = session.client.cluster(false, RetryPolicy::default()).await?;
    let cluster = session.client.end_recovery().await?;
    let sentence = match before.recovery {
        Some(_) => "recovery ended; hosts that have not reported their VMs count as lost",
        None => "no recovery is in progress",
    };
    session.out.done(&ClusterView::from(cluster), sentence)
}

fn encode(backup: &v1::Backup) -> Vec<u8> {
    let message = backup.encode_to_vec();
    [MAGIC, blake3::hash(&message).as_bytes(), &message].concat()
}

/// Whole or not at all, and nobody else's to read.
fn write(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut staged = path.as_os_str().to_owned();
    staged.push(".new");
    let mut file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&staged)?;
    file.write_all(content)?;
    file.sync_all()?;
    fs::rename(staged, path)
}

fn read(path: &Path) -> Result<v1::Backup> {
    let failed = |error| CliError::io(path.display(), &error);
    let mut content = Vec::new();
    let file = File::open(path).map_err(failed)?;
    file.take(FILE_BYTES_MAX)
        .read_to_end(&mut content)
        .map_err(failed)?;
    decode(&content).ok_or_else(|| {
        let message = format!(
            "invalid or damaged backup {}, expected a file written by `ctl cluster backup`",
            path.display()
        );
        CliError::new(Exit::Usage, "invalid_argument", message)
    })
}

fn decode(content: &[u8]) -> Option<v1::Backup> {
    let (hash, message) = content.strip_prefix(MAGIC)?.split_at_checked(HASH_BYTES)?;
    let is_whole = blake3::hash(message).as_bytes() == hash;
    is_whole.then(|| v1::Backup::decode(message).ok()).flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_is_read_back_and_one_with_any_byte_changed_or_missing_is_none() {
        let backup = v1::Backup {
            cluster_id: "prod".into(),
            made_ms: 7,
            applied: 9,
            state: vec![1, 2, 3],
        };
        let file = encode(&backup);
        assert_eq!(decode(&file), Some(backup));
        for at in 0..file.len() {
            assert_eq!(decode(&file[..at]), None);
            let mut changed = file.clone();
            changed[at] ^= 1;
            assert_eq!(decode(&changed), None, "byte {at}");
        }
    }
}
