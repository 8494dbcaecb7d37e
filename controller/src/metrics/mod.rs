//! Prometheus metrics: `GET /metrics` on the controller's port, with the same mutual TLS as everything else. Monitors,
//! users and controllers may read them.
//!
//! | file | what | reported by |
//! | --- | --- | --- |
//! | `live` | gauges of the current state, computed at each scrape | the leader; each controller for itself |
//! | `problems` | the list of problems | the leader |
//! | `hosts` | capacity of each host, and how much is assigned | the leader |
//! | `load` | measured load of each VM and host | the leader |
//! | `firewall` | dropped packets of each VM, and whether its rules are in force | the leader |
//! | `pools` | the space of a pool, from the reports of all hosts | the leader |
//! | `ceph` | health, space and daemons of Ceph on the hosts | the leader |
//! | `backups` | ages and failures of backups, for each store and each VM | the leader |
//! | `http` | requests at the port for browsers and programs | every controller: sum them |
//! | `leader::finished_migrations` | counters and histograms of migrations that ended while this controller was the leader | every controller: sum them |
//!
//! The format is OpenMetrics 1.0. The port supports only HTTP/2, which Prometheus and curl select automatically (ALPN).

mod backups;
mod ceph;
mod firewall;
mod gauges;
mod hosts;
mod http;
mod live;
mod load;
mod pools;
mod problems;

use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use drover_pki::{Identity, IdentityKind, peer_identity};
use drover_proto::{ApiError, Code};
use prometheus_client::encoding::text::encode;
use prometheus_client::registry::Registry;
use tonic::metadata::MetadataMap;

pub(crate) use self::http::HttpMetrics;
use self::live::LiveGauges;
use crate::consensus::Consensus;
use crate::leader::memory::LeaderMemory;

pub(crate) const PATH: &str = "/metrics";
/// The path of the per-VM metrics. They are separate so that their volume cannot push the alerting scrape over a limit.
const VMS_PATH: &str = "/metrics/vms";
/// The content type of OpenMetrics.
const TEXT: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// Shared state of the metrics handler.
struct Metrics {
    cluster: String,
    registry: Registry,
}

/// The route to the metrics of this controller in the cluster named `cluster`.
pub(crate) fn route(
    cluster: &str,
    consensus: &Consensus,
    memory: &Arc<LeaderMemory>,
    http: &HttpMetrics,
) -> Router {
    let mut registry = Registry::with_prefix("drover");
    http.register(&mut registry);
    memory.finished.register(&mut registry);
    memory.log_ins.register(&mut registry);
    registry.register_collector(Box::new(LiveGauges {
        consensus: consensus.clone(),
        memory: memory.clone(),
    }));
    registry.register_collector(Box::new(ceph::CephGauges {
        consensus: consensus.clone(),
        memory: memory.clone(),
    }));
    registry.register_collector(Box::new(problems::ProblemGauges(memory.clone())));
    let mut of_vms = Registry::with_prefix("drover");
    of_vms.register_collector(Box::new(load::VmGauges {
        consensus: consensus.clone(),
        memory: memory.clone(),
    }));
    for (registry, of_vms) in [(&mut registry, false), (&mut of_vms, true)] {
        let consensus = consensus.clone();
        registry.register_collector(Box::new(backups::BackupGauges { consensus, of_vms }));
    }
    let serve = |registry| {
        get(scrape).with_state(Arc::new(Metrics {
            cluster: cluster.to_owned(),
            registry,
        }))
    };
    Router::new()
        .route(PATH, serve(registry))
        .route(VMS_PATH, serve(of_vms))
}

async fn scrape(State(metrics): State<Arc<Metrics>>, request: Request) -> Response {
    match admit(request, &metrics.cluster).and_then(|()| crate::threads::compute(|| metrics.text())) {
        Ok(text) => ([(CONTENT_TYPE, TEXT)], text).into_response(),
        Err(fault) => {
            let status = match fault.code {
                Code::Denied => StatusCode::FORBIDDEN,
                _ => StatusCode::INTERNAL_SERVER_ERROR,
            };
            (status, format!("{fault}\n")).into_response()
        }
    }
}

impl Metrics {
    fn text(&self) -> Result<String, ApiError> {
        let mut text = String::new();
        encode(&mut text, &self.registry)
            .map_err(|error| ApiError::new(Code::Internal, format!("cannot encode the metrics: {error}")))?;
        Ok(text)
    }
}

fn admit(request: Request, cluster: &str) -> Result<(), ApiError> {
    let (parts, _) = request.into_parts();
    let request = tonic::Request::from_parts(MetadataMap::new(), parts.extensions, ());
    let caller = peer_identity(&request, cluster).map_err(|status| ApiError::from(&status))?;
    may_read(&caller)
}

fn may_read(caller: &Identity) -> Result<(), ApiError> {
    match caller.kind {
        IdentityKind::Monitor | IdentityKind::User | IdentityKind::Controller => Ok(()),
        IdentityKind::Host => {
            let message = format!("{caller} may not read the metrics; monitors, users and controllers may");
            Err(ApiError::new(Code::Denied, message))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn monitors_may_read_metrics_but_hosts_may_not() {
        let read = |role| {
            may_read(&Identity {
                cluster: "dev".into(),
                kind: role,
                name: "x".into(),
            })
            .map_err(|fault| fault.code)
        };
        for role in [
            IdentityKind::Monitor,
            IdentityKind::User,
            IdentityKind::Controller,
        ] {
            assert_eq!(read(role), Ok(()));
        }
        assert_eq!(read(IdentityKind::Host), Err(Code::Denied));
    }
}
