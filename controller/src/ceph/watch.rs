//! The leader's memory of one Ceph.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::time::Instant;

use drover_proto::v1::CephCluster;
use drover_state::State;
use drover_state::levels::CEPH_ON_HOSTS;

use super::changes::{Attempts, Change};
use super::flags::Flags;
use super::inventory::Inventory;
use super::observer::{Observer, key_of};
use super::reading::Reading;
use super::removal::{self, Removals};

/// The watches by [`key_of`].
pub(super) type Watches = BTreeMap<String, Watch>;

#[derive(Debug, Default)]
pub(super) struct Watch {
    pub(super) observer: Observer,
    pub(super) attempts: Attempts,
    pub(super) inventory: Inventory,
    pub(super) flags: Flags,
    pub(super) removals: Removals,
}

impl Watch {
    /// The changes that this Ceph needs.
    pub(super) fn changes(&self, state: &State, record: &CephCluster, reading: &Reading) -> Vec<Change> {
        if state.recovery().is_some() {
            return Vec::new();
        }
        let mut changes = self.flags.changes(reading);
        changes.extend(removal::changes(
            state,
            record,
            reading,
            &self.removals,
            &self.attempts,
        ));
        changes
    }

    /// Whether a wanted flag is not known to be set, although the key may set it.
    pub(super) fn awaits_flags(&self, state: &State, record: &CephCluster, now: Instant) -> bool {
        let fresh = self.observer.fresh(state, record, now);
        self.flags.is_any_wanted()
            && !self.attempts.is_noout_denied
            && fresh.is_none_or(|reading| self.flags.missing(reading).next().is_some())
    }
}

/// Each Ceph that the cluster uses, the managed one first. A pool whose Ceph is unknown gets a record without an fsid.
pub(super) fn records(state: &State) -> Vec<Cow<'_, CephCluster>> {
    if state.feature_level() < CEPH_ON_HOSTS {
        return Vec::new();
    }
    let known = &state.ceph().clusters;
    let mut records: Vec<Cow<'_, CephCluster>> = known.iter().map(Cow::Borrowed).collect();
    records.sort_by_key(|record| !record.managed);
    for pool in state.ceph_pool_names() {
        if !known.iter().any(|record| record.pools.contains(&pool)) {
            records.push(Cow::Owned(CephCluster {
                pools: vec![pool],
                ..CephCluster::default()
            }));
        }
    }
    records
}

/// The Cephs for which a drain of `host` waits.
pub(super) fn gating<'a>(state: &'a State, host: &'a str) -> impl Iterator<Item = &'a CephCluster> {
    state
        .ceph()
        .clusters
        .iter()
        .filter(move |record| record.gates(host))
}

pub(super) fn last_reading<'a>(watches: &'a Watches, record: &CephCluster) -> Option<&'a Reading> {
    watches.get(key_of(record))?.observer.last(record)
}
