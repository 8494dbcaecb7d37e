//! The rule `priority-gets-room`: no VM takes room that a waiting VM of higher priority needs.
//!
//! A waiting VM must never lack room only because of VMs of lower priority that were placed during its wait. The
//! controllers cannot foresee changes, so the wait begins anew whenever hosts, rivals or freed room change its prospects.
//! They judge hosts by their heartbeats and reports, so a placement is judged by those too.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use drover_proto::Code;
use drover_proto::v1::{Host, NetworkKind, PlacementRuleKind, Vm, VmSpec, VmState};
use drover_state::{State, host_of};

use super::causes::Outages;
use super::room::{
    describe_wanted, fit, guest_memory_mib, healthy_hosts, hosts_of, is_highly_available, is_in_group,
    is_open, local_pools_of, rank, spec_of,
};
use crate::cluster::cluster;
use crate::server::Server;
use crate::timeline::violation;

/// A start that is committed this soon after a change may have been planned before it.
const PLAN_TIME: Duration = Duration::from_millis(500);

struct Wait {
    /// Its start, in [`Outages::prompt_time`].
    since: Duration,
    /// The usable hosts, their labels, and their memory for guests in MiB.
    hosts: Vec<(&'static str, Vec<String>, u64)>,
    /// The VMs of the same or a higher priority that are to run, this one included, and their local pools.
    rivals: Vec<(VmSpec, Vec<String>)>,
    /// The hosts that are up and run a VM of its affinity groups.
    group_hosts: BTreeSet<String>,
    overtaken_by: Vec<String>,
}

#[derive(Default)]
pub struct Priorities {
    waits: BTreeMap<String, Wait>,
    /// The VMs that took room in the last state, and the hosts.
    places: BTreeSet<(String, String)>,
}

fn is_waiting(state: &State, vm: &Vm) -> bool {
    match vm.state() {
        VmState::Pending => vm.desired_running && !vm.deleting,
        VmState::Unknown => is_highly_available(vm) && !state.host_is_up(host_of(vm)),
        _ => false,
    }
}

/// Whether the VM has failed, and the cluster starts it again after a pause. Its room is reserved meanwhile.
fn awaits_restart(vm: &Vm) -> bool {
    vm.state() == VmState::Failed && is_highly_available(vm)
}

/// The hosts to which the VM's affinity groups bind it. Without one of them, it may start elsewhere.
fn group_hosts(state: &State, vm: &Vm) -> BTreeSet<String> {
    let rules = || spec_of(vm).rules.iter();
    let is_member = |other: &&Vm| {
        rules().any(|rule| rule.kind() == PlacementRuleKind::Affinity && is_in_group(other, rule))
    };
    let hosts = state
        .vms()
        .filter(is_member)
        .flat_map(|other| hosts_of(state, other));
    hosts
        .filter(|host| state.host_is_up(host))
        .map(str::to_owned)
        .collect()
}

/// Whether the host reports the VM's pools and networks.
fn offers_all(state: &State, host: &Host, vm: &Vm) -> bool {
    let (Some(offer), spec) = (&host.spec, spec_of(vm)) else {
        return false;
    };
    let mut volumes = spec.disks.iter().filter_map(|disk| state.volume(&disk.volume));
    let mut networks = spec.nics.iter().filter_map(|nic| state.network(&nic.network));
    volumes.all(|volume| volume.unplaced || volume.is_on_export() || offer.pools.contains(&volume.pool))
        && networks.all(|network| match network.kind() {
            _ if !network.trunk.is_empty() => offer.networks.contains(&network.trunk),
            NetworkKind::Vxlan => !offer.vxlan.is_empty(),
            _ => offer.networks.contains(&network.name),
        })
}

/// Whether the VM's room may be reserved on a host that is not `healthy`, but seems fit for it: the host has only just
/// failed, a copy answers for it, or the VM does not need its broken part.
fn seems_to_have_room(state: &State, vm: &Vm, healthy: &[&Server]) -> bool {
    let seems_fit = |host: &Host| {
        let problem = host.problem.as_ref();
        let is_unusable = problem.is_some_and(|why| why.code == Code::DataFolderUnusable.as_str());
        is_open(host) && host.unreachable.is_none() && !is_unusable && offers_all(state, host, vm)
    };
    cluster().servers.iter().any(|server| {
        healthy.iter().all(|other| other.name != server.name)
            && state.host_is_up(server.name)
            && state.host(server.name).is_some_and(seems_fit)
            && fit(state, &[vm], server, &[])
    })
}

/// Whether a defect keeps the VM from the host. Room there is of no use to it, and nobody can foresee the repair.
fn is_kept_from(state: &State, vm: &Vm, host: &str, outages: &Outages) -> bool {
    state.host(host).is_some_and(|host| !offers_all(state, host, vm)) && outages.was_defective(host)
}

impl Priorities {
    pub fn follow(&mut self, state: &State, outages: &Outages) {
        let places_of = |vm| hosts_of(state, vm).map(move |host| (spec_of(vm).name.clone(), host.to_owned()));
        let before = std::mem::replace(&mut self.places, state.vms().flat_map(places_of).collect());
        let placed: Vec<_> = self
            .places
            .difference(&before)
            .filter_map(|(vm, _)| state.vm(vm))
            .collect();
        let freed: Vec<_> = before
            .difference(&self.places)
            .map(|(_, host)| host.as_str())
            .collect();
        let has_migration = placed.iter().any(|vm| !vm.migration.is_empty());
        let mut earlier = std::mem::take(&mut self.waits);
        // A recovery places nothing: it only learns where the VMs run.
        if state.recovery().is_some() {
            return;
        }
        for vm in state.vms().filter(|vm| is_waiting(state, vm)) {
            let mut servers = healthy_hosts(state, &outages.quorum);
            servers.retain(|server| state.host(server.name).is_some_and(Host::is_reachable));
            let offer = |server: &Server| {
                let labels = state.host(server.name)?.labels.clone();
                Some((server.name, labels, guest_memory_mib(state, server)))
            };
            let rivals = state
                .vms()
                .filter(|other| other.desired_running && rank(other) >= rank(vm));
            let mut wait = Wait {
                since: outages.prompt_time,
                hosts: servers.iter().copied().filter_map(offer).collect(),
                rivals: rivals
                    .map(|other| (spec_of(other).clone(), local_pools_of(state, other)))
                    .collect(),
                group_hosts: group_hosts(state, vm),
                overtaken_by: Vec::new(),
            };
            let name = &spec_of(vm).name;
            let is_ahead = |other: &&Vm| {
                let needs_room = is_waiting(state, other) || awaits_restart(other);
                spec_of(other).name != *name && rank(other) >= rank(vm) && needs_room
            };
            let ahead: Vec<_> = state.vms().filter(is_ahead).collect();
            let continues = |known: &Wait| {
                !has_migration
                    && known.rivals == wait.rivals
                    && known.group_hosts.is_subset(&wait.group_hosts)
                    && known
                        .hosts
                        .iter()
                        .all(|host| wait.hosts.contains(host) && !freed.contains(&host.0))
            };
            if let Some(known) = earlier.remove(name).filter(continues) {
                wait.since = known.since;
                // A further host may take a rival for which the room was reserved.
                if known.hosts == wait.hosts || ahead.is_empty() {
                    wait.overtaken_by = known.overtaken_by;
                }
            }
            if outages.prompt_time >= wait.since + PLAN_TIME && !seems_to_have_room(state, vm, &servers) {
                let lower = placed.iter().filter(|other| {
                    rank(other) < rank(vm) && !is_kept_from(state, vm, host_of(other), outages)
                });
                wait.overtaken_by
                    .extend(lower.map(|other| spec_of(other).name.clone()));
            }
            let room_without = |absent| servers.iter().find(|server| fit(state, &[vm], server, absent));
            // The room may be due to a rival, which shows once that has started.
            let has_room = |other: &&Vm| servers.iter().any(|server| fit(state, &[other], server, &[]));
            if let (None, Some(server)) = (room_without(&[]), room_without(&wait.overtaken_by))
                && !ahead.iter().any(has_room)
            {
                violation(
                    "priority-gets-room",
                    format!(
                        "{name} has lost its room on {} to {}, of lower priority; {}",
                        server.name,
                        wait.overtaken_by.join(", "),
                        describe_wanted(state)
                    ),
                );
            }
            self.waits.insert(name.clone(), wait);
        }
    }
}
