//! Registers a simulated host, and runs the agent's heartbeats and watch and the keeper's calls for it.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use drover_node_agent::cluster::contact::{Contact, RETRY_INTERVAL};
use drover_node_agent::cluster::grants::Grants;
use drover_node_agent::cluster::lineage::Registration;
use drover_node_agent::util::clock::boottime_ns;
use drover_proto::v1::{
    ConfigureKeeperRequest, GrantRequest, HeartbeatRequest, HeartbeatResponse, HostDesired, Lineage,
    RegisterHostRequest,
};
use drover_proto::{ApiError, Code};
use tokio::time::sleep;

use super::Host;
use crate::specs;

const REGISTER_TIMEOUT: Duration = Duration::from_secs(5);

pub async fn register(host: Arc<Host>) {
    loop {
        let answer = host.controllers.call("register", REGISTER_TIMEOUT, |mut client| {
            let request = RegisterHostRequest {
                spec: Some(host.spec.clone()),
                known_boot_id: Some(String::new()),
                ..RegisterHostRequest::default()
            };
            async move { Ok(client.register_host(request).await?.into_inner()) }
        });
        match answer.await {
            Ok(answer) => {
                host.controllers
                    .set_registration(Registration::new(answer.lineage.unwrap_or_default(), true));
                host.registered_level
                    .store(answer.feature_level, Ordering::Relaxed);
                host.settings.send_replace(answer.settings);
                host.heartbeat_now.notify_one();
                host.register_again.notified().await;
            }
            Err(fault) => note_fault(&host, fault),
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Keeps the error for the report, or registers again if the controllers have forgotten the host.
pub fn note_fault(host: &Host, fault: ApiError) {
    if fault.code != Code::HostNotFound {
        host.runs().last_fault = Some(fault);
    } else if host.settings.borrow().is_some() {
        host.register_again.notify_one();
    }
}

fn contact(host: &Host) -> Contact<'_> {
    Contact {
        host: &host.spec.name,
        boot_id: &host.spec.boot_id,
        installation: &host.spec.installation,
        controllers: &host.controllers,
        settings: &host.settings,
        grants: &host.revisions,
        heartbeat_now: &host.heartbeat_now,
        register_again: &host.register_again,
        registered_level: &host.registered_level,
        load: &host.load,
    }
}

pub async fn heartbeat(host: Arc<Host>) {
    let complete = |request: &mut HeartbeatRequest| {
        request.pools = vec![specs::pool()];
        request.keeper = host.keeper.status().report;
    };
    let grants = |sent_ns: u64, lineage: Lineage, mut answer: HeartbeatResponse| {
        let revisions = Grants {
            revision: answer.revision,
            base_revision: answer.base_revision,
            deadline_ns: sent_ns + answer.lease_ms * 1_000_000,
            ..Grants::default()
        };
        let configuration = ConfigureKeeperRequest {
            sent_boottime_ns: boottime_ns(),
            terms: answer.terms.take(),
            lineage: Some(lineage),
            survey: answer.survey.take(),
            heartbeat_boottime_ns: sent_ns,
            grant_deadline_boottime_ns: revisions.deadline_ns,
            ..ConfigureKeeperRequest::default()
        };
        host.runs().grant(sent_ns, answer);
        host.keeper.configure(&configuration);
        revisions
    };
    contact(&host).heartbeat(complete, grants).await;
}

pub async fn keep(host: Arc<Host>) {
    let extend = |extension: GrantRequest| host.runs().extend(extension.deadline_boottime_ns);
    host.keeper.run(|| host.runs().info(), extend).await;
}

pub async fn report_load(host: Arc<Host>) {
    loop {
        let enabled = host.reports_load.load(Ordering::Relaxed);
        let report = enabled.then(|| specs::load_report(&host.runs().grants));
        contact(&host).offer_load(report).await;
    }
}

pub async fn watch_desired(host: Arc<Host>) {
    let mut known = HostDesired::default();
    loop {
        let base_revision = known.base_revision;
        contact(&host).await_change(&mut known).await;
        let only_peers = base_revision != 0 && base_revision == known.base_revision;
        if !only_peers && host.runs().reconcile(&known) {
            host.heartbeat_now.notify_one();
        }
    }
}
