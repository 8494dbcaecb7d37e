//! Decides when the keeper calls witnesses and extends leases. Uses no I/O or clock; times are ns of `CLOCK_BOOTTIME`.
//!
//! ```text
//!   a lease runs low ──► round: Hear to the witnesses ──majority──► heard until (start of the round + lease)
//!                          ▲          │ no majority                        │
//!                          └─ pause ◄─┘              read a VMM, then the clock: extend it if its lease is still valid
//! ```
//!
//! A lease that has expired is never extended, because the host may have been declared down since. Only
//! [`Rules::keep_running`], which requires an operator's confirmation, overrides that.
//!
//! A round names the runs that it may extend, so that the leader can end any other run while the host is still heard.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::{repeat, repeat_n};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use drover_failpoints::seeded_bug;
use drover_proto::v1::{
    ConfigureKeeperRequest, ExitedRun, GrantRequest, KeeperReport, KeeperRuns, KeeperStatus, KeeperTerms,
    KeptRun, Lineage, RunId, VmmInfo, VmmState, WitnessRef, WitnessSurvey,
};
use drover_proto::{ApiError, Code};
use drover_witness::{RUNS_MAX, majority};

/// A lease runs low when less than this percentage of it remains. Normal heartbeats renew it earlier.
const LOW_PERCENT: u64 = 70;
/// Lease duration in keep-running mode if neither the terms nor a heartbeat have set one.
const LEASE_DEFAULT_NS: u64 = 5_000_000_000;
/// Retry interval after a failed round while some lease is still valid.
const RETRY_NS: u64 = 100_000_000;
/// Minimum interval between two polls of a VMM in normal operation.
const POLL_NS: u64 = 1_000_000_000;
/// Number of polls of a VMM per lease period, for long leases.
const READINGS_PER_LEASE: u64 = 5;
/// Bounds of the time between two probes of a witness.
pub(super) const PROBE_INTERVAL_MIN: Duration = Duration::from_secs(5);
const PROBE_INTERVAL_MAX: Duration = Duration::from_secs(15);
/// Bounds of the time limit of a call to a witness, which is a quarter of the lease.
const HEAR_TIMEOUT_MIN: Duration = Duration::from_millis(500);
const HEAR_TIMEOUT_MAX: Duration = Duration::from_secs(2);
/// Minimum number of witnesses that a round calls immediately.
const FIRST_CALLS_MIN: usize = 3;
/// Number of leases for which an ended run alone causes rounds. The leader asks after one lease without a heartbeat.
const EXIT_CALL_LEASES: u64 = 2;
/// Number of leases after the last heartbeat for which a gateway without guests causes rounds. That outlasts a slow leader,
/// and still lets a host without an agent be declared down.
const GATEWAY_CALL_LEASES: u64 = 3;

/// The time at which only `LOW_PERCENT` of a lease remains, given its duration `lease_ns` and expiry `deadline_ns`.
pub(super) fn low_at_ns(deadline_ns: u64, lease_ns: u64) -> u64 {
    deadline_ns.saturating_sub(lease_ns / 100 * LOW_PERCENT)
}

/// Interval at which a host with VMMs probes its witnesses while all of them answer.
pub(super) fn probe_interval(lease_ns: u64) -> Duration {
    Duration::from_nanos(lease_ns).clamp(PROBE_INTERVAL_MIN, PROBE_INTERVAL_MAX)
}

/// A VMM's latest answer.
struct Reading {
    run: KeptRun,
    state: VmmState,
    deadline_ns: u64,
    without_lease: bool,
    read_ns: u64,
    /// For a source that is paused for a hand-over: the migration, and the time at which its extensions end.
    hand_over: Option<(String, u64)>,
}

impl Reading {
    fn new(info: &VmmInfo, read_ns: u64, previous: Option<&Self>, lease_ns: u64) -> Self {
        let hand_over = (info.state() == VmmState::HandedOver).then(|| {
            let id = info.migration.as_ref().map_or("", |migration| &migration.id);
            previous
                .and_then(|previous| previous.hand_over.clone())
                .filter(|(known, _)| known == id)
                .unwrap_or_else(|| (id.to_owned(), read_ns.saturating_add(lease_ns)))
        });
        Self {
            run: KeptRun {
                vm: info.vm.clone(),
                epoch: info.epoch,
            },
            state: info.state(),
            deadline_ns: info.deadline_boottime_ns,
            without_lease: info.without_lease,
            read_ns,
            hand_over,
        }
    }

    /// Whether the guest is running, or frozen only for lack of a lease.
    fn is_live(&self) -> bool {
        matches!(self.state, VmmState::Running | VmmState::Frozen)
    }

    /// Whether the VMM depends on a lease. A source that is paused for a hand-over does, because an abort resumes it. That
    /// lasts only for one lease: without an agent no abort arrives, and the run must expire.
    fn needs_lease(&self, now_ns: u64) -> bool {
        let may_resume = self.hand_over.iter().any(|(_, until_ns)| now_ns < *until_ns);
        !self.without_lease && (self.is_live() || may_resume)
    }

    fn has_valid_lease(&self, now_ns: u64) -> bool {
        self.needs_lease(now_ns) && (now_ns < self.deadline_ns || seeded_bug("keeper-revives-lease"))
    }
}

/// A run that has ended, and that the agent has not reported yet.
struct Exit {
    run: ExitedRun,
    seen_ns: u64,
    /// Whether the leader would treat the run differently if the host were declared down instead.
    needs_round: bool,
}

/// The runs that a round may extend.
#[derive(Default)]
enum Named {
    /// Any run, because the calls have no list.
    #[default]
    All,
    /// These runs, by the folder of their VMM.
    Only(BTreeMap<PathBuf, KeptRun>),
}

impl Named {
    fn includes(&self, folder: &Path, vmm: &Reading) -> bool {
        match self {
            Self::All => true,
            Self::Only(runs) => runs.get(folder) == Some(&vmm.run),
        }
    }
}

/// The witness calls that the caller must make for one round.
pub(super) struct Calls {
    pub(super) round: u64,
    pub(super) witnesses: Vec<WitnessRef>,
    /// The lists to send with each call. `None`: the calls stand for all runs.
    pub(super) runs: Option<Arc<KeeperRuns>>,
    /// Timeout of the calls, measured from the start of the round.
    pub(super) timeout: Duration,
    reserve_delay: Duration,
}

impl Calls {
    /// Each witness with the delay of its call. A delayed call is made only if its round [is open](Rules::is_open) then.
    pub(super) fn with_delays(self) -> impl Iterator<Item = (WitnessRef, Duration)> {
        let delays =
            repeat_n(Duration::ZERO, first_calls(self.witnesses.len())).chain(repeat(self.reserve_delay));
        self.witnesses.into_iter().zip(delays)
    }
}

/// How many of `witnesses` a round calls immediately. Calling only a majority saves 40% of the calls to five witnesses.
fn first_calls(witnesses: usize) -> usize {
    majority(witnesses).max(FIRST_CALLS_MIN)
}

struct Round {
    began_ns: u64,
    named: Named,
    unanswered: usize,
    /// The witnesses that have acknowledged this round, as (is controller, name).
    heard_by: BTreeSet<(bool, String)>,
}

/// The state of a keeper.
#[derive(Default)]
pub(super) struct Rules {
    /// When the latest accepted configuration was sent.
    configured_ns: u64,
    terms: Option<KeeperTerms>,
    lineage: Option<Lineage>,
    survey: Option<WitnessSurvey>,
    /// When the agent's latest answered heartbeat was sent, and when its grants expire.
    heartbeat_ns: u64,
    granted_until_ns: u64,
    /// The latest reading of each VMM, by folder. `None`: the VMM has not answered yet, or has exited.
    vmms: BTreeMap<PathBuf, Option<Reading>>,
    /// The ended runs among `vmms`.
    exits: BTreeMap<PathBuf, Exit>,
    is_gateway: bool,
    /// Whether no call lists runs.
    pub(super) omits_runs: bool,
    /// The number of the latest round.
    rounds: u64,
    round: Option<Round>,
    last_round_failed: bool,
    retry_at_ns: u64,
    /// Leases may be extended up to this deadline, set by the latest successful round under the current terms.
    heard_until_ns: u64,
    /// The runs to which `heard_until_ns` applies.
    heard_runs: Named,
    /// The latest lease deadline that these rules have ever allowed.
    allowed_until_ns: u64,
    extended_ns: u64,
    kept: Vec<KeptRun>,
    kept_since_ns: u64,
    probed_survey: u64,
    unreached: BTreeSet<String>,
}

impl Rules {
    /// Applies the agent's configuration. Returns false, and changes nothing, if a newer one was already applied.
    pub(super) fn configure(
        &mut self,
        request: &ConfigureKeeperRequest,
        folders: &BTreeSet<PathBuf>,
    ) -> bool {
        if request.sent_boottime_ns < self.configured_ns {
            return false;
        }
        self.configured_ns = request.sent_boottime_ns;
        if request
            .terms
            .as_ref()
            .is_some_and(|terms| terms.number > self.terms_number())
        {
            self.terms.clone_from(&request.terms);
            (self.round, self.heard_until_ns, self.retry_at_ns) = (None, 0, 0);
        }
        self.lineage = request.lineage;
        self.survey.clone_from(&request.survey);
        if request.heartbeat_boottime_ns > self.heartbeat_ns {
            self.heartbeat_ns = request.heartbeat_boottime_ns;
            self.granted_until_ns = request.grant_deadline_boottime_ns;
        }
        if self.heartbeat_ns > self.kept_since_ns {
            self.kept.clear();
        }
        self.is_gateway = request.is_gateway;
        self.exits.retain(|folder, _| folders.contains(folder));
        self.vmms.retain(|folder, _| folders.contains(folder));
        for folder in folders {
            self.vmms.entry(folder.clone()).or_default();
        }
        true
    }

    /// Extends the leases of `runs`, even if frozen, until the host reaches a leader or a majority of witnesses.
    pub(super) fn keep_running(&mut self, runs: Vec<KeptRun>, now_ns: u64) -> Result<(), ApiError> {
        let is_live = |run: &KeptRun| self.readings().any(|vmm| vmm.run == *run && vmm.is_live());
        if let Some(KeptRun { vm, epoch }) = runs.iter().find(|run| !is_live(run)) {
            let message = format!("VM {vm} with epoch {epoch} is neither running nor frozen on this host");
            return Err(ApiError::new(Code::VmState, message).field("runs"));
        }
        (self.kept, self.kept_since_ns) = (runs, now_ns);
        Ok(())
    }

    fn terms_number(&self) -> u64 {
        self.terms.as_ref().map_or(0, |terms| terms.number)
    }

    fn witnesses(&self) -> &[WitnessRef] {
        self.terms
            .as_ref()
            .map_or(&[], |terms| terms.witnesses.as_slice())
    }

    fn readings(&self) -> impl Iterator<Item = &Reading> {
        self.vmms.values().flatten()
    }

    pub(super) fn lease_ns(&self) -> u64 {
        match &self.terms {
            Some(terms) if !terms.witnesses.is_empty() => terms.lease_ms.saturating_mul(1_000_000),
            _ if self.granted_until_ns > self.heartbeat_ns => self.granted_until_ns - self.heartbeat_ns,
            _ => LEASE_DEFAULT_NS,
        }
    }

    fn low_at_ns(&self, deadline_ns: u64) -> u64 {
        low_at_ns(deadline_ns, self.lease_ns())
    }

    /// A quarter of the lease, clamped between `RETRY_NS` and `POLL_NS`.
    fn short_pause_ns(&self) -> u64 {
        (self.lease_ns() / 4).clamp(RETRY_NS, POLL_NS)
    }

    /// Each VMM that has answered, with its folder.
    fn readings_by_folder(&self) -> impl Iterator<Item = (&PathBuf, &Reading)> {
        self.vmms
            .iter()
            .filter_map(|(folder, vmm)| Some((folder, vmm.as_ref()?)))
    }

    /// When the VMM's lease runs low.
    fn lease_low_ns(&self, vmm: &Reading) -> u64 {
        match self.low_at_ns(vmm.deadline_ns) {
            low_ns if low_ns <= vmm.read_ns => low_ns,
            // Use the later time, because the agent has probably renewed the lease since the VMM was polled.
            low_ns => low_ns.max(self.low_at_ns(self.granted_until_ns)),
        }
    }

    /// When the guests next need a witness round. `None` if calls would only keep the host from being declared down.
    fn needed_at_ns(&self, now_ns: u64) -> Option<u64> {
        if !self.kept.is_empty() {
            return Some(0);
        }
        let valid = self.readings().filter(|vmm| vmm.has_valid_lease(now_ns));
        valid.map(|vmm| self.lease_low_ns(vmm)).min().or_else(|| {
            let gateway_until_ns = self
                .lease_ns()
                .saturating_mul(GATEWAY_CALL_LEASES)
                .saturating_add(self.heartbeat_ns);
            let is_used = (self.is_gateway && now_ns < gateway_until_ns)
                || self.readings().any(|vmm| vmm.state == VmmState::Running);
            let awaits_failover = self.readings().any(|vmm| vmm.needs_lease(now_ns));
            let must_call = (is_used && !awaits_failover) || self.has_exit_to_report(now_ns);
            must_call.then_some(self.low_at_ns(self.granted_until_ns))
        })
    }

    fn has_exit_to_report(&self, now_ns: u64) -> bool {
        let period_ns = self.lease_ns().saturating_mul(EXIT_CALL_LEASES);
        let age_ns = |exit: &Exit| now_ns.saturating_sub(exit.seen_ns.max(self.heartbeat_ns));
        self.exits
            .values()
            .any(|exit| exit.needs_round && age_ns(exit) < period_ns)
    }

    /// When the next round is due, given the current state.
    pub(super) fn next_round_ns(&self, now_ns: u64) -> Option<u64> {
        if self.round.is_some() || self.witnesses().is_empty() {
            return None;
        }
        let earliest_ns = self.low_at_ns(self.heard_until_ns).max(self.retry_at_ns);
        let regular_ns = self.needed_at_ns(now_ns)?.max(earliest_ns);
        // A successful round does not postpone the next one for a run that it has not named.
        let retry_ns = if self.last_round_failed {
            self.retry_at_ns
        } else {
            0
        };
        let unnamed = self
            .readings_by_folder()
            .filter(|(folder, vmm)| vmm.has_valid_lease(now_ns) && !self.heard_runs.includes(folder, vmm))
            .map(|(_, vmm)| self.lease_low_ns(vmm).max(retry_ns));
        Some(unnamed.fold(regular_ns, u64::min))
    }

    /// The runs that a round beginning at `now_ns` may extend, and the lists for its calls.
    fn name_runs(&self, now_ns: u64) -> (Named, Option<Arc<KeeperRuns>>) {
        let named: BTreeMap<PathBuf, KeptRun> = self
            .readings_by_folder()
            .filter(|(_, vmm)| vmm.has_valid_lease(now_ns) || self.kept.contains(&vmm.run))
            .map(|(folder, vmm)| (folder.clone(), vmm.run.clone()))
            .collect();
        // A new keeper reads its VMMs one by one, and their leases may not last for a second round.
        let is_starting =
            self.rounds == 0 && self.exits.is_empty() && self.vmms.values().any(Option::is_none);
        if self.omits_runs || is_starting || named.len() > RUNS_MAX {
            return (Named::All, None);
        }
        let listed = named
            .values()
            .skip(usize::from(seeded_bug("unnamed-run-extended")));
        let runs = KeeperRuns {
            extended: listed
                .cloned()
                .map(|KeptRun { vm, epoch }| RunId { vm, epoch })
                .collect(),
            exited: self
                .exits
                .values()
                .take(RUNS_MAX)
                .map(|exit| exit.run.clone())
                .collect(),
        };
        (Named::Only(named), Some(Arc::new(runs)))
    }

    /// Begins a round if one is due. Send its calls after `now_ns`, and pass each result to [`Self::answered`].
    pub(super) fn begin_round(&mut self, now_ns: u64) -> Option<Calls> {
        self.next_round_ns(now_ns).filter(|due_ns| *due_ns <= now_ns)?;
        let mut witnesses = self.witnesses().to_vec();
        // Rotate the witnesses so that none is skipped twice in a row, and each can confirm to a leader that the host is alive.
        let turn = usize::try_from(self.rounds).unwrap_or(0) % witnesses.len();
        let first = turn * first_calls(witnesses.len()) % witnesses.len();
        witnesses.rotate_left(first);
        let (named, runs) = self.name_runs(now_ns);
        self.rounds += 1;
        self.round = Some(Round {
            began_ns: now_ns,
            named,
            unanswered: witnesses.len(),
            heard_by: BTreeSet::new(),
        });
        let timeout = Duration::from_nanos(self.lease_ns() / 4).clamp(HEAR_TIMEOUT_MIN, HEAR_TIMEOUT_MAX);
        Some(Calls {
            round: self.rounds,
            witnesses,
            runs,
            timeout,
            reserve_delay: if self.is_at_risk(now_ns) {
                Duration::ZERO
            } else {
                timeout / 2
            },
        })
    }

    /// Whether a round must call all witnesses at once: some have failed lately, or a lease has little time left.
    fn is_at_risk(&self, now_ns: u64) -> bool {
        let is_unreached =
            |witness: &WitnessRef| witness.addrs.iter().all(|addr| self.unreached.contains(addr));
        let ends_soon = |vmm: &Reading| {
            vmm.has_valid_lease(now_ns) && vmm.deadline_ns < now_ns.saturating_add(self.lease_ns() / 2)
        };
        self.last_round_failed || self.witnesses().iter().any(is_unreached) || self.readings().any(ends_soon)
    }

    /// Whether this round still needs answers.
    pub(super) fn is_open(&self, round: u64) -> bool {
        round == self.rounds && self.round.is_some()
    }

    /// Records the result of a witness call. If it decides the round, returns whether a majority acknowledged.
    pub(super) fn answered(
        &mut self,
        round: u64,
        witness: &WitnessRef,
        has_heard: bool,
        now_ns: u64,
    ) -> Option<bool> {
        let (needed, is_latest) = (majority(self.witnesses().len()), round == self.rounds);
        let round = self.round.as_mut().filter(|_| is_latest)?;
        round.unanswered = round.unanswered.saturating_sub(1);
        if has_heard {
            round
                .heard_by
                .insert((witness.is_controller, witness.name.clone()));
        }
        let (heard, unanswered, began_ns) = (round.heard_by.len(), round.unanswered, round.began_ns);
        if heard >= needed {
            self.heard_runs = std::mem::take(&mut round.named);
            let from_ns = if seeded_bug("lease-from-answer") {
                now_ns
            } else {
                began_ns
            };
            self.heard_until_ns = from_ns.saturating_add(self.lease_ns());
            self.allowed_until_ns = self.allowed_until_ns.max(self.heard_until_ns);
            self.retry_at_ns = began_ns.saturating_add(RETRY_NS);
            // End keep-running mode: other machines are back, and a leader may fence this host before it hears the agent.
            if began_ns >= self.kept_since_ns {
                self.kept.clear();
            }
        } else if heard + unanswered < needed {
            let is_urgent = self.kept.is_empty() && self.readings().any(|vmm| vmm.has_valid_lease(now_ns));
            let pause_ns = if is_urgent {
                RETRY_NS
            } else {
                self.short_pause_ns()
            };
            self.retry_at_ns = now_ns.saturating_add(pause_ns);
        } else {
            return None;
        }
        (self.round, self.last_round_failed) = (None, heard < needed);
        Some(heard >= needed)
    }

    /// Records a VMM's info and returns the lease extension to send, if any. Read `now_ns` after the info has arrived and
    /// after the latest other input to these rules.
    pub(super) fn read(&mut self, folder: &Path, info: &VmmInfo, now_ns: u64) -> Option<GrantRequest> {
        let vmm = Reading::new(info, now_ns, self.vmms.get(folder)?.as_ref(), self.lease_ns());
        let is_kept = vmm.needs_lease(now_ns) && vmm.is_live() && self.kept.contains(&vmm.run);
        let deadline_ns = if is_kept && self.low_at_ns(vmm.deadline_ns) <= now_ns {
            now_ns.saturating_add(self.lease_ns())
        } else if vmm.has_valid_lease(now_ns) && self.heard_runs.includes(folder, &vmm) {
            self.heard_until_ns
        } else {
            0
        };
        *self.vmms.get_mut(folder)? = Some(vmm);
        self.allowed_until_ns = self.allowed_until_ns.max(deadline_ns);
        (deadline_ns > info.deadline_boottime_ns).then_some(GrantRequest {
            epoch: info.epoch,
            deadline_boottime_ns: deadline_ns,
            without_lease: false,
            restarts_without_lease: false,
            lease_revision: None,
            requested_boottime_ns: None,
        })
    }

    /// Records a VMM's answer to a lease extension.
    pub(super) fn extended(&mut self, folder: &Path, info: &VmmInfo, now_ns: u64) {
        self.extended_ns = now_ns;
        let lease_ns = self.lease_ns();
        if let Some(vmm) = self.vmms.get_mut(folder) {
            *vmm = Some(Reading::new(info, now_ns, vmm.as_ref(), lease_ns));
        }
    }

    /// Records that a call to the VMM has failed. Its run is no longer named, but does not count as ended.
    pub(super) fn gone(&mut self, folder: &Path) {
        if let Some(vmm) = self.vmms.get_mut(folder) {
            *vmm = None;
        }
    }

    /// Records the proven end of a VMM. Calls list `run` for as long as the agent lists the folder.
    pub(super) fn ended(&mut self, folder: &Path, run: Option<ExitedRun>, without_lease: bool, now_ns: u64) {
        self.gone(folder);
        if let Some(run) = run.filter(|_| self.vmms.contains_key(folder)) {
            let exit = Exit {
                needs_round: run.powered_off || without_lease,
                run,
                seen_ns: now_ns,
            };
            self.exits.insert(folder.to_owned(), exit);
        }
    }

    /// The interval until a VMM is polled again. It is short if the VMM may get its first grant at any moment.
    pub(super) fn poll_interval(&self, folder: &Path, now_ns: u64) -> Duration {
        let vmm = self.vmms.get(folder).and_then(Option::as_ref);
        let is_calm = self.kept.is_empty() && self.heard_until_ns <= now_ns;
        Duration::from_nanos(match vmm {
            Some(vmm) if is_calm && vmm.deadline_ns != 0 => {
                let left_ns = vmm
                    .deadline_ns
                    .saturating_sub(now_ns)
                    .min(self.shortest_lease_ns());
                POLL_NS.max(left_ns / READINGS_PER_LEASE)
            }
            _ => self.short_pause_ns(),
        })
    }

    /// The shorter of the lease durations in the terms and in the latest grants; they differ while the setting changes.
    pub(super) fn shortest_lease_ns(&self) -> u64 {
        self.lease_ns()
            .min(self.granted_until_ns.saturating_sub(self.heartbeat_ns))
    }

    /// The interval until the next witness probes. It is longest on a host without VMMs, where only the leader uses the result.
    pub(super) fn probe_pause(&self) -> Duration {
        match self.unreached.is_empty() {
            true if self.vmms.is_empty() => PROBE_INTERVAL_MAX,
            true => probe_interval(self.lease_ns()),
            false => PROBE_INTERVAL_MIN,
        }
    }

    /// The survey's id and the peers to probe: the current witnesses and the survey's candidates.
    pub(super) fn to_probe(&self) -> (u64, Vec<WitnessRef>) {
        let mut all = self.witnesses().to_vec();
        for candidate in self.survey.iter().flat_map(|survey| &survey.candidates) {
            if !all.contains(candidate) {
                all.push(candidate.clone());
            }
        }
        (self.survey.as_ref().map_or(0, |survey| survey.id), all)
    }

    /// Records the result of probing the peers from [`Self::to_probe`].
    pub(super) fn probed(&mut self, survey: u64, unreached: BTreeSet<String>) {
        (self.probed_survey, self.unreached) = (survey, unreached);
    }

    /// Fills in all of `status` except the constant identity fields.
    pub(super) fn describe(&self, status: &mut KeeperStatus) {
        let (survey, probed) = self.to_probe();
        let is_probed = |addr: &&String| probed.iter().any(|witness| witness.addrs.contains(addr));
        status.report = Some(KeeperReport {
            terms_number: self.terms_number(),
            survey_id: if survey == self.probed_survey { survey } else { 0 },
            unreached_addrs: self.unreached.iter().filter(is_probed).cloned().collect(),
        });
        status.terms.clone_from(&self.terms);
        status.lineage = self.lineage;
        status.extended_boottime_ns = self.extended_ns;
        status.kept_running.clone_from(&self.kept);
        status.deadline_boottime_ns = self.allowed_until_ns;
    }
}

#[cfg(test)]
mod tests;
