//! openraft's calls to the other members.
//!
//! openraft retries and has its own timeouts, so nothing is retried here. Each response is recorded, to show in the
//! cluster's status which peers are reachable.
//!
//! openraft gives up on an append after one heartbeat interval, which is too short for a slow disk or link. So an
//! append continues in a task, and openraft's retries wait for that task instead of sending the entries again.

use std::sync::Arc;
use std::time::{Duration, Instant};

use drover_pki::{Credentials, Link, transfer_time};
use drover_proto::ApiError;
use drover_proto::v1::{self, raft_client::RaftClient};
use openraft::error::{
    InstallSnapshotError, NetworkError, RPCError, RaftError, RemoteError, SnapshotMismatch, Unreachable,
};
use openraft::network::{Backoff, RPCOption};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse,
    VoteRequest, VoteResponse,
};
use openraft::{AnyError, RaftNetwork, RaftNetworkFactory, SnapshotSegmentId};
use prost::Message;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::{Code, Request, Response, Status};

use super::channels::Channels;
use super::contacts::PeerContacts;
use super::disk::waits_for_syncs;
use super::formation::{FORMATION_FIELD, Formation};
use super::state_machine::Shared;
use super::types::{Address, LogId, TypeConfig, Vote};
use super::wire::{self, MESSAGE_BYTES_MAX, WireError};

/// Chunk size of a snapshot.
pub(crate) const SNAPSHOT_PIECE_BYTES: u64 = 512 << 10;
/// Interval before openraft calls an unreachable peer again.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Time for a peer to write a snapshot to its disk, which it does before it answers the last chunk.
const SNAPSHOT_WRITE_TIME: Duration = Duration::from_secs(10);

/// Timeout of one chunk of a snapshot. It allows for a slow link, because openraft then sends the whole snapshot again.
pub(crate) fn snapshot_piece_timeout_ms() -> u64 {
    let transfer = transfer_time(usize::try_from(SNAPSHOT_PIECE_BYTES).unwrap_or(usize::MAX));
    u64::try_from((SNAPSHOT_WRITE_TIME + transfer).as_millis()).unwrap_or(u64::MAX)
}

/// Creates the clients for openraft.
pub(crate) struct Network {
    contacts: Arc<PeerContacts>,
    shared: Arc<Shared>,
    answer_timeout: Duration,
    // Connections shared by all clients, because each vote and confirmation creates a new client.
    channels: Channels,
    formation: Formation,
}

impl Network {
    pub(crate) fn new(
        credentials: Arc<Credentials>,
        answer_timeout: Duration,
        contacts: Arc<PeerContacts>,
        formation: Formation,
        shared: Arc<Shared>,
    ) -> Self {
        Self {
            shared,
            answer_timeout,
            contacts,
            formation,
            channels: Channels::new(credentials, answer_timeout).with_rare_pings(),
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = PeerClient;

    async fn new_client(&mut self, target: u64, node: &Address) -> PeerClient {
        let client = self.channels.to(target, node).map(|channel| {
            RaftClient::new(channel)
                .max_decoding_message_size(MESSAGE_BYTES_MAX)
                .max_encoding_message_size(MESSAGE_BYTES_MAX)
        });
        PeerClient {
            id: target,
            name: node.name.clone(),
            client,
            contacts: self.contacts.clone(),
            formation: self.formation.clone(),
            shared: self.shared.clone(),
            answer_timeout: self.answer_timeout,
            open_append: None,
        }
    }
}

/// The client of one peer for openraft.
pub(crate) struct PeerClient {
    id: u64,
    name: String,
    client: Result<RaftClient<Link>, String>,
    contacts: Arc<PeerContacts>,
    formation: Formation,
    shared: Arc<Shared>,
    answer_timeout: Duration,
    open_append: Option<OpenAppend>,
}

/// An `AppendEntries` call in flight.
struct OpenAppend {
    vote: Vote,
    prev: Option<LogId>,
    last: LogId,
    /// The task that makes the call. A `JoinSet` is used so that dropping it aborts the task.
    call: JoinSet<Result<Response<v1::AppendEntriesResponse>, Status>>,
}

impl OpenAppend {
    /// Whether `rpc` is a retry that starts with the entries of this in-flight append.
    fn is_retried_by(&self, rpc: &AppendEntriesRequest<TypeConfig>) -> bool {
        (self.vote, self.prev) == (rpc.vote, rpc.prev_log_id)
            && rpc.entries.iter().any(|entry| entry.log_id == self.last)
    }
}

type Rpc<T, E> = Result<T, RPCError<u64, Address, E>>;

async fn send(
    mut client: RaftClient<Link>,
    mut request: Request<v1::AppendEntriesRequest>,
    limit: Duration,
) -> Result<Response<v1::AppendEntriesResponse>, Status> {
    // Also apply an outer timeout, because the gRPC timeout does not cover connecting.
    request.set_timeout(limit);
    let answer = timeout(limit, client.append_entries(request)).await;
    answer.unwrap_or_else(|_| Err(Status::deadline_exceeded("the link or the disk is too slow")))
}

impl PeerClient {
    fn bounded<T>(&self, message: T, option: &RPCOption) -> Request<T> {
        let mut request = self.formation.call_to(self.id, message);
        request.set_timeout(option.hard_ttl());
        request
    }

    /// Adds the majority's digest and the leader's clocks and state age to `message`.
    fn with_reports(&self, message: v1::AppendEntriesRequest) -> Request<v1::AppendEntriesRequest> {
        let (shared, stamp) = (&self.shared, self.contacts.stamp(self.id));
        let message = v1::AppendEntriesRequest {
            digest: shared.digests.agreed(),
            clocks: Some(shared.time.report()),
            state_age: Some(
                shared
                    .freshness
                    .report(shared.applied_index(), stamp, Instant::now()),
            ),
            ..message
        };
        self.formation.call_to(self.id, message)
    }

    fn note_reports(&self, answer: &v1::AppendEntriesResponse) {
        self.contacts.note(self.id, answer);
        self.shared.digests.note_peer(self.id, answer.digest);
    }

    /// Sends an append without entries. Only these calls are fast enough for comparing clocks.
    async fn heartbeat(
        &self,
        message: v1::AppendEntriesRequest,
        limit: Duration,
    ) -> Rpc<v1::AppendEntriesResponse, RaftError<u64>> {
        let (client, sent) = (self.client()?, Instant::now());
        let answer = self.answered(send(client, self.with_reports(message), limit).await)?;
        self.shared.time.on_response(self.id, answer.clocks, sent);
        Ok(answer)
    }

    /// Asks the peer to confirm the leadership under `vote`; `None` if the peer does not. Otherwise returns whether the
    /// peer could replace a leader whose disk write has been pending for `stall`.
    pub(crate) async fn check_lead(&self, vote: Vote, stall: Option<Duration>) -> Option<bool> {
        let stalled_ms = stall.map_or(0, |stall| stall.as_millis().try_into().unwrap_or(u64::MAX));
        let message = v1::AppendEntriesRequest {
            vote: Some(wire::vote_to_proto(&vote)),
            lead_check: Some(v1::LeadCheck { stalled_ms }).filter(|_| !waits_for_syncs()),
            ..Default::default()
        };
        let answer = self.heartbeat(message, self.answer_timeout).await.ok()?;
        self.note_reports(&answer);
        match wire::append_response_from_proto(&answer) {
            Ok(AppendEntriesResponse::Success) => Some(stall.is_some() && !answer.cannot_take_over),
            // Record the new leader here, because openraft cannot while the disk hangs.
            Ok(AppendEntriesResponse::HigherVote(higher))
                if higher.committed && higher.leader_id.node_id != vote.leader_id.node_id =>
            {
                self.shared.vote.note(higher);
                None
            }
            _ => None,
        }
    }

    /// Sends `rpc`, or awaits the in-flight append if `rpc` is a retry. Also returns the id of the last entry sent.
    async fn append(
        &mut self,
        rpc: &AppendEntriesRequest<TypeConfig>,
        option: &RPCOption,
    ) -> Rpc<(v1::AppendEntriesResponse, Option<LogId>), RaftError<u64>> {
        let open = match &mut self.open_append {
            Some(open) if open.is_retried_by(rpc) => open,
            _ => {
                let message = wire::append_to_proto(rpc);
                let last = rpc.entries.last().map(|entry| entry.log_id);
                let Some(last) = last.filter(|_| !waits_for_syncs()) else {
                    return Ok((self.heartbeat(message, option.hard_ttl()).await?, last));
                };
                let limit = self.answer_timeout + transfer_time(message.encoded_len());
                let mut call = JoinSet::new();
                call.spawn(send(self.client()?, self.with_reports(message), limit));
                self.open_append.insert(OpenAppend {
                    vote: rpc.vote,
                    prev: rpc.prev_log_id,
                    last,
                    call,
                })
            }
        };
        let (last, ended) = (open.last, open.call.join_next().await);
        self.open_append = None;
        let answer = ended.and_then(Result::ok);
        let answer = answer.unwrap_or_else(|| Err(Status::cancelled("this controller is shutting down")));
        Ok((self.answered(answer)?, Some(last)))
    }

    fn client<E: std::error::Error>(&self) -> Rpc<RaftClient<Link>, E> {
        let invalid = |why: &String| RPCError::Unreachable(Unreachable::new(&AnyError::error(why)));
        self.client.as_ref().map_err(invalid).cloned()
    }

    fn answered<T, E: std::error::Error>(&self, answer: Result<Response<T>, Status>) -> Rpc<T, E> {
        let ours = |answer: Response<T>| -> Result<_, Status> {
            self.formation.check_metadata(answer.metadata())?;
            Ok(answer)
        };
        match answer.and_then(ours) {
            Ok(answer) => {
                self.contacts.answered(self.id);
                Ok(answer.into_inner())
            }
            Err(status) => Err(self.failed(&status)),
        }
    }

    fn failed<E: std::error::Error>(&self, status: &Status) -> RPCError<u64, Address, E> {
        if let Some(denied) = drover_pki::tls_fault(status) {
            tracing::warn!(peer = self.name, "{denied}");
        } else if ApiError::from(status).field == FORMATION_FIELD {
            tracing::warn!(peer = self.name, "{}", status.message());
        } else {
            tracing::debug!(peer = self.name, code = ?status.code(), "{}", status.message());
        }
        let error = AnyError::error(format!("{}: {}", self.name, status.message()));
        match status.code() {
            Code::Unavailable | Code::PermissionDenied => RPCError::Unreachable(Unreachable::new(&error)),
            _ => RPCError::Network(NetworkError::new(&error)),
        }
    }

    fn invalid_message<E: std::error::Error>(&self, error: &WireError) -> RPCError<u64, Address, E> {
        tracing::warn!(peer = self.name, "invalid response: {error}");
        RPCError::Network(NetworkError::new(error))
    }
}

impl RaftNetwork<TypeConfig> for PeerClient {
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Rpc<AppendEntriesResponse<u64>, RaftError<u64>> {
        let (answer, sent) = self.append(&rpc, &option).await?;
        self.note_reports(&answer);
        match wire::append_response_from_proto(&answer) {
            // Report partial success, because `rpc` has newer entries than the append that was actually sent.
            Ok(AppendEntriesResponse::Success) if sent != rpc.entries.last().map(|entry| entry.log_id) => {
                Ok(AppendEntriesResponse::PartialSuccess(sent))
            }
            answer => answer.map_err(|error| self.invalid_message(&error)),
        }
    }

    async fn install_snapshot(
        &mut self,
        rpc: InstallSnapshotRequest<TypeConfig>,
        option: RPCOption,
    ) -> Rpc<InstallSnapshotResponse<u64>, RaftError<u64, InstallSnapshotError>> {
        let (id, offset) = (rpc.meta.snapshot_id.clone(), rpc.offset);
        let request = self.bounded(wire::install_to_proto(rpc), &option);
        let answer = self.client()?.install_snapshot(request).await;
        let answer = self.answered(answer)?;
        if answer.mismatch {
            let mismatch = SnapshotMismatch {
                expect: SnapshotSegmentId {
                    id: answer.snapshot_id,
                    offset: answer.expected,
                },
                got: SnapshotSegmentId { id, offset },
            };
            return Err(RemoteError::new(self.id, RaftError::APIError(mismatch.into())).into());
        }
        let Some(vote) = answer.vote else {
            return Err(self.invalid_message(&WireError::Missing("vote")));
        };
        Ok(InstallSnapshotResponse {
            vote: wire::vote_from_proto(&vote),
        })
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<u64>,
        option: RPCOption,
    ) -> Rpc<VoteResponse<u64>, RaftError<u64>> {
        let request = self.bounded(wire::vote_request_to_proto(&rpc), &option);
        let answer = self.client()?.vote(request).await;
        wire::vote_response_from_proto(&self.answered(answer)?).map_err(|error| self.invalid_message(&error))
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(RETRY_INTERVAL))
    }
}
