//! Incremental updates of an agent's desired state: watch responses omit unchanged parts.

use std::mem::take;

use crate::v1::{CephPool, HostDesired, WatchDesiredRequest};

impl CephPool {
    /// Whether the pool has a namespace or a data pool.
    pub fn has_layout(&self) -> bool {
        !self.namespace.is_empty() || !self.data_pool.is_empty()
    }
}

impl HostDesired {
    /// The pools in `ceph_pools` and `ceph_pools_with_layout`.
    pub fn all_ceph_pools(&self) -> Vec<CephPool> {
        [&self.ceph_pools[..], &self.ceph_pools_with_layout[..]].concat()
    }

    /// A request for the changes since this state. The caller adds the host's ids and `wait_ms`.
    pub fn next_request(&self) -> WatchDesiredRequest {
        WatchDesiredRequest {
            seen_revision: self.revision,
            seen_base_revision: self.base_revision,
            seen_peer_revisions: self.peer_revisions.clone(),
            ..WatchDesiredRequest::default()
        }
    }

    /// Applies the answer to [`Self::next_request`].
    pub fn update(&mut self, mut answer: Self) {
        for (peers, revision) in answer.peers.iter_mut().zip(&answer.peer_revisions) {
            let mut known = self.peers.iter_mut().zip(&self.peer_revisions);
            if let Some((known, _)) = known.find(|(_, seen)| *seen == revision) {
                *peers = take(known);
            }
        }
        if answer.base_revision == 0 || answer.base_revision != self.base_revision {
            *self = answer;
        } else {
            (self.revision, self.peers, self.peer_revisions) =
                (answer.revision, answer.peers, answer.peer_revisions);
        }
    }
}
