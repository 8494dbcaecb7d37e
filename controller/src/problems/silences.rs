//! Decides whether a problem is silenced, for both the list and the notifications.

use std::collections::BTreeMap;
use std::iter::successors;

use drover_proto::v1::Problem;
use drover_state::State;

use super::kinds::DOMAIN_LOST;
use crate::host_facts::DOMAIN_KEYS;

/// Maximum length of a chain of causes. A VM, its host and their rack are three.
const CHAIN_MAX: usize = 8;

/// The silences at one moment, with the listed problems through which they reach indirect effects.
pub(crate) struct Silences<'a> {
    state: &'a State,
    now_ms: u64,
    /// The problems by kind and subject. Empty if nothing is silenced.
    listed: BTreeMap<(&'a str, &'a str), &'a Problem>,
}

impl<'a> Silences<'a> {
    pub(crate) fn new(state: &'a State, problems: &'a [Problem], now_ms: u64) -> Self {
        let mut listed = BTreeMap::new();
        if state.silences(now_ms).next().is_some() {
            for problem in problems {
                listed.insert((problem.kind.as_str(), problem.subject.as_str()), problem);
            }
        }
        Self {
            state,
            now_ms,
            listed,
        }
    }

    /// When the last silence of the problem or of any of its causes ends, in Unix milliseconds. The problem's own
    /// `silenced_until_ms` is ignored, because it may be older than the state.
    pub(crate) fn until_ms(&self, problem: &Problem) -> Option<u64> {
        let causes = successors(self.cause_of(problem), |cause| self.cause_of(cause));
        let ends = causes
            .take(CHAIN_MAX)
            .map(|cause| self.state.silenced_until(cause, self.now_ms));
        let until_ms = ends.fold(self.state.silenced_until(problem, self.now_ms), u64::max);
        (until_ms > 0).then_some(until_ms)
    }

    /// Whether this problem is listed and silenced.
    pub(crate) fn covers(&self, kind: &str, subject: &str) -> bool {
        self.find(kind, subject)
            .is_some_and(|problem| self.until_ms(problem).is_some())
    }

    /// Whether the loss of the host's rack, room or zone is silenced, even if that loss is not listed any more.
    pub(crate) fn covers_domain_of(&self, host: &str) -> bool {
        let labels = self.state.host(host).into_iter().flat_map(|host| &host.labels);
        labels
            .filter_map(|label| label.split_once('='))
            .filter(|(key, _)| DOMAIN_KEYS.contains(key))
            .any(|(key, value)| {
                let loss = Problem {
                    kind: DOMAIN_LOST.name.to_owned(),
                    subject: format!("{key}/{value}"),
                    ..Problem::default()
                };
                self.state.silenced_until(&loss, self.now_ms) > 0
            })
    }

    fn cause_of<'b>(&'b self, problem: &'b Problem) -> Option<&'b Problem> {
        let (kind, subject) = problem.caused_by.split_once(' ')?;
        self.find(kind, subject)
    }

    fn find<'b>(&'b self, kind: &'b str, subject: &'b str) -> Option<&'b Problem> {
        let listed: &BTreeMap<(&'b str, &'b str), &'b Problem> = &self.listed;
        listed.get(&(kind, subject)).copied()
    }
}
