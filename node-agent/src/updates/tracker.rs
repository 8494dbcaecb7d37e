//! Decides what to ask the update service and what to report. It has no IO and no clock.
//!
//! An order comes before a check, and cancels one that runs. No check begins until an order's result has been reported, so
//! the result always travels with the needs that the order has left.

use std::time::Duration;

use drover_proto::v1::{HostUpdates, ReportUpdatesRequest, UpdateAction, UpdateOrder, UpdateResult};
use tokio::time::Instant;

use super::{Answer, AskError, Request};

const REFRESH_INTERVAL: Duration = Duration::from_secs(6 * 60 * 60);
/// Time until the next refresh after a failed check.
const FAILED_CHECK_INTERVAL: Duration = Duration::from_secs(15 * 60);
/// Pause before an interrupted order is repeated.
const REPEAT_PAUSE: Duration = Duration::from_secs(1);
/// Number of interruptions after which an order fails.
const INTERRUPTIONS_MAX: u32 = 3;
/// How long a reboot waits for VMMs that are ending, such as the source of a drain's last migration.
const ENDING_VMMS_TIMEOUT: Duration = Duration::from_secs(30);

/// The supervisor's facts that concern updates.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Situation {
    /// The order in the desired state, once a heartbeat has confirmed that state.
    pub(crate) order: Option<UpdateOrder>,
    pub(crate) vmms: Vmms,
}

/// Whether the host has VMM processes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Vmms {
    #[default]
    None,
    /// It has some, but its desired state has no VM.
    Ending,
    Running,
}

/// The progress of the current order.
struct Progress {
    order: UpdateOrder,
    received: Instant,
    interruptions: u32,
    /// The end of the pause after an interruption.
    paused_until: Option<Instant>,
    has_ended: bool,
    /// Absent after a successful reboot, which is not reported.
    result: Option<UpdateResult>,
}

/// The state of the task.
pub(super) struct Tracker {
    progress: Option<Progress>,
    vmms: Vmms,
    updates: Option<HostUpdates>,
    is_count_due: bool,
    /// The time of the next refresh; `None` if it is due.
    refresh_at: Option<Instant>,
    /// Rises whenever a report is needed.
    version: u64,
    reported_version: u64,
}

impl Tracker {
    /// Begins with a count before the first refresh, so that a slow mirror does not delay the report after a reboot.
    pub(super) fn new() -> Self {
        Self {
            progress: None,
            vmms: Vmms::None,
            updates: None,
            is_count_due: true,
            refresh_at: None,
            version: 0,
            reported_version: 0,
        }
    }

    /// Takes in the situation and the time. Must be called before [`Self::request`].
    pub(super) fn observe(&mut self, situation: &Situation, now: Instant) {
        self.vmms = situation.vmms;
        self.refresh_at.take_if(|at| *at <= now);
        if self.progress.as_ref().map(|progress| &progress.order) != situation.order.as_ref() {
            self.progress = situation.order.clone().map(|order| Progress {
                order,
                received: now,
                interruptions: 0,
                paused_until: None,
                has_ended: false,
                result: None,
            });
        }
        let Some(progress) = self.progress.as_mut().filter(|progress| !progress.has_ended) else {
            return;
        };
        progress.paused_until.take_if(|until| *until <= now);
        let is_overdue = now >= progress.received + ENDING_VMMS_TIMEOUT;
        let refusal = match (progress.order.action(), self.vmms) {
            (UpdateAction::Unspecified, _) => "the agent does not know the order's action; upgrade the agent",
            (UpdateAction::Reboot, vmms) if vmms == Vmms::Running || (vmms == Vmms::Ending && is_overdue) => {
                "the host was not rebooted, because it still has VMs; `ctl local list` on the host shows them"
            }
            _ => return,
        };
        self.end_order(Some(refusal.to_owned()));
    }

    /// The request that should be in progress. Any other one must be dropped.
    pub(super) fn request(&self) -> Option<Request> {
        let Some(progress) = self.unfinished() else {
            return self.check();
        };
        if progress.paused_until.is_some() {
            return None;
        }
        let (order, with_drover) = (progress.order.id.clone(), progress.order.with_drover);
        match progress.order.action() {
            UpdateAction::Download => Some(Request::Download { order, with_drover }),
            UpdateAction::Install => Some(Request::Install { order, with_drover }),
            UpdateAction::Reboot if self.vmms == Vmms::None => {
                let boot_id = progress.order.boot_id.clone();
                Some(Request::Reboot { order, boot_id })
            }
            UpdateAction::Reboot | UpdateAction::Unspecified => None,
        }
    }

    fn check(&self) -> Option<Request> {
        if self.report().is_some_and(|(_, report)| report.result.is_some()) {
            return None;
        }
        // A count from the old lists would hide that they cannot be refreshed.
        let has_problem = (self.updates.as_ref()).is_some_and(|updates| !updates.problem.is_empty());
        match (self.is_count_due, self.refresh_at) {
            (true, _) => Some(Request::Check { refresh: has_problem }),
            (false, None) => Some(Request::Check { refresh: true }),
            (false, Some(_)) => None,
        }
    }

    fn unfinished(&self) -> Option<&Progress> {
        self.progress.as_ref().filter(|progress| !progress.has_ended)
    }

    /// The time at which [`Self::observe`] must be called even if nothing happens.
    pub(super) fn deadline(&self) -> Option<Instant> {
        match self.unfinished() {
            Some(progress)
                if progress.order.action() == UpdateAction::Reboot && self.vmms == Vmms::Ending =>
            {
                Some(progress.received + ENDING_VMMS_TIMEOUT)
            }
            Some(progress) => progress.paused_until,
            None => self.refresh_at,
        }
    }

    /// Takes the outcome of the request that [`Self::request`] has returned last.
    pub(super) fn answered(&mut self, request: &Request, outcome: Result<Answer, AskError>, now: Instant) {
        if let Request::Check { refresh } = request {
            return self.checked(*refresh, outcome.ok().and_then(|answer| answer.updates), now);
        }
        let Some(progress) = &mut self.progress else {
            return;
        };
        let answer = match outcome {
            Ok(answer) => answer,
            Err(AskError::Missing(why)) => Answer::failed(format!(
                "the host has no update service ({why}); install the package drover-agent, and run \
                 `systemctl start drover-update.socket` there, or update the host with `ctl maintenance run --exec`"
            )),
            Err(AskError::Interrupted(why)) => {
                progress.interruptions += 1;
                if progress.interruptions < INTERRUPTIONS_MAX {
                    progress.paused_until = Some(now + REPEAT_PAUSE);
                    return;
                }
                Answer::failed(format!(
                    "the update service has failed ({why}); see `journalctl -u 'drover-update@*'` on the host"
                ))
            }
        };
        if !matches!(request, Request::Reboot { .. }) {
            self.is_count_due &= answer.updates.is_none();
            self.updates = answer.updates;
        }
        if matches!(request, Request::Download { .. }) && answer.failure.is_none() {
            self.refresh_at = Some(now + REFRESH_INTERVAL);
        }
        self.end_order(answer.failure);
    }

    fn checked(&mut self, was_refresh: bool, updates: Option<HostUpdates>, now: Instant) {
        self.is_count_due = false;
        let has_failed = updates.as_ref().is_none_or(|updates| !updates.problem.is_empty());
        if has_failed {
            self.refresh_at = self.refresh_at.map(|at| at.min(now + FAILED_CHECK_INTERVAL));
        }
        if was_refresh {
            self.refresh_at = Some(
                now + if has_failed {
                    FAILED_CHECK_INTERVAL
                } else {
                    REFRESH_INTERVAL
                },
            );
        }
        if updates.is_some() {
            self.updates = updates;
            self.version += 1;
        }
    }

    fn end_order(&mut self, failure: Option<String>) {
        let Some(progress) = &mut self.progress else {
            return;
        };
        progress.has_ended = true;
        if failure.is_some() || progress.order.action() != UpdateAction::Reboot {
            progress.result = Some(UpdateResult {
                order: progress.order.id.clone(),
                failed: failure.is_some(),
                output: failure.unwrap_or_default(),
            });
            self.version += 1;
        }
    }

    pub(super) fn packages_changed(&mut self) {
        self.is_count_due = true;
    }

    /// Repeats the report, because the cluster may have lost it.
    pub(super) fn registered(&mut self) {
        self.version += 1;
    }

    /// The report that no controller has answered yet, with its version. It lacks the host's name and boot id.
    pub(super) fn report(&self) -> Option<(u64, ReportUpdatesRequest)> {
        let result = self
            .progress
            .as_ref()
            .and_then(|progress| progress.result.as_ref());
        let is_due = self.version > self.reported_version && (self.updates.is_some() || result.is_some());
        is_due.then(|| {
            let report = ReportUpdatesRequest {
                updates: self.updates.clone(),
                result: result.cloned(),
                ..ReportUpdatesRequest::default()
            };
            (self.version, report)
        })
    }

    pub(super) fn reported(&mut self, version: u64) {
        self.reported_version = version;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const COUNT: Request = Request::Check { refresh: false };
    const REFRESH: Request = Request::Check { refresh: true };

    fn needs(problem: &str) -> Result<Answer, AskError> {
        let updates = HostUpdates {
            problem: problem.into(),
            ..HostUpdates::default()
        };
        Ok(Answer {
            updates: Some(updates),
            failure: None,
        })
    }

    fn ordered(action: UpdateAction, vmms: Vmms) -> Situation {
        let order = Some(UpdateOrder {
            id: "1".into(),
            action: action.into(),
            ..UpdateOrder::default()
        });
        Situation { order, vmms }
    }

    fn has_failed(tracker: &Tracker) -> bool {
        (tracker.report().and_then(|(_, report)| report.result)).is_some_and(|result| result.failed)
    }

    #[test]
    fn lists_are_refreshed_periodically_and_sooner_after_a_failure() {
        let (mut tracker, mut now) = (Tracker::new(), Instant::now());
        assert_eq!(tracker.request(), Some(COUNT));
        tracker.answered(&COUNT, needs(""), now);
        for (problem, interval) in [("", REFRESH_INTERVAL), ("no mirror", FAILED_CHECK_INTERVAL)] {
            assert_eq!(tracker.request(), Some(REFRESH));
            tracker.answered(&REFRESH, needs(problem), now);
            assert_eq!(
                (tracker.request(), tracker.deadline()),
                (None, Some(now + interval))
            );
            tracker.packages_changed();
            let refresh = !problem.is_empty();
            assert_eq!(tracker.request(), Some(Request::Check { refresh }));
            tracker.answered(&Request::Check { refresh }, needs(problem), now);
            now += interval;
            tracker.observe(&Situation::default(), now);
        }
    }

    #[test]
    fn checks_wait_until_a_result_is_reported() {
        let (mut tracker, now) = (Tracker::new(), Instant::now());
        tracker.observe(&ordered(UpdateAction::Install, Vmms::None), now);
        tracker.answered(&tracker.request().unwrap(), needs(""), now);
        let (version, _) = tracker.report().unwrap();
        tracker.registered();
        tracker.reported(version);
        assert_eq!(tracker.request(), None);
        tracker.reported(tracker.report().unwrap().0);
        assert_eq!((tracker.request(), tracker.report()), (Some(REFRESH), None));
    }

    #[test]
    fn reboot_waits_for_ending_vmms_for_a_limited_time() {
        let (mut tracker, now) = (Tracker::new(), Instant::now());
        tracker.observe(&ordered(UpdateAction::Reboot, Vmms::Ending), now);
        assert_eq!((tracker.request(), tracker.report()), (None, None));
        let deadline = tracker.deadline().unwrap();
        tracker.observe(&ordered(UpdateAction::Reboot, Vmms::None), now);
        assert!(matches!(tracker.request(), Some(Request::Reboot { .. })));
        tracker.observe(&ordered(UpdateAction::Reboot, Vmms::Ending), deadline);
        assert!(has_failed(&tracker) && tracker.request().is_none());
    }

    #[test]
    fn order_fails_after_repeated_interruptions() {
        let (mut tracker, mut now) = (Tracker::new(), Instant::now());
        for _ in 0..INTERRUPTIONS_MAX {
            assert!(!has_failed(&tracker));
            tracker.observe(&ordered(UpdateAction::Install, Vmms::None), now);
            tracker.answered(
                &tracker.request().unwrap(),
                Err(AskError::Interrupted("closed".into())),
                now,
            );
            assert_eq!(tracker.request(), None);
            now += REPEAT_PAUSE;
        }
        assert!(has_failed(&tracker));
    }
}
