//! Tracks the status that each peer last reported to the leader.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use drover_proto::v1::AppendEntriesResponse;
use drover_storage::DiskSpace;
use parking_lot::Mutex;

use super::levels::Levels;
use super::link_reports::LinkReports;

/// The time and contents of each peer's last response.
#[derive(Default)]
pub(crate) struct PeerContacts {
    peers: Mutex<BTreeMap<u64, Contact>>,
    /// The peers' feature levels.
    pub(crate) levels: Levels,
    /// The peers' second addresses and link states.
    pub(crate) links: LinkReports,
}

#[derive(Clone, Copy, Default)]
struct Contact {
    answered: Option<Instant>,
    disk_hangs: bool,
    disk_space: Option<DiskSpace>,
    stamp: u64,
}

impl PeerContacts {
    /// Records that `peer` has just responded.
    pub(crate) fn answered(&self, peer: u64) {
        self.peers.lock().entry(peer).or_default().answered = Some(Instant::now());
    }

    /// Records the certificate, feature level, disk state and timestamp that `peer` reports.
    pub(crate) fn note(&self, peer: u64, answer: &AppendEntriesResponse) {
        self.levels
            .note_certificate(peer, answer.certificate.clone().unwrap_or_default());
        self.levels
            .note(peer, answer.feature_level, answer.certificate_until_s);
        let mut peers = self.peers.lock();
        let contact = peers.entry(peer).or_default();
        (contact.disk_hangs, contact.stamp) = (answer.disk_hangs, answer.stamp);
        contact.disk_space = (answer.disk_size_bytes > 0).then_some(DiskSpace {
            size_bytes: answer.disk_size_bytes,
            free_bytes: answer.disk_free_bytes,
        });
    }

    /// Whether `peer` answered within the last `window`.
    pub(crate) fn hears(&self, peer: u64, window: Duration) -> bool {
        self.of(peer).answered.is_some_and(|at| at.elapsed() < window)
    }

    /// Whether `peer` answered within the last `window`, and can store entries.
    pub(crate) fn within(&self, peer: u64, window: Duration) -> bool {
        self.hears(peer, window) && !self.of(peer).disk_hangs
    }

    /// The timestamp in the last response of `peer`, which the leader echoes back; see `freshness`.
    pub(crate) fn stamp(&self, peer: u64) -> u64 {
        self.of(peer).stamp
    }

    /// The space that `peer` last reported for its disk.
    pub(crate) fn disk_space(&self, peer: u64) -> Option<DiskSpace> {
        self.of(peer).disk_space
    }

    fn of(&self, peer: u64) -> Contact {
        self.peers.lock().get(&peer).copied().unwrap_or_default()
    }
}
