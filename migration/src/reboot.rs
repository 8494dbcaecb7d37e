//! A state machine without IO that decides how a guest reboots: in a new run started by the cluster, or in place.
//!
//! ```text
//!   the guest resets ──► waiting ── a later heartbeat is answered ──► the run ends, and the cluster starts the next
//!                           │
//!                           └── no answer for 3 s ──► resetting ──► the guest boots in this run
//! ```
//!
//! Only the VMM decides, and it decides once. The cluster never hears of a reset that is done in place, so it cannot start a
//! second run for it. The [run permission](crate::run_permission) is not involved: it stays live, and decides whether the
//! new guest may execute.

use drover_proto::v1::GrantRequest;
use drover_proto::{ApiError, Code};

/// How long a guest that has reset waits for the controllers, in ns. Longer than an election.
pub const WAIT_NS: u64 = 3_000_000_000;

/// Time after a power button press during which a guest reset counts as a shutdown, in ns.
const SHUTDOWN_NS: u64 = 600_000_000_000;

#[derive(Clone, Debug, Default)]
enum Phase {
    #[default]
    Idle,
    Waiting {
        since_ns: u64,
        cause: ApiError,
    },
    Resetting,
}

/// The next action for the VMM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// End the run with this reason.
    EndRun(ApiError),
    /// End the run as if the guest had powered off, because an administrator on the host requested a shutdown.
    PowerOff,
    /// Reset the machine, and call [`Reboots::done`]. If that fails, end the run with this reason.
    Reset(ApiError),
}

/// The reboot state of one VMM.
#[derive(Clone, Debug, Default)]
pub struct Reboots {
    /// Send time of the newest answered heartbeat. `None` if the agent omits it; the cluster then handles all reboots.
    answered_ns: Option<u64>,
    /// Time of the last shutdown request, in ns, and whether the cluster made it.
    pressed: Option<(u64, bool)>,
    phase: Phase,
}

impl Reboots {
    /// Records a grant that the run permission has accepted.
    pub fn on_grant(&mut self, grant: &GrantRequest) {
        self.answered_ns = self.answered_ns.max(grant.requested_boottime_ns);
    }

    /// Records a shutdown request, made by the cluster (`by_cluster`) or locally on the host.
    pub fn on_power_button(&mut self, now_ns: u64, by_cluster: bool) {
        self.pressed = Some((now_ns, by_cluster));
    }

    /// Handles a guest reset or crash. Returns whether the guest now waits for a reboot; otherwise its run ends. A
    /// guest waits only if the cluster would restart it.
    pub fn on_guest_end(&mut self, cause: &ApiError, restarts_after_crash: bool, now_ns: u64) -> bool {
        let starts_again = match cause.code {
            Code::GuestReset => true,
            Code::GuestPanicked | Code::GuestHung | Code::GuestTripleFault => restarts_after_crash,
            _ => false,
        };
        let waits = starts_again && self.answered_ns.is_some() && !self.is_active();
        if waits {
            let (since_ns, cause) = (now_ns, cause.clone());
            self.phase = Phase::Waiting { since_ns, cause };
        }
        waits
    }

    /// The step that is due, if any. `can_reset`: the VM may run, and nothing uses its memory or its devices.
    pub fn next(&mut self, now_ns: u64, can_reset: bool) -> Option<Step> {
        let Phase::Waiting { since_ns, cause } = self.phase.clone() else {
            return None;
        };
        if self.answered_ns >= Some(since_ns) {
            self.phase = Phase::Idle;
            return Some(Step::EndRun(cause));
        }
        if now_ns.saturating_sub(since_ns) < WAIT_NS {
            return None;
        }
        let is_recent = |(pressed_ns, _): &(u64, bool)| since_ns.saturating_sub(*pressed_ns) < SHUTDOWN_NS;
        if let Some((_, by_cluster)) = self.pressed.filter(is_recent) {
            self.phase = Phase::Idle;
            // Let the cluster decide: if it has withdrawn its shutdown request, it restarts the VM.
            return Some(if by_cluster {
                Step::EndRun(cause)
            } else {
                Step::PowerOff
            });
        }
        can_reset.then(|| {
            self.phase = Phase::Resetting;
            Step::Reset(cause)
        })
    }

    /// Ends the reboot. Call when the reset is complete or the run has ended.
    pub fn done(&mut self) {
        self.phase = Phase::Idle;
    }

    /// Whether the guest is waiting for the decision to reboot or to end its run.
    pub fn is_waiting(&self) -> bool {
        matches!(self.phase, Phase::Waiting { .. })
    }

    /// Whether a reboot is undecided or in progress. The vCPUs must not execute meanwhile.
    pub fn is_active(&self) -> bool {
        !matches!(self.phase, Phase::Idle)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answered(reboots: &mut Reboots, requested_boottime_ns: Option<u64>) {
        reboots.on_grant(&GrantRequest {
            requested_boottime_ns,
            ..GrantRequest::default()
        });
    }

    fn cause(code: Code) -> ApiError {
        ApiError::new(code, "the cause")
    }

    /// A guest that has reset at the time 100.
    fn waiting() -> Reboots {
        let mut reboots = Reboots::default();
        answered(&mut reboots, Some(1));
        assert!(reboots.on_guest_end(&cause(Code::GuestReset), false, 100));
        reboots
    }

    #[test]
    fn reboot_ends_the_run_only_after_a_newer_heartbeat_is_answered() {
        let mut reboots = waiting();
        for earlier_or_the_keepers in [Some(99), None] {
            answered(&mut reboots, earlier_or_the_keepers);
            assert_eq!(reboots.next(WAIT_NS + 99, true), None);
        }
        answered(&mut reboots, Some(100));
        let step = reboots.next(u64::MAX, true);
        assert_eq!(step, Some(Step::EndRun(cause(Code::GuestReset))));
        assert_eq!(reboots.next(u64::MAX, true), None);
    }

    #[test]
    fn an_in_place_reset_is_never_reported_to_the_cluster() {
        let mut reboots = waiting();
        assert_eq!(reboots.next(WAIT_NS + 100, false), None);
        let step = reboots.next(WAIT_NS + 100, true);
        assert_eq!(step, Some(Step::Reset(cause(Code::GuestReset))));
        answered(&mut reboots, Some(u64::MAX));
        assert_eq!((reboots.next(u64::MAX, true), reboots.is_active()), (None, true));
        reboots.done();
        assert_eq!((reboots.next(u64::MAX, true), reboots.is_active()), (None, false));
    }

    #[test]
    fn a_recent_shutdown_request_prevents_an_in_place_reboot() {
        let reset = Step::Reset(cause(Code::GuestReset));
        for (pressed_ns, by_cluster, step) in [
            (SHUTDOWN_NS + 1, false, Step::PowerOff),
            (1, false, Step::PowerOff),
            (1, true, Step::EndRun(cause(Code::GuestReset))),
            (0, false, reset),
        ] {
            let mut reboots = Reboots::default();
            answered(&mut reboots, Some(1));
            assert!(reboots.on_guest_end(&cause(Code::GuestReset), true, SHUTDOWN_NS));
            reboots.on_power_button(pressed_ns, by_cluster);
            assert_eq!(reboots.next(SHUTDOWN_NS + WAIT_NS, true), Some(step));
        }
    }

    #[test]
    fn only_restartable_guests_wait_for_a_reboot() {
        for (code, if_restarted, if_left) in [
            (Code::GuestReset, true, true),
            (Code::GuestPanicked, true, false),
            (Code::GuestHung, true, false),
            (Code::GuestTripleFault, true, false),
            (Code::GuestKvmFailure, false, false),
            (Code::DiskUnusable, false, false),
        ] {
            let waits = |restarts, requested_ns| {
                let mut reboots = Reboots::default();
                answered(&mut reboots, requested_ns);
                reboots.on_guest_end(&cause(code), restarts, 100)
            };
            assert_eq!(
                (waits(true, Some(1)), waits(false, Some(1))),
                (if_restarted, if_left)
            );
            assert!(!waits(true, None), "{code:?} under an older agent");
        }
    }
}
