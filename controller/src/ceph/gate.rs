//! The maintenance gate: decides when the drain of a storage host may end, and when the permit returns.
//!
//! ```text
//!   WAIT ── quiet period, no VMs ──> TAKE ── flags set, one more yes ──> CLEAR ── restored, daemons up ──> RELEASE
//!     └─ shuts down, Ceph unused ──> WAIVE                               │   ^ quiet period
//!                                                  refusals or silence ──v   │
//!                                                                        WAIT
//! ```

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use drover_failpoints::seeded_bug;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    AdvanceCephGate, CephCluster, CephDaemon, CephGateDecision, CephGateStep, CephPermit, CephQuestion,
    Drain, DrainPhase,
};
use drover_state::{State, is_own_drain};

use super::drain_start::DrainStart;
use super::flags::RETURN_TIMEOUT;
use super::inventory::note_missing;
use super::observer::{FAST_INTERVAL, MAINTENANCE_INTERVAL, key_of};
use super::reading::{Reading, stop_question};
use super::verdict::{SILENT, Verdict, is_unused, is_withdrawn, judge, rival, running_daemons, waiting_for};
use super::watch::{Watch, Watches, gating, last_reading};

/// How long Ceph must refuse before a clearance is withdrawn. Ordinary peering takes less.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(4);
/// How long Ceph may be silent before a clearance is withdrawn. An election of monitors takes less.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(30);
const CONFIRMING: &str = "confirming that Ceph is stable";

/// The latest run of equal answers of one Ceph about one host.
#[derive(Debug)]
struct Streak {
    /// Each drain of the host has its own quiet period.
    drain: DrainStart,
    verdict: Verdict,
    /// Arrival of the run's first answer.
    since: Instant,
    /// Arrival of the last answer. Before the first one: when the gate began to ask.
    answered: Instant,
}

impl Streak {
    fn on_reading(&mut self, record: &CephCluster, reading: &Reading, host: &str) {
        let verdict = judge(record, reading, host);
        let own = stop_question(record, host).osds;
        let continues = match (&self.verdict, &verdict) {
            (Verdict::Yes, Verdict::Yes) => reading.newly_down.iter().all(|osd| own.contains(osd)),
            (Verdict::No(_), Verdict::No(_)) => true,
            _ => false,
        };
        if !continues {
            self.since = reading.arrived;
        }
        if verdict != Verdict::Unknown {
            self.answered = reading.arrived;
        }
        self.verdict = verdict;
    }

    fn stance(&self, state: &State, record: &CephCluster, watch: &Watch, now: Instant) -> Stance {
        let is_quiet = |reading: &Reading| {
            reading.ends_quiet_period(record, self.since) || seeded_bug("ceph-single-yes")
        };
        match &self.verdict {
            _ if now >= self.answered + SILENCE_TIMEOUT => Stance::Unsafe(SILENT.to_owned()),
            Verdict::No(_) if watch.observer.is_silent() && now >= self.since + REFUSAL_TIMEOUT => {
                Stance::Unsafe(SILENT.to_owned())
            }
            _ if watch.observer.is_silent() => Stance::Refuses(SILENT.to_owned()),
            Verdict::No(cause) if self.answered >= self.since + REFUSAL_TIMEOUT => {
                Stance::Unsafe(cause.clone())
            }
            Verdict::No(cause) => Stance::Refuses(cause.clone()),
            Verdict::Unknown => Stance::Unknown,
            Verdict::Yes if watch.observer.fresh(state, record, now).is_some_and(is_quiet) => Stance::Quiet,
            Verdict::Yes => Stance::Agrees,
        }
    }
}

/// Whether a host may stop, from the least to the most favourable.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Stance {
    /// The refusal or the silence has lasted.
    Unsafe(String),
    Refuses(String),
    Unknown,
    Agrees,
    /// Ceph has agreed for a quiet period, and again after the last change of the permit.
    Quiet,
}

#[derive(Debug, Default)]
pub(super) struct Gate {
    /// By fsid and host. A host has none while it has a [`rival`].
    streaks: BTreeMap<(String, String), Streak>,
    /// When this leader saw that the maintenance of the permit's holder was over.
    returning_since: Option<Instant>,
}

impl Gate {
    pub(super) fn refresh(&mut self, state: &State, watches: &Watches, now: Instant) {
        let mut before = std::mem::take(&mut self.streaks);
        for (host, drain) in judged(state) {
            if rival(state, watches, host).is_some() {
                continue;
            }
            let drain = DrainStart::new(state, drain);
            for record in gating(state, host) {
                let key = (record.fsid.clone(), host.to_owned());
                let new = Streak {
                    drain,
                    verdict: Verdict::Unknown,
                    since: now,
                    answered: now,
                };
                let kept = before.remove(&key).filter(|streak| streak.drain.is_same(drain));
                self.streaks.insert(
                    key,
                    Streak {
                        drain,
                        ..kept.unwrap_or(new)
                    },
                );
            }
        }
        let is_returning = state.ceph().permit.as_ref().is_some_and(|permit| {
            drain_of(state, &permit.host)
                .is_none_or(|drain| matches!(drain.phase(), DrainPhase::Returning | DrainPhase::Aborted))
        });
        self.returning_since = is_returning.then_some(self.returning_since.unwrap_or(now));
    }

    /// Takes the result of an observation; `None` if it has failed.
    pub(super) fn on_observed(&mut self, record: &CephCluster, reading: Option<&Reading>) {
        for ((fsid, host), streak) in &mut self.streaks {
            match reading {
                _ if *fsid != record.fsid => {}
                Some(reading) => streak.on_reading(record, reading, host),
                None if streak.verdict == Verdict::Yes => streak.verdict = Verdict::Unknown,
                None => {}
            }
        }
    }

    fn streak(&self, record: &CephCluster, host: &str) -> Option<&Streak> {
        self.streaks.get(&(record.fsid.clone(), host.to_owned()))
    }

    pub(super) fn questions(&self, record: &CephCluster) -> Vec<CephQuestion> {
        let asked = self.streaks.keys().filter(|(fsid, _)| *fsid == record.fsid);
        asked.map(|(_, host)| stop_question(record, host)).collect()
    }

    /// The interval at which the gate needs observations of this Ceph.
    pub(super) fn interval(&self, state: &State, record: &CephCluster) -> Option<Duration> {
        let permit = state.ceph().permit.as_ref();
        if self.returning_since.is_some() && permit.is_some_and(|permit| record.gates(&permit.host)) {
            return Some(FAST_INTERVAL);
        }
        let drains = judged(state).into_iter().filter(|(host, _)| record.gates(host));
        let intervals = drains.map(|(host, drain)| match self.streak(record, host) {
            Some(streak) if !drain.ceph_cleared || streak.verdict != Verdict::Yes => FAST_INTERVAL,
            _ => MAINTENANCE_INTERVAL,
        });
        intervals.min()
    }

    /// The steps that are due, the most urgent one first.
    pub(super) fn plan(&self, state: &State, watches: &Watches, now: Instant) -> Vec<Kind> {
        if let Some(permit) = &state.ceph().permit
            && self.may_release(state, watches, permit, now)
            && !seeded_bug("ceph-permit-kept")
        {
            let mut readings = gating(state, &permit.host)
                .filter_map(|record| Some((record, last_reading(watches, record)?)));
            let missing = readings.find_map(|(record, reading)| note_missing(state, record, reading, permit));
            let release = || command(state, &permit.host, step(CephGateStep::Release));
            return vec![missing.map_or_else(release, Kind::NoteCeph)];
        }
        let drains = judged(state).into_iter();
        drains
            .filter_map(|(host, drain)| {
                Some(command(
                    state,
                    host,
                    self.decide(state, watches, host, drain, now)?,
                ))
            })
            .collect()
    }

    fn stance(&self, state: &State, watches: &Watches, host: &str, now: Instant) -> Stance {
        if let Some(cause) = rival(state, watches, host) {
            return Stance::Refuses(cause);
        }
        let stances = gating(state, host).map(|record| {
            match (self.streak(record, host), watches.get(key_of(record))) {
                (Some(streak), Some(watch)) => streak.stance(state, record, watch, now),
                _ => Stance::Unknown,
            }
        });
        stances.min().unwrap_or(Stance::Unknown)
    }

    fn decide(
        &self,
        state: &State,
        watches: &Watches,
        host: &str,
        drain: &Drain,
        now: Instant,
    ) -> Option<CephGateDecision> {
        let stance = self.stance(state, watches, host, now);
        if drain.ceph_cleared {
            return match stance {
                Stance::Unsafe(cause) if !seeded_bug("ceph-stays-safe") => Some(wait(&cause)),
                _ => None,
            };
        }
        let (is_moving, has_permit) = (drain.phase() == DrainPhase::Moving, state.ceph().has_permit(host));
        if drain.phase() == DrainPhase::Empty {
            let unasked = format!("the drain ended without Ceph's consent; repeat `ctl host drain {host}`");
            return Some(wait(if has_permit { CONFIRMING } else { &unasked }));
        }
        let is_empty = if is_moving {
            state.drain_awaits_only_ceph(host)
        } else {
            state.usage(host).vms == 0
        };
        if is_moving && is_empty && is_own_drain(host, drain) && is_unused(state, host) {
            return Some(step(CephGateStep::Waive));
        }
        if is_empty && stance == Stance::Quiet {
            if !has_permit {
                let awaited = running_daemons(state, watches, host);
                return Some(CephGateDecision {
                    awaited,
                    ..step(CephGateStep::Take)
                });
            }
            let awaits_flags = |record: &CephCluster| {
                watches
                    .get(key_of(record))
                    .is_none_or(|watch| watch.awaits_flags(state, record, now))
            };
            if !gating(state, host).any(awaits_flags) {
                return Some(step(CephGateStep::Clear));
            }
        }
        let noted = if is_moving {
            &drain.ceph_obstacle
        } else {
            &drain.reason
        };
        // The step also restarts the guests that the drain has shut down.
        let has_stopped_vms = is_moving && is_empty && drain.vms.iter().any(|vm| vm.stopped);
        let decision = match stance {
            Stance::Unsafe(cause) | Stance::Refuses(cause) => wait(&cause),
            Stance::Unknown if !has_stopped_vms => return None,
            _ if !is_empty && noted.is_none() => return None,
            _ if has_permit && has_failed_change(state, watches, host) => {
                wait("the flag noout cannot be set; see the log of the leading controller")
            }
            _ => wait(CONFIRMING),
        };
        let is_new = noted
            .as_ref()
            .is_none_or(|noted| noted.message != decision.obstacle);
        (is_new || has_stopped_vms).then_some(decision)
    }

    fn may_release(&self, state: &State, watches: &Watches, permit: &CephPermit, now: Instant) -> bool {
        let host = permit.host.as_str();
        if !state.is_gated_by_ceph(host) {
            return true;
        }
        if !permit.was_cleared {
            let waits = drain_of(state, host)
                .is_some_and(|drain| drain.phase() == DrainPhase::Moving && !drain.ignore_ceph);
            return !waits || self.stance(state, watches, host, now) < Stance::Unknown;
        }
        let Some(since) = self.returning_since else {
            return false;
        };
        let has_returned = |record: &CephCluster| {
            last_reading(watches, record).is_some_and(|reading| {
                let is_missing = |daemon: &CephDaemon| {
                    permit.awaited.contains(&daemon.id) && reading.is_up(daemon) == Some(false)
                };
                reading.began >= since && !record.daemons.iter().any(is_missing)
            })
        };
        now >= since + RETURN_TIMEOUT || gating(state, host).all(has_returned)
    }
}

/// The drains that depend on Ceph's answers: that of the permit's holder, then the oldest ones.
fn judged(state: &State) -> Vec<(&str, &Drain)> {
    let mut drains: Vec<(&str, &Drain)> = state
        .hosts_with_drains()
        .filter(|host| host.is_reachable())
        .filter_map(|host| Some((host.spec.as_ref()?.name.as_str(), host.drain.as_ref()?)))
        .filter(|(host, drain)| {
            let is_active = matches!(drain.phase(), DrainPhase::Moving | DrainPhase::Empty)
                || is_withdrawn(state, host, drain);
            is_active && !drain.ignore_ceph && state.is_gated_by_ceph(host)
        })
        .collect();
    drains.sort_by_key(|(host, drain)| (!state.ceph().has_permit(host), drain.started_ms));
    drains
}

fn has_failed_change(state: &State, watches: &Watches, host: &str) -> bool {
    gating(state, host).any(|record| {
        let own = stop_question(record, host).osds;
        watches.get(key_of(record)).is_some_and(|Watch { attempts, .. }| {
            !attempts.is_noout_denied && own.iter().any(|osd| attempts.failure_for(osd).is_some())
        })
    })
}

fn drain_of<'a>(state: &'a State, host: &str) -> Option<&'a Drain> {
    state.host(host)?.drain.as_ref()
}

fn step(step: CephGateStep) -> CephGateDecision {
    CephGateDecision {
        step: step.into(),
        ..CephGateDecision::default()
    }
}

fn wait(cause: &str) -> CephGateDecision {
    CephGateDecision {
        obstacle: waiting_for(cause),
        ..step(CephGateStep::Wait)
    }
}

fn command(state: &State, host: &str, decision: CephGateDecision) -> Kind {
    Kind::AdvanceCephGate(AdvanceCephGate {
        revision: state.ceph().revision,
        host: host.to_owned(),
        drain_started_ms: drain_of(state, host).map_or(0, |drain| drain.started_ms),
        decision: Some(decision),
    })
}
