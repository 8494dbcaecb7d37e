//! Deletes the entries of the trash that have expired, and those whose pools need the space.
//!
//! ```text
//!   a pool is below its margin ──> a round of entries is given up ──> hosts remove them ──> the pool is measured again
//!              ^                                                                                   │
//!              └───────────────────── still below: a round of twice as many ───────────────────────┘
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use drover_proto::trash::missing_bytes;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{PoolStatus, TrimTrash};
use drover_state::State;
use drover_state::trash_space::{self, Demand};

use super::{Clock, Reconciler};
use crate::leader::memory::LeaderMemory;

/// The time after which all hosts have measured a pool again and reported the result: they measure every 5 s.
const MEASUREMENT_TIME: Duration = Duration::from_secs(7);
/// Maximum number of expired entries in one command.
const EXPIRED_AT_ONCE_MAX: usize = 256;

/// The recent past of a pool in which the trash has entries.
struct History {
    free_bytes: u64,
    /// The space that the pool has lost between its last two measurements, and the time of the second.
    last_loss: (u64, Instant),
    round: Option<Round>,
}

/// The entries that were last given up in a pool that has been short of space since.
struct Round {
    /// Their stored names and content IDs.
    data: Vec<(String, u64)>,
    /// The last time at which their removal was pending.
    pending_at: Instant,
}

impl History {
    fn new(pool: &PoolStatus, now: Instant) -> Self {
        Self {
            free_bytes: pool.free_bytes,
            last_loss: (0, now),
            round: None,
        }
    }

    /// The entries to give up now. The removal of a disk from Ceph waits for `demand`.
    fn plan(&mut self, state: &State, pool: &PoolStatus, demand: Demand, now: Instant) -> Vec<u64> {
        if pool.free_bytes != self.free_bytes || now >= self.last_loss.1 + MEASUREMENT_TIME {
            self.last_loss = (self.free_bytes.saturating_sub(pool.free_bytes), now);
            self.free_bytes = pool.free_bytes;
        }
        if let Some(round) = &mut self.round {
            if round
                .data
                .iter()
                .any(|data| trash_space::is_being_removed(state, data))
            {
                round.pending_at = now;
            }
            if now < round.pending_at + MEASUREMENT_TIME {
                return Vec::new();
            }
        }
        // Space must be free before the guests have written for another measurement and a removal.
        let missing_bytes = missing_bytes(pool, self.last_loss.0.saturating_mul(2));
        let count_min = self.round.as_ref().map_or(1, |round| 2 * round.data.len());
        let chosen = match missing_bytes {
            0 => trash_space::for_removal(state, &pool.name, demand, count_min),
            _ => trash_space::for_space(state, pool, missing_bytes, count_min),
        };
        self.round = (!chosen.is_empty()).then(|| Round {
            data: chosen
                .iter()
                .filter_map(|number| trash_space::data_of(state, *number))
                .collect(),
            pending_at: now,
        });
        chosen
    }
}

pub(super) struct Trash {
    memory: Arc<LeaderMemory>,
    pools: BTreeMap<String, History>,
}

impl Trash {
    pub(super) fn new(memory: Arc<LeaderMemory>) -> Self {
        Self {
            memory,
            pools: BTreeMap::new(),
        }
    }
}

impl Reconciler for Trash {
    const NAME: &'static str = "trash";
    const PERIOD: Duration = Duration::from_secs(1);

    fn begin(&mut self, _: u64) {
        self.pools.clear();
    }

    fn plan(&mut self, state: &State, now: Clock) -> Vec<Kind> {
        if trash_space::is_empty(state) {
            self.pools.clear();
            return Vec::new();
        }
        let mut trim = TrimTrash {
            expired: trash_space::expired(state, now.unix_ms)
                .take(EXPIRED_AT_ONCE_MAX)
                .collect(),
            for_space: Vec::new(),
        };
        let reports = self
            .memory
            .leases
            .fullest_reports(state, |pool| trash_space::has_entries(state, pool));
        self.pools.retain(|name, _| reports.contains_key(name));
        for (name, pool) in reports {
            let demand = self
                .memory
                .ceph
                .planner
                .lock()
                .demand_in(state, &name, now.instant);
            let history = self
                .pools
                .entry(name)
                .or_insert_with(|| History::new(&pool, now.instant));
            trim.for_space
                .extend(history.plan(state, &pool, demand, now.instant));
        }
        Vec::from_iter((trim != TrimTrash::default()).then_some(Kind::TrimTrash(trim)))
    }

    fn is_idle(&self, state: &State) -> bool {
        trash_space::is_empty(state)
    }
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::{RaiseFeatureLevel, Removal, ReportSnapshotRequest, SnapshotUpdate};
    use drover_state::levels::TRASH;

    use super::*;
    use crate::reconcile::tests_support::{apply, cluster, trash_used_volume};

    const GIB: u64 = 1 << 30;

    fn with_entries(count: usize) -> State {
        let mut state = cluster();
        apply(
            &mut state,
            Kind::RaiseFeatureLevel(RaiseFeatureLevel { level: TRASH }),
        );
        for number in 0..count {
            trash_used_volume(&mut state, &format!("v{number}"), "default", 500 * GIB);
        }
        state
    }

    #[test]
    fn a_pool_with_room_yields_only_to_the_removal_of_a_disk() {
        let (state, now) = (with_entries(3), Instant::now());
        let pool = PoolStatus {
            name: "default".into(),
            size_bytes: 4_000 * GIB,
            free_bytes: 2_000 * GIB,
            ..PoolStatus::default()
        };
        let mut history = History::new(&pool, now);
        assert!(history.plan(&state, &pool, Demand::default(), now).is_empty());
        let given_up = |last_entry| {
            let bytes = 501 * GIB;
            History::new(&pool, now).plan(&state, &pool, Demand { bytes, last_entry }, now)
        };
        assert_eq!(given_up(3), [1, 2]);
        assert_eq!(given_up(1), [1], "later deletions can still be undone");
    }

    #[test]
    fn rounds_wait_for_the_removal_and_a_measurement_and_then_double() {
        let mut state = with_entries(4);
        let pool = PoolStatus {
            name: "default".into(),
            size_bytes: 1_000 * GIB,
            ..PoolStatus::default()
        };
        let start = Instant::now();
        let at = |measurements: u32| start + MEASUREMENT_TIME * measurements;
        let mut history = History::new(&pool, start);
        let for_space = history.plan(&state, &pool, Demand::default(), start);
        assert_eq!(for_space, [1]);
        let (volume, content_id) = trash_space::data_of(&state, 1).unwrap();
        apply(
            &mut state,
            Kind::TrimTrash(TrimTrash {
                for_space,
                expired: Vec::new(),
            }),
        );
        assert!(history.plan(&state, &pool, Demand::default(), at(1)).is_empty());

        let removed = ReportSnapshotRequest {
            host: "host1".into(),
            news: SnapshotUpdate::Removed.into(),
            removal: Some(Removal {
                pool: pool.name.clone(),
                volume,
                content_id,
                ..Removal::default()
            }),
            ..ReportSnapshotRequest::default()
        };
        apply(&mut state, Kind::ReportSnapshot(removed));
        assert!(history.plan(&state, &pool, Demand::default(), at(1)).is_empty());
        assert_eq!(history.plan(&state, &pool, Demand::default(), at(2)), [2, 3]);
    }
}
