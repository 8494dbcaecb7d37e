//! The rule `hosts-can-be-retired`: the removal of a host costs no other guest and no data that the administrator has not
//! given up, and leaves no record and no file behind.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use drover_proto::v1::{SnapshotPhase, StateSnapshot, Vm, VmState};
use drover_state::{State, host_of, occupies};
use prost::Message;

use super::room::{guest_memory_mib, is_open, spec_of};
use crate::ceph::ceph;
use crate::cluster::{cluster, until};
use crate::shape::has_managed_ceph;
use crate::storage::{self, ContentFile};
use crate::timeline::{self, violation};
use crate::{pools, vmm};

/// The name of the rule.
pub const RETIREMENT: &str = "hosts-can-be-retired";
/// How long healthy hosts may take to remove old files.
const REMOVAL_TIME: Duration = Duration::from_secs(60);

/// What the cluster had before a host's retirement began.
pub struct Retirement {
    host: &'static str,
    /// The volumes and snapshots that must stay.
    data: BTreeSet<String>,
    /// The guests that must continue, and their VMs.
    guests: Vec<(u64, String)>,
    /// Files that users have left, as with `--keep-data`.
    unused_files: BTreeSet<ContentFile>,
}

/// Whether the VM runs, and nobody waits for its guest to shut down.
fn is_steady(vm: &Vm) -> bool {
    vm.state() == VmState::Running && vm.desired_running && !vm.restarting
}

/// Whether the host's VMs can all migrate, in any order: one open host has room for them and for all VMs that wait.
pub fn has_room_elsewhere(state: &State, host: &str) -> bool {
    let has_room = |other: &str, memory_mib: u64| {
        let may_go_there = |vm: &&Vm| match occupies(vm) {
            true => host_of(vm) == host || host_of(vm) == other,
            false => vm.desired_running,
        };
        let needed_mib: u64 = state
            .vms()
            .filter(may_go_there)
            .map(|vm| spec_of(vm).memory_mib)
            .sum();
        other != host && state.host(other).is_some_and(is_open) && needed_mib <= memory_mib
    };
    let mut leaving = state.vms().filter(|vm| occupies(vm) && host_of(vm) == host);
    let mut servers = cluster().servers.iter();
    leaving.all(is_steady) && servers.any(|server| has_room(server.name, guest_memory_mib(state, server)))
}

/// The volumes, except failed imports, and the complete snapshots, with their pools.
fn data(state: &State) -> BTreeMap<String, String> {
    let volumes = state
        .volumes_with_users()
        .into_iter()
        .filter(|volume| volume.reason.is_none());
    let snapshots = state
        .snapshots()
        .filter(|snapshot| snapshot.phase() == SnapshotPhase::Ready);
    volumes
        .map(|volume| (format!("volume {}", volume.name), volume.pool))
        .chain(snapshots.map(|snapshot| (format!("snapshot {}", snapshot.id), snapshot.pool.clone())))
        .collect()
}

/// The files that belong to no volume's current content.
fn unused_files(state: &State) -> BTreeSet<ContentFile> {
    let mut files = storage::content_files();
    files.retain(|(pool, stored, file)| {
        let volume = state.stored_volume(stored).filter(|volume| volume.pool == *pool);
        volume.is_none_or(|volume| {
            let own = ["raw", "identity", "writer"].map(|end| format!("data-{}.{end}", volume.content_id));
            !own.contains(file)
        })
    });
    files
}

impl Retirement {
    /// Records what must outlast the retirement of `host`.
    pub fn begin(state: &State, host: &'static str) -> Self {
        let mut vmms = vmm::observe();
        vmms.retain(|vmm| vmm.runs && vmm.machine.is_on() && state.vm(&vmm.vm).is_some_and(is_steady));
        Self {
            host,
            data: data(state).into_keys().collect(),
            guests: vmms.into_iter().map(|vmm| (vmm.guest, vmm.vm)).collect(),
            unused_files: unused_files(state),
        }
    }

    /// The administrator gives up the data in the host's own pools.
    pub fn abandon_data(&mut self, state: &State) {
        for (item, pool) in data(state) {
            if self.is_own(&pool) {
                self.data.remove(&item);
            }
        }
    }

    fn is_own(&self, pool: &str) -> bool {
        pools::owner(pool) == Some(self.host)
    }

    /// Checks the cluster, which is at rest again. A host that `is_dead` keeps its files.
    pub async fn check(&self, is_dead: bool) {
        let host = self.host;
        if let Some(what) = cluster().look(|state| self.loss(state)) {
            violation(RETIREMENT, format!("{what} was lost with the removal of {host}"));
        }
        let left = || cluster().look(|state| self.record(state).or_else(|| self.file(state, is_dead)));
        until(REMOVAL_TIME, || left().is_none()).await;
        if let Some(what) = left() {
            violation(RETIREMENT, format!("{what} is left after the removal of {host}"));
        }
        timeline::met(if is_dead {
            "a dead host is removed"
        } else {
            "a live host is removed"
        });
    }

    fn loss(&self, state: &State) -> Option<String> {
        let (now, vmms) = (data(state), vmm::observe());
        let item = self.data.iter().find(|item| !now.contains_key(*item));
        let mut guests = self.guests.iter();
        let guest = guests.find(|(guest, _)| vmms.iter().all(|vmm| vmm.guest != *guest));
        item.cloned()
            .or_else(|| guest.map(|(_, vm)| format!("the guest of {vm}")))
    }

    /// A record that names the host or one of its pools, or work that is pending.
    fn record(&self, state: &State) -> Option<String> {
        let stored = StateSnapshot::decode(state.encode().as_slice()).expect("the state has encoded it");
        let needs_host =
            |vm: &&Vm| spec_of(vm).host == self.host || (occupies(vm) && host_of(vm) == self.host);
        let volumes = stored.volumes.iter().filter(|volume| self.is_own(&volume.pool));
        let snapshots = stored
            .snapshots
            .iter()
            .filter(|snapshot| self.is_own(&snapshot.pool));
        let host = state.host(self.host).map(|_| "its record".to_owned());
        let mut daemons = state.ceph().clusters.iter().flat_map(|one| &one.daemons);
        let is_in_ceph = daemons.any(|daemon| daemon.host == self.host)
            || (has_managed_ceph() && ceph().runs_on(self.host));
        host.into_iter()
            .chain(is_in_ceph.then(|| "a daemon of Ceph".to_owned()))
            .chain(
                state
                    .vms()
                    .filter(needs_host)
                    .map(|vm| format!("VM {}", spec_of(vm).name)),
            )
            .chain(volumes.map(|volume| format!("volume {}", volume.name)))
            .chain(snapshots.map(|snapshot| format!("snapshot {}", snapshot.id)))
            .chain(stored.removals.iter().map(|removal| format!("{removal:?}")))
            .next()
    }

    fn file(&self, state: &State, is_dead: bool) -> Option<String> {
        let now = unused_files(state);
        let mut new = now.difference(&self.unused_files);
        let (pool, volume, file) = new.find(|(pool, ..)| !(is_dead && self.is_own(pool)))?;
        Some(format!("the file {pool}/{volume}/{file}"))
    }
}
