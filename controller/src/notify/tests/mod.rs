//! The planner, the record and the messages together, under a simulated clock.

mod any_order;
mod interruptions;
mod rules;

use std::collections::{BTreeMap, BTreeSet};

use drover_notify::{Notification, Status};
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    Command, Event, Problem, RaiseFeatureLevel, RecordDelivery, SetNotifyTargetRequest, SetSilenceRequest,
    Severity, StateSnapshot,
};
use drover_state::State;
use drover_state::levels::FEATURE_LEVEL;
use prost::Message;

use super::message::pending_message;
use super::planner::{List, Planner, Step};
use crate::problems;
use crate::reconcile::tests_support::cluster;

const START_MS: u64 = 1_700_000_000_000;

/// A leader with its targets. Like the real task, it plans only after a change, or at the time that the planner asks for.
struct World {
    state: State,
    planner: Planner,
    /// The log's time. It differs from the cluster's time after a step of the clock.
    stamp_ms: u64,
    wake_ms: Option<u64>,
    problems: Vec<Problem>,
    is_known: bool,
    /// The targets that refuse messages.
    away: BTreeSet<&'static str>,
    /// The leader dies after each call of a target, before it has recorded the result.
    loses_results: bool,
    inboxes: BTreeMap<&'static str, Vec<Notification>>,
    log_entries: usize,
}

impl World {
    /// A cluster with the target "ops", which gets all severities.
    fn new() -> Self {
        let mut world = Self {
            state: cluster(),
            planner: Planner::default(),
            stamp_ms: START_MS,
            wake_ms: None,
            problems: Vec::new(),
            is_known: true,
            away: BTreeSet::new(),
            loses_results: false,
            inboxes: BTreeMap::new(),
            log_entries: 0,
        };
        world.apply(Kind::RaiseFeatureLevel(RaiseFeatureLevel {
            level: FEATURE_LEVEL,
        }));
        world.add_target("ops", Severity::Warning);
        world
    }

    fn now_ms(&self) -> u64 {
        self.state.time_at(self.stamp_ms)
    }

    fn wake(&mut self) {
        self.wake_ms = Some(0);
    }

    fn apply(&mut self, kind: Kind) {
        let command = Command {
            now_ms: self.stamp_ms,
            kind: Some(kind),
            ..Command::default()
        };
        drover_state::into_result(drover_state::apply(&mut self.state, &command).0).unwrap();
        self.log_entries += 1;
        self.wake();
    }

    fn add_target(&mut self, name: &'static str, severity: Severity) {
        self.apply(Kind::SetNotifyTarget(SetNotifyTargetRequest {
            name: name.to_owned(),
            url: Some("https://hooks.example.com/drover".to_owned()),
            severity: Some(severity.into()),
            ..SetNotifyTargetRequest::default()
        }));
        self.inboxes.insert(name, Vec::new());
        self.plan();
    }

    fn change_url(&mut self, name: &str, url: &str, skip_test: bool) {
        self.apply(Kind::SetNotifyTarget(SetNotifyTargetRequest {
            name: name.to_owned(),
            replace: true,
            url: Some(url.to_owned()),
            skip_test,
            ..SetNotifyTargetRequest::default()
        }));
    }

    fn silence(&mut self, subject: &str, seconds: u64) {
        self.apply(Kind::SetSilence(SetSilenceRequest {
            subject: subject.to_owned(),
            duration_ms: seconds * 1_000,
            ..SetSilenceRequest::default()
        }));
    }

    /// Lists a problem unless it is listed, and returns it for changes.
    fn begin(&mut self, kind: &str, subject: &str) -> &mut Problem {
        self.wake();
        let position =
            (self.problems.iter()).position(|listed| listed.kind == kind && listed.subject == subject);
        let index = position.unwrap_or(self.problems.len());
        if position.is_none() {
            let since_ms = self.state.problem_since(kind, subject).unwrap_or(self.now_ms());
            self.problems.push(Problem {
                kind: kind.to_owned(),
                subject: subject.to_owned(),
                severity: problems::kind(kind).unwrap().severity.into(),
                since_ms,
                title: format!("{kind} {subject}"),
                ..Problem::default()
            });
        }
        &mut self.problems[index]
    }

    fn end(&mut self, kind: &str, subject: &str) {
        (self.problems).retain(|listed| listed.kind != kind || listed.subject != subject);
        self.wake();
    }

    /// Adds events, each with a subject and a text, without the VMs that would cause them.
    fn add_events(&mut self, kind: &str, events: impl IntoIterator<Item = (String, String)>) {
        let mut snapshot = StateSnapshot::decode(&self.state.encode()[..]).unwrap();
        for (subject, message) in events {
            snapshot.events.push(Event {
                seq: snapshot.next_event,
                time_ms: self.now_ms(),
                kind: kind.to_owned(),
                subject,
                message,
                ..Event::default()
            });
            snapshot.next_event += 1;
        }
        self.state = State::decode(&snapshot.encode_to_vec()).unwrap();
        self.wake();
    }

    fn crash(&mut self, vm: &str) {
        self.add_events(
            "vm.panicked",
            [(format!("vm/{vm}"), "the guest has panicked".to_owned())],
        );
    }

    /// Fails over the VMs `{host}-0` and so on.
    fn fail_over(&mut self, host: &str, vms: usize) {
        let event = |number: usize| {
            let vm = format!("{host}-{number}");
            (
                format!("vm/{vm}"),
                format!("{vm} starts on host1: its host {host} was lost"),
            )
        };
        self.add_events("vm.failover", (0..vms).map(event));
    }

    /// The next leader has only the replicated state.
    fn change_leader(&mut self) {
        self.planner = Planner::default();
        self.state = State::decode(&self.state.encode()).unwrap();
        self.wake();
    }

    fn plan(&mut self) {
        let (now_ms, is_known) = (self.now_ms(), self.is_known);
        for _ in 0..5 {
            let list = List {
                problems: &self.problems,
                is_known: &|_, _| is_known,
            };
            let step = self.planner.plan(&self.state, list, now_ms);
            match step {
                Step::Record(notice) => self.apply(Kind::RecordNotice(notice)),
                Step::Wait(wake_ms) => {
                    assert!(wake_ms.is_none_or(|wake_ms| wake_ms > now_ms));
                    self.wake_ms = wake_ms;
                    return;
                }
            }
        }
        panic!("the planner does not come to rest");
    }

    /// Makes one attempt for each target.
    fn deliver(&mut self) {
        for target in Vec::from_iter(self.inboxes.keys().copied()) {
            let is_away = self.away.contains(target);
            if is_away && self.state.notify_failure(target).is_some() {
                continue;
            }
            let Some(message) = pending_message(&self.state, target, &self.problems) else {
                continue;
            };
            let delivery = self.state.delivery(target).unwrap();
            let result = RecordDelivery {
                target: target.to_owned(),
                joined: delivery.joined,
                notice: delivery.pending,
                error: if is_away {
                    "refused".to_owned()
                } else {
                    String::new()
                },
                refused: None,
            };
            if !is_away {
                self.inboxes.get_mut(target).unwrap().push(message);
            }
            if !self.loses_results {
                self.apply(Kind::RecordDelivery(result));
            }
        }
    }

    fn pass(&mut self, seconds: u64) {
        let end_ms = self.stamp_ms + seconds * 1_000;
        while self.stamp_ms < end_ms {
            if self.wake_ms.is_some_and(|wake_ms| wake_ms <= self.now_ms()) {
                self.plan();
            }
            self.deliver();
            // Skip the seconds in which nothing can happen.
            let idle_ms = match self.wake_ms {
                _ if self.loses_results => 0,
                Some(wake_ms) => wake_ms.saturating_sub(self.now_ms()),
                None => seconds * 1_000,
            };
            self.stamp_ms = end_ms.min(self.stamp_ms + idle_ms.max(1).next_multiple_of(1_000));
        }
    }

    /// Takes the target's new messages.
    fn take(&mut self, target: &str) -> Vec<Notification> {
        std::mem::take(self.inboxes.get_mut(target).unwrap())
    }

    /// Lets time pass, and takes the new messages of "ops".
    fn after(&mut self, seconds: u64) -> Vec<String> {
        self.pass(seconds);
        summaries(&self.take("ops"))
    }
}

/// Each message as a line such as "Began host/host1, Happened vm/web".
fn summaries(messages: &[Notification]) -> Vec<String> {
    let summary = |message: &Notification| {
        let entries = message.entries.iter();
        let entries = entries.map(|entry| format!("{:?} {}", entry.status, entry.problem.subject));
        entries.collect::<Vec<_>>().join(", ")
    };
    messages.iter().map(summary).collect()
}

/// What the target was told about a subject, in order.
fn statuses(messages: &[Notification], subject: &str) -> Vec<Status> {
    let entries = messages.iter().flat_map(|message| &message.entries);
    let own = entries.filter(|entry| entry.problem.subject == subject);
    own.map(|entry| entry.status).collect()
}
