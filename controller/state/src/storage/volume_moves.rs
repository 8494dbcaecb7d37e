//! Decides which volumes may move to another pool, and which host copies them. Derived from the state alone; the log
//! entries are in `apply::storage::volume_moves`. For volumes of running VMs see also `moving_disks`.

use drover_proto::text::Text;
use drover_proto::v1::{Host, MoveGroup, Snapshot, Transfer, Vm, VmState, Volume};
use drover_proto::{ApiError, Code, text};

use crate::conflicts::{Intent, check_free, check_not_being_copied};
use crate::fields::{self, invalid, listed_texts, quoted};
use crate::hosts::{has_pool, host_name};
use crate::levels::TRANSFERS;
use crate::reasons::{snapshot_name, vm_name};
use crate::state::{State, occupies, spec_of};
use crate::storage::growth::check_fits;
use crate::storage::snapshots::is_usable;
use crate::storage::transfers::{Route, check_route, route, supports_transfers};
use crate::storage::volumes::check_pool_of;
use crate::vms::restore_waits::check_detached_is_unused;

impl State {
    /// The host that writes the copy of a moving volume. Recomputed on each call, so a host that is down is replaced.
    pub(crate) fn move_host(&self, volume: &Volume) -> Option<&str> {
        let across = || self.volume_route(volume).map(|route| host_name(route.to));
        self.local_move_host(volume).or_else(across)
    }

    /// The source and target hosts of a volume move, if no single host can perform it.
    pub(crate) fn volume_route(&self, volume: &Volume) -> Option<Route<'_>> {
        let to = copied_to(volume).filter(|_| self.local_move_host(volume).is_none())?;
        route(self, &volume.pool, to)
    }

    /// The transfer job that copies a moving volume along its [`Self::volume_route`].
    pub(crate) fn volume_transfer(&self, volume: &Volume) -> Option<Transfer> {
        let route = self.volume_route(volume)?;
        Some(Transfer {
            volume: Some(volume.clone()),
            ..route.transfer(self)
        })
    }

    /// The host that copies a moving volume between two of its own pools.
    pub(crate) fn local_move_host(&self, volume: &Volume) -> Option<&str> {
        let to = copied_to(volume)?;
        let mut hosts = self.hosts_with_pools(&volume.pool, to);
        hosts.find(|host| supports_moves(host)).map(host_name)
    }

    /// Why a move waits for a host; `None` if it does not.
    pub(crate) fn move_pending_reason(&self, volume: &Volume) -> Option<String> {
        let to = copied_to(volume)?;
        if self.move_host(volume).is_some() {
            return None;
        }
        Some(match check_route(self, &volume.pool, to) {
            Err(fault) if self.hosts().any(supports_transfers) => fault.message,
            _ => no_host(volume, to),
        })
    }

    fn hosts_with_pools<'s>(&'s self, one: &str, other: &str) -> impl Iterator<Item = &'s Host> {
        let has_both = move |host: &&Host| has_pool(host, one) && has_pool(host, other);
        let hosts = self.hosts.values().filter(has_both);
        hosts.filter(|host| host.is_reachable())
    }
}

/// The pool into which a host must copy the volume; `None` if there is no such work.
fn copied_to(volume: &Volume) -> Option<&str> {
    let moving = volume.moving.as_ref().filter(|moving| moving.awaits_copy());
    moving.map(|moving| moving.pool.as_str())
}

/// The group of volumes that move together with this volume.
pub(crate) fn group_of(volume: &Volume) -> Option<&MoveGroup> {
    volume.moving.as_ref()?.group.as_ref()
}

pub(crate) fn supports_moves(host: &Host) -> bool {
    host.spec.as_ref().is_some_and(|spec| spec.supports_volume_moves)
}

fn no_host(volume: &Volume, to: &str) -> String {
    format!("no host that is up has both pool {} and pool {to}", volume.pool)
}

/// Checks that the volume may move to the pool `to`. Returns the running VM that uses it, if any. In that case a
/// migration must move the volume, with further checks.
pub(crate) fn check_move<'a>(
    state: &'a State,
    volume: &Volume,
    to: &str,
) -> Result<Option<&'a Vm>, ApiError> {
    check_move_with(state, volume, to, "")
}

/// [`check_move`] for a volume that moves with its VM `vm`, whose pin and other volumes therefore do not matter.
pub(crate) fn check_move_with<'a>(
    state: &'a State,
    volume: &Volume,
    to: &str,
    vm: &str,
) -> Result<Option<&'a Vm>, ApiError> {
    let running = check_copy(state, volume, to)?;
    if running.is_none() {
        // Accept any host that supports transfers, because the VM's other volumes can be moved there later.
        check_runnable(state, (&volume.name, to), vm, supports_transfers)?;
    }
    Ok(running)
}

/// Checks a volume move for a drain. The volume must leave even if its VMs are pinned, or could not start afterwards.
pub(crate) fn check_drained_move(state: &State, volume: &Volume, to: &str) -> Result<(), ApiError> {
    check_unused_by_others(state, &volume.name, "")?;
    check_copy(state, volume, to).map(drop)
}

/// [`check_move`] without regard to where the volume's VMs could start afterwards.
fn check_copy<'a>(state: &'a State, volume: &Volume, to: &str) -> Result<Option<&'a Vm>, ApiError> {
    let name = &volume.name;
    fields::name("pool", to)?;
    if volume.is_on_export() {
        let message = format!(
            "volume {name} is on the export {}; only volumes in pools can move",
            volume.export
        );
        return Err(invalid("name", message));
    }
    check_free(Intent::UseVolume, "name", volume)?;
    check_not_being_copied(state, "name", volume)?;
    if volume.pool == to {
        return Err(invalid("pool", format!("volume {name} is already in pool {to}")));
    }
    if !state.hosts().any(|host| has_pool(host, to)) {
        let message = format!("no host has a pool {}; see `ctl pool list`", quoted(to));
        return Err(ApiError::new(Code::PoolNotFound, message).field("pool"));
    }
    check_fits(state, "pool", to, volume.size_bytes)?;
    if let Some(vm) = state
        .vms_with_volume(name)
        .find(|vm| vm.state() == VmState::Running)
    {
        return Ok(Some(vm));
    }
    check_unused_by_others(state, name, "")?;
    check_no_snapshots(state, volume)?;
    let hosts: Vec<&Host> = state.hosts_with_pools(&volume.pool, to).collect();
    if state.feature_level >= TRANSFERS && !hosts.iter().any(|host| supports_moves(host)) {
        check_route(state, &volume.pool, to)?;
    } else {
        check_local_move(&hosts, volume, to)?;
    }
    Ok(None)
}

/// Whether one of `hosts`, which have both pools, can copy the volume.
fn check_local_move(hosts: &[&Host], volume: &Volume, to: &str) -> Result<(), ApiError> {
    if hosts.is_empty() {
        let message = format!(
            "{}; move it through a shared pool, or migrate a running VM that has it",
            no_host(volume, to)
        );
        return Err(ApiError::new(Code::NoHostFits, message).field("pool"));
    }
    if !hosts.iter().any(|host| supports_moves(host)) {
        let message = format!(
            "the agent of {} is too old to move volumes; upgrade it",
            host_name(hosts[0])
        );
        return Err(ApiError::new(Code::ProtocolVersion, message).field("pool"));
    }
    Ok(())
}

/// Refuses a move into the pool `to` after which no host has all volumes of a VM other than `except`.
pub(crate) fn check_no_vm_stranded(
    state: &State,
    name: &str,
    to: &str,
    except: &str,
) -> Result<(), ApiError> {
    check_runnable(state, (name, to), except, |_| false)
}

/// Like [`check_no_vm_stranded`], but a host that `can_fetch` the other volumes need not have them yet.
fn check_runnable(
    state: &State,
    (name, to): (&str, &str),
    except: &str,
    can_fetch: fn(&Host) -> bool,
) -> Result<(), ApiError> {
    for spec in state
        .vms_with_volume(name)
        .map(spec_of)
        .filter(|spec| spec.name != except)
    {
        let others = spec.disks.iter().filter(|disk| disk.volume != name);
        let others = others.filter_map(|disk| state.volume(&disk.volume));
        let fits = |host: &Host| {
            (spec.host.is_empty() || spec.host == host_name(host))
                && has_pool(host, to)
                && (can_fetch(host) || others.clone().all(|volume| check_pool_of(volume, host).is_ok()))
        };
        if !state.hosts().any(fits) {
            let message = text![
                format!("with volume {name} in pool {to}, no host could run VM "),
                Text::vm(&spec.name, &spec.uuid),
                "; detach it from that VM, or choose a shared pool"
            ];
            return Err(ApiError::typed(Code::VolumeInUse, message).field("pool"));
        }
    }
    Ok(())
}

/// Fails if any VM other than `except` may have the volume's file open. Read-only use counts too, because a move
/// deletes the old file.
pub(crate) fn check_unused_by_others(state: &State, name: &str, except: &str) -> Result<(), ApiError> {
    check_detached_is_unused(state, name)?;
    for vm in state
        .vms_with_volume(name)
        .filter(|vm| spec_of(vm).name != except)
    {
        check_free(Intent::MoveDisk, "name", vm)?;
        // A VM that is known only from a backup may run on a host that has not reported.
        if occupies(vm) || vm.adoptable_epoch != 0 {
            let message = text![
                "VM ",
                vm_name(vm),
                " may be running with volume ",
                name,
                ", which can move only while at most one VM runs with it: wait, or run `ctl vm shutdown ",
                vm_name(vm),
                "`"
            ];
            return Err(ApiError::typed(Code::VolumeInUse, message).field("name"));
        }
    }
    Ok(())
}

/// Rejects a move that would make the volume's snapshots unrestorable. Below level [`TRANSFERS`] every move does.
pub(crate) fn check_no_snapshots(state: &State, volume: &Volume) -> Result<(), ApiError> {
    let is_this = |then: &Volume| (&then.name, then.created_ms) == (&volume.name, volume.created_ms);
    let snapshots = state.snapshots().filter(|snapshot| is_usable(snapshot));
    let mut snapshots = snapshots.filter(|snapshot| snapshot.volumes.iter().any(is_this));
    if state.feature_level >= TRANSFERS {
        return snapshots.try_for_each(|snapshot| check_restores_elsewhere(state, snapshot));
    }
    let snapshots: Vec<Text> = snapshots
        .map(|snapshot| text!["snapshot ", snapshot_name(snapshot, &snapshot.name)])
        .collect();
    if snapshots.is_empty() {
        return Ok(());
    }
    let message = text![
        "volume ",
        &volume.name,
        " is part of ",
        listed_texts(&snapshots),
        "; snapshots cannot move with it: delete them first"
    ];
    Err(ApiError::typed(Code::VolumeInUse, message).field("name"))
}

/// Rejects older agents, which can restore a Ceph snapshot only into the snapshot's own pool.
fn check_restores_elsewhere(state: &State, snapshot: &Snapshot) -> Result<(), ApiError> {
    let is_older = |host: &&Host| has_pool(host, &snapshot.pool) && !supports_transfers(host);
    let older = state.hosts().find(is_older);
    let Some(host) = older.filter(|_| state.ceph_pools.contains_key(&snapshot.pool)) else {
        return Ok(());
    };
    let message = format!(
        "the agent of {} is too old to restore snapshots on Ceph into a volume that has moved; upgrade it",
        host_name(host)
    );
    Err(ApiError::new(Code::ProtocolVersion, message).field("name"))
}
