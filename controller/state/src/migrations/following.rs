//! Decides which volumes can move with a stopped VM to another host, and into which pools. `scheduling::vm_moves`
//! chooses the host, and `moving_disks` is the counterpart for running VMs.

use drover_proto::v1::{Host, MovedDisk, VmSpec, Volume};
use drover_proto::{ApiError, Code, text};

use crate::conflicts::{Intent, is_free};
use crate::hosts::{has_pool, host_name};
use crate::levels::FOLLOWING_VOLUMES;
use crate::migrations::moving_disks::{check_stays_available, default_pool};
use crate::reasons::vm_name;
use crate::state::{State, spec_of};
use crate::storage::local_pools::{local_pool, pool_owner, unavailable_reason};
use crate::storage::pool_choice::HostPools;
use crate::storage::pool_space::wanted_bytes;
use crate::storage::transfers::supports_transfers;
use crate::storage::volume_moves::{check_move_with, check_unused_by_others};
use crate::storage::volumes::check_pool_of;

/// The VM's volumes that are bound to a pool.
fn placed_volumes<'a>(state: &'a State, spec: &VmSpec) -> Vec<&'a Volume> {
    let volumes = spec.disks.iter().filter_map(|disk| state.volume(&disk.volume));
    volumes
        .filter(|volume| !volume.is_on_export() && !volume.unplaced)
        .collect()
}

/// The VM's volumes that are bound to one host.
pub(crate) fn bound_volumes<'a>(state: &'a State, spec: &VmSpec) -> Vec<&'a Volume> {
    let mut volumes = placed_volumes(state, spec);
    volumes.retain(|volume| pool_owner(state, &volume.pool).is_some());
    volumes
}

/// The VM's local volumes that could be copied to another host.
pub(crate) fn followers<'a>(state: &'a State, spec: &VmSpec) -> Vec<&'a Volume> {
    if state.feature_level() < FOLLOWING_VOLUMES {
        return Vec::new();
    }
    let mut volumes = placed_volumes(state, spec);
    volumes.retain(|volume| {
        pool_owner(state, &volume.pool).is_some_and(supports_transfers)
            && check_unused_by_others(state, &volume.name, &spec.name).is_ok()
    });
    volumes
}

/// The volumes from [`followers`] that could start copying now.
pub(crate) fn ready_followers<'a>(state: &'a State, spec: &VmSpec) -> Vec<&'a Volume> {
    let mut volumes = followers(state, spec);
    volumes.retain(|volume| {
        is_free(Intent::UseVolume, *volume) && unavailable_reason(state, &volume.pool).is_none()
    });
    volumes
}

/// The [`ready_followers`] that the cluster moves automatically to start the VM. A volume that has been used, or is
/// attached to several VMs, is included only if no host could ever start the VM otherwise.
pub(crate) fn gatherable<'a>(state: &'a State, spec: &VmSpec) -> Vec<&'a Volume> {
    let is_settled = |volume: &Volume| {
        volume.initialized || is_shared(state, volume) || pool_owner(state, &volume.pool).is_none()
    };
    let mut volumes = ready_followers(state, spec);
    if volumes.iter().any(|volume| is_settled(volume)) {
        let settled = placed_volumes(state, spec)
            .into_iter()
            .filter(|volume| is_settled(volume));
        let pools: Vec<&str> = settled.map(|volume| volume.pool.as_str()).collect();
        if has_home(state, spec, &pools) {
            volumes.retain(|volume| !is_settled(volume));
        }
    }
    volumes
}

fn is_shared(state: &State, volume: &Volume) -> bool {
    state.vms_with_volume(&volume.name).nth(1).is_some()
}

/// Whether any host allowed by the VM's pin is configured with all `pools`, even if the host or a pool is down.
fn has_home(state: &State, spec: &VmSpec, pools: &[&str]) -> bool {
    let hosts = state.hosts().filter_map(|host| host.spec.as_ref());
    let mut hosts = hosts.filter(|host| spec.host.is_empty() || spec.host == host.name);
    hosts.any(|host| {
        pools.iter().all(|&pool| {
            (host.pools.iter().chain(&host.configured_pools)).any(|own| own == pool)
                || host.local_pools().any(|own| own == pool)
                || state.ceph_pools.contains_key(pool)
        })
    })
}

/// Whether volumes can follow their VM to this host.
pub(crate) fn takes_followers(host: &Host) -> bool {
    supports_transfers(host) && local_pool(host).or(default_pool(host)).is_some()
}

/// A copy of `spec` without the disks on `volumes`, so that placement ignores their pools.
pub(crate) fn without(spec: &VmSpec, volumes: &[&Volume]) -> VmSpec {
    let mut spec = spec.clone();
    spec.disks
        .retain(|disk| volumes.iter().all(|volume| volume.name != disk.volume));
    spec
}

/// The volume moves that give `host` access to all volumes of the VM. With `into`, all volumes move to that pool,
/// except shared volumes that the host can already access. Error messages omit the host's name.
pub(crate) fn moves_to(
    state: &State,
    spec: &VmSpec,
    host: &Host,
    into: Option<&str>,
) -> Result<Vec<MovedDisk>, ApiError> {
    let (mut moves, mut pools) = (Vec::new(), HostPools::new(state, host));
    for disk in &spec.disks {
        let Some(volume) = state.volume(&disk.volume) else {
            continue;
        };
        let (reached, bytes) = (check_pool_of(volume, host), wanted_bytes(state, volume));
        let pool = match into {
            _ if volume.is_on_export() => None,
            Some(pool) => (reached.is_err() || !is_shared(state, volume)).then_some(pool),
            // Volumes on Ceph do not move: a host lacks a Ceph pool only temporarily.
            None if reached.is_ok() || state.ceph_pools.contains_key(&volume.pool) => None,
            None => pools
                .best(bytes, volume.size_bytes, &volume.pool)
                .or(default_pool(host)),
        };
        let Some(pool) = pool.filter(|pool| *pool != volume.pool && has_pool(host, pool)) else {
            reached?;
            continue;
        };
        if into.is_none() {
            check_stays_available(state, spec, volume, pool)?;
        }
        pools.take(pool, bytes);
        moves.push(MovedDisk {
            volume: volume.name.clone(),
            from_pool: volume.pool.clone(),
            to_pool: pool.to_owned(),
            size_bytes: volume.size_bytes,
            ..MovedDisk::default()
        });
    }
    Ok(moves)
}

/// Whether the moves for the VM `vm` can begin.
pub(crate) fn check_moves(state: &State, vm: &str, moves: &[MovedDisk]) -> Result<(), ApiError> {
    for moved in moves {
        check_unused_by_others(state, &moved.volume, "")?;
        if let Some(volume) = state.volume(&moved.volume) {
            check_move_with(state, volume, &moved.to_pool, vm)?;
        }
    }
    Ok(())
}

/// Computes and validates [`moves_to`] for an automatic move. Only `allowed` volumes move.
pub(crate) fn automatic_moves(
    state: &State,
    spec: &VmSpec,
    host: &Host,
    allowed: &[&Volume],
) -> Result<Vec<MovedDisk>, ApiError> {
    let volumes = spec.disks.iter().filter_map(|disk| state.volume(&disk.volume));
    for volume in volumes.filter(|volume| allowed.iter().all(|other| other.name != volume.name)) {
        check_pool_of(volume, host)?;
    }
    if !takes_followers(host) {
        let message = format!(
            "{} cannot receive volumes: upgrade its agent, or give it a local pool",
            host_name(host)
        );
        return Err(ApiError::new(Code::PoolNotFound, message));
    }
    let moves = moves_to(state, spec, host, None)?;
    check_moves(state, &spec.name, &moves)?;
    check_others_keep_home(state, &spec.name, &moves)?;
    Ok(moves)
}

/// Refuses moves that another VM would have to reverse for its next start.
fn check_others_keep_home(state: &State, vm: &str, moves: &[MovedDisk]) -> Result<(), ApiError> {
    for moved in moves {
        for other in state.vms_with_volume(&moved.volume) {
            let spec = spec_of(other);
            let (mut before, mut after) = (Vec::new(), Vec::new());
            for volume in placed_volumes(state, spec) {
                let own = moves.iter().find(|own| own.volume == volume.name);
                before.push(volume.pool.as_str());
                after.push(own.map_or(volume.pool.as_str(), |own| own.to_pool.as_str()));
            }
            if spec.name != vm && has_home(state, spec, &before) && !has_home(state, spec, &after) {
                let message = text![
                    "VM ",
                    vm_name(other),
                    format!(
                        " needs volume {0} in pool {1}; move it into a shared pool with `ctl volume move {0} --pool POOL`",
                        moved.volume, moved.from_pool
                    )
                ];
                return Err(ApiError::typed(Code::VolumeInUse, message));
            }
        }
    }
    Ok(())
}
