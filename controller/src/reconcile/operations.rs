//! The time limits of operations: abandons those whose clients are silent, and ends waits for hosts that do not return.
//! A new leader restarts each timeout on its monotonic clock.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use drover_proto::v1::ExpireOperation;
use drover_proto::v1::command::Kind;
use drover_state::State;
use drover_state::limits::OPERATION_WAIT_MS;

use super::{Clock, Reconciler};
use crate::leader::memory::LeaderMemory;

pub(super) struct Operations {
    memory: Arc<LeaderMemory>,
    /// When each operation started waiting, keyed by operation id and revision.
    waits: BTreeMap<(String, u64), Instant>,
}

impl Operations {
    pub(super) fn new(memory: Arc<LeaderMemory>) -> Self {
        Self {
            memory,
            waits: BTreeMap::new(),
        }
    }

    fn abandoned(&self, state: &State, now: Instant) -> Vec<ExpireOperation> {
        let (renewals, open) = (&self.memory.renewals, state.operations_with_clients());
        let ids: BTreeSet<&str> = open.iter().map(|(id, _)| id.as_str()).collect();
        renewals.retain(|id| ids.contains(id));
        open.iter()
            .filter(|(id, limit_ms)| renewals.silence(id, now) > Duration::from_millis((*limit_ms).into()))
            .map(|(id, _)| ExpireOperation {
                id: id.clone(),
                abandoned: true,
                revision: 0,
            })
            .collect()
    }

    fn overdue(&mut self, state: &State, now: Instant) -> Vec<ExpireOperation> {
        let before = std::mem::take(&mut self.waits);
        // During a cluster shutdown the hosts are off on purpose, so waits for them do not expire.
        if state.shutdown().is_some() {
            return Vec::new();
        }
        for wait in state.operations_with_limited_waits() {
            let since = before.get(&wait).copied().unwrap_or(now);
            self.waits.insert(wait, since);
        }
        self.waits
            .iter()
            .filter(|(_, since)| {
                now.saturating_duration_since(**since) > Duration::from_millis(OPERATION_WAIT_MS)
            })
            .map(|((id, revision), _)| ExpireOperation {
                id: id.clone(),
                abandoned: false,
                revision: *revision,
            })
            .collect()
    }
}

impl Reconciler for Operations {
    const NAME: &'static str = "operations";
    const PERIOD: Duration = Duration::from_millis(500);

    fn begin(&mut self, _term: u64) {
        self.memory.renewals.retain(|_| false);
        self.waits.clear();
    }

    fn is_idle(&self, state: &State) -> bool {
        self.waits.is_empty() && state.operations_with_clients().is_empty()
    }

    fn plan(&mut self, state: &State, now: Clock) -> Vec<Kind> {
        let mut expired = self.abandoned(state, now.instant);
        expired.extend(self.overdue(state, now.instant));
        expired.into_iter().map(Kind::ExpireOperation).collect()
    }
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::{BeginOperationRequest, RaiseFeatureLevel};
    use drover_state::levels::OPERATIONS;

    use super::*;
    use crate::reconcile::tests_support::{apply, cluster, memory};

    #[test]
    fn renewal_or_leader_change_resets_the_idle_timeout() {
        let (mut state, memory, start) = (cluster(), memory(), Instant::now());
        apply(
            &mut state,
            Kind::RaiseFeatureLevel(RaiseFeatureLevel { level: OPERATIONS }),
        );
        let begin = BeginOperationRequest {
            kind: "validation".into(),
            idle_timeout_ms: 10_000,
            ..Default::default()
        };
        apply(&mut state, Kind::BeginOperation(begin));
        let at = |second| start + Duration::from_secs(second);
        let expires = |task: &mut Operations, second| {
            let instant = at(second);
            !task.plan(&state, Clock { instant, unix_ms: 0 }).is_empty()
        };
        let mut task = Operations::new(memory.clone());
        assert!(!expires(&mut task, 0));
        memory.renewals.note("o1", at(8));
        assert!(!expires(&mut task, 18));
        assert!(expires(&mut task, 19));
        task.begin(2);
        assert!(!expires(&mut task, 20));
        assert!(!expires(&mut task, 30));
        assert!(expires(&mut task, 31));
    }
}
