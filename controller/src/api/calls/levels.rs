//! Refuses requests above the cluster's feature level, before they can reach an older leader that would drop their fields.
//!
//! Fields declare their own levels. The rules here are those that depend on a field's value.

use std::time::Duration;

use drover_proto::levels::Since;
use drover_proto::vcpus::{VCPUS_MAX, VCPUS_MAX_OLDER};
use drover_proto::{ApiError, Code, v1};
use drover_state::State;
use drover_state::levels::{LARGE_VMS, MIGRATION_POLICIES, TEAM_STORAGE};
use futures_util::future::BoxFuture;

use crate::consensus::Consensus;

/// Timeout for a new cluster or member to get past feature level 0. Shorter than `ctl`'s call timeout.
const FIRST_LEVEL_WAIT: Duration = Duration::from_secs(4);

/// Rejects `field` if it requires a higher feature level than the cluster has.
pub(super) fn check(consensus: &Consensus, field: Since) -> BoxFuture<'_, Result<(), ApiError>> {
    Box::pin(async move {
        let mut changed = consensus.changed();
        let raised =
            async { while consensus.read(State::feature_level) == 0 && changed.changed().await.is_ok() {} };
        let _ = tokio::time::timeout(FIRST_LEVEL_WAIT, raised).await;
        if consensus.read(|state| state.cluster_id().is_empty()) {
            let message = "this controller has not received the cluster's state yet; try again";
            return Err(ApiError::new(Code::NoLeader, message));
        }
        field.check(consensus.read(State::feature_level))
    })
}

pub(super) fn of_vcpus(vcpus: u32) -> Option<Since> {
    let is_large = (VCPUS_MAX_OLDER + 1..=VCPUS_MAX).contains(&vcpus);
    is_large.then_some(Since::new("vcpus above 32", LARGE_VMS))
}

pub(super) fn of_new_vm(request: &v1::CreateVmRequest) -> Option<Since> {
    of_vcpus(request.spec.as_ref()?.vcpus)
}

/// Feature level required by a volume with `kept_for`. Level 2 knows that field, but ignores it in requests.
pub(super) fn of_new_volume(request: &v1::CreateVolumeRequest) -> Option<Since> {
    (!request.volume.as_ref()?.kept_for.is_empty()).then_some(Since::new("team", TEAM_STORAGE))
}

/// Feature level required by policy overrides. Only those that enable a setting count, because older levels default to off.
pub(super) fn of_migration(request: &v1::MigrateVmRequest) -> Option<Since> {
    let v1::MigrationPolicy {
        max_downtime_ms,
        max_throttle_percent,
        allow_postcopy,
        bandwidth_mib_s,
    } = request.overrides?;
    let is_on = max_downtime_ms.is_some()
        || max_throttle_percent > Some(0)
        || allow_postcopy == Some(true)
        || bandwidth_mib_s > Some(0);
    is_on.then_some(Since::new("overrides", MIGRATION_POLICIES))
}
