//! The agent's task that starts the keeper, configures it, and replaces it if it is dead, hung or of another build.

use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use drover_pki::Link;
use drover_proto::v1::keeper_client::KeeperClient;
use drover_proto::v1::{ConfigureKeeperRequest, GetKeeperStatusRequest, KeeperStatus, Revocations};
use drover_proto::{ApiError, Code};
use tokio::time::{Instant, sleep, timeout};
use tonic::{Response, Status};

use super::handle::failed;
use super::keepers::{Keepers, POLL_INTERVAL};
use super::rules::{low_at_ns, probe_interval};
use super::terms::KnownTerms;
use crate::context::Context;
use crate::util::clock::boottime_ns;
use crate::util::error_logger::ErrorLogger;
use crate::util::releases::check_version;

/// Status polls per lease period, for long leases, while the keeper probes witness candidates.
const SURVEY_CALLS_PER_LEASE: u64 = 10;
/// Time limit of a call.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Bounds of the pause after a failed call. It grows, so that a keeper that cannot start is not tried too often.
const RETRY_INTERVAL_MIN: Duration = Duration::from_millis(10);
const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(2);
/// Time without an answer after which a keeper is killed.
const HUNG_AFTER: Duration = Duration::from_secs(30);
/// The lowest feature level at which single runs fail over (`drover_state::levels::WITNESS_CHOICE`). Below it, a gateway's
/// calls would block the failover of its dead guests.
const SINGLE_RUNS_LEVEL: u32 = 4;

/// Supervises the keeper forever. Start it after the VMMs are adopted, or the keeper would stop extending their leases.
pub(crate) async fn supervise(context: Arc<Context>) {
    let handle = &context.keeper;
    let Some(keepers) = handle.keepers.clone() else {
        return std::future::pending().await;
    };
    let mut session = Session {
        client: KeeperClient::new(keepers.link()),
        build: keepers.build(),
        configured: None,
    };
    let mut exit = keepers.wait_for_exit();
    let mut errors = ErrorLogger::new("keeper");
    let (mut pause, mut silence) = (RETRY_INTERVAL_MIN, Duration::ZERO);
    loop {
        let began = Instant::now();
        let Err(fault) = session.configure(&context).await else {
            errors.log(Ok(()));
            (pause, silence) = (RETRY_INTERVAL_MIN, Duration::ZERO);
            tokio::select! {
                biased;
                () = handle.configure_now.notified() => {}
                () = session.wait_until_due(&context) => {}
                () = &mut exit => exit = keepers.wait_for_exit(),
            }
            continue;
        };
        handle.change(|known| known.report = None);
        // Cap the elapsed time, so that a paused agent or machine does not look like a hung keeper.
        silence += began.elapsed().min(CALL_TIMEOUT) + pause;
        match revive(&context, keepers.as_ref(), &mut silence).await {
            Err(fault) => errors.log(Err(&fault)),
            Ok(()) if silence >= CALL_TIMEOUT => errors.log(Err(&fault)),
            Ok(()) => {}
        }
        sleep(pause).await;
        pause = RETRY_INTERVAL_MAX.min(pause * 3 / 2);
    }
}

/// Kills the keeper if it has been silent for too long, and starts one if none runs.
async fn revive(context: &Context, keepers: &dyn Keepers, silence: &mut Duration) -> Result<(), ApiError> {
    let handle = &context.keeper;
    if *silence >= HUNG_AFTER {
        *silence = Duration::ZERO;
        let _turn = handle.turn.lock().await;
        handle.kill("it does not answer").await?;
    }
    if keepers.start().await.map_err(|error| failed("start", &error))? {
        *silence = Duration::ZERO;
        handle.change(KnownTerms::keeper_ended);
    }
    Ok(())
}

struct Session {
    client: KeeperClient<Link>,
    build: String,
    configured: Option<Configured>,
}

/// The last `Configure` request that the keeper answered, with the answer.
struct Configured {
    request: ConfigureKeeperRequest,
    revocations: Arc<Revocations>,
    status: KeeperStatus,
}

impl Configured {
    /// The time until the keeper's status must be read again.
    fn pause(&self, now_ns: u64) -> Duration {
        let (request, status) = (&self.request, &self.status);
        let survey_id = request.survey.as_ref().map_or(0, |survey| survey.id);
        let is_surveying = status
            .report
            .as_ref()
            .is_some_and(|report| report.survey_id != survey_id);
        if !status.kept_running.is_empty() {
            return POLL_INTERVAL;
        }
        let deadline_ns = request.grant_deadline_boottime_ns;
        let lease_ns = deadline_ns.saturating_sub(request.heartbeat_boottime_ns);
        if is_surveying {
            return POLL_INTERVAL.max(Duration::from_nanos(lease_ns / SURVEY_CALLS_PER_LEASE));
        }
        if request.vmm_folders.is_empty() {
            return probe_interval(lease_ns);
        }
        // Poll when the lease runs low: the keeper then extends leases, and the VMMs' watchdogs need the new deadline.
        POLL_INTERVAL.max(Duration::from_nanos(
            low_at_ns(deadline_ns, lease_ns).saturating_sub(now_ns),
        ))
    }

    /// Whether `next` must be sent. A new heartbeat alone matters only with VMMs, a gateway or an unreachable witness.
    fn is_outdated_by(&self, next: &ConfigureKeeperRequest) -> bool {
        let last = &self.request;
        let misses_witness = self
            .status
            .report
            .iter()
            .any(|report| !report.unreached_addrs.is_empty());
        let follows_heartbeats = misses_witness || next.is_gateway || !next.vmm_folders.is_empty();
        (follows_heartbeats && next.heartbeat_boottime_ns != last.heartbeat_boottime_ns)
            || next.is_gateway != last.is_gateway
            || next.vmm_folders != last.vmm_folders
            || (&next.terms, next.lineage, &next.survey) != (&last.terms, last.lineage, &last.survey)
    }
}

impl Session {
    /// Waits until a heartbeat has changed the keeper's configuration, or its status must be polled.
    async fn wait_until_due(&self, context: &Context) {
        let Some(last) = &self.configured else { return };
        let mut grants = context.grants.subscribe();
        let news = async {
            while !last.is_outdated_by(&configuration(context))
                && last.revocations == context.credentials.revocations()
            {
                // This cannot fail: the context owns the sender.
                let _ = grants.changed().await;
            }
        };
        let _ = timeout(last.pause(boottime_ns()), news).await;
    }

    /// Sends the configuration to the keeper. Also returns an error if the keeper had to be killed.
    async fn configure(&mut self, context: &Context) -> Result<(), ApiError> {
        let handle = &context.keeper;
        let _turn = handle.turn.lock().await;
        let replaced = || ApiError::new(Code::Internal, "it is being replaced");
        let (instance, sent) = match self.configured.take() {
            Some(last) => (last.request.instance, Some(last.revocations)),
            None => {
                let status = call(self.client.get_status(GetKeeperStatusRequest {})).await?;
                if !handle.change(|known| known.adopt(&status)) {
                    handle.kill("it has the terms of another cluster").await?;
                    return Err(replaced());
                }
                let remedy = "the agent replaces it, unless `ctl host keep-running` is in effect";
                if let Err(fault) = check_version("the keeper", &status.build, remedy) {
                    tracing::error!("{fault}");
                }
                (status.instance, None)
            }
        };
        let revocations = context.credentials.revocations();
        let request = ConfigureKeeperRequest {
            instance,
            revocations: (sent.as_ref() != Some(&revocations)).then(|| Revocations::clone(&revocations)),
            reload_certificate: handle.has_new_certificate.swap(false, Ordering::SeqCst) || sent.is_none(),
            ..configuration(context)
        };
        let status = call(self.client.configure(request.clone())).await?;
        // Do not replace a keeper in keep-running mode: its successor would lose that mode.
        let is_outdated = status.build != self.build && status.kept_running.is_empty();
        if handle.change(|known| known.acknowledged(status.clone())) {
            context.heartbeat_now.notify_one();
        }
        if is_outdated {
            handle.kill("its program or configuration has changed").await?;
            return Err(replaced());
        }
        self.configured = Some(Configured {
            request,
            revocations,
            status,
        });
        Ok(())
    }
}

/// The part of the configuration that every call contains.
fn configuration(context: &Context) -> ConfigureKeeperRequest {
    let mut request = ConfigureKeeperRequest {
        sent_boottime_ns: boottime_ns(),
        ..ConfigureKeeperRequest::default()
    };
    // This includes VMMs that have exited, so the keeper reports their runs until the controllers know of the end.
    for vmm in context.vmms.lock().expect("the lock is never poisoned").values() {
        request
            .vmm_folders
            .push(vmm.folder.as_os_str().as_bytes().to_vec());
    }
    // The level is `u32::MAX` before the registration.
    if (SINGLE_RUNS_LEVEL..u32::MAX).contains(&context.registered_level.load(Ordering::Relaxed)) {
        let desired = context.desired.lock().expect("the lock is never poisoned");
        request.is_gateway = !desired.gateways.is_empty();
    }
    {
        let grants = context.grants.borrow();
        request.heartbeat_boottime_ns = grants.sent_ns;
        request.grant_deadline_boottime_ns = grants.deadline_ns;
    }
    let known = context.keeper.known.borrow();
    request.terms = known.terms.last().cloned();
    request.lineage = Some(known.lineage);
    request.survey.clone_from(&known.survey);
    request
}

async fn call<T>(call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, ApiError> {
    match timeout(CALL_TIMEOUT, call).await {
        Ok(answer) => answer
            .map(Response::into_inner)
            .map_err(|status| ApiError::from(&status)),
        Err(_) => Err(ApiError::new(Code::HostUnreachable, "it does not answer")),
    }
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::{KeeperReport, KeeperTerms, Network, WitnessSurvey};

    use super::*;
    use crate::tests_support::idle_agent;

    const SECOND_NS: u64 = 1_000_000_000;

    /// Counts the calls to the keeper in one minute, with a 5 s lease and a heartbeat each second until `last_heartbeat_s`.
    fn calls(mut next: ConfigureKeeperRequest, report: KeeperReport, last_heartbeat_s: u64) -> u32 {
        let mut last = configured(report);
        let (mut calls, mut due) = (0, Duration::ZERO);
        for now_ns in (0..600).map(|tenth| tenth * SECOND_NS / 10) {
            next.heartbeat_boottime_ns = last_heartbeat_s.min(now_ns / SECOND_NS) * SECOND_NS;
            next.grant_deadline_boottime_ns = next.heartbeat_boottime_ns + 5 * SECOND_NS;
            let now = Duration::from_nanos(now_ns);
            if now >= due || last.is_outdated_by(&next) {
                last.request = next.clone();
                (calls, due) = (calls + 1, now + last.pause(now_ns));
            }
        }
        calls
    }

    fn configured(report: KeeperReport) -> Configured {
        Configured {
            request: ConfigureKeeperRequest::default(),
            revocations: Arc::default(),
            status: KeeperStatus {
                report: Some(report),
                ..KeeperStatus::default()
            },
        }
    }

    #[test]
    fn idle_keeper_is_polled_less_often_while_witnesses_are_reachable() {
        let (mut request, mut report) = (ConfigureKeeperRequest::default(), KeeperReport::default());
        assert_eq!(calls(request.clone(), report.clone(), 60), 12);
        report.unreached_addrs.push("10.0.0.1:7102".to_owned());
        assert_eq!(calls(request.clone(), report.clone(), 60), 60);
        request.survey = Some(WitnessSurvey {
            id: 1,
            candidates: Vec::new(),
        });
        assert_eq!(calls(request, report, 60), 120);
    }

    #[test]
    fn active_keeper_is_polled_more_often_when_heartbeats_stop() {
        let request = ConfigureKeeperRequest {
            vmm_folders: vec![b"vm1".to_vec()],
            ..ConfigureKeeperRequest::default()
        };
        assert_eq!(calls(request.clone(), KeeperReport::default(), 60), 60);
        assert_eq!(calls(request, KeeperReport::default(), 0), 118);
    }

    #[tokio::test]
    async fn gateway_passes_each_heartbeat_to_its_keeper_from_level_4() {
        let (context, _files) = idle_agent().await;
        assert!(!configuration(&context).is_gateway);
        context.desired.lock().unwrap().gateways.push(Network::default());
        for (level, expected) in [(3, 12), (4, 60)] {
            context.registered_level.store(level, Ordering::Relaxed);
            assert_eq!(
                calls(configuration(&context), KeeperReport::default(), 60),
                expected
            );
        }
    }

    #[test]
    fn new_lease_terms_are_sent_to_the_keeper_immediately() {
        let request = ConfigureKeeperRequest {
            terms: Some(KeeperTerms::default()),
            ..ConfigureKeeperRequest::default()
        };
        assert!(configured(KeeperReport::default()).is_outdated_by(&request));
    }
}
