//! The status of a host.

use std::cell::OnceCell;
use std::collections::BTreeSet;

use drover_proto::Code;
use drover_proto::text::Text;
use drover_proto::v1::{DrainPhase, Host, HostState, ObjectStatus, Reason};
use drover_state::{State, drain_phase};
use drover_views::StatusTone::{Bad, Busy, Off, Warn};

use super::{Account, Condition, Trouble};
use crate::host_facts::name_of;

const FENCING: Condition = Condition::new("fencing", "being fenced", Bad);
const CORDONED: Condition = Condition::new("cordoned", "cordoned", Off);
const DRAINING: Condition = Condition::new("draining", "draining", Busy);
const DRAINED: Condition = Condition::new("drained", "in maintenance", Off);
const RETURNING: Condition = Condition::new("returning", "being restored", Busy);
const CONFIRMED_OFF: Condition = Condition::new("confirmed_off", "down", Bad);
const SLOW_FOLDER: Trouble = Trouble::new("data_folder_slow", "degraded", Warn, "has a slow data folder");
const UNUSABLE_FOLDER: Trouble = Trouble::new(
    "data_folder_unusable",
    "degraded",
    Bad,
    "cannot use its data folder",
);
const POOL_LOST: Trouble = Trouble::new("pool_lost", "degraded", Bad, "has lost a pool");
const NETWORK_LOST: Trouble = Trouble::new("network_lost", "degraded", Bad, "has lost a network");
const OFF_FOR_MAINTENANCE: Trouble = Trouble::new(
    "off_for_maintenance",
    "off for maintenance",
    Off,
    "is off for maintenance",
);
const OFF_FOR_SHUTDOWN: Trouble = Trouble::new(
    "off_for_shutdown",
    "shut down",
    Off,
    "is off for the cluster's shutdown",
);
pub(crate) const QUARANTINED: Trouble = Trouble::new("quarantined", "quarantined", Warn, "is quarantined");
pub(crate) const DRAIN_FAILED: Trouble =
    Trouble::new("drain_failed", "drain failed", Warn, "could not be drained");

pub(crate) const QUARANTINE_CAUSE: &str = "was lost three times within an hour, and accepts no new VMs";

/// The trouble that `Host.problem` stands for.
pub(crate) fn of_data_folder(why: &Reason) -> Trouble {
    match why.code == Code::DataFolderSlow.as_str() {
        true => SLOW_FOLDER,
        false => UNUSABLE_FOLDER,
    }
}

/// The trouble that `Host.outage` stands for.
pub(crate) fn of_outage(why: &Reason) -> Trouble {
    match why.code == Code::PoolLost.as_str() {
        true => POOL_LOST,
        false => NETWORK_LOST,
    }
}

/// The account of a host that is down as planned.
pub(crate) fn of_planned_absence(state: &State) -> Trouble {
    match state.shutdown() {
        Some(_) => OFF_FOR_SHUTDOWN,
        None => OFF_FOR_MAINTENANCE,
    }
}

/// Describes the hosts of one state. It searches the events at most once.
pub(crate) struct Hosts<'a> {
    state: &'a State,
    lost_with_guests: OnceCell<BTreeSet<&'a str>>,
}

impl<'a> Hosts<'a> {
    pub(crate) fn new(state: &'a State) -> Self {
        Self {
            state,
            lost_with_guests: OnceCell::new(),
        }
    }

    /// For a host that is down or unreachable: the start of the maintenance or the shutdown for which it was switched off.
    pub(crate) fn planned_ms(&self, host: &Host) -> Option<u64> {
        let (state, name) = (self.state, name_of(host));
        // A host that its witnesses hear is not switched off, and may have lost its guests since.
        let may_be_idle = !host.is_heard_by_witnesses() || drain_phase(host) == DrainPhase::Empty;
        let cordon = host.cordon.as_ref().filter(|_| may_be_idle);
        let shutdown_ms = state.shutdown().map(|shutdown| shutdown.started_ms);
        let plans = cordon
            .map(|cordon| cordon.since_ms)
            .into_iter()
            .chain(shutdown_ms);
        let had_guests = || (self.lost_with_guests.get_or_init(|| lost_with_guests(state))).contains(name);
        plans
            .min()
            .filter(|planned_ms| *planned_ms <= host.changed_ms && !state.has_runs(name) && !had_guests())
    }

    pub(crate) fn status(&self, host: &Host) -> ObjectStatus {
        let (name, shown) = (name_of(host), drover_views::HostState::of(host));
        let mut account = Account::new(shown.as_str(), shown.tone());
        if let Err(fault) = host.check_not_unreachable() {
            account.note(Bad, fault.to_reason());
        }
        if host.fenced_ms != 0 {
            account.add(FENCING);
        }
        if host.cordon.is_some() {
            account.add(CORDONED);
        }
        let problem = host.problem.iter().map(|why| (of_data_folder(why), why));
        for (trouble, why) in problem.chain(host.outage.iter().map(|why| (of_outage(why), why))) {
            account.add(trouble.condition);
            account.note(trouble.condition.tone, why.clone());
        }
        if host.quarantined_ms != 0 {
            let text = format!(
                "{name} {QUARANTINE_CAUSE} until it has been up for an hour; to end that earlier, run `ctl host release {name}`"
            );
            account.explain(QUARANTINED.condition, text);
        }
        match drain_phase(host) {
            DrainPhase::Moving => account.add(DRAINING),
            DrainPhase::Empty => account.add(DRAINED),
            DrainPhase::Returning => account.add(RETURNING),
            DrainPhase::Failed => account.add(DRAIN_FAILED.condition),
            DrainPhase::Aborted | DrainPhase::Unspecified => {}
        }
        if host.state() == HostState::Down {
            self.add_absence(&mut account, host);
        } else if !host.is_reachable() {
            account.raise_state();
        }
        account.finish()
    }

    fn add_absence(&self, account: &mut Account, host: &Host) {
        let (state, name) = (self.state, name_of(host));
        let has_runs = state.has_runs(name);
        let is_confirmed = host.confirmed_off && !has_runs;
        if is_confirmed {
            account.add(CONFIRMED_OFF);
        }
        if self.planned_ms(host).is_some() {
            let Trouble { condition, predicate } = of_planned_absence(state);
            account.explain(condition, format!("{name} {predicate}, and no guest ran on it"));
            account.headline = Some((condition.summary, condition.tone));
            return;
        }
        let remedy = format!("bring it back, or run `ctl host remove {name}`");
        let text = if is_confirmed {
            format!("{name} was confirmed to be off; {remedy}")
        } else if has_runs || state.awaits_report_of(name) {
            format!(
                "{name} is lost. Its highly available VMs restart on other hosts, and the others wait until it is back. If it is \
                 powered off, run `ctl host confirm-off {name}`"
            )
        } else {
            format!("{name} is lost, and has no VMs left that could still run; {remedy}")
        };
        account.note(Bad, Text::from(text).into_reason(Code::HostDown.as_str()));
        account.raise_state();
    }
}

/// The hosts that had guests when they were last declared down. Only the events tell, because a failover empties the host.
fn lost_with_guests(state: &State) -> BTreeSet<&str> {
    let (mut hosts, mut last_loss) = (BTreeSet::new(), None);
    for event in state.events_after(0, usize::MAX) {
        match (
            event.kind.as_str(),
            event.subject.strip_prefix("host/"),
            last_loss,
        ) {
            ("host.down", Some(host), _) => {
                hosts.remove(host);
                last_loss = Some((host, event.time_ms));
            }
            ("host.up", Some(host), _) => {
                hosts.remove(host);
            }
            ("vm.unknown", _, Some((host, lost_ms))) if lost_ms == event.time_ms => {
                hosts.insert(host);
            }
            _ => {}
        }
    }
    hosts
}
