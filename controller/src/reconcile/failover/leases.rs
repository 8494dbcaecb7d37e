//! Declares a host down if its lease and the drift margin have expired since the last heartbeat, and its witnesses have not
//! heard it either: see `witness_verdicts`. Otherwise records why the host is unreachable. `lease_watch` does the I/O.
//!
//! A new leader has received no heartbeats yet, so it waits a full lease and margin for every host. While a HostDown
//! entry is being written, the host gets no grants: see `leader::leases`.
//!
//! If most hosts fell silent together, a grace period begins before any of them is declared down. A new leader restarts
//! the grace period on its monotonic clock.
//!
//! On an unreachable host, this task also ends single runs (`ended_runs`), and starts the timed fence.
//!
//! This task never declares a host up; the host's next heartbeat does.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    BeginGracePeriod, EndGracePeriod, ExpireRuns, FenceHostRequest, Host, HostDown, HostState,
    NoteUnreachable, Reason,
};
use drover_proto::{ApiError, Code};
use drover_state::State;
use drover_state::levels::GRACE_PERIODS;

use super::ended_runs::EndedRuns;
use super::witness_verdicts::{Inquiry, Obstacle, Suspect};
use crate::leader::leases::long_silence;
use crate::leader::memory::LeaderMemory;
use crate::reconcile::Clock;

/// Margin added to an expiry time, because a host counts as silent only strictly after its timeout.
const AFTER_EXPIRY: Duration = Duration::from_millis(1);
/// Minimum delay before a lease expiry triggers the next run, so that hosts that fail together are handled in one run.
const PLAN_INTERVAL_MIN: Duration = Duration::from_millis(10);

pub(super) struct Leases {
    memory: Arc<LeaderMemory>,
    term: u64,
    pub(super) inquiry: Inquiry,
    pub(super) ended_runs: EndedRuns,
    /// The commands that are repeated until their outcome is known, by host. These hosts get no grants.
    expiring: BTreeMap<String, ExpireRuns>,
    /// When this leader last proposed a grace period for the then silent hosts, and whether the proposal was committed.
    planned: Option<(Instant, bool)>,
    /// The id of the current grace period, and when its timer started.
    elapsing: Option<(u64, Instant)>,
    /// The earliest time at which another host can time out, as of the last run.
    next_expiry: Option<Instant>,
    /// Whether the last run found a host whose heartbeats had timed out.
    has_silent_hosts: bool,
}

impl Leases {
    pub(super) fn new(memory: Arc<LeaderMemory>) -> Self {
        Self {
            memory,
            term: 0,
            inquiry: Inquiry::default(),
            ended_runs: EndedRuns::default(),
            expiring: BTreeMap::new(),
            planned: None,
            elapsing: None,
            next_expiry: None,
            has_silent_hosts: false,
        }
    }

    pub(super) fn begin(&mut self, term: u64) {
        (self.term, self.planned, self.elapsing) = (term, None, None);
        (self.inquiry, self.ended_runs, self.expiring) = Default::default();
    }

    pub(super) fn plan(&mut self, state: &State, now: Clock) -> Vec<Kind> {
        let now = now.instant;
        let suspects = self.suspects(state, now);
        self.inquiry.update(&suspects, now);
        self.ended_runs.update(state, &suspects);
        let expiry = self.memory.leases.next_expiry(timeout(state), now);
        self.next_expiry = expiry.map(|at| (at + AFTER_EXPIRY).max(now + PLAN_INTERVAL_MIN));
        // Propose only the grace period, so that a partitioned leader blocks here and cannot declare returning hosts down.
        if let Some(begin) = self.begin_grace_period(state, now) {
            return vec![begin];
        }
        let end = self.end_grace_period(state, now);
        let replaced = suspects
            .iter()
            .filter(|suspect| self.is_replaced(state, suspect.name, now));
        let replaced: BTreeSet<_> = replaced.map(|suspect| (suspect.name, suspect.received)).collect();
        let is_lost = |host: &str, received: Instant| {
            self.inquiry.is_lost(host, received) || replaced.contains(&(host, received))
        };
        let leases = &self.memory.leases;
        let lost = leases.begin_host_down(self.term, hosts(state), timeout(state), now, is_lost);
        if lost.is_empty() {
            let ended = self.end_runs(state);
            let notes = state
                .hosts()
                .filter_map(|host| self.note_unreachable(state, host, now));
            return end
                .into_iter()
                .chain(ended)
                .chain(notes)
                .chain(due_fences(state, &suspects, now))
                .collect();
        }
        lost.into_iter()
            .map(|host| Kind::HostDown(HostDown { host }))
            .collect()
    }

    /// When the next plan is due: a query must be sent, or another host may have become silent.
    pub(super) fn next_due(&self) -> Option<Instant> {
        self.next_expiry
            .into_iter()
            .chain(self.inquiry.next_query())
            .min()
    }

    /// Whether no plan is needed before [`Self::next_due`], unless the state changes.
    pub(super) fn is_idle(&self, state: &State) -> bool {
        self.next_expiry.is_some()
            && !self.has_silent_hosts
            && self.expiring.is_empty()
            && state.grace_period().is_none()
            && state.hosts().all(|host| host.unreachable.is_none())
    }

    pub(super) fn on_result(&mut self, kind: &Kind, outcome: &Result<(), ApiError>) {
        let unknown = matches!(outcome, Err(fault) if fault.code == Code::NoLeader);
        match kind {
            Kind::HostDown(down) if !unknown => self.memory.leases.finish_host_down(self.term, &down.host),
            Kind::ExpireRuns(expire) if !unknown => {
                self.expiring.remove(&expire.host);
                self.memory.leases.finish_expiry(self.term, &expire.host);
            }
            Kind::BeginGracePeriod(_) => self.planned = self.planned.map(|(at, _)| (at, outcome.is_ok())),
            _ => {}
        }
    }

    /// Whether a new boot may replace the host although its witnesses are missing. Without runs, there is no lease to wait for.
    fn is_replaced(&self, state: &State, host: &str, now: Instant) -> bool {
        state.host(host).is_some_and(Host::lacks_witnesses)
            && self.memory.witnesses.is_rebooted(host, now)
            && !state.has_runs(host)
            && !drover_failpoints::seeded_bug("reboot-needs-testimony")
    }

    fn end_runs(&mut self, state: &State) -> Vec<Kind> {
        let mut reports = Vec::new();
        for verdict in self.ended_runs.verdicts(state) {
            reports.extend(verdict.exited.into_iter().map(Kind::ReportVm));
            let (host, runs) = (verdict.host, verdict.expired);
            if !runs.is_empty()
                && self
                    .memory
                    .leases
                    .begin_expiry(self.term, &host, verdict.received)
            {
                self.expiring.insert(host.clone(), ExpireRuns { host, runs });
            }
        }
        self.expiring
            .values()
            .cloned()
            .map(Kind::ExpireRuns)
            .chain(reports)
            .collect()
    }

    fn suspects<'a>(&mut self, state: &'a State, now: Instant) -> Vec<Suspect<'a>> {
        let silent = self
            .memory
            .leases
            .silent_hosts(self.term, hosts(state), timeout(state), now);
        self.has_silent_hosts = !silent.is_empty();
        let suspects = silent.into_iter().filter_map(|(name, received)| {
            // No failover waits for a host without runs, so it gets the time that it needs to join.
            if self.memory.leases.is_in_join_wave(name, now) && !state.has_runs(name) {
                return None;
            }
            let host = state.host(name)?;
            let timeout = Duration::from_millis(state.timeout_ms_of(host));
            (now.saturating_duration_since(received) > timeout).then_some(Suspect {
                name,
                received,
                timeout,
                terms: &host.terms,
                is_fenced: host.fenced_ms != 0,
            })
        });
        suspects.collect()
    }

    /// The command that updates `Host.unreachable`, if needed. A new leader keeps the value until it has new evidence.
    fn note_unreachable(&self, state: &State, host: &Host, now: Instant) -> Option<Kind> {
        let name = &host.spec.as_ref()?.name;
        // The state rejects this command while the host is being switched off.
        drover_state::check_not_switching_off(host).ok()?;
        let known = host.unreachable.as_ref().map(|why| why.code.as_str());
        let is_back = || {
            let is_heard = self.memory.leases.is_responsive(name, timeout(state), now);
            is_heard && !self.inquiry.is_suspected(name)
        };
        let reason = match self.inquiry.obstacle(name, now) {
            Some(obstacle) if known != Some(code_of(obstacle).as_str()) => {
                Some(explain(name, host, obstacle))
            }
            None if known.is_some() && is_back() => None,
            _ => return None,
        };
        Some(Kind::NoteUnreachable(NoteUnreachable {
            host: name.clone(),
            reason,
        }))
    }

    fn begin_grace_period(&mut self, state: &State, now: Instant) -> Option<Kind> {
        if state.feature_level() < GRACE_PERIODS || drover_failpoints::seeded_bug("no-grace-after-mass-loss")
        {
            return None;
        }
        let (leases, inquiry) = (&self.memory.leases, &self.inquiry);
        let is_lost = |host: &str, received: Instant| inquiry.is_lost(host, received);
        let silence_by = |heard: &dyn Fn(&str) -> Option<Instant>| {
            leases.mass_silence(self.term, hosts(state), timeout(state), now, is_lost, heard)
        };
        // Also begin if most heartbeats have just stopped, whatever the witnesses heard. An idle host calls no witnesses.
        let of_leader = || silence_by(&|_| None).filter(|silence| now <= silence.since + 2 * timeout(state));
        let silence = silence_by(&|host| inquiry.heard(host)).or_else(of_leader)?;
        let is_covered = matches!(self.planned, Some((at, true)) if silence.since < at);
        if is_covered && state.grace_period().is_some() {
            return None;
        }
        self.planned = Some((now, false));
        Some(Kind::BeginGracePeriod(BeginGracePeriod {
            lost: silence.lost,
            hosts: silence.hosts,
        }))
    }

    /// Ends the grace period when it expires or all hosts respond. Its timer restarts whenever no host responds.
    fn end_grace_period(&mut self, state: &State, now: Instant) -> Option<Kind> {
        let elapsing = self.elapsing.take();
        let id = state.grace_period()?;
        let (leases, within) = (&self.memory.leases, long_silence(timeout(state)));
        let answers = |(host, up): (&str, bool)| up && leases.is_responsive(host, within, now);
        if !hosts(state).any(answers) {
            return None;
        }
        let since = elapsing
            .filter(|(of, _)| *of == id)
            .map_or(now, |(_, since)| since);
        self.elapsing = Some((id, since));
        let has_elapsed =
            now.saturating_duration_since(since) >= Duration::from_millis(state.grace_period_ms());
        (has_elapsed || hosts(state).all(answers)).then_some(Kind::EndGracePeriod(EndGracePeriod { id }))
    }
}

/// Fences the hosts that only witnesses have heard for `fence_after_ms`, unless the controllers may be the ones that are cut off.
fn due_fences(state: &State, suspects: &[Suspect<'_>], now: Instant) -> Vec<Kind> {
    let after = Duration::from_millis(state.settings().fence_after_ms);
    let is_paused =
        state.grace_period().is_some() || state.recovery().is_some() || state.shutdown().is_some();
    let down = hosts(state).filter(|(_, is_up)| !is_up);
    if after.is_zero() || is_paused || (suspects.len() + down.count()) * 2 > state.host_count() {
        return Vec::new();
    }
    let is_due = |suspect: &&Suspect<'_>| {
        let is_heard = state.host(suspect.name).is_some_and(Host::is_heard_by_witnesses);
        is_heard && !suspect.is_fenced && now >= suspect.received + after
    };
    let fence = |suspect: &Suspect<'_>| FenceHostRequest {
        name: suspect.name.to_owned(),
        ..FenceHostRequest::default()
    };
    suspects
        .iter()
        .filter(is_due)
        .map(fence)
        .map(Kind::FenceHost)
        .collect()
}

/// The name of each host, and whether it is up.
fn hosts(state: &State) -> impl Iterator<Item = (&str, bool)> {
    state.hosts().filter_map(|host| {
        let spec = host.spec.as_ref()?;
        Some((spec.name.as_str(), host.state() == HostState::Up))
    })
}

fn timeout(state: &State) -> Duration {
    Duration::from_millis(state.host_timeout_ms())
}

fn code_of(obstacle: Obstacle) -> Code {
    match obstacle {
        Obstacle::Heard => Code::HeardByWitnesses,
        Obstacle::WitnessesMissing => Code::WitnessesMissing,
    }
}

/// Explains why a host is unreachable and how to resolve it.
fn explain(name: &str, host: &Host, obstacle: Obstacle) -> Reason {
    let witnesses = host.terms.iter().flat_map(|terms| &terms.witnesses);
    let names: BTreeSet<&str> = witnesses.map(|witness| witness.name.as_str()).collect();
    let names = Vec::from_iter(names).join(", ");
    let message = match obstacle {
        Obstacle::Heard => format!(
            "the leader does not hear {name}, but its witnesses ({names}) do, so its guests may still run. Repair its agent or its link, or run `ctl host fence {name}` to restart its highly available VMs elsewhere"
        ),
        Obstacle::WitnessesMissing => format!(
            "the leader does not hear {name}, and too few of its witnesses ({names}) answer to prove that its guests have stopped. Bring the witnesses back, or switch the host off and run `ctl host confirm-off {name}`"
        ),
    };
    ApiError::new(code_of(obstacle), message).to_reason()
}

#[cfg(test)]
mod unreachable_tests;

#[cfg(test)]
mod tests {
    use drover_proto::v1::{EndLeaseChange, UpdateSettingsRequest};

    use super::*;
    use crate::reconcile::tests_support::{apply, cluster, cluster_with_witnesses, memory, now};

    #[test]
    fn a_silent_host_is_declared_down_once_its_lease_and_margin_have_passed() {
        let mut state = cluster();
        let mut task = Leases::new(Arc::default());
        task.begin(3);
        let start = Instant::now();
        let at = |ms| Clock {
            instant: start + Duration::from_millis(ms),
            unix_ms: 0,
        };
        assert!(
            task.plan(&state, at(0)).is_empty(),
            "a fresh leader has heard of nobody and waits"
        );
        for host in ["host2", "host3"] {
            task.memory
                .leases
                .note(3, host, start + Duration::from_millis(1_000));
        }
        assert!(task.plan(&state, at(5_500)).is_empty());
        assert_eq!(task.next_due(), Some(at(5_510).instant));
        let commands = task.plan(&state, at(5_501));
        assert_eq!(commands, [Kind::HostDown(HostDown { host: "host1".into() })]);
        apply(&mut state, commands[0].clone());
        task.on_result(&commands[0], &Ok(()));
        assert!(task.plan(&state, at(5_502)).is_empty());
        assert_eq!(task.next_due(), Some(at(6_501).instant));
    }

    #[test]
    fn host_down_is_retried_while_its_outcome_is_unknown() {
        let mut state = cluster();
        let mut task = Leases::new(Arc::default());
        task.begin(1);
        let start = Instant::now();
        let at = |ms| Clock {
            instant: start + Duration::from_millis(ms),
            unix_ms: 0,
        };
        task.plan(&state, at(0));
        let commands = task.plan(&state, at(6_000));
        assert_eq!(commands.len(), 3);
        for kind in &commands {
            task.on_result(kind, &Err(ApiError::new(Code::NoLeader, "no quorum")));
            apply(&mut state, kind.clone());
        }
        assert!(!task.memory.leases.may_answer(1, "host1"));
        assert_eq!(
            task.plan(&state, at(6_001)),
            commands,
            "applied or not, only an answer ends it"
        );
        task.on_result(&commands[0], &Ok(()));
        assert!(task.memory.leases.may_answer(1, "host1"));
    }

    #[test]
    fn host_stays_unreachable_while_its_bmc_power_off_is_pending() {
        let (state, task, now) = (cluster(), Leases::new(Arc::default()), Instant::now());
        let mut host = state.host("host1").unwrap().clone();
        host.unreachable = Some(explain("host1", &host, Obstacle::WitnessesMissing));
        task.memory.leases.note(0, "host1", now);
        assert!(task.note_unreachable(&state, &host, now).is_some());
        host.bmc.get_or_insert_default().ordered = true;
        assert_eq!(task.note_unreachable(&state, &host, now), None);
    }

    /// The commands planned after 6 s without heartbeats, once all witnesses report `silences_ms` for the three hosts.
    fn plan_after_answers(silences_ms: [u64; 3]) -> Vec<Kind> {
        let (state, mut task) = (cluster_with_witnesses(), Leases::new(Arc::default()));
        task.begin(1);
        let start = Instant::now();
        let at = |ms| Clock {
            instant: start + Duration::from_millis(ms),
            unix_ms: 0,
        };
        task.plan(&state, at(0));
        assert!(task.plan(&state, at(6_000)).is_empty(), "no witness has answered");
        let answer = drover_witness::Silences {
            hosts: silences_ms.map(Duration::from_millis).to_vec(),
            running: Duration::from_secs(3_600),
        };
        let now = at(6_000).instant;
        for query in task.inquiry.queries(now) {
            task.inquiry.on_answer(&query, &answer, now);
        }
        task.plan(&state, at(6_001))
    }

    #[test]
    fn grace_period_begins_when_witnesses_report_most_hosts_silent() {
        let begin = Kind::BeginGracePeriod(BeginGracePeriod { lost: 2, hosts: 3 });
        assert_eq!(plan_after_answers([6_000, 6_000, 100]), [begin]);
    }

    #[test]
    fn grace_period_begins_when_only_the_leader_misses_most_hosts() {
        let begin = Kind::BeginGracePeriod(BeginGracePeriod { lost: 3, hosts: 3 });
        assert_eq!(plan_after_answers([6_000, 100, 100]), [begin]);
    }

    /// Returns the lease task and the current instant after `ms` milliseconds without heartbeats.
    fn after_silence(state: &State, ms: u64) -> (Leases, Instant) {
        let mut task = Leases::new(Arc::default());
        task.begin(1);
        let start = Instant::now();
        let end = start + Duration::from_millis(ms);
        for instant in [start, end] {
            task.plan(state, Clock { instant, unix_ms: 0 });
        }
        (task, end)
    }

    #[test]
    fn witness_queries_mark_only_the_fenced_host_as_fenced() {
        let mut state = cluster_with_witnesses();
        for host in ["host1", "host2"] {
            let note = NoteUnreachable {
                host: host.into(),
                reason: Some(ApiError::new(Code::HeardByWitnesses, "for the test").into()),
            };
            apply(&mut state, Kind::NoteUnreachable(note));
        }
        let fence = FenceHostRequest {
            name: "host1".into(),
            ..Default::default()
        };
        apply(&mut state, Kind::FenceHost(fence));
        let (mut task, now) = after_silence(&state, 6_000);
        let queries = task.inquiry.queries(now);
        assert_eq!(queries.len(), 3);
        for query in queries {
            assert_eq!(query.request.fenced, ["host1"]);
        }
    }

    #[test]
    fn host_timeout_uses_the_old_lease_while_the_keeper_still_has_it() {
        let mut state = cluster_with_witnesses();
        let shorten = UpdateSettingsRequest {
            lease_ms: Some(2_000),
            ..Default::default()
        };
        apply(&mut state, Kind::UpdateSettings(shorten));
        let id = state.lease_change().unwrap().id;
        apply(&mut state, Kind::EndLeaseChange(EndLeaseChange { id }));
        assert_eq!(state.host_timeout_ms(), 2_500);
        let is_suspected = |ms| after_silence(&state, ms).0.inquiry.is_suspected("host1");
        assert_eq!([is_suspected(5_500), is_suspected(5_501)], [false, true]);
    }

    #[test]
    fn lease_task_is_idle_until_a_lease_expires() {
        let (state, mut now) = (cluster(), now());
        let mut leases = Leases::new(memory());
        leases.begin(1);
        assert!(leases.plan(&state, now).is_empty() && leases.is_idle(&state));
        now.instant = leases.next_due().unwrap();
        assert!(!leases.plan(&state, now).is_empty() && !leases.is_idle(&state));
    }
}
