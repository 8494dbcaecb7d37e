//! When a witness last heard each host. No IO and no clock: callers pass the time.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Most hosts in the table: twice the size of the largest cluster.
pub(crate) const HOSTS_MAX: usize = 2_000;
/// Longest fence. The leader repeats it for as long as it is needed.
pub const FENCE_MAX: Duration = Duration::from_secs(120);

/// The memory of a witness.
pub(crate) struct Table {
    heard: BTreeMap<String, Instant>,
    /// When hosts without an entry count as heard. An earlier process, or an evicted entry, may have heard them until then.
    floor: Instant,
    /// Until when each host's calls are refused.
    fences: BTreeMap<String, Instant>,
}

impl Table {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            heard: BTreeMap::new(),
            floor: now,
            fences: BTreeMap::new(),
        }
    }

    /// Records a call of the host, unless it is fenced. The call may be answered only if this returns true.
    #[must_use]
    pub(crate) fn hear(&mut self, host: &str, now: Instant) -> bool {
        if self.fences.get(host).is_some_and(|until| now < *until) {
            return false;
        }
        if let Some(heard) = self.heard.get_mut(host) {
            *heard = now.max(*heard);
            return true;
        }
        if self.heard.len() >= HOSTS_MAX {
            self.evict_oldest();
        }
        self.heard.insert(host.to_owned(), now);
        true
    }

    fn evict_oldest(&mut self) {
        if let Some(oldest) = self.heard.values().min().copied() {
            self.heard.retain(|_, heard| *heard > oldest);
            self.floor = self.floor.max(oldest);
        }
    }

    /// A time for which the host has certainly not been heard.
    pub(crate) fn silence(&self, host: &str, now: Instant) -> Duration {
        match self.heard.get(host) {
            Some(heard) => now.saturating_duration_since(*heard),
            None if drover_failpoints::seeded_bug("witness-restart-is-silence") => Duration::from_secs(3_600),
            None => now.saturating_duration_since(self.floor),
        }
    }

    /// Refuses the calls of `hosts` for `length`. A fence that does not fit into the table is dropped, which only delays
    /// a failover.
    pub(crate) fn fence(&mut self, hosts: &[String], length: Duration, now: Instant) {
        self.fences.retain(|_, until| now < *until);
        for host in hosts {
            if self.fences.len() < HOSTS_MAX || self.fences.contains_key(host) {
                self.fences.insert(host.clone(), now + length.min(FENCE_MAX));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn a_new_witness_counts_every_host_as_heard_at_its_start() {
        let start = Instant::now();
        let mut table = Table::new(start);
        assert!(table.hear("host1", start + 2 * SECOND));
        assert_eq!(table.silence("host1", start + 3 * SECOND), SECOND);
        assert_eq!(table.silence("host2", start + 3 * SECOND), 3 * SECOND);
    }

    #[test]
    fn a_witness_records_every_call() {
        let start = Instant::now();
        let mut table = Table::new(start);
        for second in [1, 4_u32] {
            assert!(table.hear("host1", start + second * SECOND));
        }
        assert_eq!(table.silence("host1", start + 5 * SECOND), SECOND);
    }

    #[test]
    fn a_fenced_host_is_neither_answered_nor_recorded_until_the_fence_ends() {
        let start = Instant::now();
        let mut table = Table::new(start);
        assert!(table.hear("host1", start + SECOND));
        table.fence(&["host1".to_owned()], Duration::MAX, start + SECOND);
        assert!(!table.hear("host1", start + 2 * SECOND));
        assert!(table.hear("host2", start + 2 * SECOND));
        assert_eq!(table.silence("host1", start + 3 * SECOND), 2 * SECOND);
        assert!(table.hear("host1", start + SECOND + FENCE_MAX));
    }

    #[test]
    fn a_full_table_never_overstates_a_silence() {
        let start = Instant::now();
        let mut table = Table::new(start);
        let hosts = (1..).zip((0..HOSTS_MAX + 10).map(|number| format!("host{number}")));
        for (second, host) in hosts.clone() {
            assert!(table.hear(&host, start + second * SECOND));
        }
        assert_eq!(table.heard.len(), HOSTS_MAX);
        for (second, host) in hosts {
            let silence = table.silence(&host, start + 5_000 * SECOND);
            assert!(silence <= (5_000 - second) * SECOND, "{host}: {silence:?}");
        }
    }
}
