//! Turns the list of problems, which can have one for each VM, into the bounded items that the record has room for.

use std::collections::{BTreeMap, BTreeSet};

use drover_proto::v1::{NoticeItem, Problem, Severity};
use drover_state::State;
use drover_state::notifications::{key_of, problems_max};

use crate::problems::{self, Silences};

/// A current problem, or all further problems of a kind.
pub(super) struct Candidate<'a> {
    pub(super) item: NoticeItem,
    /// The kind and subject of the problem that explains it.
    pub(super) cause: Option<(&'a str, &'a str)>,
    pub(super) is_planned: bool,
    pub(super) silenced_until_ms: Option<u64>,
}

impl Candidate<'_> {
    pub(super) fn is_muted(&self) -> bool {
        self.is_planned || self.silenced_until_ms.is_some()
    }
}

/// A problem, and the end of its silence.
#[derive(Clone, Copy)]
struct Listed<'a>(&'a Problem, Option<u64>);

impl<'a> Listed<'a> {
    fn is_muted(self) -> bool {
        self.0.planned || self.1.is_some()
    }

    fn candidate(self) -> Candidate<'a> {
        let Self(problem, silenced_until_ms) = self;
        Candidate {
            item: NoticeItem {
                kind: problem.kind.clone(),
                subject: problem.subject.clone(),
                critical: problem.severity() == Severity::Critical,
                since_ms: problem.since_ms,
                title: problem.title.clone(),
                count: 1,
                ..NoticeItem::default()
            },
            cause: problem.caused_by.split_once(' '),
            is_planned: problem.planned,
            silenced_until_ms,
        }
    }
}

pub(super) fn candidates<'a>(
    state: &State,
    problems: &'a [Problem],
    silences: &Silences<'_>,
) -> Vec<Candidate<'a>> {
    let mut by_kind: BTreeMap<&str, Vec<Listed<'a>>> = BTreeMap::new();
    for problem in problems {
        let listed = Listed(problem, silences.until_ms(problem));
        by_kind.entry(&problem.kind).or_default().push(listed);
    }
    let kinds = by_kind.into_iter();
    kinds.flat_map(|(kind, all)| of_kind(state, kind, all)).collect()
}

fn of_kind<'a>(state: &State, kind: &str, mut all: Vec<Listed<'a>>) -> Vec<Candidate<'a>> {
    let is_recorded = |problem: &Problem| state.announced(kind, &problem.subject).is_some();
    all.sort_by_cached_key(|listed| {
        let is_warning = listed.0.severity() != Severity::Critical;
        (
            !is_recorded(listed.0),
            listed.is_muted(),
            is_warning,
            listed.0.since_ms,
        )
    });
    let mut subjects = BTreeSet::new();
    all.retain(|&Listed(problem, _)| subjects.insert(problem.subject.as_str()));

    let keys = state.notices().current.iter().map(key_of);
    let taken = keys
        .filter(|(of, subject)| *of == kind && !subject.is_empty())
        .count();
    let recorded = all.iter().take_while(|listed| is_recorded(listed.0)).count();
    let room = recorded + problems_max(kind).saturating_sub(taken);
    let (single, further) = all.split_at(room.min(all.len()));

    let mut candidates: Vec<_> = single.iter().map(|listed| listed.candidate()).collect();
    if let Some(first) = further.first() {
        let alike = further
            .iter()
            .filter(|other| other.is_muted() == first.is_muted());
        let mut candidate = first.candidate();
        let item = &mut candidate.item;
        item.subject.clear();
        item.count = u32::try_from(alike.count()).unwrap_or(u32::MAX);
        if let Some(kind) = problems::kind(kind).filter(|_| item.count > 1) {
            item.title = format!("{} more {}", item.count, kind.plural);
        }
        candidates.push(candidate);
    }
    candidates
}
