//! Converts openraft's messages to protobuf and back, for the network and for records on disk.
//!
//! Converting to protobuf never fails. The other direction can: peers and disks may return anything, and errors name
//! the invalid field. Also defines the limits and error fields that all Raft calls share.

use std::collections::{BTreeMap, BTreeSet};

use drover_proto::v1::{self, log_entry::Payload};
use drover_state::levels::FEATURE_LEVEL;
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, VoteRequest, VoteResponse,
};
use openraft::{CommittedLeaderId, EntryPayload};
use prost::Message;

use super::levels;
use super::types::{
    Address, Entry, LogId, Membership, Proposal, SnapshotMeta, StoredMembership, TypeConfig, Vote,
};

/// Maximum size of a Raft message in bytes. Batches are limited when read from the log, single entries when proposed.
pub(crate) const MESSAGE_BYTES_MAX: usize = 8 << 20;
/// The `field` value of the error that rejects a call from a non-member.
pub(crate) const NOT_A_MEMBER: &str = "member";

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum WireError {
    #[error("the field {0} is missing")]
    Missing(&'static str),
    #[error("the field {field} has the unknown value {value}")]
    Unknown { field: &'static str, value: i32 },
    #[error("invalid protobuf message: {0}")]
    Malformed(#[from] prost::DecodeError),
    #[error(
        "an entry needs feature level {0}, and this controller, version {version}, has {FEATURE_LEVEL}: install the version of the other controllers",
        version = env!("CARGO_PKG_VERSION")
    )]
    Newer(u32),
}

type Wire<T> = Result<T, WireError>;

fn required<T>(field: &'static str, value: Option<T>) -> Wire<T> {
    value.ok_or(WireError::Missing(field))
}

pub(crate) fn vote_to_proto(vote: &Vote) -> v1::RaftVote {
    v1::RaftVote {
        term: vote.leader_id.term,
        node: vote.leader_id.node_id,
        committed: vote.committed,
        formation: 0,
    }
}

pub(crate) fn vote_from_proto(vote: &v1::RaftVote) -> Vote {
    match vote.committed {
        true => Vote::new_committed(vote.term, vote.node),
        false => Vote::new(vote.term, vote.node),
    }
}

pub(crate) fn log_id_to_proto(id: &LogId) -> v1::LogId {
    v1::LogId {
        term: id.leader_id.term,
        node: id.leader_id.node_id,
        index: id.index,
    }
}

pub(crate) fn log_id_from_proto(id: &v1::LogId) -> LogId {
    LogId::new(CommittedLeaderId::new(id.term, id.node), id.index)
}

pub(crate) fn membership_to_proto(membership: &Membership) -> v1::Membership {
    let ids = |config: &BTreeSet<u64>| v1::NodeIds {
        ids: config.iter().copied().collect(),
    };
    let node = |(id, node): (&u64, &Address)| v1::RaftNode {
        id: *id,
        name: node.name.clone(),
        addr: node.addr.clone(),
    };
    v1::Membership {
        configs: membership.get_joint_config().iter().map(ids).collect(),
        nodes: membership.nodes().map(node).collect(),
    }
}

pub(crate) fn membership_from_proto(membership: v1::Membership) -> Membership {
    let configs = membership
        .configs
        .into_iter()
        .map(|config| config.ids.into_iter().collect())
        .collect();
    let node = |node: v1::RaftNode| {
        (
            node.id,
            Address {
                name: node.name,
                addr: node.addr,
            },
        )
    };
    let nodes: BTreeMap<u64, Address> = membership.nodes.into_iter().map(node).collect();
    Membership::new(configs, nodes)
}

pub(crate) fn stored_membership_to_proto(stored: &StoredMembership) -> v1::StoredMembership {
    v1::StoredMembership {
        log_id: stored.log_id().as_ref().map(log_id_to_proto),
        membership: Some(membership_to_proto(stored.membership())),
    }
}

pub(crate) fn stored_membership_from_proto(stored: v1::StoredMembership) -> Wire<StoredMembership> {
    let membership = membership_from_proto(required("membership.membership", stored.membership)?);
    Ok(StoredMembership::new(
        stored.log_id.as_ref().map(log_id_from_proto),
        membership,
    ))
}

pub(crate) fn entry_to_proto(entry: &Entry) -> v1::LogEntry {
    let payload = match &entry.payload {
        EntryPayload::Blank => Payload::Blank(true),
        EntryPayload::Normal(Proposal(command)) => Payload::Command(command.encode_to_vec()),
        EntryPayload::Membership(membership) => Payload::Membership(membership_to_proto(membership)),
    };
    v1::LogEntry {
        id: Some(log_id_to_proto(&entry.log_id)),
        payload: Some(payload),
    }
}

pub(crate) fn entry_from_proto(entry: v1::LogEntry) -> Wire<Entry> {
    let payload = match required("entries.payload", entry.payload)? {
        Payload::Blank(_) => EntryPayload::Blank,
        Payload::Command(bytes) => {
            let command = levels::read_whole(&bytes)?.map_err(WireError::Newer)?;
            EntryPayload::Normal(Proposal(command))
        }
        Payload::Membership(membership) => EntryPayload::Membership(membership_from_proto(membership)),
    };
    Ok(Entry {
        log_id: log_id_from_proto(&required("entries.id", entry.id)?),
        payload,
    })
}

pub(crate) fn append_to_proto(request: &AppendEntriesRequest<TypeConfig>) -> v1::AppendEntriesRequest {
    v1::AppendEntriesRequest {
        vote: Some(vote_to_proto(&request.vote)),
        prev: request.prev_log_id.as_ref().map(log_id_to_proto),
        entries: request.entries.iter().map(entry_to_proto).collect(),
        commit: request.leader_commit.as_ref().map(log_id_to_proto),
        ..Default::default()
    }
}

pub(crate) fn append_from_proto(request: v1::AppendEntriesRequest) -> Wire<AppendEntriesRequest<TypeConfig>> {
    Ok(AppendEntriesRequest {
        vote: vote_from_proto(&required("vote", request.vote)?),
        prev_log_id: request.prev.as_ref().map(log_id_from_proto),
        entries: request
            .entries
            .into_iter()
            .map(entry_from_proto)
            .collect::<Wire<_>>()?,
        leader_commit: request.commit.as_ref().map(log_id_from_proto),
    })
}

pub(crate) fn append_response_to_proto(answer: &AppendEntriesResponse<u64>) -> v1::AppendEntriesResponse {
    use v1::append_entries_response::Kind;
    let (kind, matched, vote) = match answer {
        AppendEntriesResponse::Success => (Kind::Success, None, None),
        AppendEntriesResponse::PartialSuccess(matched) => {
            (Kind::Partial, matched.as_ref().map(log_id_to_proto), None)
        }
        AppendEntriesResponse::Conflict => (Kind::Conflict, None, None),
        AppendEntriesResponse::HigherVote(vote) => (Kind::HigherVote, None, Some(vote_to_proto(vote))),
    };
    v1::AppendEntriesResponse {
        kind: kind.into(),
        matched,
        vote,
        feature_level: levels::own_level(),
        ..Default::default()
    }
}

pub(crate) fn append_response_from_proto(
    answer: &v1::AppendEntriesResponse,
) -> Wire<AppendEntriesResponse<u64>> {
    use v1::append_entries_response::Kind;
    let kind = Kind::try_from(answer.kind).map_err(|_| WireError::Unknown {
        field: "kind",
        value: answer.kind,
    })?;
    Ok(match kind {
        Kind::Success => AppendEntriesResponse::Success,
        Kind::Partial => {
            AppendEntriesResponse::PartialSuccess(answer.matched.as_ref().map(log_id_from_proto))
        }
        Kind::Conflict => AppendEntriesResponse::Conflict,
        Kind::HigherVote => {
            AppendEntriesResponse::HigherVote(vote_from_proto(required("vote", answer.vote.as_ref())?))
        }
    })
}

pub(crate) fn vote_request_to_proto(request: &VoteRequest<u64>) -> v1::VoteRequest {
    v1::VoteRequest {
        vote: Some(vote_to_proto(&request.vote)),
        last: request.last_log_id.as_ref().map(log_id_to_proto),
    }
}

pub(crate) fn vote_request_from_proto(request: &v1::VoteRequest) -> Wire<VoteRequest<u64>> {
    let vote = vote_from_proto(required("vote", request.vote.as_ref())?);
    Ok(VoteRequest::new(
        vote,
        request.last.as_ref().map(log_id_from_proto),
    ))
}

pub(crate) fn vote_response_to_proto(answer: &VoteResponse<u64>) -> v1::VoteResponse {
    v1::VoteResponse {
        vote: Some(vote_to_proto(&answer.vote)),
        granted: answer.vote_granted,
        last: answer.last_log_id.as_ref().map(log_id_to_proto),
    }
}

pub(crate) fn vote_response_from_proto(answer: &v1::VoteResponse) -> Wire<VoteResponse<u64>> {
    let vote = vote_from_proto(required("vote", answer.vote.as_ref())?);
    Ok(VoteResponse::new(
        vote,
        answer.last.as_ref().map(log_id_from_proto),
        answer.granted,
    ))
}

pub(crate) fn snapshot_meta_to_proto(meta: &SnapshotMeta) -> v1::SnapshotMeta {
    v1::SnapshotMeta {
        last: meta.last_log_id.as_ref().map(log_id_to_proto),
        membership: Some(stored_membership_to_proto(&meta.last_membership)),
        id: meta.snapshot_id.clone(),
    }
}

pub(crate) fn snapshot_meta_from_proto(meta: v1::SnapshotMeta) -> Wire<SnapshotMeta> {
    Ok(SnapshotMeta {
        last_log_id: meta.last.as_ref().map(log_id_from_proto),
        last_membership: stored_membership_from_proto(required("meta.membership", meta.membership)?)?,
        snapshot_id: meta.id,
    })
}

pub(crate) fn install_to_proto(request: InstallSnapshotRequest<TypeConfig>) -> v1::InstallSnapshotRequest {
    v1::InstallSnapshotRequest {
        vote: Some(vote_to_proto(&request.vote)),
        meta: Some(snapshot_meta_to_proto(&request.meta)),
        offset: request.offset,
        data: request.data,
        done: request.done,
    }
}

pub(crate) fn install_from_proto(
    request: v1::InstallSnapshotRequest,
) -> Wire<InstallSnapshotRequest<TypeConfig>> {
    Ok(InstallSnapshotRequest {
        vote: vote_from_proto(&required("vote", request.vote)?),
        meta: snapshot_meta_from_proto(required("meta", request.meta)?)?,
        offset: request.offset,
        data: request.data,
        done: request.done,
    })
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::command::Kind;
    use proptest::prelude::*;

    use super::*;

    fn vote() -> impl Strategy<Value = Vote> {
        (any::<u64>(), any::<u64>(), any::<bool>()).prop_map(|(term, node, committed)| match committed {
            true => Vote::new_committed(term, node),
            false => Vote::new(term, node),
        })
    }

    fn log_id() -> impl Strategy<Value = LogId> {
        (any::<u64>(), any::<u64>(), any::<u64>())
            .prop_map(|(term, node, index)| LogId::new(CommittedLeaderId::new(term, node), index))
    }

    fn maybe_log_id() -> impl Strategy<Value = Option<LogId>> {
        prop::option::of(log_id())
    }

    fn membership() -> impl Strategy<Value = Membership> {
        let configs = prop::collection::vec(prop::collection::btree_set(0u64..20, 1..6), 0..3);
        let address = ("[a-z]{0,5}", "[0-9.:]{0,9}").prop_map(|(name, addr)| Address { name, addr });
        (configs, prop::collection::btree_map(0u64..30, address, 0..8))
            .prop_map(|(configs, nodes)| Membership::new(configs, nodes))
    }

    fn stored_membership() -> impl Strategy<Value = StoredMembership> {
        (maybe_log_id(), membership()).prop_map(|(id, membership)| StoredMembership::new(id, membership))
    }

    fn command() -> impl Strategy<Value = v1::Command> {
        (any::<u64>(), "[a-z0-9]{0,9}", "[a-z/]{0,9}", "[a-z0-9]{0,9}").prop_map(
            |(now_ms, request_id, caller, name)| v1::Command {
                now_ms,
                request_id,
                caller,
                kind: Some(Kind::StartVm(v1::StartVm { name })),
                ..Default::default()
            },
        )
    }

    fn entry() -> impl Strategy<Value = Entry> {
        let payload = prop_oneof![
            Just(EntryPayload::Blank),
            command().prop_map(|command| EntryPayload::Normal(Proposal(command))),
            membership().prop_map(EntryPayload::Membership),
        ];
        (log_id(), payload).prop_map(|(log_id, payload)| Entry { log_id, payload })
    }

    fn snapshot_meta() -> impl Strategy<Value = SnapshotMeta> {
        (maybe_log_id(), stored_membership(), "[a-z0-9-]{0,12}").prop_map(
            |(last_log_id, last_membership, snapshot_id)| SnapshotMeta {
                last_log_id,
                last_membership,
                snapshot_id,
            },
        )
    }

    /// Encodes and decodes the message.
    fn bytes<M: Message + Default>(message: &M) -> M {
        M::decode(message.encode_to_vec().as_slice()).unwrap()
    }

    proptest! {
        #[test]
        fn append_request_round_trips(
            vote in vote(), prev in maybe_log_id(), entries in prop::collection::vec(entry(), 0..5),
            commit in maybe_log_id(),
        ) {
            let request = AppendEntriesRequest::<TypeConfig> {
                vote, prev_log_id: prev, entries, leader_commit: commit,
            };
            let back = append_from_proto(bytes(&append_to_proto(&request))).unwrap();
            prop_assert_eq!(
                (back.vote, back.prev_log_id, &back.entries, back.leader_commit),
                (request.vote, request.prev_log_id, &request.entries, request.leader_commit)
            );
        }

        #[test]
        fn append_response_round_trips(vote in vote(), matched in maybe_log_id()) {
            for answer in [
                AppendEntriesResponse::Success,
                AppendEntriesResponse::Conflict,
                AppendEntriesResponse::PartialSuccess(matched),
                AppendEntriesResponse::HigherVote(vote),
            ] {
                let back = append_response_from_proto(&bytes(&append_response_to_proto(&answer))).unwrap();
                prop_assert_eq!(back, answer);
            }
        }

        #[test]
        fn vote_request_and_response_round_trip(vote in vote(), last in maybe_log_id(), granted in any::<bool>()) {
            let request = VoteRequest::new(vote, last);
            prop_assert_eq!(vote_request_from_proto(&bytes(&vote_request_to_proto(&request))).unwrap(), request);
            let answer = VoteResponse::new(vote, last, granted);
            prop_assert_eq!(vote_response_from_proto(&bytes(&vote_response_to_proto(&answer))).unwrap(), answer);
        }

        #[test]
        fn snapshot_chunk_round_trips(
            vote in vote(), meta in snapshot_meta(), offset in any::<u64>(),
            data in prop::collection::vec(any::<u8>(), 0..50), done in any::<bool>(),
        ) {
            let request = InstallSnapshotRequest::<TypeConfig> { vote, meta, offset, data, done };
            let back = install_from_proto(bytes(&install_to_proto(request.clone()))).unwrap();
            prop_assert_eq!(
                (back.vote, &back.meta, back.offset, &back.data, back.done),
                (request.vote, &request.meta, request.offset, &request.data, request.done)
            );
        }

        #[test]
        fn decoding_arbitrary_bytes_does_not_panic(noise in prop::collection::vec(any::<u8>(), 0..200)) {
            if let Ok(message) = v1::AppendEntriesRequest::decode(noise.as_slice()) {
                let _ = append_from_proto(message);
            }
            if let Ok(message) = v1::InstallSnapshotRequest::decode(noise.as_slice()) {
                let _ = install_from_proto(message);
            }
            if let Ok(message) = v1::LogEntry::decode(noise.as_slice()) {
                let _ = entry_from_proto(message);
            }
        }
    }

    #[test]
    fn decode_error_names_the_missing_or_invalid_field() {
        let request = v1::AppendEntriesRequest::default();
        assert_eq!(
            append_from_proto(request).unwrap_err(),
            WireError::Missing("vote")
        );
        let answer = v1::AppendEntriesResponse {
            kind: 77,
            ..Default::default()
        };
        let unknown = WireError::Unknown {
            field: "kind",
            value: 77,
        };
        assert_eq!(append_response_from_proto(&answer).unwrap_err(), unknown);
    }
}
