//! The three loops between the agent and the controllers: register, heartbeat, watch. They never end, and pause shortly after
//! an attempt that no controller answered.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use drover_proto::lineage::{FORMATION_KEY, LINEAGE_FIELD};
use drover_proto::v1::{
    ForwardDelay, HeartbeatRequest, HostSpec, PoolStatus, RegisterHostRequest, RegisterHostResponse,
    Settings, WatchDesiredRequest,
};
use drover_proto::{ApiError, Code};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use crate::clock::boottime_ns;
use crate::context::Context;
use crate::error_logger::ErrorLogger;
use crate::events::Event;
use crate::grants::Grants;
use crate::lineage::{self, Registration};

/// Pause after a failed attempt.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Pause if another agent uses this host's name, which may last.
const NAME_TAKEN_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Shortest time between two heartbeats.
const HEARTBEAT_INTERVAL_MIN: Duration = Duration::from_millis(10);
/// Time between heartbeats until the cluster's settings are known.
const HEARTBEAT_INTERVAL_DEFAULT: Duration = Duration::from_millis(500);
/// Bounds for one heartbeat attempt, which lasts a fifth of the lease, so that the agent can try every controller before it
/// expires.
const HEARTBEAT_TIMEOUT_MIN: Duration = Duration::from_millis(300);
const HEARTBEAT_TIMEOUT_MAX: Duration = Duration::from_secs(2);
/// How long a controller may delay its answer to a watch, ms.
const WATCH_WAIT_MS: u32 = 5_000;
/// Extra time for that answer.
const ANSWER_MARGIN: Duration = Duration::from_secs(3);
/// Time limit of one attempt to register, which controllers write to their log.
const REGISTER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a registration waits for the installed VMM to report its features; the rest follows in the next one.
const VMM_SUPPORT_TIMEOUT: Duration = Duration::from_secs(5);

fn retry_interval(fault: &ApiError) -> Duration {
    match fault.code {
        Code::HostNameTaken => NAME_TAKEN_RETRY_INTERVAL,
        _ => RETRY_INTERVAL,
    }
}

/// Registers again if the controllers do not know this host; before the first registration that is expected and not logged.
fn log_outcome(context: &Context, errors: &mut ErrorLogger, outcome: Result<(), &ApiError>) {
    if outcome.is_err_and(|fault| fault.code == Code::HostNotFound) {
        if context.settings.borrow().is_none() {
            return;
        }
        context.register_again.notify_one();
    }
    errors.log(outcome);
}

/// Renews the lease forever. An answer to an earlier heartbeat still counts after the next one was sent, so a lease also
/// survives answers that take nearly as long as it lasts.
pub async fn heartbeat(context: Arc<Context>) {
    let mut errors = ErrorLogger::new("heartbeat");
    let request = HeartbeatRequest {
        host: context.config.name.clone(),
        boot_id: context.boot_id.clone(),
        installation: context.installation.clone(),
        pools: Vec::new(),
    };
    let mut call = context.controllers.repeated_call("heartbeat", |mut client| {
        let request = HeartbeatRequest {
            pools: context.storage.pool_statuses(),
            ..request.clone()
        };
        // The lease starts now; a second attempt has its own, later start.
        let sent_ns = boottime_ns();
        let register_again = &context.register_again;
        async move {
            let answer = client.heartbeat(request).await.inspect_err(|status| {
                // The cluster may have been formed again; the registration decides whether this host changes over.
                if ApiError::from(status).field == LINEAGE_FIELD {
                    register_again.notify_one();
                }
            });
            Ok((sent_ns, answer?.into_inner()))
        }
    });
    loop {
        let settings = *context.settings.borrow();
        let (period, lease) = settings.map_or((0, 0), |settings| (settings.heartbeat_ms, settings.lease_ms));
        let attempt = Duration::from_millis(lease / 5).clamp(HEARTBEAT_TIMEOUT_MIN, HEARTBEAT_TIMEOUT_MAX);
        let outcome = call.answer(attempt).await;
        log_outcome(&context, &mut errors, outcome.as_ref().map(|_| ()));
        let wait = match outcome {
            Ok((sent_ns, answer)) => {
                context.controllers.learn(&answer.controllers);
                context.controllers.prefer(&answer.leader);
                let registered_level = context.registered_level.load(Ordering::Relaxed);
                if answer.register || answer.feature_level > registered_level {
                    context.register_again.notify_one();
                }
                context.grants.send_replace(Grants::new(sent_ns, answer));
                let period = match period {
                    0 => HEARTBEAT_INTERVAL_DEFAULT,
                    period => Duration::from_millis(period),
                };
                // Counted from the request: after an outage several old answers wait, and a pause after each would keep
                // the host silent for a whole lease.
                let age = Duration::from_nanos(boottime_ns().saturating_sub(sent_ns));
                period.saturating_sub(age).max(HEARTBEAT_INTERVAL_MIN)
            }
            Err(fault) => retry_interval(&fault),
        };
        sleep(HEARTBEAT_INTERVAL_MIN.min(wait)).await;
        tokio::select! {
            () = sleep(wait) => {}
            () = context.heartbeat_now.notified() => {}
        }
    }
}

/// Follows the desired state forever.
pub async fn watch_desired(context: Arc<Context>, events: mpsc::Sender<Event>) {
    let mut errors = ErrorLogger::new("watch of the desired state");
    let mut grants = context.grants.subscribe();
    let mut current = context.controllers.current();
    let mut seen_revision = 0;
    loop {
        let request = WatchDesiredRequest {
            host: context.config.name.clone(),
            seen_revision,
            wait_ms: WATCH_WAIT_MS,
            boot_id: context.boot_id.clone(),
            installation: context.installation.clone(),
        };
        let attempt = Duration::from_millis(WATCH_WAIT_MS.into()) + ANSWER_MARGIN;
        let answer = context.controllers.call("watch", attempt, |mut client| {
            let request = request.clone();
            async move { Ok(client.watch_desired(request).await?.into_inner()) }
        });
        current.mark_unchanged();
        let answer = tokio::select! {
            answer = answer => answer,
            // The controller that answers the watch may be outdated or no longer the right one: ask again.
            () = revision_changed(&mut grants, seen_revision) => continue,
            Ok(()) = current.changed() => continue,
        };
        log_outcome(&context, &mut errors, answer.as_ref().map(|_| ()));
        match answer {
            Ok(desired) if desired.revision == seen_revision => {}
            Ok(desired) => {
                seen_revision = desired.revision;
                if events
                    .send(Event::Desired {
                        desired,
                        received_ns: boottime_ns(),
                    })
                    .await
                    .is_err()
                {
                    return;
                }
            }
            Err(fault) => sleep(retry_interval(&fault)).await,
        }
    }
}

/// Waits until a heartbeat shows another revision than `seen_revision`.
async fn revision_changed(grants: &mut tokio::sync::watch::Receiver<Grants>, seen_revision: u64) {
    loop {
        if grants.changed().await.is_err() {
            return std::future::pending().await;
        }
        let revision = grants.borrow_and_update().revision;
        if revision != 0 && revision != seen_revision {
            return;
        }
    }
}

/// Registers the host, and again after its images, pools, VMM or networks have changed or if the controllers do not know it.
pub async fn register(context: Arc<Context>, mut spec: HostSpec) {
    let mut complete_by = Instant::now() + VMM_SUPPORT_TIMEOUT;
    let mut pool_errors = ErrorLogger::new("pools");
    let mut errors = ErrorLogger::new("register");
    loop {
        context.storage.describe(&mut spec, complete_by).await;
        pool_errors.log(pool_problems(context.storage.pool_statuses()).as_ref().copied());
        spec.certificate_until_s = context.credentials.valid_until().own_s;
        context.processes.describe(&mut spec, complete_by).await;
        let offer = context.networks.support();
        spec.networks.clone_from(&offer.networks);
        spec.vxlan = offer.vxlan.map_or_else(String::new, |ip| ip.to_string());
        spec.networking.clone_from(&offer.networking);
        spec.tunnel_mtu = offer.tunnel_mtu;
        spec.nat.clone_from(&offer.nat);
        spec.name_servers = offer.name_servers.iter().map(IpAddr::to_string).collect();
        let delays = offer.forward_delays.iter();
        spec.forward_delays = delays
            .map(|(network, delay)| ForwardDelay {
                network: network.clone(),
                seconds: u32::try_from(delay.as_secs()).unwrap_or(u32::MAX),
            })
            .collect();
        let outcome = register_once(&context, &spec).await;
        errors.log(outcome.as_ref().map(|_| ()));
        match outcome {
            Ok(settings) => {
                tracing::info!(images = spec.images.len(), "registered");
                context.settings.send_replace(Some(settings));
                context.heartbeat_now.notify_one();
            }
            Err(fault) => {
                sleep(retry_interval(&fault)).await;
                continue;
            }
        }
        tokio::select! {
            () = context.register_again.notified() => {}
            () = context.processes.wait_for_change(&spec) => complete_by = Instant::now() + VMM_SUPPORT_TIMEOUT,
            () = context.storage.wait_for_change(&spec) => {}
            () = context.networks.wait_for_change(&offer) => {}
        }
        // Limit the rate of registrations.
        sleep(RETRY_INTERVAL).await;
    }
}

/// Why some pools are not offered.
fn pool_problems(pools: Vec<PoolStatus>) -> Result<(), ApiError> {
    let problems: Vec<_> = pools
        .into_iter()
        .filter(|pool| !pool.problem.is_empty())
        .map(|pool| format!("pool {} is not offered: {}", pool.name, pool.problem))
        .collect();
    if problems.is_empty() {
        return Ok(());
    }
    Err(ApiError::new(Code::PoolNotFound, problems.join("; ")))
}

async fn register_once(context: &Context, spec: &HostSpec) -> Result<Settings, ApiError> {
    let mut request = RegisterHostRequest {
        spec: Some(spec.clone()),
        lineage: Some(context.controllers.registration().lineage()),
        has_runs: lineage::has_runs(context),
        runs: None,
        known_boot_id: Some(String::new()),
    };
    let answer = loop {
        let answer = ask_to_register(context, &request).await?;
        let known_boot_id = &answer.get_ref().known_boot_id;
        if !known_boot_id.is_empty() && known_boot_id != request.known_boot_id() {
            request.known_boot_id = Some(known_boot_id.clone());
        } else if answer.get_ref().tell_runs && request.runs.is_none() {
            // The cluster relies on the report, so from now on the lost controllers must not be obeyed.
            if answer.get_ref().lineage.is_some() {
                join_cluster(context, &answer)?;
            }
            request.runs = Some(lineage::report(context, &spec.pools).await);
        } else {
            break answer;
        }
    };
    join_cluster(context, &answer)?;
    (context.registered_level).store(answer.get_ref().feature_level, Ordering::Relaxed);
    Ok(answer.into_inner().settings.unwrap_or_default())
}

/// Stores which cluster has answered, and accepts only its controllers from then on.
fn join_cluster(context: &Context, answer: &tonic::Response<RegisterHostResponse>) -> Result<(), ApiError> {
    let (data_dir, known) = (&context.config.data_dir, context.controllers.registration());
    let has_formation = answer.metadata().contains_key(FORMATION_KEY);
    let (answer, ours) = (answer.get_ref(), &context.config.cluster_id);
    if answer.cluster_id != *ours {
        let theirs = &answer.cluster_id;
        let message =
            format!("the controllers belong to cluster {theirs:?}, but this host belongs to {ours:?}");
        return Err(ApiError::new(Code::Denied, message).field("cluster_id"));
    }
    let registration = Registration::new(answer.lineage.unwrap_or(known.lineage()), has_formation);
    // The controllers check this, too, but a VM may have started since the request was made.
    if known.is_left_for(registration) && lineage::has_or_starts_runs(context) {
        let message =
            "the controllers belong to another cluster with this id, and VMs have just started here";
        return Err(ApiError::new(Code::Denied, message).field(LINEAGE_FIELD));
    }
    if registration != known
        && let Err(error) = lineage::save(data_dir, registration)
    {
        return Err(ApiError::new(
            Code::Internal,
            format!("{}: {error}", data_dir.display()),
        ));
    }
    context.controllers.set_registration(registration);
    Ok(())
}

async fn ask_to_register(
    context: &Context,
    request: &RegisterHostRequest,
) -> Result<tonic::Response<RegisterHostResponse>, ApiError> {
    let call = context
        .controllers
        .call("register", REGISTER_TIMEOUT, |mut client| {
            let request = request.clone();
            async move { client.register_host(request).await }
        });
    call.await
}
