//! The leader's data on keepers and witnesses: the latest keeper reports, its own probes, and the current survey.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use drover_proto::v1::{Host, HostState, KeeperReport, WitnessRef, WitnessSurvey};
use drover_state::State;
use drover_state::terms::{SET_SIZE_MAX, has_keeper};
use drover_witness::ADDRS_MAX;
use parking_lot::Mutex;

/// Maximum number of addresses kept from a report: enough for a keeper's witnesses and a survey's candidates.
const UNREACHED_ADDRS_MAX: usize = 2 * SET_SIZE_MAX * ADDRS_MAX;
/// Maximum length of a witness address, in bytes.
const ADDR_BYTES_MAX: usize = 64;
/// How long a refused registration shows that a new boot is waiting. Agents retry more often.
const REBOOT_VALID_FOR: Duration = Duration::from_secs(30);

/// The leader's knowledge of keepers and witnesses.
#[derive(Debug, Default)]
pub struct Witnesses(Mutex<Table>);

#[derive(Debug, Default)]
struct Table {
    observed: Observations,
    survey: Option<WitnessSurvey>,
    obstacle: Option<String>,
    /// When another boot of each host was last refused.
    reboots: BTreeMap<String, Instant>,
    /// The hosts whose latest heartbeat had no keeper report.
    without_keeper: BTreeSet<String>,
}

/// The latest reports and probes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Observations {
    /// Keeper reports by host, each with the time at which its terms number was first reported.
    pub(crate) reports: BTreeMap<String, (KeeperReport, Instant)>,
    /// The witnesses that the leader has probed, each with the addresses that did not answer.
    pub(crate) probes: Vec<(WitnessRef, Vec<String>)>,
}

/// The state of the cluster's witnesses.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct WitnessSummary {
    /// The chosen witnesses.
    pub witnesses: Vec<WitnessStatus>,
    /// Number of hosts that are up.
    pub hosts_up: usize,
    /// Why there are no witnesses, or why a change of the witness set is blocked.
    pub obstacle: Option<String>,
}

/// The state of one witness.
#[derive(Clone, Debug, PartialEq)]
pub struct WitnessStatus {
    /// The witness.
    pub witness: WitnessRef,
    /// Addresses at which the leader's latest probe failed. `None` if this leader has not probed the witness yet.
    pub unreached_addrs: Option<Vec<String>>,
    /// Number of hosts that are up, and whose keepers reach none of this witness's addresses.
    pub hosts_unreached: usize,
}

impl Witnesses {
    /// Stores the keeper report from a heartbeat received at `now`. `None` clears it.
    pub fn note_report(&self, host: &str, report: Option<KeeperReport>, now: Instant) {
        let mut table = self.0.lock();
        table.reboots.remove(host);
        let earlier = table.observed.reports.remove(host);
        let Some(mut report) = report else {
            table.without_keeper.insert(host.to_owned());
            return;
        };
        table.without_keeper.remove(host);
        let reports = &mut table.observed.reports;
        let addrs = report
            .unreached_addrs
            .iter()
            .filter(|addr| addr.len() <= ADDR_BYTES_MAX);
        report.unreached_addrs = addrs.take(UNREACHED_ADDRS_MAX).cloned().collect();
        let same = earlier.filter(|(earlier, _)| earlier.terms_number == report.terms_number);
        reports.insert(host.to_owned(), (report, same.map_or(now, |(_, since)| since)));
    }

    /// Records that another boot of a known host was refused at `now`. The host's next heartbeat clears the record.
    pub(crate) fn note_reboot(&self, host: &str, now: Instant) {
        self.0.lock().reboots.insert(host.to_owned(), now);
    }

    /// Whether another boot of the host is waiting to register. It may also be a copy of the host.
    pub(crate) fn is_rebooted(&self, host: &str, now: Instant) -> bool {
        self.0
            .lock()
            .reboots
            .get(host)
            .is_some_and(|at| now <= *at + REBOOT_VALID_FOR)
    }

    /// The report in the host's latest heartbeat.
    pub fn report(&self, host: &str) -> Option<KeeperReport> {
        self.0.lock().observed.report(host).cloned()
    }

    /// Whether the host's latest heartbeat had no report. False until this leader has one of its heartbeats.
    pub(crate) fn lacks_keeper(&self, host: &str) -> bool {
        self.0.lock().without_keeper.contains(host)
    }

    /// Summarizes the state of the witnesses. The summary is complete only on the leader.
    pub fn summary(&self, state: &State) -> WitnessSummary {
        let observed = self.observations(state);
        let status = |witness: &WitnessRef| WitnessStatus {
            witness: witness.clone(),
            unreached_addrs: observed.unreached_addrs(witness).map(<[String]>::to_vec),
            hosts_unreached: observed.hosts_unreached(state, witness),
        };
        WitnessSummary {
            witnesses: state.witnesses().iter().map(status).collect(),
            hosts_up: state.hosts().filter(|host| host.state() == HostState::Up).count(),
            obstacle: self.0.lock().obstacle.clone(),
        }
    }

    /// A copy of the reports and probes. Forgets the hosts that were removed.
    pub(crate) fn observations(&self, state: &State) -> Observations {
        let mut table = self.0.lock();
        table
            .observed
            .reports
            .retain(|host, _| state.host(host).is_some());
        table.reboots.retain(|host, _| state.host(host).is_some());
        table.without_keeper.retain(|host| state.host(host).is_some());
        table.observed.clone()
    }

    pub(crate) fn note_probe(&self, witness: WitnessRef, unreached_addrs: Vec<String>) {
        let mut table = self.0.lock();
        table.observed.probes.retain(|(probed, _)| *probed != witness);
        table.observed.probes.push((witness, unreached_addrs));
    }

    /// Drops the probe results of all witnesses except `witnesses`.
    pub(crate) fn keep_probes(&self, witnesses: &[&WitnessRef]) {
        self.0
            .lock()
            .observed
            .probes
            .retain(|(probed, _)| witnesses.contains(&probed));
    }

    pub(crate) fn survey(&self) -> Option<WitnessSurvey> {
        self.0.lock().survey.clone()
    }

    pub(crate) fn publish(&self, survey: Option<WitnessSurvey>, obstacle: Option<String>) {
        let mut table = self.0.lock();
        (table.survey, table.obstacle) = (survey, obstacle);
    }

    /// Clears all data when this controller becomes the leader.
    pub(crate) fn clear(&self) {
        *self.0.lock() = Table::default();
    }
}

impl Observations {
    pub(crate) fn report(&self, host: &str) -> Option<&KeeperReport> {
        self.reports.get(host).map(|(report, _)| report)
    }

    fn unreached_addrs(&self, witness: &WitnessRef) -> Option<&[String]> {
        let probe = self.probes.iter().find(|(probed, _)| probed == witness);
        probe.map(|(_, addrs)| addrs.as_slice())
    }

    /// Whether the leader's latest probe reached the witness. `None` before the first probe.
    pub(crate) fn leader_reaches(&self, witness: &WitnessRef) -> Option<bool> {
        self.unreached_addrs(witness)
            .map(|addrs| is_reached(witness, addrs))
    }

    /// Number of hosts that are up, and whose keepers reach none of the witness's addresses.
    pub(crate) fn hosts_unreached(&self, state: &State, witness: &WitnessRef) -> usize {
        let reports = self.reports.iter();
        reports
            .filter(|(host, (report, _))| {
                !is_reached(witness, &report.unreached_addrs) && state.host_is_up(host)
            })
            .count()
    }
}

/// Whether at least one address of the witness is reachable.
pub(crate) fn is_reached(witness: &WitnessRef, unreached_addrs: &[String]) -> bool {
    witness.addrs.iter().any(|addr| !unreached_addrs.contains(addr))
}

/// The hosts that are up and have keepers, with their names.
pub(crate) fn up_with_keepers(state: &State) -> impl Iterator<Item = (&str, &Host)> {
    let hosts = state
        .hosts()
        .filter(|host| host.state() == HostState::Up && has_keeper(host));
    hosts.filter_map(|host| Some((host.spec.as_ref()?.name.as_str(), host)))
}
