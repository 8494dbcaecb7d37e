//! Decides which disks move with a running VM, and into which pool. The migration's log entries perform the moves.

use drover_proto::text::Text;
use drover_proto::v1::{Host, MovedDisk, Obstacle, VmSpec, Volume};
use drover_proto::{ApiError, Code};

use crate::conflicts::{AttachedVolume, Intent, check_free};
use crate::fields::quoted;
use crate::hosts::{check_pool, has_pool, host_name};
use crate::limits::POOL_DEFAULT;
use crate::migrations::own_copies::{copy_name, stays_for_others};
use crate::state::State;
use crate::storage::growth::check_fits;
use crate::storage::local_pools::pool_owner;
use crate::storage::pool_choice::HostPools;
use crate::storage::pool_space::wanted_bytes;
use crate::storage::variables::following_variables;
use crate::storage::volume_moves::{
    check_no_snapshots, check_no_vm_stranded, check_unused_by_others, supports_moves,
};
use crate::storage::volumes::{check_pool_of, check_pools};
use crate::vms::own_host::own_host_only;
use crate::vms::slots::assign_slots;

/// The disks that a migration may move.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Selection<'a> {
    /// Disks in pools that only the source has. Shared pools are excluded: the target's loss of one may be temporary.
    Local,
    /// Disks that the target cannot reach.
    Unreachable,
    /// All disks move into the given pool, except volumes shared with other VMs that the target can already access.
    Into(&'a str),
    /// The named volume (first field) and its VM's UEFI variables move into the pool (second field).
    Volume(&'a str, &'a str),
}

/// The disks that move if the VM migrates from `from` to `to`. Error messages omit the target's name.
///
/// # Errors
/// The target cannot access a volume that is not selected or cannot move.
pub(crate) fn moving_disks(
    state: &State,
    spec: &VmSpec,
    (from, to): (&str, &Host),
    selection: Selection<'_>,
) -> Result<Vec<MovedDisk>, ApiError> {
    let is_requested = matches!(selection, Selection::Into(_) | Selection::Volume(..));
    let can_move = state.host(from).is_some_and(supports_moves) && supports_moves(to);
    match check_pools(state, spec, to) {
        Ok(()) if !is_requested => return Ok(Vec::new()),
        Err(fault) if !is_requested && !can_move => return Err(fault),
        _ if !can_move => {
            let message = format!(
                "the agents of {from} and {} must support moving disks; upgrade them",
                host_name(to)
            );
            return Err(ApiError::new(Code::ProtocolVersion, message));
        }
        _ => {}
    }
    if let Selection::Into(pool) | Selection::Volume(_, pool) = selection {
        check_pool(to, pool).map_err(|fault| {
            let message = format!(
                "{}; choose one that it has, or migrate to a host of that pool",
                fault.message
            );
            ApiError::new(fault.code, message)
        })?;
    }
    let source = state.host(from).and_then(|host| host.spec.as_ref());
    let moves_detaching = source.is_some_and(|source| source.moves_detaching_disks);
    let mut spec = spec.clone();
    assign_slots(&mut spec);
    let (mut moved, mut pools) = (Vec::new(), HostPools::new(state, to));
    for disk in &spec.disks {
        let Some(volume) = state.volume(&disk.volume) else {
            continue;
        };
        let reached = check_pool_of(volume, to);
        let bytes = wanted_bytes(state, volume);
        let pool = match selection {
            _ if volume.is_on_export() => None,
            Selection::Volume(name, pool) => {
                let follows = following_variables(state, name, pool).is_some_and(|it| it.name == volume.name);
                (name == volume.name || follows).then_some(pool)
            }
            Selection::Into(pool) => {
                (state.vms_with_volume(&volume.name).nth(1).is_none() || reached.is_err()).then_some(pool)
            }
            // Volumes on Ceph do not move: a host lacks a Ceph pool only temporarily.
            _ if reached.is_ok() || state.ceph_pools.contains_key(&volume.pool) => None,
            Selection::Local if pool_owner(state, &volume.pool).is_none() => None,
            Selection::Local | Selection::Unreachable => pools
                .best(bytes, volume.size_bytes, &volume.pool)
                .or(default_pool(to)),
        };
        let Some(pool) = pool.filter(|pool| *pool != volume.pool) else {
            reached?;
            continue;
        };
        if !is_requested {
            check_stays_available(state, &spec, volume, pool)?;
        }
        let vm = spec.name.as_str();
        check_free(Intent::ReleaseVolume, "name", volume)?;
        let attached = AttachedVolume {
            vm,
            disk,
            volume,
            moves_detaching,
        };
        check_free(Intent::MigrateDisk, "name", &attached)?;
        let copy = if disk.read_only && reached.is_err() && stays_for_others(state, vm, volume, pool) {
            check_fits(state, "pool", pool, volume.size_bytes)?;
            copy_name(state, vm, &volume.name, &moved)?
        } else {
            check_movable(state, vm, volume, pool)?;
            String::new()
        };
        pools.take(pool, bytes);
        moved.push(MovedDisk {
            volume: volume.name.clone(),
            slot: disk.slot,
            from_pool: volume.pool.clone(),
            to_pool: pool.to_owned(),
            size_bytes: volume.size_bytes,
            copy,
        });
    }
    Ok(moved)
}

/// The pool for incoming disks on a host without local pools: the default pool, else the host's only pool.
pub(super) fn default_pool(host: &Host) -> Option<&str> {
    let only = match host.spec.as_ref().map(|spec| spec.pools.as_slice()) {
        Some([only]) => Some(only.as_str()),
        _ => None,
    };
    let default = has_pool(host, POOL_DEFAULT).then_some(POOL_DEFAULT);
    default.or(only)
}

/// Rejects moving a highly available VM off shared storage, unless the user requested the move.
pub(super) fn check_stays_available(
    state: &State,
    spec: &VmSpec,
    volume: &Volume,
    pool: &str,
) -> Result<(), ApiError> {
    let is_shared = |pool: &str| state.hosts().filter(|host| has_pool(host, pool)).nth(1).is_some();
    let could_fail_over = spec.restart().restarts() && own_host_only(state, spec).is_none();
    if !could_fail_over || !is_shared(&volume.pool) || is_shared(pool) {
        return Ok(());
    }
    let message = format!(
        "pool {} missing, which contains volume {}; to move it although {} then cannot fail over, add `--pool {pool}`",
        quoted(&volume.pool),
        volume.name,
        spec.name
    );
    Err(ApiError::new(Code::PoolNotFound, message))
}

fn check_movable(state: &State, vm: &str, volume: &Volume, pool: &str) -> Result<(), ApiError> {
    check_unused_by_others(state, &volume.name, vm)?;
    check_no_snapshots(state, volume).map_err(|fault| {
        let obstacle = Text::obstacle(Obstacle::Snapshots, &fault);
        ApiError::typed(fault.code, obstacle).field(fault.field)
    })?;
    check_fits(state, "pool", pool, volume.size_bytes)?;
    check_no_vm_stranded(state, &volume.name, pool, vm)
}
