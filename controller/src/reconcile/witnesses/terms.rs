//! Updates each host's keeper terms to the current witnesses and lease; see [`drover_state::terms`]. Uses no I/O or clock.

use std::time::{Duration, Instant};

use drover_proto::v1::command::Kind;
use drover_proto::v1::{ConfirmTerms, Host, OfferTerms, ReportedTerms};
use drover_state::terms::{extension_ms, latest_number};

use super::candidates::Situation;
use crate::leader::witnesses::up_with_keepers;

/// Minimum time between two plans, so that the updates of many hosts are batched into one log entry.
const PLAN_INTERVAL_MIN: Duration = Duration::from_millis(200);
/// How long hosts keep their old witnesses while the cluster's witness set is empty. Covers reselection after a restore.
const VACANCY_MAX: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct TermChanges {
    planned: Option<Instant>,
    /// When the witness set was first found empty outside a recovery.
    vacant: Option<Instant>,
}

impl TermChanges {
    pub(super) fn plan(&mut self, situation: &Situation<'_>) -> Vec<Kind> {
        let (state, now) = (situation.state, situation.now);
        let is_vacant = state.witnesses().is_empty() && state.recovery().is_none();
        self.vacant = is_vacant.then(|| self.vacant.unwrap_or(now));
        if state.recovery().is_some() || self.planned.is_some_and(|last| now < last + PLAN_INTERVAL_MIN) {
            return Vec::new();
        }
        let is_settled = self.vacant.is_none_or(|since| now >= since + VACANCY_MAX);
        let (mut offers, mut confirmations) = (Vec::new(), Vec::new());
        // Skip silent hosts: offering them new terms would only make it harder to declare them down.
        for (name, host) in up_with_keepers(state).filter(|(name, _)| (situation.is_responsive)(name)) {
            let reported = situation.observed.reports.get(name);
            let (number, since) = reported.map_or((0, now), |(report, since)| (report.terms_number, *since));
            let entry = || ReportedTerms {
                host: name.to_owned(),
                number,
            };
            let (latest, is_changing) = (latest_number(host), host.terms.len() > 1);
            if number > latest || (!is_changing && is_settled && state.has_outdated_terms(host)) {
                offers.push(entry());
            } else if is_changing && number == latest && now.saturating_duration_since(since) >= wait(host) {
                confirmations.push(entry());
            }
        }
        let mut commands = Vec::new();
        if !confirmations.is_empty() {
            commands.push(Kind::ConfirmTerms(ConfirmTerms { hosts: confirmations }));
        }
        if !offers.is_empty() {
            commands.push(Kind::OfferTerms(OfferTerms { hosts: offers }));
        }
        if !commands.is_empty() {
            self.planned = Some(now);
        }
        commands
    }
}

/// Whether every keeper has reported its latest terms, and no host has old or outdated terms.
pub(super) fn are_current(situation: &Situation<'_>) -> bool {
    up_with_keepers(situation.state).all(|(name, host)| {
        let reported = situation.observed.report(name).map(|report| report.terms_number);
        reported == Some(latest_number(host))
            && host.terms.len() <= 1
            && !situation.state.has_outdated_terms(host)
    })
}

/// Delay before new terms are confirmed, so that longer lease extensions granted under the old terms can expire.
fn wait(host: &Host) -> Duration {
    let longest_ms = host.terms.iter().map(extension_ms).max();
    let longer_ms = longest_ms.filter(|ms| Some(*ms) > host.terms.last().map(extension_ms));
    Duration::from_millis(longer_ms.unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::{KeeperReport, SetWitnesses, UpdateSettingsRequest, WitnessRef};
    use drover_state::State;

    use super::*;
    use crate::leader::witnesses::Witnesses;
    use crate::reconcile::tests_support::{apply, cluster_with_keepers};

    /// Test fixture: a leader with one host, which has its initial keeper terms.
    struct Leader {
        changes: TermChanges,
        state: State,
        memory: Witnesses,
        start: Instant,
    }

    impl Leader {
        fn new() -> Self {
            let mut leader = Self {
                changes: TermChanges::default(),
                state: cluster_with_keepers(1),
                memory: Witnesses::default(),
                start: Instant::now(),
            };
            leader.choose("abc");
            assert_eq!(leader.run(0), 1);
            leader
        }

        fn choose(&mut self, names: &str) {
            let witness = |name: char| WitnessRef {
                name: name.to_string(),
                ..WitnessRef::default()
            };
            let witnesses = names.chars().map(witness).collect();
            apply(
                &mut self.state,
                Kind::SetWitnesses(SetWitnesses {
                    witnesses,
                    is_default: false,
                }),
            );
        }

        fn report_latest(&self, second: u64) {
            let report = KeeperReport {
                terms_number: latest_number(self.state.host("host1").unwrap()),
                ..KeeperReport::default()
            };
            self.memory
                .note_report("host1", Some(report), self.start + Duration::from_secs(second));
        }

        /// Applies the commands planned at `second`, and returns the host's number of keeper terms.
        fn run(&mut self, second: u64) -> usize {
            let commands = self.changes.plan(&Situation {
                state: &self.state,
                controllers: &[],
                voters: &[],
                second_ips: &[],
                observed: &self.memory.observations(&self.state),
                is_responsive: &|_| true,
                now: self.start + Duration::from_secs(second),
            });
            for command in commands {
                apply(&mut self.state, command);
            }
            self.state.host("host1").unwrap().terms.len()
        }
    }

    #[test]
    fn old_lease_terms_are_kept_until_the_keeper_confirms_new_ones() {
        let mut leader = Leader::new();
        leader.report_latest(0);
        leader.choose("bcd");
        assert_eq!([leader.run(1), leader.run(100)], [2, 2]);
        leader.report_latest(101);
        assert_eq!(leader.run(101), 1);
    }

    #[test]
    fn shorter_lease_is_confirmed_after_the_old_timeout_elapses() {
        let mut leader = Leader::new();
        let shorten = UpdateSettingsRequest {
            lease_ms: Some(2_000),
            ..Default::default()
        };
        apply(&mut leader.state, Kind::UpdateSettings(shorten));
        assert_eq!(leader.run(1), 2);
        leader.report_latest(10);
        leader.report_latest(14);
        assert_eq!([leader.run(15), leader.run(16)], [2, 1]);
    }

    #[test]
    fn wait_for_the_old_lease_starts_when_the_keeper_confirms_the_new_one() {
        let mut leader = Leader::new();
        leader.report_latest(0);
        let shorten = UpdateSettingsRequest {
            lease_ms: Some(2_000),
            ..Default::default()
        };
        apply(&mut leader.state, Kind::UpdateSettings(shorten));
        assert_eq!(leader.run(1), 2);
        leader.report_latest(10);
        assert_eq!([leader.run(15), leader.run(16)], [2, 1]);
    }

    #[test]
    fn hosts_keep_their_witnesses_while_the_set_is_briefly_empty() {
        let mut leader = Leader::new();
        leader.choose("");
        assert_eq!([leader.run(1), leader.run(10), leader.run(11)], [1, 1, 2]);
        leader.report_latest(12);
        assert_eq!([leader.run(17), leader.run(18), leader.run(99)], [2, 1, 1]);
    }
}
