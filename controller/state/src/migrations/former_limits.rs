//! Finds the migrations that may have run under a host's bandwidth limit that no longer applies. Their durations are
//! useless for forecasts.
//!
//! Bandwidth shares are not stored, so limit changes are read from the events, for as long as those are kept.

use std::collections::BTreeMap;

use drover_proto::v1::Migration;

use crate::migrations::host_bandwidth::{LIMIT_EVENT, host_limit};
use crate::state::State;

/// For each host, the period in which its bandwidth limit differed from the current one, in Unix ms.
#[derive(Debug)]
pub struct FormerLimits<'a>(BTreeMap<&'a str, (u64, u64)>);

impl<'a> FormerLimits<'a> {
    /// Builds the periods in one pass over the events.
    pub fn of(state: &'a State) -> Self {
        let mut changes: BTreeMap<&str, Vec<u64>> = BTreeMap::new();
        for event in state
            .events
            .values()
            .filter(|event| event.kind == LIMIT_EVENT.name())
        {
            if let Some(host) = event.subject.strip_prefix("host/") {
                changes.entry(host).or_default().push(event.time_ms);
            }
        }
        let periods = changes.into_iter().filter_map(|(host, times)| {
            let period = match times[..] {
                [first_ms, .., last_ms] => (first_ms, last_ms),
                // The event that set the limit was pruned, so assume that the limit applied from time 0.
                [removed_ms] if host_limit(state, host).is_none() => (0, removed_ms),
                [set_ms] => (set_ms, set_ms),
                [] => return None,
            };
            Some((host, period))
        });
        Self(periods.collect())
    }

    /// Whether the migration ran while its source or target had a former bandwidth limit.
    pub fn affected(&self, migration: &Migration) -> bool {
        let hosts = [migration.from.as_str(), migration.to.as_str()];
        let mut periods = hosts.into_iter().filter_map(|host| self.0.get(host));
        periods.any(|&(from_ms, until_ms)| migration.created_ms < until_ms && from_ms < migration.changed_ms)
    }
}
