//! Sets `noout` on the OSDs of hosts that may go down, and clears it afterwards.
//!
//! ```text
//!   wanted ──> recorded in the log ──> set ── not wanted ──> unset ── no late call is possible ──> record deleted
//! ```
//!
//! A flag without a record is the administrator's, and is never changed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use drover_failpoints::seeded_bug;
use drover_proto::v1::{CephAction, CephCluster, CephDaemon, CephOsd, NoteCeph};
use drover_state::State;

use super::changes::{Change, LATE_CHANGE_MAX};
use super::reading::Reading;

/// How long daemons may take to return after maintenance or a cluster shutdown.
pub(super) const RETURN_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Clone, Copy, Debug)]
struct LastWanted {
    at: Instant,
    /// False after a cluster shutdown, and if the reason is unknown to this leader.
    for_permit: bool,
}

#[derive(Debug, Default)]
pub(super) struct Flags {
    /// Numbers of the OSDs that should have the flag.
    wanted: BTreeSet<u32>,
    /// The recorded OSDs, by number.
    recorded: BTreeMap<u32, LastWanted>,
}

impl Flags {
    pub(super) fn refresh(&mut self, state: &State, record: &CephCluster, now: Instant) {
        let (permit, in_shutdown) = (state.ceph().permit.as_ref(), state.shutdown().is_some());
        let is_wanted = |osd: &&CephDaemon| {
            (in_shutdown && state.host(&osd.host).is_some())
                || permit.is_some_and(|permit| permit.awaited.contains(&osd.id))
        };
        self.wanted = record
            .osds()
            .filter(is_wanted)
            .filter_map(|osd| osd.osd)
            .collect();
        let before = std::mem::take(&mut self.recorded);
        for number in &record.flagged_osds {
            let is_wanted = self.wanted.contains(number);
            let kept = before.get(number).copied().filter(|_| !is_wanted);
            let last = kept.unwrap_or(LastWanted {
                at: now,
                for_permit: is_wanted && !in_shutdown,
            });
            self.recorded.insert(*number, last);
        }
    }

    /// The OSDs that should have the flag and lack it.
    pub(super) fn missing<'a>(&'a self, reading: &'a Reading) -> impl Iterator<Item = &'a CephOsd> {
        reading
            .map
            .osds
            .iter()
            .filter(move |osd| !osd.noout && self.wanted.contains(&osd.number))
    }

    pub(super) fn is_any_wanted(&self) -> bool {
        !self.wanted.is_empty()
    }

    /// The records to add and to delete.
    pub(super) fn note(&self, reading: &Reading) -> NoteCeph {
        let set = reading
            .map
            .osds
            .iter()
            .filter(|osd| osd.noout && !seeded_bug("ceph-flag-forgotten"));
        let set: BTreeSet<u32> = set.map(|osd| osd.number).collect();
        let expired = self
            .recorded
            .iter()
            .filter(|(_, last)| reading.began >= last.at + LATE_CHANGE_MAX);
        let missing = self.missing(reading).map(|osd| osd.number);
        NoteCeph {
            flagged: missing
                .filter(|number| !self.recorded.contains_key(number))
                .collect(),
            unflagged: expired
                .map(|(number, _)| *number)
                .filter(|number| !set.contains(number))
                .collect(),
            ..NoteCeph::default()
        }
    }

    pub(super) fn changes(&self, reading: &Reading) -> Vec<Change> {
        let to_set = self
            .missing(reading)
            .filter(|osd| self.recorded.contains_key(&osd.number));
        let to_unset = reading.map.osds.iter().filter(|osd| {
            // The permit has already waited for its OSDs.
            let is_over =
                |last: &LastWanted| osd.up || last.for_permit || reading.began >= last.at + RETURN_TIMEOUT;
            osd.noout
                && !self.wanted.contains(&osd.number)
                && self.recorded.get(&osd.number).is_some_and(is_over)
                && !seeded_bug("ceph-flag-forgotten")
        });
        let set = Change::for_osds(CephAction::SetNoout, to_set.map(|osd| &osd.uuid));
        let unset = Change::for_osds(CephAction::UnsetNoout, to_unset.map(|osd| &osd.uuid));
        set.into_iter().chain(unset).collect()
    }
}
