//! Decides what to announce, and when. Pure: it compares the list of problems with the replicated record.
//!
//! ```text
//!   listed ── its kind's delay ──> ready ── gathering, pacing ──> announced ── gone for a while ──> its end is ready
//! ```
//!
//! A notice goes out when the first change is due, and takes along everything that is ready. A lost host is never held
//! back beyond the gathering. The planner remembers only timers, which a new leader starts again.

use std::collections::{BTreeMap, BTreeSet};

use drover_proto::v1::{NoticeItem, Problem, RecordNotice, StoredNotices};
use drover_state::State;
use drover_state::notifications::{BURST_MS, REPETITION_MS, key_of};

use super::REMINDER_MS;
use super::candidates::{Candidate, candidates};
use super::happenings::{Happenings, INTERRUPTION};
use crate::consensus::log_time::millis;
use crate::problems::{self, Silences, VM_DOWN};

const HOST_DOWN: &str = "host_down";
const MINUTE_MS: u64 = 60_000;
/// How long a change waits for others with the same cause.
const GATHER_MS: u64 = 10_000;
/// How long a change waits at most for a cause that is not ready yet.
const CAUSE_WAIT_MS: u64 = MINUTE_MS;
/// Minimum time from the last notice to one that only adds the effects of an announced problem.
const FOLLOW_UP_MS: u64 = 2 * MINUTE_MS;
/// How long a problem must be gone to have ended, by the number of times that it has come back.
const GONE_MS: [u64; 4] = [10_000, 30_000, 10 * MINUTE_MS, 60 * MINUTE_MS];
/// Hosts that are lost within `OUTAGE_WITHIN_MS` are an outage from this number on.
const OUTAGE_HOSTS: u32 = 10;
const OUTAGE_WITHIN_MS: u64 = 10 * MINUTE_MS;
/// The times of an outage's two updates, after its first notice. They follow the delays of 5 and 30 minutes.
/// A critical problem that no other one explains waits only for the first, and then takes the place of the second.
/// After both, the outage's further effects wait for a notice that something else causes, at the latest the reminder.
const OUTAGE_UPDATES_MS: [u64; 2] = [6 * MINUTE_MS, 31 * MINUTE_MS];

/// A problem's kind and subject.
type Key = (String, String);

/// The planner's view of `ProblemList`.
#[derive(Clone, Copy)]
pub(super) struct List<'a> {
    pub(super) problems: &'a [Problem],
    pub(super) is_known: &'a dyn Fn(&str, &str) -> bool,
}

#[derive(Debug, PartialEq)]
pub(super) enum Step {
    /// Propose this notice, and plan again.
    Record(RecordNotice),
    /// Plan again when the list or the state changes, and at this time in Unix milliseconds.
    Wait(Option<u64>),
}

/// Why a listed problem is not announced yet.
#[derive(Clone, Copy)]
enum Wait {
    /// Its delay begins when the maintenance ends.
    Planned,
    /// It is ready from this time on.
    Until(u64),
}

#[derive(Default)]
pub(super) struct Planner {
    /// The timers are void when this changes.
    clock_offset_ms: i64,
    waits: BTreeMap<Key, Wait>,
    /// Since when each announced problem is known to be absent.
    gone_ms: BTreeMap<Key, u64>,
    happenings: Happenings,
}

impl Planner {
    pub(super) fn plan(&mut self, state: &State, list: List<'_>, now_ms: u64) -> Step {
        let record = state.notices();
        if record.deliveries.is_empty() || self.clock_offset_ms != state.clock_offset_ms() {
            *self = Self {
                clock_offset_ms: state.clock_offset_ms(),
                ..Self::default()
            };
        }
        let mut targets = state.notify_targets().filter_map(|stored| stored.target.as_ref());
        if targets.any(|target| state.delivery(&target.name).is_none()) {
            return Step::Record(next_notice(record));
        }
        if record.deliveries.is_empty() {
            return Step::Wait(None);
        }
        let silences = Silences::new(state, list.problems, now_ms);
        let candidates = candidates(state, list.problems, &silences);
        self.update_waits(state, &candidates, now_ms);
        self.happenings.read(state, &silences, now_ms);

        let mut draft = Draft::new(state, &candidates, now_ms);
        self.add_problems(&mut draft, &candidates);
        self.add_ends(&mut draft, &candidates, list);
        self.add_happenings(&mut draft);
        let due_ms = draft.due_ms();
        let mut notice = draft.notice;
        if due_ms.is_some_and(|due_ms| due_ms <= now_ms) {
            notice.last_event = self.happenings.last_event;
            notice.begins_outage = begins_outage(record, &notice, &candidates, now_ms);
            return Step::Record(notice);
        }
        // The remaining changes send nothing, so they need no pacing.
        let skipped_ms = self.happenings.skipped_ms.filter(|_| notice.happened.is_empty());
        let skip_ms = skipped_ms.map(|skipped_ms| skipped_ms + GATHER_MS);
        let skips = skip_ms.is_some_and(|skip_ms| skip_ms <= now_ms);
        if skips || !notice.muted.is_empty() {
            return Step::Record(RecordNotice {
                muted: notice.muted,
                last_event: if skips { self.happenings.last_event } else { 0 },
                ..next_notice(record)
            });
        }
        let silence_ends = candidates
            .iter()
            .filter_map(|candidate| candidate.silenced_until_ms);
        Step::Wait(silence_ends.chain(due_ms).chain(skip_ms).min())
    }

    fn update_waits(&mut self, state: &State, candidates: &[Candidate<'_>], now_ms: u64) {
        let earlier = std::mem::take(&mut self.waits);
        for candidate in candidates {
            let item = &candidate.item;
            let announced = state.announced(&item.kind, &item.subject);
            let is_news = announced.is_none_or(|announced| {
                let was_critical = announced.item.as_ref().is_some_and(|known| known.critical);
                announced.muted || (item.critical && !was_critical)
            });
            // Only the item for the further problems of a kind can grow.
            let known = announced.and_then(|announced| announced.item.as_ref());
            let has_grown = known.is_some_and(|known| item.count > known.count);
            let delay_ms = delay_ms(item);
            let key = (item.kind.clone(), item.subject.clone());
            let wait = match earlier.get(&key) {
                _ if candidate.is_planned => Wait::Planned,
                _ if candidate.is_muted() || !(is_news || has_grown) => continue,
                Some(Wait::Until(ready_ms)) => Wait::Until(*ready_ms),
                Some(Wait::Planned) => Wait::Until(now_ms + delay_ms),
                None if !is_news => Wait::Until(now_ms + delay_ms),
                None if announced.is_some() => Wait::Until(now_ms),
                None => Wait::Until((item.since_ms.min(now_ms) + delay_ms).max(now_ms)),
            };
            self.waits.insert(key, wait);
        }
    }

    fn ready_ms(&self, kind: &str, subject: &str) -> Option<u64> {
        match self.waits.get(&(kind.to_owned(), subject.to_owned()))? {
            Wait::Planned => None,
            Wait::Until(ready_ms) => Some(*ready_ms),
        }
    }

    /// When a change that is ready at `ready_ms` is due, considering its cause.
    fn due_with_cause(&self, state: &State, ready_ms: u64, cause: Option<(&str, &str)>) -> u64 {
        let due_ms = ready_ms + GATHER_MS;
        let Some((kind, subject)) = cause else {
            return due_ms;
        };
        match self.ready_ms(kind, subject) {
            Some(cause_ms) => cause_ms.clamp(ready_ms, ready_ms + CAUSE_WAIT_MS) + GATHER_MS,
            None if state.announced(kind, subject).is_some() => {
                due_ms.max(state.notices().announced_ms + FOLLOW_UP_MS)
            }
            None => due_ms,
        }
    }

    fn add_problems(&self, draft: &mut Draft<'_>, candidates: &[Candidate<'_>]) {
        let (state, now_ms) = (draft.state, draft.now_ms);
        // Hosts that fail together are declared down over some seconds. The first takes the others along.
        let hosts = lost_hosts(candidates).filter_map(|host| self.ready_ms(&host.kind, &host.subject));
        let first_host_ms = hosts.min();
        draft.host_due_ms = first_host_ms.map(|ready_ms| ready_ms + GATHER_MS);
        let mut lasting = Vec::new();
        for candidate in candidates {
            let item = &candidate.item;
            let announced = state.announced(&item.kind, &item.subject);
            if let Some(mut ready_ms) = self.ready_ms(&item.kind, &item.subject) {
                match first_host_ms.filter(|_| item.kind == HOST_DOWN) {
                    Some(first_ms) => ready_ms = first_ms,
                    None if item.critical && candidate.cause.is_none() => {
                        draft.urgent_at(ready_ms + GATHER_MS)
                    }
                    None if may_be_effect(candidate)
                        && draft.is_late_effect(item.since_ms, candidate.cause) => {}
                    None => draft.due_at(self.due_with_cause(state, ready_ms, candidate.cause)),
                }
                let list = match announced.is_some_and(|announced| announced.muted) {
                    true => &mut draft.notice.continued,
                    false => &mut draft.notice.began,
                };
                list.extend((ready_ms <= now_ms).then(|| item.clone()));
            } else if let Some(announced) = announced.filter(|announced| !announced.muted) {
                match candidate.is_muted() {
                    true => draft.notice.muted.push(named(&item.kind, &item.subject)),
                    false => lasting.push((announced.announced_ms + REMINDER_MS, item)),
                }
            }
        }
        if let Some(reminder_ms) = lasting.iter().map(|(due_ms, _)| *due_ms).min() {
            draft.due_at(reminder_ms);
            if reminder_ms <= now_ms {
                (draft.notice.continued).extend(lasting.into_iter().map(|(_, item)| item.clone()));
            }
        }
    }

    fn add_ends(&mut self, draft: &mut Draft<'_>, candidates: &[Candidate<'_>], list: List<'_>) {
        let (state, now_ms) = (draft.state, draft.now_ms);
        let items = candidates.iter().map(|candidate| &candidate.item);
        let listed: BTreeSet<_> = items
            .map(|item| (item.kind.as_str(), item.subject.as_str()))
            .collect();
        let earlier = std::mem::take(&mut self.gone_ms);
        for announced in &state.notices().current {
            let (kind, subject) = key_of(announced);
            if listed.contains(&(kind, subject)) || !(list.is_known)(kind, subject) {
                continue;
            }
            let problem = Problem {
                kind: kind.to_owned(),
                subject: subject.to_owned(),
                ..Problem::default()
            };
            if !announced.muted && state.silenced_until(&problem, now_ms) > 0 {
                draft.notice.muted.push(named(kind, subject));
            }
            let key = (problem.kind, problem.subject);
            let gone_ms = earlier.get(&key).copied().unwrap_or(now_ms);
            self.gone_ms.insert(key, gone_ms);
            let ready_ms = gone_ms + GONE_MS[(announced.returns as usize).min(GONE_MS.len() - 1)];
            let since_ms = announced.item.as_ref().map_or(0, |item| item.since_ms);
            if kind == HOST_DOWN || !draft.is_late_effect(since_ms, None) {
                draft.due_at(ready_ms + GATHER_MS);
            }
            if ready_ms <= now_ms {
                draft.notice.ended.push(named(kind, subject));
            }
        }
    }

    fn add_happenings(&self, draft: &mut Draft<'_>) {
        let state = draft.state;
        for happening in self.happenings.iter() {
            let (item, cause) = (&happening.item, happening.problem.caused_by.split_once(' '));
            // An interruption that lasts is reported as the VM's problem, so it waits for that.
            let lasting = (VM_DOWN.iter().filter(|_| item.kind == INTERRUPTION))
                .map(|kind| (kind.name, item.subject.as_str()))
                .filter_map(|(kind, subject)| Some((self.ready_ms(kind, subject)?, (kind, subject))))
                .min();
            if lasting.is_some_and(|(ready_ms, _)| ready_ms <= draft.now_ms) {
                continue;
            }
            let awaited = lasting.map(|(_, problem)| problem).or(cause);
            // A guest that crashes again and again causes one message an hour.
            let key = (item.kind.as_str(), item.subject.as_str());
            let earlier = state
                .notices()
                .past
                .iter()
                .rfind(|earlier| key_of(earlier) == key);
            let again_ms = earlier.map_or(0, |earlier| earlier.announced_ms + REPETITION_MS);
            if !draft.is_late_effect(item.since_ms, cause) {
                draft.due_at(
                    self.due_with_cause(state, happening.read_ms, awaited)
                        .max(again_ms),
                );
            }
            draft.notice.happened.push(item.clone());
        }
    }
}

/// The notice that would go out now, and the times at which its changes are due.
struct Draft<'a> {
    state: &'a State,
    now_ms: u64,
    notice: RecordNotice,
    /// The number of updates so far, while an outage lasts.
    outage_updates: Option<usize>,
    host_due_ms: Option<u64>,
    /// For the critical problems without a cause.
    urgent_due_ms: Option<u64>,
    other_due_ms: Option<u64>,
}

impl<'a> Draft<'a> {
    fn new(state: &'a State, candidates: &[Candidate<'_>], now_ms: u64) -> Self {
        let record = state.notices();
        let hosts: u32 = lost_hosts(candidates).map(|host| host.count).sum();
        let has_outage = record.outage_ms != 0 && hosts >= OUTAGE_HOSTS;
        Self {
            state,
            now_ms,
            notice: next_notice(record),
            outage_updates: has_outage.then_some(record.outage_updates as usize),
            host_due_ms: None,
            urgent_due_ms: None,
            other_due_ms: None,
        }
    }

    /// Whether the outage has had all its updates, and this change or its cause began together with the outage.
    fn is_late_effect(&self, since_ms: u64, cause: Option<(&str, &str)>) -> bool {
        if self
            .outage_updates
            .is_none_or(|updates| updates < OUTAGE_UPDATES_MS.len())
        {
            return false;
        }
        let state = self.state;
        let is_close = |time_ms: u64| time_ms.abs_diff(state.notices().outage_ms) <= OUTAGE_WITHIN_MS;
        // A cause beyond the record's limit is part of the item without a subject.
        let cause_ms = cause.and_then(|(kind, subject)| {
            state
                .problem_since(kind, subject)
                .or_else(|| state.problem_since(kind, ""))
        });
        is_close(since_ms) || cause_ms.is_some_and(is_close)
    }

    fn due_at(&mut self, due_ms: u64) {
        self.other_due_ms = Some(self.other_due_ms.map_or(due_ms, |other_ms| other_ms.min(due_ms)));
    }

    fn urgent_at(&mut self, due_ms: u64) {
        self.urgent_due_ms = Some(
            self.urgent_due_ms
                .map_or(due_ms, |urgent_ms| urgent_ms.min(due_ms)),
        );
    }

    fn due_ms(&self) -> Option<u64> {
        let record = self.state.notices();
        let mut allowed_ms = record.paced_ms.saturating_sub(BURST_MS);
        let mut urgent_allowed_ms = allowed_ms;
        if let Some(updates) = self.outage_updates {
            let update = usize::from(updates > 0);
            allowed_ms = allowed_ms.max(record.outage_ms + OUTAGE_UPDATES_MS[update]);
            urgent_allowed_ms = urgent_allowed_ms.max(record.outage_ms + OUTAGE_UPDATES_MS[0]);
        }
        let urgent_ms = self.urgent_due_ms.map(|due_ms| due_ms.max(urgent_allowed_ms));
        let other_ms = self.other_due_ms.map(|due_ms| due_ms.max(allowed_ms));
        let other_ms = other_ms.into_iter().chain(urgent_ms).min();
        match (self.host_due_ms, other_ms) {
            // A lost host may explain the other changes, even those that do not name it.
            (Some(host_ms), Some(other_ms)) => Some(host_ms.min(other_ms + CAUSE_WAIT_MS)),
            (host_ms, other_ms) => host_ms.or(other_ms),
        }
    }
}

fn delay_ms(item: &NoticeItem) -> u64 {
    problems::kind(&item.kind).map_or(0, |kind| millis(kind.delay))
}

/// Whether an outage can explain the problem. Effects that name no cause have delays that end before its last update.
fn may_be_effect(candidate: &Candidate<'_>) -> bool {
    let [_, last_update_ms] = OUTAGE_UPDATES_MS;
    candidate.cause.is_some() || delay_ms(&candidate.item) < last_update_ms
}

fn next_notice(record: &StoredNotices) -> RecordNotice {
    RecordNotice {
        after: record.last_notice,
        ..RecordNotice::default()
    }
}

fn named(kind: &str, subject: &str) -> NoticeItem {
    NoticeItem {
        kind: kind.to_owned(),
        subject: subject.to_owned(),
        ..NoticeItem::default()
    }
}

fn lost_hosts<'a>(candidates: &'a [Candidate<'a>]) -> impl Iterator<Item = &'a NoticeItem> {
    let unmuted = candidates.iter().filter(|candidate| !candidate.is_muted());
    (unmuted.map(|candidate| &candidate.item)).filter(|item| item.kind == HOST_DOWN)
}

fn begins_outage(
    record: &StoredNotices,
    notice: &RecordNotice,
    candidates: &[Candidate<'_>],
    now_ms: u64,
) -> bool {
    let recent =
        lost_hosts(candidates).filter(|host| now_ms.saturating_sub(host.since_ms) <= OUTAGE_WITHIN_MS);
    let [_, last_update_ms] = OUTAGE_UPDATES_MS;
    (record.outage_ms == 0 || now_ms >= record.outage_ms + last_update_ms)
        && notice.began.iter().any(|item| item.kind == HOST_DOWN)
        && recent.map(|host| host.count).sum::<u32>() >= OUTAGE_HOSTS
}
