//! The run permission, as a state machine without IO: whether this VMM may execute its vCPUs at an instant.
//!
//! A VMM runs only with a lease for its own epoch, and never between the pause for a hand-over and the hand-over's
//! outcome. An incoming VMM must also have verified everything it received. Time is a parameter: nanoseconds of
//! `CLOCK_BOOTTIME`, which also counts while the host is suspended. A grant may say that the VM needs no lease: then
//! it runs until a later grant has a deadline again.
//!
//! ```text
//!  start ──► Waiting ───────────────grant──────────────┐           ┌──────── aborted ────────┐
//!                                                      ▼           ▼                         │
//!  start ──► Incoming ──received──► Ready ──grant──► Live ──────────────hand over──► HandedOver
//!               │                     │               │  runs while now < deadline,         │
//!               │                     │               │  else it is frozen                  ├─ committed, post-copy ─▶ PostCopySource ─ all pages sent ─▶ Destroyed
//!               └────── failed ───────┴───────────────┤                                     │ committed
//!                                                     ▼                                     ▼
//!                                                   Ended ────────── destroy ──────────► Destroyed
//! ```
//!
//! `destroy` leads from every state to Destroyed. No transition leads from Ended or Destroyed to running. This module
//! does not stop anything: its owner calls [`RunPermission::may_run`] after every input and at the deadline, and acts
//! on it.

use drover_proto::v1::{GrantRequest, VmmState};
use drover_proto::{ApiError, Code};

/// The state of a VMM.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Waiting,
    Incoming,
    Ready,
    Live,
    HandedOver,
    PostCopySource,
    Failed,
    Exited,
    Destroyed,
}

/// The permission of one VMM to execute its vCPUs.
#[derive(Clone, Debug)]
pub struct RunPermission {
    epoch: u64,
    phase: Phase,
    deadline_ns: u64,
    without_lease: bool,
    /// Whether the newest grant asks for a restart after a crash, although the VM needs no lease.
    restarts_without_lease: bool,
    /// The highest revision of the lease policy in any grant.
    lease_revision: u64,
}

impl RunPermission {
    /// Creates the permission for a VMM that boots its guest.
    pub fn new_cold_start(epoch: u64) -> Self {
        Self {
            epoch,
            phase: Phase::Waiting,
            deadline_ns: 0,
            without_lease: false,
            restarts_without_lease: false,
            lease_revision: 0,
        }
    }

    /// Creates the permission for a VMM that receives its guest.
    pub fn new_incoming(epoch: u64) -> Self {
        Self {
            epoch,
            phase: Phase::Incoming,
            deadline_ns: 0,
            without_lease: false,
            restarts_without_lease: false,
            lease_revision: 0,
        }
    }

    /// The epoch this VMM was started for.
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// The lease deadline in ns; 0 before the first grant, `u64::MAX` if the VM needs no lease.
    pub fn deadline_ns(&self) -> u64 {
        if self.without_lease {
            u64::MAX
        } else {
            self.deadline_ns
        }
    }

    /// Whether the VM may run without a lease.
    pub fn without_lease(&self) -> bool {
        self.without_lease
    }

    /// Whether the cluster restarts the VM after a crash of its guest. It restarts every VM that has a lease.
    pub fn restarts_after_crash(&self) -> bool {
        !self.without_lease || self.restarts_without_lease
    }

    /// Whether the vCPUs may execute at `now_ns`.
    pub fn may_run(&self, now_ns: u64) -> bool {
        self.phase == Phase::Live && now_ns < self.deadline_ns()
    }

    /// Whether the VM was destroyed, so that the VMM can exit.
    pub fn is_destroyed(&self) -> bool {
        self.phase == Phase::Destroyed
    }

    /// Whether an incoming VMM waits for its first grant.
    pub fn is_ready(&self) -> bool {
        self.phase == Phase::Ready
    }

    /// Whether the VM is running or frozen, and so can be migrated.
    pub fn is_live(&self) -> bool {
        self.phase == Phase::Live
    }

    /// Whether the VM is paused for a hand-over whose outcome is not known.
    pub fn is_handed_over(&self) -> bool {
        self.phase == Phase::HandedOver
    }

    /// The state to report to the agent.
    pub fn state(&self, now_ns: u64) -> VmmState {
        match self.phase {
            Phase::Waiting => VmmState::Waiting,
            Phase::Incoming => VmmState::Incoming,
            Phase::Ready => VmmState::Ready,
            Phase::Live if self.may_run(now_ns) => VmmState::Running,
            Phase::Live => VmmState::Frozen,
            Phase::HandedOver => VmmState::HandedOver,
            Phase::PostCopySource => VmmState::PostCopySource,
            Phase::Failed => VmmState::Failed,
            Phase::Exited | Phase::Destroyed => VmmState::Exited,
        }
    }

    /// Applies a grant: a lease until its deadline, or an unlimited permission if the VM needs no lease. The deadline
    /// never moves back. Rejects a grant for another epoch, and any grant before an incoming VMM is ready, since no
    /// grant can exist before the hand-over is committed.
    ///
    /// A later deadline does not imply a newer lease policy: the leader may have answered that heartbeat first. So a
    /// grant with an outdated revision only renews the lease, because the cluster may already rely on its expiry.
    ///
    /// Nor does an earlier deadline imply an older policy: the lease may have been shortened. So a higher revision that
    /// requires a lease applies at once, with the VMM's existing deadline. The cluster waits for that deadline.
    pub fn grant(&mut self, grant: &GrantRequest) -> Result<(), ApiError> {
        let epoch = grant.epoch;
        if epoch != self.epoch {
            return Err(ApiError::new(
                Code::StaleEpoch,
                format!(
                    "this VMM was started for epoch {}, the grant is for epoch {epoch}",
                    self.epoch
                ),
            )
            .field("epoch"));
        }
        match self.phase {
            Phase::Incoming => {
                return Err(ApiError::new(
                    Code::VmState,
                    "the grant is refused: the VM has not been received completely yet",
                ));
            }
            Phase::Waiting | Phase::Ready => self.phase = Phase::Live,
            Phase::Live
            | Phase::HandedOver
            | Phase::PostCopySource
            | Phase::Failed
            | Phase::Exited
            | Phase::Destroyed => {}
        }
        // Older agents send no revision.
        let revision = grant.lease_revision.unwrap_or(self.lease_revision);
        let without_lease = grant.without_lease || grant.restarts_without_lease;
        if revision > self.lease_revision {
            self.lease_revision = revision;
            self.without_lease &= without_lease;
        }
        if grant.deadline_boottime_ns >= self.deadline_ns {
            self.deadline_ns = grant.deadline_boottime_ns;
            self.without_lease = without_lease && revision == self.lease_revision;
            self.restarts_without_lease = grant.restarts_without_lease;
        }
        Ok(())
    }

    /// Everything was received and verified: an incoming VMM now waits for its grant.
    pub fn received(&mut self) -> Result<(), ApiError> {
        self.step(
            Phase::Incoming,
            Phase::Ready,
            "only an incoming VM can become ready",
        )
    }

    /// Marks the VM as paused for a hand-over. Also allowed for a frozen VM.
    pub fn hand_over(&mut self) -> Result<(), ApiError> {
        self.step(
            Phase::Live,
            Phase::HandedOver,
            "only a VM that runs or is frozen can be handed over",
        )
    }

    /// Handles an aborted hand-over: the VM may run again under its lease. No effect if the VM was not paused.
    pub fn aborted(&mut self) {
        if self.phase == Phase::HandedOver {
            self.phase = Phase::Live;
        }
    }

    /// Handles a committed hand-over when the target has all pages. This VMM never runs the VM again.
    pub fn committed(&mut self) -> Result<(), ApiError> {
        self.step(
            Phase::HandedOver,
            Phase::Destroyed,
            "a hand-over can be committed only while the VM is paused for it",
        )
    }

    /// Handles a committed hand-over when the target still needs pages. This VMM never runs the VM again.
    pub fn serve_post_copy(&mut self) -> Result<(), ApiError> {
        self.step(
            Phase::HandedOver,
            Phase::PostCopySource,
            "a hand-over can be committed only while the VM is paused for it",
        )
    }

    /// Whether the VM runs elsewhere and only its pages are needed.
    pub fn is_post_copy_source(&self) -> bool {
        self.phase == Phase::PostCopySource
    }

    /// Marks the VM as failed, unless it has already ended. The VM never runs again.
    pub fn failed(&mut self) {
        if !matches!(self.phase, Phase::Exited | Phase::Destroyed) {
            self.phase = Phase::Failed;
        }
    }

    /// Records that the guest shut itself down.
    pub fn exited(&mut self) {
        if !matches!(self.phase, Phase::Failed | Phase::Destroyed) {
            self.phase = Phase::Exited;
        }
    }

    /// Marks the VM as destroyed, in any phase.
    pub fn destroy(&mut self) {
        self.phase = Phase::Destroyed;
    }

    fn step(&mut self, from: Phase, to: Phase, rule: &str) -> Result<(), ApiError> {
        if self.phase != from {
            return Err(ApiError::new(
                Code::VmState,
                format!("{rule}; this VM is in phase {:?}", self.phase),
            ));
        }
        self.phase = to;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const EPOCH: u64 = 7;

    fn grant(epoch: u64, deadline_boottime_ns: u64, without_lease: bool) -> GrantRequest {
        GrantRequest {
            epoch,
            deadline_boottime_ns,
            without_lease,
            ..GrantRequest::default()
        }
    }

    #[derive(Clone, Debug)]
    enum Input {
        Grant {
            epoch: u64,
            deadline: u64,
            without_lease: bool,
        },
        Advance(u64),
        Received,
        HandOver,
        Aborted,
        Committed,
        Serve,
        Failed,
        Exited,
        Destroy,
    }

    fn input() -> impl Strategy<Value = Input> {
        prop_oneof![
            6 => (EPOCH - 1..EPOCH + 2, 0u64..400, proptest::bool::weighted(0.2))
                .prop_map(|(epoch, deadline, without_lease)| Input::Grant { epoch, deadline, without_lease }),
            4 => (0u64..60).prop_map(Input::Advance),
            2 => Just(Input::Received),
            3 => Just(Input::HandOver),
            2 => Just(Input::Aborted),
            1 => Just(Input::Committed),
            1 => Just(Input::Serve),
            1 => Just(Input::Failed),
            1 => Just(Input::Exited),
            1 => Just(Input::Destroy),
        ]
    }

    /// A model independent of the state machine, to decide whether running is allowed.
    #[derive(Default)]
    struct Observer {
        received: bool,
        granted: bool,
        deadline: u64,
        without_lease: bool,
        paused_for_hand_over: bool,
        over: bool,
    }

    fn drive(permission: &mut RunPermission, seen: &mut Observer, now: &mut u64, input: &Input) {
        match *input {
            Input::Grant {
                epoch,
                deadline,
                without_lease,
            } => {
                let accepted = permission.grant(&grant(epoch, deadline, without_lease)).is_ok();
                assert!(
                    !accepted || epoch == EPOCH,
                    "a grant for another epoch was accepted"
                );
                assert!(
                    !accepted || seen.received || seen.over,
                    "a grant was accepted before the VM was received"
                );
                if accepted {
                    seen.granted = true;
                    if deadline >= seen.deadline {
                        (seen.deadline, seen.without_lease) = (deadline, without_lease);
                    }
                }
            }
            Input::Advance(by) => *now += by,
            Input::Received => seen.received |= permission.received().is_ok(),
            Input::HandOver => seen.paused_for_hand_over |= permission.hand_over().is_ok(),
            Input::Aborted => {
                permission.aborted();
                seen.paused_for_hand_over = false;
            }
            Input::Committed => {
                if permission.committed().is_ok() {
                    assert!(seen.paused_for_hand_over, "committed away without a pause");
                    seen.over = true;
                }
            }
            Input::Serve => {
                if permission.serve_post_copy().is_ok() {
                    assert!(seen.paused_for_hand_over, "serves without a pause");
                    seen.over = true;
                }
            }
            Input::Failed => {
                permission.failed();
                seen.over = true;
            }
            Input::Exited => {
                permission.exited();
                seen.over = true;
            }
            Input::Destroy => {
                permission.destroy();
                seen.over = true;
            }
        }
    }

    proptest! {
        #[test]
        fn the_vm_runs_only_with_a_valid_grant_outside_a_hand_over(
            incoming in any::<bool>(),
            inputs in proptest::collection::vec(input(), 0..60),
        ) {
            let mut permission = if incoming { RunPermission::new_incoming(EPOCH) } else { RunPermission::new_cold_start(EPOCH) };
            let mut seen = Observer { received: !incoming, ..Observer::default() };
            let mut now = 0;
            for input in &inputs {
                drive(&mut permission, &mut seen, &mut now, input);
                let allowed = seen.received && seen.granted && (seen.without_lease || now < seen.deadline)
                    && !seen.paused_for_hand_over && !seen.over;
                prop_assert_eq!(permission.may_run(now), allowed);
                prop_assert_eq!(permission.state(now) == VmmState::Running, allowed);
            }
        }

        #[test]
        fn an_ended_vm_never_runs_again(
            end in 0usize..3,
            inputs in proptest::collection::vec(input(), 0..40),
        ) {
            let mut permission = RunPermission::new_cold_start(EPOCH);
            permission.grant(&grant(EPOCH, 1_000, false)).unwrap();
            [RunPermission::failed, RunPermission::exited, RunPermission::destroy][end](&mut permission);
            let (mut seen, mut now) = (Observer { received: true, over: true, ..Observer::default() }, 0);
            for input in &inputs {
                drive(&mut permission, &mut seen, &mut now, input);
                prop_assert!(!permission.may_run(now));
            }
        }
    }

    #[test]
    fn an_expired_lease_freezes_and_the_next_grant_resumes() {
        let mut permission = RunPermission::new_cold_start(EPOCH);
        permission.grant(&grant(EPOCH, 100, false)).unwrap();
        assert_eq!(permission.state(99), VmmState::Running);
        assert_eq!(permission.state(100), VmmState::Frozen);
        permission.grant(&grant(EPOCH, 200, false)).unwrap();
        assert_eq!(permission.state(150), VmmState::Running);
    }

    #[test]
    fn a_grant_during_a_hand_over_applies_only_after_the_abort() {
        let mut permission = RunPermission::new_cold_start(EPOCH);
        permission.grant(&grant(EPOCH, 100, false)).unwrap();
        permission.hand_over().unwrap();
        permission.grant(&grant(EPOCH, 500, false)).unwrap();
        assert!(!permission.may_run(50));
        permission.aborted();
        assert!(permission.may_run(450));
    }

    #[test]
    fn grant_rejects_a_mismatched_epoch() {
        let mut permission = RunPermission::new_cold_start(EPOCH);
        for epoch in [EPOCH - 1, EPOCH + 1] {
            assert_eq!(
                permission.grant(&grant(epoch, 100, false)).unwrap_err().code,
                Code::StaleEpoch
            );
        }
        assert_eq!(permission.state(0), VmmState::Waiting);
    }

    #[test]
    fn a_vm_without_a_lease_runs_until_a_grant_sets_a_deadline() {
        let mut permission = RunPermission::new_cold_start(EPOCH);
        permission.grant(&grant(EPOCH, 100, true)).unwrap();
        assert!(permission.may_run(1_000_000));
        permission.grant(&grant(EPOCH, 200, false)).unwrap();
        assert!(permission.may_run(199) && !permission.may_run(200));
        // A delayed grant with an earlier deadline does not lift the lease requirement.
        permission.grant(&grant(EPOCH, 150, true)).unwrap();
        assert!(!permission.may_run(200));
    }

    #[test]
    fn a_vm_can_restart_after_crashes_without_a_lease() {
        let restarting = |deadline, revision| GrantRequest {
            restarts_without_lease: true,
            lease_revision: Some(revision),
            ..grant(EPOCH, deadline, false)
        };
        let mut permission = RunPermission::new_cold_start(EPOCH);
        permission.grant(&grant(EPOCH, 100, true)).unwrap();
        assert!(!permission.restarts_after_crash());
        permission.grant(&restarting(200, 1)).unwrap();
        assert!(permission.may_run(1_000_000) && permission.restarts_after_crash());

        let leased = GrantRequest {
            lease_revision: Some(2),
            ..grant(EPOCH, 300, false)
        };
        permission.grant(&leased).unwrap();
        permission.grant(&restarting(400, 1)).unwrap();
        assert!(!permission.may_run(400), "the cluster may rely on the lease");
        assert!(permission.restarts_after_crash());
    }

    #[test]
    fn grant_with_an_older_revision_cannot_disable_the_lease() {
        let revised = |deadline, without_lease, revision| GrantRequest {
            lease_revision: Some(revision),
            ..grant(EPOCH, deadline, without_lease)
        };
        let mut permission = RunPermission::new_cold_start(EPOCH);
        permission.grant(&grant(EPOCH, 150, false)).unwrap();
        // The revision is recorded even though the earlier deadline is ignored.
        permission.grant(&revised(100, false, 3)).unwrap();
        permission.grant(&revised(200, true, 2)).unwrap();
        assert!(permission.may_run(199) && !permission.may_run(200));
        permission.grant(&revised(300, true, 4)).unwrap();
        assert!(permission.may_run(1_000_000));
        permission.grant(&grant(EPOCH, 400, true)).unwrap();
        assert!(permission.may_run(1_000_000), "an older agent has taken over");
    }

    #[test]
    fn grant_with_a_newer_revision_reenables_the_lease() {
        let revised = |deadline, without_lease, revision| GrantRequest {
            lease_revision: Some(revision),
            ..grant(EPOCH, deadline, without_lease)
        };
        let mut permission = RunPermission::new_cold_start(EPOCH);
        permission.grant(&revised(500, true, 2)).unwrap();
        for late in [revised(100, false, 1), revised(100, true, 3)] {
            permission.grant(&late).unwrap();
            assert!(permission.without_lease(), "{late:?}");
        }
        permission.grant(&revised(200, false, 4)).unwrap();
        assert!(!permission.without_lease());
        assert!(permission.may_run(499) && !permission.may_run(500));
        permission.grant(&revised(600, true, 3)).unwrap();
        assert!(permission.may_run(599) && !permission.may_run(600));
    }
}
