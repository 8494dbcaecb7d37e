//! openraft's type parameters. Everything that is stored or sent is protobuf
//! (see `wire`), so that members can be upgraded one at a time.

use std::io::Cursor;

use drover_proto::v1;

/// The content of a log entry.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Proposal(pub(crate) v1::Command);

/// The response to an entry; empty for Raft's own entries. It is boxed because openraft's futures hold many copies of it.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Answer(pub(crate) Box<v1::CommandResponse>);

/// Name and address of a member; the membership stores its id beside it.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Address {
    /// The member's name, as in its certificate.
    pub(crate) name: String,
    /// The member's address, as `ip:port`.
    pub(crate) addr: String,
}

openraft::declare_raft_types!(
    /// The controller's type configuration for openraft.
    pub(crate) TypeConfig:
        D = Proposal,
        R = Answer,
        Node = Address,
);

pub(crate) type Raft = openraft::Raft<TypeConfig>;
pub(crate) type Entry = openraft::Entry<TypeConfig>;
pub(crate) type LogId = openraft::LogId<u64>;
pub(crate) type Vote = openraft::Vote<u64>;
pub(crate) type Membership = openraft::Membership<u64, Address>;
pub(crate) type StoredMembership = openraft::StoredMembership<u64, Address>;
pub(crate) type SnapshotMeta = openraft::SnapshotMeta<u64, Address>;
pub(crate) type Metrics = openraft::RaftMetrics<u64, Address>;

/// Whether a user has asked for the command.
pub(super) fn is_of_user(command: &v1::Command) -> bool {
    command.caller.starts_with("user/")
}
