//! Backups, and restoring one in a new cluster: see `apply/recovery` in `drover_state`.

use std::time::{Duration, Instant};

use drover_proto::v1::command::Kind;
use drover_proto::v1::{Backup, Cluster, EndRecoveryRequest, GetBackupRequest, RestoreClusterRequest};
use drover_proto::{ApiError, BACKUP_BYTES_MAX, Code, rpc};
use drover_state::State;

use crate::api::auth::caller::Caller;
use crate::api::calls::on_leader::Call;
use crate::api::calls::shown::cluster;
use crate::api::{Api, Shared};

/// Extra time allowed for transferring a backup from the leader to a follower.
pub(crate) const TRANSFER_TIME: Duration = Duration::from_secs(40);
/// How long the end of a recovery below feature level 3 waits for the leases of the lost controllers: enough for the longest
/// lease that can be set, with its margin.
pub(crate) const LEASE_WAIT_MAX: Duration = Duration::from_secs(35);

pub(crate) fn backup(api: &Shared, _asked: &GetBackupRequest) -> Result<Backup, ApiError> {
    let state = api.consensus.read(State::encode);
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

impl Api {
    /// Refuses a caller without the role for `RestoreCluster`, before its backup is read. The leader checks each chunk again.
    pub(crate) fn check_may_restore(&self, caller: &Caller) -> Result<(), ApiError> {
        let request = RestoreClusterRequest::default();
        self.shared.admit::<rpc::RestoreCluster>(caller, &request)?;
        Ok(())
    }
}

pub(crate) async fn restore(call: Call, mut piece: RestoreClusterRequest) -> Result<Cluster, ApiError> {
    let request_id = std::mem::take(&mut piece.request_id);
    call.propose(&request_id, Kind::RestoreCluster(piece)).await?;
    Ok(cluster(&call.api, false))
}

pub(crate) async fn end_recovery(call: Call, mut asked: EndRecoveryRequest) -> Result<Cluster, ApiError> {
    call.linearize().await?;
    let lost_leases = &call.api.memory.lost_leases;
    asked.machines_off &= call.api.consensus.read(State::awaits_confirmation);
    let remaining = |state: &State| {
        let has_effect = state.recovery().is_some() || asked.machines_off && state.awaits_confirmation();
        has_effect.then(|| lost_leases.remaining(state, Instant::now()))
    };
    // Do not propose a no-op request: it could take effect if a restore were committed just before it.
    let Some(remaining) = call.api.consensus.read(remaining) else {
        return Ok(cluster(&call.api, false));
    };
    if remaining > LEASE_WAIT_MAX {
        let message = format!(
            "guests can run for another {} s with leases from the lost controllers: try again after that",
            remaining.as_millis().div_ceil(1_000)
        );
        return Err(ApiError::new(Code::Recovering, message));
    }
    tokio::time::sleep(remaining).await;
    let request_id = std::mem::take(&mut asked.request_id);
    call.propose(&request_id, Kind::EndRecovery(asked)).await?;
    Ok(cluster(&call.api, false))
}
