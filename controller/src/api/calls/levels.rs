//! Refuses requests above the cluster's feature level, before they can reach an older leader that would drop their fields.
//!
//! Fields declare their own levels. The rules here are those that depend on a field's value.

use std::time::Duration;

use drover_proto::levels::{Leveled, Since, of_vcpus, required_by};
use drover_proto::{ApiError, Code, v1};
use drover_state::State;
use drover_state::levels::MIGRATION_POLICIES;
use futures_util::future::BoxFuture;

use crate::consensus::Consensus;

/// Timeout for a new cluster or member to get past feature level 0. Shorter than `ctl`'s call timeout.
const FIRST_LEVEL_WAIT: Duration = Duration::from_secs(4);
/// The same timeout for [`ANY_LEVEL`]. Shorter, because a follower and the leader both wait during an upgrade from level 0.
const ANY_LEVEL_WAIT: Duration = Duration::from_millis(1_500);

/// A requirement that every level meets. It only makes a request wait for a new cluster's first feature level.
pub(super) const ANY_LEVEL: Since = Since::new("", 0);

/// Rejects `field` if it requires a higher feature level than the cluster has.
pub(super) fn check(consensus: &Consensus, field: Since) -> BoxFuture<'_, Result<(), ApiError>> {
    Box::pin(async move {
        let is_raised = |state: &State| state.feature_level() > 0;
        let is_formed = |state: &State| !state.cluster_id().is_empty();
        if field == ANY_LEVEL {
            // Forming a cluster can take longer than the wait for its level.
            if consensus.wait_until(FIRST_LEVEL_WAIT, is_formed).await {
                consensus.wait_until(ANY_LEVEL_WAIT, is_raised).await;
            }
            return Ok(());
        }
        consensus.wait_until(FIRST_LEVEL_WAIT, is_raised).await;
        if !consensus.read(is_formed) {
            let message = "this controller has not received the cluster's state yet; try again";
            return Err(ApiError::new(Code::NoLeader, message));
        }
        field.check(consensus.read(State::feature_level))
    })
}

/// Checks the fields of the message that opens a streaming call.
pub(crate) async fn check_stream(consensus: &Consensus, first: &impl Leveled) -> Result<(), ApiError> {
    let Some(field) = required_by(first) else {
        return Ok(());
    };
    check(consensus, field).await
}

/// Feature level required by a new VM. Its default restart policy depends on the level, so it waits for a new cluster's first one.
pub(super) fn of_new_vm(request: &v1::CreateVmRequest) -> Option<Since> {
    let spec = request.spec.as_ref()?;
    of_vcpus(spec.vcpus).or((spec.restart == 0).then_some(ANY_LEVEL))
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
