//! The members of the Raft group as the rest of the controller sees them.

use std::collections::BTreeMap;

use drover_proto::{ApiError, Code};

use super::types::{Address, Membership, Metrics};

/// A controller in the Raft membership.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Peer {
    /// The controller's id in the Raft group.
    pub id: u64,
    /// The controller's name, as in its certificate for `<name>.controller.drover`.
    pub name: String,
    /// The `ip:port` on which the controller listens.
    pub addr: String,
}

impl Peer {
    fn new(id: u64, address: &Address) -> Self {
        Self {
            id,
            name: address.name.clone(),
            addr: address.addr.clone(),
        }
    }

    /// This peer's entry in the membership.
    pub(crate) fn address(&self) -> Address {
        Address {
            name: self.name.clone(),
            addr: self.addr.clone(),
        }
    }
}

/// The members, in the order of their ids.
pub(crate) fn peers_of(membership: &Membership) -> impl Iterator<Item = Peer> + '_ {
    membership.nodes().map(|(&id, address)| Peer::new(id, address))
}

/// Whether the members for which `agrees` holds are a majority; during a change, of the old and of the new voters.
pub(crate) fn is_quorum(membership: &Membership, agrees: impl Fn(u64) -> bool) -> bool {
    let mut configs = membership.get_joint_config().iter();
    configs.all(|voters| voters.iter().filter(|id| agrees(**id)).count() * 2 > voters.len())
}

/// The member `leader`, if known.
pub(crate) fn leader_of(metrics: &Metrics, leader: Option<u64>) -> Option<Peer> {
    let id = leader?;
    let address = metrics.membership_config.membership().get_node(&id)?;
    Some(Peer::new(id, address))
}

/// The membership with which the cluster is formed.
pub(crate) fn first_membership(members: &[Peer]) -> BTreeMap<u64, Address> {
    members.iter().map(|peer| (peer.id, peer.address())).collect()
}

/// The error that a non-leader returns. It names the leader, if known.
pub(crate) fn not_leader(leader: Option<&Address>) -> ApiError {
    let message = match leader {
        Some(leader) => format!(
            "this controller is not the leader; ask {} at {}",
            leader.name, leader.addr
        ),
        None => "no leader at the moment; try again".to_owned(),
    };
    ApiError::new(Code::NoLeader, message)
}
