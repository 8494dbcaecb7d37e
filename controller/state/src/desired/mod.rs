//! Derives a host's desired state and run permissions from the replicated state.
//!
//! [`without_peers`] lists the VMMs that should exist. [`grants`] is narrower and lists the run permissions: an incoming VMM
//! is desired, but gets no grant before its epoch is committed, and a restored one none before the restore has begun. A
//! stopping or failed VM is in neither, so its agent destroys the VMM. It stays in `stopping` until the agent reports its
//! end, or its host is down. Withholding grants does not end a run, because the host's keeper extends every valid lease.

pub(crate) mod grant_scope;
pub(crate) mod host_view;
mod jobs;
pub(crate) mod touched;

use drover_proto::v1::{
    CloudSeed, HostDesired, Migration, Network, RestartPolicy, Vm, VmDesired, VmRef, VmRole, VmSpec, VmState,
    Volume,
};

use crate::migrations::host_bandwidth::with_current_limit;
use crate::migrations::own_copies::with_own_copies;
use crate::state::{
    State, arrival_migration, epoch_of, host_of, incoming, is_committed, post_copy_source, spec_of,
};
use crate::storage::snapshots;
use crate::storage::stored_names::vm_for_agent;
use crate::vms::checks::is_unresponsive;
use crate::vms::cloud;
use crate::vms::restore_waits::may_run_elsewhere;

/// The VMMs that should exist on the host, the VMs that are stopping there, and its jobs. `host_view` adds peers and revisions.
pub(crate) fn without_peers(state: &State, host: &str) -> HostDesired {
    let mut vms = Vec::new();
    let device_model = crate::vms::device_model::offered(state);
    let involved = state.vms_involving(host);
    for &vm in &involved {
        let name = &spec_of(vm).name;
        if host_of(vm) == host && is_active(vm) && state.agent_has_run(vm) {
            vms.push(VmDesired {
                vm: name.clone(),
                epoch: epoch_of(vm),
                spec: Some(spec_for_agent(state, vm, host)),
                seed: seed_of(vm),
                role: VmRole::Run.into(),
                migration: migration_of_run(state, vm).map(|migration| with_current_limit(state, migration)),
                started_by_migration: arrival_migration(vm).to_owned(),
                volumes: volumes_of(state, vm),
                networks: networks_of(state, vm),
                shutdown: if vm.shutdown > vm.handed_over_shutdown {
                    vm.shutdown
                } else {
                    0
                },
                nmi: vm.nmi,
                generation: crate::vms::uuid::generation_of(state, vm),
                unresponsive: is_unresponsive(vm),
                snapshot: state.active_snapshot(vm).map(cloud::snapshot_for_agent),
                restore: snapshots::restore_for_agent(state, vm),
                device_model,
                optional_cpu_features: vm.optional_cpu_features.clone(),
                run_cpu: vm.run_cpu.as_ref().map(crate::vms::run_cpu::tsc_only),
                firewall: state.firewall_for_agent(spec_of(vm)),
                source_addr: source_addr(state, vm, host, migration_of_run(state, vm)).unwrap_or_default(),
            });
        }
        if let Some(migration) = incoming(state, vm, host) {
            let arriving = VmDesired {
                vm: name.clone(),
                epoch: migration.epoch,
                spec: Some(spec_for_agent(state, vm, host)),
                seed: seed_of(vm),
                role: VmRole::Incoming.into(),
                migration: Some(migration.clone()),
                started_by_migration: String::new(),
                volumes: volumes_of(state, vm).into_iter().map(after_move).collect(),
                networks: networks_of(state, vm),
                device_model,
                optional_cpu_features: vm.optional_cpu_features.clone(),
                run_cpu: vm.run_cpu.as_ref().map(crate::vms::run_cpu::tsc_only),
                firewall: state.firewall_for_agent(spec_of(vm)),
                source_addr: source_addr(state, vm, host, Some(migration)).unwrap_or_default(),
                ..VmDesired::default()
            };
            vms.push(with_own_copies(state, arriving));
        }
        if let Some(migration) = post_copy_source(state, vm, host) {
            vms.push(VmDesired {
                vm: name.clone(),
                epoch: migration.epoch.saturating_sub(1),
                spec: Some(spec_for_agent(state, vm, host)),
                seed: seed_of(vm),
                role: VmRole::PostCopySource.into(),
                migration: Some(with_current_limit(state, migration)),
                started_by_migration: String::new(),
                volumes: volumes_of(state, vm),
                networks: networks_of(state, vm),
                // A restored cluster may adopt the VM from this entry.
                firewall: state.firewall_for_agent(spec_of(vm)),
                ..VmDesired::default()
            });
        }
    }
    let is_stopping =
        |vm: &Vm| host_of(vm) == host && vm.state() == VmState::Stopping && state.agent_has_run(vm);
    let stopping = involved.into_iter().filter(|vm| is_stopping(vm));
    let strays = state.host(host).into_iter().flat_map(|host| &host.stray_runs);
    let stopping = stopping
        .map(|vm| (&spec_of(vm).name, epoch_of(vm)))
        .filter(|(vm, epoch)| !state.has_stray_run(host, vm, *epoch))
        .chain(strays.map(|run| (&run.vm, run.epoch)))
        .map(|(vm, epoch)| VmRef {
            vm: vm.clone(),
            epoch,
            ..VmRef::default()
        })
        .collect();
    // Agents derive the managed pool from `ceph`. Older ones could not use it, and never see it.
    let managed_pool = state.managed_pool_name();
    let (ceph_pools_with_layout, ceph_pools) = state
        .ceph_pools
        .values()
        .filter(|pool| Some(pool.name.as_str()) != managed_pool)
        .cloned()
        .partition(|pool| pool.has_layout());
    HostDesired {
        vms: vms.into_iter().map(vm_for_agent).collect(),
        stopping,
        ceph_pools,
        ceph_pools_with_layout,
        ceph: state.ceph_client(),
        runs_ceph: state.is_gated_by_ceph(host),
        update_order: state.update_order(host).cloned(),
        jobs: jobs::jobs_of(state, host),
        offers: jobs::offers_of(state, host),
        gateways: state.gateways_on(host),
        bridges: state
            .host(host)
            .map_or_else(Vec::new, |host| host.bridges.clone()),
        ..HostDesired::default()
    }
}

/// The `(vm, epoch)` pairs that may run on the host.
pub fn grants(state: &State, host: &str) -> Vec<VmRef> {
    // Grant nothing during a recovery, because another host may still report a newer run of the same VM.
    if !state.host_is_up(host) || state.recovery().is_some() {
        return Vec::new();
    }
    // A restored VM may not run before the log confirms the restore.
    let granted =
        |vm: &Vm| host_of(vm) == host && is_active(vm) && vm.restore.is_none() && state.agent_has_run(vm);
    state
        .vms_on(host)
        .filter(|vm| granted(vm) && !may_run_elsewhere(vm))
        .map(grant)
        .collect()
}

fn grant(vm: &Vm) -> VmRef {
    let (needs_no_lease, policy) = (vm.without_lease && vm.left_alone, spec_of(vm).restart());
    VmRef {
        vm: spec_of(vm).name.clone(),
        epoch: epoch_of(vm),
        // Older agents and VMMs restart a crashed guest only with a lease. So there, `on-failure` keeps its lease.
        without_lease: needs_no_lease && policy != RestartPolicy::OnFailure,
        restarts_without_lease: needs_no_lease && policy.restarts(),
        lease_revision: vm.lease_revision,
    }
}

/// Whether the VM has an active run: started, and neither ended nor stopping.
fn is_active(vm: &Vm) -> bool {
    matches!(
        vm.state(),
        VmState::Starting | VmState::Running | VmState::Paused | VmState::Unknown
    )
}

/// The specification without the note and the cloud-init options; the host gets the generated seed files instead.
/// `boot_once` has the current run's value, because a value set later applies to the next run.
fn spec_for_agent(state: &State, vm: &Vm, host: &str) -> VmSpec {
    VmSpec {
        cpu_profile: crate::vms::cpu::profile_for_agent(state, host, &spec_of(vm).cpu_profile).to_owned(),
        cloud_init: None,
        note: String::new(),
        boot_once: vm.run_boot_once,
        ..spec_of(vm).clone()
    }
}

/// The files of the run's seed disk.
fn seed_of(vm: &Vm) -> Option<CloudSeed> {
    let cloud = spec_of(vm).cloud_init.as_ref()?;
    Some(CloudSeed {
        user_data: cloud.user_data.clone(),
        ..vm.seed.clone()?
    })
}

/// The volumes of the VM's disks, in order.
fn volumes_of(state: &State, vm: &Vm) -> Vec<Volume> {
    let disks = &spec_of(vm).disks;
    disks
        .iter()
        .filter_map(|disk| snapshots::volume_for_run(state, vm, &disk.volume))
        .collect()
}

/// The volume at its location after the move, for the target of a migration.
fn after_move(volume: Volume) -> Volume {
    volume.move_target().unwrap_or(volume)
}

/// The networks of the VM's NICs, in order.
fn networks_of(state: &State, vm: &Vm) -> Vec<Network> {
    let nics = &spec_of(vm).nics;
    nics.iter()
        .filter_map(|nic| state.network(&nic.network))
        .map(|network| state.for_vm_host(network))
        .collect()
}

/// The agent from which `host` reads the tracked connections of a VM that migrates to it.
fn source_addr(state: &State, vm: &Vm, host: &str, migration: Option<&Migration>) -> Option<String> {
    let migration = migration.filter(|it| it.from != host && state.needs_firewall(spec_of(vm)))?;
    let source = state.host(&migration.from)?;
    match state.detour_to(source, state.host(host)?) {
        Some(second) => Some(second.to_string()),
        None => source.spec.as_ref().map(|spec| spec.agent_addr.clone()),
    }
}

/// The VM's newest migration, if the current run is its source or its target.
fn migration_of_run<'a>(state: &'a State, vm: &Vm) -> Option<&'a Migration> {
    let migration = state.migration(&vm.last_migration)?;
    let (host, epoch) = (host_of(vm), epoch_of(vm));
    let leaves = migration.from == host && migration.epoch == epoch + 1 && !is_committed(migration);
    let arrived = migration.to == host && migration.epoch == epoch && is_committed(migration);
    (leaves || arrived).then_some(migration)
}
