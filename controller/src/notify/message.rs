//! Makes a target's next message from the record. Pure.

use std::collections::{BTreeMap, BTreeSet};

use drover_notify::{Entry, Notification, Status};
use drover_proto::v1::{NoticeItem, Problem, Severity};
use drover_state::State;
use drover_state::notifications::News;

use super::happenings;
use crate::problems;

/// Maximum number of entries in a message. It has room for the hosts of several racks and some of the effects.
const ENTRIES_MAX: usize = 200;
/// Maximum number of groups that a title names.
const TITLE_GROUPS_MAX: usize = 3;

/// The message that the target has not confirmed yet, if any. `problems` adds the current details and remedies.
pub(super) fn pending_message(state: &State, target: &str, problems: &[Problem]) -> Option<Notification> {
    let delivery = (state.delivery(target)).filter(|delivery| delivery.pending > delivery.delivered)?;
    let mut all = state.pending_news(target);
    // A problem that has ended and come back is reported in its latest state.
    let mut seen = BTreeSet::new();
    all.reverse();
    all.retain(|&(_, item)| seen.insert((&item.kind, &item.subject, item.event)));

    let listed: BTreeMap<_, _> = (problems.iter().rev())
        .map(|problem| ((problem.kind.as_str(), problem.subject.as_str()), problem))
        .collect();
    let listed = |item: &NoticeItem| {
        listed
            .get(&(item.kind.as_str(), item.subject.as_str()))
            .copied()
            .cloned()
    };
    // Causes come before their effects, because `KINDS` has that order.
    all.sort_by_cached_key(|&(news, item)| {
        let kind = problems::KINDS.iter().position(|kind| kind.name == item.kind);
        (
            news,
            !item.critical,
            kind,
            &item.kind,
            item.subject.is_empty(),
            &item.subject,
        )
    });

    let &(first_news, _) = all.first()?;
    // The end of a critical problem must not make a new warning look critical.
    let mut deciding = all
        .iter()
        .filter(|(news, _)| *news != News::Ended || first_news == News::Ended);
    let left_out = all.iter().skip(ENTRIES_MAX).map(|(_, item)| item.count as usize);
    let entries = all.iter().take(ENTRIES_MAX);
    Some(Notification {
        id: format!("{target}-{}-{}", delivery.pending, delivery.pending_ms),
        cluster: state.cluster_id().to_owned(),
        time_ms: delivery.pending_ms,
        severity: severity(deciding.any(|(_, item)| item.critical)),
        title: title(&all),
        entries: entries
            .map(|&(news, item)| entry(news, item, listed(item)))
            .collect(),
        omitted: left_out.sum::<usize>() + delivery.dropped as usize,
    })
}

fn severity(is_critical: bool) -> Severity {
    match is_critical {
        true => Severity::Critical,
        false => Severity::Warning,
    }
}

/// The plural and the runbook of a kind of problem or event. A kind that a newer leader has recorded has neither.
fn texts_of(kind: &str) -> (&'static str, &'static str) {
    let problem = problems::kind(kind).map(|kind| (kind.plural, kind.runbook));
    let happening = happenings::KINDS.iter().find(|happening| happening.name == kind);
    let happening = happening.map(|kind| (kind.plural, kind.runbook));
    problem.or(happening).unwrap_or(("problems", ""))
}

fn entry(news: News, item: &NoticeItem, listed: Option<Problem>) -> Entry {
    let recorded = || Problem {
        kind: item.kind.clone(),
        subject: match item.subject.as_str() {
            "" => "cluster".to_owned(),
            subject => subject.to_owned(),
        },
        severity: severity(item.critical).into(),
        since_ms: item.since_ms,
        title: item.title.clone(),
        detail: item.detail.clone(),
        remedy: problems::kind(&item.kind)
            .map_or("", |kind| kind.remedy)
            .to_owned(),
        runbook: texts_of(&item.kind).1.to_owned(),
        ..Problem::default()
    };
    let status = match news {
        News::Began => Status::Began,
        News::Happened => Status::Happened,
        News::Continues => Status::Continues,
        News::Ended => Status::Ended,
    };
    let problem = listed.filter(|_| news != News::Ended).unwrap_or_else(recorded);
    Entry { status, problem }
}

/// Such as "Rack r1 is lost; 8 hosts are down; 160 failovers".
fn title(all: &[(News, &NoticeItem)]) -> String {
    let mut groups: Vec<(News, Vec<&NoticeItem>)> = Vec::new();
    for &(news, item) in all {
        match (groups.iter()).position(|(of, items)| *of == news && items[0].kind == item.kind) {
            Some(index) => groups[index].1.push(item),
            None => groups.push((news, vec![item])),
        }
    }
    let is_mixed = groups.iter().any(|(news, _)| *news != groups[0].0);
    let mut parts = Vec::new();
    for (news, items) in groups.iter().take(TITLE_GROUPS_MAX) {
        let prefix = match news {
            News::Ended if is_mixed => "resolved: ",
            News::Continues if is_mixed => "still: ",
            _ => "",
        };
        let count: u64 = items.iter().map(|item| u64::from(item.count)).sum();
        parts.push(match items[..] {
            [only] => format!("{prefix}{}", only.title),
            _ => format!("{prefix}{count} {}", texts_of(&items[0].kind).0),
        });
    }
    if groups.len() > TITLE_GROUPS_MAX {
        parts.push("and more".to_owned());
    }
    parts.join("; ")
}
