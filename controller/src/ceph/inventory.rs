//! Keeps the records of daemons equal to Ceph's maps, and reports daemons that go down or return.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use drover_proto::v1::{CephCluster, CephDaemon, CephEvent, CephPermit, CephPhase, NoteCeph};
use drover_state::limits::{CEPH_CHANGES_MAX, CEPH_DAEMONS_MAX};
use drover_state::notifications::EventKind;
use drover_state::{State, event_kind};

use super::locations::{Locations, Owners};
use super::observer::Latest;
use super::reading::{Reading, recorded, with_disk};

/// How long a daemon must be down to cause an event. A restart takes less.
const DOWN_REPORT_DELAY: Duration = Duration::from_secs(30);
/// The memory reserved for adopted daemons, whose settings are unknown, in MiB.
const OSD_MEMORY_MIB: u64 = 6_144;
const MONITOR_MEMORY_MIB: u64 = 2_048;

#[derive(Debug, Default)]
pub(super) struct Inventory {
    /// When each daemon was first found down unexpectedly, by ID.
    down_since: BTreeMap<String, Instant>,
}

impl Inventory {
    pub(super) fn on_reading(&mut self, state: &State, record: &CephCluster, reading: &Reading) {
        let before = std::mem::take(&mut self.down_since);
        for daemon in record.daemons.iter().filter(|daemon| is_in_service(daemon)) {
            let is_expected = state.shutdown().is_some() || state.ceph().has_permit(&daemon.host);
            if !is_expected && reading.is_up(daemon) == Some(false) {
                let since = before.get(&daemon.id).copied().unwrap_or(reading.arrived);
                self.down_since.insert(daemon.id.clone(), since);
            }
        }
    }

    /// The differences between the records and the answer. `None` until the hosts were asked for their addresses.
    pub(super) fn note(
        &self,
        state: &State,
        record: &CephCluster,
        latest: &Latest,
        locations: &Locations,
    ) -> Option<NoteCeph> {
        let (reading, mut note) = (&latest.reading, NoteCeph::default());
        if record.fsid != reading.map.fsid {
            note.pools.push(latest.pool.clone());
            return Some(note);
        }
        let owners = locations.owners(state)?;
        let mut count = record.daemons.len();
        for found in reading.daemons() {
            if note.changed.len() == CEPH_CHANGES_MAX {
                break;
            }
            let old = recorded(record, &found);
            let host = match old {
                Some(old) if keeps_host(state, record, old, &found, &owners, locations) => old.host.as_str(),
                _ => sole_owner(&owners, &found.address),
            };
            let mut new = CephDaemon {
                host: host.to_owned(),
                ..found
            };
            if !record.managed && host.is_empty() {
                note.dropped.extend(old.cloned());
            } else if let Some(old) = old {
                new = merged(old, new, record.managed);
                note.events.extend(self.report(&mut new, reading));
                note.changed.extend((new != *old).then_some(new));
            } else if count < CEPH_DAEMONS_MAX {
                count += 1;
                if record.managed {
                    new.memory_mib = if new.is_osd() {
                        OSD_MEMORY_MIB
                    } else {
                        MONITOR_MEMORY_MIB
                    };
                    note.events.push(event(
                        event_kind!("ceph.adopted"),
                        &new,
                        "was found in Ceph, and is adopted",
                    ));
                }
                note.changed.push(new);
            }
        }
        let is_gone = |daemon: &&CephDaemon| is_in_service(daemon) && reading.is_up(daemon).is_none();
        note.dropped
            .extend(record.daemons.iter().filter(is_gone).cloned());
        note.dropped.truncate(CEPH_CHANGES_MAX);
        Some(note)
    }

    /// Updates `reported_down`, and returns the event for the change.
    fn report(&self, daemon: &mut CephDaemon, reading: &Reading) -> Option<CephEvent> {
        let is_up = reading.is_up(daemon)?;
        let has_lasted = self
            .down_since
            .get(&daemon.id)
            .is_some_and(|since| reading.arrived >= *since + DOWN_REPORT_DELAY);
        let has_changed = if daemon.reported_down { is_up } else { has_lasted };
        has_changed.then(|| report_as(daemon, is_up))
    }
}

fn report_as(daemon: &mut CephDaemon, is_up: bool) -> CephEvent {
    let (kind, what) = match (is_up, daemon.is_osd()) {
        (false, true) => (event_kind!("ceph.disk_down"), "is down"),
        (false, false) => (event_kind!("ceph.monitor_down"), "is down"),
        (true, true) => (event_kind!("ceph.disk_up"), "is up again"),
        (true, false) => (event_kind!("ceph.monitor_up"), "is up again"),
    };
    daemon.reported_down = !is_up;
    event(kind, daemon, what)
}

/// Reports a daemon as down that has not returned with the permit's holder. This precedes the return of the permit, which a
/// maintenance run would otherwise take for a sign of health.
pub(super) fn note_missing(
    state: &State,
    record: &CephCluster,
    reading: &Reading,
    permit: &CephPermit,
) -> Option<NoteCeph> {
    let is_missing = |daemon: &&CephDaemon| {
        let is_awaited = permit.was_cleared && permit.awaited.contains(&daemon.id) && is_in_service(daemon);
        is_awaited && !daemon.reported_down && reading.is_up(daemon) == Some(false)
    };
    let mut daemon = record.daemons.iter().find(is_missing)?.clone();
    Some(NoteCeph {
        revision: state.ceph().revision,
        fsid: record.fsid.clone(),
        events: vec![report_as(&mut daemon, false)],
        changed: vec![daemon],
        ..NoteCeph::default()
    })
}

/// The addresses whose hosts the inventory needs.
pub(super) fn addresses_to_locate(record: &CephCluster, reading: &Reading) -> Vec<String> {
    let needs_host =
        |found: &CephDaemon| !record.managed || recorded(record, found).is_none_or(|old| old.host.is_empty());
    reading
        .daemons()
        .filter(needs_host)
        .map(|found| found.address)
        .collect()
}

pub(super) fn event(kind: EventKind, daemon: &CephDaemon, what: &str) -> CephEvent {
    CephEvent {
        kind: kind.name().to_owned(),
        host: daemon.host.clone(),
        message: format!("{} {what}", with_disk(daemon)),
    }
}

fn is_in_service(daemon: &CephDaemon) -> bool {
    matches!(daemon.phase(), CephPhase::Ready | CephPhase::Returning)
}

fn sole_owner<'a>(owners: &Owners<'a>, address: &str) -> &'a str {
    let hosts = owners.get(address).filter(|hosts| hosts.len() == 1);
    hosts.and_then(|hosts| hosts.first().copied()).unwrap_or_default()
}

/// Whether a daemon stays on its recorded host. A host that is silent, or has only lost the address, keeps its daemons.
fn keeps_host(
    state: &State,
    record: &CephCluster,
    old: &CephDaemon,
    found: &CephDaemon,
    owners: &Owners<'_>,
    locations: &Locations,
) -> bool {
    if record.managed {
        return !old.host.is_empty();
    }
    let has_moved =
        !found.address.is_empty() && found.address != old.address && locations.has_answered(state, &old.host);
    !has_moved && !owners.contains_key(&found.address)
}

/// Completes a record. `ctl ceph join` knows a managed daemon better than Ceph does, so its values take precedence.
fn merged(old: &CephDaemon, found: CephDaemon, managed: bool) -> CephDaemon {
    let mut new = CephDaemon {
        host: found.host,
        osd: found.osd,
        ..old.clone()
    };
    for (kept, seen) in [
        (&mut new.address, found.address),
        (&mut new.device, found.device),
        (&mut new.serial, found.serial),
    ] {
        if !seen.is_empty() && (kept.is_empty() || !managed) {
            *kept = seen;
        }
    }
    if new.size_bytes == 0 {
        new.size_bytes = found.size_bytes;
    }
    new
}
