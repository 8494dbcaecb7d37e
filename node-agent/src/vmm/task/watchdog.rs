//! Finds a hung VMM, reports it, and kills it if its VM is highly available.
//!
//! A VMM counts as hung if it does not answer a grant. Each heartbeat causes a grant, which needs the VMM's main lock.
//! Unanswered time is counted in one-second steps, so that time in which the agent is stalled does not count.
//!
//! While no heartbeat is answered, the agent sends invalid grants instead. Unless the keeper extends the host's lease, its
//! VMs may be failing over, and a hung VMM would keep their disks locked.
//!
//! A new VMM gets no grant before its first answer. Until then, only the seconds count in which it neither computes nor may
//! wait for a disk. A start that is merely slow is left to the leader, whose deadline grows with each attempt.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use drover_proto::v1::{MigrationPhase, VmDesired, VmRole, Volume};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::context::Context;
use crate::util::clock::boottime_ns;
use crate::vmm::handle::{Liveness, VmmHandle};

const STEP: Duration = Duration::from_secs(1);
/// A step longer than this means that the agent was stalled, and perhaps the VMM too.
const STEP_NS_MAX: u64 = 2_000_000_000;
/// Time without an answer after which a VMM is reported as hung, in seconds.
const REPORT_S: u32 = 10;
/// Time without an answer after which a VMM is killed, in seconds.
const KILL_S: u32 = 30;
/// Kill timeout in seconds for a VMM that may be waiting for a CPU, an unavailable pool or a post-copy page.
const KILL_EXCUSED_S: u32 = 300;
/// Consecutive undisturbed seconds required before a kill, so that a VMM can answer after its host has recovered.
const SETTLE_S: u32 = 5;
/// The state of a thread that runs or waits for a processor.
const RUNNABLE: char = 'R';
/// The state of a thread that waits for a file.
const UNINTERRUPTIBLE: char = 'D';
/// The state of a thread that waits for anything else, which may be the answer of Ceph or of an NBD server.
const SLEEPING: char = 'S';

/// Classification of a one-second step in which the VMM did not answer.
#[derive(Clone, Copy)]
enum Step {
    /// The agent was stalled or had no grant to send, or a new VMM is still busy with its start.
    Disturbed,
    /// The VMM may be waiting for a processor, a pool or a page.
    Excused,
    Silent,
}

/// Counts the seconds since a VMM's last answer. Does no I/O.
#[derive(Default)]
struct Silence {
    total_s: u32,
    since_disturbance_s: u32,
    since_excuse_s: u32,
}

impl Silence {
    fn add(&mut self, step: Step) {
        if let Step::Disturbed = step {
            self.since_disturbance_s = 0;
            return;
        }
        self.total_s += 1;
        self.since_disturbance_s += 1;
        self.since_excuse_s = if let Step::Excused = step {
            0
        } else {
            self.since_excuse_s + 1
        };
    }

    fn is_fatal(&self) -> bool {
        let limit_s = if self.since_excuse_s >= SETTLE_S {
            KILL_S
        } else {
            KILL_EXCUSED_S
        };
        self.total_s >= limit_s && self.since_disturbance_s >= SETTLE_S
    }
}

#[derive(Default)]
pub(super) struct Watchdog {
    /// Whether the VMM hangs; `None` until that is known.
    pub(super) hangs: watch::Sender<Option<bool>>,
    pub(super) has_killed: AtomicBool,
}

impl Watchdog {
    /// Watches the VMM for unanswered grants. Never returns.
    pub(super) async fn run(&self, context: &Context, vmm: &VmmHandle) {
        let mut liveness = vmm.liveness.subscribe();
        loop {
            let now = *liveness.borrow_and_update();
            let count = async {
                match now {
                    Liveness::Unknown => {}
                    Liveness::Answered => self.set_hangs(vmm, false),
                    _ if drover_failpoints::seeded_bug("hung-vmm-ignored") => {}
                    Liveness::Starting => self.count_silence(context, vmm, 0).await,
                    Liveness::Awaited { lease_end_ns } => {
                        self.count_silence(context, vmm, lease_end_ns).await
                    }
                }
                std::future::pending::<()>().await;
            };
            tokio::select! {
                biased;
                _ = liveness.changed() => {}
                () = count => {}
            }
        }
    }

    fn set_hangs(&self, vmm: &VmmHandle, hangs: bool) {
        let is_news = self
            .hangs
            .send_if_modified(|known| known.replace(hangs) != Some(hangs));
        if is_news && hangs {
            tracing::error!(vmm = %vmm.id, "it has not answered for {REPORT_S} s");
        }
    }

    /// Counts unanswered seconds and returns after killing the VMM. Never kills before `lease_end_ns`: the guest may be healthy.
    async fn count_silence(&self, context: &Context, vmm: &VmmHandle, mut lease_end_ns: u64) {
        let mut silence = Silence::default();
        loop {
            silence.add(next_step(context, vmm).await);
            if silence.total_s >= REPORT_S {
                self.set_hangs(vmm, true);
            } else {
                // Include the keeper's latest lease extension, which the VMM may have accepted before it hung.
                lease_end_ns = lease_end_ns.max(context.keeper.known.borrow().deadline_ns);
            }
            let restarts = |vm: &VmDesired| vm.spec.as_ref().is_some_and(|spec| spec.restart().restarts());
            // Only a lease stops the vCPUs of a VMM that does not answer.
            let has_no_lease = vmm.info.borrow().as_ref().is_some_and(|info| info.without_lease);
            let may_run = has_no_lease || boottime_ns() < lease_end_ns;
            if !silence.is_fatal() || may_run || !is_desired(context, vmm, restarts) {
                continue;
            }
            match context.processes.kill(vmm).await {
                Ok(pid) => {
                    self.has_killed.store(true, Ordering::SeqCst);
                    tracing::error!(vmm = %vmm.id, pid, "killed after {} s without an answer", silence.total_s);
                    return;
                }
                Err(error) => {
                    tracing::error!(vmm = %vmm.id, "it hangs and cannot be killed: {error}");
                    silence.add(Step::Disturbed);
                }
            }
        }
    }
}

async fn next_step(context: &Context, vmm: &VmmHandle) -> Step {
    let began_ns = boottime_ns();
    sleep(STEP).await;
    let now_ns = boottime_ns();
    let (has_grants, is_granted) = {
        let grants = context.grants.borrow();
        let run = (vmm.id.vm.clone(), vmm.id.epoch);
        (grants.deadline_ns > now_ns, grants.granted.contains_key(&run))
    };
    let has_lease = has_grants || context.keeper.known.borrow().deadline_ns > now_ns;
    if (has_grants && !is_granted) || now_ns.saturating_sub(began_ns) > STEP_NS_MAX {
        return Step::Disturbed;
    }
    // Allow the longer timeout only while the lease is valid: after expiry, a failover may be waiting for this VMM's locks.
    if has_lease && is_desired(context, vmm, may_wait_for_page) {
        return Step::Excused;
    }
    let pools = context.storage.pool_statuses();
    let is_out = |name: &str| {
        pools
            .iter()
            .any(|pool| pool.name == name && !pool.problem.is_empty())
    };
    let lacks_pool = is_desired(context, vmm, |vm| {
        vm.volumes.iter().any(|volume| is_out(&volume.pool))
    });
    let is_starting = *vmm.liveness.borrow() == Liveness::Starting;
    let is_file =
        |volume: &Volume| (pools.iter()).any(|pool| pool.name == volume.pool && pool.kind.is_empty());
    let busy: &[char] = match is_starting {
        true if is_desired(context, vmm, |vm| vm.volumes.iter().all(is_file)) => &[RUNNABLE, UNINTERRUPTIBLE],
        true => &[RUNNABLE, UNINTERRUPTIBLE, SLEEPING],
        false => &[RUNNABLE],
    };
    match lacks_pool || context.processes.has_thread_in(vmm, busy).await {
        true if is_starting => Step::Disturbed,
        true if has_lease => Step::Excused,
        // Postpone the kill: the whole network may be down, and the guest can continue once the network recovers.
        true => Step::Disturbed,
        false => Step::Silent,
    }
}

/// Whether post-copy pages are missing and can still arrive. A vCPU may wait uninterruptibly for such a page, and
/// a VMM that is pausing this vCPU does not answer until the page arrives.
fn may_wait_for_page(vm: &VmDesired) -> bool {
    vm.migration
        .as_ref()
        .is_some_and(|migration| migration.phase() == MigrationPhase::PostCopy && !migration.source_ended)
}

/// Whether the VMM's run is in the desired state and meets `condition`.
fn is_desired(context: &Context, vmm: &VmmHandle, condition: impl Fn(&VmDesired) -> bool) -> bool {
    let desired = context.lock_desired();
    run_of(&desired.vms, vmm).is_some_and(condition)
}

/// The desired run with the VMM's epoch.
pub(crate) fn run_of<'a>(vms: &'a [VmDesired], vmm: &VmmHandle) -> Option<&'a VmDesired> {
    vms.iter()
        .find(|vm| vm.vm == vmm.id.vm && vm.epoch == vmm.id.epoch && vm.role() == VmRole::Run)
}

#[cfg(test)]
mod keeper_tests;

#[cfg(test)]
mod tests {
    use super::*;

    fn is_fatal(steps: &[(Step, u32)]) -> bool {
        let mut silence = Silence::default();
        for (step, count) in steps {
            (0..*count).for_each(|_| silence.add(*step));
        }
        silence.is_fatal()
    }

    #[test]
    fn unresponsive_vmm_is_killed_after_its_30_s_or_300_s_timeout() {
        for (step, limit_s) in [(Step::Silent, 30), (Step::Excused, 300)] {
            assert!(!is_fatal(&[(step, limit_s - 1)]));
            assert!(is_fatal(&[(step, limit_s)]));
        }
    }

    #[test]
    fn vmm_may_wait_for_a_page_only_while_the_post_copy_source_runs() {
        let vm = |phase: MigrationPhase, source_ended| VmDesired {
            migration: Some(drover_proto::v1::Migration {
                phase: phase.into(),
                source_ended,
                ..Default::default()
            }),
            ..VmDesired::default()
        };
        assert!(may_wait_for_page(&vm(MigrationPhase::PostCopy, false)));
        assert!(!may_wait_for_page(&vm(MigrationPhase::PostCopy, true)));
        assert!(!may_wait_for_page(&vm(MigrationPhase::Done, false)));
        assert!(!may_wait_for_page(&VmDesired::default()));
    }

    #[test]
    fn agent_pause_does_not_count_as_vmm_silence() {
        assert!(!is_fatal(&[(Step::Disturbed, 1000), (Step::Silent, 29)]));
    }

    #[test]
    fn a_vmm_gets_time_to_answer_after_its_host_has_recovered() {
        for step in [Step::Disturbed, Step::Excused] {
            assert!(!is_fatal(&[(Step::Silent, 29), (step, 100), (Step::Silent, 4)]));
            assert!(is_fatal(&[(Step::Silent, 29), (step, 100), (Step::Silent, 5)]));
        }
    }
}
