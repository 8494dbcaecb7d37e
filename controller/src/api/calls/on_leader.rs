//! Every controller accepts every request: the leader answers it, the others forward it to the leader.
//!
//! ```text
//!   caller ──> this controller ── leads ──> local handler
//!                    │  └─ does not ──> leader's same method, with the caller in its metadata
//!                    └─ nobody leads: wait for the election, at most ELECTION_WAIT, then no_leader
//! ```
//!
//! Requests may be sent twice: if a response is lost, the next leader gets the request again. Changes have a request id
//! and agents' reports an epoch, so the second one changes nothing.
//!
//! A forwarded call is never forwarded again: the first controller waits for a leader. Calls and responses of
//! controllers of another formation are refused.

use std::error::Error;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use drover_pki::{IdentityKind, controller_dns, transfer_time};
use drover_proto::codes::CODE_KEY;
use drover_proto::levels::Since;
use drover_proto::lineage::LINEAGE_KEY;
use drover_proto::text::Messages;
use drover_proto::unary::{Encoded, Payload};
use drover_proto::v1::{Command, CommandResponse, Role, SideEffect, command::Kind};
use drover_proto::{ApiError, BACKUP_MESSAGE_BYTES_MAX, Code};
use drover_state::State;
use drover_state::levels::{ACCESS, OPERATIONS, REVISION_LISTS, REVOCATIONS};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use prost::DecodeError;
use prost::bytes::Bytes;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::metadata::{AsciiMetadataValue, MetadataMap};
use tonic::{Code as GrpcCode, Extensions, Request, Response, Status};

use super::dry_run::DryRun;
use super::side_effects::Collector;
use crate::api::Shared;
use crate::api::auth::caller::{Caller, Service};
use crate::api::storage::trash_warning::shortage_warning;
use crate::consensus::Peer;
use crate::request_id;

/// How long a request waits for a leader: several elections.
const ELECTION_WAIT: Duration = Duration::from_secs(5);
/// Minimum interval between attempts with the same leader. A large cluster uses one millisecond per host, because its
/// agents' retries would otherwise slow down the election.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// How long the leader may take to begin its response, in addition to the requested wait. A large response may then take any
/// time to arrive: the connection fails if the leader dies or hangs.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(8);
/// Maximum size of a forwarded response, in bytes. The largest response is a backup.
const ANSWER_BYTES_MAX: usize = BACKUP_MESSAGE_BYTES_MAX;

/// A call that this controller handles as the leader.
#[derive(Clone)]
pub(crate) struct Call {
    pub(crate) api: Arc<Shared>,
    pub(crate) caller: Caller,
    /// The term in which this controller leads.
    pub(crate) term: u64,
    /// For a user's call: its method, and the role that the caller must still have when a command is applied.
    pub(crate) needs: Option<(&'static str, Role)>,
    /// For a user's change: the side effects of the commands that this call has proposed.
    pub(crate) side_effects: Option<Collector>,
}

impl Call {
    /// Proposes a command in the caller's name. In a dry run, only finds out its response.
    pub(crate) fn propose<'a>(
        &'a self,
        request_id: &'a str,
        kind: Kind,
    ) -> BoxFuture<'a, Result<CommandResponse, ApiError>> {
        // This future holds several commands. Boxing it keeps the future of every heartbeat small.
        Box::pin(self.propose_and_log(request_id, kind))
    }

    async fn propose_and_log(&self, request_id: &str, kind: Kind) -> Result<CommandResponse, ApiError> {
        // Only users' calls have a request ID for logging.
        let about = request_id::current().map(|_| drover_state::action_and_subject(&kind));
        let command = Command {
            authorization: self.authorization(&kind),
            ..self.command(request_id, Some(kind))?
        };
        if let Some(dry_run) = &self.caller.dry_run {
            return dry_run
                .apply(self, command)
                .await
                .inspect(|response| self.collect(response));
        }
        let response = drover_state::into_result(self.api.consensus.propose(command).await?)?;
        self.collect(&response);
        // This log line links the request ID to the identifiers that agents and VMMs use in their logs.
        if let Some((action, subject)) = about {
            tracing::info!(
                subject,
                epoch = response.vm.as_deref().map(drover_state::epoch_of),
                migration = response.migration.as_ref().map(|migration| migration.id.as_str()),
                request_id,
                "accepted {action}"
            );
        }
        Ok(response)
    }

    /// Keeps the side effects of a command for this call's response.
    pub(super) fn collect(&self, response: &CommandResponse) {
        self.add_side_effects(&response.side_effects);
        self.add_side_effects(shortage_warning(&self.api, response).as_slice());
    }

    /// Adds effects to the response of a user's change, if it succeeds.
    pub(crate) fn add_side_effects(&self, effects: &[SideEffect]) {
        if let Some(collector) = &self.side_effects {
            collector.add(effects);
        }
    }

    /// Builds a command on behalf of the caller.
    pub(crate) fn command(&self, request_id: &str, kind: Option<Kind>) -> Result<Command, ApiError> {
        let caller = &self.caller;
        let mut command = Command {
            now_ms: 0, // The leader sets the time when it proposes the command.
            request_id: request_id.to_owned(),
            caller: caller.audit_name(),
            kind,
            ..Command::default()
        };
        // A client may send back an object from the response to a change.
        command.visit_side_effects(&mut |effects| effects.clear());
        let level = self.api.consensus.read(State::feature_level);
        // Strip fields above the feature level from a newer agent's report; rejecting them would lose the whole report.
        if let (IdentityKind::Host, Some(report)) = (&caller.identity.kind, &mut command.kind) {
            report.fields_mut().strip_to(level);
        }
        if let Some(tags) = &caller.if_match {
            let needed = if tags.contains(',') {
                REVISION_LISTS
            } else {
                ACCESS
            };
            Since::new("If-Match", needed)
                .check(level)
                .map_err(|fault| fault.field(""))?;
        }
        if level >= ACCESS {
            command.from = caller.from.map(|from| from.to_string()).unwrap_or_default();
            command.token = caller.token.clone().unwrap_or_default();
            command.if_match = caller.if_match.clone().unwrap_or_default();
        }
        if let Some(id) = &caller.operation {
            if level < OPERATIONS {
                return Err(drover_state::operation_not_found(id).field("operation"));
            }
            command.operation.clone_from(id);
        }
        let needs_certificates = match command.kind {
            Some(Kind::RevokeCertificates(_)) => true,
            Some(Kind::RestoreCluster(_)) => level >= REVOCATIONS,
            _ => false,
        };
        if needs_certificates {
            command.in_use = self.api.consensus.member_certificates();
            command.in_use.extend(caller.certificate.as_deref().cloned());
        }
        Ok(command)
    }

    /// Ensures that later reads see everything that was committed before.
    pub(crate) fn linearize(&self) -> BoxFuture<'_, Result<(), ApiError>> {
        self.api.consensus.linearize().boxed()
    }

    /// Whether `is_needed` requires an agent's report to be logged. Confirms the leadership before returning false, because
    /// the agent never resends an acknowledged report.
    pub(crate) async fn needs_report(&self, is_needed: impl Fn(&State) -> bool) -> Result<bool, ApiError> {
        if self.api.consensus.read(&is_needed) {
            return Ok(true);
        }
        self.linearize().await?;
        Ok(self.api.consensus.read(is_needed))
    }

    /// Fails if this controller has lost the leadership since the call began. Long polls check this repeatedly.
    pub(crate) fn check_still_leading(&self) -> Result<(), ApiError> {
        if *self.api.consensus.leadership().borrow() == Some(self.term) {
            return Ok(());
        }
        Err(ApiError::new(
            Code::NoLeader,
            "this controller is not the leader any more; try again",
        ))
    }
}

/// The attempts to get one request to the leader. It has no type parameters, so it is compiled once and not for each method.
/// Its futures are boxed, because the compiler would otherwise prove again for each method that their content is `Send`.
struct Attempts<'a> {
    api: &'a Arc<Shared>,
    service: Service,
    path: &'static str,
    wait: Duration,
    caller: Caller,
    /// The lineage sent by the calling agent.
    lineage: Option<AsciiMetadataValue>,
    give_up: Instant,
    pause_max: Duration,
    leadership: watch::Receiver<Option<u64>>,
    leader_id: watch::Receiver<Option<u64>>,
}

enum Attempt {
    /// This controller leads.
    Here(Call),
    /// The leader, and its encoded response.
    Answered(Peer, Bytes),
    Failed(ApiError),
}

impl<'a> Attempts<'a> {
    fn new(
        api: &'a Arc<Shared>,
        service: Service,
        path: &'static str,
        head: Request<()>,
        wait: Duration,
    ) -> Result<Self, Status> {
        let caller = Caller::from_request(&head, &api.cluster, service)?;
        if caller.forwarded {
            api.consensus.formation().check_metadata(head.metadata())?;
        }
        Ok(Self {
            api,
            service,
            path,
            wait,
            caller,
            lineage: head.metadata().get(LINEAGE_KEY).cloned(),
            give_up: Instant::now() + ELECTION_WAIT,
            pause_max: ELECTION_WAIT,
            leadership: api.consensus.leadership(),
            leader_id: api.consensus.leader_id(),
        })
    }

    fn make<'b>(&'b mut self, encode: &'b (dyn Fn() -> Vec<u8> + Sync)) -> BoxFuture<'b, Attempt> {
        Box::pin(async move {
            let api = self.api;
            self.leader_id.mark_unchanged();
            let term = *self.leadership.borrow_and_update();
            let leader = api.consensus.leader();
            match (term, leader.filter(|leader| leader.id != api.consensus.me().id)) {
                (Some(term), _) => Attempt::Here(Call {
                    api: api.clone(),
                    caller: self.caller.clone(),
                    term,
                    needs: None,
                    side_effects: None,
                }),
                (None, Some(leader)) if !self.caller.forwarded => {
                    let metadata = match api.metadata(&self.caller, self.lineage.clone()) {
                        Ok(metadata) => metadata,
                        Err(fault) => return Attempt::Failed(fault),
                    };
                    let dry_run = self.caller.dry_run.as_ref();
                    let (path, message) = match dry_run {
                        Some(_) => DryRun::wrap(self.path, encode()),
                        None => (self.path, encode()),
                    };
                    let forwarded = api.forward(self.service, &leader, path, message, metadata, self.wait);
                    let answer = forwarded.boxed().await.and_then(|answer| match dry_run {
                        Some(dry_run) => dry_run
                            .receive(&answer)
                            .map_err(|error| unreadable(&leader, &error)),
                        None => Ok(answer),
                    });
                    match answer {
                        Ok(answer) => Attempt::Answered(leader, answer),
                        Err(fault) => Attempt::Failed(fault),
                    }
                }
                (None, leader) => Attempt::Failed(no_leader(leader.as_ref())),
            }
        })
    }

    /// Waits before the next attempt. Returns `fault` if the request must not be retried.
    fn pause_after(&mut self, fault: ApiError) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(async move {
            if fault.code != Code::NoLeader || self.caller.forwarded || Instant::now() >= self.give_up {
                return Err(fault);
            }
            let interval = Duration::from_millis(self.api.consensus.read(State::host_count) as u64);
            tokio::select! {
                () = sleep(interval.clamp(RETRY_INTERVAL, self.pause_max)) => {
                    self.pause_max = ELECTION_WAIT.min(self.pause_max * 2);
                }
                Ok(()) = self.leadership.changed() => {}
                // Give the new leader time to commit its first entry.
                Ok(()) = self.leader_id.changed() => {
                    self.pause_max = RETRY_INTERVAL * 2;
                    sleep(RETRY_INTERVAL).await;
                }
            }
            Ok(())
        })
    }
}

impl Shared {
    /// Answers `request` with `local` if this controller leads, otherwise forwards it to `path` on the leader. `wait`
    /// is the extra time that the request may take.
    pub(crate) async fn on_leader<Req, Resp, Local, Answer>(
        self: &Arc<Self>,
        service: Service,
        path: &'static str,
        request: Request<Req>,
        wait: Duration,
        local: Local,
    ) -> Result<Response<Resp>, Status>
    where
        Req: Payload + Clone,
        Resp: Payload,
        Local: Fn(Call, Req) -> Answer,
        Answer: Future<Output = Result<Resp, ApiError>>,
    {
        let (metadata, extensions, message) = request.into_parts();
        let head = Request::from_parts(metadata, extensions, ());
        let mut attempts = Attempts::new(self, service, path, head, wait)?;
        loop {
            let fault = match attempts.make(&|| message.to_wire()).await {
                Attempt::Here(call) => match local(call, message.clone()).await {
                    Ok(answer) => return Ok(Response::new(answer)),
                    Err(fault) => fault,
                },
                Attempt::Answered(leader, answer) => match Resp::from_wire(&answer) {
                    Ok(answer) => return Ok(Response::new(answer)),
                    Err(error) => unreadable(&leader, &error),
                },
                Attempt::Failed(fault) => fault,
            };
            if let Err(fault) = attempts.pause_after(fault).await {
                return Err(fault.into());
            }
        }
    }

    /// Builds the metadata of a forwarded call. `lineage` is the value sent by the calling agent.
    fn metadata(
        &self,
        caller: &Caller,
        lineage: Option<AsciiMetadataValue>,
    ) -> Result<MetadataMap, ApiError> {
        let mut metadata = caller.metadata()?;
        request_id::pass_on(&mut metadata);
        self.consensus.formation().name_in(&mut metadata);
        if let Some(lineage) = lineage {
            metadata.insert(LINEAGE_KEY, lineage);
        }
        Ok(metadata)
    }

    /// The leader's response; `no_leader` if there is none or the leader has changed. It takes and returns encoded
    /// messages, so that the gRPC client is compiled once and not for each call.
    async fn forward(
        &self,
        service: Service,
        leader: &Peer,
        path: &'static str,
        message: Vec<u8>,
        metadata: MetadataMap,
        wait: Duration,
    ) -> Result<Bytes, ApiError> {
        let dns_name = controller_dns(Some(&leader.name));
        let lost = |why: &str| {
            let message = format!(
                "the leader {} at {} did not answer: {why}",
                leader.name, leader.addr
            );
            ApiError::new(Code::NoLeader, message)
        };
        let channels = match service {
            Service::Fleet => &self.agent_channels,
            Service::Controller => &self.channels,
        };
        let channel = channels.to(&dns_name, &leader.addr)?;
        let limit = wait + FORWARD_TIMEOUT + transfer_time(message.len());
        let failed = |status: Status| match is_transport_error(&status) {
            true => lost(&transport_cause(&status)),
            false => refusal_by(leader, path, &status),
        };
        let call = async {
            let mut grpc = Grpc::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX);
            grpc.ready().await.map_err(|error| lost(&error.to_string()))?;
            let request = Request::from_parts(metadata, Extensions::default(), message);
            let ours = |metadata: &MetadataMap| {
                let checked = self.consensus.formation().check_metadata(metadata);
                checked.map_err(|fault| lost(&fault.message))
            };
            let head = grpc.server_streaming(request, PathAndQuery::from_static(path), Encoded);
            let head = timeout(limit, head).await.map_err(|_| lost("timeout"))?;
            match &head {
                Ok(answer) => ours(answer.metadata())?,
                Err(status) if is_transport_error(status) => {}
                Err(status) => ours(status.metadata())?,
            }
            head.map(Response::into_inner).map_err(failed)
        };
        let replaced = || lost("another controller leads now");
        let mut body = self.while_it_leads(leader, call).await.ok_or_else(replaced)??;
        let rest = async {
            let answer = body.message().await.map_err(failed)?;
            body.trailers().await.map_err(failed)?;
            answer.ok_or_else(|| lost("its response is empty"))
        };
        match service {
            // A started response stays valid if the leader changes. A large response can saturate a slow link and cause
            // an election, which would happen again on every retry.
            Service::Controller => rest.await,
            // Abort an agent's call on a leader change: a lease renewal cannot wait for a dead leader's connection to time out.
            Service::Fleet => self.while_it_leads(leader, rest).await.ok_or_else(replaced)?,
        }
    }

    /// The result of `work`; `None` if another controller takes over from `leader` first.
    async fn while_it_leads<T>(&self, leader: &Peer, work: impl Future<Output = T>) -> Option<T> {
        let mut leader_id = self.consensus.leader_id();
        // The watch channel may still hold the previous leader's ID.
        let moved = leader_id.wait_for(|_| self.consensus.leader().is_some_and(|now| now.id != leader.id));
        tokio::select! {
            result = work => Some(result),
            Ok(_) = moved => None,
        }
    }
}

/// The leader's refusal of a forwarded call. A leader of an older version may not know the method.
fn refusal_by(leader: &Peer, path: &str, status: &Status) -> ApiError {
    if status.code() != GrpcCode::Unimplemented {
        return ApiError::from(status);
    }
    let method = path.rsplit('/').next().unwrap_or(path);
    let message = format!("the leader {} is too old for {method}; upgrade it", leader.name);
    ApiError::new(Code::ProtocolVersion, message)
}

fn unreadable(leader: &Peer, error: &DecodeError) -> ApiError {
    let message = format!(
        "the response of the leader {} cannot be decoded: {error}",
        leader.name
    );
    ApiError::new(Code::Internal, message)
}

fn no_leader(known: Option<&Peer>) -> ApiError {
    let message = match known {
        Some(leader) => format!("this controller is not the leader; ask {}", leader.name),
        None => "no leader at the moment: a majority of the controllers may be down; try again".to_owned(),
    };
    ApiError::new(Code::NoLeader, message)
}

/// Why a connection failed. The message of the status names only the layer, such as "http2 error".
pub(crate) fn transport_cause(status: &Status) -> String {
    let innermost = std::iter::successors(status.source(), |&error| error.source()).last();
    innermost.map_or_else(|| status.message().to_owned(), ToString::to_string)
}

/// Whether the connection failed, rather than a handler: our handlers always send an error code.
pub(crate) fn is_transport_error(status: &Status) -> bool {
    status.metadata().get(CODE_KEY).is_none()
        && matches!(
            status.code(),
            GrpcCode::Unavailable
                | GrpcCode::DeadlineExceeded
                | GrpcCode::Cancelled
                | GrpcCode::Unknown
                | GrpcCode::Internal
        )
}
