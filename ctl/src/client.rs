//! The cluster as seen from here: any controller will do, and a call goes on to the next one when one does not answer.
//!
//! ```text
//!             ┌─ answer ──────────────→ done            the controller is asked first next time
//! attempt at ─┼─ refusal with a code ─→ the user
//! controller  ├─ no_leader ───────────→ next one, again and again, for NO_LEADER_TIMEOUT
//!             └─ no answer ───────────→ next one; nobody at all answers for NO_ANSWER_TIMEOUT: unreachable
//! ```
//!
//! A controller that is only slow is still heard while the next ones are asked, for `LATE_ANSWER_TIMEOUT`. Time limits end when
//! an answer begins, so a large one may take any time to arrive.
//!
//! A command that runs for hours waits longer, see [`Client::wait_out_outages`].
//!
//! A mutating request keeps its `request_id` over all attempts, so that an attempt whose answer got lost counts once.
//! Console input has no such id, and a VM forgets the id of keystrokes when it reboots. For both, an attempt whose outcome
//! is unknown is not repeated.

mod channels;
pub mod joining;
mod reads;
pub mod streams;

use std::error::Error;
use std::fs::File;
use std::future::poll_fn;
use std::io::Read;
use std::pin::Pin;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use std::task::Poll;
use std::time::{Duration, Instant};

use drover_pki::{tls_fault, transfer_time};
use drover_proto::codes::CODE_KEY;
use drover_proto::levels::required_by;
use drover_proto::rpc::{self, Method, Rpc};
use drover_proto::unary::{Encoded, Payload, decode};
use drover_proto::{ApiError, BACKUP_MESSAGE_BYTES_MAX, Code, OPERATION_KEY, v1};
use futures_util::FutureExt;
use prost::bytes::Bytes;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Code as GrpcCode, Request, Response, Status, Streaming};

use self::channels::{channels, endpoint_port};
use crate::context::{Context, Identity};
use crate::failure::{CliError, Exit, Result};
use crate::output::Output;
use crate::{dry_run, side_effects, view};

/// A controller that does not answer a call by then counts as not answering; long polls get this on top.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Time limit of a call that waits for an agent and then for others: a check of a host, or a question to Ceph.
pub const CHECK_TIMEOUT: Duration = Duration::from_secs(25);
/// How long a cluster that answers may be without a leader: several elections.
const NO_LEADER_TIMEOUT: Duration = Duration::from_secs(20);
/// How long nobody at all may answer.
const NO_ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
/// How much longer a call waits for a controller that has accepted the connection, if no other one answers.
const LATE_ANSWER_TIMEOUT: Duration = Duration::from_secs(25);
/// Between two rounds over the controllers.
const ROUND_INTERVAL: Duration = Duration::from_millis(150);
/// The largest answer taken: lists of some ten thousand VMs.
const ANSWER_BYTES_MAX: usize = 32 << 20;
/// Deepest chain of error sources that is searched.
const SOURCES_MAX: usize = 16;

/// How long a call is tried.
#[derive(Clone, Copy, Debug)]
pub struct RetryPolicy {
    /// While controllers answer that nobody leads.
    pub no_leader: Duration,
    /// While nobody answers.
    pub no_answer: Duration,
    /// Whether an attempt is repeated that may have been carried out.
    pub repeats_unanswered: bool,
}

impl Default for RetryPolicy {
    fn default() -> Self {
        Self {
            no_leader: NO_LEADER_TIMEOUT,
            no_answer: NO_ANSWER_TIMEOUT,
            repeats_unanswered: true,
        }
    }
}

impl RetryPolicy {
    /// Every controller is tried once.
    pub const ONE_ROUND: Self = Self {
        no_leader: Duration::ZERO,
        no_answer: Duration::ZERO,
        repeats_unanswered: true,
    };
}

/// The connection to a controller.
type Service = InterceptedService<Channel, Metadata>;

/// One call to one controller. It is boxed so that the retry loop is not compiled for each method.
type Attempt<T> = Pin<Box<dyn Future<Output = std::result::Result<Response<T>, Status>>>>;

/// The unanswered attempts of a call: the index of the controller, the start, and the attempt.
struct Pending<T>(Vec<(usize, Instant, Attempt<T>)>);

impl<T> Pending<T> {
    fn has(&self, index: usize) -> bool {
        self.0.iter().any(|(asked, ..)| *asked == index)
    }

    /// Waits for the next attempt to end; forever if there is none.
    async fn next(&mut self) -> (usize, std::result::Result<Response<T>, Status>) {
        poll_fn(|context| {
            for at in 0..self.0.len() {
                if let Poll::Ready(answer) = self.0[at].2.as_mut().poll(context) {
                    return Poll::Ready((self.0.remove(at).0, answer));
                }
            }
            Poll::Pending
        })
        .await
    }
}

/// Adds the token and the ID of the operation to every call, if there are any.
#[derive(Clone)]
struct Metadata {
    bearer: Option<MetadataValue<Ascii>>,
    operation: Option<MetadataValue<Ascii>>,
}

impl Interceptor for Metadata {
    fn call(&mut self, mut request: Request<()>) -> std::result::Result<Request<()>, Status> {
        if let Some(token) = &self.bearer {
            request.metadata_mut().insert("authorization", token.clone());
        }
        if let Some(id) = &self.operation {
            request.metadata_mut().insert(OPERATION_KEY, id.clone());
        }
        Ok(request)
    }
}

#[derive(Clone)]
struct Peer {
    addr: String,
    channel: Channel,
}

/// How a call to one controller failed.
#[derive(Debug, PartialEq, Eq)]
enum CallError {
    /// It answered, and another controller would say the same.
    Refused(ApiError),
    /// It answered that nobody leads.
    NoLeader(ApiError),
    /// It was not reached: nothing was done.
    NotReached(String),
    /// No answer: what was asked may have been done.
    Unanswered(String),
}

/// What a command does that outlives an outage of all controllers: it says so on `out`, and waits for up to `limit`.
#[derive(Clone, Copy)]
struct Outage {
    limit: Duration,
    out: Output,
}

/// A client of the cluster.
pub struct Client {
    peers: Vec<Peer>,
    metadata: Metadata,
    preferred: AtomicUsize,
    /// The feature level that [`Client::check_level`] last read.
    known_level: AtomicU32,
    outage: Option<Outage>,
}

impl Client {
    /// A client for `context`. Connects when first used.
    pub fn new(context: &Context) -> Result<Self> {
        let channels = channels(context)?;
        let bearer = match &context.identity {
            Identity::Certificate { .. } | Identity::Newcomer(_) => None,
            Identity::Token { token, .. } => {
                let mut value = MetadataValue::try_from(format!("Bearer {}", token.text()))
                    .map_err(|_| CliError::new(Exit::Usage, "context", "the token has invalid characters"))?;
                value.set_sensitive(true);
                Some(value)
            }
        };
        let peer = |(addr, channel): (&String, Channel)| {
            let addr = match endpoint_port(addr) {
                Some(_) => addr.clone(),
                None => format!("{addr}, port 443 because the context names none"),
            };
            Peer { addr, channel }
        };
        Ok(Self {
            peers: context.controllers.iter().zip(channels).map(peer).collect(),
            metadata: Metadata {
                bearer,
                operation: None,
            },
            preferred: AtomicUsize::new(0),
            known_level: AtomicU32::new(0),
            outage: None,
        })
    }

    /// A client with the same connections, whose calls belong to operation `id`.
    pub fn within_operation(&self, id: &str) -> Result<Self> {
        let invalid = |_| {
            CliError::with_code(
                Exit::Failed,
                Code::Internal,
                format!("invalid operation ID {id:?}"),
            )
        };
        Ok(Self {
            peers: self.peers.clone(),
            metadata: Metadata {
                bearer: self.metadata.bearer.clone(),
                operation: Some(MetadataValue::try_from(id).map_err(invalid)?),
            },
            preferred: AtomicUsize::new(self.preferred.load(Ordering::Relaxed)),
            known_level: AtomicU32::new(0),
            outage: self.outage,
        })
    }

    fn service(&self, peer: &Peer) -> Service {
        InterceptedService::new(peer.channel.clone(), self.metadata.clone())
    }

    /// From here on a call waits up to `limit` for a cluster that has no leader or does not answer, and says so on `out`.
    pub fn wait_out_outages(&mut self, limit: Duration, out: Output) {
        self.outage = Some(Outage { limit, out });
    }

    /// Calls a method. The `request_id` of a change is filled in here, and its side effects are printed.
    /// With `--dry-run`, a change that would be accepted ends the process instead of returning.
    pub fn ask<R: Rpc>(&self, request: R::Request) -> impl Future<Output = Result<R::Response>> {
        self.ask_with::<R>(request, RetryPolicy::default(), CALL_TIMEOUT)
    }

    /// [`Client::ask`] with a retry policy and a time limit for each attempt. A long poll gets its wait on top.
    pub async fn ask_with<R: Rpc>(
        &self,
        mut request: R::Request,
        policy: RetryPolicy,
        timeout: Duration,
    ) -> Result<R::Response> {
        if let Some(id) = R::request_id(&mut request) {
            *id = request_id()?;
        }
        let timeout = timeout + Duration::from_millis(u64::from(R::wait_ms(&request)));
        self.check_level(required_by(&request)).await?;
        if let Some(out) = dry_run::output().filter(|_| R::METHOD.is_change) {
            let asked = self.ask_dry(R::METHOD, request.to_wire(), timeout);
            let mut report = asked.boxed_local().await?;
            let bytes = std::mem::take(&mut report.response);
            let mut response: R::Response =
                decode(bytes.into()).map_err(|status| streams::broken(&status))?;
            let effects = R::side_effects(&mut response).cloned().unwrap_or_default();
            view::dry_run::print(out, &response, effects, report)?;
            // The rest of the command would wait for the change, or report it.
            std::process::exit(Exit::Ok as i32);
        }
        let answer = self.ask_encoded(R::METHOD, request.to_wire(), policy, timeout);
        let mut response: R::Response =
            decode(answer.boxed_local().await?).map_err(|status| streams::broken(&status))?;
        if let Some(effects) = R::side_effects(&mut response) {
            side_effects::report(effects);
        }
        Ok(response)
    }

    /// Sends a change as the method `DryRun`, which an older controller refuses.
    async fn ask_dry(
        &self,
        method: Method,
        request: Vec<u8>,
        timeout: Duration,
    ) -> Result<v1::DryRunResponse> {
        let method = method.name.to_owned();
        let request = v1::DryRunRequest { method, request }.to_wire();
        let answer = self.ask_encoded(rpc::DryRun::METHOD, request, RetryPolicy::default(), timeout);
        decode(answer.await?).map_err(|status| streams::broken(&status))
    }

    /// The part of [`Client::ask_with`] that is compiled once for all methods.
    async fn ask_encoded(
        &self,
        method: Method,
        request: Vec<u8>,
        policy: RetryPolicy,
        timeout: Duration,
    ) -> Result<Bytes> {
        let timeout = timeout + transfer_time(request.len());
        let ask = |service: Service| unary(service, method, request.clone());
        let mut repetitions = if policy.repeats_unanswered {
            self.peers.len()
        } else {
            0
        };
        loop {
            match read_answer(self.call(policy, timeout, &ask).await?).await {
                Ok(answer) => return Ok(answer),
                Err(status) if repetitions > 0 && status.source().is_some() => repetitions -= 1,
                Err(status) => return Err(streams::broken(&status)),
            }
        }
    }

    /// Asks the controllers in turn until one has an answer.
    async fn call<T>(
        &self,
        policy: RetryPolicy,
        timeout: Duration,
        ask: &dyn Fn(Service) -> Attempt<T>,
    ) -> Result<T> {
        let begun = Instant::now();
        let mut is_noted = false;
        let mut pending = Pending(Vec::new());
        let late_timeout = match policy.no_answer.is_zero() {
            true => timeout,
            false => timeout + LATE_ANSWER_TIMEOUT,
        };
        let timeout = if policy.repeats_unanswered {
            timeout
        } else {
            late_timeout
        };
        loop {
            let mut no_leader = None;
            let mut misses = Vec::new();
            for turn in 0..self.peers.len() {
                match self.attempt(turn, timeout, ask, &mut pending).await {
                    Ok(answer) => return Ok(answer),
                    Err((_, CallError::Refused(fault))) => return Err(fault.into()),
                    Err((_, CallError::NoLeader(fault))) => no_leader = Some(fault),
                    Err((addr, CallError::Unanswered(why))) if !policy.repeats_unanswered => {
                        let message = format!("{addr} has not answered ({why})");
                        return Err(ApiError::new(Code::NoLeader, message).into());
                    }
                    Err((addr, CallError::NotReached(why) | CallError::Unanswered(why))) => {
                        misses.push(format!("{addr}: {why}"));
                    }
                }
            }
            let (usual, failure) = match no_leader {
                Some(fault) => (policy.no_leader, CliError::from(fault)),
                None if pending.0.is_empty() => (policy.no_answer, unreachable(&misses)),
                None => (late_timeout, unreachable(&misses)),
            };
            pending.0.retain(|(_, since, _)| since.elapsed() < late_timeout);
            let elapsed = begun.elapsed();
            if elapsed >= usual {
                let outage = self.outage.as_ref().filter(|outage| elapsed < outage.limit);
                let Some(Outage { out, .. }) = outage else {
                    return Err(failure);
                };
                if !std::mem::replace(&mut is_noted, true) {
                    out.note(&format!("{}; waiting for the controllers", failure.message));
                }
            }
            tokio::time::sleep(ROUND_INTERVAL).await;
        }
    }

    /// One attempt, at the controller `turn` places after the preferred one, unless it has one pending. A late answer to an
    /// earlier attempt counts as well.
    async fn attempt<T>(
        &self,
        turn: usize,
        timeout: Duration,
        ask: &dyn Fn(Service) -> Attempt<T>,
        pending: &mut Pending<T>,
    ) -> std::result::Result<T, (&str, CallError)> {
        let index = (self.preferred.load(Ordering::Relaxed) + turn) % self.peers.len();
        let peer = &self.peers[index];
        let mut until = tokio::time::Instant::now();
        if !pending.has(index) {
            pending.0.push((index, Instant::now(), ask(self.service(peer))));
            until += timeout;
        }
        while let Ok((from, answer)) = tokio::time::timeout_at(until, pending.next()).await {
            let addr = &self.peers[from].addr;
            match answer.map_err(|status| classify(addr, &status)) {
                Ok(answer) => {
                    self.preferred.store(from, Ordering::Relaxed);
                    return Ok(answer.into_inner());
                }
                Err(CallError::NotReached(_) | CallError::Unanswered(_)) if from != index => {}
                Err(error) => return Err((addr, error)),
            }
        }
        let why = format!("no answer within {} s", timeout.as_secs());
        Err((&peer.addr, CallError::Unanswered(why)))
    }

    /// Offers console input; `Ok(None)` when it is unknown whether it arrived. Tried once.
    pub async fn write_console(&self, vm: &str, data: &[u8], write_id: u64) -> Result<Option<u32>> {
        let request = v1::WriteConsoleRequest {
            vm: vm.to_owned(),
            data: data.to_vec(),
            epoch: 0,
            write_id,
        };
        let ask = |service: Service| unary(service, rpc::WriteConsole::METHOD, request.to_wire());
        let mut last = ApiError::new(Code::NoLeader, "no controller answers");
        for turn in 0..self.peers.len() {
            match self
                .attempt(turn, CALL_TIMEOUT, &ask, &mut Pending(Vec::new()))
                .await
            {
                Ok(answer) => {
                    let answer = read_answer(answer)
                        .await
                        .and_then(decode::<v1::WriteConsoleResponse>);
                    return Ok(answer.ok().map(|answer| answer.accepted));
                }
                Err((_, CallError::Refused(fault))) => return Err(fault.into()),
                Err((_, CallError::NoLeader(fault))) => last = fault,
                Err((_, CallError::NotReached(why))) => last.message = why,
                Err((_, CallError::Unanswered(_))) => return Ok(None),
            }
        }
        Err(last.into())
    }
}

/// Makes a call, up to the beginning of its answer.
fn unary(service: Service, method: Method, request: Vec<u8>) -> Attempt<Streaming<Bytes>> {
    Box::pin(async move {
        let mut grpc = ready(service, method).await?;
        let path = PathAndQuery::from_static(method.path);
        grpc.server_streaming(Request::new(request), path, Encoded).await
    })
}

/// Reads the rest of an answer.
async fn read_answer(mut body: Streaming<Bytes>) -> std::result::Result<Bytes, Status> {
    let answer = body.message().await?;
    body.trailers().await?;
    answer.ok_or_else(|| Status::unknown("the answer is empty"))
}

/// A connection that can take a call of `method`.
async fn ready(service: Service, method: Method) -> std::result::Result<Grpc<Service>, Status> {
    let bytes_max = match method == rpc::GetBackup::METHOD {
        true => BACKUP_MESSAGE_BYTES_MAX,
        false => ANSWER_BYTES_MAX,
    };
    let mut grpc = Grpc::new(service).max_decoding_message_size(bytes_max);
    let readiness = grpc.ready().await;
    readiness.map_err(|error| Status::unknown(format!("the connection is not ready: {error}")))?;
    Ok(grpc)
}

/// What an attempt's status means for the next one.
fn classify(addr: &str, status: &Status) -> CallError {
    if let Some(mut fault) = tls_fault(status) {
        fault.message = format!("{addr}: {}", fault.message);
        return CallError::Refused(fault);
    }
    if status.metadata().contains_key(CODE_KEY) {
        let fault = ApiError::from(status);
        return if matches!(fault.code, Code::NoLeader | Code::Overloaded) {
            CallError::NoLeader(fault)
        } else {
            CallError::Refused(fault)
        };
    }
    let transport = status.source().is_some();
    match status.code() {
        GrpcCode::Unavailable if is_refused(status) => CallError::NotReached(root_cause(status)),
        GrpcCode::Unavailable | GrpcCode::Unknown | GrpcCode::Cancelled | GrpcCode::DeadlineExceeded => {
            CallError::Unanswered(root_cause(status))
        }
        GrpcCode::Internal if transport => CallError::Unanswered(root_cause(status)),
        GrpcCode::Unimplemented => {
            let message = format!(
                "the controller at {addr} is too old for this request; upgrade it, first to release 0.3.0 if it is older than that"
            );
            CallError::Refused(ApiError::new(Code::ProtocolVersion, message))
        }
        _ => CallError::Refused(ApiError::from(status)),
    }
}

/// The errors that led to `error`, itself first.
fn chain<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |&error| error.source()).take(SOURCES_MAX)
}

/// Whether the connection was refused or did not come about: nothing was sent.
fn is_refused(error: &(dyn Error + 'static)) -> bool {
    use std::io::ErrorKind::{ConnectionRefused, HostUnreachable, NetworkUnreachable, TimedOut};
    chain(error)
        .filter_map(|error| error.downcast_ref::<std::io::Error>())
        .any(|error| {
            matches!(
                error.kind(),
                ConnectionRefused | HostUnreachable | NetworkUnreachable | TimedOut
            )
        })
}

/// The innermost message of `error`, which names the cause rather than the layer.
fn root_cause(error: &(dyn Error + 'static)) -> String {
    let root = chain(error).last().unwrap_or(error);
    match root.downcast_ref::<Status>() {
        Some(status) => status.message().to_owned(),
        None => root.to_string(),
    }
}

fn unreachable(misses: &[String]) -> CliError {
    CliError::with_code(
        Exit::Unreachable,
        Code::NoLeader,
        format!(
            "no controller answers ({}); check that the cluster runs and that the context is the right one",
            misses.join("; ")
        ),
    )
}

/// A fresh request id: 128 random bits.
pub fn request_id() -> Result<String> {
    Ok(format!("{:032x}", u128::from_be_bytes(random_bytes()?)))
}

/// Random bytes from the kernel.
pub fn random_bytes<const N: usize>() -> Result<[u8; N]> {
    let mut bytes = [0_u8; N];
    File::open("/dev/urandom")
        .and_then(|mut file| file.read_exact(&mut bytes))
        .map_err(|error| CliError::io("cannot read /dev/urandom", &error))?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_controllers_address_names_its_port_or_has_none() {
        assert_eq!(endpoint_port("10.0.0.1:7001"), Some(7001));
        assert_eq!(endpoint_port("[fd00::1]:7001"), Some(7001));
        assert_eq!(
            [endpoint_port("10.0.0.1"), endpoint_port("[fd00::1]")],
            [None, None]
        );
    }

    #[test]
    fn a_refusal_goes_to_the_user_and_no_leader_to_the_next_controller() {
        let refusal = ApiError::new(Code::VmNotFound, "no VM is named \"vm9\"").field("name");
        assert_eq!(
            classify("a:1", &refusal.clone().into()),
            CallError::Refused(refusal)
        );
        let no_leader = ApiError::new(Code::NoLeader, "no leader is known");
        assert_eq!(
            classify("a:1", &no_leader.clone().into()),
            CallError::NoLeader(no_leader)
        );
    }

    #[test]
    fn a_transport_that_breaks_leaves_the_outcome_open_unless_nothing_was_sent() {
        let broken = Status::from_error(Box::new(std::io::Error::from(
            std::io::ErrorKind::ConnectionReset,
        )));
        assert!(
            matches!(classify("a:1", &broken), CallError::Unanswered(_)),
            "{broken:?}"
        );
        let mut refused = Status::unavailable("error trying to connect");
        refused.set_source(std::sync::Arc::new(std::io::Error::from(
            std::io::ErrorKind::ConnectionRefused,
        )));
        assert!(
            matches!(classify("a:1", &refused), CallError::NotReached(_)),
            "{refused:?}"
        );
        assert!(matches!(
            classify("a:1", &Status::unimplemented("no such call")),
            CallError::Refused(fault) if fault.code == Code::ProtocolVersion
        ));
    }

    #[test]
    fn request_ids_are_128_bits_and_differ() {
        let (one, two) = (request_id().unwrap(), request_id().unwrap());
        assert_eq!(one.len(), 32);
        assert_ne!(one, two);
    }
}
