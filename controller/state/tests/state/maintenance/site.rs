//! A cluster whose leader and hosts act in rounds of one second.

use std::collections::{BTreeMap, BTreeSet};

use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    AbortMaintenanceRequest, Command, CreateVm, DrainHostRequest, HostSpec, HostUpdates, MaintenanceOptions,
    MaintenanceRun, MaintenanceState, MaintenanceStep, MigrationPhase, OnStuck, PauseMaintenanceRequest,
    RaiseFeatureLevel, ReportUpdatesRequest, RestoreHostRequest, ResumeMaintenanceRequest, StartMaintenance,
    StartMaintenanceRequest, UpdateAction, UpdateResult, VmSpec, VmState,
};
use drover_proto::{ApiError, Code};
use drover_state::levels::FEATURE_LEVEL;
use drover_state::maintenance::{self, Facts};
use drover_state::{
    State, broken_references, drain_steps, epoch_of, host_of, into_result, occupies, placement,
};

use crate::common::*;

/// More rounds than any test needs.
const ROUNDS_MAX: usize = 600;

/// What a host's next order or boot does.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Mishap {
    Fails(UpdateAction),
    Hangs(UpdateAction),
    NeverReturns,
    ReturnsWithoutPool,
    ReturnsWithoutKvm,
    /// It looks healthy after its reboot, but every migration to it fails.
    ReturnsBroken,
}

pub struct Site {
    pub c: Cluster,
    /// The needs of each host.
    pub updates: BTreeMap<String, HostUpdates>,
    pub mishaps: BTreeMap<String, Mishap>,
    /// Hosts on which migrations and starts fail.
    pub broken: BTreeSet<String>,
    /// VMs whose guests ignore the power button.
    pub deaf: BTreeSet<String>,
    /// VMs whose migrations do not converge.
    pub busy: BTreeSet<String>,
    pub missing_controllers: Vec<String>,
    pub controller_hosts: Vec<String>,
    pub vital_hosts: Vec<String>,
    pub silent_hosts: Vec<String>,
    pub client_silence_ms: u64,
    /// "ACTION HOST" for each order that a host has carried out, except downloads.
    pub done: Vec<String>,
    /// The highest number of hosts that were cordoned or down at once.
    pub most_out: usize,
    /// The leader's commands for runs.
    pub advances: Vec<Kind>,
    rebooting: BTreeSet<String>,
}

pub fn options(fill: impl FnOnce(&mut MaintenanceOptions)) -> MaintenanceOptions {
    let mut options = MaintenanceOptions::default();
    fill(&mut options);
    options
}

pub fn names(names: &[&str]) -> Vec<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

pub fn drain(host: &str, on_stuck: OnStuck) -> Kind {
    Kind::DrainHost(DrainHostRequest {
        name: host.into(),
        on_stuck: on_stuck.into(),
        ..DrainHostRequest::default()
    })
}

pub fn restore_host(host: &str) -> Kind {
    Kind::RestoreHost(RestoreHostRequest {
        name: host.into(),
        ..RestoreHostRequest::default()
    })
}

pub fn pause() -> Kind {
    Kind::PauseMaintenance(PauseMaintenanceRequest::default())
}

pub fn resume(skip: &[&str]) -> Kind {
    Kind::ResumeMaintenance(ResumeMaintenanceRequest {
        skip: names(skip),
        ..ResumeMaintenanceRequest::default()
    })
}

pub fn abort_run() -> Kind {
    Kind::AbortMaintenance(AbortMaintenanceRequest::default())
}

pub fn pending_updates() -> HostUpdates {
    HostUpdates {
        packages: 3,
        kernel: "6.1.0-1".into(),
        ..HostUpdates::default()
    }
}

impl Site {
    /// `hosts` hosts with pending updates, and on hostN the VMs vmN-1 to vmN-`vms`.
    pub fn new(hosts: usize, vms: usize) -> Self {
        let mut c = Cluster {
            state: State::default(),
            now_ms: 1_000,
        };
        c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel {
            level: FEATURE_LEVEL,
        }));
        let mut updates = BTreeMap::new();
        for host in (1..=hosts).map(|number| format!("host{number}")) {
            c.ok(Kind::RegisterHost(HostSpec {
                kvm_caps: names(&["irqchip"]),
                installation: format!("agent of {host}"),
                capacity: Some(drover_proto::v1::HostCapacity {
                    cpus: 8,
                    memory_mib: HOST_MEMORY_MIB,
                }),
                ..host_spec(&host)
            }));
            updates.insert(host, pending_updates());
        }
        let mut site = Self {
            c,
            updates,
            mishaps: BTreeMap::new(),
            broken: BTreeSet::new(),
            deaf: BTreeSet::new(),
            busy: BTreeSet::new(),
            missing_controllers: Vec::new(),
            controller_hosts: Vec::new(),
            vital_hosts: Vec::new(),
            silent_hosts: Vec::new(),
            client_silence_ms: 0,
            done: Vec::new(),
            most_out: 0,
            advances: Vec::new(),
            rebooting: BTreeSet::new(),
        };
        for (host, vm) in (1..=hosts).flat_map(|host| (1..=vms).map(move |vm| (host, vm))) {
            site.add_vm(&format!("vm{host}-{vm}"), &format!("host{host}"), |_| {});
        }
        site
    }

    pub fn add_vm(&mut self, name: &str, host: &str, change: impl FnOnce(&mut VmSpec)) {
        let mut spec = VmSpec {
            memory_mib: 32,
            ..vm_spec(name)
        };
        change(&mut spec);
        let spec = Some(spec);
        self.c.ok(Kind::CreateVm(CreateVm { spec, start: true }));
        self.c.run(name, host);
    }

    pub fn start_command(&self, options: MaintenanceOptions) -> StartMaintenance {
        StartMaintenance {
            asked: Some(StartMaintenanceRequest {
                options: Some(options),
                ..StartMaintenanceRequest::default()
            }),
            controller_hosts: self.controller_hosts.clone(),
            ..StartMaintenance::default()
        }
    }

    pub fn try_start(&mut self, options: MaintenanceOptions) -> Result<(), ApiError> {
        let start = Kind::StartMaintenance(self.start_command(options));
        self.c.apply(start).map(drop)
    }

    pub fn start(&mut self, options: MaintenanceOptions) {
        self.try_start(options).unwrap();
    }

    pub fn run(&self) -> &MaintenanceRun {
        self.c.state.maintenance_runs().next_back().unwrap()
    }

    pub fn step(&self, host: &str) -> MaintenanceStep {
        self.run().host(host).unwrap().step()
    }

    /// The code and the message of the run's reason.
    pub fn reason(&self) -> (Code, &str) {
        let why = self.run().reason.as_ref().unwrap();
        (Code::parse(&why.code).unwrap(), &why.message)
    }

    pub fn host_of(&self, vm: &str) -> &str {
        host_of(self.c.vm(vm))
    }

    pub fn cordoned(&self) -> Vec<&str> {
        let hosts = self.c.state.hosts().filter(|host| host.cordon.is_some());
        hosts
            .map(|host| host.spec.as_ref().unwrap().name.as_str())
            .collect()
    }

    /// The target of each migration of the VM, in order.
    pub fn targets(&self, vm: &str) -> Vec<&str> {
        let own = self.c.state.migrations().filter(|migration| migration.vm == vm);
        own.map(|migration| migration.to.as_str()).collect()
    }

    pub fn as_leader(&mut self, kind: Kind) -> Result<(), ApiError> {
        self.c.now_ms += 1;
        let command = Command {
            now_ms: self.c.now_ms,
            caller: "leader".into(),
            kind: Some(kind),
            ..Command::default()
        };
        into_result(crate::indexes::apply_checked(&mut self.c.state, &command)).map(drop)
    }

    /// The leader's next command for the run.
    pub fn plan(&self) -> Option<Kind> {
        let has_heard = |host: &str, _| {
            self.c.state.host_is_up(host) && !self.silent_hosts.iter().any(|silent| silent == host)
        };
        let facts = Facts {
            now_ms: self.c.now_ms,
            leading_ms: u64::MAX,
            missing_controllers: self.missing_controllers.clone(),
            controller_hosts: self.controller_hosts.clone(),
            vital_hosts: self.vital_hosts.clone(),
            client_silence_ms: self.client_silence_ms,
            has_heard: &has_heard,
        };
        maintenance::plan(&self.c.state, &facts)
    }

    /// Applies the leader's commands, none of which may be refused.
    pub fn lead(&mut self) {
        for _ in 0..ROUNDS_MAX {
            let next = self
                .plan()
                .or_else(|| drain_steps::plan(&self.c.state, self.c.now_ms).pop());
            let Some(next) = next else { return };
            self.as_leader(next.clone())
                .unwrap_or_else(|fault| panic!("{next:?}: {fault}"));
            self.advances
                .extend(matches!(next, Kind::AdvanceMaintenance(_)).then_some(next));
            let is_out = |host: &&drover_proto::v1::Host| host.cordon.is_some() || !host.is_reachable();
            self.most_out = self.most_out.max(self.c.state.hosts().filter(is_out).count());
        }
        panic!("the leader does not come to rest: {:?}", self.plan());
    }

    pub fn round(&mut self) {
        self.c.now_ms += 1_000;
        self.carry_migrations();
        self.run_guests();
        for host in self.updates.keys().cloned().collect::<Vec<_>>() {
            self.work(&host);
        }
        self.lead();
        assert_eq!(broken_references(&self.c.state), [] as [String; 0]);
    }

    pub fn rounds(&mut self, count: usize) {
        (0..count).for_each(|_| self.round());
    }

    pub fn until(&mut self, is_reached: impl Fn(&Self) -> bool) {
        for _ in 0..ROUNDS_MAX {
            if is_reached(self) {
                return;
            }
            self.round();
        }
        panic!("not reached: {:#?}", self.c.state.maintenance_runs().next_back());
    }

    pub fn until_step(&mut self, host: &str, step: MaintenanceStep) {
        self.until(|site| site.step(host) == step);
    }

    /// Goes on until the run has paused or ended, and returns its state.
    pub fn finish(&mut self) -> MaintenanceState {
        self.until(|site| site.run().state() != MaintenanceState::Running);
        assert_eq!(State::decode(&self.c.state.encode()).unwrap(), self.c.state);
        self.run().state()
    }

    /// Goes on until no drain moves a VM.
    pub fn settle(&mut self) {
        use drover_proto::v1::DrainPhase::{Moving, Returning};
        self.until(|site| {
            let mut drains = site.c.state.hosts_with_drains().map(drover_state::drain_phase);
            site.c.state.active_migrations().next().is_none()
                && !drains.any(|phase| matches!(phase, Moving | Returning))
        });
    }

    fn carry_migrations(&mut self) {
        for migration in self.c.state.active_migrations().cloned().collect::<Vec<_>>() {
            let (id, to) = (&migration.id, &migration.to);
            if self.broken.contains(to) || !self.c.state.host_is_up(to) {
                self.c.ok(abort(id, to, Code::MemoryExhausted));
            } else if self.busy.contains(&migration.vm) {
                self.c.ok(abort(id, to, Code::NoConvergence));
            } else {
                let addr = if migration.is_upgrade() {
                    drover_proto::LOCAL_ADDR
                } else {
                    "127.0.0.1:9000"
                };
                self.c.ok(advance(id, MigrationPhase::Preparing, ""));
                self.c.ok(advance(id, MigrationPhase::PreCopy, addr));
                let Kind::CommitHandover(mut hand_over) = commit(id, to, &migration.vm, migration.epoch)
                else {
                    unreachable!()
                };
                hand_over.vmm = self.spec(to).vmm;
                self.c.ok(Kind::CommitHandover(hand_over));
                self.c.ok(finish(id, 1_000));
            }
        }
    }

    fn run_guests(&mut self) {
        for vm in self.c.state.vms().cloned().collect::<Vec<_>>() {
            let spec = vm.spec.as_ref().unwrap();
            let (name, host, epoch) = (&spec.name, host_of(&vm), epoch_of(&vm));
            let obeys = vm.shutdown != 0 && !self.deaf.contains(name);
            let command = match vm.state() {
                VmState::Pending => {
                    match placement::select_host(&self.c.state, spec, placement::Purpose::Start) {
                        Ok(host) => place(name, &host, epoch),
                        Err(fault) => pending(name, &fault.message),
                    }
                }
                VmState::Starting if self.broken.contains(host) => report(host, name, epoch, VmState::Failed),
                VmState::Starting => report(host, name, epoch, VmState::Running),
                VmState::Stopping => report(host, name, epoch, VmState::Stopped),
                VmState::Running if obeys => report(host, name, epoch, VmState::Stopped),
                _ => continue,
            };
            self.c.ok(command);
        }
    }

    pub fn spec(&self, host: &str) -> HostSpec {
        self.c.state.host(host).unwrap().spec.clone().unwrap()
    }

    /// Carries out the order in the host's desired state, or boots the host.
    fn work(&mut self, host: &str) {
        let mishap = self.mishaps.get(host).copied();
        if self.rebooting.contains(host) && mishap != Some(Mishap::NeverReturns) {
            return self.boot(host);
        }
        let order =
            (self.c.state.host_is_up(host)).then(|| drover_state::desired(&self.c.state, host).update_order);
        let Some(order) = order
            .flatten()
            .filter(|order| mishap != Some(Mishap::Hangs(order.action())))
        else {
            return;
        };
        let (action, updates) = (order.action(), self.updates.get_mut(host).unwrap());
        let failed = mishap == Some(Mishap::Fails(action));
        if action != UpdateAction::Download {
            assert!(!self.c.state.vms_on(host).any(occupies), "{host} has guests");
        }
        match action {
            _ if failed => {}
            UpdateAction::Install => {
                updates.reboot_needed |= std::mem::take(&mut updates.packages) >= 3;
                updates.drover_packages *= u32::from(!order.with_drover);
                self.done.push(format!("install {host}"));
            }
            UpdateAction::Reboot => {
                assert_eq!(order.boot_id, self.spec(host).boot_id);
                self.done.push(format!("reboot {host}"));
                return self.begin_reboot(host);
            }
            _ => {}
        }
        let output = if failed { "E: no space\u{1b}[2J left\n" } else { "" };
        let result = UpdateResult {
            order: order.id,
            failed,
            output: output.into(),
        };
        self.report_updates(host, Some(result));
    }

    pub fn begin_reboot(&mut self, host: &str) {
        self.rebooting.insert(host.to_owned());
        self.c.ok(host_down(host));
    }

    fn boot(&mut self, host: &str) {
        self.rebooting.remove(host);
        let mut spec = self.spec(host);
        spec.boot_id += "+";
        match self.mishaps.get(host) {
            Some(Mishap::ReturnsWithoutPool) => spec.pools.clear(),
            Some(Mishap::ReturnsWithoutKvm) => spec.kvm_caps.clear(),
            Some(Mishap::ReturnsBroken) => drop(self.broken.insert(host.to_owned())),
            _ => {}
        }
        self.c.ok(Kind::RegisterHost(spec.clone()));
        self.c.ok(host_up(host, &spec.boot_id));
        let updates = self.updates.get_mut(host).unwrap();
        (updates.reboot_needed, updates.ceph_restart_needed) = (false, false);
        updates.kernel = "6.1.0-2".into();
        self.report_updates(host, None);
    }

    pub fn report_updates(&mut self, host: &str, result: Option<UpdateResult>) {
        self.c.ok(Kind::ReportUpdates(ReportUpdatesRequest {
            host: host.into(),
            boot_id: self.spec(host).boot_id,
            updates: self.updates.get(host).cloned(),
            result,
        }));
    }
}
