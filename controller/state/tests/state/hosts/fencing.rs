//! Injects random faults (power loss, partition, reinstallation) into a model of the running VMMs, for VMs with and
//! without a lease. Checks that no VM ever executes on two hosts at once.

use std::collections::{BTreeMap, BTreeSet};

use crate::common::*;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    ConfirmHostOffRequest, FailOverVm, HostSpec, RaiseFeatureLevel, ReleaseHostRequest, ReportVmRequest,
    RestartPolicy, SetVmAvailabilityRequest, VmState,
};
use drover_state::levels::FEATURE_LEVEL;
use drover_state::limits::SUSPECT_MS;
use drover_state::{desired, grants, host_of};
use proptest::prelude::*;

const HOSTS: [&str; 3] = ["host1", "host2", "host3"];
const VMS: [&str; 2] = ["vm1", "vm2"];

#[derive(Clone, Debug)]
enum Step {
    /// The agent renews the lease and reconciles its desired state.
    Heartbeat(usize),
    /// The lease of a silent host expires.
    Expire(usize),
    CutOff(usize),
    Heal(usize),
    PowerOff(usize),
    PowerOn(usize),
    /// The host's agent restarts with an empty data folder.
    Reinstall(usize),
    /// An administrator ensures that nothing runs on the host, and confirms that it is off.
    ConfirmOff(usize),
    Create(usize, bool),
    Start(usize),
    Stop(usize),
    Set(usize, bool),
    /// A placement of a VM on a host, as a reconciler might propose it.
    Place(usize, usize),
    FailOver(usize, usize),
}

fn step() -> impl Strategy<Value = Step> {
    let (host, vm) = (0..HOSTS.len(), 0..VMS.len());
    prop_oneof![
        12 => host.clone().prop_map(Step::Heartbeat),
        4 => host.clone().prop_map(Step::Expire),
        2 => host.clone().prop_map(Step::CutOff),
        2 => host.clone().prop_map(Step::Heal),
        1 => host.clone().prop_map(Step::PowerOff),
        2 => host.clone().prop_map(Step::PowerOn),
        2 => host.clone().prop_map(Step::Reinstall),
        1 => host.clone().prop_map(Step::ConfirmOff),
        2 => (vm.clone(), any::<bool>()).prop_map(|(v, a)| Step::Create(v, a)),
        3 => vm.clone().prop_map(Step::Start),
        2 => vm.clone().prop_map(Step::Stop),
        2 => (vm.clone(), any::<bool>()).prop_map(|(v, a)| Step::Set(v, a)),
        6 => (vm.clone(), host.clone()).prop_map(|(v, h)| Step::Place(v, h)),
        6 => (vm, host).prop_map(|(v, h)| Step::FailOver(v, h)),
    ]
}

/// A simulated VMM process.
#[derive(Debug)]
struct Run {
    vm: String,
    epoch: u64,
    installation: u64,
    executes: bool,
    without_lease: bool,
}

#[derive(Debug, Default)]
struct Machine {
    off: bool,
    cut_off: bool,
    boot: u64,
    installation: u64,
    runs: Vec<Run>,
    /// Every run ever started, as (installation, VM, epoch).
    started: BTreeSet<(u64, String, u64)>,
}

struct World {
    cluster: Cluster,
    machines: Vec<Machine>,
}

impl World {
    fn new() -> Self {
        let mut cluster = Cluster::new();
        let level = FEATURE_LEVEL;
        cluster.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel { level }));
        let mut world = Self {
            cluster,
            machines: HOSTS.map(|_| Machine::default()).into(),
        };
        (0..HOSTS.len()).for_each(|host| world.register(host));
        world
    }

    /// Registers the host. As in the controllers, another boot or installation cannot replace a host that is up.
    fn register(&mut self, host: usize) {
        let machine = &self.machines[host];
        let spec = HostSpec {
            boot_id: format!("kernel-{}", machine.boot),
            installation: format!("folder-{}", machine.installation),
            ..host_spec(HOSTS[host])
        };
        let known = self
            .cluster
            .state
            .host(HOSTS[host])
            .unwrap()
            .spec
            .clone()
            .unwrap();
        let is_it = known.installation.is_empty()
            || (&known.boot_id, &known.installation) == (&spec.boot_id, &spec.installation);
        if is_it || !self.cluster.state.host_is_up(HOSTS[host]) {
            let _ = self.cluster.apply(Kind::RegisterHost(spec));
        }
    }

    fn heartbeat(&mut self, host: usize) {
        if self.machines[host].off || self.machines[host].cut_off {
            return;
        }
        self.register(host);
        let (name, machine) = (HOSTS[host], &mut self.machines[host]);
        let known = self.cluster.state.host(name).unwrap().spec.clone().unwrap();
        let (boot, installation) = (
            format!("kernel-{}", machine.boot),
            format!("folder-{}", machine.installation),
        );
        if (&known.boot_id, &known.installation) != (&boot, &installation) {
            return;
        }
        self.cluster.ok(host_up(name, &boot));
        let wanted = desired(&self.cluster.state, name);
        let granted: BTreeMap<(String, u64), _> = grants(&self.cluster.state, name)
            .into_iter()
            .map(|grant| ((grant.vm.clone(), grant.epoch), grant))
            .collect();
        let own = machine.installation;
        for vm in &wanted.vms {
            // An agent starts each epoch only once, even if that run has ended.
            if machine.started.insert((own, vm.vm.clone(), vm.epoch)) {
                machine.runs.push(Run {
                    vm: vm.vm.clone(),
                    epoch: vm.epoch,
                    installation: own,
                    executes: false,
                    without_lease: false,
                });
            }
        }
        let is_wanted = |run: &Run| {
            let wanted = &mut wanted.vms.iter();
            wanted.any(|vm| (&vm.vm, vm.epoch) == (&run.vm, run.epoch))
        };
        machine
            .runs
            .retain(|run| run.installation != own || is_wanted(run));
        let mut reports = Vec::new();
        for run in machine.runs.iter_mut().filter(|run| run.installation == own) {
            if let Some(grant) = granted.get(&(run.vm.clone(), run.epoch)) {
                (run.executes, run.without_lease) = (true, grant.without_lease);
                let lease_revision = if run.without_lease {
                    0
                } else {
                    grant.lease_revision
                };
                reports.push((run.vm.clone(), run.epoch, VmState::Running, lease_revision));
            }
        }
        let is_gone = |vm: &&drover_proto::v1::VmRef| !machine.runs.iter().any(|run| run.vm == vm.vm);
        let gone = wanted.stopping.iter().filter(is_gone);
        reports.extend(gone.map(|vm| (vm.vm.clone(), vm.epoch, VmState::Stopped, 0)));
        for (vm, epoch, state, lease_revision) in reports {
            let report = ReportVmRequest {
                host: name.into(),
                vm,
                epoch,
                state: state.into(),
                lease_revision,
                ..ReportVmRequest::default()
            };
            self.cluster.ok(Kind::ReportVm(report));
        }
    }

    fn take(&mut self, step: &Step) {
        let cluster = &mut self.cluster;
        let epoch =
            |cluster: &Cluster, vm: usize| cluster.state.vm(VMS[vm]).map_or(0, drover_state::epoch_of);
        match *step {
            Step::Heartbeat(host) => self.heartbeat(host),
            Step::Expire(host) => {
                let machine = &mut self.machines[host];
                let known = cluster.state.host(HOSTS[host]).unwrap().spec.clone().unwrap();
                let heard = !machine.off
                    && !machine.cut_off
                    && known.installation == format!("folder-{}", machine.installation);
                if !heard {
                    for run in machine.runs.iter_mut().filter(|run| !run.without_lease) {
                        run.executes = false;
                    }
                    cluster.ok(host_down(HOSTS[host]));
                }
            }
            Step::CutOff(host) => self.machines[host].cut_off = true,
            Step::Heal(host) => self.machines[host].cut_off = false,
            Step::PowerOff(host) => {
                self.machines[host].off = true;
                self.machines[host].runs.clear();
            }
            Step::PowerOn(host) if self.machines[host].off => {
                self.machines[host].off = false;
                self.machines[host].boot += 1;
            }
            Step::PowerOn(_) => {}
            Step::Reinstall(host) => self.machines[host].installation += 1,
            Step::ConfirmOff(host) => {
                let confirm = ConfirmHostOffRequest {
                    name: HOSTS[host].into(),
                    ..ConfirmHostOffRequest::default()
                };
                if cluster.apply(Kind::ConfirmHostOff(confirm)).is_ok() {
                    self.machines[host].runs.clear();
                }
            }
            Step::Create(vm, highly_available) => {
                let Kind::CreateVm(mut request) = create(VMS[vm]) else {
                    unreachable!("it creates")
                };
                request
                    .spec
                    .as_mut()
                    .unwrap()
                    .set_restart(policy(highly_available));
                let _ = cluster.apply(Kind::CreateVm(request));
            }
            Step::Start(vm) => drop(cluster.apply(start(VMS[vm]))),
            Step::Stop(vm) => drop(cluster.apply(stop(VMS[vm]))),
            Step::Set(vm, highly_available) => {
                let set = SetVmAvailabilityRequest {
                    vm: VMS[vm].into(),
                    restart: policy(highly_available).into(),
                    ..SetVmAvailabilityRequest::default()
                };
                let _ = cluster.apply(Kind::SetVmAvailability(set));
            }
            Step::Place(vm, host) => {
                let expected_epoch = epoch(cluster, vm);
                let _ = cluster.apply(place(VMS[vm], HOSTS[host], expected_epoch));
            }
            Step::FailOver(vm, host) => {
                let fail_over = FailOverVm {
                    vm: VMS[vm].into(),
                    expected_epoch: epoch(cluster, vm),
                    host: HOSTS[host].into(),
                    reason: None,
                };
                let _ = cluster.apply(Kind::FailOverVm(fail_over));
            }
        }
    }

    fn executing(&self, vm: &str) -> Vec<(&str, &Run)> {
        let runs = HOSTS
            .iter()
            .zip(&self.machines)
            .flat_map(|(host, machine)| machine.runs.iter().map(move |run| (*host, run)));
        runs.filter(|(_, run)| run.vm == vm && run.executes).collect()
    }
}

fn policy(highly_available: bool) -> RestartPolicy {
    if highly_available {
        RestartPolicy::OnFailure
    } else {
        RestartPolicy::Never
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 1_500, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn no_vm_executes_twice_under_random_host_faults(steps in prop::collection::vec(step(), 1..150)) {
        let mut world = World::new();
        for step in &steps {
            world.take(step);
            for vm in VMS {
                let executing = world.executing(vm);
                prop_assert!(executing.len() < 2, "after {step:?}: {executing:?}");
            }
        }
    }

    /// Checks that the model is not vacuous: VMs do start, and do fail over.
    #[test]
    fn all_desired_vms_run_after_the_faults_are_healed(steps in prop::collection::vec(step(), 1..80)) {
        let mut world = World::new();
        steps.iter().for_each(|step| world.take(step));
        for (host, name) in HOSTS.iter().enumerate() {
            world.take(&Step::PowerOff(host));
            world.take(&Step::Expire(host));
            world.take(&Step::ConfirmOff(host));
            world.take(&Step::Heal(host));
            world.take(&Step::PowerOn(host));
            // The host may be in quarantine after repeated losses.
            world.cluster.ok(Kind::ReleaseHost(ReleaseHostRequest {
                name: (*name).to_owned(),
                ..ReleaseHostRequest::default()
            }));
        }
        let everybody = |world: &mut World| (0..HOSTS.len()).for_each(|host| world.heartbeat(host));
        everybody(&mut world);
        world.cluster.now_ms += SUSPECT_MS;
        for (number, vm) in VMS.iter().enumerate() {
            world.take(&Step::Create(number, true));
            let _ = world.cluster.apply(start(vm));
            for host in 0..HOSTS.len() {
                world.take(&Step::FailOver(number, host));
                world.take(&Step::Place(number, host));
            }
        }
        everybody(&mut world);
        for vm in VMS {
            let on = host_of(world.cluster.vm(vm)).to_owned();
            let executing = world.executing(vm);
            prop_assert!(executing.len() == 1 && executing[0].0 == on, "{vm}: {:?}", world.cluster.vm(vm));
        }
    }
}
