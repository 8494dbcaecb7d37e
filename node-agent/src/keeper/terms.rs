//! The agent's view of its keeper, and the choice of the lease terms to send to it. Does no I/O.
//!
//! The leader relies on knowing all terms that a keeper may use. So terms belong to a lineage: the cluster that offered
//! them, or a restored one to which the host has reported them. A keeper with terms of any other lineage is killed.
//! So is the keeper of a host that was removed, before that host registers again.
//!
//! A host joins a restored cluster before it reports to it. So an agent that starts may find a keeper of the lost cluster.
//! Like the previous agent, it then accepts no grants until a registration has decided whether that keeper may stay.

use drover_proto::v1::{KeeperReport, KeeperStatus, KeeperTerms, Lineage, WitnessSurvey};

/// The agent's view of its keeper.
#[derive(Default)]
pub(crate) struct KnownTerms {
    /// The lineage of the cluster that offered `terms` or received a report of them.
    pub(super) lineage: Lineage,
    /// The lease terms that the keeper last acknowledged, followed by all terms offered since, oldest first.
    pub(super) terms: Vec<KeeperTerms>,
    pub(super) survey: Option<WitnessSurvey>,
    /// Whether `terms` lists all terms that a keeper can have. False until an earlier agent's keeper has answered.
    pub(super) is_complete: bool,
    /// Whether a registration or heartbeat under `lineage` was answered. After that, `adopt` cannot change `lineage`.
    is_bound: bool,
    /// The instance id of the last adopted keeper.
    instance: Option<u64>,
    /// The keeper's latest report; `None` while the keeper does not answer.
    pub(crate) report: Option<KeeperReport>,
    /// The addresses of the latest keeper that answered.
    pub(crate) witness_addrs: Vec<String>,
    /// The latest deadline to which a keeper may have extended a lease, `CLOCK_BOOTTIME`.
    pub(crate) deadline_ns: u64,
}

impl KnownTerms {
    /// Creates the initial state for an agent that starts as a member of the cluster `lineage`.
    pub(super) fn new(lineage: Lineage) -> Self {
        Self {
            lineage,
            ..Self::default()
        }
    }

    fn add(&mut self, terms: &KeeperTerms) {
        if let Err(at) = self
            .terms
            .binary_search_by_key(&terms.number, |known| known.number)
        {
            self.terms.insert(at, terms.clone());
        }
    }

    /// Records the terms and survey from the answer to a heartbeat sent under `lineage`.
    pub(super) fn offered(
        &mut self,
        lineage: Lineage,
        terms: Option<KeeperTerms>,
        survey: Option<WitnessSurvey>,
    ) {
        if lineage != self.lineage {
            return;
        }
        (self.survey, self.is_bound) = (survey, true);
        let latest = self.terms.last().map_or(0, |terms| terms.number);
        self.terms.extend(terms.filter(|terms| terms.number > latest));
    }

    /// Adopts a running keeper. Returns false if it has the terms of another cluster and must be killed.
    pub(super) fn adopt(&mut self, status: &KeeperStatus) -> bool {
        if let (Some(terms), Some(lineage)) = (&status.terms, status.lineage)
            && !self.is_bound
            && self.terms.is_empty()
        {
            self.lineage = lineage;
            self.add(terms);
        }
        let may_stay = self.instance == Some(status.instance)
            || status.terms.is_none()
            || status.lineage == Some(self.lineage);
        if may_stay {
            self.instance = Some(status.instance);
        }
        may_stay
    }

    /// Records the adopted keeper's answer to `Configure`. Returns whether the keeper has switched to other terms.
    pub(super) fn acknowledged(&mut self, status: KeeperStatus) -> bool {
        let number = |report: &Option<KeeperReport>| report.as_ref().map_or(0, |report| report.terms_number);
        let has_switched = number(&self.report) != number(&status.report);
        if let Some(terms) = &status.terms {
            self.add(terms);
            self.terms.retain(|known| known.number >= terms.number);
        }
        self.is_complete = true;
        self.report = status.report;
        self.witness_addrs = status.witness_addrs;
        self.deadline_ns = self.deadline_ns.max(status.deadline_boottime_ns);
        has_switched
    }

    /// Records that the previous keeper has exited; a new one may have just started.
    pub(super) fn keeper_ended(&mut self) {
        (self.is_complete, self.report) = (true, None);
    }

    /// Whether the keeper may have terms from another cluster than `lineage`.
    pub(super) fn are_foreign_to(&self, lineage: Lineage) -> bool {
        lineage != self.lineage && !self.terms.is_empty()
    }

    /// Whether the keeper has terms, and all terms that it may have are in `stored`.
    pub(super) fn are_among(&self, stored: &[KeeperTerms]) -> bool {
        self.is_complete && !self.terms.is_empty() && self.terms.iter().all(|terms| stored.contains(terms))
    }

    /// Switches to the cluster `lineage` after a registration. Returns false, and changes nothing, if the keeper must be
    /// killed first.
    pub(super) fn enter(&mut self, lineage: Lineage, has_witnesses: bool, has_reported: bool) -> bool {
        if has_witnesses && (has_reported || lineage == self.lineage) {
            (self.lineage, self.is_bound) = (lineage, true);
        } else if self.is_complete && self.terms.is_empty() {
            self.forget(lineage);
        } else {
            return false;
        }
        true
    }

    /// Discards all terms and switches to the cluster `lineage`.
    pub(super) fn forget(&mut self, lineage: Lineage) {
        (self.lineage, self.survey, self.instance) = (lineage, None, None);
        self.is_bound = true;
        self.terms.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: Lineage = Lineage {
        formed_ms: 1,
        restores: 0,
    };
    const NEW: Lineage = Lineage {
        formed_ms: 1,
        restores: 1,
    };

    fn terms(number: u64) -> Option<KeeperTerms> {
        Some(KeeperTerms {
            number,
            ..KeeperTerms::default()
        })
    }

    fn status(instance: u64, number: u64) -> KeeperStatus {
        KeeperStatus {
            instance,
            terms: terms(number),
            lineage: Some(OLD),
            report: Some(KeeperReport {
                terms_number: number,
                ..KeeperReport::default()
            }),
            ..KeeperStatus::default()
        }
    }

    fn numbers(known: &KnownTerms) -> Vec<u64> {
        known.terms.iter().map(|terms| terms.number).collect()
    }

    #[test]
    fn keeper_terms_are_reported_only_after_acknowledgement() {
        let mut known = KnownTerms::new(OLD);
        known.offered(OLD, terms(3), None);
        known.offered(OLD, terms(1), None);
        known.offered(NEW, terms(4), None);
        assert_eq!(known.report, None);
        assert!(known.acknowledged(status(7, 2)));
        assert_eq!(numbers(&known), [2, 3]);
        assert!(known.acknowledged(status(7, 3)));
        assert!(!known.acknowledged(status(7, 3)));
        assert_eq!(numbers(&known), [3]);
    }

    #[test]
    fn joining_a_new_cluster_requires_reporting_the_keeper_terms() {
        let mut known = KnownTerms::new(OLD);
        assert!(!known.enter(NEW, true, false), "an earlier keeper may have terms");
        assert!(known.adopt(&status(7, 2)));
        known.acknowledged(status(7, 2));
        assert!(!known.enter(NEW, true, false));
        assert!(!known.enter(OLD, false, true));
        assert!(known.enter(NEW, true, true));
        assert_eq!(numbers(&known), [2]);
        assert!(known.adopt(&status(7, 2)));
    }

    #[test]
    fn restarted_agent_adopts_the_keeper_of_the_previous_cluster() {
        let mut known = KnownTerms::new(NEW);
        assert!(known.adopt(&status(7, 2)));
        assert!(known.are_foreign_to(NEW));
        known.acknowledged(status(7, 2));
        assert!(!known.enter(NEW, true, false));
        assert!(!known.are_among(terms(3).as_slice()));
        assert!(known.are_among(terms(2).as_slice()));
        assert!(known.enter(NEW, true, true));
        assert!(!known.are_foreign_to(NEW));
    }

    #[test]
    fn foreign_keeper_is_rejected_once_the_current_cluster_has_answered() {
        let (mut granted, mut registered) = (KnownTerms::new(NEW), KnownTerms::new(NEW));
        granted.offered(NEW, None, None);
        assert!(registered.enter(NEW, true, false));
        assert!(!granted.adopt(&status(7, 2)));
        assert!(!registered.adopt(&status(7, 2)));
    }
}
