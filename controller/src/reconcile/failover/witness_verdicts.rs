//! Decides from the witnesses' answers whether the leases of a silent host have expired. Uses no I/O and no clock.
//!
//! ```text
//!   suspected ── query ──┬─ a majority of each set has not heard it for its timeout ──> lost
//!        ^               ├─ a witness still hears it ─────────────────────────────────> heard
//!        └── repeat ─────┴─ neither, for a while ─────────────────────────────────────> witnesses missing
//! ```
//!
//! Only answers to the same query count together, because they must cover the same period: the timeout before the query was
//! sent. No lease was valid at that point, and keepers never renew an expired lease, so the result holds until the leader
//! hears from the host. The check restarts if that happens, or if the host's terms or timeout change.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use drover_failpoints::seeded_bug;
use drover_proto::v1::{KeeperTerms, QuerySilenceRequest, WitnessRef};
use drover_witness::{Silences, majority};

/// How long a witness may take to answer.
pub(super) const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// Longest time between two queries while a host is suspected.
const QUERY_INTERVAL_MAX: Duration = Duration::from_millis(500);
/// Shortest time between two queries, so that hosts that fall silent together share a query.
const QUERY_INTERVAL_MIN: Duration = Duration::from_millis(20);
/// How long a host's verdict may be overdue before its witnesses are reported missing. Covers one query timeout.
const PATIENCE: Duration = Duration::from_secs(3);
/// Witnesses round the reported time since a host's last contact down to a multiple of this.
pub(super) const RESOLUTION: Duration = Duration::from_millis(1);

/// A host that is recorded as up but has not contacted the leader within its timeout.
pub(super) struct Suspect<'a> {
    pub(super) name: &'a str,
    /// When the leader last heard from the host.
    pub(super) received: Instant,
    pub(super) timeout: Duration,
    pub(super) terms: &'a [KeeperTerms],
    pub(super) is_fenced: bool,
}

/// The facts about a [`Suspect`] under which witnesses were asked. Their answers are void once one of these changes.
pub(super) struct Premises {
    pub(super) received: Instant,
    pub(super) timeout: Duration,
    pub(super) terms: Vec<KeeperTerms>,
}

impl Premises {
    pub(super) fn of(suspect: &Suspect<'_>) -> Self {
        Self {
            received: suspect.received,
            timeout: suspect.timeout,
            terms: suspect.terms.to_vec(),
        }
    }

    pub(super) fn hold_for(&self, suspect: &Suspect<'_>) -> bool {
        (self.received, self.timeout) == (suspect.received, suspect.timeout) && self.terms == suspect.terms
    }
}

/// A call to one witness.
#[derive(Clone, Debug)]
pub(super) struct Query {
    pub(super) witness: WitnessRef,
    pub(super) request: QuerySilenceRequest,
    /// A time taken just before the call was sent. All calls of one query share it as their id.
    pub(super) sent: Instant,
}

impl Query {
    /// The silence that an answer at `now` must report to cover the whole `timeout` before the query was sent.
    pub(super) fn silence_needed(&self, timeout: Duration, now: Instant) -> Duration {
        // The witness may have read its clock at the end of the round trip. Add 1/8 of the round trip for clock drift.
        let round_trip = match seeded_bug("no-query-round-trip") {
            true => Duration::ZERO,
            false => now.saturating_duration_since(self.sent),
        };
        timeout + round_trip + round_trip / 8
    }
}

/// Why a suspected host cannot be declared down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Obstacle {
    Heard,
    WitnessesMissing,
}

/// Tracks the witness queries for all suspected hosts, with one `Case` per host.
#[derive(Default)]
pub(super) struct Inquiry {
    cases: BTreeMap<String, Case>,
    last_query: Option<Instant>,
    /// When the next query is due; `None` if no host awaits a decision.
    next_query: Option<Instant>,
}

struct Case {
    premises: Premises,
    is_fenced: bool,
    opened: Instant,
    /// For each query in flight, the witnesses that have not heard from the host within its timeout.
    silent: BTreeMap<Instant, Vec<WitnessRef>>,
    is_lost: bool,
    /// A lower bound on the last time that a witness heard from the host.
    heard: Option<Instant>,
    /// When a decision is expected, given the answers so far.
    expected: Instant,
}

impl Inquiry {
    /// Starts tracking newly suspected hosts, and stops tracking hosts that are no longer suspected.
    pub(super) fn update(&mut self, suspects: &[Suspect<'_>], now: Instant) {
        self.excuse_own_delay(now);
        let mut earlier = std::mem::take(&mut self.cases);
        for suspect in suspects {
            let same = earlier
                .remove(suspect.name)
                .filter(|case| case.premises.hold_for(suspect));
            let mut case = same.unwrap_or_else(|| Case::open(suspect, now));
            if case.opened == now || (suspect.is_fenced && !case.is_fenced) {
                self.query_by(now);
            }
            case.is_fenced = suspect.is_fenced;
            self.cases.insert(suspect.name.to_owned(), case);
        }
        if seeded_bug("own-grants-ignored") {
            self.cases.extend(
                earlier
                    .into_iter()
                    .filter(|(_, case)| case.sets().next().is_some()),
            );
        }
        if self.cases.values().all(|case| case.is_lost) {
            self.next_query = None;
        }
    }

    /// Extends the witnesses' deadlines by the time that a stalled leader sent no queries. A host whose witnesses are
    /// missing loses its NAT gateways, and with them the guests' connections.
    fn excuse_own_delay(&mut self, now: Instant) {
        let Some(due) = self.next_query.filter(|due| *due < now) else {
            return;
        };
        self.next_query = Some(now);
        for case in self.cases.values_mut() {
            case.expected += (now - due).min(now.saturating_duration_since(case.expected));
        }
    }

    /// When [`Self::queries`] has something to send.
    pub(super) fn next_query(&self) -> Option<Instant> {
        self.next_query
    }

    /// Returns the calls that are due: one to each witness of the hosts that await a decision.
    pub(super) fn queries(&mut self, now: Instant) -> Vec<Query> {
        let mut queries: Vec<Query> = Vec::new();
        if self.next_query.is_none_or(|due| now < due) {
            return queries;
        }
        (self.last_query, self.next_query) = (Some(now), Some(now + QUERY_INTERVAL_MAX));
        for (host, case) in self.cases.iter_mut().filter(|(_, case)| !case.is_lost) {
            case.silent
                .retain(|sent, _| now.saturating_duration_since(*sent) <= 2 * QUERY_TIMEOUT);
            case.silent.insert(now, Vec::new());
            for witness in case.sets().flatten() {
                if !queries.iter().any(|query| query.witness == *witness) {
                    queries.push(Query {
                        witness: witness.clone(),
                        request: QuerySilenceRequest::default(),
                        sent: now,
                    });
                }
            }
            let own = |query: &&mut Query| case.sets().any(|set| set.contains(&query.witness));
            for Query { request, .. } in queries.iter_mut().filter(own) {
                request.hosts.push(host.clone());
                if case.is_fenced {
                    let fence = case.premises.timeout + QUERY_INTERVAL_MAX + QUERY_TIMEOUT;
                    request.fenced.push(host.clone());
                    request.fence_ms = request
                        .fence_ms
                        .max(u64::try_from(fence.as_millis()).unwrap_or(u64::MAX));
                }
            }
        }
        queries
    }

    /// Processes a witness's answer that arrived at or before `now`.
    pub(super) fn on_answer(&mut self, query: &Query, answer: &Silences, now: Instant) {
        for (host, &silence) in query.request.hosts.iter().zip(&answer.hosts) {
            let case = self.cases.get_mut(host);
            if let Some(due) = case.and_then(|case| case.count(query, silence, answer.running, now)) {
                self.query_by(due);
            }
        }
    }

    fn query_by(&mut self, due: Instant) {
        let due = self
            .last_query
            .map_or(due, |last| due.max(last + QUERY_INTERVAL_MIN));
        self.next_query = Some(self.next_query.map_or(due, |next| next.min(due)));
    }

    /// Whether all leases of `host` have expired, given that the leader last heard from the host at `received`.
    pub(super) fn is_lost(&self, host: &str, received: Instant) -> bool {
        let case = self.cases.get(host);
        case.is_some_and(|case| {
            case.is_lost && (case.premises.received == received || seeded_bug("own-grants-ignored"))
        })
    }

    pub(super) fn is_suspected(&self, host: &str) -> bool {
        self.cases.contains_key(host)
    }

    /// When a witness is known to have heard the host.
    pub(super) fn heard(&self, host: &str) -> Option<Instant> {
        self.cases.get(host)?.heard
    }

    /// Why a suspected host cannot be declared down. `None` if it is not suspected, is lost, or a decision is expected.
    pub(super) fn obstacle(&self, host: &str, now: Instant) -> Option<Obstacle> {
        let case = self.cases.get(host).filter(|case| !case.is_lost)?;
        // Only contact after the leader's timeout expired shows that the host is still alive.
        let is_alive = |heard: Instant| {
            let is_recent =
                now.saturating_duration_since(heard) <= case.premises.timeout / 2 + QUERY_INTERVAL_MAX;
            heard > case.premises.received + case.premises.timeout && is_recent
        };
        if case.heard.is_some_and(is_alive) {
            return Some(Obstacle::Heard);
        }
        (now > case.expected + PATIENCE).then_some(Obstacle::WitnessesMissing)
    }
}

impl Case {
    fn open(suspect: &Suspect<'_>, now: Instant) -> Self {
        Self {
            premises: Premises::of(suspect),
            is_fenced: false,
            opened: now,
            silent: BTreeMap::new(),
            is_lost: suspect.terms.iter().all(|terms| terms.witnesses.is_empty()),
            heard: None,
            expected: now,
        }
    }

    /// The sets of witnesses that can extend the host's leases.
    fn sets(&self) -> impl Iterator<Item = &[WitnessRef]> {
        let sets = self.premises.terms.iter().map(|terms| terms.witnesses.as_slice());
        sets.filter(|set| !set.is_empty())
    }

    /// Records a witness's answer. If the host has not been silent for long enough, returns when to query again.
    fn count(
        &mut self,
        query: &Query,
        silence: Duration,
        running: Duration,
        now: Instant,
    ) -> Option<Instant> {
        let mut silent = self.silent.get(&query.sent)?.clone();
        let was_heard = silence < running;
        if was_heard {
            self.heard = self.heard.max(query.sent.checked_sub(silence + RESOLUTION));
        }
        let lacking = query
            .silence_needed(self.premises.timeout, now)
            .saturating_sub(silence);
        if !lacking.is_zero() {
            let due = now + lacking + RESOLUTION;
            // A witness that restarts again and again must not postpone the alert forever.
            let expected = if was_heard {
                due
            } else {
                due.min(self.opened + self.premises.timeout)
            };
            self.expected = self.expected.max(expected);
            return Some(due);
        }
        silent.push(query.witness.clone());
        let is_silent = |set: &[WitnessRef]| {
            let needed = if seeded_bug("one-silent-witness") {
                1
            } else {
                majority(set.len())
            };
            silent.iter().filter(|witness| set.contains(witness)).count() >= needed
        };
        self.is_lost = self.is_lost || self.sets().all(is_silent);
        self.silent.insert(query.sent, silent);
        None
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const TIMEOUT_MS: u64 = 5_500;
    /// The time in ms at which the leader suspects the host, whose last heartbeat was at time 0.
    const SUSPECTED_MS: u64 = 5_600;
    /// How long the witnesses have been running.
    const RUNNING_MS: u64 = 1_000_000;

    struct Leader {
        inquiry: Inquiry,
        start: Instant,
    }

    fn terms(number: u64, names: &str) -> KeeperTerms {
        let witness = |name: char| WitnessRef {
            name: name.to_string(),
            ..WitnessRef::default()
        };
        KeeperTerms {
            number,
            witnesses: names.chars().map(witness).collect(),
            ..KeeperTerms::default()
        }
    }

    impl Leader {
        fn suspecting(terms: &[KeeperTerms]) -> (Self, Vec<Query>) {
            let mut leader = Self {
                inquiry: Inquiry::default(),
                start: Instant::now(),
            };
            let queries = leader.run(terms, false, SUSPECTED_MS);
            (leader, queries)
        }

        fn at(&self, ms: u64) -> Instant {
            self.start + Duration::from_millis(ms)
        }

        fn run(&mut self, terms: &[KeeperTerms], is_fenced: bool, ms: u64) -> Vec<Query> {
            let suspect = Suspect {
                name: "host1",
                received: self.start,
                timeout: Duration::from_millis(TIMEOUT_MS),
                terms,
                is_fenced,
            };
            let now = self.at(ms);
            self.inquiry.update(&[suspect], now);
            self.inquiry.queries(now)
        }

        fn answer(&mut self, query: &Query, silence_ms: u64, ms: u64) {
            let answer = Silences {
                hosts: vec![Duration::from_millis(silence_ms)],
                running: Duration::from_millis(RUNNING_MS),
            };
            let now = self.at(ms);
            self.inquiry.on_answer(query, &answer, now);
        }

        fn is_lost(&self) -> bool {
            self.inquiry.is_lost("host1", self.start)
        }

        fn obstacle(&self, ms: u64) -> Option<Obstacle> {
            self.inquiry.obstacle("host1", self.at(ms))
        }
    }

    #[test]
    fn silent_host_without_witnesses_is_declared_lost_immediately() {
        for terms in [vec![], vec![terms(1, "")]] {
            let (leader, queries) = Leader::suspecting(&terms);
            assert!(leader.is_lost() && queries.is_empty());
            assert_eq!(leader.inquiry.next_query(), None);
        }
    }

    #[test]
    fn declaring_a_host_lost_needs_a_majority_of_each_witness_set() {
        let (mut leader, queries) = Leader::suspecting(&[terms(1, "abc"), terms(2, "cde")]);
        assert_eq!(queries.len(), 5);
        for at in [0, 2, 3] {
            assert!(!leader.is_lost());
            leader.answer(&queries[at], RUNNING_MS, SUSPECTED_MS);
        }
        assert!(leader.is_lost());
        assert!(
            !leader.inquiry.is_lost("host1", leader.at(SUSPECTED_MS)),
            "the leader has heard it since"
        );
    }

    #[test]
    fn answers_are_not_combined_across_queries_or_keeper_terms() {
        let old = [terms(1, "abc")];
        let (mut leader, first) = Leader::suspecting(&old);
        let second = leader.run(&old, false, 6_100);
        leader.answer(&first[0], RUNNING_MS, 6_100);
        leader.answer(&second[1], RUNNING_MS, 6_100);
        assert!(!leader.is_lost());
        leader.run(&[terms(2, "abc")], false, 6_200);
        for query in &second {
            leader.answer(query, RUNNING_MS, 6_200);
        }
        assert!(!leader.is_lost());
    }

    #[test]
    fn query_is_retried_after_host_timeout_plus_round_trip() {
        let terms = [terms(1, "abc")];
        let (mut leader, queries) = Leader::suspecting(&terms);
        for query in &queries {
            leader.answer(query, TIMEOUT_MS, 5_680);
        }
        assert!(!leader.is_lost());
        assert!(leader.run(&terms, false, 5_770).is_empty());
        for query in &leader.run(&terms, false, 5_771) {
            leader.answer(query, TIMEOUT_MS + 171, 5_851);
        }
        assert!(leader.is_lost());
    }

    #[test]
    fn host_is_alive_only_if_a_witness_heard_it_after_the_timeout() {
        let terms = [terms(1, "abc")];
        let (mut leader, queries) = Leader::suspecting(&terms);
        leader.answer(&queries[0], 200, SUSPECTED_MS);
        assert_eq!(leader.obstacle(SUSPECTED_MS), None);
        let queries = leader.run(&terms, false, 7_000);
        leader.answer(&queries[0], 200, 7_000);
        assert_eq!(leader.obstacle(7_000), Some(Obstacle::Heard));
        assert_eq!(leader.obstacle(15_000), None);
        assert_eq!(leader.obstacle(15_400), Some(Obstacle::WitnessesMissing));
    }

    #[test]
    fn witnesses_are_missing_if_only_a_minority_answers() {
        let (mut leader, queries) = Leader::suspecting(&[terms(1, "abc")]);
        leader.answer(&queries[0], RUNNING_MS, SUSPECTED_MS);
        assert_eq!(leader.obstacle(8_600), None);
        assert_eq!(leader.obstacle(8_601), Some(Obstacle::WitnessesMissing));
    }

    #[test]
    fn stalled_leader_retries_before_reporting_missing_witnesses() {
        let terms = [terms(1, "abc")];
        let (mut leader, _) = Leader::suspecting(&terms);
        for ms in (20_000..=22_500).step_by(500) {
            assert_eq!(leader.run(&terms, false, ms).len(), 3);
            assert_eq!(leader.obstacle(ms), None);
        }
        assert_eq!(leader.obstacle(22_501), Some(Obstacle::WitnessesMissing));
    }

    #[test]
    fn fence_request_is_sent_to_witnesses_immediately_and_repeated() {
        let terms = [terms(1, "abc")];
        let (mut leader, queries) = Leader::suspecting(&terms);
        assert!(queries[0].request.fenced.is_empty());
        for ms in [5_700, 6_200] {
            let queries = leader.run(&terms, true, ms);
            assert_eq!(queries[2].request.fenced, ["host1"]);
            assert_eq!(queries[2].request.fence_ms, 8_000);
        }
    }

    proptest! {
        /// Each witness last heard the host before the query was sent, and reads its clock during the round trip.
        #[test]
        fn a_host_is_never_lost_if_a_majority_heard_it_within_the_timeout(
            witnesses in prop::collection::vec((0..1_000_u64, 0..1_000_u64, 0..50_u64), 5),
        ) {
            let (mut leader, queries) = Leader::suspecting(&[terms(1, "abcde")]);
            let mut recent = 0;
            for (query, (heard_ms, there_ms, back_ms)) in queries.iter().zip(witnesses) {
                let heard_ms = heard_ms / 4;
                recent += usize::from(heard_ms + TIMEOUT_MS > SUSPECTED_MS);
                let read_ms = SUSPECTED_MS + there_ms;
                leader.answer(query, read_ms - heard_ms, read_ms + back_ms);
            }
            prop_assert!(recent < 3 || !leader.is_lost());
        }
    }
}
