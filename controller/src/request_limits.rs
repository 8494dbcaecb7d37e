//! Checks who may call which service, and limits incomplete requests.
//!
//! A request is read completely before its service sees it. So this first checks the caller's role, then limits the
//! memory and the time of each caller's incomplete requests. Controllers are not limited, because they forward requests
//! of all others and replicate the log.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use drover_pki::{IdentityKind, VerifiedPeer, VerifiedPeers, peer_identity, transfer_time};
use drover_proto::{ApiError, Code};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};
use tokio_stream::StreamExt;
use tonic::Status;
use tonic::metadata::MetadataMap;

use crate::api::{Caller, Service};
use crate::consensus::{Consensus, NOT_A_MEMBER, only_controllers};

/// Maximum number and total bytes of incomplete requests per caller. The largest request, a registration, is up to 4 MiB.
const MESSAGES_MAX: usize = 1024;
const BYTES_MAX: usize = 16 << 20;
/// Idle timeout for reading a request. The total timeout is this plus the request's [`transfer_time`].
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of bytes to discard from an oversized request. A client that is disconnected while sending would not
/// receive the error.
const DISCARDED_BYTES_MAX: usize = 4 << 20;
/// Streaming calls, whose messages are not buffered.
const STREAMING_CALLS: [&str; 3] = ["/ConnectPort", "/ConnectScreen", "/ImportImage"];

/// Incomplete requests by caller.
#[derive(Debug, Default)]
struct PendingMessages(Mutex<HashMap<String, CallerUsage>>);

#[derive(Clone, Copy, Debug, Default)]
struct CallerUsage {
    messages: usize,
    bytes: usize,
}

/// Accounts for one request in its caller's limits, from the first byte until the response.
struct PendingMessage<'a> {
    all: &'a PendingMessages,
    caller: String,
    /// The bytes of this request that count against the caller's limit.
    bytes: usize,
    is_complete: bool,
}

impl<'a> PendingMessage<'a> {
    fn begin(all: &'a PendingMessages, caller: String) -> Result<Self, Status> {
        let mut amounts = all.0.lock();
        let amount = amounts.entry(caller.clone()).or_default();
        if amount.messages >= MESSAGES_MAX {
            let message =
                format!("{caller} has {MESSAGES_MAX} incomplete requests; wait until some are complete");
            return Err(Status::resource_exhausted(message));
        }
        amount.messages += 1;
        Ok(Self {
            all,
            caller,
            bytes: 0,
            is_complete: false,
        })
    }

    fn add(&mut self, bytes: usize) -> Result<(), Status> {
        let mut amounts = self.all.0.lock();
        let amount = amounts.entry(self.caller.clone()).or_default();
        if amount.bytes + bytes > BYTES_MAX {
            let message = format!(
                "incomplete requests of {} exceed {BYTES_MAX} bytes; send fewer at the same time",
                self.caller
            );
            return Err(Status::resource_exhausted(message));
        }
        amount.bytes += bytes;
        self.bytes += bytes;
        Ok(())
    }

    /// Marks the request as fully received. Its bytes count against the limit until the response.
    fn complete(&mut self) {
        self.is_complete = true;
        if let Some(amount) = self.all.0.lock().get_mut(&self.caller) {
            amount.messages -= 1;
        }
    }
}

impl Drop for PendingMessage<'_> {
    fn drop(&mut self) {
        let mut amounts = self.all.0.lock();
        if let Some(amount) = amounts.get_mut(&self.caller) {
            amount.messages -= usize::from(!self.is_complete);
            amount.bytes -= self.bytes;
            if amount.messages == 0 && amount.bytes == 0 {
                amounts.remove(&self.caller);
            }
        }
    }
}

/// The limits of all callers. Cheap to clone.
#[derive(Clone)]
pub(crate) struct RequestLimits {
    cluster: Arc<str>,
    pending: Arc<PendingMessages>,
    peers: Arc<VerifiedPeers>,
    consensus: Consensus,
}

impl RequestLimits {
    pub(crate) fn new(cluster: &str, consensus: Consensus) -> Self {
        Self {
            cluster: Arc::from(cluster),
            pending: Arc::default(),
            peers: Arc::default(),
            consensus,
        }
    }

    /// Buffers a body of at most `bytes_max` bytes, within the limits of `caller`, then runs the next handler.
    pub(crate) async fn pass(
        &self,
        caller: String,
        bytes_max: usize,
        request: Request,
        next: Next,
    ) -> Result<Response, Status> {
        let mut message = PendingMessage::begin(&self.pending, caller)?;
        let (head, body) = request.into_parts();
        let body = read_message(&mut message, body, bytes_max).await?;
        Ok(next.run(Request::from_parts(head, body.into())).await)
    }

    /// Reads a body of at most `bytes_max` bytes, within the limits of `caller`.
    pub(crate) async fn read(&self, caller: String, bytes_max: usize, body: Body) -> Result<Bytes, Status> {
        read_message(
            &mut PendingMessage::begin(&self.pending, caller)?,
            body,
            bytes_max,
        )
        .await
    }

    /// Passes the request on while its body is still arriving. It counts as incomplete until its response begins.
    pub(crate) async fn pass_stream(
        &self,
        caller: String,
        request: Request,
        next: Next,
    ) -> Result<Response, Status> {
        let _message = PendingMessage::begin(&self.pending, caller)?;
        Ok(next.run(request).await)
    }

    /// Adapts a certificate rejection for a calling controller, so that it can retry or detect its own removal.
    fn refusal(&self, call: &tonic::Request<()>, fault: ApiError) -> ApiError {
        let peer = VerifiedPeer::of_request(call, &self.cluster).ok();
        let Some(peer) = peer.filter(|peer| peer.identity.kind == IdentityKind::Controller) else {
            return fault;
        };
        if Caller::is_forwarded(call.metadata()) {
            // `no_leader` makes the original caller retry at another controller.
            return ApiError::new(Code::NoLeader, fault.message);
        }
        let has_left = |state: &drover_state::State| {
            state.revocations().covering(&peer.certificate) == Some(&peer.certificate.owner)
        };
        match self.consensus.read(has_left) {
            true => fault.field(NOT_A_MEMBER),
            false => fault,
        }
    }

    /// Authorizes the call. For limited callers, returns their name and whether the call is unary. Adds the [`Caller`]
    /// to the request, so that its certificate is not parsed again.
    fn may_call(&self, request: &mut Request) -> Result<Option<(String, bool)>, Status> {
        let headers = MetadataMap::from_headers(std::mem::take(request.headers_mut()));
        let mut call = tonic::Request::from_parts(headers, std::mem::take(request.extensions_mut()), ());
        // Skip the certificate check for a caller that a token has already authenticated.
        if call.extensions().get::<Caller>().is_none() {
            let peer = self
                .consensus
                .read(|state| self.peers.admit(&call, &self.cluster, state.revocations()));
            let peer = peer.map_err(|fault| self.refusal(&call, fault))?;
            call.extensions_mut().insert(peer);
        }
        let path = request.uri().path();
        let is_one = !STREAMING_CALLS.iter().any(|call| path.ends_with(call));
        let caller = match path.split('/').nth(1).unwrap_or_default() {
            "drover.v1.Controller" => Some(Caller::from_request(&call, &self.cluster, Service::Controller)?),
            // Both services are for hosts and controllers.
            "drover.v1.Fleet" | "drover.v1.Witness" => {
                Some(Caller::from_request(&call, &self.cluster, Service::Fleet)?)
            }
            "drover.v1.Raft" => only_controllers(&peer_identity(&call, &self.cluster)?).map(|()| None)?,
            // No service check applies to unknown paths or to the metrics handler, which authorizes its own callers.
            _ => None,
        };
        let (headers, extensions, ()) = call.into_parts();
        (*request.headers_mut(), *request.extensions_mut()) = (headers.into_headers(), extensions);
        let Some(caller) = caller else { return Ok(None) };
        let is_held = caller.identity.kind != IdentityKind::Controller && !caller.forwarded;
        let held = is_held.then(|| (caller.audit_name(), is_one));
        request.extensions_mut().insert(caller);
        Ok(held)
    }
}

async fn read_message(
    message: &mut PendingMessage<'_>,
    body: Body,
    bytes_max: usize,
) -> Result<Bytes, Status> {
    let (mut data, mut length) = (Vec::new(), 0);
    let mut pieces = body.into_data_stream();
    let begun = Instant::now();
    let late = |_| {
        let seconds = begun.elapsed().as_secs();
        Status::deadline_exceeded(format!("the request was not complete after {seconds} s"))
    };
    while length <= bytes_max + DISCARDED_BYTES_MAX {
        let until = begun + MESSAGE_TIMEOUT + transfer_time(length.min(bytes_max));
        let until = until.min(Instant::now() + MESSAGE_TIMEOUT);
        let Some(piece) = timeout_at(until, pieces.next()).await.map_err(late)? else {
            break;
        };
        let piece = piece.map_err(|error| Status::cancelled(error.to_string()))?;
        length += piece.len();
        if length <= bytes_max {
            message.add(piece.len())?;
            data.extend_from_slice(&piece);
        }
    }
    if length > bytes_max {
        let message = format!("the request has more than {bytes_max} bytes, which is the most");
        return Err(Status::out_of_range(message));
    }
    message.complete();
    Ok(data.into())
}

/// Middleware: passes on complete requests of permitted callers. The services check the caller again.
pub(crate) async fn admit(State(door): State<RequestLimits>, mut request: Request, next: Next) -> Response {
    let is_scrape = request.uri().path().starts_with(crate::metrics::PATH);
    let answer = async {
        match door.may_call(&mut request)? {
            None => Ok(next.run(request).await),
            Some((caller, true)) => door.pass(caller, BYTES_MAX, request, next).await,
            Some((caller, false)) => door.pass_stream(caller, request, next).await,
        }
    };
    answer.await.unwrap_or_else(|status| match is_scrape {
        true => (StatusCode::FORBIDDEN, format!("{}\n", status.message())).into_response(),
        false => status.into_http(),
    })
}
