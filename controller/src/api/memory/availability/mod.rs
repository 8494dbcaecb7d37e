//! Whether failover works, and would still work after one more failure. Computed for each request; nothing is stored.
//!
//! Failover needs a majority of the controllers and, if there are witnesses, a majority of those. A controller that does not
//! lead has no probes and no reports, so it assumes that every machine works.

pub(crate) mod unreachable;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use drover_proto::v1::{
    Availability, AvailabilityWarning, Host, HostCheck, HostState, LostLink, Member, WitnessHealth,
};
use drover_state::State;
use drover_state::levels::WITNESSES;
use drover_state::limits::LEASE_WITHOUT_WITNESSES_MS_MIN;
use drover_state::terms::{has_keeper, has_witnesses};
use drover_witness::majority;

use super::leader_memory::LeaderMemory;
use super::witnesses::{WitnessStatus, is_reached};
use crate::machine_ip::machine_ip;

/// Maximum time since a host's last heartbeat for which its keeper report is still used.
const REPORT_AGE_MAX: Duration = Duration::from_secs(5);
/// Minimum number of machines needed to tolerate the loss of one.
const MACHINES_MIN: usize = 3;
/// Maximum number of names listed in one message.
const NAMES_MAX: usize = 8;

const FAILOVER_IMPOSSIBLE: &str = "failover_impossible";
const FAILOVER_AT_RISK: &str = "failover_at_risk";
const LEASE_TOO_SHORT: &str = "lease_too_short";

const KEEPER_REMEDY: &str =
    "upgrade drover-agent there, or see `journalctl -u drover-agent` for the keeper's error";
const PORT_REMEDY: &str = "allow TCP 7102 (`witness_port`) from all hosts and controllers to the hosts";
const LINK_REMEDY: &str = "check the cable, the switch and `second_ip`";

/// Why no witnesses would extend a host's leases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Gap {
    NoKeeper,
    NoTerms,
    Unreached,
    WitnessesMissing,
    Fenced,
}

impl Gap {
    /// Returns why witnesses would not extend the host's leases, or `None` if a majority of them would.
    pub(crate) fn of(host: &Host, memory: &LeaderMemory) -> Option<Self> {
        if !has_keeper(host) {
            return Some(Self::NoKeeper);
        }
        if !has_witnesses(host) {
            return Some(Self::NoTerms);
        }
        if host.fenced_ms != 0 {
            return Some(Self::Fenced);
        }
        if host.lacks_witnesses() {
            return Some(Self::WitnessesMissing);
        }
        // Report no problem for a host without recent heartbeats: it still reaches witnesses, or they were not queried yet.
        if !memory
            .leases
            .is_responsive(name_of(host), REPORT_AGE_MAX, Instant::now())
        {
            return None;
        }
        let Some(report) = memory.witnesses.report(name_of(host)) else {
            return Some(Self::NoKeeper);
        };
        let Some(terms) = host
            .terms
            .iter()
            .find(|terms| terms.number == report.terms_number)
        else {
            return Some(Self::NoTerms);
        };
        let reached = terms
            .witnesses
            .iter()
            .filter(|witness| is_reached(witness, &report.unreached_addrs));
        (reached.count() < majority(terms.witnesses.len())).then_some(Self::Unreached)
    }

    pub(crate) fn message(self) -> &'static str {
        match self {
            Self::NoKeeper => "it has no working keeper, or the feature level is below 3",
            Self::NoTerms => "its keeper has not been given witnesses",
            Self::Unreached => "its keeper cannot reach a majority of its witnesses",
            Self::WitnessesMissing => "it is unreachable, and too few of its witnesses answer",
            Self::Fenced => "it is being fenced",
        }
    }
}

/// The witnesses and the warnings. `memory` is `None` on a controller that does not lead.
pub(crate) fn availability(state: &State, members: &[Member], memory: Option<&LeaderMemory>) -> Availability {
    let empty = LeaderMemory::default();
    let memory = memory.unwrap_or(&empty);
    let summary = memory.witnesses.summary(state);
    let up = state.hosts().filter(|host| host.state() == HostState::Up);
    let gaps: Vec<(&str, Gap)> = up
        .filter_map(|host| Some((name_of(host), Gap::of(host, memory)?)))
        .collect();
    let witnesses: Vec<WitnessHealth> = summary.witnesses.into_iter().map(health).collect();
    let witness_obstacle = summary.obstacle.unwrap_or_default();

    let machines = Machines::new(state, members);
    let mut warnings = Vec::new();
    // A single host has nowhere to fail over to.
    if state.hosts().nth(1).is_some() {
        warnings.extend(majority_warning(&machines, members, &witnesses));
        if witnesses.is_empty() && !witness_obstacle.is_empty() && machines.count >= MACHINES_MIN {
            warnings.push(warning(
                "no_witnesses",
                format!("highly available guests freeze if the controllers fail: {witness_obstacle}"),
                format!("finish any upgrade, and {PORT_REMEDY}"),
            ));
        }
    }
    warnings.extend(unreachable::warnings(state));
    warnings.extend(gap_warnings(state, &gaps, &witnesses));
    warnings.extend(link_warning(state));
    Availability {
        witnesses,
        hosts_up: count(summary.hosts_up),
        hosts_with_witnesses: count(summary.hosts_up - gaps.len()),
        witness_obstacle,
        warnings,
    }
}

/// The checks `witnesses`, `links` and `failover` of a host. They only warn, because its VMs still run.
pub(crate) fn checks(
    state: &State,
    members: &[Member],
    memory: &LeaderMemory,
    host: &Host,
) -> Vec<HostCheck> {
    let cluster = availability(state, members, Some(memory));
    let witnesses = match Gap::of(host, memory) {
        None => HostCheck::ok("witnesses", "its guests keep running without the controllers"),
        Some(Gap::NoKeeper) if state.feature_level() >= WITNESSES => {
            HostCheck::warning("witnesses", "it has no working keeper", KEEPER_REMEDY)
        }
        Some(gap @ (Gap::Unreached | Gap::WitnessesMissing)) => {
            HostCheck::warning("witnesses", gap.message(), witness_remedy(&cluster.witnesses))
        }
        Some(gap @ Gap::Fenced) => HostCheck::warning("witnesses", gap.message(), ""),
        Some(_) if cluster.witnesses.is_empty() && !cluster.witness_obstacle.is_empty() => {
            HostCheck::ok("witnesses", format!("none: {}", cluster.witness_obstacle))
        }
        Some(gap) => HostCheck::ok("witnesses", gap.message()),
    };
    let has_two_links = host.spec.as_ref().is_some_and(|spec| !spec.second_ip.is_empty());
    let links = match drover_views::lost_link_name(host.lost_link()) {
        Some(link) => Some(HostCheck::warning(
            "links",
            format!("it has lost its {link} link"),
            LINK_REMEDY,
        )),
        None => has_two_links.then(|| HostCheck::ok("links", "it has two links")),
    };
    let of_cluster = cluster
        .warnings
        .into_iter()
        .filter(|found| {
            [FAILOVER_IMPOSSIBLE, FAILOVER_AT_RISK, LEASE_TOO_SHORT].contains(&found.code.as_str())
        })
        .map(|found| HostCheck::warning("failover", found.message, found.remedy));
    std::iter::once(witnesses)
        .chain(links)
        .chain(of_cluster)
        .collect()
}

/// The remedy for a host with too few witnesses. A witness that the leader cannot reach either is probably down.
fn witness_remedy(witnesses: &[WitnessHealth]) -> String {
    let silent = witnesses.iter().filter(|witness| witness.answers == Some(false));
    match listed(silent.map(|witness| witness.name.as_str())).as_str() {
        "" => format!("bring back the witnesses that do not answer, and {PORT_REMEDY}"),
        names => format!("bring back {names}; if they are running, {PORT_REMEDY}"),
    }
}

fn health(status: WitnessStatus) -> WitnessHealth {
    WitnessHealth {
        answers: status
            .unreached_addrs
            .as_ref()
            .map(|addrs| is_reached(&status.witness, addrs)),
        hosts_unreached: count(status.hosts_unreached),
        name: status.witness.name,
        is_controller: status.witness.is_controller,
        addrs: status.witness.addrs,
    }
}

/// Maps daemons to machines by IP address. Each daemon on a loopback address counts as a separate machine.
struct Machines<'a> {
    /// Machine names by IP address. A machine is named after its first host, or else its first controller.
    names: BTreeMap<IpAddr, &'a str>,
    count: usize,
}

impl<'a> Machines<'a> {
    fn new(state: &'a State, members: &'a [Member]) -> Self {
        let mut daemons: Vec<(&'a str, Vec<&'a String>)> = Vec::new();
        for spec in state.hosts().filter_map(|host| host.spec.as_ref()) {
            let addrs = [&spec.agent_addr, &spec.migration_ip]
                .into_iter()
                .chain(&spec.witness_addrs);
            daemons.push((spec.name.as_str(), addrs.collect()));
        }
        daemons.extend(
            members
                .iter()
                .map(|member| (member.name.as_str(), vec![&member.addr])),
        );
        let mut names: BTreeMap<IpAddr, &'a str> = BTreeMap::new();
        let mut distinct = BTreeSet::new();
        for (name, addrs) in daemons {
            let ips: Vec<IpAddr> = addrs.into_iter().filter_map(|addr| ip_of(addr)).collect();
            let name = ips.iter().find_map(|ip| names.get(ip).copied()).unwrap_or(name);
            for ip in ips {
                names.entry(ip).or_insert(name);
                distinct.insert(name);
            }
        }
        Self {
            names,
            count: distinct.len(),
        }
    }

    fn voter(&self, name: &str, addr: Option<&String>, works: bool) -> Voter {
        let machine = addr.and_then(|addr| self.names.get(&ip_of(addr)?).copied());
        Voter {
            name: name.to_owned(),
            machine: machine.unwrap_or(name).to_owned(),
            works,
        }
    }
}

/// A controller or a witness.
struct Voter {
    name: String,
    machine: String,
    works: bool,
}

fn majority_warning(
    machines: &Machines<'_>,
    members: &[Member],
    witnesses: &[WitnessHealth],
) -> Option<AvailabilityWarning> {
    let controllers: Vec<Voter> = members
        .iter()
        .filter(|member| matches!(member.role.as_str(), "leader" | "follower" | "unreachable"))
        .map(|member| machines.voter(&member.name, Some(&member.addr), member.role != "unreachable"))
        .collect();
    let witnesses: Vec<Voter> = witnesses
        .iter()
        .map(|witness| {
            machines.voter(
                &witness.name,
                witness.addrs.first(),
                witness.answers != Some(false),
            )
        })
        .collect();
    let (mut lost, mut at_risk) = (Vec::new(), Vec::new());
    let (mut critical, mut failed) = (BTreeSet::new(), BTreeSet::new());
    for (kind, voters) in [("controllers", &controllers), ("witnesses", &witnesses)] {
        let has_majority_without = |machine: Option<&String>| {
            let left = voters
                .iter()
                .filter(|voter| voter.works && Some(&voter.machine) != machine);
            voters.is_empty() || left.count() >= majority(voters.len())
        };
        let needed = voters
            .iter()
            .filter(|voter| !has_majority_without(Some(&voter.machine)));
        let needed: Vec<&str> = needed.map(|voter| voter.machine.as_str()).collect();
        if needed.is_empty() {
            continue;
        }
        if has_majority_without(None) {
            at_risk.push(kind);
        } else {
            lost.push(kind);
        }
        critical.extend(needed);
        failed.extend(
            voters
                .iter()
                .filter(|voter| !voter.works)
                .map(|voter| voter.name.as_str()),
        );
    }
    let remedy = if failed.is_empty() {
        format!(
            "run controllers and witnesses on at least {MACHINES_MIN} machines; see `ctl cluster join-token`"
        )
    } else {
        format!("bring back {}, or add a machine", listed(failed))
    };
    if !lost.is_empty() {
        let message = format!(
            "no VM can fail over, because too few {} answer",
            lost.join(" and ")
        );
        return Some(warning(FAILOVER_IMPOSSIBLE, message, remedy));
    }
    (!at_risk.is_empty()).then(|| {
        let message = format!(
            "one more failure would prevent failover: a majority of the {} depends on each of these machines: {}",
            at_risk.join(" and of the "),
            listed(critical)
        );
        warning(FAILOVER_AT_RISK, message, remedy)
    })
}

fn gap_warnings(
    state: &State,
    gaps: &[(&str, Gap)],
    witnesses: &[WitnessHealth],
) -> Vec<AvailabilityWarning> {
    let hosts_with = |wanted: Gap| {
        let found = gaps.iter().filter(|(_, gap)| *gap == wanted);
        Some(listed(found.map(|(name, _)| *name))).filter(|names| !names.is_empty())
    };
    let mut warnings = Vec::new();
    // Below feature level `WITNESSES`, the state records no keepers.
    if let Some(hosts) = hosts_with(Gap::NoKeeper).filter(|_| state.feature_level() >= WITNESSES) {
        let message =
            format!("these hosts have no working keeper, so their leases depend on the controllers: {hosts}");
        warnings.push(warning("keeper_missing", message, KEEPER_REMEDY));
    }
    if let Some(hosts) = hosts_with(Gap::Unreached) {
        let message = format!(
            "these hosts reach too few witnesses, so their leases depend on the controllers: {hosts}"
        );
        warnings.push(warning("witnesses_unreached", message, witness_remedy(witnesses)));
    }
    let lease_ms = state.settings().lease_ms;
    // A longer lease does not help an unreachable host.
    let names = gaps.iter().map(|(name, _)| *name);
    let hosts = listed(names.filter(|name| state.host_is_reachable(name)));
    if lease_ms < LEASE_WITHOUT_WITNESSES_MS_MIN && !hosts.is_empty() {
        let message = format!(
            "an election can outlast the lease of {lease_ms} ms, and freeze the guests of hosts without witnesses: {hosts}"
        );
        warnings.push(warning(LEASE_TOO_SHORT, message, "ctl cluster set --lease 5s"));
    }
    warnings
}

fn link_warning(state: &State) -> Option<AvailabilityWarning> {
    let hosts = state
        .hosts()
        .filter(|host| host.state() == HostState::Up && host.lost_link() != LostLink::Unspecified);
    let mut names: BTreeSet<&str> = hosts.map(name_of).collect();
    names.extend(state.controllers_with_lost_link().map(String::as_str));
    (!names.is_empty()).then(|| {
        let message = format!(
            "these machines have lost one of their two links: {}",
            listed(names)
        );
        warning("link_lost", message, LINK_REMEDY)
    })
}

fn warning(code: &str, message: String, remedy: impl Into<String>) -> AvailabilityWarning {
    AvailabilityWarning {
        code: code.to_owned(),
        message,
        remedy: remedy.into(),
    }
}

fn listed<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    let names: Vec<&str> = names.into_iter().collect();
    if names.len() <= NAMES_MAX {
        return names.join(", ");
    }
    format!(
        "{} and {} more",
        names[..NAMES_MAX].join(", "),
        names.len() - NAMES_MAX
    )
}

/// The IP address in `ip` or `ip:port`, unless it is a loopback address.
fn ip_of(addr: &str) -> Option<IpAddr> {
    machine_ip(addr).filter(|ip| !ip.is_loopback())
}

fn name_of(host: &Host) -> &str {
    host.spec.as_ref().map_or("", |spec| spec.name.as_str())
}

fn count(number: usize) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod cluster_tests;
#[cfg(test)]
mod tests;
