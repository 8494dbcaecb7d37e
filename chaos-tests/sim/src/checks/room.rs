//! Where a VM has room. The rules do not ask the controllers' placement, whose mistakes they are to find.

use drover_proto::v1::{Host, PlacementRule, PlacementRuleKind, Vm, VmPriority, VmSpec};
use drover_state::{State, host_of, occupies};

use super::health::Quorum;
use super::reboots::may_join;
use super::testimony::has_unknown_boot;
use crate::cluster::cluster;
use crate::kernel::lock;
use crate::pools;
use crate::server::Server;

pub fn spec_of(vm: &Vm) -> &VmSpec {
    vm.spec.as_ref().expect("every VM has a specification")
}

/// Whether the cluster must restart the VM by itself.
pub fn is_highly_available(vm: &Vm) -> bool {
    spec_of(vm).restart().restarts() && vm.desired_running && !vm.deleting && !vm.without_lease
}

/// Whether a BMC is to switch the VM's host off.
pub fn is_being_fenced(state: &State, vm: &Vm) -> bool {
    let bmc = state.host(host_of(vm)).and_then(|host| host.bmc.as_ref());
    bmc.is_some_and(|bmc| bmc.switching_off_ms != 0)
}

/// Whether the host may get VMs.
pub fn is_open(host: &Host) -> bool {
    host.cordon.is_none() && host.quarantined_ms == 0
}

/// The hosts that work, and that may get VMs.
pub fn healthy_hosts(state: &State, quorum: &Quorum) -> Vec<&'static Server> {
    let is_healthy = |server: &&Server| {
        let is_intact = !lock(&server.host).defects().any();
        state.host(server.name).is_some_and(is_open)
            && quorum.is_reached_by(server)
            && is_intact
            && (!has_unknown_boot(state, server) || may_join(state, quorum, server))
    };
    cluster()
        .servers
        .iter()
        .map(AsRef::as_ref)
        .filter(is_healthy)
        .collect()
}

/// The host's memory without that of Ceph's daemons, which get at most three quarters.
pub fn guest_memory_mib(state: &State, server: &Server) -> u64 {
    let daemons = state.ceph().clusters.iter().flat_map(|one| &one.daemons);
    let own = daemons.filter(|daemon| daemon.host == server.name);
    let reserved_mib: u64 = own.map(|daemon| daemon.memory_mib).sum();
    let memory_mib = lock(&server.host).memory_mib();
    memory_mib - reserved_mib.min(memory_mib * 3 / 4)
}

/// The hosts on which the VM takes room: during a migration two.
pub fn hosts_of<'a>(state: &'a State, vm: &'a Vm) -> impl Iterator<Item = &'a str> {
    let migration = state.migration(&vm.migration);
    let other = migration.map(|it| if it.to == host_of(vm) { &*it.from } else { &*it.to });
    occupies(vm).then(|| host_of(vm)).into_iter().chain(other)
}

pub fn is_in_group(vm: &Vm, rule: &PlacementRule) -> bool {
    spec_of(vm)
        .rules
        .iter()
        .any(|own| own.kind == rule.kind && own.name == rule.name)
}

/// The local pools that the VM's next start depends on: those of its volumes and of the snapshot to restore, and the targets
/// of their moves. A VM whose data is on two hosts fits on none.
pub fn local_pools_of(state: &State, vm: &Vm) -> Vec<String> {
    let mut needed = Vec::new();
    let volumes = spec_of(vm)
        .disks
        .iter()
        .filter_map(|disk| state.volume(&disk.volume));
    for volume in volumes.filter(|volume| !volume.unplaced) {
        needed.push(&volume.pool);
        needed.extend(volume.moving.as_ref().map(|to| &to.pool));
    }
    if let Some(snapshot) = vm
        .restore
        .as_ref()
        .and_then(|restore| state.snapshot(&restore.snapshot))
    {
        needed.push(&snapshot.pool);
        needed.extend(snapshot.moving.as_ref().map(|to| &to.pool));
    }
    needed.retain(|pool| pools::owner(pool).is_some());
    needed.into_iter().cloned().collect()
}

/// Whether all of `vms` could start on the host, if the VMs `absent` took no memory and attracted no group. No
/// simulated host runs out of vCPUs.
pub fn fit(state: &State, vms: &[&Vm], server: &Server, absent: &[String]) -> bool {
    let others = || {
        state
            .vms()
            .filter(|vm| vms.iter().all(|own| spec_of(own).name != spec_of(vm).name))
    };
    let places = || others().flat_map(|vm| hosts_of(state, vm).map(move |host| (vm, host)));
    let present = || {
        places()
            .filter(|(_, host)| *host == server.name)
            .map(|(vm, _)| vm)
    };
    let counted = || present().filter(|vm| !absent.contains(&spec_of(vm).name));
    let needed_mib: u64 = counted()
        .chain(vms.iter().copied())
        .map(|vm| spec_of(vm).memory_mib)
        .sum();
    let is_met = |rule: &PlacementRule| match rule.kind() {
        PlacementRuleKind::Unspecified => true,
        PlacementRuleKind::HostLabel => state
            .host(server.name)
            .is_some_and(|host| host.labels.contains(&rule.name)),
        PlacementRuleKind::AntiAffinity => {
            present()
                .chain(vms.iter().copied())
                .filter(|vm| is_in_group(vm, rule))
                .count()
                == 1
        }
        PlacementRuleKind::Affinity => {
            counted().any(|vm| is_in_group(vm, rule))
                || !places().any(|(vm, host)| is_in_group(vm, rule) && state.host_is_up(host))
        }
    };
    let is_allowed = |spec: &VmSpec| {
        (spec.host.is_empty() || spec.host == server.name)
            && spec.rules.iter().all(|rule| rule.preferred || is_met(rule))
    };
    let has_data = |vm: &Vm| {
        local_pools_of(state, vm)
            .iter()
            .all(|pool| pools::owner(pool) == Some(server.name))
    };
    needed_mib <= guest_memory_mib(state, server)
        && vms.iter().all(|vm| is_allowed(spec_of(vm)) && has_data(vm))
}

/// Rises with the priority.
pub fn rank(vm: &Vm) -> u8 {
    match spec_of(vm).priority() {
        VmPriority::Low => 0,
        VmPriority::Unspecified | VmPriority::Normal => 1,
        VmPriority::High => 2,
    }
}

/// What decides where the VM gets room.
fn describe(vm: &Vm) -> String {
    let spec = spec_of(vm);
    format!(
        "{} ({} MiB, priority {:?}, highly available: {}, pinned to {:?}, {:?}) is {:?} on {:?}",
        spec.name,
        spec.memory_mib,
        spec.priority(),
        is_highly_available(vm),
        spec.host,
        spec.rules,
        vm.state(),
        host_of(vm)
    )
}

/// Describes all VMs that are to run, for a violation.
pub fn describe_wanted(state: &State) -> String {
    let wanted = state.vms().filter(|vm| vm.desired_running);
    wanted.map(describe).collect::<Vec<_>>().join("; ")
}
