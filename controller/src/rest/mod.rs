//! The interface for programs and browsers: JSON over HTTPS (docs/reference/rest.md), the web console, and the service `Controller` for
//! callers with a token instead of a certificate.
//!
//! ```text
//!        ┌ /api/v1/…               ─ auth ─ handler ─ api::Api, as a gRPC call ─ drover_views ─ JSON
//! port ──┼ /drover.v1.Controller/… ─ auth ─ api::Api
//!        ├ /redfish/…              ─ drover_redfish ─ api::Api
//!        ├ /healthz, /readyz       ─ health
//!        └ everything else         ─ web console
//! ```
//!
//! This module has no business logic: a handler builds a gRPC request, calls the API in this process, and converts the
//! response to the JSON that `ctl -o json` prints. Authorization and validation happen in `api` and `apply`.
//!
//! | file | what |
//! | --- | --- |
//! | `port` | the API port: TLS and connections; `open_requests` detects idle connections |
//! | `origin` | the client's address and protocol |
//! | `proxied` | the limit of each client behind a proxy |
//! | `observe` | the id, log, metrics and headers of each request |
//! | `auth` | authentication |
//! | `known_query` | refuses query parameters that a route does not take |
//! | `sso` | single sign-on of browsers |
//! | `request`, `list`, `etag`, `id_headers`, `error` | request extractors and response types |
//! | `file_body`, `unread_body`, `socket` | uploads; WebSockets |
//! | `side_effects` | the side effects in the results of changes |
//! | `dry_run` | the routes below `/api/v1/dry-run` |
//! | `openapi` | the description of all routes |
//! | `redfish` | adapter for the Redfish service |
//! | `web` | the files of the web console |
//! | others | the routes of one resource type each |

mod access;
mod auth;
mod backup;
mod backup_settings;
mod bmc;
mod ceph;
mod cluster;
mod connect;
mod console;
mod controllers;
mod devices;
mod dry_run;
pub(crate) mod error;
mod etag;
mod events;
mod file_body;
mod firewall;
mod health;
mod hosts;
mod id_headers;
mod images;
mod known_query;
mod list;
mod load;
mod maintenance;
mod migrations;
mod networks;
mod notify;
mod observe;
mod open_requests;
mod openapi;
mod operations;
mod origin;
mod pools;
mod port;
mod problems;
mod proxied;
mod publications;
mod quotas;
mod redfish;
mod request;
mod revocations;
mod screen;
mod side_effects;
mod snapshots;
mod socket;
mod sso;
mod trash;
mod unread_body;
mod vm_backups;
mod vms;
mod volume_export;
mod volumes;
mod web;

use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::http::{HeaderValue, StatusCode};
use axum::middleware::{from_fn, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use drover_pki::Places;
use tokio::sync::{Mutex, watch};
use utoipa_axum::router::OpenApiRouter;

use self::error::RestError;
use self::origin::Peer;
pub(crate) use self::port::Port;
use crate::api::{Api, Downloads};
use crate::metrics::HttpMetrics;
use crate::request_limits::{self, RequestLimits};

/// The path prefix of the REST API.
const PREFIX: &str = "/api/v1";
/// The route pattern for calls to the service `Controller`.
const GRPC_CALLS: &str = "/drover.v1.Controller/{*call}";

/// State shared by all request handlers.
#[derive(Clone)]
struct Rest {
    api: Api,
    limits: RequestLimits,
    metrics: HttpMetrics,
    /// The open requests of clients behind proxies.
    proxied: Arc<Places>,
    /// Public origins that pass the same-origin check, in addition to the origin in `Host`.
    origins: Arc<[String]>,
    /// The value of `Strict-Transport-Security`.
    hsts: Option<HeaderValue>,
    downloads: Arc<Downloads>,
    sso: Option<Arc<sso::Sso>>,
    /// Held during a restore, because the backup is kept in memory and the chunks of two backups must not interleave.
    restoring: Arc<Mutex<()>>,
    /// Changes when the controller stops.
    stopping: watch::Receiver<bool>,
}

fn routes() -> OpenApiRouter<Rest> {
    routes_below(PREFIX)
}

fn routes_below(prefix: &str) -> OpenApiRouter<Rest> {
    let subjects = [
        ("cluster", cluster::routes()),
        ("cluster", problems::routes()),
        ("cluster", controllers::routes()),
        ("cluster", backup::routes()),
        ("cluster", revocations::routes()),
        ("access", access::routes()),
        ("access", quotas::routes()),
        ("access", publications::routes()),
        ("vms", vms::routes()),
        ("vms", devices::routes()),
        ("vms", console::routes()),
        ("vms", connect::routes()),
        ("vms", screen::routes()),
        ("migrations", migrations::routes()),
        ("operations", operations::routes()),
        ("hosts", hosts::routes()),
        ("hosts", bmc::routes()),
        ("maintenance", maintenance::routes()),
        ("load", load::routes()),
        ("volumes", volumes::routes()),
        ("volumes", volume_export::routes()),
        ("volumes", trash::routes()),
        ("volumes", pools::routes()),
        ("volumes", ceph::routes()),
        ("networks", networks::routes()),
        ("firewall", firewall::routes()),
        ("images", images::routes()),
        ("snapshots", snapshots::routes()),
        ("backups", backup_settings::routes()),
        ("backups", vm_backups::routes()),
        ("notifications", notify::routes()),
        ("events", events::routes()),
        ("cluster", openapi::routes()),
    ];
    let all = subjects
        .into_iter()
        .fold(OpenApiRouter::new(), |all, (tag, routes)| {
            all.merge(openapi::tagged(routes, tag))
        });
    OpenApiRouter::new().nest(prefix, all)
}

fn router(rest: Rest) -> Router {
    let (api, _) = routes().split_for_parts();
    let (dry_runs, _) = routes_below(dry_run::PREFIX).split_for_parts();
    let api = api
        .merge(dry_runs.route_layer(from_fn(dry_run::mark)))
        .method_not_allowed_fallback(wrong_method)
        .route_layer(from_fn(side_effects::add))
        .route_layer(from_fn(known_query::check))
        .route_layer(from_fn_with_state(rest.clone(), auth::admit));
    let grpc = Router::new()
        .route_service(GRPC_CALLS, rest.api.controller())
        .layer(from_fn_with_state(rest.limits.clone(), request_limits::admit))
        .layer(from_fn_with_state(rest.clone(), auth::admit_grpc));
    api.merge(grpc)
        .merge(health::routes())
        .merge(sso::routes())
        .merge(redfish::routes(&rest))
        .fallback(other_path)
        .layer(from_fn_with_state(rest.proxied.clone(), proxied::limit))
        .layer(from_fn_with_state(rest.clone(), observe::observe))
        .with_state(rest)
}

async fn wrong_method(request: Request) -> RestError {
    let message = format!(
        "{} is not possible here; GET {PREFIX}/openapi.json lists what is",
        request.method()
    );
    RestError::http(StatusCode::METHOD_NOT_ALLOWED, "method_not_allowed", message)
}

async fn other_path(request: Request) -> Response {
    if !request.uri().path().starts_with("/api/") {
        return web::file(&request);
    }
    let shown: String = request.uri().path().chars().take(80).collect();
    let message = format!("nothing is at {shown}; GET {PREFIX}/openapi.json lists what is");
    RestError::http(StatusCode::NOT_FOUND, "route_not_found", message).into_response()
}
