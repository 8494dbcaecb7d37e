//! The `Raft` service for the other members of this cluster.

use std::sync::Arc;
use std::time::{Duration, Instant};

use drover_pki::{Identity, IdentityKind, peer_identity};
use drover_proto::v1::raft_server::{Raft as RaftRpc, RaftServer};
use drover_proto::{ApiError, Code, v1};
use drover_storage::SNAPSHOT_BYTES_MAX;
use openraft::error::{InstallSnapshotError, RaftError};
use openraft::raft::{AppendEntriesResponse, VoteRequest, VoteResponse};
use tonic::{Request, Response, Status};

use super::disk::waits_for_syncs;
use super::formation::target_of;
use super::log::last_log_id;
use super::wire::{self, MESSAGE_BYTES_MAX, NOT_A_MEMBER, WireError};
use super::{Consensus, Inner};

/// Answers calls of other members.
pub struct RaftService(Arc<Inner>);

impl Consensus {
    /// The `Raft` service for other members.
    pub fn raft_service(&self) -> RaftServer<RaftService> {
        RaftServer::new(RaftService(self.inner.clone()))
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX)
    }
}

impl RaftService {
    /// Whether `caller` is an initial member, which may call before there is a membership.
    fn is_initial(&self, caller: &Identity) -> bool {
        self.0.members.iter().any(|member| member.name == caller.name)
    }

    /// Returns the caller's identity after checking that it is a controller and that the call is for this member.
    fn caller<T>(&self, request: &Request<T>) -> Result<Identity, Status> {
        let caller = peer_identity(request, &self.0.cluster_id)?;
        only_controllers(&caller)?;
        let (target, _) = target_of(request);
        let me = self.0.raft.metrics().borrow().id;
        if target.is_none_or(|target| target == me.to_string()) {
            return Ok(caller);
        }
        let why = format!("this is controller {me}, but the call is for {target:?}");
        Err(ApiError::new(Code::Denied, why).into())
    }

    /// Records a peer's call if this member does not participate in Raft yet.
    fn on_cluster_call(&self) {
        if !self.0.newcomer.takes_part() {
            self.0.newcomer.on_cluster_call();
        }
    }

    /// Rejects calls until this member participates in Raft.
    fn takes_part(&self) -> Result<(), Status> {
        if self.0.newcomer.takes_part() {
            return Ok(());
        }
        let why =
            "this controller's data folder is empty, and it does not know yet whether the others' are, too";
        Err(ApiError::new(Code::NoLeader, why).into())
    }

    /// Rejects calls from another Raft group, and all calls until this member participates in Raft.
    fn check_formation<T>(&self, request: &Request<T>) -> Result<(), Status> {
        self.takes_part()?;
        Ok(self.0.newcomer.check_formation(target_of(request).1)?)
    }

    /// Validates a vote request. The candidate must be a known member or have a longer log, as it may have joined in the
    /// meantime.
    fn candidate(&self, request: &Request<v1::VoteRequest>) -> Result<VoteRequest<u64>, Status> {
        let caller = self.caller(request)?;
        let asked =
            wire::vote_request_from_proto(request.get_ref()).map_err(|error| invalid_message(&error))?;
        let metrics = self.0.raft.metrics().borrow().clone();
        let membership = metrics.membership_config.membership();
        let is_known = match membership.nodes().next() {
            Some(_) => {
                let node = membership.get_node(&asked.vote.leader_id.node_id);
                node.is_some_and(|node| node.name == caller.name)
            }
            None => self.is_initial(&caller),
        };
        if !is_known && asked.last_log_id.map(|last| last.index) <= metrics.last_log_index {
            let why = format!("{caller} is not a member of this cluster's Raft group");
            return Err(ApiError::new(Code::Denied, why).field(NOT_A_MEMBER).into());
        }
        self.on_cluster_call();
        self.check_formation(request)?;
        Ok(asked)
    }

    /// Authorizes a leader's call. An unknown leader is accepted, because a majority may have elected a newly joined member.
    fn admit_leader<T>(&self, request: &Request<T>) -> Result<(), Status> {
        self.caller(request)?;
        self.on_cluster_call();
        self.check_formation(request)
    }
}

/// Refuses callers that are not controllers.
pub(crate) fn only_controllers(caller: &Identity) -> Result<(), Status> {
    if caller.kind == IdentityKind::Controller {
        return Ok(());
    }
    let why = format!("{caller} is not a controller; only controllers may call the Raft service");
    Err(ApiError::new(Code::Denied, why).into())
}

fn invalid_message(error: &WireError) -> Status {
    ApiError::new(Code::InvalidArgument, format!("invalid message: {error}")).into()
}

fn stopped(error: impl std::fmt::Display) -> Status {
    ApiError::new(Code::NoLeader, format!("this member's Raft has stopped: {error}")).into()
}

#[tonic::async_trait]
impl RaftRpc for RaftService {
    async fn append_entries(
        &self,
        request: Request<v1::AppendEntriesRequest>,
    ) -> Result<Response<v1::AppendEntriesResponse>, Status> {
        self.admit_leader(&request)?;
        let mut request = request.into_inner();
        let agreed = request.digest.take();
        let shared = &self.0.shared;
        let (clocks, lead_check, age) = (request.clocks, request.lead_check, request.state_age);
        let request = wire::append_from_proto(request).map_err(|error| {
            if matches!(error, WireError::Newer(_)) {
                let fault = ApiError::new(Code::ProtocolVersion, error.to_string());
                self.0.fatal_error.raise(fault);
            }
            invalid_message(&error)
        })?;
        let (vote, highest) = (request.vote, shared.vote.note(request.vote));
        if vote == highest {
            // Record the message on arrival, so that a slow local disk does not make the leader appear lost.
            if !waits_for_syncs() || shared.disk.pending_for().is_none() {
                self.0.election.on_leader_message(Instant::now());
            }
            shared.digests.check(agreed);
            shared.time.on_message(clocks);
            let commit = request.leader_commit.map(|commit| commit.index);
            shared
                .freshness
                .on_message(age, commit, shared.applied_index(), Instant::now());
        }
        let answer = match lead_check {
            Some(_) if vote == highest => AppendEntriesResponse::Success,
            Some(_) => AppendEntriesResponse::HigherVote(highest),
            None => {
                // Wait here, where a timeout cancels the call, rather than in openraft's unbounded queue.
                shared.disk.idle().await;
                self.0.raft.append_entries(request).await.map_err(stopped)?
            }
        };
        let stall = Duration::from_millis(lead_check.unwrap_or_default().stalled_ms);
        if !stall.is_zero() {
            shared.disk.probe_wanted.notify_one();
        }
        let space = self.0.own_disk_space().unwrap_or_default();
        Ok(Response::new(v1::AppendEntriesResponse {
            disk_size_bytes: space.size_bytes,
            disk_free_bytes: space.free_bytes,
            stamp: shared.freshness.stamp(Instant::now()),
            disk_hangs: shared.disk.hangs(),
            cannot_take_over: !stall.is_zero() && !shared.disk.outpaces(stall),
            digest: shared.digests.mine(),
            clocks: Some(shared.time.report()),
            certificate: Some(Arc::unwrap_or_clone(self.0.credentials.certificate())),
            certificate_until_s: self.0.credentials.valid_until().own_s,
            ..wire::append_response_to_proto(&answer)
        }))
    }

    async fn pre_vote(
        &self,
        request: Request<v1::VoteRequest>,
    ) -> Result<Response<v1::VoteResponse>, Status> {
        let request = self.candidate(&request)?;
        if self.0.shared.disk.hangs() {
            return Err(
                ApiError::new(Code::NoLeader, "this controller's disk hangs, so it cannot vote").into(),
            );
        }
        let store = self
            .0
            .store
            .upgrade()
            .ok_or_else(|| stopped("its store is closed"))?;
        let mine = last_log_id(&*store).map_err(stopped)?;
        let candidate = request.vote.leader_id.node_id;
        let me = self.0.raft.metrics().borrow().id;
        if (request.last_log_id, candidate) > (mine, me) {
            self.0.election.give_way(me);
        }
        let granted = request.last_log_id >= mine && self.0.election.promise(candidate, Instant::now());
        Ok(Response::new(v1::VoteResponse {
            granted,
            ..v1::VoteResponse::default()
        }))
    }

    async fn vote(&self, request: Request<v1::VoteRequest>) -> Result<Response<v1::VoteResponse>, Status> {
        let request = self.candidate(&request)?;
        if !self.0.election.is_open(Instant::now()) {
            let current = self.0.raft.metrics().borrow().vote;
            let refused = VoteResponse::new(current, None, false);
            return Ok(Response::new(wire::vote_response_to_proto(&refused)));
        }
        let answer = self.0.raft.vote(request).await.map_err(stopped)?;
        Ok(Response::new(wire::vote_response_to_proto(&answer)))
    }

    async fn resign(
        &self,
        request: Request<v1::ResignRequest>,
    ) -> Result<Response<v1::ResignResponse>, Status> {
        self.admit_leader(&request)?;
        let v1::ResignRequest { vote, successor } = request.into_inner();
        let (me, current) = {
            let metrics = self.0.raft.metrics();
            let metrics = metrics.borrow();
            (metrics.id, metrics.vote)
        };
        // Ignore a resignation from a former leader.
        if vote.as_ref().map(wire::vote_from_proto) == Some(current) {
            self.0.election.open(Instant::now(), successor == me);
        }
        Ok(Response::new(v1::ResignResponse {}))
    }

    async fn join(&self, request: Request<v1::JoinRequest>) -> Result<Response<v1::JoinResponse>, Status> {
        let caller = self.caller(&request)?;
        self.takes_part()?;
        let v1::JoinRequest { name, installation } = request.into_inner();
        if caller.name != name {
            let why = format!("name is {name:?}, but the caller is {caller}");
            return Err(ApiError::new(Code::Denied, why).field("name").into());
        }
        let admission = self.0.members_now.check_supported(&name, &installation).await?;
        Ok(Response::new(v1::JoinResponse {
            formation: self.0.formation.id(),
            ..admission
        }))
    }

    async fn exchange_links(
        &self,
        request: Request<v1::ExchangeLinksRequest>,
    ) -> Result<Response<v1::LinkReport>, Status> {
        self.caller(&request)?;
        self.check_formation(&request)?;
        let v1::ExchangeLinksRequest { addr, links } = request.into_inner();
        let reports = &self.0.contacts.links;
        reports.note(&addr, links.unwrap_or_default());
        Ok(Response::new(reports.own()))
    }

    async fn recall(
        &self,
        request: Request<v1::RecallRequest>,
    ) -> Result<Response<v1::RecallResponse>, Status> {
        let caller = self.caller(&request)?;
        // Recorded before the response, because the caller's folder is empty now. Only initial members count; a joining
        // member can have any id.
        if self.is_initial(&caller) {
            let v1::RecallRequest { id, proposal } = request.into_inner();
            self.0.newcomer.add_empty_peer(id, proposal);
        }
        let has_something = self.0.raft.is_initialized().await.map_err(stopped)?;
        Ok(Response::new(v1::RecallResponse {
            empty: !has_something,
            takes_part: self.0.newcomer.takes_part(),
            proposal: self.0.newcomer.proposal,
        }))
    }

    async fn install_snapshot(
        &self,
        request: Request<v1::InstallSnapshotRequest>,
    ) -> Result<Response<v1::InstallSnapshotResponse>, Status> {
        self.admit_leader(&request)?;
        let request =
            wire::install_from_proto(request.into_inner()).map_err(|error| invalid_message(&error))?;
        let end = usize::try_from(request.offset)
            .unwrap_or(usize::MAX)
            .saturating_add(request.data.len());
        if end > SNAPSHOT_BYTES_MAX {
            let why = format!(
                "offset is {}, but a snapshot has at most {SNAPSHOT_BYTES_MAX} bytes",
                request.offset
            );
            return Err(ApiError::new(Code::InvalidArgument, why).field("offset").into());
        }
        self.0.shared.disk.idle().await;
        match self.0.raft.install_snapshot(request).await {
            Ok(answer) => {
                self.0.election.on_leader_message(Instant::now());
                Ok(Response::new(v1::InstallSnapshotResponse {
                    vote: Some(wire::vote_to_proto(&answer.vote)),
                    ..Default::default()
                }))
            }
            Err(RaftError::APIError(InstallSnapshotError::SnapshotMismatch(mismatch))) => {
                Ok(Response::new(v1::InstallSnapshotResponse {
                    vote: None,
                    mismatch: true,
                    expected: mismatch.expect.offset,
                    snapshot_id: mismatch.expect.id,
                }))
            }
            Err(RaftError::Fatal(error)) => Err(stopped(error)),
        }
    }
}
