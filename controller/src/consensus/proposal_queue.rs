//! Decides which waiting commands are written next. Pure.
//!
//! A guest is paused while its hand-over is written, so hand-overs have entries of their own and overtake other commands.
//! Other commands also wait for a hand-over in flight: openraft handles no acknowledgement while it syncs a later entry.
//!
//! An entry takes only a few commands of users. So a failover never queues behind their backlog, and has little work ahead of
//! it in the log.
//!
//! Overtaking is safe because no waiting command has been answered, so any order of them could have occurred anyway.

use std::time::Duration;

use tokio::time::Instant;

/// Maximum entries in flight per lane. While this member writes one entry to disk, the previous entry is being replicated.
/// More would only wait in openraft.
const ENTRIES_IN_FLIGHT_MAX: usize = 2;
/// Maximum time that hand-overs may delay a routine command, so that a series of hand-overs cannot starve it.
const HOLD_MAX: Duration = Duration::from_millis(50);
/// Maximum number of users' commands in an entry. With fewer, a full backlog would time out on a disk that needs 1 s per sync.
const USER_COMMANDS_MAX: usize = 64;

/// The priority of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Class {
    HandOver,
    /// Any other command of the leader or an agent.
    Cluster,
    /// A command that overtakes no other.
    User,
}

/// The priority of a log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lane {
    HandOver,
    Routine,
}

/// The number of entries in flight in each lane.
#[derive(Clone, Copy, Debug)]
pub(super) struct InFlight {
    pub(super) hand_overs: usize,
    pub(super) routine: usize,
}

impl InFlight {
    pub(super) fn fills_a_lane(self) -> bool {
        self.hand_overs.max(self.routine) >= ENTRIES_IN_FLIGHT_MAX
    }
}

/// Commands waiting to be written to the log.
pub(super) struct ProposalQueue<T> {
    hand_overs: Vec<T>,
    routine: Vec<(Class, T)>,
    /// The arrival of the oldest routine command, or the time at which an entry had no room for it.
    routine_since: Option<Instant>,
}

impl<T> ProposalQueue<T> {
    pub(super) fn new() -> Self {
        Self {
            hand_overs: Vec::new(),
            routine: Vec::new(),
            routine_since: None,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.hand_overs.len() + self.routine.len()
    }

    pub(super) fn push(&mut self, class: Class, command: T, now: Instant) {
        match class {
            Class::HandOver => self.hand_overs.push(command),
            Class::Cluster | Class::User => {
                self.routine.push((class, command));
                self.routine_since.get_or_insert(now);
            }
        }
    }

    /// The commands to write now, and the lane of their entries. No command overtakes an earlier hand-over.
    pub(super) fn take(&mut self, in_flight: InFlight, now: Instant) -> Option<(Lane, Vec<T>)> {
        if !self.hand_overs.is_empty() && in_flight.hand_overs < ENTRIES_IN_FLIGHT_MAX {
            return Some((Lane::HandOver, std::mem::take(&mut self.hand_overs)));
        }
        let held_until = self.held_until(in_flight)?;
        if in_flight.hand_overs > 0 && now < held_until {
            return None;
        }
        let (mut commands, mut of_users) = (std::mem::take(&mut self.hand_overs), 0);
        let fitting = self.routine.extract_if(.., |(class, _)| {
            of_users += usize::from(*class == Class::User);
            *class != Class::User || of_users <= USER_COMMANDS_MAX
        });
        commands.extend(fitting.map(|(_, command)| command));
        self.routine_since = (!self.routine.is_empty()).then_some(now);
        Some((Lane::Routine, commands))
    }

    /// When routine commands are written despite hand-overs in flight. `None` if none are queued or their lane is full.
    pub(super) fn held_until(&self, in_flight: InFlight) -> Option<Instant> {
        let since = self.routine_since?;
        (in_flight.routine < ENTRIES_IN_FLIGHT_MAX).then_some(since + HOLD_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::Lane::{HandOver, Routine};
    use super::*;

    fn in_flight(hand_overs: usize, routine: usize) -> InFlight {
        InFlight { hand_overs, routine }
    }

    /// Creates a queue with a routine command followed by a hand-over.
    fn queue(now: Instant) -> ProposalQueue<&'static str> {
        let mut queue = ProposalQueue::new();
        queue.push(Class::Cluster, "report", now);
        queue.push(Class::HandOver, "commit", now);
        queue
    }

    #[test]
    fn failover_overtakes_a_backlog_of_users() {
        let (now, failover) = (Instant::now(), usize::MAX);
        let mut queue = ProposalQueue::new();
        (0..USER_COMMANDS_MAX + 2).for_each(|number| queue.push(Class::User, number, now));
        queue.push(Class::Cluster, failover, now);
        let first = (0..USER_COMMANDS_MAX).chain([failover]).collect();
        assert_eq!(queue.take(in_flight(0, 0), now), Some((Routine, first)));
        let rest = vec![USER_COMMANDS_MAX, USER_COMMANDS_MAX + 1];
        assert_eq!(queue.take(in_flight(0, 1), now), Some((Routine, rest)));
        assert_eq!(queue.take(in_flight(0, 0), now), None);
    }

    #[test]
    fn hand_over_command_bypasses_queued_routine_commands() {
        let now = Instant::now();
        let mut queue = queue(now);
        assert_eq!(queue.take(in_flight(0, 2), now), Some((HandOver, vec!["commit"])));
        assert_eq!(queue.take(in_flight(0, 2), now + HOLD_MAX), None);
        assert_eq!(queue.held_until(in_flight(0, 2)), None);
    }

    #[test]
    fn routine_commands_are_held_until_the_hand_over_is_answered() {
        let now = Instant::now();
        let mut queue = queue(now);
        assert_eq!(queue.take(in_flight(0, 0), now), Some((HandOver, vec!["commit"])));
        assert_eq!(queue.take(in_flight(1, 0), now), None);
        assert_eq!(queue.take(in_flight(0, 0), now), Some((Routine, vec!["report"])));
        assert_eq!(queue.take(in_flight(0, 0), now + HOLD_MAX), None);
    }

    #[test]
    fn queue_flushes_all_held_commands_after_the_hold_timeout() {
        let now = Instant::now();
        let mut queue = queue(now);
        queue.push(Class::Cluster, "later", now + HOLD_MAX / 2);
        assert_eq!(queue.take(in_flight(2, 0), now + HOLD_MAX / 2), None);
        assert_eq!(queue.held_until(in_flight(2, 0)), Some(now + HOLD_MAX));
        assert_eq!(
            queue.take(in_flight(2, 0), now + HOLD_MAX),
            Some((Routine, vec!["commit", "report", "later"]))
        );
    }
}
