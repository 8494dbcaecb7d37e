//! The pools of the volumes that a restore creates for a new VM.

use drover_proto::v1::{Host, HostState, RestoreVm, Snapshot, VmSpec};
use drover_proto::{ApiError, Code};

use crate::fields::{self, invalid, quoted};
use crate::hosts::has_pool;
use crate::levels::LOCAL_POOLS;
use crate::scheduling::purpose::Purpose;
use crate::state::State;
use crate::storage::pool_choice::best_other_pool;
use crate::storage::snapshots::snapshot_spec;

fn is_reachable(state: &State, pool: &str) -> bool {
    let mut hosts = state.hosts();
    hosts.any(|host| host.state() == HostState::Up && has_pool(host, pool))
}

/// The snapshot, with each writable volume in the pool that its copy gets: the requested one, else its own. If no host that is
/// up has that, it is the snapshot's pool, or else the best other one.
pub(crate) fn with_new_pools(
    state: &State,
    asked: &RestoreVm,
    mut snapshot: Snapshot,
) -> Result<Snapshot, ApiError> {
    let requested = Some(asked.pool.as_str()).filter(|pool| !pool.is_empty());
    if let Some(pool) = requested {
        check_requested(state, asked, pool)?;
    } else if asked.clone.is_empty() || state.feature_level() < LOCAL_POOLS {
        return Ok(snapshot);
    }
    let disks = snapshot_spec(&snapshot).disks.clone();
    let sizes = snapshot.volumes.iter().map(|volume| volume.size_bytes);
    let bytes = sizes.fold(0, u64::saturating_add);
    let own = snapshot.pool.clone();
    let substitute = || match is_reachable(state, &own) {
        true => Some(own.as_str()),
        false => best_other_pool(state, "", bytes, &own),
    };
    for (disk, volume) in disks.iter().zip(&mut snapshot.volumes) {
        if disk.read_only || (requested.is_none() && is_reachable(state, &volume.pool)) {
            continue;
        }
        if let Some(pool) = requested.or_else(substitute) {
            pool.clone_into(&mut volume.pool);
        }
    }
    Ok(snapshot)
}

fn check_requested(state: &State, asked: &RestoreVm, pool: &str) -> Result<(), ApiError> {
    fields::name("pool", pool)?;
    if asked.clone.is_empty() {
        let message = "pool is only possible for a new VM: specify its name, or use `ctl volume move`";
        return Err(invalid("pool", message.to_owned()));
    }
    if is_reachable(state, pool) {
        return Ok(());
    }
    let message = format!(
        "no host that is up has a pool {}; see `ctl pool list`",
        quoted(pool)
    );
    Err(ApiError::new(Code::PoolNotFound, message).field("pool"))
}

/// An older agent restores a disk of a snapshot on Ceph only within its pool. The message continues after the host's name.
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
