//! Members compare digests of their states at the same log entries. A member whose state differs from the majority
//! stops before it gives wrong answers.
//!
//! ```text
//!   every N entries ──> digest ──> follower's next response ──> leader: majority's digest ──> its next request ──> members that differ stop
//! ```
//!
//! The digest covers `State::encode_essentials`, which may differ between builds, so only members that run the same
//! binary are compared. During an upgrade, no comparison happens unless a majority runs the leader's binary.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};

use drover_proto::v1::StateDigest;
use drover_proto::{ApiError, Code};
use parking_lot::Mutex;

use super::fatal_error::FatalError;

/// Number of leading bytes of the executable to hash; they include the build id.
const HEAD_BYTES: u64 = 64 << 10;

/// The newest digest of each member.
pub(crate) struct Digests {
    /// Fingerprint of this member's executable; 0 if the executable cannot be read.
    program: u64,
    known: Mutex<Known>,
    fatal_error: FatalError,
}

#[derive(Default)]
struct Known {
    mine: Option<StateDigest>,
    /// The number of voters at the log entry of this member's digest.
    members: usize,
    /// Digests reported by the other members. Only the leader collects them.
    peers: BTreeMap<u64, StateDigest>,
}

impl Digests {
    /// Creates an empty set of digests. `program` identifies this member's binary; see [`own_program`].
    pub(crate) fn new(program: u64, fatal_error: FatalError) -> Self {
        Self {
            program,
            known: Mutex::default(),
            fatal_error,
        }
    }

    /// Stores the digest of this member's encoded state after the entry `index`, and the number of voters.
    pub(crate) fn note(&self, index: u64, state: &[u8], members: usize) {
        let mine = StateDigest {
            index,
            digest: short(&blake3::hash(state)),
            program: self.program,
        };
        let mut known = self.known.lock();
        // Digests are computed concurrently and may finish out of order.
        if known.mine.is_none_or(|newest| newest.index <= index) {
            (known.mine, known.members) = (Some(mine), members);
        }
    }

    /// This member's newest digest.
    pub(crate) fn mine(&self) -> Option<StateDigest> {
        self.known.lock().mine
    }

    /// Stores the digest that a peer has reported to the leader.
    pub(crate) fn note_peer(&self, peer: u64, digest: Option<StateDigest>) {
        if let Some(digest) = digest {
            self.known.lock().peers.insert(peer, digest);
        }
    }

    /// Returns the majority's state digest at the log index of this member's latest digest. Stops
    /// this member if its digest differs from the majority's.
    pub(crate) fn agreed(&self) -> Option<StateDigest> {
        let agreed = {
            let known = self.known.lock();
            majority(known.mine?, &known.peers, known.members)?
        };
        self.check(Some(agreed));
        Some(agreed)
    }

    /// Stops this member if its state differs from the majority's.
    pub(crate) fn check(&self, agreed: Option<StateDigest>) {
        let (Some(mine), Some(agreed)) = (self.mine(), agreed) else {
            return;
        };
        if !are_comparable(&mine, &agreed) || mine.digest == agreed.digest {
            return;
        }
        let message = format!(
            "the state of this controller differs from the others after entry {}: its memory or disk is probably damaged. If this happens again after a restart, replace the machine",
            agreed.index
        );
        self.fatal_error.raise(ApiError::new(Code::Internal, message));
    }
}

/// Whether both digests were computed at the same log entry by the same binary.
fn are_comparable(one: &StateDigest, other: &StateDigest) -> bool {
    one.index == other.index && one.program == other.program && one.program != 0
}

/// Fingerprints the executable by its size and first bytes, which include the build id. Returns 0
/// if the file is unreadable. Hashing the whole file would delay startup on a slow machine.
pub(crate) fn own_program() -> u64 {
    let mut hasher = blake3::Hasher::new();
    let read = File::open("/proc/self/exe").and_then(|program| {
        hasher.update(&program.metadata()?.len().to_le_bytes());
        io::copy(&mut program.take(HEAD_BYTES), &mut hasher)
    });
    read.map_or(0, |_| short(&hasher.finalize()))
}

fn short(hash: &blake3::Hash) -> u64 {
    let (first, _) = hash.as_bytes().split_first_chunk().expect("a hash has 32 bytes");
    u64::from_le_bytes(*first)
}

/// The digest that more than half of the members have at the entry of `mine`.
fn majority(mine: StateDigest, peers: &BTreeMap<u64, StateDigest>, members: usize) -> Option<StateDigest> {
    let at_once = peers.values().filter(|peer| are_comparable(&mine, peer));
    let all: Vec<StateDigest> = at_once.copied().chain([mine]).collect();
    let is_most = |one: &&StateDigest| all.iter().filter(|other| other == one).count() * 2 > members;
    all.iter().find(is_most).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn digests() -> (Digests, FatalError) {
        digests_of(own_program())
    }

    fn digests_of(program: u64) -> (Digests, FatalError) {
        let fatal_error = FatalError::default();
        (Digests::new(program, fatal_error.clone()), fatal_error)
    }

    #[test]
    fn state_digests_of_different_builds_are_not_compared() {
        let (new, old) = (own_program(), 7);
        let (leader, _) = digests_of(old);
        leader.note(100, b"another wording", 3);
        for peer in [2, 3] {
            let (follower, error) = digests_of(new);
            follower.note(100, b"wording", 3);
            leader.note_peer(peer, follower.mine());
            follower.check(leader.mine());
            assert!(!error.is_raised());
        }
        assert_eq!(leader.agreed(), None);
    }

    #[test]
    fn member_that_diverges_from_the_majority_stops_even_if_leader() {
        let (leader, leader_error) = digests();
        leader.note(100, b"right", 3);
        let right = leader.mine();
        assert_eq!(leader.agreed(), None, "nobody else has said anything");
        leader.note_peer(2, right);
        assert_eq!(leader.agreed(), right);

        let (follower, follower_error) = digests();
        follower.note(99, b"wrong", 3);
        follower.check(right);
        assert!(!follower_error.is_raised(), "another entry says nothing");
        follower.note(100, b"wrong", 3);
        // A late digest of an older entry does not replace the newer digest.
        follower.note(99, b"wrong", 3);
        leader.note_peer(3, follower.mine());
        assert!(!leader_error.is_raised());
        follower.check(leader.agreed());
        assert!(follower_error.is_raised());

        let (leader, leader_error) = digests();
        leader.note(100, b"wrong", 3);
        leader.note_peer(2, right);
        assert_eq!(leader.agreed(), None, "one against one");
        leader.note_peer(3, right);
        assert_eq!(leader.agreed(), right);
        assert!(leader_error.is_raised());
    }
}
