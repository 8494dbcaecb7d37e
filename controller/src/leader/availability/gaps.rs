//! Hosts whose leases no witnesses would extend: the reasons, the warnings and the host check.

use std::time::{Duration, Instant};

use drover_proto::v1::{Availability, AvailabilityWarning, Host, HostCheck, WitnessHealth, WitnessMode};
use drover_state::State;
use drover_state::levels::WITNESSES;
use drover_state::limits::LEASE_WITHOUT_WITNESSES_MS_MIN;
use drover_state::terms::{has_keeper, has_witnesses};
use drover_witness::majority;

use super::choice::port_remedy;
use super::{listed, name_of, warning};
use crate::leader::memory::LeaderMemory;
use crate::leader::witnesses::is_reached;

/// Maximum time since a host's last heartbeat for which its keeper report is still used.
const REPORT_AGE_MAX: Duration = Duration::from_secs(5);

pub(super) const LEASE_TOO_SHORT: &str = "lease_too_short";
pub(super) const KEEPER_REMEDY: &str =
    "upgrade drover-agent there, or see `journalctl -u drover-agent` for the keeper's error";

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
            // A new leader may have heard the host, and not have its report yet.
            return (memory.witnesses.lacks_keeper(name_of(host))).then_some(Self::NoKeeper);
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

pub(super) fn warnings(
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
    let needs_keepers = state.feature_level() >= WITNESSES && state.witness_mode() != WitnessMode::None;
    if let Some(hosts) = hosts_with(Gap::NoKeeper).filter(|_| needs_keepers) {
        let message =
            format!("these hosts have no working keeper, so their leases depend on the controllers: {hosts}");
        warnings.push(warning("keeper_missing", message, KEEPER_REMEDY));
    }
    if let Some(hosts) = hosts_with(Gap::Unreached) {
        let message = format!(
            "these hosts reach too few witnesses, so their leases depend on the controllers: {hosts}"
        );
        warnings.push(warning(
            "witnesses_unreached",
            message,
            witness_remedy(state, witnesses),
        ));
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

/// The check `witnesses` of a host.
pub(super) fn check(state: &State, cluster: &Availability, gap: Option<Gap>) -> HostCheck {
    match gap {
        None => HostCheck::ok("witnesses", "its guests keep running without the controllers"),
        Some(Gap::NoKeeper | Gap::NoTerms) if state.witness_mode() == WitnessMode::None => {
            HostCheck::ok("witnesses", "none: witnesses are switched off")
        }
        Some(Gap::NoKeeper) if state.feature_level() >= WITNESSES => {
            HostCheck::warning("witnesses", "it has no working keeper", KEEPER_REMEDY)
        }
        Some(gap @ (Gap::Unreached | Gap::WitnessesMissing)) => HostCheck::warning(
            "witnesses",
            gap.message(),
            witness_remedy(state, &cluster.witnesses),
        ),
        Some(gap @ Gap::Fenced) => HostCheck::warning("witnesses", gap.message(), ""),
        Some(_) if cluster.witnesses.is_empty() && !cluster.witness_obstacle.is_empty() => {
            HostCheck::ok("witnesses", format!("none: {}", cluster.witness_obstacle))
        }
        Some(gap) => HostCheck::ok("witnesses", gap.message()),
    }
}

/// The remedy for a host with too few witnesses. A witness that the leader cannot reach either is probably down.
pub(super) fn witness_remedy(state: &State, witnesses: &[WitnessHealth]) -> String {
    let silent = witnesses.iter().filter(|witness| witness.answers == Some(false));
    let open_port = port_remedy(state);
    match listed(silent.map(|witness| witness.name.as_str())).as_str() {
        "" => format!("bring back the witnesses that do not answer, and {open_port}"),
        names => format!("bring back {names}; if they are running, {open_port}"),
    }
}
