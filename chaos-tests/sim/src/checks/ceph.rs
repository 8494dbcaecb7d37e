//! Rules for the maintenance gate. They compare the log with what [`crate::ceph`] really needs.
//!
//! - `one-ceph-permit`: only the permit's holder has a cleared drain.
//! - `cleared-means-safe`: a storage host's drain needs a clearance, unless it ignores Ceph. It gets none despite a failure from
//!   before its quiet period, and loses it after a later failure. A monitor with a wrong clock has failed too.
//! - `no-forgotten-flag`: each flag of Drover is recorded, and is cleared in the end. The administrator's flags stay.
//! - `ceph-drains-end`: a drain ends if Ceph can spare the host and no other host is in maintenance. The permit returns.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use drover_proto::v1::{DrainPhase, Host, ShutdownPhase};
use drover_state::State;

use super::causes::Outages;
use super::health::sync_time;
use super::{SAMPLE_INTERVAL, with};
use crate::ceph::{Daemon, Flag, ceph};
use crate::cluster::{cluster, until};
use crate::kernel;
use crate::kernel::net::{Quality, quality};
use crate::timeline::{self, violation};

const ONE_PERMIT: &str = "one-ceph-permit";
const SAFE: &str = "cleared-means-safe";
const FLAGS: &str = "no-forgotten-flag";
const DRAINS_END: &str = "ceph-drains-end";

const CONTENDED: &str = "a drain waits for the permit";
const WITHDRAWN: &str = "a clearance is withdrawn";
const RENEWED: &str = "a clearance is renewed";
const INHERITED: &str = "a new leader inherits the permit";
const LEFT: &str = "a host that shuts down is cleared";
const SHUTDOWN: &str = "a cluster shutdown flags all OSDs";
const UNFLAGGED: &str = "the record of a flag is deleted";
/// What a search with Ceph must reach.
pub const CEPH_GOALS: [&str; 8] = [
    DRAINS_END, CONTENDED, WITHDRAWN, RENEWED, INHERITED, LEFT, SHUTDOWN, UNFLAGGED,
];

/// How long a healthy leader may leave a clearance in force after a failure, or a drain waiting without one. It covers a call
/// that times out, and then the longest quiet period or the silence that withdraws a clearance.
pub const GATE_TIME: Duration = Duration::from_secs(60);
/// The age of a failure that a healthy leader must know when it clears a drain: Ceph's delay, and the age of its last answer.
const NOTICE_TIME: Duration = Duration::from_secs(20);
/// How long a change of a lost leader may take to reach Ceph.
const LATE_CHANGE_TIME: Duration = Duration::from_secs(30);

/// The drain of one host in the newest state.
#[derive(Default)]
struct Watched {
    phase: DrainPhase,
    is_cleared: bool,
    /// No quiet period can have begun before this time.
    earliest_quiet: Duration,
    /// Since when the leader has had to keep the clearance true.
    promised_since: Option<Duration>,
    /// Whether the state leaves it only to Ceph's answers that the drain ends.
    is_due: bool,
    /// For how long nothing else has excused the wait either.
    waited: Duration,
}

/// What the rules remember of the gate.
#[derive(Default)]
pub struct Gate {
    drains: BTreeMap<String, Watched>,
    holder: Option<String>,
    flagged: BTreeSet<u32>,
    has_stopped: bool,
    /// The latest term with a leader, and since when that leader has worked without hindrance.
    term: u64,
    steady_since: Duration,
    /// A restored cluster may lack the records of flags that were set before this time.
    unrecorded_until: Duration,
}

fn name_of(host: &Host) -> &str {
    host.spec.as_ref().map_or("", |spec| spec.name.as_str())
}

/// Whether the host may go down, or keeps the permit until a user acts.
fn is_in_maintenance(state: &State, host: &Host) -> bool {
    let name = name_of(host);
    let has_permit = state.ceph().has_permit(name);
    host.drain.as_ref().is_some_and(|drain| match drain.phase() {
        DrainPhase::Empty => state.is_gated_by_ceph(name),
        DrainPhase::Failed => has_permit || drain.requested_by.starts_with("host/"),
        DrainPhase::Moving => has_permit && !state.drain_awaits_only_ceph(name),
        _ => false,
    })
}

impl Gate {
    pub fn follow(&mut self, state: &State) {
        self.holder = state.ceph().permit.as_ref().map(|permit| permit.host.clone());
        let mut earlier = std::mem::take(&mut self.drains);
        for host in state.hosts() {
            let name = name_of(host);
            if let Some(watched) = self.follow_drain(state, host, &earlier.remove(name).unwrap_or_default()) {
                self.drains.insert(name.to_owned(), watched);
            }
        }
        let clusters = state.ceph().clusters.iter();
        let flagged: BTreeSet<u32> = clusters.flat_map(|one| &one.flagged_osds).copied().collect();
        if !self.flagged.is_subset(&flagged) {
            timeline::met(UNFLAGGED);
        }
        self.flagged = flagged;
        let has_stopped = state
            .shutdown()
            .is_some_and(|it| it.phase() == ShutdownPhase::Stopped);
        if has_stopped && !self.has_stopped && ceph().osds().all(|osd| osd.flag.is_some()) {
            timeline::met(SHUTDOWN);
        }
        self.has_stopped = has_stopped;
    }

    fn follow_drain(&self, state: &State, host: &Host, before: &Watched) -> Option<Watched> {
        let (name, drain, now) = (name_of(host), host.drain.as_ref()?, kernel::now());
        let (phase, is_cleared) = (drain.phase(), drain.ceph_cleared);
        if is_cleared && !state.ceph().has_permit(name) {
            violation(
                ONE_PERMIT,
                format!("{name} is cleared, but the permit's holder is {:?}", self.holder),
            );
        }
        if is_cleared && !before.is_cleared {
            self.check_clearance(name, before.earliest_quiet);
        }
        let is_gated = !drain.ignore_ceph && ceph().runs_on(name);
        let mut others = state.hosts().filter(|other| name_of(other) != name);
        match (before.phase, phase) {
            _ if !is_gated => {}
            (DrainPhase::Moving | DrainPhase::Failed, DrainPhase::Empty) if !is_cleared => {
                violation(SAFE, format!("{name} is safe to reboot, but Ceph has not agreed"));
            }
            (DrainPhase::Moving, DrainPhase::Empty) => {
                timeline::met(DRAINS_END);
                if drain.requested_by.starts_with("host/") {
                    timeline::met(LEFT);
                }
                let waits =
                    |other: &str| state.is_gated_by_ceph(other) && state.drain_awaits_only_ceph(other);
                if state.hosts().map(name_of).any(waits) {
                    timeline::met(CONTENDED);
                }
            }
            (DrainPhase::Empty, DrainPhase::Failed) => timeline::met(WITHDRAWN),
            (DrainPhase::Failed, DrainPhase::Empty) => timeline::met(RENEWED),
            _ => {}
        }
        let begins = phase == DrainPhase::Moving && before.phase != phase;
        let is_promised = is_gated && host.is_reachable() && (is_cleared || phase == DrainPhase::Empty);
        let is_due = state.drain_awaits_only_ceph(name)
            && state.shutdown().is_none()
            && !others.any(|other| is_in_maintenance(state, other));
        Some(Watched {
            phase,
            is_cleared,
            earliest_quiet: if begins { now } else { before.earliest_quiet },
            promised_since: is_promised.then(|| before.promised_since.unwrap_or(now)),
            is_due,
            waited: if is_due { before.waited } else { Duration::ZERO },
        })
    }

    /// A hindered leader may commit its decision at any later time, so only the drain's start limits what it must know.
    fn check_clearance(&self, host: &str, earliest_quiet: Duration) {
        let noticed =
            Some(kernel::now().saturating_sub(NOTICE_TIME)).filter(|time| *time >= self.steady_since);
        let need = ceph().need_for(host, earliest_quiet.max(noticed.unwrap_or_default()));
        if let Some(need) = need {
            violation(SAFE, format!("{host} is cleared, although {need}"));
        }
    }

    pub fn sample(&mut self, outages: &Outages) {
        let now = kernel::now();
        if outages.is_restoring {
            self.unrecorded_until = now + LATE_CHANGE_TIME;
        }
        self.check_flags();
        let is_steady = self.sample_leader(outages);
        if !is_steady {
            self.steady_since = now;
        }
        let mut servers = cluster().servers.iter();
        let is_calm = is_steady && servers.all(|one| outages.quorum.is_reached_by(one) && !one.has_copy_on());
        for (host, drain) in &mut self.drains {
            let promised_since = drain.promised_since.map(|since| since.max(self.steady_since));
            if promised_since.is_some_and(|since| now >= since + GATE_TIME)
                && let Some(need) = ceph().need_for(host, now - GATE_TIME)
            {
                violation(SAFE, format!("{host} is still safe to reboot, although {need}"));
            }
            let is_overdue = drain.is_due && is_calm && ceph().can_spare(host);
            drain.waited = if is_overdue {
                drain.waited + SAMPLE_INTERVAL
            } else {
                Duration::ZERO
            };
            if drain.waited > GATE_TIME {
                let holder = &self.holder;
                violation(
                    DRAINS_END,
                    format!(
                        "{host} has waited {GATE_TIME:?} for a healthy Ceph; the permit's holder is {holder:?}"
                    ),
                );
            }
        }
    }

    /// Whether the same leader as before commits promptly, and has good links to all hosts.
    fn sample_leader(&mut self, outages: &Outages) -> bool {
        let Some((leader, term)) = cluster().leader() else {
            return false;
        };
        if term > self.term {
            self.term = term;
            if self.holder.is_some() {
                timeline::met(INHERITED);
            }
            return false;
        }
        let mut servers = cluster().servers.iter();
        term == self.term
            && !outages.is_restoring
            && outages.quorum.includes(leader.machine)
            && sync_time() < SAMPLE_INTERVAL
            && servers.all(|server| quality(leader.machine, server.machine) >= Quality::Good)
    }

    fn is_recorded(&self, osd: &Daemon) -> bool {
        osd.osd.is_some_and(|number| self.flagged.contains(&number))
    }

    /// Whether the OSD has a flag that this cluster must clear.
    fn must_unflag(&self, osd: &Daemon) -> bool {
        matches!(osd.flag, Some(Flag::Drover(at)) if at >= self.unrecorded_until || self.is_recorded(osd))
    }

    fn check_flags(&self) {
        let model = ceph();
        if let Some(osd) = &model.wrongly_unflagged {
            violation(FLAGS, format!("{osd} has lost the administrator's flag"));
        }
        let forgotten = model
            .osds()
            .find(|osd| self.must_unflag(osd) && !self.is_recorded(osd));
        if let Some(osd) = forgotten {
            violation(FLAGS, format!("{} has a flag without a record", osd.describe()));
        }
    }

    fn leftover(&self) -> Option<(&'static str, String)> {
        if let Some(holder) = &self.holder {
            return Some((DRAINS_END, format!("{holder} keeps the permit")));
        }
        let flagged = ceph()
            .osds()
            .find(|osd| self.must_unflag(osd))
            .map(Daemon::describe);
        flagged.map(|osd| (FLAGS, format!("{osd} keeps its flag")))
    }
}

/// Waits until the permit is free and Drover's flags are cleared. All faults must have healed, and all hosts be restored.
pub async fn await_open_gate() {
    let leftover = || with(|memory| memory.log.gate.leftover());
    until(GATE_TIME, || leftover().is_none()).await;
    if let Some((rule, what)) = leftover() {
        violation(rule, format!("{what}, {GATE_TIME:?} after the last maintenance"));
    }
}
