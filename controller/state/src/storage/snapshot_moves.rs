//! Decides which snapshots may move to another pool, and to which pool a restore must first move its snapshot. The log
//! entries are in `apply::storage::snapshot_moves`.

use drover_proto::v1::{Host, Snapshot, SnapshotPhase, SnapshotTransfer, Transfer, TransferDisk, Vm, Volume};
use drover_proto::{ApiError, Code, text};

use crate::conflicts::{Intent, check_free};
use crate::fields::{self, invalid, quoted};
use crate::hosts::{has_pool, host_name};
use crate::reasons::vm_name;
use crate::state::index::VmBy;
use crate::state::{State, occupies, spec_of};
use crate::storage::growth::check_fits;
use crate::storage::local_pools::named_pools;
use crate::storage::snapshots::{files_id, final_pool, snapshot_spec};
use crate::storage::transfers::{Route, check_route, route, supports_transfers};
use crate::storage::volumes::check_pool_of;

impl State {
    /// The hosts that copy a moving snapshot.
    pub(crate) fn snapshot_route(&self, snapshot: &Snapshot) -> Option<Route<'_>> {
        route(self, &snapshot.pool, &snapshot.moving.as_ref()?.pool)
    }

    /// The transfer job that copies a moving snapshot along its [`Self::snapshot_route`].
    pub(crate) fn snapshot_transfer(&self, snapshot: &Snapshot) -> Option<Transfer> {
        let (moving, spec) = (snapshot.moving.as_ref()?, snapshot_spec(snapshot));
        let disks = spec.disks.iter().zip(&snapshot.volumes);
        let disks = disks
            .filter(|(disk, _)| !disk.read_only)
            .map(|(disk, then)| TransferDisk {
                slot: disk.slot,
                size_bytes: then.size_bytes,
            });
        Some(Transfer {
            snapshot: Some(SnapshotTransfer {
                id: snapshot.id.clone(),
                from_pool: snapshot.pool.clone(),
                from_id: files_id(snapshot),
                to_pool: moving.pool.clone(),
                number: moving.number,
                memory_bytes: snapshot.memory_bytes(),
                disks: disks.collect(),
            }),
            ..self.snapshot_route(snapshot)?.transfer(self)
        })
    }
}

pub(crate) fn check_snapshot_move(state: &State, snapshot: &Snapshot, to: &str) -> Result<(), ApiError> {
    let Snapshot { name, pool, .. } = snapshot;
    fields::name("pool", to)?;
    if snapshot.phase() != SnapshotPhase::Ready {
        let message = format!("snapshot {name} is not ready; see `ctl vm snapshot list`");
        return Err(ApiError::new(Code::SnapshotNotReady, message).field("name"));
    }
    check_free(Intent::MoveSnapshot, "name", snapshot)?;
    if pool == to {
        return Err(invalid(
            "pool",
            format!("snapshot {name} is already in pool {to}"),
        ));
    }
    if state.ceph_pools.contains_key(pool) {
        let message = format!(
            "snapshot {name} is in the Ceph pool {pool}, from which every host can restore it; only snapshots in folder pools can move"
        );
        return Err(invalid("name", message));
    }
    if !state.hosts().any(|host| has_pool(host, to)) {
        let message = format!("no host has a pool {}; see `ctl pool list`", quoted(to));
        return Err(ApiError::new(Code::PoolNotFound, message).field("pool"));
    }
    check_disks_fit(state, snapshot, to)?;
    check_not_read(state, snapshot)?;
    for vm in state.vms.find(VmBy::Restore, &snapshot.id) {
        if can_restore_from(state, vm, pool) && !can_restore_from(state, vm, to) {
            check_free(Intent::MoveDisk, "name", vm)?;
        }
    }
    check_route(state, pool, to)
}

/// Whether any host allowed by the VM's pin, up or down, is configured with `pool` and the pools of the VM's volumes.
pub(crate) fn can_restore_from(state: &State, vm: &Vm, pool: &str) -> bool {
    let spec = spec_of(vm);
    let volumes = spec.disks.iter().filter_map(|disk| state.volume(&disk.volume));
    let placed = volumes.filter(|volume| !volume.is_on_export() && !volume.unplaced);
    let mut pools: Vec<&str> = placed.map(|volume| volume.pool.as_str()).chain([pool]).collect();
    pools.retain(|pool| !state.ceph_pools.contains_key(*pool));
    state.hosts().any(|host| {
        let named = named_pools(host);
        (spec.host.is_empty() || spec.host == host_name(host))
            && pools.iter().all(|pool| named.contains(*pool))
    })
}

/// Rejects `pool` if its maximum file size is too small for the snapshot's disks.
pub(crate) fn check_disks_fit(state: &State, snapshot: &Snapshot, pool: &str) -> Result<(), ApiError> {
    let disks = snapshot_spec(snapshot).disks.iter().zip(&snapshot.volumes);
    let mut saved = disks.filter(|(disk, _)| !disk.read_only);
    saved.try_for_each(|(_, then)| check_fits(state, "pool", pool, then.size_bytes))
}

/// Refuses a snapshot whose files a host may be reading for a restore. A restore that waits for a host does not count.
pub(crate) fn check_not_read(state: &State, snapshot: &Snapshot) -> Result<(), ApiError> {
    let mut restoring = state.vms.find(VmBy::Restore, &snapshot.id);
    let has_job = |vm: &Vm| {
        vm.restore
            .as_ref()
            .is_some_and(|restore| !restore.host.is_empty())
    };
    let Some(vm) = restoring.find(|vm| occupies(vm) || has_job(vm)) else {
        return Ok(());
    };
    let until = match has_job(vm) {
        true => "this is complete",
        false => "it has started",
    };
    let message = text![
        "VM ",
        vm_name(vm),
        format!(
            " is being restored from snapshot {}; wait until {until}",
            snapshot.name
        )
    ];
    Err(ApiError::typed(Code::SnapshotInUse, message).field("name"))
}

/// The pool to which a restore must first move its snapshot; `None` if a move is unnecessary or would not help. It is
/// unnecessary if one host has the snapshot, the VM's volumes, and the `requested` pool for new volumes.
pub(crate) fn destination_for_restore(
    state: &State,
    snapshot: &Snapshot,
    is_clone: bool,
    requested: Option<&str>,
) -> Result<Option<String>, ApiError> {
    let can_send = |host: &Host| supports_transfers(host) && has_pool(host, &snapshot.pool);
    if state.ceph_pools.contains_key(&snapshot.pool) || !state.hosts().any(can_send) {
        return Ok(None);
    }
    let spec = state.vm_of_snapshot(snapshot).filter(|_| !is_clone).map(spec_of);
    let saved = snapshot_spec(snapshot).guest_disks();
    let names = saved
        .filter(|disk| !is_clone || disk.read_only)
        .map(|disk| disk.volume.as_str())
        .chain(spec.and_then(|spec| spec.variables_volume()));
    let volumes: Vec<&Volume> = names.filter_map(|name| state.volume(name)).collect();
    let fits = |host: &&Host| {
        spec.is_none_or(|spec| spec.host.is_empty() || spec.host == host_name(host))
            && requested.is_none_or(|pool| has_pool(host, pool))
            && volumes.iter().all(|volume| check_pool_of(volume, host).is_ok())
    };
    let hosts: Vec<&Host> = state.hosts().filter(fits).collect();
    if hosts.iter().any(|host| has_pool(host, final_pool(snapshot))) {
        return Ok(None);
    }
    let Some(host) = hosts.first().and_then(|host| host.spec.as_ref()) else {
        return Ok(None);
    };
    let in_pools = volumes.iter().filter(|volume| !volume.is_on_export());
    let mut pools = in_pools.map(|volume| &volume.pool).chain(&host.pools);
    let Some(pool) = requested.or_else(|| pools.next().map(String::as_str)) else {
        return Ok(None);
    };
    check_snapshot_move(state, snapshot, pool).map_err(|fault| fault.field("snapshot"))?;
    Ok(Some(pool.to_owned()))
}
