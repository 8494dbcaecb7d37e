//! Backups, and restoring one in a new cluster: see `apply/recovery` in `drover_state`.

use std::time::Duration;

use drover_proto::v1::command::Kind;
use drover_proto::v1::{Backup, Cluster, EndRecoveryRequest, GetBackupRequest, RestoreClusterRequest};
use drover_proto::{ApiError, BACKUP_BYTES_MAX, Code};

use super::Shared;
use super::on_leader::Call;
use super::shown::cluster;

/// How much longer than other calls a backup may take to get from the leader to a follower.
pub(super) const TRANSFER_TIME: Duration = Duration::from_secs(40);

pub(super) fn backup(api: &Shared, _asked: &GetBackupRequest) -> Result<Backup, ApiError> {
    // On a copy, so that encoding blocks nobody.
    let state = api.consensus.read(Clone::clone).encode();
    if state.len() > BACKUP_BYTES_MAX {
        let message = format!(
            "the cluster's state has {} bytes, but at most {BACKUP_BYTES_MAX} can be restored: delete VMs or snapshots that are not needed",
            state.len()
        );
        return Err(ApiError::new(Code::InvalidArgument, message));
    }
    Ok(Backup {
        cluster_id: api.cluster.clone(),
        made_ms: api.consensus.read(|state| api.consensus.now_ms(state)),
        applied: api.consensus.status().applied,
        state,
    })
}

pub(super) async fn restore(call: Call, mut piece: RestoreClusterRequest) -> Result<Cluster, ApiError> {
    let request_id = std::mem::take(&mut piece.request_id);
    call.propose(&request_id, Kind::RestoreCluster(piece)).await?;
    Ok(cluster(&call.api, false))
}

pub(super) async fn end_recovery(call: Call, mut asked: EndRecoveryRequest) -> Result<Cluster, ApiError> {
    let request_id = std::mem::take(&mut asked.request_id);
    call.propose(&request_id, Kind::EndRecovery(asked)).await?;
    Ok(cluster(&call.api, false))
}
