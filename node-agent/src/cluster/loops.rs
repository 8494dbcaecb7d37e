//! The three loops between the agent and the controllers: register, heartbeat, watch. They never end, and pause shortly after
//! an attempt that no controller answered.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use drover_proto::lineage::{FORMATION_KEY, LINEAGE_FIELD};
use drover_proto::v1::{
    ForwardDelay, HostDesired, HostSpec, PoolStatus, RegisterHostRequest, RegisterHostResponse, Settings,
};
use drover_proto::{ApiError, Code};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use super::contact::{Contact, RETRY_INTERVAL, retry_interval};
use super::grants::Grants;
use super::lineage::{self, Registration};
use super::runs;
use crate::context::Context;
use crate::host::background::in_place;
use crate::host::systemd_watchdog;
use crate::supervisor::events::Event;
use crate::util::clock::boottime_ns;
use crate::util::error_logger::ErrorLogger;
use crate::util::files::path_error;
use crate::util::releases::check_controllers;

/// Time limit of one attempt to register, which controllers write to their log.
const REGISTER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a registration waits for the installed VMM to report its features; late results go into the next registration.
const VMM_SUPPORT_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) fn contact(context: &Context) -> Contact<'_> {
    Contact {
        host: &context.config.name,
        boot_id: &context.boot_id,
        installation: &context.installation,
        controllers: &context.controllers,
        settings: &context.settings,
        grants: &context.grants,
        heartbeat_now: &context.heartbeat_now,
        register_again: &context.register_again,
        registered_level: &context.registered_level,
        load: &context.load,
    }
}

/// Renews the lease forever.
pub async fn heartbeat(context: Arc<Context>) {
    contact(&context)
        .heartbeat(
            |request| {
                let settings = *context.settings.borrow();
                systemd_watchdog::note_attempt(settings.map_or(0, |settings| settings.heartbeat_ms));
                request.pools = context.storage.pool_statuses();
                request.stalled_starts = context.stalled_starts();
                request.problem = context.problem.borrow().clone();
                request.keeper = context.keeper.known.borrow().report.clone();
            },
            |sent_ns, lineage, mut answer| {
                context
                    .keeper
                    .take_offer(&context.controllers, lineage, &mut answer);
                context.storage.note_shared_stalls(&answer.shared_stalls);
                let grants = Grants::new(sent_ns, answer);
                let remaining_ns = grants.deadline_ns.saturating_sub(boottime_ns());
                context.networks.renew_lease(Duration::from_nanos(remaining_ns));
                grants
            },
        )
        .await;
}

/// Follows the desired state forever.
pub async fn watch_desired(context: Arc<Context>, events: mpsc::Sender<Event>) {
    let mut known = HostDesired::default();
    loop {
        contact(&context).await_change(&mut known).await;
        let event = Event::Desired {
            desired: known.clone(),
            received_ns: boottime_ns(),
        };
        if events.send(event).await.is_err() {
            return;
        }
    }
}

/// Registers the host. Registers again when the host's images, pools, VMM, networks or witness addresses change, or
/// when the controllers report the host as unknown.
pub async fn register(context: Arc<Context>, mut spec: HostSpec) {
    let mut complete_by = Instant::now() + VMM_SUPPORT_TIMEOUT;
    let mut pool_errors = ErrorLogger::new("pools");
    let mut errors = ErrorLogger::new("register");
    if context.networks.has_bridges() {
        // Check the bridges now, or the first registration would report them as missing.
        context.networks.update_support(false).await;
    }
    context.keeper.wait_for_first_answer().await;
    loop {
        context.storage.describe(&mut spec, complete_by).await;
        pool_errors.log(pool_problems(context.storage.pool_statuses()).as_ref().copied());
        spec.certificate_until_s = context.credentials.valid_until().own_s;
        let authority = context.credentials.certificate().authorities.first().cloned();
        spec.certificate_authority = authority.unwrap_or_default();
        context.processes.describe(&mut spec, complete_by).await;
        let offer = context.networks.support();
        spec.networks.clone_from(&offer.networks);
        spec.vxlan = offer.vxlan.map_or_else(String::new, |ip| ip.to_string());
        spec.networking.clone_from(&offer.networking);
        spec.dropped_traffic.clone_from(&offer.dropped_traffic);
        spec.tunnel_mtu = offer.tunnel_mtu;
        spec.nat.clone_from(&offer.nat);
        // Never send an empty `firewall`, because the controllers would take that for an agent without a firewall.
        spec.firewall = match offer.firewall.as_str() {
            "" => "it offers no networks".to_owned(),
            known => known.to_owned(),
        };
        spec.name_servers = offer.name_servers.iter().map(IpAddr::to_string).collect();
        let delays = offer.forward_delays.iter();
        spec.forward_delays = delays
            .map(|(network, delay)| ForwardDelay {
                network: network.clone(),
                seconds: u32::try_from(delay.as_secs()).unwrap_or(u32::MAX),
            })
            .collect();
        spec.witness_addrs = context.keeper.known.borrow().witness_addrs.clone();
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
            () = context.keeper.wait_for_other_addrs(&spec.witness_addrs) => {}
        }
        // Limit the rate of registrations.
        sleep(RETRY_INTERVAL).await;
    }
}

/// Returns an error that lists the unavailable pools, if any.
fn pool_problems(pools: Vec<PoolStatus>) -> Result<(), ApiError> {
    let problems: Vec<_> = pools
        .into_iter()
        .filter(|pool| !pool.problem.is_empty() && !pool.stalled)
        .map(|pool| format!("pool {} is not offered: {}", pool.name, pool.problem))
        .collect();
    if problems.is_empty() {
        return Ok(());
    }
    Err(ApiError::new(Code::PoolNotFound, problems.join("; ")))
}

async fn register_once(context: &Context, spec: &HostSpec) -> Result<Settings, ApiError> {
    let mut request = RegisterHostRequest {
        spec: Some(HostSpec {
            taken_boottime_ns: boottime_ns(),
            ..spec.clone()
        }),
        lineage: Some(context.controllers.registration().lineage()),
        has_runs: runs::has_runs(context),
        runs: None,
        known_boot_id: Some(String::new()),
    };
    // Send `known_boot_id` so that the cluster rejects a removed host, which then drops its keeper's outdated lease terms.
    if context.keeper.may_have_terms() {
        request.known_boot_id = Some(spec.boot_id.clone());
    }
    let answer = loop {
        let answer = ask_to_register(context, &request).await;
        let is_unknown =
            |fault: &ApiError| fault.code == Code::HostNotFound && fault.field == "known_boot_id";
        if answer.as_ref().is_err_and(is_unknown) && !request.known_boot_id().is_empty() {
            context.keeper.drop_terms().await?;
            request.known_boot_id = Some(String::new());
            continue;
        }
        let answer = answer?;
        let known_boot_id = &answer.get_ref().known_boot_id;
        if !known_boot_id.is_empty() && known_boot_id != request.known_boot_id() {
            request.known_boot_id = Some(known_boot_id.clone());
        } else if answer.get_ref().tell_runs && request.runs.is_none() {
            context.awaits_adoption.store(true, Ordering::SeqCst);
            // Join the restored cluster before reporting runs, so that the old controllers cannot invalidate the report.
            if answer.get_ref().lineage.is_some() {
                join_cluster(context, &answer)?;
            }
            let mut runs = runs::report(context, &spec.pools).await;
            runs.terms = context.keeper.terms_to_report().await?;
            request.runs = Some(runs);
        } else {
            break answer;
        }
    };
    context.awaits_adoption.store(false, Ordering::SeqCst);
    let (lineage, level) = (
        check_cluster(context, &answer)?.lineage(),
        answer.get_ref().feature_level,
    );
    context
        .keeper
        .enter_cluster(lineage, level, request.runs.is_some(), &answer.get_ref().terms)
        .await?;
    join_cluster(context, &answer)?;
    if let Err(fault) = check_controllers(answer.get_ref()) {
        tracing::error!("{fault}");
    }
    (context.registered_level).store(answer.get_ref().feature_level, Ordering::Relaxed);
    Ok(answer.into_inner().settings.unwrap_or_default())
}

/// Returns the registration for the answering cluster, or an error if this host must not join it.
fn check_cluster(
    context: &Context,
    answer: &tonic::Response<RegisterHostResponse>,
) -> Result<Registration, ApiError> {
    let known = context.controllers.registration();
    let has_formation = answer.metadata().contains_key(FORMATION_KEY);
    let (answer, ours) = (answer.get_ref(), &context.config.cluster_id);
    if answer.cluster_id != *ours {
        let theirs = &answer.cluster_id;
        let message =
            format!("the controllers belong to cluster {theirs:?}, but this host belongs to {ours:?}");
        return Err(ApiError::new(Code::Denied, message).field("cluster_id"));
    }
    let registration = Registration::new(answer.lineage.unwrap_or(known.lineage()), has_formation);
    // Repeat the controllers' check, because a VM may have started since the request was sent.
    if known.is_left_for(registration) && runs::has_or_starts_runs(context) {
        let message =
            "the controllers belong to another cluster with this id, and VMs have just started here";
        return Err(ApiError::new(Code::Denied, message).field(LINEAGE_FIELD));
    }
    Ok(registration)
}

/// Stores which cluster has answered, and accepts only its controllers from then on.
fn join_cluster(context: &Context, answer: &tonic::Response<RegisterHostResponse>) -> Result<(), ApiError> {
    let (data_dir, registration) = (&context.config.data_dir, check_cluster(context, answer)?);
    if registration != context.controllers.registration() {
        in_place(|| lineage::save(data_dir, registration)).map_err(path_error(Code::Internal, data_dir))?;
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
