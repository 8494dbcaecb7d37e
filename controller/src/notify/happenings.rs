//! Collects the events that are notified until a notice announces them. `drover_state::notifications` decides which these are.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};

use drover_proto::v1::{Event, NoticeItem, Problem};
use drover_state::notifications::{EventKind, Notified};
use drover_state::{State, host_of};

use crate::problems::{Silences, VM_DOWN};

/// Maximum number of VMs that one notice names for a kind. One more item counts the other events.
const SUBJECTS_MAX: usize = 32;

/// A kind of event that is reported.
pub(super) struct HappeningKind {
    /// The value of `Problem.kind` in a message, and of `Silence.kind`.
    pub(super) name: &'static str,
    /// The title, with `{}` for the name of the subject.
    title: &'static str,
    /// The title of a group after the count.
    pub(super) plural: &'static str,
    pub(super) runbook: &'static str,
}

/// The name of the kind that reports an interruption of a guest, unless a problem, a failover or a crash does.
pub(super) const INTERRUPTION: &str = INTERRUPTED.name;

const FAILED_OVER: HappeningKind = HappeningKind {
    name: "vm_failover",
    title: "VM {} has failed over",
    plural: "failovers",
    runbook: "docs/guides/failover.md",
};
const CRASHED: HappeningKind = HappeningKind {
    name: "guest_crash",
    title: "VM {} has crashed",
    plural: "guest crashes",
    runbook: "docs/guides/guest-crashes.md",
};
const INTERRUPTED: HappeningKind = HappeningKind {
    name: "vm_interrupted",
    title: "VM {} was interrupted",
    plural: "interruptions of VMs",
    runbook: "docs/guides/failover.md",
};
const SHUT_DOWN: HappeningKind = HappeningKind {
    name: "guests_shut_down",
    title: "Highly available VMs were shut down with host {}",
    plural: "shutdowns of highly available VMs",
    runbook: "docs/guides/power.md",
};
const MAINTENANCE_ENDED: HappeningKind = HappeningKind {
    name: "maintenance_ended",
    title: "A maintenance run has ended",
    plural: "maintenance runs",
    runbook: "docs/guides/rolling-maintenance.md",
};

pub(super) const KINDS: &[HappeningKind] = &[FAILED_OVER, CRASHED, INTERRUPTED, SHUT_DOWN, MAINTENANCE_ENDED];

fn kind_of(event: &Event) -> Option<&'static HappeningKind> {
    match EventKind::find(&event.kind)?.notified() {
        Notified::Failover => Some(&FAILED_OVER),
        Notified::GuestCrash => Some(&CRASHED),
        Notified::Interruption => Some(&INTERRUPTED),
        Notified::GuestsShutDown => Some(&SHUT_DOWN),
        Notified::MaintenanceEnded => Some(&MAINTENANCE_ENDED),
        Notified::ByProblem | Notified::Never => None,
    }
}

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
    pub(super) fn read(&mut self, state: &State, silences: &Silences<'_>, now_ms: u64) {
        let after = state.notices().last_event;
        if after != self.after {
            *self = Self {
                after,
                last_event: after,
                ..Self::default()
            };
        }
        let is_muted = |problem: &Problem| {
            state.shutdown().is_some()
                || silences.until_ms(problem).is_some()
                || (problem.kind == INTERRUPTION
                    && (is_known_as_down(state, silences, &problem.subject)
                        || is_in_silenced_domain(silences, problem)))
        };
        let count = self.collected.len();
        self.collected
            .retain(|_, happening| !is_muted(&happening.problem));
        let mut has_skipped = self.collected.len() < count;
        let starts = LazyCell::new(|| failed_starts(state));
        for event in state.events_after(self.last_event, usize::MAX) {
            let Some(kind) = kind_of(event) else { continue };
            let vm = state.vm_of_event(event).filter(|_| kind.name == INTERRUPTION);
            let is_harmless = match event.kind.as_str() {
                "vm.failed" => starts.contains(&event.seq),
                // Without a lease the guest has kept running while its host was cut off.
                "vm.resumed" => vm.is_some_and(|vm| vm.without_lease),
                _ => false,
            };
            if is_harmless {
                continue;
            }
            // The silence of a host covers the interruptions of its guests.
            let host = vm.map(|vm| format!("host_down host/{}", host_of(vm)));
            let problem = Problem {
                kind: kind.name.to_owned(),
                subject: subject_of(event).to_owned(),
                caused_by: cause_of(&event.message).or(host).unwrap_or_default(),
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
        self.collected.values().filter(|happening| {
            let item = &happening.item;
            let has = |kind: &'static str| self.collected.contains_key(&(kind, item.subject.clone()));
            item.kind != INTERRUPTION
                || item.subject.is_empty()
                || !(has(FAILED_OVER.name) || has(CRASHED.name))
        })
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
        // One interruption can have several events, such as a hung VMM and its end.
        if kind.name != INTERRUPTION || item.count == 0 || item.subject.is_empty() {
            item.count = item.count.saturating_add(1);
        }
        (item.event, item.since_ms) = (event.seq, event.time_ms);
        let (_, name) = event.subject.split_once('/').unwrap_or_default();
        let title = kind.title.replace("{}", name);
        (item.title, item.detail) = match item.count {
            1 => (title, event.message.clone()),
            count if item.subject.is_empty() => (format!("{count} more {}", kind.plural), String::new()),
            count => (format!("{title} {count} times"), event.message.clone()),
        };
    }
}

/// Whether the targets know that the VM is down, or are not meant to.
fn is_known_as_down(state: &State, silences: &Silences<'_>, subject: &str) -> bool {
    let mut kinds = VM_DOWN.iter();
    kinds.any(|kind| state.announced(kind.name, subject).is_some() || silences.covers(kind.name, subject))
}

/// Whether a silence covers a failure domain of the host that has caused the interruption. Most interruptions become known only
/// when the host is back, and the loss of its domain has left the list.
fn is_in_silenced_domain(silences: &Silences<'_>, interruption: &Problem) -> bool {
    let cause = interruption.caused_by.split_once(" host/");
    cause.is_some_and(|(_, host)| silences.covers_domain_of(host))
}

/// The numbers of the events `vm.failed` whose guest had not run. Only the events tell, because the VM may run again by now.
fn failed_starts(state: &State) -> BTreeSet<u64> {
    let (mut not_running, mut failed) = (BTreeSet::new(), BTreeSet::new());
    for event in state.events_after(0, usize::MAX) {
        let subject = event.subject.as_str();
        match event.kind.as_str() {
            "vm.placed" => {
                not_running.insert(subject);
            }
            "vm.running" | "vm.paused" | "vm.adopted" => {
                not_running.remove(subject);
            }
            "vm.failed" if not_running.contains(subject) => {
                failed.insert(event.seq);
            }
            _ => {}
        }
    }
    failed
}

/// The subject in the form that problems and silences have, which omits the cluster's ID.
fn subject_of(event: &Event) -> &str {
    match event.subject.starts_with("cluster/") {
        true => "cluster",
        false => &event.subject,
    }
}

/// The problem that has caused a failover or an interruption. Only the event's text names the lost host.
fn cause_of(message: &str) -> Option<String> {
    let between = |before: &str, after: &str| Some(message.strip_suffix(after)?.rsplit_once(before)?.1);
    if let Some(host) =
        between(": its host ", " was lost").or_else(|| between(" was interrupted: ", " is off"))
    {
        return Some(format!("host_down host/{host}"));
    }
    let host = between(": its lease has expired on ", ", which is unreachable")?;
    Some(format!("host_unreachable host/{host}"))
}
