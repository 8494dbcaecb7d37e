//! Single sign-on of browsers (docs/guides/single-sign-on.md); the protocol is in `drover_oidc`.
//!
//! ```text
//!   /sso/start ── cookie with the attempt ──> identity provider ── code ──> /sso/callback ── session's cookie ──> /
//! ```
//!
//! The browser stores the login state, so anonymous clients use no memory and any controller at the same URL can finish.

use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use axum::extract::State;
use axum::http::header::{CACHE_CONTROL, SET_COOKIE};
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::{AppendHeaders, IntoResponse, Redirect, Response};
use axum::routing::get;
use axum::{Extension, Json, Router};
use drover_http::trusting;
use drover_oidc::{CALLBACK_PATH, Config, OidcError, Person, Provider};
use drover_pki::neighbourhood;
use drover_proto::v1::{LogInRequest, RoleBinding, SingleSignOn};
use drover_state::access::{check_roles, without_implied};
use drover_views::requests::NewRole;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::access::open_session;
use super::auth::{cookie_in, host_in};
use super::{Peer, Rest};

const START_PATH: &str = "/sso/start";
const ATTEMPT_COOKIE: &str = "__Host-drover-sso";
/// Time that a user has to log in at the identity provider, in seconds.
const ATTEMPT_S: u32 = 600;
/// Number of slots for blocking calls to the provider, and the timeout for getting a slot. Each client address hashes to
/// one slot, so an abusive client delays few others.
const CALLS_MAX: usize = 32;
const QUEUE_TIMEOUT: Duration = Duration::from_secs(10);

/// The identity provider and the roles of its groups.
pub(super) struct Sso {
    provider: Provider,
    issuer: String,
    former_issuers: Vec<String>,
    roles: Vec<(String, RoleBinding)>,
    calls: [Arc<Semaphore>; CALLS_MAX],
    hasher: RandomState,
}

impl Sso {
    /// Checks the configuration. The provider is not contacted yet: it may be a VM of this cluster.
    pub(super) fn new(config: &Config<NewRole>) -> anyhow::Result<Self> {
        let mut roles = Vec::new();
        for (group, given) in &config.roles {
            let given: Vec<RoleBinding> = given.iter().cloned().map(RoleBinding::from).collect();
            let checked = check_roles(&format!("oidc.roles.{group}"), &given)?;
            roles.extend(checked.into_iter().map(|role| (group.clone(), role)));
        }
        Ok(Self {
            provider: Provider::new(config, trusting("oidc.ca", config.ca.as_deref())?)
                .context("single sign-on")?,
            issuer: config.issuer.clone(),
            former_issuers: config.former_issuers.clone(),
            roles,
            calls: std::array::from_fn(|_| Arc::new(Semaphore::new(1))),
            hasher: RandomState::new(),
        })
    }

    fn roles_of(&self, person: &Person) -> Vec<RoleBinding> {
        let given = self
            .roles
            .iter()
            .filter(|(group, _)| person.groups.contains(group));
        without_implied(given.map(|(_, role)| role.clone()).collect())
    }

    async fn ask<T: Send + 'static>(
        self: &Arc<Self>,
        from: IpAddr,
        ask: impl FnOnce(&Provider) -> Result<T, OidcError> + Send + 'static,
    ) -> Result<T, Refusal> {
        let busy = || {
            Refusal(
                StatusCode::SERVICE_UNAVAILABLE,
                "too many log-ins at once; try again".to_owned(),
            )
        };
        let queue = &self.calls[self.hasher.hash_one(neighbourhood(from)) as usize % CALLS_MAX];
        let permit = timeout(QUEUE_TIMEOUT, queue.clone().acquire_owned()).await;
        let (permit, sso) = (permit.map_err(|_| busy())?, self.clone());
        let asked = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            ask(&sso.provider)
        });
        asked.await.map_err(|_| busy())?.map_err(|error| {
            tracing::warn!(%from, "single sign-on: {:.500}", error.to_string());
            let status = match error {
                OidcError::Refused(_) => StatusCode::UNAUTHORIZED,
                OidcError::Config { .. } | OidcError::Provider(_) => StatusCode::BAD_GATEWAY,
            };
            Refusal(status, error.to_string())
        })
    }
}

/// An error response. It is plain text rather than HTML because parts of it come from the provider.
struct Refusal(StatusCode, String);

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        (self.0, format!("Single sign-on failed: {}\n", self.1)).into_response()
    }
}

pub(super) fn routes() -> Router<Rest> {
    Router::new()
        .route("/sso", get(is_enabled))
        .route(START_PATH, get(start))
        .route(CALLBACK_PATH, get(callback))
}

async fn is_enabled(State(rest): State<Rest>) -> Json<serde_json::Value> {
    Json(serde_json::json!({ "enabled": rest.sso.is_some() }))
}

fn configured(rest: &Rest) -> Result<&Arc<Sso>, Refusal> {
    let message = "this controller's configuration has no oidc; log in with a password";
    rest.sso
        .as_ref()
        .ok_or_else(|| Refusal(StatusCode::NOT_FOUND, message.to_owned()))
}

/// The login attempt's cookie. It is `SameSite=Lax` because the browser returns from the provider's site.
fn attempt_cookie(attempt: &str, valid_s: u32) -> String {
    format!("{ATTEMPT_COOKIE}={attempt}; Path=/; Max-Age={valid_s}; Secure; HttpOnly; SameSite=Lax")
}

async fn start(
    State(rest): State<Rest>,
    Extension(Peer(from)): Extension<Peer>,
    headers: HeaderMap,
    uri: Uri,
) -> Result<Response, Refusal> {
    let sso = configured(&rest)?;
    // Redirect to the callback's origin to set the cookie there. Do so only once, since a proxy may rewrite `Host`.
    let origin = sso.provider.own_origin();
    if host_in(&headers, &uri) != origin.strip_prefix("https://") && uri.query().is_none() {
        return Ok(Redirect::to(&format!("{origin}{START_PATH}?redirected")).into_response());
    }
    let (url, attempt) = sso.ask(from, Provider::begin).await?;
    let headers = [
        (SET_COOKIE, attempt_cookie(&attempt, ATTEMPT_S)),
        (CACHE_CONTROL, "no-store".to_owned()),
    ];
    Ok((headers, Redirect::to(&url)).into_response())
}

async fn callback(
    State(rest): State<Rest>,
    Extension(Peer(from)): Extension<Peer>,
    headers: HeaderMap,
    uri: Uri,
) -> Result<Response, Refusal> {
    let sso = configured(&rest)?;
    let attempt = cookie_in(&headers, ATTEMPT_COOKIE).unwrap_or_default().to_owned();
    let person = sso
        .ask(from, move |provider| {
            provider.finish(&attempt, uri.query().unwrap_or_default())
        })
        .await?;
    let request = LogInRequest {
        name: person.name.clone(),
        sso: Some(SingleSignOn {
            subject: rest.api.sso_subject(&sso.issuer, &sso.former_issuers, &person.id),
            roles: sso.roles_of(&person),
        }),
        ..LogInRequest::default()
    };
    let (session, _) = open_session(&rest, from, request).await.map_err(|error| {
        let (status, message) = error.into_parts();
        let message = format!("{message}. {}", person.received);
        tracing::warn!(%from, user = person.name, "single sign-on: {message}");
        Refusal(status, message)
    })?;
    let cookies = AppendHeaders([(SET_COOKIE, session), (SET_COOKIE, attempt_cookie("", 0))]);
    Ok((cookies, Redirect::to("/")).into_response())
}
