//! Finds the runs that have ended on an unreachable host, whose other guests may still run. Uses no I/O and no clock.
//!
//! ```text
//!   query ──┬─ a witness knows that the run's VMM has exited ──────────────────────> ReportVm
//!           └─ a majority of each set has not heard of the run for the timeout ────> ExpireRuns
//! ```
//!
//! A keeper extends only the runs that it has named in its call, so the proof in `witness_verdicts` holds for each run alone.
//!
//! Queries begin as soon as a host is silent. It may be declared down without ever being unreachable, and a guest that has
//! powered itself off must not fail over then.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use drover_proto::v1::{
    ExitedRun, Host, QuerySilenceRequest, ReportVmRequest, RunId, RunSilences, VmState, WitnessRef,
};
use drover_proto::{ApiError, Code};
use drover_state::fencing::runs_to_end;
use drover_state::levels::WITNESS_CHOICE;
use drover_state::{State, epoch_of, occupies};
use drover_witness::{majority, run_silence};

use super::witness_verdicts::{Premises, QUERY_TIMEOUT, Query, RESOLUTION, Suspect};

/// Minimum time between two queries about one host.
const QUERY_INTERVAL: Duration = Duration::from_secs(1);
/// Most hosts that are queried in one interval. Further hosts take turns.
const HOSTS_AT_ONCE_MAX: usize = 32;

/// The latest query about each silent host that has runs.
#[derive(Default)]
pub(super) struct EndedRuns {
    rounds: BTreeMap<String, Round>,
}

struct Round {
    premises: Premises,
    /// Whether the host is silent, but not yet recorded as unreachable.
    is_reachable: bool,
    /// When the query was sent; `None` before the first one.
    sent: Option<Instant>,
    answers: Vec<Answer>,
    /// Whether an answer has arrived since the last verdict.
    has_news: bool,
    /// Whether these answers have shown an expired run. Further runs may end as soon as that VM is placed.
    has_expired_runs: bool,
}

struct Answer {
    witness: WitnessRef,
    silences: RunSilences,
    silence_needed: Duration,
}

impl Answer {
    fn hears_keeper(&self) -> bool {
        self.silences.latest.is_some() && Duration::from_millis(self.silences.latest_ms) < self.silence_needed
    }
}

/// The runs of one host that have ended.
pub(super) struct Verdict {
    pub(super) host: String,
    /// When the leader last heard from the host. `expired` is void if it has heard from it since.
    pub(super) received: Instant,
    pub(super) exited: Vec<ReportVmRequest>,
    pub(super) expired: Vec<RunId>,
}

impl EndedRuns {
    /// Discards the answers about hosts that were heard since, or whose terms or timeout have changed.
    pub(super) fn update(&mut self, state: &State, suspects: &[Suspect<'_>]) {
        let mut earlier = std::mem::take(&mut self.rounds);
        if state.feature_level() < WITNESS_CHOICE
            || state.recovery().is_some()
            || drover_failpoints::seeded_bug("ended-runs-ignored")
        {
            return;
        }
        for suspect in suspects {
            if !state.vms_on(suspect.name).any(occupies) {
                continue;
            }
            let is_reachable = state.host_is_reachable(suspect.name);
            let same = earlier
                .remove(suspect.name)
                .filter(|round| round.premises.hold_for(suspect) && round.is_reachable == is_reachable);
            let round = same.unwrap_or_else(|| Round {
                premises: Premises::of(suspect),
                is_reachable,
                sent: None,
                answers: Vec::new(),
                has_news: false,
                has_expired_runs: false,
            });
            self.rounds.insert(suspect.name.to_owned(), round);
        }
    }

    /// Returns the calls that are due.
    pub(super) fn queries(&mut self, now: Instant) -> Vec<Query> {
        let is_younger = |round: &Round, age: Duration| round.sent.is_some_and(|sent| now < sent + age);
        let recent = self
            .rounds
            .values()
            .filter(|round| is_younger(round, QUERY_INTERVAL))
            .count();
        let is_due = |round: &Round| match round.has_majorities(|_| true) {
            true => !is_younger(round, QUERY_INTERVAL),
            false => !is_younger(round, QUERY_TIMEOUT),
        };
        let mut due: Vec<_> = self
            .rounds
            .iter_mut()
            .filter(|(_, round)| is_due(round))
            .collect();
        due.sort_by_key(|(_, round)| round.sent);
        let mut queries = Vec::new();
        for (host, round) in due.into_iter().take(HOSTS_AT_ONCE_MAX.saturating_sub(recent)) {
            (round.sent, round.answers, round.has_expired_runs) = (Some(now), Vec::new(), false);
            queries.extend(
                round
                    .premises
                    .terms
                    .iter()
                    .flat_map(|terms| &terms.witnesses)
                    .map(|witness| Query {
                        witness: witness.clone(),
                        request: QuerySilenceRequest {
                            runs_of: host.clone(),
                            ..QuerySilenceRequest::default()
                        },
                        sent: now,
                    }),
            );
        }
        queries
    }

    /// Records a witness's answer that arrived at or before `now`.
    pub(super) fn on_answer(&mut self, query: &Query, silences: RunSilences, now: Instant) {
        let round = self.rounds.get_mut(&query.request.runs_of);
        if let Some(round) = round.filter(|round| round.sent == Some(query.sent)) {
            round.has_news = true;
            round.answers.push(Answer {
                witness: query.witness.clone(),
                silences,
                silence_needed: query.silence_needed(round.premises.timeout, now),
            });
        }
    }

    /// Judges the runs of each host with a new answer.
    pub(super) fn verdicts(&mut self, state: &State) -> Vec<Verdict> {
        let mut verdicts = Vec::new();
        for (host, round) in &mut self.rounds {
            if std::mem::take(&mut round.has_news) || round.has_expired_runs {
                let verdict = round.verdict(state, host);
                round.has_expired_runs |= !verdict.expired.is_empty();
                verdicts.push(verdict);
            }
        }
        verdicts
    }
}

impl Round {
    fn verdict(&self, state: &State, host: &str) -> Verdict {
        let (mut exited, mut expired) = (Vec::new(), Vec::new());
        // A host that is silent as a whole is left to `HostDown`, which a grace period precedes after a mass loss.
        let is_alive = state.host(host).is_some_and(Host::is_heard_by_witnesses)
            && self.answers.iter().any(Answer::hears_keeper);
        for vm in state.vms_on(host).filter(|vm| occupies(vm)) {
            let Some(spec) = &vm.spec else { continue };
            let run = RunId {
                vm: spec.name.clone(),
                epoch: epoch_of(vm),
            };
            let is_silent = |answer: &Answer| run_silence(&answer.silences, &run) >= answer.silence_needed;
            if let Some(exit) = self.exits().find(|exit| exit.run.as_ref() == Some(&run)) {
                if exit.powered_off || !self.is_reachable {
                    exited.push(exit_report(host, run, exit.powered_off));
                }
            } else if is_alive && self.has_majorities(is_silent) {
                expired.push(run);
            }
        }
        Verdict {
            host: host.to_owned(),
            received: self.premises.received,
            exited,
            expired: runs_to_end(state, host, &expired),
        }
    }

    /// The exits that the keeper has named since the leader last heard the host. Older calls may be from before a restore.
    fn exits(&self) -> impl Iterator<Item = &ExitedRun> {
        let unheard = self.sent.map_or(Duration::ZERO, |sent| {
            sent.saturating_duration_since(self.premises.received)
        });
        let silences = self.answers.iter().map(|answer| &answer.silences);
        let recent =
            silences.filter(move |silences| Duration::from_millis(silences.latest_ms) + RESOLUTION < unheard);
        recent
            .flat_map(|silences| &silences.latest)
            .flat_map(|runs| &runs.exited)
    }

    /// Whether a majority of each set of witnesses has given an answer that `counts`.
    fn has_majorities(&self, counts: impl Fn(&Answer) -> bool) -> bool {
        let agrees = |witness: &&WitnessRef| {
            self.answers
                .iter()
                .any(|answer| answer.witness == **witness && counts(answer))
        };
        let mut sets = self.premises.terms.iter().map(|terms| &terms.witnesses);
        sets.all(|set| set.is_empty() || set.iter().filter(agrees).count() >= majority(set.len()))
    }
}

/// The report that the host's agent would have sent.
fn exit_report(host: &str, run: RunId, powered_off: bool) -> ReportVmRequest {
    let failure = ApiError::new(
        Code::VmmDied,
        format!("the VMM has exited while {host} is unreachable"),
    );
    ReportVmRequest {
        host: host.to_owned(),
        vm: run.vm,
        epoch: run.epoch,
        state: if powered_off {
            VmState::Stopped
        } else {
            VmState::Failed
        }
        .into(),
        reason: (!powered_off).then(|| failure.to_reason()),
        ..ReportVmRequest::default()
    }
}
