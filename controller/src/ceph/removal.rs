//! Removes daemons from the managed Ceph. No step needs the daemon's host.
//!
//! ```text
//!   LEAVING ── marked out, and no longer needed ──> PURGING ── deleted from Ceph ──> no record
//!      └─ cancelled ──> RETURNING ── marked in, and no late call is possible ──> READY
//! ```
//!
//! A disk is marked out only when the others have room for its data. Until then, the trash yields.
//!
//! A purge can be delayed for any time, so each attempt is checked again. An OSD that Ceph needs again goes back to LEAVING.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use drover_proto::ceph::COPIES;
use drover_proto::v1::{CephAction, CephCluster, CephDaemon, CephPermit, CephPhase, CephQuestion, NoteCeph};
use drover_state::limits::CEPH_CHANGES_MAX;
use drover_state::{State, event_kind};

use super::changes::{Attempts, Change, LATE_CHANGE_MAX};
use super::inventory::event;
use super::reading::{Reading, destroy_question, monitors_on};
use super::removal_checks::awaits_room;

/// How long a new manager may answer commands while the monitors still report its predecessor's statistics.
const FIRST_REPORT_DELAY: Duration = Duration::from_secs(20);

/// Why a leaving daemon cannot be deleted yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Obstacle {
    /// Ceph has not finished making other copies of the disk's data.
    Copying,
    /// Some data is unavailable without the lost disk.
    LastCopy,
    /// Ceph does not need the disk, but has not said so for a quiet period yet.
    Confirming,
    /// A host that the quorum would need may go down, or another monitor is being deleted.
    Maintenance,
    /// The other monitors would have no quorum.
    Quorum,
}

#[derive(Debug, Default)]
pub(super) struct Removals {
    /// The result of [`disk_obstacle`] for each leaving OSD, and since when it has been the same, by ID.
    streaks: BTreeMap<String, (Obstacle, Instant)>,
    /// When this leader first saw each cancellation, by ID.
    returning_since: BTreeMap<String, Instant>,
}

impl Removals {
    pub(super) fn refresh(&mut self, record: &CephCluster, now: Instant) {
        let before = std::mem::take(&mut self.returning_since);
        for osd in in_phase(record, CephPhase::Returning) {
            self.returning_since
                .insert(osd.id.clone(), before.get(&osd.id).copied().unwrap_or(now));
        }
    }

    /// Takes the result of an observation; `None` if it has failed.
    pub(super) fn on_observed(&mut self, record: &CephCluster, reading: Option<&Reading>) {
        let before = std::mem::take(&mut self.streaks);
        let Some(reading) = reading else { return };
        for osd in record.osds().filter(|osd| osd.is_leaving()) {
            let Some(found) = disk_obstacle(record, reading, osd) else {
                continue;
            };
            let since = match before.get(&osd.id) {
                Some(&(earlier, since)) if earlier == found && reading.newly_down.is_empty() => since,
                _ => reading.arrived,
            };
            self.streaks.insert(osd.id.clone(), (found, since));
        }
    }

    pub(super) fn obstacle(
        &self,
        state: &State,
        record: &CephCluster,
        reading: &Reading,
        daemon: &CephDaemon,
    ) -> Option<Obstacle> {
        if !daemon.is_osd() {
            return monitor_obstacle(state, record, reading, daemon);
        }
        let delay = if daemon.lost {
            FIRST_REPORT_DELAY
        } else {
            Duration::ZERO
        };
        match (
            disk_obstacle(record, reading, daemon)?,
            self.streaks.get(&daemon.id),
        ) {
            (Obstacle::Confirming, Some(&(Obstacle::Confirming, since)))
                if reading.ends_quiet_period(record, since + delay) =>
            {
                None
            }
            (found, _) => Some(found),
        }
    }

    /// Whether Ceph has needed the OSD for so long that no purge can still be on its way.
    fn is_needed_again(&self, reading: &Reading, daemon: &CephDaemon) -> bool {
        self.streaks.get(&daemon.id).is_some_and(|&(found, since)| {
            found != Obstacle::Confirming && reading.began >= since + LATE_CHANGE_MAX
        })
    }

    /// The changes of phases that are due.
    pub(super) fn note(
        &self,
        state: &State,
        record: &CephCluster,
        reading: &Reading,
        attempts: &Attempts,
    ) -> NoteCeph {
        let mut note = NoteCeph::default();
        for daemon in &record.daemons {
            let with_phase = |phase: CephPhase| CephDaemon {
                phase: phase.into(),
                ..daemon.clone()
            };
            match daemon.phase() {
                CephPhase::Leaving if self.obstacle(state, record, reading, daemon).is_none() => {
                    note.changed.push(with_phase(CephPhase::Purging));
                }
                CephPhase::Returning if self.has_returned(reading, daemon) => {
                    note.changed.push(with_phase(CephPhase::Ready));
                }
                // Users can cancel the removal or abandon the data only in the earlier phase.
                CephPhase::Purging if self.is_needed_again(reading, daemon) => {
                    note.changed.push(with_phase(CephPhase::Leaving));
                }
                CephPhase::Purging if is_deleted(reading, attempts, daemon) => {
                    let kind = if daemon.is_osd() {
                        event_kind!("ceph.disk_removed")
                    } else {
                        event_kind!("ceph.monitor_removed")
                    };
                    note.events.push(event(kind, daemon, "is removed from Ceph"));
                    note.dropped.push(daemon.clone());
                }
                _ => continue,
            }
            // Each monitor's removal changes the quorum of the next one.
            if !daemon.is_osd() || note.changed.len() + note.dropped.len() == CEPH_CHANGES_MAX {
                break;
            }
        }
        note
    }

    fn has_returned(&self, reading: &Reading, daemon: &CephDaemon) -> bool {
        let since = self.returning_since.get(&daemon.id);
        reading.osd(&daemon.id).is_some_and(|osd| osd.is_in)
            && since.is_some_and(|since| reading.began >= *since + LATE_CHANGE_MAX)
    }
}

fn in_phase(record: &CephCluster, phase: CephPhase) -> impl Iterator<Item = &CephDaemon> {
    record
        .daemons
        .iter()
        .filter(move |daemon| daemon.phase() == phase)
}

pub(super) fn is_pending(record: &CephCluster) -> bool {
    record
        .daemons
        .iter()
        .any(|daemon| daemon.is_leaving() || daemon.phase() == CephPhase::Returning)
}

pub(super) fn questions(record: &CephCluster) -> impl Iterator<Item = CephQuestion> {
    let leaving = record.osds().filter(|osd| osd.is_leaving());
    leaving.map(|osd| destroy_question(&[osd]))
}

/// What one reading says about a leaving OSD. `None`: the OSD has no data that must be kept.
fn disk_obstacle(record: &CephCluster, reading: &Reading, daemon: &CephDaemon) -> Option<Obstacle> {
    let osd = reading.started_osd(&daemon.id)?;
    let is_lost = daemon.lost && !osd.up;
    let is_emptied = !osd.is_in && reading.answer(&destroy_question(&[daemon])) == Some(true);
    if record.pools.is_empty() {
        let staying = record.osds().filter(|osd| !osd.is_leaving());
        let hosts: BTreeSet<&String> = staying.map(|osd| &osd.host).collect();
        // A Ceph that is being dismantled would wait for a third host forever.
        let may_go = is_lost || is_emptied || hosts.len() < COPIES;
        return (!may_go).then_some(Obstacle::Copying);
    }
    if is_lost && daemon.abandon_data {
        return None;
    }
    // Managers erase the statistics of an OSD that is out. So it can count as safe to destroy while it has the last copy.
    Some(match is_lost {
        _ if (is_lost || is_emptied) && reading.is_available() => Obstacle::Confirming,
        true => Obstacle::LastCopy,
        false => Obstacle::Copying,
    })
}

fn monitor_obstacle(
    state: &State,
    record: &CephCluster,
    reading: &Reading,
    monitor: &CephDaemon,
) -> Option<Obstacle> {
    reading.is_up(monitor)?;
    let is_other = |other: &CephDaemon| !other.is_osd() && other.id != monitor.id;
    let removed = [monitor.id.as_str()];
    // The holder's drain may itself wait for this removal, so the permit alone must not prevent it.
    let needs_holder =
        |permit: &CephPermit| !reading.has_quorum_without(&removed, &monitors_on(record, &permit.host));
    if state.ceph().permit.as_ref().is_some_and(needs_holder)
        || in_phase(record, CephPhase::Purging).any(is_other)
    {
        return Some(Obstacle::Maintenance);
    }
    (!reading.has_quorum_without(&removed, &[])).then_some(Obstacle::Quorum)
}

fn deletion(daemon: &CephDaemon) -> Change {
    let (action, osds, name) = match daemon.is_osd() {
        true => (CephAction::Purge, vec![daemon.id.clone()], daemon.host.clone()),
        false => (CephAction::RemoveMonitor, Vec::new(), daemon.id.clone()),
    };
    Change { action, osds, name }
}

/// The map alone does not prove a deletion, because an interrupted one can leave a key or a CRUSH host behind.
fn is_deleted(reading: &Reading, attempts: &Attempts, daemon: &CephDaemon) -> bool {
    reading.is_up(daemon).is_none() && attempts.has_succeeded(&deletion(daemon))
}

pub(super) fn changes(
    state: &State,
    record: &CephCluster,
    reading: &Reading,
    removals: &Removals,
    attempts: &Attempts,
) -> Vec<Change> {
    let is_in = |daemon: &CephDaemon| reading.osd(&daemon.id).map(|osd| osd.is_in);
    let to_mark_out = record
        .osds()
        .filter(|osd| osd.is_leaving() && is_in(osd) == Some(true) && !awaits_room(record, reading, osd));
    let to_mark_in = in_phase(record, CephPhase::Returning).filter(|osd| is_in(osd) == Some(false));
    let to_delete = in_phase(record, CephPhase::Purging).filter(|daemon| {
        let may_go =
            is_in(daemon) != Some(true) && removals.obstacle(state, record, reading, daemon).is_none();
        may_go && !is_deleted(reading, attempts, daemon)
    });
    Change::for_osds(CephAction::MarkOut, to_mark_out.map(|osd| &osd.id))
        .into_iter()
        .chain(Change::for_osds(
            CephAction::MarkIn,
            to_mark_in.map(|osd| &osd.id),
        ))
        .chain(to_delete.map(deletion))
        .collect()
}
