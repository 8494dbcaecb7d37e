//! Heartbeats and the watch of the desired state, with their timing and retries. The simulated hosts of the scale benchmark run
//! this code too.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use drover_proto::lineage::LINEAGE_FIELD;
use drover_proto::load::REPORT_INTERVAL_MAX;
use drover_proto::v1::{
    HeartbeatRequest, HeartbeatResponse, HostDesired, Lineage, LoadReport, Settings, WatchDesiredRequest,
};
use drover_proto::{ApiError, Code};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::controllers::Controllers;
use super::grants::Grants;
use crate::util::clock::boottime_ns;
use crate::util::error_logger::ErrorLogger;

/// Pause after a failed attempt.
pub const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Retry interval while another agent uses this host's name; such a conflict can last long.
const NAME_TAKEN_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Retry delay after the controllers reject a heartbeat because the host is not registered.
const UNKNOWN_HOST_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Shortest time between two heartbeats.
const HEARTBEAT_INTERVAL_MIN: Duration = Duration::from_millis(10);
/// Minimum number of heartbeats per lease, so that the lease is renewed before the keeper calls its witnesses.
const HEARTBEATS_PER_LEASE_MIN: u64 = 4;
/// Time between heartbeats until the cluster's settings are known.
const HEARTBEAT_INTERVAL_DEFAULT: Duration = Duration::from_millis(500);
/// Bounds of the timeout of one heartbeat attempt. The timeout is a fifth of the lease, so that the agent can try every
/// controller before the lease expires.
const HEARTBEAT_TIMEOUT_MIN: Duration = Duration::from_millis(300);
const HEARTBEAT_TIMEOUT_MAX: Duration = Duration::from_secs(2);
/// One in this many heartbeats carries a load report. A separate request would cost the leader more than the report.
const HEARTBEATS_PER_LOAD_REPORT: u64 = 10;
/// Shortest time between two load reports.
const REPORT_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// How long a controller may delay its answer to a watch, ms.
const WATCH_WAIT_MS: u32 = 15_000;
/// Time added to `WATCH_WAIT_MS` for the answer to arrive.
const ANSWER_MARGIN: Duration = Duration::from_secs(3);
/// Longest backoff after a failed watch. An answered heartbeat ends it, so leases are renewed first after an outage.
const WATCH_RETRY_INTERVAL_MAX: Duration = Duration::from_secs(2);
/// Bounds of the grace period before a watch is restarted because a heartbeat announced a change. It doubles with each
/// restart: a large desired state or a busy controller may need longer than one heartbeat interval.
const WATCH_GRACE_MIN: Duration = Duration::from_secs(1);
const WATCH_GRACE_MAX: Duration = Duration::from_secs(128);

pub(crate) fn retry_interval(fault: &ApiError) -> Duration {
    match fault.code {
        Code::HostNameTaken => NAME_TAKEN_RETRY_INTERVAL,
        _ => RETRY_INTERVAL,
    }
}

/// The parts of the agent's context that heartbeats and the watch need.
#[derive(Clone, Copy)]
#[allow(missing_docs, reason = "the context describes them")]
pub struct Contact<'a> {
    pub host: &'a str,
    pub boot_id: &'a str,
    pub installation: &'a str,
    pub controllers: &'a Controllers,
    pub settings: &'a watch::Sender<Option<Settings>>,
    pub grants: &'a watch::Sender<Grants>,
    pub heartbeat_now: &'a Notify,
    pub register_again: &'a Notify,
    pub registered_level: &'a AtomicU32,
    pub load: &'a watch::Sender<Option<LoadReport>>,
}

impl Contact<'_> {
    /// Registers again if the controllers do not know this host; before the first registration that is expected and not logged.
    fn log_outcome(self, errors: &mut ErrorLogger, outcome: Result<(), &ApiError>) {
        if outcome.is_err_and(|fault| fault.code == Code::HostNotFound) {
            if self.settings.borrow().is_none() {
                return;
            }
            self.register_again.notify_one();
        }
        errors.log(outcome);
    }

    /// Renews the lease forever. An answer to an earlier heartbeat still counts after the next one was sent, so a lease also
    /// survives a latency of nearly the lease duration. `complete` adds fields to each request. `grants` gets each
    /// answer, with the send time of its request and the cluster lineage under which that was sent.
    pub async fn heartbeat(
        self,
        complete: impl Fn(&mut HeartbeatRequest),
        grants: impl Fn(u64, Lineage, HeartbeatResponse) -> Grants,
    ) {
        let mut errors = ErrorLogger::new("heartbeat");
        let request = HeartbeatRequest {
            host: self.host.to_owned(),
            boot_id: self.boot_id.to_owned(),
            installation: self.installation.to_owned(),
            ..HeartbeatRequest::default()
        };
        let mut call = self.controllers.repeated_call("heartbeat", |mut client| {
            let mut request = HeartbeatRequest {
                load: self.load.send_replace(None),
                links: self.controllers.link_report(),
                known_revocations: Some(self.controllers.known_revocations()),
                ..request.clone()
            };
            complete(&mut request);
            let lineage = self.controllers.registration().lineage();
            // The lease counts from the send time, so record that time for each attempt.
            let sent_ns = boottime_ns();
            let register_again = self.register_again;
            async move {
                let answer = client.heartbeat(request).await.inspect_err(|status| {
                    // The cluster may have been re-created; a new registration decides whether this host joins it.
                    if ApiError::from(status).field == LINEAGE_FIELD {
                        register_again.notify_one();
                    }
                });
                Ok((sent_ns, lineage, answer?.into_inner()))
            }
        });
        let mut failures = 0_u32;
        loop {
            let settings = *self.settings.borrow();
            let (period, lease) =
                settings.map_or((0, 0), |settings| (settings.heartbeat_ms, settings.lease_ms));
            let attempt =
                Duration::from_millis(lease / 5).clamp(HEARTBEAT_TIMEOUT_MIN, HEARTBEAT_TIMEOUT_MAX);
            let outcome = call.answer(attempt).await;
            self.log_outcome(&mut errors, outcome.as_ref().map(|_| ()));
            failures = if outcome.is_ok() {
                0
            } else {
                failures.saturating_add(1)
            };
            let wait = match outcome {
                Ok((sent_ns, lineage, mut answer)) => {
                    if let Some(revocations) = answer.revocations.take() {
                        self.controllers.learn_revocations(revocations);
                    }
                    self.controllers.learn(&answer.controllers);
                    self.controllers.learn_second_ips(&answer);
                    self.controllers.prefer(&answer.leader);
                    // Update the lease duration, which may have changed since the registration.
                    self.settings.send_if_modified(|settings| {
                        settings.as_mut().is_some_and(|known| {
                            std::mem::replace(&mut known.lease_ms, answer.lease_ms) != answer.lease_ms
                        })
                    });
                    let registered_level = self.registered_level.load(Ordering::Relaxed);
                    if answer.register || answer.feature_level > registered_level {
                        self.register_again.notify_one();
                    }
                    // Cap the heartbeat interval, because the lease may have been shortened since the registration.
                    let longest_ms = answer.lease_ms / HEARTBEATS_PER_LEASE_MIN;
                    self.grants.send_replace(grants(sent_ns, lineage, answer));
                    let period = match period {
                        0 => HEARTBEAT_INTERVAL_DEFAULT,
                        period => Duration::from_millis(period.min(longest_ms)),
                    };
                    // Measure the interval from the send time. After an outage several old answers are queued, and a full
                    // interval after each would leave the host without heartbeats for a whole lease.
                    let age = Duration::from_nanos(boottime_ns().saturating_sub(sent_ns));
                    period.saturating_sub(age).max(HEARTBEAT_INTERVAL_MIN)
                }
                // Wait longer, until the host has registered: quick retries would delay other hosts' registrations.
                Err(fault) if fault.code == Code::HostNotFound => UNKNOWN_HOST_RETRY_INTERVAL,
                // Back off: all hosts retry at once while controllers start. Wait at most half of the remaining lease.
                Err(fault) => {
                    let left_ns = self.grants.borrow().deadline_ns.checked_sub(boottime_ns());
                    let longest = left_ns.map_or(attempt, Duration::from_nanos).min(attempt) / 2;
                    (RETRY_INTERVAL * failures)
                        .min(longest)
                        .max(retry_interval(&fault))
                }
            };
            let earliest = Instant::now() + HEARTBEAT_INTERVAL_MIN.min(wait);
            tokio::select! {
                () = sleep_until(earliest + wait) => {}
                () = self.heartbeat_now.notified() => sleep_until(earliest).await,
            }
        }
    }

    /// Queues a load report for the next heartbeat and waits until another is due. A failed heartbeat loses the report.
    pub async fn offer_load(self, report: Option<LoadReport>) {
        self.load.send_replace(report);
        let heartbeat_ms = self.settings.borrow().map_or(0, |settings| settings.heartbeat_ms);
        let interval = Duration::from_millis(heartbeat_ms.saturating_mul(HEARTBEATS_PER_LOAD_REPORT));
        sleep(interval.clamp(REPORT_INTERVAL_MIN, REPORT_INTERVAL_MAX)).await;
    }

    /// Waits until the desired state differs from `known`, then updates `known`. After a cluster restore, an unchanged
    /// state also counts as a change, because the controllers have lost the agent's reports about it.
    pub async fn await_change(self, known: &mut HostDesired) {
        let mut errors = ErrorLogger::new("watch of the desired state");
        let mut grants = self.grants.subscribe();
        let mut current = self.controllers.current();
        let mut grace = Duration::ZERO;
        let lineage = self.controllers.registration().lineage();
        loop {
            if self.controllers.registration().lineage() != lineage {
                *known = HostDesired::default();
            }
            let request = WatchDesiredRequest {
                host: self.host.to_owned(),
                wait_ms: WATCH_WAIT_MS,
                boot_id: self.boot_id.to_owned(),
                installation: self.installation.to_owned(),
                knows_jobs: true,
                ..known.next_request()
            };
            let attempt = Duration::from_millis(WATCH_WAIT_MS.into()) + ANSWER_MARGIN;
            let answer = self.controllers.call("watch", attempt, |mut client| {
                let request = request.clone();
                async move { Ok(client.watch_desired(request).await?.into_inner()) }
            });
            let asked = *current.borrow();
            // Restart the watch if its controller seems to be outdated or is no longer the preferred one.
            let next_grace = async {
                if !grace.is_zero() {
                    sleep(grace).await;
                }
                tokio::select! {
                    () = revision_changed(&mut grants, known) => (grace * 2).clamp(WATCH_GRACE_MIN, WATCH_GRACE_MAX),
                    Ok(_) = current.wait_for(|now| *now != asked) => grace,
                }
            };
            let answer = tokio::select! {
                biased;
                answer = answer => answer,
                next = next_grace => {
                    grace = next;
                    continue;
                }
            };
            grace = Duration::ZERO;
            self.log_outcome(&mut errors, answer.as_ref().map(|_| ()));
            match answer {
                Ok(desired) if desired.revision == known.revision => {}
                Ok(desired) => return known.update(desired),
                Err(fault) => {
                    sleep(retry_interval(&fault)).await;
                    let _ = timeout(WATCH_RETRY_INTERVAL_MAX, grants.changed()).await;
                }
            }
        }
    }
}

/// Waits until a heartbeat shows another desired state than `known`.
async fn revision_changed(grants: &mut watch::Receiver<Grants>, known: &HostDesired) {
    loop {
        if grants.changed().await.is_err() {
            return std::future::pending().await;
        }
        let grants = grants.borrow_and_update();
        if grants.revision != 0 && !grants.confirm(known) {
            return;
        }
    }
}
