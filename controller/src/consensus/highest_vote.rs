//! The highest vote that this member knows, and so its leader. openraft's metrics stand still during a disk write; this
//! does not.
//!
//! A vote is noted before it is written, and therefore before it is granted. So a member that knows no higher vote than
//! a leader's has not helped to elect a successor. `confirmation` relies on that.

use tokio::sync::watch;

use super::types::Vote;

/// Never falls while the process runs, and starts with the vote on disk.
#[derive(Default)]
pub(crate) struct HighestVote(watch::Sender<Known>);

/// A value of [`HighestVote`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Known {
    pub(crate) vote: Vote,
    /// This member was elected by the vote, and has given the leadership up.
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

    /// Waits until `holds`.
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
    fn a_vote_for_a_candidate_ends_the_recognition_of_the_leader() {
        let (highest, leader) = (HighestVote::default(), Vote::new_committed(4, 3));
        assert_eq!(highest.note(leader), leader);
        assert_eq!(highest.get().leader(), Some(3));
        highest.note(Vote::new(5, 1));
        assert_eq!(highest.note(leader), Vote::new(5, 1));
        assert_eq!(highest.get().leader(), None);
    }

    #[test]
    fn a_resignation_ends_only_its_own_leadership() {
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
