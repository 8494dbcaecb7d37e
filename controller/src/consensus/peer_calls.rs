//! Peer calls that openraft does not provide: pre-vote, querying for an empty data folder, joining and resigning.

use std::sync::Arc;
use std::time::Duration;

use drover_pki::{Credentials, Link};
use drover_proto::v1::raft_client::RaftClient;
use drover_proto::{ApiError, v1};
use futures_util::stream::{FuturesUnordered, StreamExt};
use openraft::raft::VoteRequest;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};
use tonic::metadata::MetadataMap;
use tonic::{Code, Request};

use super::channels::{CONNECT_TIMEOUT, Channels};
use super::formation::Formation;
use super::peer::{Peer, is_quorum};
use super::types::{LogId, Membership, Vote};
use super::wire::{self, NOT_A_MEMBER};

/// Timeout of a join request, which writes a log entry and changes the membership.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a pre-vote waits for the others after one member has refused. Two candidates refuse each other, and must not
/// both wait for a member that hangs before they try again.
const AFTER_REFUSAL: Duration = Duration::from_millis(200);

/// The outcome of a pre-vote.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum PreVoteOutcome {
    /// The pre-vote succeeded. Contains the ids of the peers that granted it.
    Wins(Vec<u64>),
    Loses,
    /// This member has been removed from the cluster.
    Removed,
}

/// Client for the peer calls, with connections separate from openraft's.
pub(crate) struct PeerCalls {
    channels: Channels,
    formation: Formation,
}

impl PeerCalls {
    /// See [`Channels::new`].
    pub(crate) fn new(credentials: Arc<Credentials>, answer_timeout: Duration, formation: Formation) -> Self {
        Self {
            channels: Channels::new(credentials, answer_timeout),
            formation,
        }
    }

    fn client(&mut self, peer: &Peer) -> Option<RaftClient<Link>> {
        self.channels
            .to(peer.id, &peer.address())
            .ok()
            .map(RaftClient::new)
    }

    /// Whether enough of `peers` would vote for `me` in the term after `term`, with `last` as its last entry. A member
    /// that is too old for a pre-vote counts as yes, so that it cannot prevent an election.
    pub(crate) async fn pre_vote(
        &mut self,
        me: u64,
        term: u64,
        last: Option<LogId>,
        peers: impl Iterator<Item = &Peer>,
        suffices: impl Fn(&[u64]) -> bool,
        answers_in: Duration,
    ) -> PreVoteOutcome {
        let mut asked = JoinSet::new();
        for peer in peers {
            let Some(mut client) = self.client(peer) else {
                continue;
            };
            let mut request = self.formation.call_to(
                peer.id,
                v1::VoteRequest {
                    vote: Some(wire::vote_to_proto(&Vote::new(term + 1, me))),
                    last: last.as_ref().map(wire::log_id_to_proto),
                },
            );
            request.set_timeout(answers_in);
            let id = peer.id;
            asked.spawn(async move { (id, client.pre_vote(request).await) });
        }
        let (all, mut agree, mut strange) = (asked.len(), Vec::new(), 0);
        let is_ours = |metadata: &MetadataMap| self.formation.check_metadata(metadata).is_ok();
        let mut until = Instant::now() + answers_in;
        while !suffices(&agree)
            && strange * 2 <= all
            && let Ok(Some(answer)) = timeout_at(until, asked.join_next()).await
        {
            match answer {
                Ok((id, Ok(answer))) if is_ours(answer.metadata()) && answer.get_ref().granted => {
                    agree.push(id)
                }
                Ok((_, Ok(answer))) if is_ours(answer.metadata()) => {
                    until = until.min(Instant::now() + AFTER_REFUSAL)
                }
                Ok((id, Err(status))) if is_ours(status.metadata()) => {
                    agree.extend((status.code() == Code::Unimplemented).then_some(id));
                    strange += usize::from(ApiError::from(&status).field == NOT_A_MEMBER);
                }
                _ => {}
            }
        }
        match (suffices(&agree), strange * 2 > all) {
            (true, _) => PreVoteOutcome::Wins(agree),
            (_, true) => PreVoteOutcome::Removed,
            _ => PreVoteOutcome::Loses,
        }
    }

    /// Returns a future that asks `peers` to persist `vote`. It completes on a quorum, a refusal by a pre-vote supporter,
    /// or a higher vote. So another peer can complete the quorum if a supporter's disk hangs.
    pub(crate) fn request_votes(
        &mut self,
        vote: Vote,
        last: Option<LogId>,
        membership: &Membership,
        peers: &[Peer],
        supporters: &[u64],
    ) -> impl Future<Output = ()> + use<> {
        let message = wire::vote_request_to_proto(&VoteRequest::new(vote, last));
        let mut calls = Vec::new();
        for peer in peers {
            let (client, request) = (self.client(peer), self.formation.call_to(peer.id, message));
            let (id, is_supporter) = (peer.id, supporters.contains(&peer.id));
            calls.push(async move {
                let answer = match client {
                    Some(mut client) => client.vote(request).await.ok(),
                    None => None,
                };
                let answer = answer.map(tonic::Response::into_inner).unwrap_or_default();
                (id, Ballot::of(&answer, vote, is_supporter))
            });
        }
        await_votes(calls, vote.leader_id.node_id, membership.clone())
    }

    /// Whether this member is reachable at the address in `me`. Probes with an empty `Resign` call, which has no effect.
    pub(crate) async fn reaches_itself(&mut self, me: &Peer) -> bool {
        let Some(mut client) = self.client(me) else {
            return false;
        };
        let request = self.formation.call_to(me.id, v1::ResignRequest::default());
        let answer = timeout_at(Instant::now() + CONNECT_TIMEOUT, client.resign(request)).await;
        matches!(answer, Ok(Ok(_)))
    }

    /// Asks `peer` to admit this controller with the data folder `installation`.
    pub(crate) async fn join(
        &mut self,
        peer: &Peer,
        name: &str,
        installation: &str,
    ) -> Result<v1::JoinResponse, ApiError> {
        let unreachable = || ApiError::new(drover_proto::Code::NoLeader, "cannot connect");
        let mut client = self.client(peer).ok_or_else(unreachable)?;
        let mut request = Request::new(v1::JoinRequest {
            name: name.to_owned(),
            installation: installation.to_owned(),
        });
        request.set_timeout(JOIN_TIMEOUT);
        let answer = client.join(request).await;
        answer
            .map(tonic::Response::into_inner)
            .map_err(|status| ApiError::from(&status))
    }

    /// Tells `peers` that the leader with this vote resigns in favour of `successor`.
    pub(crate) async fn resign(&mut self, vote: &Vote, successor: u64, peers: &[Peer]) {
        let mut notified = JoinSet::new();
        for peer in peers {
            let Some(mut client) = self.client(peer) else {
                continue;
            };
            let mut request = self.formation.call_to(
                peer.id,
                v1::ResignRequest {
                    vote: Some(wire::vote_to_proto(vote)),
                    successor,
                },
            );
            request.set_timeout(CONNECT_TIMEOUT);
            notified.spawn(async move { client.resign(request).await.is_ok() });
        }
        // Ignore failures: a peer that misses the resignation waits for the normal leader timeout.
        notified.join_all().await;
    }

    /// Asks `peers` whether their data folders contain entries of the cluster. Unreachable peers are left out.
    pub(crate) async fn recall<'a>(
        &mut self,
        question: v1::RecallRequest,
        peers: &[&'a Peer],
    ) -> Vec<(&'a Peer, v1::RecallResponse)> {
        let mut asked = JoinSet::new();
        for (at, peer) in peers.iter().enumerate() {
            let Some(mut client) = self.client(peer) else {
                continue;
            };
            let mut request = Request::new(question);
            request.set_timeout(CONNECT_TIMEOUT);
            asked.spawn(async move { (at, client.recall(request).await) });
        }
        let answered = asked.join_all().await.into_iter();
        answered
            .filter_map(|(at, answer)| Some((peers[at], answer.ok()?.into_inner())))
            .collect()
    }
}

/// The outcome of a vote request to one peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ballot {
    Granted,
    /// The vote was not granted, but the peer had not granted the pre-vote either.
    Abstained,
    /// A pre-vote supporter refused, or the peer has a higher vote. The candidate stops waiting.
    Refused,
}

impl Ballot {
    fn of(answer: &v1::VoteResponse, asked: Vote, is_supporter: bool) -> Self {
        if answer.granted {
            Self::Granted
        } else if is_supporter || answer.vote.as_ref().map(wire::vote_from_proto) > Some(asked) {
            Self::Refused
        } else {
            Self::Abstained
        }
    }
}

/// Waits until `me` has a quorum, or is refused. Each call returns the id of its peer.
async fn await_votes(calls: Vec<impl Future<Output = (u64, Ballot)>>, me: u64, membership: Membership) {
    let mut calls: FuturesUnordered<_> = calls.into_iter().collect();
    let mut agree = vec![me];
    while !is_quorum(&membership, |id| agree.contains(&id)) {
        match calls.next().await {
            Some((id, Ballot::Granted)) => agree.push(id),
            Some((_, Ballot::Abstained)) => {}
            Some((_, Ballot::Refused)) | None => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    /// Whether candidate 1 stops waiting, given the ballots of members 2 and 3. `None` means no response.
    fn ends(configs: &[[u64; 3]], second: Option<Ballot>, third: Option<Ballot>) -> bool {
        let call = |id: u64, answer: Option<Ballot>| async move {
            match answer {
                Some(ballot) => (id, ballot),
                None => std::future::pending().await,
            }
        };
        let membership = Membership::new(configs.iter().map(|ids| (*ids).into()).collect(), ());
        let calls = vec![call(2, second), call(3, third)];
        await_votes(calls, 1, membership).now_or_never().is_some()
    }

    #[test]
    fn election_ends_without_waiting_for_a_hung_voter() {
        let three = [[1, 2, 3]];
        assert!(ends(&three, None, Some(Ballot::Granted)));
        assert!(ends(&three, Some(Ballot::Granted), None));
        assert!(ends(&three, Some(Ballot::Refused), None));
        assert!(!ends(&three, None, Some(Ballot::Abstained)));
    }

    #[test]
    fn election_needs_a_quorum_in_both_joint_configurations() {
        let joint = [[1, 2, 3], [1, 2, 4]];
        assert!(!ends(&joint, None, Some(Ballot::Granted)));
        assert!(ends(&joint, Some(Ballot::Granted), None));
    }

    #[test]
    fn denied_vote_is_classified_as_refusal_or_abstention() {
        let refusal = |term, is_supporter| {
            let answer = v1::VoteResponse {
                vote: Some(wire::vote_to_proto(&Vote::new(term, 3))),
                ..Default::default()
            };
            Ballot::of(&answer, Vote::new(5, 1), is_supporter)
        };
        assert_eq!(refusal(4, false), Ballot::Abstained);
        assert_eq!(refusal(4, true), Ballot::Refused);
        assert_eq!(refusal(6, false), Ballot::Refused);
    }
}
