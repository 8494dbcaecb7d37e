//! Decides whether this host offers a Ceph pool. Does no I/O.
//!
//! ```text
//!   offered ── no answer ──► stalled, still offered ── other hosts get answers for 30 s ──► not offered
//!      └────── an error, such as a wrong key ─────────────────────────────────────────────► not offered
//! ```
//!
//! A successful check offers the pool again. A host cannot tell a stalled Ceph from its own broken link, so the leader says
//! whether the other hosts wait too.

use std::time::Duration;

use drover_proto::v1::PoolStatus;
use tokio::time::Instant;

use crate::storage::stalls::CEPH_KIND;

/// How long a stall may affect only this host. With default timers, Ceph's clients recover from a lost host within 30 s.
const LONE_STALL_MAX: Duration = Duration::from_secs(30);
/// The most that one heartbeat adds to a lone stall. Nothing is known about the time in which no leader answered.
const HEARTBEAT_GAP_MAX: Duration = Duration::from_secs(10);
/// The problem of a pool before its first check. Without one, its unknown free space would be shown as zero.
const UNCHECKED: &str = "Ceph's first answer is still outstanding";

/// The result of a pool check.
pub(super) enum Finding {
    /// The size and the free space, in bytes.
    Usable(u64, u64),
    /// Ceph has not answered; with the text for users.
    Silent(String),
    /// The check has failed with this error.
    Broken(String),
}

pub(super) struct Availability {
    is_offered: bool,
    finding: Option<Finding>,
    /// How long the stall has affected only this host, and when the leader last said so.
    lone_stall: Option<(Duration, Instant)>,
}

impl Availability {
    /// `is_offered`: whether the pool is offered before its first check.
    pub(super) fn new(is_offered: bool) -> Self {
        Self {
            is_offered,
            finding: None,
            lone_stall: None,
        }
    }

    pub(super) fn is_checked(&self) -> bool {
        self.finding.is_some()
    }

    pub(super) fn is_silent(&self) -> bool {
        matches!(self.finding, Some(Finding::Silent(_)))
    }

    pub(super) fn note_check(&mut self, finding: Finding) {
        match finding {
            Finding::Usable(..) => self.is_offered = true,
            Finding::Broken(_) => self.is_offered = false,
            Finding::Silent(_) => {}
        }
        (self.finding, self.lone_stall) = (Some(finding), None);
    }

    /// Records the answer to a heartbeat. Returns whether it has ended the offer.
    pub(super) fn note_heartbeat(&mut self, is_shared: bool, now: Instant) -> bool {
        if is_shared || !self.is_offered || !self.is_silent() {
            self.lone_stall = None;
            return false;
        }
        let (before, last) = self.lone_stall.unwrap_or((Duration::ZERO, now));
        let lasted = before + now.saturating_duration_since(last).min(HEARTBEAT_GAP_MAX);
        self.lone_stall = Some((lasted, now));
        self.is_offered = lasted < LONE_STALL_MAX;
        !self.is_offered
    }

    /// `None` for a new pool that has not been checked.
    pub(super) fn status(&self, name: &str) -> Option<PoolStatus> {
        // `unresponsive` stays false: a check has its own connection, so only each VMM can tell whether its disks hang.
        let mut status = PoolStatus {
            name: name.to_owned(),
            kind: CEPH_KIND.to_owned(),
            clones_instantly: Some(true),
            stalled: self.is_offered && !matches!(self.finding, Some(Finding::Usable(..))),
            ..PoolStatus::default()
        };
        match &self.finding {
            None if !self.is_offered => return None,
            None => UNCHECKED.clone_into(&mut status.problem),
            Some(Finding::Usable(size, free)) => (status.size_bytes, status.free_bytes) = (*size, *free),
            Some(Finding::Silent(problem) | Finding::Broken(problem)) => status.problem.clone_from(problem),
        }
        Some(status)
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    fn silent(is_offered: bool) -> Availability {
        let mut pool = Availability::new(is_offered);
        pool.note_check(Finding::Silent("silent".to_owned()));
        pool
    }

    fn shown(pool: &Availability) -> (bool, String) {
        let status = pool.status("ceph1").unwrap();
        (status.stalled, status.problem)
    }

    /// The second at which a stalled pool is withdrawn, with a heartbeat in each second of the periods.
    fn withdrawn_at(periods: &[(Range<u64>, bool)]) -> Option<u64> {
        let (mut pool, start) = (silent(true), Instant::now());
        periods.iter().cloned().find_map(|(mut seconds, is_shared)| {
            seconds.find(|second| pool.note_heartbeat(is_shared, start + Duration::from_secs(*second)))
        })
    }

    #[test]
    fn only_an_uninterrupted_lone_stall_withdraws_the_pool() {
        assert_eq!(withdrawn_at(&[(0..999, true)]), None);
        assert_eq!(withdrawn_at(&[(0..999, false)]), Some(30));
        assert_eq!(
            withdrawn_at(&[(0..29, false), (29..500, true), (500..999, false)]),
            Some(530)
        );
    }

    #[test]
    fn a_long_time_without_a_leader_does_not_withdraw_the_pool() {
        assert_eq!(withdrawn_at(&[(0..5, false), (500..510, false)]), None);
    }

    #[test]
    fn an_error_withdraws_the_pool_until_a_check_succeeds() {
        let mut pool = silent(true);
        assert_eq!(shown(&pool), (true, "silent".to_owned()));
        pool.note_check(Finding::Broken("wrong key".to_owned()));
        assert_eq!(shown(&pool), (false, "wrong key".to_owned()));
        pool.note_check(Finding::Usable(2, 1));
        assert_eq!(shown(&pool), (false, String::new()));
    }

    #[test]
    fn only_a_known_pool_is_offered_before_ceph_has_answered() {
        assert_eq!(shown(&Availability::new(true)), (true, UNCHECKED.to_owned()));
        assert_eq!(Availability::new(false).status("ceph1"), None);
        assert_eq!(shown(&silent(false)), (false, "silent".to_owned()));
    }
}
