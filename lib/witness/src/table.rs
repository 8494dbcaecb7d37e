//! When a witness last heard each host, and for which runs. No IO and no clock: callers pass the time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use drover_proto::v1::{KeeperRuns, RunId, RunSilences};

/// Most hosts in the table: twice the size of the largest cluster.
pub(crate) const HOSTS_MAX: usize = 2_000;
/// Longest fence. The leader repeats it for as long as it is needed.
pub const FENCE_MAX: Duration = Duration::from_secs(120);
/// Most runs in each list of a call. A call with more counts for all runs of its host.
pub const RUNS_MAX: usize = 1_024;
/// Longest name of a VM, in bytes.
const NAME_BYTES_MAX: usize = 63;

/// The latest call of a host.
struct Call {
    at: Instant,
    runs: KeeperRuns,
    /// The time of the last call that may have extended a run outside `runs.extended`.
    other_runs_at: Instant,
}

/// The memory of a witness.
pub(crate) struct Table {
    heard: BTreeMap<String, Call>,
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
    pub(crate) fn hear(&mut self, host: &str, runs: Option<KeeperRuns>, now: Instant) -> bool {
        if self.fences.get(host).is_some_and(|until| now < *until) {
            return false;
        }
        let (earlier, runs) = (self.heard.remove(host), runs.filter(is_bounded));
        let at = earlier.as_ref().map_or(now, |earlier| now.max(earlier.at));
        let other_runs_at = match (&runs, earlier) {
            (None, _) => at,
            (Some(_), None) => self.floor,
            (Some(runs), Some(earlier)) if extended(&earlier.runs).is_subset(&extended(runs)) => {
                earlier.other_runs_at
            }
            (Some(_), Some(earlier)) => earlier.at,
        };
        if self.heard.len() >= HOSTS_MAX {
            self.evict_oldest();
        }
        let runs = runs.unwrap_or_default();
        self.heard.insert(
            host.to_owned(),
            Call {
                at,
                runs,
                other_runs_at,
            },
        );
        true
    }

    fn evict_oldest(&mut self) {
        if let Some(oldest) = self.heard.values().map(|call| call.at).min() {
            self.heard.retain(|_, call| call.at > oldest);
            self.floor = self.floor.max(oldest);
        }
    }

    /// A time for which the host has certainly not been heard.
    pub(crate) fn silence(&self, host: &str, now: Instant) -> Duration {
        match self.heard.get(host) {
            Some(call) => now.saturating_duration_since(call.at),
            None if drover_failpoints::seeded_bug("witness-restart-is-silence") => Duration::from_secs(3_600),
            None => now.saturating_duration_since(self.floor),
        }
    }

    /// Times for which the host's keeper has certainly not named its runs.
    pub(crate) fn run_silences(&self, host: &str, now: Instant) -> RunSilences {
        let call = self.heard.get(host);
        let other_runs_at = call.map_or(self.floor, |call| call.other_runs_at);
        RunSilences {
            latest: call.map(|call| call.runs.clone()),
            latest_ms: whole_ms(self.silence(host, now)),
            other_runs_ms: whole_ms(now.saturating_duration_since(other_runs_at)),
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

/// The time for which a witness has not heard of `run`, according to its answer.
pub fn run_silence(answer: &RunSilences, run: &RunId) -> Duration {
    let is_named = answer.latest.iter().any(|runs| runs.extended.contains(run));
    Duration::from_millis(if is_named {
        answer.latest_ms
    } else {
        answer.other_runs_ms
    })
}

pub(crate) fn whole_ms(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

fn extended(runs: &KeeperRuns) -> BTreeSet<(&str, u64)> {
    runs.extended
        .iter()
        .map(|run| (run.vm.as_str(), run.epoch))
        .collect()
}

fn is_bounded(runs: &KeeperRuns) -> bool {
    let mut all = runs
        .exited
        .iter()
        .flat_map(|exited| &exited.run)
        .chain(&runs.extended);
    runs.extended.len().max(runs.exited.len()) <= RUNS_MAX && all.all(|run| run.vm.len() <= NAME_BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn a_new_witness_counts_every_host_as_heard_at_its_start() {
        let start = Instant::now();
        let mut table = Table::new(start);
        assert!(table.hear("host1", None, start + 2 * SECOND));
        assert_eq!(table.silence("host1", start + 3 * SECOND), SECOND);
        assert_eq!(table.silence("host2", start + 3 * SECOND), 3 * SECOND);
    }

    #[test]
    fn a_witness_records_every_call() {
        let start = Instant::now();
        let mut table = Table::new(start);
        for second in [1, 4_u32] {
            assert!(table.hear("host1", None, start + second * SECOND));
        }
        assert_eq!(table.silence("host1", start + 5 * SECOND), SECOND);
    }

    #[test]
    fn a_fenced_host_is_neither_answered_nor_recorded_until_the_fence_ends() {
        let start = Instant::now();
        let mut table = Table::new(start);
        assert!(table.hear("host1", None, start + SECOND));
        table.fence(&["host1".to_owned()], Duration::MAX, start + SECOND);
        assert!(!table.hear("host1", None, start + 2 * SECOND));
        assert!(table.hear("host2", None, start + 2 * SECOND));
        assert_eq!(table.silence("host1", start + 3 * SECOND), 2 * SECOND);
        assert!(table.hear("host1", None, start + SECOND + FENCE_MAX));
    }

    #[test]
    fn a_full_table_never_overstates_a_silence() {
        let start = Instant::now();
        let mut table = Table::new(start);
        let hosts = (1..).zip((0..HOSTS_MAX + 10).map(|number| format!("host{number}")));
        for (second, host) in hosts.clone() {
            assert!(table.hear(&host, None, start + second * SECOND));
        }
        assert_eq!(table.heard.len(), HOSTS_MAX);
        for (second, host) in hosts {
            let silence = table.silence(&host, start + 5_000 * SECOND);
            assert!(silence <= (5_000 - second) * SECOND, "{host}: {silence:?}");
        }
    }

    /// Tries every sequence of four calls. Each names a subset of two runs, or is the call of an older keeper.
    #[test]
    fn the_silence_of_a_run_is_never_overstated() {
        let start = Instant::now();
        for sequence in 0..5_u32.pow(4) {
            let (mut table, mut named_s) = (Table::new(start), [0, 0]);
            for second in 1..=4 {
                let epochs = [Some(&[][..]), Some(&[0]), Some(&[1]), Some(&[0, 1]), None];
                let epochs = epochs[(sequence / 5_u32.pow(second - 1) % 5) as usize];
                assert!(table.hear("host1", epochs.map(runs), start + second * SECOND));
                let answer = table.run_silences("host1", start + second * SECOND);
                for (epoch, named_s) in (0..).zip(&mut named_s) {
                    if epochs.is_none_or(|epochs| epochs.contains(&epoch)) {
                        *named_s = second;
                    }
                    let silence = crate::run_silence(&answer, &runs(&[epoch]).extended[0]);
                    assert!(silence <= (second - *named_s) * SECOND, "sequence {sequence}");
                }
            }
        }
    }

    #[test]
    fn a_run_that_is_no_longer_named_falls_silent_while_its_host_is_heard() {
        let start = Instant::now();
        let mut table = Table::new(start);
        for (second, epochs) in [(1, &[1, 2][..]), (2, &[2]), (7, &[2, 3])] {
            assert!(table.hear("host1", Some(runs(epochs)), start + second * SECOND));
        }
        let answer = table.run_silences("host1", start + 8 * SECOND);
        assert_eq!((answer.latest_ms, answer.other_runs_ms), (1_000, 7_000));

        assert!(table.hear("host1", Some(runs(&[2; RUNS_MAX + 1])), start + 9 * SECOND));
        assert_eq!(table.run_silences("host1", start + 9 * SECOND).other_runs_ms, 0);
    }

    fn runs(epochs: &[u64]) -> KeeperRuns {
        let run = |&epoch| RunId {
            vm: "vm1".to_owned(),
            epoch,
        };
        KeeperRuns {
            extended: epochs.iter().map(run).collect(),
            exited: Vec::new(),
        }
    }
}
