//! Decides whether a maintenance run may start or continue, and which hosts it has left.

use std::collections::BTreeMap;
use std::time::SystemTime;

use drover_proto::v1;

use super::args::MaintenanceArgs;
use super::progress::{Run, each_once, unix_ms};
use crate::failure::{CliError, Exit, Result};
use crate::output::Output;
use crate::text::quoted;
use crate::units::instant;

/// Of a run's cordons.
pub(super) const REASON: &str = "maintenance run";

/// After a longer pause, the same command may be meant as a new run, which must skip no host.
const IDLE_MAX_MS: u64 = 24 * 60 * 60 * 1000;

/// A run that may go ahead.
pub(super) struct Start {
    pub run: Run,
    /// The hosts to do, in their order.
    pub left: Vec<String>,
    /// Whether `run` is the recorded one.
    pub continues: bool,
}

/// `recorded` is the unfinished run, and when it last advanced in Unix milliseconds.
pub(super) fn plan(
    args: &MaintenanceArgs,
    known: &[v1::Host],
    mut recorded: Option<(Run, u64)>,
    out: Output,
) -> Result<Start> {
    let exists = |name: &str| find(known, name).is_some();
    let removed = recorded
        .as_mut()
        .map_or_else(Vec::new, |(run, _)| run.drop_removed(exists));
    let hosts = chosen(args, known, &removed)?;
    for host in &removed {
        out.note(&format!("{host} was removed from the cluster, and is left out"));
    }
    let is_repeated = |run: &Run| run.exec == args.exec && hosts.iter().any(|host| run.done.contains(host));
    let recorded = recorded.filter(|(run, _)| !run.is_complete() || is_repeated(run));
    let is_noted = recorded.is_some();
    let (mut run, continues) = match recorded {
        Some((begun, changed_ms)) if !args.anew => {
            refuse_if_idle(&begun, changed_ms, known)?;
            refuse_if_other(&begun, &args.exec, &hosts)?;
            (begun, true)
        }
        discarded => {
            if let Some((discarded, _)) = discarded {
                warn_of_forgotten(&discarded);
            }
            let exec = args.exec.clone();
            (
                Run {
                    exec,
                    hosts,
                    ..Run::default()
                },
                false,
            )
        }
    };
    run.monitors_first |= args.hosts.is_empty();
    let left = remaining(&run, known);
    refuse_cordoned(&run, &left, known, is_noted, args)?;
    warn_of_abandoned(&left, known);
    for host in run.done_ms.keys() {
        out.note(&format!("{host} is already done"));
    }
    for name in &left {
        if run.ran.contains_key(name) {
            out.note(&format!("the command has already succeeded for {name}"));
        } else if let Some(remedy) = find(known, name).and_then(|host| down_remedy(name, host)) {
            Output::warn(&format!("the run will stop at {name}: {remedy}"));
        }
    }
    Ok(Start { run, left, continues })
}

/// Names the hosts for which a later run repeats the command, although it has succeeded.
fn warn_of_forgotten(discarded: &Run) {
    let hosts = discarded.done.iter().chain(discarded.ran.keys());
    let hosts: Vec<&str> = hosts.map(String::as_str).collect();
    if !hosts.is_empty() {
        Output::warn(&format!(
            "--anew forgets that the command has succeeded for {}; a run that includes such a host repeats it",
            hosts.join(", ")
        ));
    }
}

/// The hosts that the options select. `--hosts` may still name the `removed` hosts of an unfinished run, beside others.
fn chosen(args: &MaintenanceArgs, known: &[v1::Host], removed: &[String]) -> Result<Vec<String>> {
    let is_chosen = |host: &&v1::Host| {
        args.label
            .as_ref()
            .is_none_or(|label| host.labels.contains(label))
    };
    let known: Vec<String> = known
        .iter()
        .filter(is_chosen)
        .filter_map(|host| host.spec.as_ref().map(|spec| spec.name.clone()))
        .collect();
    if let Some(label) = args.label.as_ref().filter(|_| known.is_empty()) {
        let message =
            format!("no host has the label {label}; set it with `ctl host set HOST --label {label}`");
        return Err(CliError::new(Exit::NotFound, "host_not_found", message));
    }
    let mut named = each_once(&args.hosts);
    if named.iter().any(|host| !removed.contains(host)) {
        named.retain(|host| !removed.contains(host));
    }
    if let Some(unknown) = named.iter().find(|host| !known.contains(host)) {
        let message = format!("host {unknown:?} not found; the hosts are {}", known.join(", "));
        return Err(CliError::new(Exit::NotFound, "host_not_found", message));
    }
    Ok(if named.is_empty() { known } else { named })
}

fn find<'a>(known: &'a [v1::Host], name: &str) -> Option<&'a v1::Host> {
    let is_named = |host: &&v1::Host| host.spec.as_ref().is_some_and(|spec| spec.name == name);
    known.iter().find(is_named)
}

/// The hosts that the run has yet to do, in their order.
fn remaining(run: &Run, known: &[v1::Host]) -> Vec<String> {
    let ranks = ceph_ranks(known, run.monitors_first);
    let mut left = run.hosts.clone();
    left.retain(|host| !run.done.contains(host));
    left.sort_by_key(|host| ranks.get(host).copied());
    left
}

fn refuse_if_idle(run: &Run, changed_ms: u64, known: &[v1::Host]) -> Result<()> {
    let skips_nothing = run.done.is_empty() && run.ran.is_empty();
    if skips_nothing || unix_ms(SystemTime::now()).saturating_sub(changed_ms) <= IDLE_MAX_MS {
        return Ok(());
    }
    let mut message = format!(
        "an unfinished run has been idle since {}, {} of {} hosts are done; start again with --anew",
        instant(changed_ms),
        run.done.len(),
        run.hosts.len()
    );
    let mut left = remaining(run, known);
    left.retain(|host| !run.ran.contains_key(host));
    let left = left.join(",");
    if !left.is_empty() {
        message += &format!(
            ", or do only its remaining hosts with --exec {} --hosts {left} --anew",
            quoted(&run.exec)
        );
    }
    Err(CliError::new(Exit::Refused, "maintenance", message))
}

fn refuse_if_other(run: &Run, exec: &str, hosts: &[String]) -> Result<()> {
    if run.exec == exec && run.hosts == hosts {
        return Ok(());
    }
    let message = format!(
        "another run is unfinished, {} of {} hosts are done; continue it with --exec {} --hosts {}, or discard it with --anew",
        run.done.len(),
        run.hosts.len(),
        quoted(&run.exec),
        run.hosts.join(",")
    );
    Err(CliError::new(Exit::Refused, "maintenance", message))
}

/// Refuses a run that would stop at a cordoned host later.
fn refuse_cordoned(
    run: &Run,
    left: &[String],
    known: &[v1::Host],
    is_noted: bool,
    args: &MaintenanceArgs,
) -> Result<()> {
    let (mut obstacles, mut others) = (Vec::new(), Vec::new());
    // The command is not to be repeated for a host, not even by the advised new run.
    for name in left.iter().filter(|name| !run.ran.contains_key(*name)) {
        match find(known, name).and_then(|host| foreign_cordon(name, host)) {
            Some(obstacle) => obstacles.push(format!("{name}: {obstacle}")),
            None => others.push(name.as_str()),
        }
    }
    if obstacles.is_empty() {
        return Ok(());
    }
    let mut message = obstacles.join(". ");
    if !others.is_empty() {
        let anew = if is_noted { " --anew" } else { "" };
        let label = if args.label.is_some() {
            "without --label and "
        } else {
            ""
        };
        message += &format!(
            ", or do only the other hosts {label}with --hosts {}{anew}",
            others.join(",")
        );
    }
    Err(CliError::new(Exit::Refused, "cordoned", message))
}

/// Names the hosts that another run has cordoned, and this one will not restore.
fn warn_of_abandoned(left: &[String], known: &[v1::Host]) {
    let begun = known.iter().filter(|host| is_begun(host));
    for v1::HostSpec { name, .. } in begun.filter_map(|host| host.spec.as_ref()) {
        if !left.contains(name) {
            Output::warn(&format!(
                "another run has drained {name}, which stays cordoned; `ctl host restore {name}` migrates its VMs back"
            ));
        }
    }
}

/// Whether a run has cordoned the host.
fn is_begun(host: &v1::Host) -> bool {
    host.cordon.as_ref().is_some_and(|cordon| cordon.reason == REASON)
}

/// The sort key of each host. A storage host that a stopped run has left drained goes first, because the other drains would
/// wait for it. Monitors follow, because Ceph is upgraded in that order.
fn ceph_ranks(hosts: &[v1::Host], monitors_first: bool) -> BTreeMap<String, u8> {
    let ranked = |host: &v1::Host| {
        let is_empty = host.drain.as_ref().map(v1::Drain::phase) == Some(v1::DrainPhase::Empty);
        let rank = match host.ceph {
            Some(ceph) if is_begun(host) && (is_empty || ceph.has_permit) => 0,
            Some(ceph) if monitors_first && ceph.monitors > 0 => 1,
            _ => 2,
        };
        Some((host.spec.as_ref()?.name.clone(), rank))
    };
    hosts.iter().filter_map(ranked).collect()
}

/// Describes a person's cordon, with the remedy. A run does not give such a host back.
pub(super) fn foreign_cordon(name: &str, host: &v1::Host) -> Option<String> {
    let cordon = host.cordon.as_ref().filter(|cordon| cordon.reason != REASON)?;
    Some(format!(
        "already cordoned by {} ({}); run `ctl host uncordon {name}`",
        cordon.requested_by,
        if cordon.reason.is_empty() {
            "no reason"
        } else {
            &cordon.reason
        }
    ))
}

/// Describes a host that is down, with the remedy.
pub(super) fn down_remedy(name: &str, host: &v1::Host) -> Option<String> {
    (host.state() == v1::HostState::Down).then(|| {
        format!("the host is down; repair it, or remove it from the cluster with `ctl host remove {name}`")
    })
}
