//! Checks a run's options, and chooses and orders its hosts.

use std::collections::BTreeMap;

use drover_proto::v1::{
    Host, MaintenanceHost, MaintenanceOptions, MaintenanceSchedule, MaintenanceState, MaintenanceStep,
    OnStuck, Reason,
};
use drover_proto::{ApiError, Code};

use super::safety::{check_own_cordon, is_left_by_run, is_out};
use crate::backups::minutes_of;
use crate::backups::settings::checked_days;
use crate::fields::{self, check_count, check_max, check_range, invalid, quoted};
use crate::hosts::host_name;
use crate::limits::{DRAIN_MS_MAX, HOSTS_MAX, MAINTENANCE_PARALLEL_MAX};
use crate::requests::labels::check_label;
use crate::state::State;

const TIMEOUT_MS_DEFAULT: u64 = 60 * 60_000;
const SETTLE_MS_DEFAULT: u64 = 20_000;
const WINDOW_MS_DEFAULT: u64 = 4 * 3_600_000;
const WINDOW_MS_MIN: u64 = 60_000;

/// The options with their defaults, and each name once.
pub(crate) fn checked_options(asked: Option<&MaintenanceOptions>) -> Result<MaintenanceOptions, ApiError> {
    let mut options = asked.cloned().unwrap_or_default();
    for (field, names) in [("hosts", &mut options.hosts), ("skip", &mut options.skip)] {
        check_count(field, names.len(), HOSTS_MAX)?;
        for name in std::mem::take(names) {
            fields::text(field, &name)?;
            if !names.contains(&name) {
                names.push(name);
            }
        }
    }
    if !options.label.is_empty() {
        check_label("label", &options.label)?;
        if !options.hosts.is_empty() {
            return Err(invalid(
                "label",
                "label cannot be combined with hosts: omit one".to_owned(),
            ));
        }
    }
    options.parallel = options.parallel.max(1);
    check_max("parallel", options.parallel, MAINTENANCE_PARALLEL_MAX)?;
    if options.rotate && options.parallel > 1 {
        let message = format!(
            "parallel is {}, but a rotation takes one host at a time: omit parallel or rotate",
            options.parallel
        );
        return Err(invalid("parallel", message));
    }
    if OnStuck::try_from(options.on_stuck).is_err() {
        let message = format!("on_stuck is {}, expected fail, wait or stop", options.on_stuck);
        return Err(invalid("on_stuck", message));
    }
    if options.timeout_ms == 0 {
        options.timeout_ms = TIMEOUT_MS_DEFAULT;
    }
    options.settle_ms.get_or_insert(SETTLE_MS_DEFAULT);
    Ok(options)
}

/// The schedule with its defaults. The leader has checked the time zone.
pub(crate) fn checked_schedule(
    state: &State,
    asked: &MaintenanceSchedule,
) -> Result<MaintenanceSchedule, ApiError> {
    if minutes_of(&asked.time).is_none() {
        let message = format!("time is {}, expected 00:00 to 23:59", quoted(&asked.time));
        return Err(invalid("time", message));
    }
    fields::text("time_zone", &asked.time_zone)?;
    let window_ms = Some(asked.window_ms)
        .filter(|ms| *ms > 0)
        .unwrap_or(WINDOW_MS_DEFAULT);
    check_range("window_ms", window_ms, WINDOW_MS_MIN..=DRAIN_MS_MAX)?;
    let options = checked_options(asked.options.as_ref())?;
    check_hosts_exist(state, &options)?;
    Ok(MaintenanceSchedule {
        time: asked.time.clone(),
        days: checked_days("days", &asked.days)?,
        time_zone: fields::non_empty_or(&asked.time_zone, "UTC").to_owned(),
        window_ms,
        options: Some(options),
        ..MaintenanceSchedule::default()
    })
}

/// Refuses a name that no host has.
pub(crate) fn check_names(state: &State, field: &str, names: &[String]) -> Result<(), ApiError> {
    names
        .iter()
        .find(|name| state.host(name).is_none())
        .map_or(Ok(()), |name| {
            let message = format!("host {} not found; see `ctl host list`", quoted(name));
            Err(ApiError::new(Code::HostNotFound, message).field(field))
        })
}

/// Refuses options that name an unknown host, or choose no host.
pub(crate) fn check_hosts_exist(state: &State, options: &MaintenanceOptions) -> Result<(), ApiError> {
    check_names(state, "hosts", &options.hosts)?;
    check_names(state, "skip", &options.skip)?;
    let (label, chosen) = (&options.label, chosen(state, options));
    let is_skipped = |host: &&Host| options.skip.iter().any(|name| name == host_name(host));
    let (field, message) = match chosen[..] {
        [] if label.is_empty() => ("hosts", "the cluster has no hosts".to_owned()),
        [] => (
            "label",
            format!("no host has the label {label}; set it with `ctl host set HOST --label {label}`"),
        ),
        _ if chosen.iter().all(is_skipped) => ("skip", "skip leaves no host to maintain".to_owned()),
        _ => return Ok(()),
    };
    Err(ApiError::new(Code::HostNotFound, message).field(field))
}

fn chosen<'a>(state: &'a State, options: &MaintenanceOptions) -> Vec<&'a Host> {
    if !options.hosts.is_empty() {
        return options.hosts.iter().filter_map(|name| state.host(name)).collect();
    }
    let has_label = |host: &&Host| options.label.is_empty() || host.labels.contains(&options.label);
    state.hosts().filter(has_label).collect()
}

/// The entries of a new run, each in the step `first` unless it is skipped.
///
/// The controllers' hosts get Drover's packages first, and Ceph is upgraded on its monitors first. Hosts that must go alone
/// precede the others, so that these can go together.
pub(crate) fn entries(
    state: &State,
    options: &MaintenanceOptions,
    controller_hosts: &[String],
    first: MaintenanceStep,
) -> Vec<MaintenanceHost> {
    let has_controller = |host: &Host| controller_hosts.iter().any(|name| name == host_name(host));
    let mut hosts = chosen(state, options);
    if let Some(last) =
        (state.maintenance_runs().next_back()).filter(|last| last.state() == MaintenanceState::Expired)
    {
        // Go on where the last run has ended, or the same hosts would miss every window.
        let turns = last
            .hosts
            .iter()
            .enumerate()
            .map(|(at, entry)| (entry.host.as_str(), (entry.step().is_final(), at)));
        let turns: BTreeMap<&str, (bool, usize)> = turns.collect();
        let is_same_order =
            options.hosts.is_empty() || last.options.iter().any(|last| last.hosts == options.hosts);
        hosts.sort_by_key(|host| turns.get(host_name(host)).filter(|_| is_same_order));
    }
    hosts.sort_by_key(|host| {
        let has_monitor = host.ceph.is_some_and(|ceph| ceph.monitors > 0);
        (
            options.with_drover && !has_controller(host),
            options.hosts.is_empty() && !has_monitor,
            options.parallel > 1 && !has_controller(host) && host.ceph.is_none(),
        )
    });
    let entry = |host: &Host| {
        let is_skipped = options.skip.iter().any(|name| name == host_name(host));
        MaintenanceHost {
            host: host_name(host).to_owned(),
            step: if is_skipped {
                MaintenanceStep::Skipped
            } else {
                first
            }
            .into(),
            has_controller: has_controller(host),
            ..MaintenanceHost::default()
        }
    };
    hosts.into_iter().map(entry).collect()
}

/// Skips the hosts that somebody else has cordoned, because nobody is there to decide about them.
pub(crate) fn skip_cordoned(
    state: &State,
    options: &mut MaintenanceOptions,
    entries: &mut [MaintenanceHost],
) {
    for entry in entries.iter_mut().filter(|entry| !entry.step().is_final()) {
        if let Some(Err(fault)) = state.host(&entry.host).map(check_own_cordon) {
            entry.set_step(MaintenanceStep::Skipped);
            entry.failure = Some(Reason::from(fault));
            options.skip.push(entry.host.clone());
        }
    }
}

/// Lets the run go on despite the hosts that are out already, if it was not asked to maintain them. A host that an earlier run
/// has left out does not count: its failure must not cost a second host.
pub(crate) fn excuse_others(state: &State, options: &mut MaintenanceOptions, entries: &[MaintenanceHost]) {
    for host in state.hosts().filter(|host| is_out(host) && !is_left_by_run(host)) {
        let name = host_name(host).to_owned();
        if entries.iter().all(|entry| entry.host != name) && !options.skip.contains(&name) {
            options.skip.push(name);
        }
    }
}
