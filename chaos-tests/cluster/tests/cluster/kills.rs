//! `kill -9` of each process at each pause point. Which outcomes are allowed is the table in ARCHITECTURE §3 (`allowed_outcomes`).
//!
//! Killed daemons are started again, as systemd would do it; VMMs are not.

use drover_chaos_cluster::allowed_outcomes::{FaultTarget, OVERTAKABLE, VmOutcome, after_kill, exists_at};
use drover_chaos_cluster::points::{self, Stage, stage};
use drover_proto::v1::VmState;

use super::*;

/// The point before the source's agent ends a VMM that has handed over.
const BEFORE_OUTCOME: &str = "agent.before_outcome";

/// How the migration and its VM ended.
fn outcome_of(cluster: &Cluster, migration: &Migration) -> VmOutcome {
    let vm = cluster.client.await_vm(VM, "running or failed", |vm| {
        matches!(vm.state(), VmState::Running | VmState::Failed)
    });
    match (migration.phase(), vm.state()) {
        (MigrationPhase::Done, VmState::Running) => VmOutcome::Moved,
        (MigrationPhase::Done, _) => VmOutcome::LostWithTarget,
        (_, VmState::Running) => VmOutcome::Stayed,
        _ => VmOutcome::LostWithSource,
    }
}

struct KillTest {
    cluster: Cluster,
    console: Console,
    process: FaultTarget,
    /// Upgrades the VM instead of migrating it: source and target are two VMMs of one host, with one agent.
    upgrades: bool,
}

impl KillTest {
    /// Kills the process at `point` and checks everything that must be true afterwards.
    fn at(&mut self, point: &str) {
        let process = self.process;
        eprintln!("kill {process:?} at {point}");
        let (source, epoch) = self.cluster.await_runs_exactly_once(VM);
        let target = if self.upgrades { source } else { next(source) };
        // The others can complete the hand-over while one process is held. The source would then end by itself.
        let keeps_source =
            process == FaultTarget::SourceVmm && is_hand_over(point) && point != BEFORE_OUTCOME;
        let start = || match self.upgrades {
            true => self.cluster.client.upgrade(VM).expect("the upgrade is planned"),
            false => migrate_on(&self.cluster, source),
        };
        let planned = run_to(&self.cluster, point, keeps_source, start);
        self.kill((source, epoch), target, point);
        if keeps_source {
            self.cluster.release(BEFORE_OUTCOME);
        }

        let ended = self.cluster.client.await_end(&planned.id);
        let outcome = self.await_outcome(&ended, point);
        let allowed = after_kill(process, point);
        assert!(
            allowed.contains(&outcome),
            "{process:?} killed at {point}: {outcome:?}, expected one of {allowed:?}: {ended:?}"
        );
        match outcome {
            VmOutcome::Stayed => self.assert_runs(source, epoch, point),
            VmOutcome::Moved => self.assert_runs(target, epoch + 1, point),
            VmOutcome::LostWithSource | VmOutcome::LostWithTarget => {
                let vm = self.cluster.client.vm(VM).expect("a failed VM is known");
                assert_eq!(
                    reason_of(&vm),
                    "vmm_died",
                    "{process:?} killed at {point}: {vm:?}"
                );
                self.cluster.await_no_vmm(VM);
                self.console = boot_again(&self.cluster);
            }
        }
        self.cluster.at_most_one_runner.assert_clean();
    }

    fn kill(&mut self, (source, epoch): (usize, u64), target: usize, point: &str) {
        match self.process {
            FaultTarget::Leader => {
                // It starts again after the others have elected a leader.
                let leader = self.cluster.leader();
                self.cluster.kill_controller(leader);
                self.cluster.release(point);
                let moved_on = self.cluster.leader();
                assert_ne!(moved_on, leader, "a dead controller cannot lead");
                self.cluster.start_controller(leader);
            }
            FaultTarget::SourceVmm => {
                assert_eq!(
                    self.cluster.kill_vmms_for(source, VM, epoch),
                    1,
                    "there is one source VMM at {point}"
                );
                self.cluster.release(point);
            }
            FaultTarget::TargetVmm => {
                assert_eq!(
                    self.cluster.kill_vmms_for(target, VM, epoch + 1),
                    1,
                    "there is one target VMM at {point}"
                );
                self.cluster.release(point);
            }
            FaultTarget::SourceAgent => self.restart_agent(source, point),
            FaultTarget::TargetAgent => self.restart_agent(target, point),
        }
    }

    fn restart_agent(&mut self, host: usize, point: &str) {
        self.cluster.kill_agent(host);
        self.cluster.start_agent(host);
        self.cluster.release(point);
    }

    fn await_outcome(&self, ended: &Migration, point: &str) -> VmOutcome {
        // A target that was lost after the commit is reported by its agent, which takes a moment more.
        if self.process == FaultTarget::TargetVmm && ended.phase() == MigrationPhase::Done {
            self.cluster
                .client
                .await_vm(VM, &format!("failed after {point}"), |vm| {
                    vm.state() == VmState::Failed
                });
        }
        if self.process == FaultTarget::SourceVmm && ended.phase() == MigrationPhase::Aborted {
            self.cluster
                .client
                .await_vm(VM, &format!("failed after {point}"), |vm| {
                    vm.state() == VmState::Failed
                });
        }
        outcome_of(&self.cluster, ended)
    }

    fn assert_runs(&mut self, host: usize, epoch: u64, point: &str) {
        assert_eq!(
            self.cluster.await_runs_exactly_once(VM),
            (host, epoch),
            "{:?} killed at {point}",
            self.process
        );
        self.console.ping(&self.cluster.client, &format!("after-{point}"));
    }
}

fn kill_at_each_point(process: FaultTarget) {
    kill_at_points_of(false, process, |_| true);
}

fn kill_at_each_point_of_an_upgrade(process: FaultTarget) {
    // An upgrade has no rounds before its pause.
    kill_at_points_of(true, process, |point| !point.ends_with(".round_end"));
}

/// A step of the hand-over: the source has paused.
fn is_hand_over(point: &str) -> bool {
    stage(point) != Stage::BeforePause
}

/// The last step before the commit and the first after it.
fn is_beside_commit(point: &str) -> bool {
    ["controller.before_commit_propose", "controller.after_commit"].contains(&point)
}

fn kill_at_points_of(upgrades: bool, process: FaultTarget, wanted: impl Fn(&str) -> bool) {
    let Some(cluster) = cluster() else { return };
    let console = boot(&cluster, 1, STEADY);
    let mut test = KillTest {
        cluster,
        console,
        process,
        upgrades,
    };
    for point in points::all() {
        if wanted(point) && exists_at(process, point) {
            test.at(point);
        }
    }
    assert_sound_at_the_end(&test.cluster, &mut test.console);
}

/// Starts a migration, and returns it when a process waits at `point`. The source does not end before that, and with
/// `keeps_source` not before [`BEFORE_OUTCOME`] is released.
pub fn run_to(
    cluster: &Cluster,
    point: &str,
    keeps_source: bool,
    start: impl FnOnce() -> Migration,
) -> Migration {
    let holds_outcome = keeps_source || OVERTAKABLE.contains(&point);
    cluster.hold(point);
    if holds_outcome {
        cluster.hold(BEFORE_OUTCOME);
    }
    let planned = start();
    cluster.await_reached(point);
    if holds_outcome && !keeps_source {
        cluster.release(BEFORE_OUTCOME);
    }
    planned
}

#[test]
fn a_leader_killed_at_any_step_leaves_the_vm_running_once() {
    kill_at_each_point(FaultTarget::Leader);
}

#[test]
fn a_leader_killed_at_any_step_of_an_upgrade_leaves_the_vm_running_once() {
    kill_at_each_point_of_an_upgrade(FaultTarget::Leader);
}

#[test]
fn an_old_vmm_killed_at_any_step_of_its_upgrade_is_the_vms_failure_or_nothing_is_lost() {
    kill_at_each_point_of_an_upgrade(FaultTarget::SourceVmm);
}

#[test]
fn a_new_vmm_killed_at_any_step_of_an_upgrade_leaves_the_old_one_running_until_the_commit() {
    kill_at_each_point_of_an_upgrade(FaultTarget::TargetVmm);
}

#[test]
fn an_agent_killed_at_any_step_of_an_upgrade_finds_both_vmms_again() {
    kill_at_each_point_of_an_upgrade(FaultTarget::SourceAgent);
}

#[test]
fn a_source_vmm_killed_just_before_or_after_the_commit_never_leaves_two_runs() {
    kill_at_points_of(false, FaultTarget::SourceVmm, is_beside_commit);
}

#[test]
fn a_target_vmm_killed_just_before_or_after_the_commit_never_leaves_two_runs() {
    kill_at_points_of(false, FaultTarget::TargetVmm, is_beside_commit);
}

#[test]
fn a_source_vmm_killed_before_it_pauses_is_the_vms_failure() {
    kill_at_points_of(false, FaultTarget::SourceVmm, |point| !is_hand_over(point));
}

#[test]
fn a_source_vmm_killed_at_any_step_of_the_hand_over_is_the_vms_failure_or_nothing_is_lost() {
    kill_at_points_of(false, FaultTarget::SourceVmm, is_hand_over);
}

#[test]
fn a_target_vmm_killed_before_the_source_pauses_leaves_that_running() {
    kill_at_points_of(false, FaultTarget::TargetVmm, |point| !is_hand_over(point));
}

#[test]
fn a_target_vmm_killed_at_any_step_of_the_hand_over_leaves_the_source_running_until_the_commit() {
    kill_at_points_of(false, FaultTarget::TargetVmm, is_hand_over);
}

#[test]
fn a_source_agent_killed_at_any_step_leaves_the_vm_running_once() {
    kill_at_each_point(FaultTarget::SourceAgent);
}

#[test]
fn a_target_agent_killed_at_any_step_leaves_the_vm_running_once() {
    kill_at_each_point(FaultTarget::TargetAgent);
}
