//! Explains what is wrong with a Ceph, with a remedy for each problem. The codes are stable, because alerts use them.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use drover_proto::ceph::{COPIES, MONITORS};
use drover_proto::v1::{CephCluster, CephDaemon, CephHealth, CephPhase, CephProblem};
use drover_state::{State, trash_space};

use super::reading::{Reading, with_disk};
use super::removal::Obstacle;
use super::removal_checks::{awaits_room, remove_command, space_by_host, trash_demand};
use super::verdict::is_withdrawn;
use super::watch::Watch;

const NEAR_FULL_PERCENT: u128 = 75;
/// How full a host's other disks may become by rebuilding one of its disks, in percent.
const REBUILT_PERCENT_MAX: u128 = 85;
/// Number of hosts whose OSDs must report a lost OSD before Ceph marks it down (`mon_osd_min_down_reporters`).
const REPORTERS_MIN: usize = 2;
const PERMIT_AGE_MS_MAX: u64 = 3_600_000;
/// How long a wrong clock stays listed without an answer. That covers about 30 calls, of which each may reach a working monitor.
const WRONG_CLOCK_AGE_MAX: Duration = Duration::from_secs(300);
/// The flags of the OSD map that stop I/O, the detection of failures, or repairs.
const HARMFUL_FLAGS: [&str; 9] = [
    "pauserd",
    "pausewr",
    "noup",
    "nodown",
    "noin",
    "noout",
    "nobackfill",
    "norebalance",
    "norecover",
];
/// Ceph's health checks, each with the problem that makes it redundant.
const EXPLAINED: [(&str, &str); 15] = [
    ("OSD_DOWN", "disk_down"),
    ("OSD_HOST_DOWN", "disk_down"),
    ("OSD_ROOT_DOWN", "disk_down"),
    ("MON_DOWN", "monitor_down"),
    ("MGR_DOWN", "no_manager"),
    ("PG_DEGRADED", "copies_missing"),
    ("PG_AVAILABILITY", "writes_blocked"),
    ("OSD_NEARFULL", "near_full"),
    ("POOL_NEARFULL", "near_full"),
    ("OSD_FULL", "full"),
    ("POOL_FULL", "full"),
    ("OSDMAP_FLAGS", "flags_set"),
    ("MON_CLOCK_SKEW", "clocks"),
    ("MON_DISK_LOW", "monitor_near_full"),
    ("TOO_FEW_OSDS", "incomplete"),
];
const ADD_SPACE: &str = "add a disk to each storage host, or delete volumes and snapshots";
const BRING_BACK: &str = "bring back the hosts and disks that are down, or replace them";
const WAIT_OR_INSPECT: &str = "wait; if this lasts for minutes, see `ceph health detail`";
const WAIT: &str = "wait; this ends by itself";

fn warning(code: &str, message: impl Into<String>, remedy: impl Into<String>) -> CephProblem {
    CephProblem {
        code: code.to_owned(),
        severity: CephHealth::Warning.into(),
        message: message.into(),
        remedy: remedy.into(),
    }
}

fn error(code: &str, message: impl Into<String>, remedy: &str) -> CephProblem {
    CephProblem {
        severity: CephHealth::Error.into(),
        ..warning(code, message, remedy)
    }
}

/// The problem of a Ceph without a recent reading.
pub(super) fn of_silence(watch: &Watch) -> CephProblem {
    let message = watch.observer.describe_silence();
    if !watch.observer.is_in_outage() {
        let remedy = "check again in a moment; if this is frequent, check the load of the monitors' hosts";
        return warning("slow_answer", message, remedy);
    }
    let remedy = "check that most monitors run (`systemctl status 'ceph-mon@*'` on their hosts), and that the hosts reach them";
    error("no_answer", message, remedy)
}

/// The wrong clocks in the last answer of a silent Ceph. They make most calls fail, and each gap would restart their alert's delay.
pub(super) fn of_last_clocks(record: &CephCluster, watch: &Watch, now: Instant) -> Option<CephProblem> {
    let last = watch.observer.last(record)?;
    if now > last.arrived + WRONG_CLOCK_AGE_MAX || last.wrong_clocks().is_empty() {
        return None;
    }
    let mut problem = of_clocks(last)?;
    problem.message.insert_str(0, "according to Ceph's last answer, ");
    Some(problem)
}

pub(super) fn of_daemon(
    state: &State,
    record: &CephCluster,
    watch: &Watch,
    reading: Option<&Reading>,
    daemon: &CephDaemon,
) -> Option<CephProblem> {
    let (name, host) = (with_disk(daemon), &daemon.host);
    if daemon.phase() == CephPhase::Joining {
        let remedy = match daemon.is_osd() {
            true => format!(
                "repeat `ctl ceph join DISK` (or `--file SIZE`) on {host}, or run `{}`",
                remove_command(daemon)
            ),
            false => format!("repeat `ctl ceph join` on {host}"),
        };
        return Some(warning(
            "join_unfinished",
            format!("{name} has not finished joining"),
            remedy,
        ));
    }
    if daemon.is_leaving() {
        let (cause, remedy) = removal_progress(state, record, watch, reading, daemon);
        return Some(warning(
            "removal_waits",
            format!("{name} is being removed: {cause}"),
            remedy,
        ));
    }
    let reading = reading?;
    if !reading.is_up(daemon)? {
        let code = if daemon.is_osd() {
            "disk_down"
        } else {
            "monitor_down"
        };
        return Some(warning(
            code,
            format!("{name} is down"),
            remedy_for_down(state, record, daemon),
        ));
    }
    let osd = reading.osd(&daemon.id)?;
    if !osd.is_in && daemon.phase() == CephPhase::Ready {
        let remedy = format!("run `ceph osd in {}`, or remove the disk", osd.number);
        return Some(warning(
            "disk_out",
            format!("{name} is marked out, and gets no data"),
            remedy,
        ));
    }
    let percent = (u128::from(osd.used_bytes) * 100).checked_div(osd.size_bytes.into())?;
    (percent >= NEAR_FULL_PERCENT)
        .then(|| warning("near_full", format!("{name} is {percent} % full"), ADD_SPACE))
}

fn remedy_for_down(state: &State, record: &CephCluster, daemon: &CephDaemon) -> String {
    let host = &daemon.host;
    match daemon.osd {
        _ if state.ceph().has_permit(host) => {
            format!("finish the maintenance of {host}, and run `ctl host restore {host}`")
        }
        _ if !record.managed || host.is_empty() => "start it, or replace it with Ceph's own tools".to_owned(),
        _ if !state.host_is_reachable(host) => {
            format!("bring {host} back; if it is gone for good, run `ctl host remove {host}`")
        }
        Some(number) => format!(
            "see `journalctl -u ceph-osd@{number}` on {host}; if the disk is dead, add a new one with `ctl ceph join DISK`, and run `{} --lost`",
            remove_command(daemon)
        ),
        None => format!("see `journalctl -u ceph-mon@{host}` on {host}, and repeat `ctl ceph join` there"),
    }
}

fn room_remedy(state: &State, record: &CephCluster, reading: &Reading, daemon: &CephDaemon) -> &'static str {
    let demand = trash_demand(record, reading, daemon).unwrap_or_default();
    let yields = |pool: &String| !trash_space::for_removal(state, pool, demand, 1).is_empty();
    match record.pools.iter().any(yields) {
        true => "wait while the trash gives its entries up",
        false => "bring back or add a disk",
    }
}

/// What a removal waits for, and the remedy.
fn removal_progress(
    state: &State,
    record: &CephCluster,
    watch: &Watch,
    reading: Option<&Reading>,
    daemon: &CephDaemon,
) -> (String, String) {
    let Some(reading) = reading else {
        let (cause, remedy) = match watch.observer.is_in_outage() {
            true => ("Ceph does not answer", "bring back most of the monitors"),
            false => ("Ceph has not answered in time", WAIT_OR_INSPECT),
        };
        return (cause.to_owned(), remedy.to_owned());
    };
    if let Some(fault) = watch.attempts.failure_for(&daemon.id) {
        let remedy = "the step is retried; if it keeps failing, repeat `ctl ceph join` on a monitor's host";
        return (format!("a step has failed: {}", fault.message), remedy.to_owned());
    }
    let command = remove_command(daemon);
    let receiving_hosts = || {
        let space = space_by_host(record, reading, "");
        space.values().filter(|host| !host.sizes.is_empty()).count()
    };
    let is_cancellable = state.host(&daemon.host).is_some();
    let (cause, remedy) = match watch.removals.obstacle(state, record, reading, daemon) {
        None => ("it is being deleted from Ceph", WAIT.to_owned()),
        Some(Obstacle::Confirming) => ("confirming that the other disks have all data", WAIT.to_owned()),
        Some(Obstacle::Copying) if is_cancellable && receiving_hosts() < COPIES => (
            "too few hosts have a working disk to take its data",
            format!(
                "bring back or add disks until {COPIES} hosts have one, or keep this disk with `{command} --cancel`"
            ),
        ),
        Some(Obstacle::Copying) if awaits_room(record, reading, daemon) => (
            "the other disks have too little room for its data",
            format!(
                "{}, or keep this disk with `{command} --cancel`",
                room_remedy(state, record, reading, daemon)
            ),
        ),
        Some(Obstacle::Copying) => (
            "its data is not yet copied to other disks",
            format!("wait; the copies need free space and working disks on {COPIES} hosts"),
        ),
        Some(Obstacle::LastCopy) => (
            "it may have the last copy of some data",
            format!(
                "bring back the disks that are down, add new ones, or give that data up with `{command} --lost --abandon-data`"
            ),
        ),
        Some(Obstacle::Maintenance) => (
            "a storage host is in maintenance, or another monitor goes first",
            "end the maintenance with `ctl host restore`".to_owned(),
        ),
        Some(Obstacle::Quorum) => (
            "the other monitors would have no quorum",
            "start those that are down, or run `ctl ceph join --monitor` on another host".to_owned(),
        ),
    };
    (cause.to_owned(), remedy)
}

/// The problems that need no answer from Ceph.
pub(super) fn of_records(
    state: &State,
    record: &CephCluster,
    watch: &Watch,
    now_ms: u64,
) -> Vec<CephProblem> {
    let mut problems = Vec::new();
    if record.managed && record.pools.is_empty() {
        problems.push(incomplete(record));
    }
    if watch.attempts.is_noout_denied {
        problems.push(warning(
            "noout_denied",
            "Drover's key may not change the flag noout, so Ceph may move data during a long maintenance",
            "add to the key's monitor caps: allow command \"osd set-group\" with flags=noout, allow command \"osd unset-group\" with flags=noout",
        ));
    }
    let Some(permit) = state
        .ceph()
        .permit
        .as_ref()
        .filter(|permit| record.gates(&permit.host))
    else {
        return problems;
    };
    let host = &permit.host;
    if now_ms.saturating_sub(permit.since_ms) >= PERMIT_AGE_MS_MAX {
        problems.push(warning(
            "permit_old",
            format!("{host} has held the maintenance permit for over an hour, so Ceph does not rebuild its data, and other drains wait"),
            format!("run `ctl host restore {host}`, or `ctl host uncordon {host}` if it stays down"),
        ));
    }
    let drain = state.host(host).and_then(|host| host.drain.as_ref());
    if let Some(why) = drain
        .filter(|drain| is_withdrawn(state, host, drain))
        .and_then(|drain| drain.reason.as_ref())
    {
        problems.push(warning(
            "drain_unsafe",
            format!("{host} is no longer safe to reboot: {}", why.message),
            format!("keep {host} running until its drain is empty again"),
        ));
    }
    problems
}

fn incomplete(record: &CephCluster) -> CephProblem {
    let is_ready = |daemon: &&CephDaemon| daemon.phase() == CephPhase::Ready && !daemon.host.is_empty();
    let hosts: BTreeSet<&String> = record.osds().filter(is_ready).map(|osd| &osd.host).collect();
    let monitors = record.monitors().filter(is_ready).count();
    let (message, remedy) = match (
        COPIES.saturating_sub(hosts.len()),
        MONITORS.saturating_sub(monitors),
    ) {
        (0, 0) => (
            "the pool does not exist".to_owned(),
            "repeat `ctl ceph join` on a storage host",
        ),
        (0, missing) => (
            format!("the pool needs {missing} more monitor(s)"),
            "run `ctl ceph join --monitor` on another host",
        ),
        (missing, _) => (
            format!("the pool needs {missing} more host(s) with a disk"),
            "run `ctl ceph join DISK` on another host",
        ),
    };
    warning("incomplete", message, remedy)
}

/// Warns of lost hosts whose OSDs Ceph still shows as up, if too few hosts remain to report them. It is no error, because a host
/// may have lost only its agent.
pub(super) fn of_lost_hosts(state: &State, record: &CephCluster, reading: &Reading) -> Option<CephProblem> {
    // Another Ceph may have reporters outside the cluster.
    if !record.managed || record.pools.is_empty() {
        return None;
    }
    let is_lost = |name: &&str| {
        state
            .host(name)
            .is_some_and(|host| !host.is_reachable() && !host.is_heard_by_witnesses())
    };
    let (lost, others): (Vec<&str>, Vec<&str>) =
        space_by_host(record, reading, "").into_keys().partition(is_lost);
    if lost.is_empty() || others.len() >= REPORTERS_MIN {
        return None;
    }
    let hosts = lost.join(", ");
    Some(warning(
        "disks_unconfirmed",
        format!(
            "reads and writes may wait, because the cluster has lost contact with {hosts}; Ceph can show the disks there as up for a minute after a failure"
        ),
        format!("bring {hosts} back, and reboot no other storage host until then"),
    ))
}

/// The problems of the data's copies and space.
pub(super) fn of_data(record: &CephCluster, reading: &Reading) -> Vec<CephProblem> {
    let mut problems = Vec::new();
    let usage = reading.map.usage.unwrap_or_default();
    let share = |groups: u32| format!("{groups} of {} placement groups", usage.placement_groups);
    // The map shows a lost host earlier than the statistics do. Only the managed pool has a known number of copies.
    let space = space_by_host(record, reading, "");
    let hosts = (record.managed && !record.pools.is_empty()).then_some(space.len());
    let repair = match reading
        .daemons()
        .all(|daemon| reading.is_up(&daemon) == Some(true))
    {
        true => WAIT_OR_INSPECT,
        false => BRING_BACK,
    };
    let stops_copying = |flag: &String| matches!(flag.as_str(), "norecover" | "nobackfill" | "norebalance");
    let (copies, finish) = match reading.map.flags.iter().any(stops_copying) {
        true => ("has yet to copy", "unset the flags that pause Ceph's recovery"),
        false => ("is copying", WAIT),
    };
    if hosts.is_some_and(|hosts| hosts < COPIES - 1) {
        problems.push(error(
            "writes_blocked",
            "reads and writes wait, because fewer than two hosts have a disk up",
            BRING_BACK,
        ));
    } else if usage.inactive_groups > 0 {
        let message = format!(
            "{} are not known to be active, so reads and writes may wait",
            share(usage.inactive_groups)
        );
        problems.push(error("writes_blocked", message, repair));
    }
    if hosts == Some(COPIES - 1) {
        let message = "two copies remain and cannot be rebuilt, because only two hosts have a disk up";
        let remedy = "bring back the third host or its disk, or run `ctl ceph join DISK` on a third host";
        problems.push(warning("copies_missing", message, remedy));
    } else if usage.degraded_groups > 0 {
        let remedy = if usage.recovering_groups > 0 {
            finish
        } else {
            repair
        };
        problems.push(warning(
            "copies_missing",
            format!("{} lack a copy", share(usage.degraded_groups)),
            remedy,
        ));
    }
    if usage.recovering_groups > 0 {
        problems.push(warning(
            "recovering",
            format!("Ceph {copies} the data of {}", share(usage.recovering_groups)),
            finish,
        ));
    }
    if let Some(check) = find_check(reading, "OSD_FULL").or_else(|| find_check(reading, "POOL_FULL")) {
        let message = format!("writes wait, because Ceph is full: {}", check.message);
        problems.push(error("full", message, ADD_SPACE));
    }
    for (host, space) in space.iter().filter(|_| hosts == Some(COPIES)) {
        let rest = space.size() - space.sizes.iter().copied().max().unwrap_or(0);
        if rest > 0 && space.used * 100 > rest * REBUILT_PERCENT_MAX {
            problems.push(warning(
                "no_room_to_rebuild",
                format!("if the largest disk of {host} fails, its other disks have no room for the data"),
                format!("add a disk to {host}, or add a fourth storage host"),
            ));
        }
    }
    problems
}

/// The problems of monitors, managers and flags.
pub(super) fn of_services(record: &CephCluster, reading: &Reading) -> Vec<CephProblem> {
    let (map, mut problems) = (&reading.map, Vec::new());
    if record.managed && !record.pools.is_empty() && map.monitors.len() < MONITORS {
        let message = format!(
            "Ceph has only {} of {MONITORS} monitors, and stops if one fails",
            map.monitors.len()
        );
        problems.push(warning(
            "few_monitors",
            message,
            "run `ctl ceph join --monitor` on another host",
        ));
    }
    if !map.has_manager {
        let message = "Ceph has no manager, so its usage is unknown, and drains of storage hosts wait";
        problems.push(warning(
            "no_manager",
            message,
            "see `systemctl status 'ceph-mgr@*'` on the monitors' hosts",
        ));
    }
    problems.extend(of_clocks(reading));
    problems.extend(of_plaintext(record, reading));
    if let Some(check) = find_check(reading, "MON_DISK_LOW") {
        problems.push(warning(
            "monitor_near_full",
            check.message.as_str(),
            "free some space in the file system of /var/lib/ceph/mon; a monitor stops when that is full",
        ));
    }
    for flag in HARMFUL_FLAGS
        .into_iter()
        .filter(|flag| map.flags.iter().any(|set| set == flag))
    {
        let message = format!("the flag {flag} is set for all of Ceph");
        problems.push(if flag.starts_with("pause") {
            let remedy = "run `ceph osd unset pause`";
            error(
                "flags_set",
                format!("guests' disks wait, because {message}"),
                remedy,
            )
        } else {
            let remedy = format!("when it is no longer needed, run `ceph osd unset {flag}`");
            warning("flags_set", message, remedy)
        });
    }
    if let Some(remedy) = reading.group_nodown_remedy() {
        problems.push(warning(
            "flags_set",
            format!("the flag nodown hides failures of {}", map.nodown.join(", ")),
            format!("run `{remedy}`"),
        ));
    }
    let unrecorded = map
        .osds
        .iter()
        .filter(|osd| osd.noout && !record.flagged_osds.contains(&osd.number));
    let unrecorded: Vec<String> = unrecorded.map(|osd| format!("osd.{}", osd.number)).collect();
    if !unrecorded.is_empty() {
        problems.push(warning(
            "flags_set",
            format!(
                "the flag noout is set on {}, and Drover will not clear it",
                unrecorded.join(", ")
            ),
            format!(
                "when it is no longer needed, run `ceph osd unset-group noout {}`",
                unrecorded.join(" ")
            ),
        ));
    }
    problems
}

fn of_clocks(reading: &Reading) -> Option<CephProblem> {
    let remedy = "run `timedatectl set-ntp true` on the monitors' hosts";
    let describe = |(name, ms): (&str, u32)| {
        format!(
            "the clock of mon.{name} differs from the others by {:.1} s",
            f64::from(ms) / 1e3
        )
    };
    let wrong: Vec<String> = reading.wrong_clocks().into_iter().map(describe).collect();
    if wrong.is_empty() {
        return find_check(reading, "MON_CLOCK_SKEW")
            .map(|check| warning("clocks", check.message.as_str(), remedy));
    }
    let message = format!(
        "{}; from 0.6 s on, monitors hold requests, and failovers wait",
        wrong.join(", and ")
    );
    Some(error("clocks", message, remedy))
}

/// Only OSDs matter here, because Ceph's defaults already encrypt the connections to monitors and managers.
fn of_plaintext(record: &CephCluster, reading: &Reading) -> Option<CephProblem> {
    let accepts_plaintext = |daemon: &&CephDaemon| {
        reading
            .osd(&daemon.id)
            .is_some_and(|osd| osd.encrypts == Some(false))
    };
    let place = |daemon: &CephDaemon| match daemon.host.is_empty() {
        true => daemon.name(),
        false => daemon.host.clone(),
    };
    let places: BTreeSet<String> = record.osds().filter(accepts_plaintext).map(place).collect();
    (!places.is_empty()).then(|| {
        warning(
            "unencrypted",
            format!("guests' data crosses the network unencrypted to the disks of {}", Vec::from_iter(places).join(", ")),
            "run `ctl maintenance run --update`, which reboots one host at a time; if this lasts, see docs/runbooks/ceph.md#connections-are-not-encrypted",
        )
    })
}

fn find_check<'a>(reading: &'a Reading, code: &str) -> Option<&'a CephProblem> {
    reading.map.checks.iter().find(|check| check.code == code)
}

/// Ceph's own health checks, except those that `known` problems or Drover's flags explain.
pub(super) fn other_checks(
    record: &CephCluster,
    reading: &Reading,
    known: &[CephProblem],
) -> Vec<CephProblem> {
    let is_explained = |code: &str| match code {
        // Debian 13's managers cannot load their Python modules, and the managed Ceph needs none.
        "MGR_MODULE_DEPENDENCY" => record.managed,
        "OSD_FLAGS" => !reading.map.nodown.is_empty() || reading.map.osds.iter().any(|osd| osd.noout),
        _ => EXPLAINED
            .iter()
            .any(|(check, by)| *check == code && known.iter().any(|problem| problem.code == *by)),
    };
    let convert = |check: &CephProblem| {
        let remedy = remedy_for_check(check);
        // Drover uses none of the managers' modules.
        match check.severity() == CephHealth::Error && !check.code.starts_with("MGR_MODULE_") {
            true => error(&check.code, check.message.as_str(), &remedy),
            false => warning(&check.code, check.message.as_str(), remedy),
        }
    };
    reading
        .map
        .checks
        .iter()
        .filter(|check| !is_explained(&check.code))
        .map(convert)
        .collect()
}

fn remedy_for_check(check: &CephProblem) -> String {
    // Such as "all OSDs are running reef or later but require_osd_release < reef".
    let release = check.message.rsplit_once("require_osd_release < ");
    match (check.code.as_str(), release) {
        ("OSD_SCRUB_ERRORS" | "PG_DAMAGED", _) => {
            "repair the damaged copies, as in docs/runbooks/ceph.md#scrub-errors".to_owned()
        }
        ("OSD_UPGRADE_FINISHED", Some((_, name))) if name.bytes().all(|byte| byte.is_ascii_lowercase()) => {
            format!(
                "when all storage hosts are upgraded, run `ceph osd require-osd-release {name}` on one of them"
            )
        }
        _ => "see `ceph health detail`".to_owned(),
    }
}
