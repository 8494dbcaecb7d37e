//! The agent's task that starts the keeper, configures it, and replaces it if it is dead, hung or of another build.

use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use drover_pki::Link;
use drover_proto::v1::keeper_client::KeeperClient;
use drover_proto::v1::{ConfigureKeeperRequest, GetKeeperStatusRequest, Revocations};
use drover_proto::{ApiError, Code};
use tokio::time::{Instant, sleep, timeout};
use tonic::{Response, Status};

use super::handle::failed;
use super::keepers::Keepers;
use super::terms::KnownTerms;
use crate::context::Context;
use crate::util::clock::boottime_ns;
use crate::util::error_logger::ErrorLogger;

/// Time between two configurations while no heartbeat is answered.
const CONFIGURE_INTERVAL: Duration = Duration::from_millis(500);
/// Time limit of a call.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Bounds of the pause after a failed call. It grows, so that a keeper that cannot start is not tried too often.
const RETRY_INTERVAL_MIN: Duration = Duration::from_millis(10);
const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(2);
/// Silence after which a keeper is killed.
const HUNG_AFTER: Duration = Duration::from_secs(30);

/// Runs forever. Must start after the agent has adopted its VMMs, or the keeper would stop extending them.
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
    let mut grants = context.grants.subscribe();
    let mut errors = ErrorLogger::new("keeper");
    let (mut pause, mut silence) = (RETRY_INTERVAL_MIN, Duration::ZERO);
    loop {
        let began = Instant::now();
        let Err(fault) = session.configure(&context).await else {
            errors.log(Ok(()));
            (pause, silence) = (RETRY_INTERVAL_MIN, Duration::ZERO);
            tokio::select! {
                biased;
                _ = grants.changed() => {}
                () = handle.configure_now.notified() => {}
                () = sleep(CONFIGURE_INTERVAL) => {}
            }
            continue;
        };
        handle.change(|known| known.report = None);
        // The limit keeps a pause of the agent or the machine from counting.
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
    /// The keeper that has answered the last configuration, and the revocations that it has.
    configured: Option<(u64, Arc<Revocations>)>,
}

impl Session {
    /// Fails also if it has killed the keeper.
    async fn configure(&mut self, context: &Context) -> Result<(), ApiError> {
        let handle = &context.keeper;
        let _turn = handle.turn.lock().await;
        let replaced = || ApiError::new(Code::Internal, "it is being replaced");
        let (instance, sent) = match self.configured.take() {
            Some((instance, sent)) => (instance, Some(sent)),
            None => {
                let status = call(self.client.get_status(GetKeeperStatusRequest {})).await?;
                if !handle.change(|known| known.adopt(&status)) {
                    handle.kill("it has the terms of another cluster").await?;
                    return Err(replaced());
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
        let status = call(self.client.configure(request)).await?;
        // A new keeper would not be in keep-running mode.
        let is_outdated = status.build != self.build && status.kept_running.is_empty();
        if handle.change(|known| known.acknowledged(status)) {
            context.heartbeat_now.notify_one();
        }
        if is_outdated {
            handle.kill("its program or configuration has changed").await?;
            return Err(replaced());
        }
        self.configured = Some((instance, revocations));
        Ok(())
    }
}

/// The part of the configuration that every call contains.
fn configuration(context: &Context) -> ConfigureKeeperRequest {
    let mut request = ConfigureKeeperRequest {
        sent_boottime_ns: boottime_ns(),
        ..ConfigureKeeperRequest::default()
    };
    for vmm in context.vmms.lock().expect("the lock is never poisoned").values() {
        if !vmm.exited.load(Ordering::SeqCst) {
            request
                .vmm_folders
                .push(vmm.folder.as_os_str().as_bytes().to_vec());
        }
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
