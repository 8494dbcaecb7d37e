//! Refuses requests above the cluster's feature level, before they can reach an older leader that would drop their fields.
//!
//! Fields declare their own levels. The rules here are those that depend on a field's value.

use std::time::Duration;

use drover_proto::levels::Since;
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
        let mut changed = consensus.changed();
        let raised =
            async { while consensus.read(State::feature_level) == 0 && changed.changed().await.is_ok() {} };
        if field == ANY_LEVEL {
            let _ = tokio::time::timeout(ANY_LEVEL_WAIT, raised).await;
            return Ok(());
        }
        let _ = tokio::time::timeout(FIRST_LEVEL_WAIT, raised).await;
        if consensus.read(|state| state.cluster_id().is_empty()) {
            let message = "this controller has not received the cluster's state yet; try again";
            return Err(ApiError::new(Code::NoLeader, message));
        }
        field.check(consensus.read(State::feature_level))
    })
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
