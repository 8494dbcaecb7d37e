//! The highest vote that this member knows, which identifies its leader. Unlike openraft's metrics, it is also updated
//! while a disk write is pending.
//!
//! A vote is noted before it is written, and therefore before it is granted. So a member that knows no higher vote than
//! a leader's has not helped to elect a successor. `confirmation` relies on that.

use tokio::sync::watch;

use super::types::Vote;

/// The highest known vote. It starts as the vote on disk and never decreases.
#[derive(Default)]
pub(crate) struct HighestVote(watch::Sender<Known>);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Known {
    pub(crate) vote: Vote,
    /// Whether this member was elected by `vote` and has since resigned.
    pub(crate) resigned: bool,
}

impl Known {
    pub(crate) fn leader(&self) -> Option<u64> {
        (self.vote.committed && !self.resigned).then_some(self.vote.leader_id.node_id)
    }
}

impl HighestVote {
    pub(crate) fn get(&self) -> Known {
        *self.0.borrow()
    }

    /// Notes a vote that this member is about to write, or that a leader has sent. Returns the highest vote.
    pub(crate) fn note(&self, vote: Vote) -> Vote {
        self.0.send_if_modified(|known| {
            let is_higher = vote > known.vote;
            if is_higher {
                *known = Known {
                    vote,
                    resigned: false,
                };
            }
            is_higher
        });
        self.get().vote
    }

    /// Ends this member's leadership under `vote` at once. The watchdog then tells openraft.
    pub(crate) fn resign(&self, vote: Vote, why: &str) {
        let resign = |known: &mut Known| known.vote == vote && !std::mem::replace(&mut known.resigned, true);
        if self.0.send_if_modified(resign) {
            tracing::warn!(term = vote.leader_id.term, "resigning as the leader: {why}");
        }
    }

    /// Waits until the predicate `holds` is true for the highest vote.
    pub(crate) async fn until(&self, holds: impl FnMut(&Known) -> bool) -> Known {
        let mut changes = self.0.subscribe();
        *changes
            .wait_for(holds)
            .await
            .expect("the sender outlives the call")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn higher_candidate_vote_clears_the_known_leader() {
        let (highest, leader) = (HighestVote::default(), Vote::new_committed(4, 3));
        assert_eq!(highest.note(leader), leader);
        assert_eq!(highest.get().leader(), Some(3));
        highest.note(Vote::new(5, 1));
        assert_eq!(highest.note(leader), Vote::new(5, 1));
        assert_eq!(highest.get().leader(), None);
    }

    #[test]
    fn resignation_applies_only_to_its_own_term() {
        let (highest, first) = (HighestVote::default(), Vote::new_committed(4, 3));
        highest.note(first);
        highest.resign(first, "test");
        highest.note(first);
        assert_eq!(highest.get().leader(), None);
        highest.note(Vote::new_committed(6, 3));
        highest.resign(first, "test");
        assert_eq!(highest.get().leader(), Some(3));
    }
}
