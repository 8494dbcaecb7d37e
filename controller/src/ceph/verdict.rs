//! Whether a host may stop its Ceph daemons at one instant.
//!
//! The causes contain no counters and no text of Ceph, because each change of a cause is a log entry.

use drover_proto::Code;
use drover_proto::ceph::COPIES;
use drover_proto::v1::{CephCluster, CephDaemon, CephMonitor, Drain, DrainPhase};
use drover_state::{State, drain_phase};

use super::reading::{Reading, monitors_on, recorded, stop_question, with_host};
use super::removal_checks::space_by_host;
use super::watch::{Watches, gating, last_reading};

pub(super) const SILENT: &str = "Ceph does not answer; see `ctl ceph status`";

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Yes,
    /// The cause and its remedy.
    No(String),
    /// Ceph was not asked about this host.
    Unknown,
}

pub(super) fn judge(record: &CephCluster, reading: &Reading, host: &str) -> Verdict {
    let Some(agrees) = reading.answer(&stop_question(record, host)) else {
        return Verdict::Unknown;
    };
    let serving = space_by_host(record, reading, "");
    let serves = serving.contains_key(host);
    // Ceph's answer skips the placement groups for which the host's OSDs are still catching up, even if writes depend on them.
    if !agrees || (serves && record.managed && serving.len() < COPIES) {
        return Verdict::No(why_osds_are_needed(record, reading, host));
    }
    if serves && let Some(remedy) = reading.nodown_remedy() {
        return Verdict::No(format!("the flag nodown hides failed OSDs; run `{remedy}`"));
    }
    let own = monitors_on(record, host);
    let is_own_and_up = |monitor: &CephMonitor| monitor.in_quorum && own.contains(&monitor.name.as_str());
    // A monitor that is being removed cannot be relied on.
    let leaving = || record.monitors().filter(|monitor| monitor.is_leaving());
    let mut stopped = own.clone();
    stopped.extend(leaving().map(|monitor| monitor.id.as_str()));
    if reading.map.monitors.iter().any(is_own_and_up) && !reading.has_quorum_without(&[], &stopped) {
        let lack = format!("the monitors have no quorum without {host}");
        if let Some((name, _)) = reading
            .wrong_clocks()
            .into_iter()
            .find(|(name, _)| !own.contains(name))
        {
            return Verdict::No(format!(
                "the clock of mon.{name} is wrong; correct it, because {lack}"
            ));
        }
        let down =
            down_elsewhere(record, reading, host).find(|daemon| !daemon.is_osd() && !daemon.is_leaving());
        let leaving = leaving().find(|monitor| reading.has_quorum_without(&[monitor.id.as_str()], &own));
        return Verdict::No(match (down, leaving) {
            (Some(down), _) => format!("{} is down; start it, because {lack}", with_host(&down)),
            (None, Some(leaving)) => format!(
                "{lack} until {} is removed; see `ctl ceph status`",
                with_host(leaving)
            ),
            (None, None) if record.managed => {
                format!("{lack}; run `ctl ceph join --monitor` on another host")
            }
            (None, None) => format!("{lack}; add a monitor on another machine"),
        });
    }
    if record.managed && reading.map.managers == [host] {
        return Verdict::No(format!(
            "{host} runs the only manager; run `ctl ceph join` on another monitor's host"
        ));
    }
    Verdict::Yes
}

/// The daemons that are down and not on `host`.
fn down_elsewhere<'a>(
    record: &'a CephCluster,
    reading: &'a Reading,
    host: &'a str,
) -> impl Iterator<Item = CephDaemon> {
    reading
        .daemons()
        .filter(move |found| reading.is_up(found) == Some(false))
        .map(move |found| recorded(record, &found).cloned().unwrap_or(found))
        .filter(move |daemon| daemon.host != host)
}

fn why_osds_are_needed(record: &CephCluster, reading: &Reading, host: &str) -> String {
    let usage = reading.map.usage.unwrap_or_default();
    let is_recovering = usage.recovering_groups > 0;
    // An OSD that is out is not the cause while its data is being rebuilt.
    let is_missed = |daemon: &CephDaemon| {
        reading
            .started_osd(&daemon.id)
            .is_some_and(|osd| osd.is_in || !is_recovering)
    };
    let cause = match down_elsewhere(record, reading, host).find(is_missed) {
        Some(down) => format!("{} is down", with_host(&down)),
        None if !reading.map.has_manager => "Ceph has no manager".to_owned(),
        None if is_recovering || usage.inactive_groups > 0 => "Ceph is recovering".to_owned(),
        None if usage.degraded_groups > 0 => "some data has too few copies".to_owned(),
        None => format!("Ceph does not confirm that writes continue without the OSDs of {host}"),
    };
    format!("{cause}; see `ctl ceph status`")
}

/// Whether the drain has failed because Ceph needs the permit's holder again.
pub(super) fn is_withdrawn(state: &State, host: &str, drain: &Drain) -> bool {
    drain.phase() == DrainPhase::Failed
        && state.ceph().has_permit(host)
        && drain
            .reason
            .as_ref()
            .is_some_and(|why| why.code == Code::CephUnsafe.as_str())
}

/// The IDs of the host's daemons that are up, or are not known to be down.
pub(super) fn running_daemons(state: &State, watches: &Watches, host: &str) -> Vec<String> {
    let mut running = Vec::new();
    for record in gating(state, host) {
        let reading = last_reading(watches, record);
        let runs = |daemon: &&CephDaemon| {
            daemon.host == host && reading.is_none_or(|reading| reading.is_up(daemon) == Some(true))
        };
        running.extend(record.daemons.iter().filter(runs).map(|daemon| daemon.id.clone()));
    }
    running
}

/// Describes another storage host that may go down at any time, which Ceph cannot know.
pub(super) fn rival(state: &State, watches: &Watches, host: &str) -> Option<String> {
    state.ceph_rival(host, |name| !running_daemons(state, watches, name).is_empty())
}

/// Whether a host that shuts down may skip the gate, because no client needs its Cephs.
pub(super) fn is_unused(state: &State, host: &str) -> bool {
    let is_leaving = |daemon: &CephDaemon| {
        let other = state.host(&daemon.host).filter(|other| other.is_reachable());
        other.is_none_or(|other| {
            matches!(
                drain_phase(other),
                DrainPhase::Moving | DrainPhase::Empty | DrainPhase::Failed
            )
        })
    };
    // Another Ceph may have clients outside the cluster.
    gating(state, host).all(|record| {
        (record.managed || record.daemons.iter().all(is_leaving))
            && state.hosts_using_pools(&record.pools).is_empty()
    })
}

/// The text of a drain's obstacle.
pub(super) fn waiting_for(cause: &str) -> String {
    format!("waiting for Ceph: {cause}")
}
