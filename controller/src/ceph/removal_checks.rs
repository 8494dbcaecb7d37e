//! Refuses a removal that could not finish, or would lose data. `removal` checks the data again before it deletes a disk.

use std::collections::BTreeMap;

use drover_proto::ceph::COPIES;
use drover_proto::v1::{
    CephCluster, CephDaemon, CephPhase, MeasureContentsResponse, RemoveCephDiskRequest, SideEffect,
    SideEffectKind,
};
use drover_proto::{ApiError, Code};
use drover_state::trash_space::Demand;

use super::reading::{Reading, destroy_question, with_host};

/// How full the remaining disks may become, in percent. Ceph warns at 85, and stops copying at 90.
const FILL_PERCENT_MAX: u128 = 80;

/// The space of one host's disks, in bytes.
#[derive(Debug, Default)]
pub(super) struct HostSpace {
    /// The sizes of the disks that take data.
    pub(super) sizes: Vec<u128>,
    /// The data on all of its disks.
    pub(super) used: u128,
}

impl HostSpace {
    pub(super) fn size(&self) -> u128 {
        self.sizes.iter().sum()
    }
}

/// The space of each host that has an OSD up, if the OSD with the UUID `without` takes no data.
pub(super) fn space_by_host<'a>(
    record: &'a CephCluster,
    reading: &Reading,
    without: &str,
) -> BTreeMap<&'a str, HostSpace> {
    let mut hosts: BTreeMap<&str, HostSpace> = BTreeMap::new();
    for daemon in record.osds() {
        let Some(osd) = reading.osd(&daemon.id).filter(|osd| osd.up) else {
            continue;
        };
        let machine = if daemon.host.is_empty() {
            &daemon.address
        } else {
            &daemon.host
        };
        let space = hosts.entry(machine.as_str()).or_default();
        space.used += u128::from(osd.used_bytes);
        if osd.is_in && !daemon.is_leaving() && daemon.id != without {
            // The managers learn the size of a new disk some seconds after its start.
            let size = if osd.size_bytes == 0 {
                daemon.size_bytes
            } else {
                osd.size_bytes
            };
            space.sizes.push(size.into());
        }
    }
    hosts
}

/// The command that removes this disk.
pub(super) fn remove_command(osd: &CephDaemon) -> String {
    format!("ctl ceph remove-disk {}:{}", osd.host, osd.name())
}

fn refuse<T>(message: String) -> Result<T, ApiError> {
    Err(ApiError::new(Code::CephUnsafe, message))
}

/// Whether the request needs [`check_disk`]. The others are harmless, repeat an accepted one, or are refused by `apply`.
pub(crate) fn needs_check(record: &CephCluster, osd: &CephDaemon, asked: &RemoveCephDiskRequest) -> bool {
    let is_repeated = osd.is_leaving() && (osd.lost, osd.abandon_data) == (asked.lost, asked.abandon_data);
    if asked.cancel || is_repeated || osd.phase() == CephPhase::Purging {
        return false;
    }
    asked.lost || !(asked.abandon_data || record.pools.is_empty())
}

/// The data in the `trash` does not count, because it yields to the removal. Returns that effect, if it is needed.
pub(crate) fn check_disk(
    record: &CephCluster,
    reading: &Reading,
    daemon: &CephDaemon,
    asked: &RemoveCephDiskRequest,
    trash: MeasureContentsResponse,
) -> Result<Option<SideEffect>, ApiError> {
    let Some(osd) = reading.started_osd(&daemon.id) else {
        return Ok(None);
    };
    let name = with_host(daemon);
    if asked.lost {
        return match osd.up {
            true => refuse(format!(
                "{name} is up, so it is not lost; remove it without --lost"
            )),
            false if asked.abandon_data || record.pools.is_empty() => Ok(()),
            false => check_lost(reading, &[daemon]),
        }
        .map(|()| None);
    }
    let Some(lack) = lack_of_room(record, reading, daemon, trash.freeable_bytes) else {
        return Ok(lack_of_room(record, reading, daemon, 0).map(|_| SideEffect {
            kind: SideEffectKind::DataDeleted.into(),
            subjects: record.pools.iter().map(|pool| format!("pool/{pool}")).collect(),
            subject_count: u32::try_from(record.pools.len()).unwrap_or(u32::MAX),
            message: "The other disks lack the room, so the trash gives up entries in these pools, and the removal waits for that.".to_owned(),
            ..SideEffect::default()
        }));
    };
    let if_dead = if osd.up {
        ""
    } else {
        ", or use --lost if the disk is dead"
    };
    let if_unmeasured = match trash.is_partial {
        true => ". Not all of the trash could be measured; `ctl trash empty` may free more",
        false => "",
    };
    refuse(format!(
        "without {name}, {lack}; add the new disk first with `ctl ceph join DISK`{if_dead}{if_unmeasured}"
    ))
}

fn lack_of_room(
    record: &CephCluster,
    reading: &Reading,
    daemon: &CephDaemon,
    trash_bytes: u64,
) -> Option<String> {
    let Some((needed, size)) = load_without(record, reading, daemon, trash_bytes) else {
        return Some(format!(
            "fewer than {COPIES} hosts have a working disk for the pool's {COPIES} copies"
        ));
    };
    let percent = (needed * 100).checked_div(size)?;
    (percent >= FILL_PERCENT_MAX).then(|| {
        format!(
            "the disks that take its data would be {percent} % full, and must stay below {FILL_PERCENT_MAX} %"
        )
    })
}

/// Whether less data in the pools would allow the removal of `daemon`, which is refused now.
pub(crate) fn is_too_full(record: &CephCluster, reading: &Reading, daemon: &CephDaemon) -> bool {
    lack_of_room(record, reading, daemon, 0).is_some()
        && lack_of_room(record, reading, daemon, u64::MAX).is_none()
}

/// Whether a leaving disk must not be marked out yet. Its request may have been accepted only because the trash can free
/// the missing space.
pub(super) fn awaits_room(record: &CephCluster, reading: &Reading, daemon: &CephDaemon) -> bool {
    daemon.is_leaving()
        && !(daemon.lost || daemon.abandon_data || record.pools.is_empty())
        && reading.started_osd(&daemon.id).is_some_and(|osd| osd.is_in)
        && lack_of_room(record, reading, daemon, 0).is_some()
}

/// What the trash must give up so that the removal of `daemon` can begin.
pub(super) fn trash_demand(record: &CephCluster, reading: &Reading, daemon: &CephDaemon) -> Option<Demand> {
    let bytes = excess_bytes(record, reading, daemon)?;
    awaits_room(record, reading, daemon).then_some(Demand {
        bytes,
        last_entry: daemon.last_trash_entry,
    })
}

/// The bytes that the pools must lose so that the other disks have room for the data of `daemon`. `None` if they have it,
/// or if a disk is down, which may return with the missing room.
fn excess_bytes(record: &CephCluster, reading: &Reading, daemon: &CephDaemon) -> Option<u64> {
    let is_away =
        |osd: &CephDaemon| osd.id != daemon.id && !osd.is_leaving() && reading.is_up(osd) == Some(false);
    if record.osds().any(is_away) {
        return None;
    }
    let (needed, size) = load_without(record, reading, daemon, 0).filter(|(_, size)| *size > 0)?;
    let excess = (needed * 100).checked_sub(size * FILL_PERCENT_MAX)? / 100;
    Some(u64::try_from(excess / COPIES as u128 + 1).unwrap_or(u64::MAX))
}

/// The data that the fullest hosts have without `daemon` and without `freed_bytes` of the pools' data, and their space.
/// `None` if too few hosts remain.
fn load_without(
    record: &CephCluster,
    reading: &Reading,
    daemon: &CephDaemon,
    freed_bytes: u64,
) -> Option<(u128, u128)> {
    let mut hosts = space_by_host(record, reading, &daemon.id);
    let freed = u128::from(freed_bytes);
    let used = (hosts.values().map(|space| space.used).sum::<u128>()).saturating_sub(freed * COPIES as u128);
    // A disk that is down reports no usage, and an average over the other hosts replaces it.
    let others = hosts.iter().filter(|(host, _)| **host != daemon.host.as_str());
    let per_other_host =
        others.clone().map(|(_, space)| space.used).sum::<u128>() / others.count().max(1) as u128;
    hosts.retain(|_, space| !space.sizes.is_empty());
    // With three hosts, each holds a whole copy.
    match hosts.get(daemon.host.as_str()) {
        _ if hosts.len() < COPIES => None,
        _ if hosts.len() > COPIES => fullest_share(used, hosts.values().map(HostSpace::size).collect()),
        Some(own) => Some((per_other_host.saturating_sub(freed), own.size())),
        None => Some((used / COPIES as u128, hosts.values().map(HostSpace::size).min()?)),
    }
}

/// The data that the fullest group of hosts must take, and its space. A host holds at most one copy, so large hosts cannot
/// relieve small ones of the other copies.
fn fullest_share(used: u128, mut sizes: Vec<u128>) -> Option<(u128, u128)> {
    sizes.sort_unstable();
    let without_largest = |count: usize| {
        let size: u128 = sizes.iter().rev().skip(count).sum();
        (used * (COPIES - count) as u128 / COPIES as u128, size)
    };
    (0..COPIES)
        .map(without_largest)
        .max_by_key(|&(needed, size)| (needed * 100).checked_div(size))
}

fn check_lost(reading: &Reading, osds: &[&CephDaemon]) -> Result<(), ApiError> {
    let is_safe = reading.is_available() || reading.answer(&destroy_question(osds)) == Some(true);
    match osds.iter().find(|osd| reading.started_osd(&osd.id).is_some()) {
        Some(osd) if !is_safe => refuse(format!(
            "{} may have the last copy of some data; bring back the daemons that `ctl ceph status` shows as down, add new disks, or give that data up with `{} --lost --abandon-data`",
            with_host(osd),
            remove_command(osd)
        )),
        _ => Ok(()),
    }
}

/// The OSDs that the removal of `host` would treat as lost.
pub(crate) fn osds_lost_with<'a>(record: &'a CephCluster, host: &str) -> Vec<&'a CephDaemon> {
    record
        .osds()
        .filter(|osd| osd.host == host && osd.phase() != CephPhase::Purging)
        .collect()
}

pub(crate) fn check_host(record: &CephCluster, reading: &Reading, host: &str) -> Result<(), ApiError> {
    let osds = osds_lost_with(record, host);
    if let Some(osd) = osds.iter().find(|osd| reading.is_up(osd) == Some(true)) {
        return refuse(format!(
            "Ceph still uses {}; remove it first with `{}`",
            with_host(osd),
            remove_command(osd)
        ));
    }
    check_lost(reading, &osds)?;
    let leaving = record
        .monitors()
        .filter(|monitor| monitor.host == host || monitor.is_leaving());
    let leaving: Vec<&str> = leaving.map(|monitor| monitor.id.as_str()).collect();
    if record.monitors().any(|monitor| monitor.host == host) && !reading.has_quorum_without(&leaving, &[]) {
        return refuse(format!(
            "without {host}, Ceph's monitors would have no quorum; start those that are down, correct wrong clocks, or run `ctl ceph join --monitor` on another host"
        ));
    }
    Ok(())
}
