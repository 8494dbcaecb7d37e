//! Rules for maintenance runs. The administrator (`users::maintenance`) checks that they end.
//!
//! - `maintenance-spares-others`: a run takes no more hosts out than it may. It begins no drain, installation or reboot while it
//!   is paused, or while another host is out that it was not told to skip.
//! - `maintenance-spares-guests`: no installation, command or reboot hits a guest, unless a user has given the host VMs after it
//!   was ordered. One order reboots a host at most once.
//! - `done-means-healthy`: a host takes VMs again only with all its pools, and is done only if its VMs run.
//! - `calm-maintenance`: without faults, a run does not pause and freezes no guest.
//!
//! One step of a controller can apply several entries. So a change breaks a rule only if the states before and after it both do.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};

use drover_proto::maintenance::CORDON_REASON;
use drover_proto::v1::{
    DrainPhase, Host, MaintenanceHost, MaintenanceRun, MaintenanceState, MaintenanceStep as Step, VmState,
};
use drover_state::{State, drain_phase};

use super::room::spec_of;
use super::with;
use crate::cluster::cluster;
use crate::kernel::MachineId;
use crate::timeline::{self, note, violation};
use crate::vmm::{self, Observed};

const OTHERS: &str = "maintenance-spares-others";
const GUESTS: &str = "maintenance-spares-guests";
const HEALTHY: &str = "done-means-healthy";
const CALM: &str = "calm-maintenance";

const FIRST_HOST: &str = "a seed maintains a host";
const REBOOTED: &str = "an order reboots a host";
const COMMANDED: &str = "a client's command maintains a host";
const PARALLEL: &str = "a run has two hosts out";
const ROTATED: &str = "a rotation ends";
const SCHEDULED: &str = "a scheduled run ends";
/// What a search with maintenance runs must reach.
pub const MAINTENANCE_GOALS: [&str; 5] = [CALM, REBOOTED, COMMANDED, ROTATED, SCHEDULED];

/// Unlike [`Runs`], it outlasts a loss of all controllers.
static HAS_DONE_HOST: AtomicBool = AtomicBool::new(false);

/// What the rules remember of the runs.
#[derive(Default)]
pub struct Runs {
    before: Option<State>,
    is_calm: bool,
    /// The hosts of the orders to install or reboot, until a user gives the host VMs.
    binding_orders: BTreeMap<String, String>,
    reboot_orders: BTreeSet<String>,
    /// What each host had before its drain, by run and host.
    drained: BTreeMap<(u64, String), Drained>,
}

#[derive(Default)]
struct Drained {
    pools: Vec<String>,
    vms: Vec<String>,
}

/// The newest run in one state.
#[derive(Clone, Copy)]
struct View<'a> {
    state: &'a State,
    run: &'a MaintenanceRun,
}

fn pools_of(host: Option<&Host>) -> &[String] {
    let spec = host.and_then(|host| host.spec.as_ref());
    spec.map_or(&[], |spec| &spec.pools)
}

impl<'a> View<'a> {
    fn of(state: &'a State) -> Option<Self> {
        let run = state.maintenance_runs().next_back()?;
        Some(Self { state, run })
    }

    fn step(self, host: &str) -> Step {
        self.run
            .host(host)
            .map_or(Step::Unspecified, MaintenanceHost::step)
    }

    fn is_cordoned_by_run(self, host: &str) -> bool {
        let cordon = self.state.host(host).and_then(|host| host.cordon.as_ref());
        cordon.is_some_and(|cordon| cordon.reason == CORDON_REASON)
    }

    /// The hosts that this run has taken out, including those that wait to repeat a failed step.
    fn taken_out(self) -> Vec<&'a MaintenanceHost> {
        let is_out = |entry: &&MaintenanceHost| {
            let is_begun = entry.began_ms != 0 && !entry.step().is_final();
            entry.step().is_out() || (is_begun && self.is_cordoned_by_run(&entry.host))
        };
        self.run.hosts.iter().filter(is_out).collect()
    }

    /// Whether the host forbids a step for another one. If that step `adds_none` to the hosts that are out, the hosts that a run
    /// has left drained may wait for their turn.
    fn is_obstacle(self, name: &str, adds_none: bool) -> bool {
        let is_skipped = (self.run.options.iter().flat_map(|options| &options.skip)).any(|host| host == name);
        let step = self.step(name);
        let Some(host) = self.state.host(name).filter(|_| !is_skipped && !step.is_out()) else {
            return false;
        };
        let is_left = self.is_cordoned_by_run(name);
        let may_wait = adds_none && is_left && step != Step::Unspecified && !step.is_final();
        let is_drained = matches!(drain_phase(host), DrainPhase::Moving | DrainPhase::Empty);
        !host.is_reachable() || ((is_left || is_drained) && !may_wait)
    }

    fn is_off(self, vm: &str) -> bool {
        (self.state.vm(vm)).is_some_and(|vm| vm.desired_running && vm.state() != VmState::Running)
    }
}

fn check_disturbance(before: View<'_>, now: View<'_>, host: &str, step: Step) {
    let is_paused = |view: View<'_>| view.run.state() == MaintenanceState::Paused;
    if is_paused(before) && is_paused(now) && before.run.resumed_ms == now.run.resumed_ms {
        violation(OTHERS, format!("{host} enters {step:?} in a paused run"));
    }
    let adds_none = step != Step::Draining || before.is_cordoned_by_run(host);
    let mut others = cluster().servers.iter().map(|server| server.name);
    let is_obstacle = |other: &&str| {
        [before, now]
            .iter()
            .all(|view| view.is_obstacle(other, adds_none))
    };
    if let Some(other) = others.find(is_obstacle) {
        violation(OTHERS, format!("{host} enters {step:?} while {other} is out"));
    }
    let out = now.taken_out();
    if adds_none || out.len() < 2 {
        return;
    }
    timeline::met(PARALLEL);
    let options = [before, now].into_iter().flat_map(|view| &view.run.options);
    let allowed = options.map(|options| options.parallel).max().unwrap_or(1);
    let must_go_alone = |entry: &&MaintenanceHost| {
        entry.has_controller
            || now
                .state
                .host(&entry.host)
                .is_some_and(|host| host.ceph.is_some())
    };
    if out.len() > allowed as usize || out.iter().any(must_go_alone) {
        let names: Vec<_> = out.iter().map(|entry| &entry.host).collect();
        violation(
            OTHERS,
            format!("a run with parallel {allowed} has taken out {names:?}"),
        );
    }
}

impl Runs {
    pub fn follow(&mut self, state: &State) {
        let before = self.before.replace(state.clone());
        let Some(now) = View::of(state) else { return };
        self.follow_orders(now);
        for drained in self.drained.values_mut() {
            drained.vms.retain(|vm| state.vm(vm).is_some());
        }
        if self.is_calm && now.run.state() == MaintenanceState::Paused {
            let why = now.run.reason.clone().unwrap_or_default().message;
            violation(CALM, format!("the run pauses without a fault: {why}"));
        }
        let before = before.as_ref().and_then(View::of);
        let Some(before) = before.filter(|before| before.run.number == now.run.number) else {
            return;
        };
        for entry in now
            .run
            .hosts
            .iter()
            .filter(|entry| entry.step() != before.step(&entry.host))
        {
            note!("maintenance: {} is {:?}", entry.host, entry.step());
            self.check_step(before, now, entry);
        }
        if before.run.is_unfinished() && now.run.state() == MaintenanceState::Done {
            if now.run.options.as_ref().is_some_and(|options| options.rotate) {
                timeline::met(ROTATED);
            }
            if now.run.window_end_ms != 0 {
                timeline::met(SCHEDULED);
            }
        }
    }

    fn follow_orders(&mut self, now: View<'_>) {
        for entry in now.run.hosts.iter().filter(|entry| entry.step().is_out()) {
            let order = entry
                .order
                .as_ref()
                .map(|order| (order.id.clone(), entry.host.clone()));
            self.binding_orders.extend(order);
        }
        self.binding_orders.retain(|_, host| {
            let is_cordoned = now.state.host(host).is_some_and(|host| host.cordon.is_some());
            is_cordoned || matches!(now.step(host), Step::Refilling | Step::Done)
        });
    }

    fn check_step(&mut self, before: View<'_>, now: View<'_>, entry: &MaintenanceHost) {
        let (host, step) = (entry.host.as_str(), entry.step());
        let drained = self.drained.entry((now.run.number, host.to_owned())).or_default();
        match step {
            Step::Draining => {
                check_disturbance(before, now, host, step);
                let runs = |state: &State, vm: &str| {
                    (state.vm(vm)).is_some_and(|vm| vm.desired_running && vm.state() == VmState::Running)
                };
                let vms = before.state.vms_on(host).map(|vm| spec_of(vm).name.clone());
                drained
                    .vms
                    .extend(vms.filter(|vm| runs(before.state, vm) && runs(now.state, vm)));
                if before.run.host(host).is_some_and(|entry| entry.began_ms == 0) {
                    drained.pools = pools_of(before.state.host(host)).to_vec();
                    drained
                        .pools
                        .retain(|pool| pools_of(now.state.host(host)).contains(pool));
                }
            }
            Step::Updating => check_disturbance(before, now, host, step),
            // A client's command has already done what it does.
            Step::Rebooting if !now.run.exec => check_disturbance(before, now, host, step),
            Step::Refilling => {
                let has = |view: &View<'_>, pool| pools_of(view.state.host(host)).contains(pool);
                let mut pools = drained.pools.iter();
                // A user accepts a loss by restoring the host and resuming the run.
                let is_accepted = before.state.host(host).is_some_and(|host| host.cordon.is_none())
                    && (before.run.host(host)).is_some_and(|entry| now.run.resumed_ms >= entry.step_since_ms);
                if let Some(pool) =
                    pools.find(|pool| !is_accepted && !has(&before, *pool) && !has(&now, *pool))
                {
                    violation(HEALTHY, format!("{host} takes VMs again without the pool {pool}"));
                }
            }
            Step::Done => {
                if let Some(vm) = drained.vms.iter().find(|vm| before.is_off(vm) && now.is_off(vm)) {
                    violation(HEALTHY, format!("{host} is done, but its {vm} does not run"));
                }
                if now.run.exec {
                    timeline::met(COMMANDED);
                }
                if !HAS_DONE_HOST.swap(true, Ordering::Relaxed) {
                    timeline::met(FIRST_HOST);
                }
            }
            _ => {}
        }
    }

    pub fn check_freezes(&self, vmms: &[Observed]) {
        if let Some(vmm) = vmms.iter().find(|vmm| self.is_calm && vmm.is_frozen) {
            let host = vmm.machine.name();
            violation(
                CALM,
                format!("{} freezes on {host} in a run without faults", vmm.vm),
            );
        }
    }
}

/// No fault strikes while `maintenance` is in progress.
pub async fn expect_calm(maintenance: impl Future<Output = ()>) {
    with(|memory| memory.log.maintenance.is_calm = true);
    maintenance.await;
    with(|memory| memory.log.maintenance.is_calm = false);
    timeline::met(CALM);
}

/// The cluster does not know the guests of a machine whose name a copy has taken.
fn check_no_guest(machine: MachineId, what: &str) {
    let is_known = cluster()
        .server_on(machine)
        .is_some_and(|server| !server.was_copied());
    let vmms = vmm::observe();
    if let Some(vmm) = vmms
        .iter()
        .find(|vmm| is_known && vmm.runs && vmm.machine == machine)
    {
        violation(
            GUESTS,
            format!("{} {what} while it runs {}", machine.name(), vmm.vm),
        );
    }
}

/// An update service begins an installation.
pub fn check_installation(machine: MachineId) {
    check_no_guest(machine, "begins an installation");
}

/// An installation or a reboot, which the cluster cannot stop once it has begun, reaches its end.
pub fn check_order_ends(machine: MachineId, order: &str) {
    if with(|memory| memory.log.maintenance.binding_orders.contains_key(order)) {
        check_no_guest(machine, &format!("completes the order {order}"));
    }
}

/// A machine is about to go down for an order.
pub fn check_reboot(machine: MachineId, order: String) {
    check_order_ends(machine, &order);
    if !with(|memory| memory.log.maintenance.reboot_orders.insert(order)) {
        violation(GUESTS, format!("{} reboots twice for one order", machine.name()));
    }
    timeline::met(REBOOTED);
}

/// A client's command begins. The client cannot know that its order has just been withdrawn, or that the run has just paused.
pub fn check_command(machine: MachineId, order: &str) {
    let is_wanted = |state: &State| {
        let run = state.unfinished_maintenance()?;
        let wanted = run.host(&machine.name())?.order.as_ref()?;
        Some(wanted.id == order && run.state() == MaintenanceState::Running)
    };
    if cluster().look(is_wanted) == Some(true) {
        check_no_guest(machine, "begins a client's command");
    }
}
