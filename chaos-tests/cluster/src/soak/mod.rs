//! Random kill points, one migration after the other, on one cluster: what `cargo xtask chaos` runs a thousand times and
//! the cluster tests a few times.
//!
//! ```text
//!   VM runs once ──▶ request a migration ──▶ await the trigger ──▶ inject the fault ──▶ await the end
//!        ▲                                                                                    │
//!        ├── no leftovers, the guest answers, lost=0 ◀── the VM runs ◀────────────────────────┤
//!        └── boots at a higher epoch, its journal is whole ◀── the VM failed, its VMM was hit ┘
//! ```
//!
//! Every broken rule is a panic that says what was seen. Three checks run all the time: [`crate::at_most_one_runner`] (no VM
//! executes twice or beyond its lease), the console (no page and no block lost, no counter goes back), and the monitor of the
//! migration. Which outcomes a fault may have is in [`crate::allowed_outcomes`].
//!
//! The guest keeps a journal on a volume ([`guest`]). It reads a block of it back with each batch that it writes, and all of them
//! when it boots: a block that is not what was acknowledged last was lost, or written by another run.
//!
//! [`plan`] draws the faults from a seed.

pub mod guest;
pub mod leftovers;
pub mod plan;
pub mod summary;

use std::time::{Duration, Instant};

use drover_probe::report::Second;
use drover_proto::Code;
use drover_proto::v1::{Migration, MigrationOptions, MigrationPhase, VmState, VmmState};

use crate::allowed_outcomes::{FaultTarget, OVERTAKABLE, UNDECIDED, VmOutcome};
use crate::client::has_ended;
use crate::cluster::{HOSTS, host_name};
use crate::points::{Stage, stage};
use crate::soak::guest::OWN_PAGES;
use crate::soak::leftovers::find_leftovers;
use crate::soak::plan::{FaultKind, FaultPlan, Trigger};
use crate::{Cluster, Console, VmmSample, await_some, points, poll_interval};

/// An abort is held back for so many polls.
const HELD_ABORT_POLLS: u32 = 8;

/// How long a plan with late writes delays the pause: the guest writes some two hundred pages meanwhile.
const PAUSE_DELAY: Duration = Duration::from_millis(30);

/// After so many starts a VM is deleted and another one made: that leaves nothing behind either.
const STARTS_MAX: u32 = 12;

/// The result of a migration with its fault.
#[derive(Clone, Copy, Debug)]
pub struct FaultResult {
    /// How the migration and its VM ended.
    pub outcome: VmOutcome,
    /// Whether the fault hit anything: a delay may be longer than the migration.
    pub hit: bool,
    /// The VM's epoch afterwards.
    pub epoch: u64,
}

/// A cluster with one VM that is migrated on and on.
pub struct Soak {
    cluster: Cluster,
    console: Console,
    vm: String,
    vms: u32,
    starts: u32,
    /// The highest epoch that was placed or executed so far.
    epoch: u64,
    /// The guest's memory came over the wire, and reports from this one on are of the time since.
    unproven_from: Option<usize>,
    /// The last sequence of the journal that is known to be acknowledged.
    acknowledged: u64,
}

impl Soak {
    /// Boots the VM on a cluster that is up.
    pub fn new(mut cluster: Cluster) -> Self {
        guest::prepare(&mut cluster);
        let mut soak = Self {
            cluster,
            console: Console::new(""),
            vm: String::new(),
            vms: 0,
            starts: 0,
            epoch: 0,
            unproven_from: None,
            acknowledged: 0,
        };
        soak.create();
        soak
    }

    /// The cluster, for its logs.
    pub fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    /// Migrates the VM, injects the fault, and checks everything that must be true afterwards. Panics if a check fails.
    pub fn run(&mut self, plan: &FaultPlan) -> FaultResult {
        if plan.may_lose_the_vm() {
            self.prove_memory();
        }
        self.note_journal();
        let (source, epoch) = self.runs_once();
        let target = (source + plan.hops) % HOSTS;
        let leader = self.cluster.leader();
        let mut monitor = MigrationMonitor::new(epoch);
        self.hold(plan, &mut monitor);
        let migration = self
            .cluster
            .client
            .migrate_with(&self.vm, &host_name(target), options(plan))
            .unwrap_or_else(|fault| panic!("the migration is refused: {fault}"));
        self.await_trigger(plan, &migration, &mut monitor);
        let hit = self.inject(plan, &migration, [source, target, leader]);
        let ended = self.await_end(&migration, &mut monitor);
        if plan.fault == FaultKind::Cut {
            self.cluster.heal_host(source);
        }
        let outcome = self.await_outcome(plan, hit, &ended);
        self.check(plan, hit, outcome, &ended);
        match outcome {
            VmOutcome::Stayed => self.assert_runs_on(source, epoch, plan),
            VmOutcome::Moved => {
                self.assert_runs_on(target, epoch + 1, plan);
                self.unproven_from = Some(self.console.reports.len());
            }
            VmOutcome::LostWithSource | VmOutcome::LostWithTarget => self.replace(),
        }
        self.cluster.at_most_one_runner.assert_clean();
        FaultResult {
            outcome,
            hit,
            epoch: self.epoch,
        }
    }

    /// Checks all of the guest's memory and its journal, and returns its last report.
    pub fn finish(&mut self) -> Second {
        self.prove_memory();
        self.runs_once();
        self.cluster.at_most_one_runner.assert_clean();
        let last = self.console.await_more(&self.cluster.client, 1);
        self.note_journal();
        assert!(self.acknowledged > 0, "it keeps no journal: {last:?}");
        last
    }

    // --- before ---

    fn hold(&self, plan: &FaultPlan, monitor: &mut MigrationMonitor) {
        if let Trigger::At(point) = plan.trigger {
            self.cluster.hold(point);
        }
        if plan.abort_held {
            self.cluster.hold(points::CONTROLLER_ABORT);
            monitor.abort_held = true;
        }
        if plan.late_writes {
            self.cluster.hold(points::BEFORE_PAUSE);
            monitor.pause_held = true;
        }
    }

    /// Waits until the fault is due.
    fn await_trigger(&self, plan: &FaultPlan, migration: &Migration, monitor: &mut MigrationMonitor) {
        let point = match plan.trigger {
            Trigger::After(delay) => return self.wait(delay, monitor),
            Trigger::At(point) => point,
        };
        await_some(&format!("a process to reach {point}"), || {
            if self.cluster.reached(point) {
                return Ok(());
            }
            let now = self.migration(migration)?;
            if OVERTAKABLE.contains(&point) && now.phase() == MigrationPhase::Done {
                return Ok(());
            }
            // The source's agent learns of the commit together with the end, or later.
            let behind = stage(point) == Stage::Committed && now.phase() == MigrationPhase::Done;
            assert!(
                !has_ended(&now) || behind || self.cluster.reached(point),
                "the migration ended by itself before {point}: {now:?}"
            );
            monitor.poll(&self.cluster, &self.vm);
            Err(format!("{now:?}"))
        });
    }

    /// Waits for a delay that began when the migration was accepted.
    fn wait(&self, delay: Duration, monitor: &mut MigrationMonitor) {
        let end = Instant::now() + delay;
        loop {
            monitor.poll(&self.cluster, &self.vm);
            let left = end.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return;
            }
            std::thread::sleep(left.min(poll_interval()));
        }
    }

    // --- the fault ---

    /// Injects the fault, and releases the processes that wait at its point. Returns whether the fault hit anything.
    fn inject(
        &mut self,
        plan: &FaultPlan,
        migration: &Migration,
        [source, target, leader]: [usize; 3],
    ) -> bool {
        let mut hit = true;
        match plan.fault {
            FaultKind::Kill(FaultTarget::Leader) => self.cluster.kill_controller(leader),
            FaultKind::Kill(FaultTarget::SourceVmm) => hit = self.kill_vmm(source, plan),
            FaultKind::Kill(FaultTarget::TargetVmm) => hit = self.kill_vmm(target, plan),
            FaultKind::Kill(FaultTarget::SourceAgent) => self.restart_agent(source),
            FaultKind::Kill(FaultTarget::TargetAgent) => self.restart_agent(target),
            FaultKind::Cancel => hit = self.cancel(plan, migration),
            FaultKind::Cut => self.cluster.cut_hosts(source, target),
        }
        if let Trigger::At(point) = plan.trigger {
            self.cluster.release(point);
        }
        if plan.fault == FaultKind::Kill(FaultTarget::Leader) {
            // It starts again after the others have elected a leader.
            assert_ne!(self.cluster.leader(), leader, "a dead controller cannot lead");
            self.cluster.start_controller(leader);
        }
        hit
    }

    fn kill_vmm(&mut self, host: usize, plan: &FaultPlan) -> bool {
        let killed = self.cluster.kill_vmms(host, &self.vm);
        // After the commit the source's agent ends its VMM, and no point delays that.
        let may_be_gone = match plan.trigger {
            Trigger::After(_) => true,
            Trigger::At(point) => {
                let may_be_committed = stage(point) == Stage::Committed || UNDECIDED.contains(&point);
                plan.fault == FaultKind::Kill(FaultTarget::SourceVmm) && may_be_committed
            }
        };
        assert!(
            killed == 1 || (killed == 0 && may_be_gone),
            "{killed} VMMs of {} on {}",
            self.vm,
            host_name(host)
        );
        killed == 1
    }

    fn restart_agent(&mut self, host: usize) {
        self.cluster.kill_agent(host);
        self.cluster.start_agent(host);
    }

    /// Cancels the migration. Returns whether the request came in time.
    fn cancel(&self, plan: &FaultPlan, migration: &Migration) -> bool {
        match self.cluster.client.cancel(&migration.id) {
            Ok(_) => true,
            Err(fault) => {
                assert_eq!(fault.code, Code::MigrationEnded, "{plan}: {fault}");
                false
            }
        }
    }

    // --- after ---

    fn migration(&self, migration: &Migration) -> Result<Migration, String> {
        self.cluster
            .client
            .migration(&migration.id)
            .map_err(|fault| fault.to_string())
    }

    /// Waits until the migration has ended, and monitors it meanwhile.
    fn await_end(&self, migration: &Migration, monitor: &mut MigrationMonitor) -> Migration {
        let ended = await_some(&format!("the end of migration {}", migration.id), || {
            monitor.poll(&self.cluster, &self.vm);
            match self.migration(migration)? {
                now if has_ended(&now) => Ok(now),
                now => Err(format!("{now:?}")),
            }
        });
        monitor.release(&self.cluster);
        ended
    }

    /// How the migration and its VM ended, once the VM's state is final too.
    fn await_outcome(&self, plan: &FaultPlan, hit: bool, ended: &Migration) -> VmOutcome {
        let done = ended.phase() == MigrationPhase::Done;
        // A VMM that was killed is reported by its agent, which takes a moment more.
        let will_fail = match plan.fault {
            FaultKind::Kill(FaultTarget::TargetVmm) => hit && done,
            FaultKind::Kill(FaultTarget::SourceVmm) => hit && !done,
            _ => false,
        };
        let vm = self.cluster.client.await_vm(&self.vm, "running or failed", |vm| {
            vm.state() == VmState::Failed || (vm.state() == VmState::Running && !will_fail)
        });
        match (done, vm.state()) {
            (true, VmState::Running) => VmOutcome::Moved,
            (true, _) => VmOutcome::LostWithTarget,
            (false, VmState::Running) => VmOutcome::Stayed,
            (false, _) => VmOutcome::LostWithSource,
        }
    }

    /// Compares the outcome with the allowed ones.
    fn check(&self, plan: &FaultPlan, hit: bool, outcome: VmOutcome, ended: &Migration) {
        let allowed = match plan.fault {
            _ if hit => plan.allowed(),
            // The fault hit nothing because the migration had ended: by the commit, as nothing else aborts it here.
            _ => &[VmOutcome::Moved],
        };
        assert!(
            allowed.contains(&outcome),
            "{plan}: {outcome:?}, expected one of {allowed:?}: {ended:?}"
        );
        if ended.phase() == MigrationPhase::Aborted {
            let reason = ended.reason.clone().unwrap_or_default();
            assert!(
                !reason.code.is_empty() && !reason.message.is_empty(),
                "aborted without a reason: {ended:?}"
            );
            if plan.fault == FaultKind::Cancel {
                assert_eq!(reason.code, "cancelled", "{ended:?}");
            }
        } else {
            assert!(
                !(plan.fault == FaultKind::Cancel && hit),
                "the cancel was accepted: {ended:?}"
            );
        }
    }

    /// Checks that the VM runs on `host` at `epoch`, that its guest answers, and that the migration left nothing behind.
    fn assert_runs_on(&mut self, host: usize, epoch: u64, plan: &FaultPlan) {
        assert_eq!(self.runs_once(), (host, epoch), "{plan}");
        self.assert_nothing_left(1);
        self.await_abort_delivered();
        self.console
            .ping(&self.cluster.client, &format!("after-{}", plan.number));
        guest::await_answer(&self.cluster);
    }

    fn runs_once(&mut self) -> (usize, u64) {
        let (host, epoch) = self.cluster.await_runs_exactly_once(&self.vm);
        assert!(
            epoch >= self.epoch,
            "the epoch of {} went from {} to {epoch}",
            self.vm,
            self.epoch
        );
        self.epoch = epoch;
        (host, epoch)
    }

    /// An abort also passes `agent.before_outcome`. A late one would trigger the next fault before its commit.
    fn await_abort_delivered(&self) {
        await_some("the source to learn of the abort", || {
            let vmms = self.cluster.vmms(&self.vm);
            match vmms.as_slice() {
                [only] if only.info.migration.as_ref().is_none_or(|last| !last.outgoing) => Ok(()),
                _ => Err(format!("{vmms:?}")),
            }
        });
    }

    fn assert_nothing_left(&self, vmms: usize) {
        await_some("nothing to be left over", || {
            match find_leftovers(&self.cluster, &self.vm, vmms) {
                left if left.is_empty() => Ok(()),
                left => Err(left.join("; ")),
            }
        });
    }

    /// Reads up to where the guest's journal is acknowledged: no later fault may lose that part.
    fn note_journal(&mut self) {
        self.console.catch_up(&self.cluster.client);
        self.acknowledged = self.acknowledged.max(self.console.acknowledged());
    }

    /// Waits until the guest has rewritten, and so compared, every page since its memory was last moved, and has written to its disk.
    fn prove_memory(&mut self) {
        let Some(from) = self.unproven_from.take() else {
            return;
        };
        let journal = |report: &Second| report.disk.map_or(0, |disk| disk.sequence);
        await_some("the guest to compare all its memory", || {
            self.console.pull(&self.cluster.client)?;
            match self.console.reports.get(from..) {
                Some([first, .., last])
                    if last.written >= first.written + OWN_PAGES && journal(last) > journal(first) =>
                {
                    Ok(())
                }
                reports => Err(format!("reports since the memory was moved: {reports:?}")),
            }
        });
    }

    // --- VMs ---

    fn create(&mut self) {
        self.vms += 1;
        self.vm = format!("soak-{}", self.vms);
        (self.starts, self.epoch) = (1, 0);
        self.cluster
            .client
            .create_vm(&guest::spec(&self.vm), true)
            .expect("the VM is created");
        self.await_boot();
    }

    /// Checks that the VM failed because its VMM was killed, and starts it again at a higher epoch or replaces it by a new VM.
    fn replace(&mut self) {
        let client = &self.cluster.client;
        let failed = client.vm(&self.vm).expect("a failed VM is known");
        let reason = failed.reason.clone().unwrap_or_default().code;
        assert_eq!(reason, "vmm_died", "{failed:?}");
        self.assert_nothing_left(0);
        if self.starts < STARTS_MAX {
            self.starts += 1;
            client.start_vm(&self.vm).expect("a failed VM can be started");
            let before = self.epoch;
            self.await_boot();
            assert!(self.epoch > before, "it starts at epoch {before} again");
            return;
        }
        client.delete_vm(&self.vm).expect("a failed VM can be deleted");
        await_some("the VM to be forgotten", || match client.vm(&self.vm) {
            Err(fault) if fault.code == Code::VmNotFound => Ok(()),
            other => Err(format!("{other:?}")),
        });
        self.create();
    }

    fn await_boot(&mut self) {
        self.runs_once();
        self.console = Console::new(&self.vm);
        self.console.ping(&self.cluster.client, "booted");
        self.acknowledged = self.console.journal_found(self.acknowledged).sequence;
        guest::await_answer(&self.cluster);
        self.unproven_from = None;
    }
}

fn options(plan: &FaultPlan) -> MigrationOptions {
    MigrationOptions {
        bandwidth_mib_s: plan.bandwidth_mib_s,
        ..MigrationOptions::default()
    }
}

/// Polls the VMMs while a migration is in progress and checks two rules: after an epoch has executed, only higher ones do;
/// and while the abort is held back, a source that has paused stays paused, because it cannot know the outcome.
///
/// It also releases the processes that a plan holds for a while, beside those that wait for the fault.
struct MigrationMonitor {
    source_epoch: u64,
    highest_running: u64,
    source_paused: bool,
    abort_held: bool,
    abort_polls: u32,
    pause_held: bool,
}

impl MigrationMonitor {
    fn new(source_epoch: u64) -> Self {
        Self {
            source_epoch,
            highest_running: source_epoch,
            source_paused: false,
            abort_held: false,
            abort_polls: 0,
            pause_held: false,
        }
    }

    fn poll(&mut self, cluster: &Cluster, vm: &str) {
        if self.pause_held && cluster.reached(points::BEFORE_PAUSE) {
            std::thread::sleep(PAUSE_DELAY);
            self.pause_held = false;
            cluster.release(points::BEFORE_PAUSE);
        }
        for vmm in cluster.vmms(vm) {
            self.check(&vmm);
        }
        if self.abort_held && cluster.reached(points::CONTROLLER_ABORT) {
            self.abort_polls += 1;
            if self.abort_polls >= HELD_ABORT_POLLS {
                self.abort_held = false;
                cluster.release(points::CONTROLLER_ABORT);
            }
        }
    }

    fn check(&mut self, vmm: &VmmSample) {
        let epoch = vmm.info.epoch;
        if vmm.runs() {
            assert!(
                epoch >= self.highest_running,
                "epoch {epoch} executes after epoch {}: {vmm:?}",
                self.highest_running
            );
            self.highest_running = epoch;
            assert!(
                !(epoch == self.source_epoch && self.source_paused && self.abort_held),
                "the source had paused and executes again, though no abort is in the log: {vmm:?}"
            );
        }
        if epoch == self.source_epoch && vmm.info.state() == VmmState::HandedOver {
            self.source_paused = true;
        }
    }

    /// Releases all processes that are still held.
    fn release(&mut self, cluster: &Cluster) {
        (self.abort_held, self.pause_held) = (false, false);
        cluster.release(points::CONTROLLER_ABORT);
        cluster.release(points::BEFORE_PAUSE);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use drover_proto::v1::VmmInfo;

    fn sample(epoch: u64, state: VmmState) -> VmmSample {
        VmmSample {
            host: 0,
            dir: "host1".into(),
            info: VmmInfo {
                epoch,
                state: state.into(),
                ..VmmInfo::default()
            },
            asked_ns: 0,
        }
    }

    fn check_states(abort_held: bool, states: &[(u64, VmmState)]) {
        let mut monitor = MigrationMonitor::new(4);
        monitor.abort_held = abort_held;
        states
            .iter()
            .for_each(|&(epoch, state)| monitor.check(&sample(epoch, state)));
    }

    const RESUMED: [(u64, VmmState); 3] = [
        (4, VmmState::Running),
        (4, VmmState::HandedOver),
        (4, VmmState::Running),
    ];

    #[test]
    fn a_source_that_resumes_after_its_abort_is_in_order() {
        check_states(false, &RESUMED);
    }

    #[test]
    #[should_panic(expected = "no abort is in the log")]
    fn a_source_that_resumes_by_itself_is_seen() {
        check_states(true, &RESUMED);
    }

    #[test]
    #[should_panic(expected = "epoch 4 executes after epoch 5")]
    fn an_epoch_that_executes_after_a_higher_one_is_seen() {
        check_states(false, &[(5, VmmState::Running), (4, VmmState::Running)]);
    }
}
