//! Calls the service `Controller` as `ctl` does: any controller, and again with the same request id if the outcome is unknown.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use drover_pki::{Identity, IdentityKind, controller_dns, dial};
use drover_proto::lineage::FORMATION_KEY;
use drover_proto::v1::DryRunRequest;
use drover_proto::{ApiError, Code, OPERATION_KEY};
use prost::Message;
use prost::bytes::Bytes;
use tokio::time::{sleep, timeout};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http;
use tonic::transport::Endpoint;
use tower::Service;

use crate::cluster::cluster;
use crate::identities::{ADMIN, TEAM_USER};
use crate::kernel::random;
use crate::server::Off;
use crate::timeline::{self, note};

/// Time limit of one attempt.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(300);
/// gRPC puts a flag and a length before each message.
const PREFIX_BYTES: usize = 5;

/// The Raft group that has answered last. The leader refuses a forwarded call that does not name its group.
static FORMATION: AtomicU64 = AtomicU64::new(0);

/// A request, already encoded.
pub struct Request {
    body: Bytes,
    caller: &'static str,
    /// The id of the team's token, if its user sends the request.
    token: Option<String>,
    /// The id of the operation that the request is a step of.
    operation: Option<String>,
    /// Hosts that must stay off until the answer has come.
    _off: Vec<Off>,
}

impl Request {
    /// A request of the administrator.
    pub fn new(message: impl Message) -> Self {
        Self::stream(&[message])
    }

    /// A request of several messages.
    pub fn stream(messages: &[impl Message]) -> Self {
        let mut body = Vec::new();
        for message in messages {
            body.push(0);
            body.extend(
                u32::try_from(message.encoded_len())
                    .unwrap_or(u32::MAX)
                    .to_be_bytes(),
            );
            body.extend(message.encode_to_vec());
        }
        Self {
            body: body.into(),
            caller: ADMIN,
            token: None,
            operation: None,
            _off: Vec::new(),
        }
    }

    /// The same, as a controller makes it for somebody without a certificate.
    pub fn by_controller(self) -> Self {
        Self { caller: "c1", ..self }
    }

    /// The same from the team's user, as a controller forwards it after checking the token. `None` changes nothing.
    pub fn with_token(self, token: Option<String>) -> Self {
        match token {
            Some(_) => Self {
                token,
                ..self.by_controller()
            },
            None => self,
        }
    }

    /// The request for the method `DryRun` that wraps this one for `method`.
    pub fn into_dry_run(self, method: &str) -> Self {
        let wrapped = Self::new(DryRunRequest {
            method: method.to_owned(),
            request: self.body[PREFIX_BYTES..].to_vec(),
        });
        Self {
            body: wrapped.body,
            ..self
        }
    }

    /// The same as a step of the operation `id`.
    pub fn within(self, id: &str) -> Self {
        Self {
            operation: Some(id.to_owned()),
            ..self
        }
    }

    /// The same, from somebody who has seen that these hosts are off.
    pub fn while_off(self, _off: Vec<Off>) -> Self {
        Self { _off, ..self }
    }
}

/// Whether the request may or may not have been carried out.
pub fn is_unknown(fault: &ApiError) -> bool {
    matches!(fault.code, Code::NoLeader | Code::HostUnreachable)
}

/// Calls `method` until the outcome is known, at most `attempts` times. Returns the encoded response.
pub async fn call(method: &str, request: &Request, attempts: u32) -> Result<Bytes, ApiError> {
    let mut outcome = attempt(method, request).await;
    for _ in 1..attempts {
        if !outcome.as_ref().is_err_and(is_unknown) {
            break;
        }
        sleep(RETRY_INTERVAL).await;
        outcome = attempt(method, request).await;
    }
    match &outcome {
        Ok(_) => timeline::accepted(method),
        Err(fault) if is_unknown(fault) => note!("user: the outcome of {method} is unknown"),
        Err(_) => {}
    }
    outcome
}

async fn attempt(method: &str, request: &Request) -> Result<Bytes, ApiError> {
    let unknown = |why: &dyn ToString| ApiError::new(Code::NoLeader, why.to_string());
    // Only the leader takes a forwarded call.
    let leader = cluster().leader().filter(|_| request.token.is_some());
    let addr = random::pick(&leader.map_or_else(|| cluster().controllers(), |(leader, _)| vec![leader]))
        .ok_or_else(|| unknown(&"no controller"))?
        .addr();
    let endpoint = Endpoint::from_shared(format!("http://{addr}")).map_err(|error| unknown(&error))?;
    let credentials = cluster().identities.of(request.caller);
    let mut link = credentials.link(&endpoint, &controller_dns(None), move || dial(addr.to_string()))?;
    let mut post = http::Request::post(format!("/drover.v1.Controller/{method}"));
    if let Some(token) = &request.token {
        let user = Identity {
            kind: IdentityKind::User,
            name: TEAM_USER.to_owned(),
            ..credentials.identity().clone()
        };
        post = post
            .header("drover-caller", user.to_string())
            .header("drover-token", token)
            .header(FORMATION_KEY, FORMATION.load(Ordering::Relaxed));
    }
    if let Some(id) = &request.operation {
        post = post.header(OPERATION_KEY, id);
    }
    let request = post
        .header("content-type", "application/grpc")
        .body(Body::new(axum::body::Body::from(request.body.clone())))
        .map_err(|error| unknown(&error))?;
    let answer = timeout(ATTEMPT_TIMEOUT, link.call(request))
        .await
        .map_err(|error| unknown(&error))?;
    let answer = answer.map_err(|status| unknown(&status.message()))?;
    let formation = answer.headers().get(FORMATION_KEY);
    if let Some(id) = formation.and_then(|id| id.to_str().ok()?.parse().ok()) {
        FORMATION.store(id, Ordering::Relaxed);
    }
    if let Some(status) = Status::from_header_map(answer.headers()) {
        return Err(ApiError::from(&status));
    }
    let body = axum::body::to_bytes(axum::body::Body::new(answer.into_body()), usize::MAX).await;
    let body = body.map_err(|error| unknown(&error))?;
    Ok(body.slice(PREFIX_BYTES.min(body.len())..))
}
