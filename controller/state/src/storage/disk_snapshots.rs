//! Snapshots without memory: which host copies the disks of a stopped VM, and which one restores them. The log entries
//! are in `apply::storage::disk_snapshots`.
//!
//! A stopped VM's volumes are not locked. Every change of their data is preceded by a log entry that changes their
//! records, and that entry makes the snapshot fail.

use drover_proto::v1::{DiskRestore, Host, Restore, RestoredDisk, Snapshot, Vm, VmState, Volume};
use drover_proto::{ApiError, Code};

use crate::conflicts::{Intent, check_free};
use crate::fields::listed;
use crate::hosts::{has_pool, host_name};
use crate::levels::DISK_SNAPSHOTS;
use crate::limits::POOL_DEFAULT;
use crate::state::{State, spec_of};
use crate::storage::snapshots::{is_unchanged, restore_for_agent, volume_for_run};

/// Whether the VM is stopped or failed, so that a host job takes its snapshot instead of a VMM.
pub(crate) fn is_at_rest(state: &State, vm: &Vm) -> bool {
    let has_no_run = matches!(vm.state(), VmState::Stopped | VmState::Failed);
    state.feature_level() >= DISK_SNAPSHOTS && has_no_run && !vm.deleting
}

/// Rejects a host whose agent is too old for disk-only snapshots.
pub(crate) fn check_agent(host: &Host) -> Result<(), ApiError> {
    if host
        .spec
        .as_ref()
        .is_some_and(|spec| spec.supports_disk_snapshots)
    {
        return Ok(());
    }
    let message = format!(
        "the agent of {} is too old for snapshots without memory; upgrade it",
        host_name(host)
    );
    Err(ApiError::new(Code::ProtocolVersion, message))
}

pub(crate) fn written_volumes<'a>(state: &'a State, vm: &'a Vm) -> impl Iterator<Item = &'a Volume> {
    let disks = spec_of(vm).disks.iter().filter(|disk| !disk.read_only);
    disks.filter_map(move |disk| state.volume(&disk.volume))
}

/// The hosts that can run a job in all these pools now. The list is never empty.
///
/// # Errors
/// `host_down` if all suitable hosts are down; otherwise `pool_not_found` or `protocol_version`.
fn able_hosts<'a>(state: &'a State, pools: &[&str]) -> Result<Vec<&'a Host>, ApiError> {
    let has_pools = |host: &&Host| {
        let has_any = host.spec.as_ref().is_some_and(|spec| !spec.pools.is_empty());
        has_any && pools.iter().all(|pool| has_pool(host, pool))
    };
    let mut hosts: Vec<&Host> = state.hosts().filter(has_pools).collect();
    let Some(&first) = hosts.first() else {
        let mut names: Vec<String> = pools.iter().map(|pool| (*pool).to_owned()).collect();
        names.sort_unstable();
        names.dedup();
        let message = format!(
            "no host has the pools for the disks ({}); see `ctl pool list`, and bring the volumes to one host with `ctl migrate VM HOST`",
            listed(&names)
        );
        return Err(ApiError::new(Code::PoolNotFound, message));
    };
    hosts.retain(|host| check_agent(host).is_ok());
    if hosts.is_empty() {
        check_agent(first)?;
    }
    let named = hosts.first().copied().unwrap_or(first);
    let (name, absence) = (host_name(named), named.absence());
    hosts.retain(|host| host.is_reachable());
    if hosts.is_empty() {
        let message = format!("{name}, which has the pools for the disks, is {absence}; wait until it is up");
        return Err(ApiError::new(Code::HostDown, message));
    }
    Ok(hosts)
}

/// The pool and the host for a new snapshot of a stopped VM.
pub(crate) fn place_snapshot(state: &State, vm: &Vm) -> Result<(String, String), ApiError> {
    check_free(Intent::SnapshotStopped, "vm", vm)?;
    written_volumes(state, vm).try_for_each(|volume| check_free(Intent::UseVolume, "vm", volume))?;
    let placed = written_volumes(state, vm).filter(|volume| !volume.unplaced);
    let pools: Vec<&str> = placed.map(|volume| volume.pool.as_str()).collect();
    // Always use the first host: several hosts would compete for the lock of an RBD image.
    let host = able_hosts(state, &pools).map_err(|fault| fault.field("vm"))?[0];
    let on_ceph = pools.iter().find(|pool| state.ceph_pools.contains_key(**pool));
    let own = host.spec.iter().flat_map(|spec| &spec.pools);
    let any = own.map(String::as_str).min_by_key(|pool| *pool != POOL_DEFAULT);
    let pool = on_ceph.or(pools.first()).copied().or(any).unwrap_or(POOL_DEFAULT);
    Ok((pool.to_owned(), host_name(host).to_owned()))
}

/// Fails if a volume of the snapshot may have changed since the snapshot was requested.
pub(crate) fn check_volumes_unchanged(state: &State, snapshot: &Snapshot) -> Result<(), ApiError> {
    let mut saved = snapshot.saved_volumes().map(|(_, then)| then);
    let is_same = |then: &Volume| {
        state
            .volume(&then.name)
            .is_some_and(|now| is_unchanged(now, then))
    };
    let Some(changed) = saved.find(|then| !is_same(then)) else {
        return Ok(());
    };
    let message = format!(
        "the VM was started, or its volume {} was changed, while its disks were being copied; try again",
        changed.name
    );
    Err(ApiError::new(Code::VolumeChanged, message))
}

/// The VM's pending restore, if it is disk-only.
pub(crate) fn disk_restore_of(vm: &Vm) -> Option<&Restore> {
    vm.restore.as_ref().filter(|restore| restore.disks_only)
}

/// The host for the VM's disk restore, preferring the one already assigned. `None` while the snapshot is moving.
///
/// # Errors
/// `host_down` if the restore can wait; otherwise why it cannot succeed.
pub(crate) fn restore_host<'a>(state: &'a State, vm: &Vm) -> Result<Option<&'a str>, ApiError> {
    let Some((restore, snapshot)) = state.restore_source(vm) else {
        return Ok(None);
    };
    if let Some(why) = &snapshot.reason {
        return Err(ApiError::reported(&why.code, why));
    }
    if snapshot.moving.is_some() {
        return Ok(None);
    }
    let pools = written_volumes(state, vm).map(|volume| volume.pool.as_str());
    let pools: Vec<&str> = pools.chain([snapshot.pool.as_str()]).collect();
    let can_continue = |host: &&Host| {
        let has_pools = pools.iter().all(|pool| has_pool(host, pool));
        host.is_reachable() && has_pools && check_agent(host).is_ok()
    };
    if let Some(host) = state.host(&restore.host).filter(can_continue) {
        return Ok(Some(host_name(host)));
    }
    // Pick the host by a hash of the restore number, to spread concurrent clones across hosts.
    let hosts = able_hosts(state, &pools)?;
    let turn = crate::state::digest::digest(&restore.number.to_le_bytes()) % hosts.len() as u64;
    Ok(Some(host_name(hosts[turn as usize])))
}

/// The job that restores the VM's disks.
pub(crate) fn restore_job(state: &State, vm: &Vm) -> Option<DiskRestore> {
    let (restore, spec) = (restore_for_agent(state, vm)?, spec_of(vm));
    let disks = spec.disks.iter().filter(|disk| !disk.read_only);
    let disks = disks.map(|disk| RestoredDisk {
        slot: disk.slot,
        volume: volume_for_run(state, vm, &disk.volume),
    });
    Some(DiskRestore {
        vm: spec.name.clone(),
        number: restore.number,
        source: restore.source,
        disks: disks.collect(),
    })
}
