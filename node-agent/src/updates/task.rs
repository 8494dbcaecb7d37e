//! The task that carries out the tracker's decisions. It has at most one request and one report in progress.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use drover_proto::ApiError;
use drover_proto::maintenance::FEATURE_LEVEL;
use drover_proto::v1::ReportUpdatesRequest;
use tokio::time::{Instant, sleep, sleep_until};

use super::tracker::Tracker;
use super::{Answer, AskError, Request};
use crate::cluster::contact::RETRY_INTERVAL;
use crate::cluster::controllers::REPORT_TIMEOUT;
use crate::context::Context;
use crate::util::error_logger::ErrorLogger;

/// Longest pause after a failed report.
const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(2);

/// Checks for updates, carries out orders and reports both, forever.
pub(crate) async fn run(context: Arc<Context>) {
    let context = &*context;
    let mut tracker = Tracker::new();
    let mut situation = context.update_situation.subscribe();
    // Each registration replaces the settings.
    let mut settings = context.settings.subscribe();
    let mut errors = ErrorLogger::new("report of updates");
    let mut packages = Box::pin(packages_changed(context));
    let (mut request, mut asking, mut reporting) = (None, None, None);
    let mut pause = Duration::ZERO;
    loop {
        tracker.observe(&situation.borrow_and_update(), Instant::now());
        let wanted = tracker.request();
        if request != wanted {
            asking = wanted.clone().map(|request| Box::pin(ask(context, request)));
            request = wanted;
        }
        let is_registered = settings.borrow().is_some();
        let may_report = is_registered && context.registered_level.load(Ordering::Relaxed) >= FEATURE_LEVEL;
        if reporting.is_none() && may_report {
            reporting =
                (tracker.report()).map(|(version, due)| Box::pin(report(context, version, due, pause)));
        }
        tokio::select! {
            biased;
            Ok(()) = situation.changed() => {}
            Ok(()) = settings.changed() => tracker.registered(),
            outcome = or_never(asking.as_mut()) => {
                asking = None;
                if let Some(request) = request.take() {
                    tracker.answered(&request, outcome, Instant::now());
                }
            }
            outcome = or_never(reporting.as_mut()) => {
                reporting = None;
                errors.log(outcome.as_ref().map(|_| ()));
                pause = (pause * 2).clamp(RETRY_INTERVAL, RETRY_INTERVAL_MAX);
                if let Ok(version) = outcome {
                    tracker.reported(version);
                    pause = Duration::ZERO;
                }
            }
            () = &mut packages => {
                packages = Box::pin(packages_changed(context));
                tracker.packages_changed();
            }
            () = or_never(tracker.deadline().map(sleep_until)) => {}
        }
    }
}

async fn or_never<F: Future>(future: Option<F>) -> F::Output {
    match future {
        Some(future) => future.await,
        None => pending().await,
    }
}

async fn packages_changed(context: &Context) {
    or_never(context.updater.as_ref().map(|updater| updater.packages_changed())).await;
}

async fn ask(context: &Context, request: Request) -> Result<Answer, AskError> {
    let Some(updater) = &context.updater else {
        return Err(AskError::Missing(
            "the agent was started without its socket".to_owned(),
        ));
    };
    if request.order().is_some() {
        tracing::info!("asking the update service: {request:?}");
    }
    let outcome = updater.ask(&request).await;
    if let Err(AskError::Missing(why) | AskError::Interrupted(why)) = &outcome {
        tracing::warn!("the update service does not answer: {why}");
    }
    outcome
}

/// Sends a report after `pause`, and returns its version.
async fn report(
    context: &Context,
    version: u64,
    mut request: ReportUpdatesRequest,
    pause: Duration,
) -> Result<u64, ApiError> {
    if !pause.is_zero() {
        sleep(pause).await;
    }
    request.host.clone_from(&context.config.name);
    request.boot_id.clone_from(&context.boot_id);
    let call = context.controllers.call("updates", REPORT_TIMEOUT, |mut client| {
        let request = request.clone();
        async move { client.report_updates(request).await }
    });
    call.await.map(|_| version)
}
