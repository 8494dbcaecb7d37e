//! Collects the failovers, guest crashes and results of maintenance runs in the event log until a notice announces them.

use std::collections::BTreeMap;

use drover_proto::v1::{Event, NoticeItem, Problem};
use drover_state::State;

use super::candidates::silence_of;

/// Maximum number of VMs that one notice names for a kind. One more item counts the other events.
const SUBJECTS_MAX: usize = 32;

/// A kind of event that is reported.
pub(super) struct HappeningKind {
    /// The value of `Problem.kind` in a message, and of `Silence.kind`.
    pub(super) name: &'static str,
    events: &'static [&'static str],
    /// The title, with `{}` for the name of the VM.
    title: &'static str,
    /// The title of a group after the count.
    pub(super) plural: &'static str,
    pub(super) runbook: &'static str,
}

pub(super) const KINDS: &[HappeningKind] = &[
    HappeningKind {
        name: "vm_failover",
        events: &["vm.failover"],
        title: "VM {} has failed over",
        plural: "failovers",
        runbook: "docs/guides/failover.md",
    },
    HappeningKind {
        name: "guest_crash",
        events: &["vm.panicked", "vm.hung"],
        title: "VM {} has crashed",
        plural: "guest crashes",
        runbook: "docs/guides/guest-crashes.md",
    },
    HappeningKind {
        name: "maintenance_ended",
        events: &["maintenance.ended"],
        title: "A maintenance run has ended",
        plural: "maintenance runs",
        runbook: "docs/guides/rolling-maintenance.md",
    },
];

/// The events of one kind and subject.
pub(super) struct Happening {
    pub(super) item: NoticeItem,
    /// The first of them in the form that silences match.
    pub(super) problem: Problem,
    /// When this leader read the first of them.
    pub(super) read_ms: u64,
}

/// The events after `StoredNotices.last_event`. A new leader reads them again, as far as the log still has them.
#[derive(Default)]
pub(super) struct Happenings {
    /// The record's `last_event` when the collection began.
    after: u64,
    /// The newest event that was read.
    pub(super) last_event: u64,
    collected: BTreeMap<(&'static str, String), Happening>,
    /// When an event was first left out. That must be recorded, or a later leader would send it after its silence.
    pub(super) skipped_ms: Option<u64>,
}

impl Happenings {
    pub(super) fn read(&mut self, state: &State, now_ms: u64) {
        let after = state.notices().last_event;
        if after != self.after {
            *self = Self {
                after,
                last_event: after,
                ..Self::default()
            };
        }
        let is_muted =
            |problem: &Problem| state.shutdown().is_some() || silence_of(state, problem, now_ms).is_some();
        let count = self.collected.len();
        self.collected
            .retain(|_, happening| !is_muted(&happening.problem));
        let mut has_skipped = self.collected.len() < count;
        for event in state.events_after(self.last_event, usize::MAX) {
            let Some(kind) = KINDS
                .iter()
                .find(|kind| kind.events.contains(&event.kind.as_str()))
            else {
                continue;
            };
            let problem = Problem {
                kind: kind.name.to_owned(),
                subject: subject_of(event).to_owned(),
                caused_by: cause_of(&event.message).unwrap_or_default(),
                ..Problem::default()
            };
            if is_muted(&problem) {
                has_skipped = true;
            } else {
                self.add(kind, event, problem, now_ms);
            }
        }
        self.last_event = state.last_event();
        if has_skipped {
            self.skipped_ms.get_or_insert(now_ms);
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Happening> {
        self.collected.values()
    }

    fn add(&mut self, kind: &'static HappeningKind, event: &Event, problem: Problem, now_ms: u64) {
        let mut key = (kind.name, problem.subject.clone());
        let named = self.collected.keys().filter(|(of, _)| *of == kind.name).count();
        if named >= SUBJECTS_MAX && !self.collected.contains_key(&key) {
            key.1.clear();
        }
        let first = Happening {
            item: NoticeItem {
                kind: kind.name.to_owned(),
                subject: key.1.clone(),
                ..NoticeItem::default()
            },
            problem,
            read_ms: now_ms,
        };
        let item = &mut self.collected.entry(key).or_insert(first).item;
        (item.count, item.event, item.since_ms) = (item.count.saturating_add(1), event.seq, event.time_ms);
        let title = kind.title.replace("{}", event.subject.trim_start_matches("vm/"));
        (item.title, item.detail) = match item.count {
            1 => (title, event.message.clone()),
            count if item.subject.is_empty() => (format!("{count} more {}", kind.plural), String::new()),
            count => (format!("{title} {count} times"), event.message.clone()),
        };
    }
}

/// The subject in the form that problems and silences have, which omits the cluster's ID.
fn subject_of(event: &Event) -> &str {
    match event.subject.starts_with("cluster/") {
        true => "cluster",
        false => &event.subject,
    }
}

/// The problem that has caused a failover. Only the event's text names the lost host.
fn cause_of(message: &str) -> Option<String> {
    let between = |before: &str, after: &str| Some(message.strip_suffix(after)?.rsplit_once(before)?.1);
    if let Some(host) = between(": its host ", " was lost") {
        return Some(format!("host_down host/{host}"));
    }
    let host = between(": its lease has expired on ", ", which is unreachable")?;
    Some(format!("host_unreachable host/{host}"))
}
