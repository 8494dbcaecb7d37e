//! Checks that a host's agent can restore a snapshot into the chosen pools.

use drover_proto::v1::{Host, VmSpec};
use drover_proto::{ApiError, Code};

use crate::levels::LOCAL_POOLS;
use crate::state::State;
use crate::vms::purpose::Purpose;

/// Rejects an agent too old to restore a Ceph snapshot into another pool. Error messages omit the host's name.
pub(crate) fn check_agent(
    state: &State,
    spec: &VmSpec,
    purpose: Purpose<'_>,
    host: &Host,
) -> Result<(), ApiError> {
    let Purpose::Restore { snapshot, pool, .. } = purpose else {
        return Ok(());
    };
    let is_able = host.spec.as_ref().is_some_and(|spec| spec.restores_across_pools);
    if is_able || state.feature_level() < LOCAL_POOLS || !state.ceph_pools.contains_key(pool) {
        return Ok(());
    }
    let saved = state.snapshot(snapshot).into_iter().flat_map(|of| &of.volumes);
    let leaves_pool = spec.disks.iter().zip(saved).any(|(disk, then)| {
        let now = state.volume(&disk.volume);
        !disk.read_only && then.pool == pool && now.is_some_and(|now| now.pool != pool)
    });
    if !leaves_pool {
        return Ok(());
    }
    let message = format!("agent too old to restore from pool {pool} into another pool; upgrade it");
    Err(ApiError::new(Code::ProtocolVersion, message))
}
