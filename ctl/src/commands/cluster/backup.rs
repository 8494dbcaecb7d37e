//! `ctl cluster backup` and `ctl cluster restore`: what the controllers know, in a file, and a new cluster that goes on from it.

use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::time::Duration;

use drover_proto::backup_file::{CHUNK_BYTES, decode, encode};
use drover_proto::{rpc, v1};
use drover_views::ClusterView;

use crate::client::RetryPolicy;
use crate::commands::Session;
use crate::failure::{CliError, Exit, Result};
use crate::text_file::write_new;
use crate::units::instant;

/// No backup is larger, bytes.
const FILE_BYTES_MAX: u64 = drover_proto::BACKUP_MESSAGE_BYTES_MAX as u64;
/// A backup of a large cluster takes a while.
const BACKUP_TIMEOUT: Duration = Duration::from_secs(60);

/// `ctl cluster backup`
pub async fn backup(session: &Session, file: &Path, stale: bool) -> Result<()> {
    if file.exists() {
        let message = format!("{} already exists; choose another file", file.display());
        return Err(CliError::new(Exit::Refused, "file_exists", message));
    }
    let (client, request) = (&session.client, v1::GetBackupRequest { allow_stale: stale });
    let backup = client
        .ask_with::<rpc::GetBackup>(request, RetryPolicy::default(), BACKUP_TIMEOUT)
        .await?;
    write_new(file, &encode(&backup)).map_err(|error| CliError::io(file.display(), &error))?;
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
pub async fn restore(session: &Session, file: &Path, yes: bool) -> Result<()> {
    let backup = read(file)?;
    session.out.note(&format!(
        "restoring the state of cluster {} from {}",
        backup.cluster_id,
        instant(backup.made_ms)
    ));
    let mut cluster = v1::Cluster::default();
    for (number, data) in backup.state.chunks(CHUNK_BYTES).enumerate() {
        let request = v1::RestoreClusterRequest {
            request_id: String::new(),
            data: data.to_vec(),
            offset: (number * CHUNK_BYTES) as u64,
            total: backup.state.len() as u64,
        };
        cluster = session.client.ask::<rpc::RestoreCluster>(request).await?;
    }
    // Scripts that read JSON get the answer at once.
    if cluster.awaited_confirmation.is_some() && (yes || !session.out.json()) {
        return super::recovery::follow(session, cluster, yes).await;
    }
    let sentence = "backup restored; the cluster continues when all hosts have reported their VMs. `ctl cluster status` shows which are missing, `ctl events` \
                    what has changed since the backup";
    session.out.done(&ClusterView::from(cluster), sentence)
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
