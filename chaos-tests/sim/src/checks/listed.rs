//! Rules for the leader's list of problems while a VM should run and no VMM executes its guest.
//!
//! - `down-vm-has-a-problem`: a problem is listed soon. Time counts only while the leader can know: it commits promptly, and
//!   the VM's host is either well connected or lost. A host that is unreachable, a cluster shutdown and an unfinished restore
//!   stand for their VMs. The log cannot record a hung VMM below the feature level that introduced that report.
//! - `problem-lasts-with-harm`: a listed VM stays listed, also after an election. A problem that turns into another one gets
//!   no all-clear, and keeps its severity. Only while the state says that the VM runs, as after the return of its host, does
//!   the leader get the time of the first rule again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use drover_controller::problems::{ProblemList, TRANSITION_TIME};
use drover_proto::v1::{Problem, Severity, Vm, VmState};
use drover_state::levels::UNRESPONSIVE_VMMS;
use drover_state::{State, epoch_of, host_of, occupies, uuid_of};

use super::health::{Quorum, commit_sync_time};
use super::room::{hosts_of, spec_of};
use super::{Memory, SAMPLE_INTERVAL};
use crate::cluster::cluster;
use crate::kernel;
use crate::kernel::net::Quality;
use crate::timeline::{self, violation};
use crate::vmm::{self, Observed};

const HAS_PROBLEM: &str = "down-vm-has-a-problem";
const LASTS: &str = "problem-lasts-with-harm";
/// A search must see both rules apply.
pub const PROBLEM_GOALS: [&str; 2] = [HAS_PROBLEM, LASTS];

/// The kinds that say that a VM's guest does not work.
const OF_VM: [&str; 5] = [
    "vm_unknown",
    "vm_failed",
    "vm_waits",
    "vm_unresponsive",
    "disk_trouble",
];
/// The kinds that say that VMs do not start or resume.
const OF_CLUSTER: [&str; 3] = ["cluster_shutdown", "restore_waits", "restore_unconfirmed"];

/// How long an agent waits before it reports a VMM that does not answer, and until it repeats that report.
const HANG_REPORT_TIME: Duration = Duration::from_secs(10 + 2);
/// How long the leader waits for the witnesses of a silent host, and for its last query.
const VERDICT_TIME: Duration = Duration::from_secs(3 + 2);
/// Time for a report that is repeated (3 s), for its entry, and for the pause between two lists (at most 2 s).
const LISTING_TIME: Duration = Duration::from_secs(6);
/// Each step of a restart has its own deadline. A VM may go through this many without a problem.
const STEPS_MAX: u32 = 4;

/// Where the cluster is with a VM. A change gives the leader new time to notice that the guest does not run.
#[derive(Debug, Default, PartialEq)]
struct Step {
    state: VmState,
    epoch: u64,
    changed_ms: u64,
    migration: String,
    /// Whether the agent of its host reaches the controllers.
    is_reached: bool,
}

/// A VM that should run and does not.
#[derive(Default)]
struct Downtime {
    began: Duration,
    step: Step,
    /// For how long the leader could have listed it: in this step, and in all.
    unlisted_in_step: Duration,
    unlisted: Duration,
    /// The longest deadline that has applied. The lease may get shorter meanwhile.
    limit: Duration,
    /// Its problems in the previous list.
    previous: Vec<Problem>,
    /// The kinds that it has had since, of which a target may have heard.
    open: BTreeSet<String>,
}

/// What the previous sample has seen.
#[derive(Default)]
pub struct Downtimes {
    /// By name and UUID.
    vms: BTreeMap<(String, String), Downtime>,
    /// The leader's term and list. `None`: no leader had one.
    list: Option<(u64, Arc<ProblemList>)>,
    audit: u64,
}

/// The cluster at one moment.
struct Scene<'a> {
    state: &'a State,
    list: &'a ProblemList,
    quorum: &'a Quorum,
    vmms: Vec<Observed>,
    is_leader_healthy: bool,
    /// Whether the previous sample had a list of the same leader, and whether it was this list.
    is_same_leader: bool,
    is_same_list: bool,
    /// Whether a user's command was applied since the previous sample. It may have stopped and started a VM.
    has_command: bool,
}

impl Memory {
    pub(super) fn check_listed(&mut self) {
        let (downtimes, quorum) = (&mut self.log.downtimes, &self.outages.quorum);
        let earlier = downtimes.list.take();
        // A leader of an earlier term has outdated knowledge, and so may the old controllers during a restore.
        let Some((leader, term)) = cluster().leader().filter(|(_, term)| *term >= self.log.term) else {
            return;
        };
        let works = leader.process().is_some_and(|process| !process.is_paused());
        let found = leader.consensus().zip(leader.problems());
        let Some((consensus, list)) = found.filter(|_| works && !self.outages.is_restoring) else {
            return;
        };
        let earlier = earlier.filter(|(earlier_term, _)| *earlier_term == term);
        let has_command = std::mem::replace(&mut downtimes.audit, self.log.audit) != self.log.audit;
        consensus.read(|state| {
            let scene = Scene {
                state,
                list: &list,
                quorum,
                vmms: vmm::observe(),
                is_leader_healthy: quorum.includes(leader.machine) && commit_sync_time() < SAMPLE_INTERVAL,
                is_same_leader: earlier.is_some(),
                is_same_list: (earlier.as_ref()).is_some_and(|(_, earlier)| Arc::ptr_eq(earlier, &list)),
                has_command,
            };
            let mut known = std::mem::take(&mut downtimes.vms);
            for vm in state.vms().filter(|vm| scene.is_down(vm)) {
                let key = (spec_of(vm).name.clone(), uuid_of(vm).to_owned());
                let mut downtime = known.remove(&key).unwrap_or_else(|| Downtime {
                    began: kernel::now(),
                    ..Downtime::default()
                });
                scene.check(vm, &mut downtime);
                downtimes.vms.insert(key, downtime);
            }
        });
        downtimes.list = Some((term, list));
    }
}

/// The kind, subject and severity of each problem.
fn names(problems: &[Problem]) -> String {
    let name = |problem: &Problem| format!("{} {} ({:?})", problem.kind, problem.subject, problem.severity());
    format!("[{}]", problems.iter().map(name).collect::<Vec<_>>().join(", "))
}

impl Scene<'_> {
    fn is_down(&self, vm: &Vm) -> bool {
        let runs = |vmm: &Observed| vmm.runs && vmm.vm == spec_of(vm).name;
        vm.desired_running && !vm.deleting && !self.vmms.iter().any(runs)
    }

    fn check(&self, vm: &Vm, downtime: &mut Downtime) {
        let server = cluster().server(host_of(vm)).filter(|_| occupies(vm));
        let step = Step {
            state: vm.state(),
            epoch: epoch_of(vm),
            changed_ms: vm.changed_ms,
            migration: vm.migration.clone(),
            is_reached: server.is_some_and(|server| self.quorum.is_reached_by(server)),
        };
        let is_same_step = step == downtime.step;
        downtime.step = step;
        let subject = format!("vm/{}", spec_of(vm).name);
        let is_own =
            |problem: &&Problem| problem.subject == subject && OF_VM.contains(&problem.kind.as_str());
        let own: Vec<&Problem> = self.list.problems.iter().filter(is_own).collect();
        if !self.is_same_list {
            // The list was made after the previous sample, so then it has seen this state.
            if is_same_step && !self.has_command && vm.state() != VmState::Running {
                self.check_succession(vm, &subject, &own, downtime);
            } else {
                downtime.open.clear();
            }
            downtime
                .open
                .extend(own.iter().map(|problem| problem.kind.clone()));
            downtime.previous = own.iter().copied().cloned().collect();
        }
        if !is_same_step {
            downtime.unlisted_in_step = Duration::ZERO;
        }
        if !own.is_empty() || self.has_substitute(vm) {
            if !downtime.unlisted.is_zero() {
                timeline::met(HAS_PROBLEM);
            }
        } else if self.can_know(vm) {
            return self.check_deadline(vm, downtime);
        }
        (downtime.unlisted_in_step, downtime.unlisted) = (Duration::ZERO, Duration::ZERO);
    }

    fn check_succession(&self, vm: &Vm, subject: &str, own: &[&Problem], downtime: &mut Downtime) {
        if own.is_empty() {
            let is_shut_down = (self.list.problems.iter()).any(|problem| problem.kind == "cluster_shutdown");
            if !downtime.previous.is_empty() && (self.is_same_leader || !is_shut_down) {
                self.fail(LASTS, vm, downtime, "has lost its last problem");
            }
            return downtime.open.clear();
        }
        let is_critical = |problem: &Problem| problem.severity() == Severity::Critical;
        if !self.is_same_leader {
            // A new leader owes an end only to the problems that the targets have got.
            downtime
                .open
                .retain(|kind| self.state.announced(kind, subject).is_some());
        } else if downtime.previous.iter().any(is_critical) && !own.iter().copied().any(is_critical) {
            self.fail(LASTS, vm, downtime, "is not critical any more");
        }
        let is_gone = |kind: &str| own.iter().all(|problem| problem.kind != kind);
        if let Some(kind) =
            (downtime.open.iter()).find(|kind| is_gone(kind) && self.list.is_known(kind, subject))
        {
            self.fail(LASTS, vm, downtime, &format!("gets an all-clear for {kind}"));
        }
        if downtime.previous.iter().any(|problem| is_gone(&problem.kind)) {
            timeline::met(LASTS);
        }
    }

    /// Whether a problem of the cluster or of a host says that the VM may be down.
    fn has_substitute(&self, vm: &Vm) -> bool {
        self.list
            .problems
            .iter()
            .any(|problem| match problem.kind.as_str() {
                "host_unreachable" if !problem.planned => {
                    hosts_of(self.state, vm).any(|host| problem.subject.strip_prefix("host/") == Some(host))
                }
                kind => OF_CLUSTER.contains(&kind),
            })
    }

    /// A host behind a poor link may lose its reports, but not all heartbeats. A copy of it sends heartbeats too.
    fn can_know(&self, vm: &Vm) -> bool {
        let server = cluster().server(host_of(vm)).filter(|_| occupies(vm));
        self.is_same_leader
            && self.is_leader_healthy
            && !(self.has_unrecordable_hang(vm)
                && server.is_some_and(|server| self.quorum.is_reached_by(server)))
            && server.is_none_or(|server| {
                (self.quorum.is_reached_by(server) || self.quorum.has_lost(server))
                    && !self.quorum.has_link(server.machine, Quality::Poor)
                    && !server.has_copy_on()
            })
    }

    /// Whether the VMM of a running VM hangs, at a feature level without reports of hangs.
    fn has_unrecordable_hang(&self, vm: &Vm) -> bool {
        let hangs = |vmm: &Observed| {
            vmm.vm == spec_of(vm).name
                && vmm.epoch == epoch_of(vm)
                && vmm.hangs.iter().any(|hang| hang.contains(&kernel::now()))
        };
        self.state.feature_level() < UNRESPONSIVE_VMMS
            && vm.state() == VmState::Running
            && self.vmms.iter().any(hangs)
    }

    /// The longest time that the product takes to notice a slow start, a hung VMM, a silent host or a stuck switchover.
    fn deadline(&self, vm: &Vm) -> Duration {
        let state = self.state;
        let host_ms = state
            .host(host_of(vm))
            .map_or(0, |host| state.timeout_ms_of(host));
        let switchover_ms = match vm.migration.is_empty() {
            true => 0,
            false => state.settings().switchover_timeout_ms,
        };
        let noticed = (Duration::from_millis(host_ms) + VERDICT_TIME)
            .max(Duration::from_millis(switchover_ms))
            .max(TRANSITION_TIME)
            .max(HANG_REPORT_TIME);
        noticed + LISTING_TIME
    }

    fn check_deadline(&self, vm: &Vm, downtime: &mut Downtime) {
        downtime.limit = downtime.limit.max(self.deadline(vm));
        downtime.unlisted_in_step += SAMPLE_INTERVAL;
        downtime.unlisted += SAMPLE_INTERVAL;
        if downtime.unlisted_in_step > downtime.limit || downtime.unlisted > downtime.limit * STEPS_MAX {
            let what = format!(
                "has had no problem for {:?}, of which {:?} in its present state (limit {:?})",
                downtime.unlisted, downtime.unlisted_in_step, downtime.limit
            );
            self.fail(HAS_PROBLEM, vm, downtime, &what);
        }
    }

    fn fail(&self, rule: &str, vm: &Vm, downtime: &Downtime, what: &str) -> ! {
        let name = &spec_of(vm).name;
        let describe = |vmm: &Observed| {
            format!(
                "epoch {} on {} (frozen: {}, lease expired for {:?}, hangs: {:?})",
                vmm.epoch,
                vmm.machine.name(),
                vmm.is_frozen,
                vmm.expired_for,
                vmm.hangs
            )
        };
        let vmms: Vec<_> = self
            .vmms
            .iter()
            .filter(|vmm| vmm.vm == *name)
            .map(describe)
            .collect();
        let host = self.state.host(host_of(vm));
        violation(
            rule,
            format!(
                "{name} {what}, although its guest has not run since {:.1?}. It is {:?} ({}) on {:?}, which is {:?} and \
                 reachable: {}. Its VMMs: {vmms:?}. It had {}; the same leader: {}; feature level {}. The list is {}",
                downtime.began,
                downtime.step,
                vm.reason.as_ref().map_or("no reason", |why| why.message.as_str()),
                host_of(vm),
                host.map(|host| host.state()),
                self.state.host_is_reachable(host_of(vm)),
                names(&downtime.previous),
                self.is_same_leader,
                self.state.feature_level(),
                names(&self.list.problems)
            ),
        )
    }
}
