//! The notes about a maintenance run that is being followed: its hosts' steps, their drains, and pauses.

use std::collections::BTreeMap;

use drover_proto::Code;
use drover_proto::v1::{self, DrainPhase, MaintenanceState, MaintenanceStep};

use super::outcome::is_paused_with;
use crate::commands::Session;
use crate::commands::host::drain_progress::{self, DrainProgress};
use crate::output::Output;
use crate::side_effects;

/// Prints each fact about a run once.
pub struct Notes<'a> {
    session: &'a Session,
    hosts: BTreeMap<String, HostNotes>,
    is_paused_by_user: bool,
}

/// What has been printed about one host.
#[derive(Default)]
struct HostNotes {
    step: MaintenanceStep,
    waits_for: Option<String>,
    drain: DrainProgress,
    obstacles: Vec<String>,
    is_empty: bool,
}

/// Names the controllers that the run cannot patch.
pub fn name_unpatched(out: Output, run: &v1::MaintenanceRun) {
    if !run.unpatched_controllers.is_empty() {
        out.note(&format!(
            "these controllers stay unpatched, because their machines have no agent: {}",
            run.unpatched_controllers.join(", ")
        ));
    }
}

/// Whether VMs migrate from the host or to it.
pub fn moves_vms(entry: &v1::MaintenanceHost) -> bool {
    matches!(
        entry.step(),
        MaintenanceStep::Draining | MaintenanceStep::Refilling
    )
}

impl<'a> Notes<'a> {
    pub fn new(session: &'a Session) -> Self {
        Self {
            session,
            hosts: BTreeMap::new(),
            is_paused_by_user: false,
        }
    }

    /// Prints what is new in `run`. An ended run has a result instead.
    pub async fn show(&mut self, run: &v1::MaintenanceRun) {
        if !run.is_unfinished() {
            return;
        }
        for entry in &run.hosts {
            let notes = self.hosts.entry(entry.host.clone()).or_default();
            notes.show(self.session, entry).await;
        }
        let (out, number) = (self.session.out, run.number);
        let is_paused = is_paused_with(run, Code::Cancelled);
        let was_paused = std::mem::replace(&mut self.is_paused_by_user, is_paused);
        if is_paused && !was_paused {
            let why = run.reason.as_ref().map_or("", |why| why.message.as_str());
            let remedy = run.remedy().unwrap_or_default();
            out.note(&format!(
                "waiting while maintenance run {number} is paused: {why}; {remedy}"
            ));
        } else if was_paused && run.state() == MaintenanceState::Running {
            out.note(&format!("maintenance run {number} was resumed"));
        }
    }
}

impl HostNotes {
    async fn show(&mut self, session: &Session, entry: &v1::MaintenanceHost) {
        let step = entry.step();
        if step == MaintenanceStep::Draining {
            self.show_step(session.out, entry);
            self.show_drain(session, &entry.host, DrainPhase::Moving).await;
            return;
        }
        // The end of the drain may have come between two polls.
        if step.is_out() && step != MaintenanceStep::Refilling && !self.is_empty {
            self.show_drain(session, &entry.host, DrainPhase::Moving).await;
        }
        self.show_step(session.out, entry);
        if step == MaintenanceStep::Refilling {
            self.show_drain(session, &entry.host, DrainPhase::Returning).await;
        }
    }

    fn show_step(&mut self, out: Output, entry: &v1::MaintenanceHost) {
        let step = entry.step();
        let is_idle = matches!(step, MaintenanceStep::Queued | MaintenanceStep::Ready);
        if std::mem::replace(&mut self.step, step) != step && !is_idle {
            // A step's failure is part of the command's error.
            let plain = v1::MaintenanceHost {
                waits_for: None,
                failure: entry.failure.clone().filter(|_| step.is_final()),
                ..entry.clone()
            };
            out.note(&plain.summary());
        }
        let waits = entry.waits_for.is_some() && entry.failure.is_none();
        let waits_for = waits.then(|| entry.summary());
        if let Some(line) = waits_for.as_ref().filter(|_| waits_for != self.waits_for) {
            out.note(line);
        }
        self.waits_for = waits_for;
    }

    async fn show_drain(&mut self, session: &Session, name: &str, phase: DrainPhase) {
        // The run goes on without these notes, and its next poll reports an outage.
        let Ok(host) = session.client.host(name).await else {
            return;
        };
        let Some(drain) = &host.drain else { return };
        let obstacles = self.drain.report(session.out, &host, phase);
        if drain.phase() == phase && !obstacles.is_empty() && obstacles != self.obstacles {
            let goal = drain_progress::goal(name, phase);
            session
                .out
                .note(&format!("waiting for {goal}: {}", obstacles.join("; ")));
        }
        self.obstacles = obstacles;
        side_effects::report(&drain.side_effects);
        if drain.phase() == DrainPhase::Empty && !std::mem::replace(&mut self.is_empty, true) {
            drain_progress::warn_when_empty(name, &host);
            if !drain.remaining_data.is_empty() {
                Output::warn(&format!(
                    "data stays on {name}, and is unavailable while that host is off: {}",
                    drain.remaining_data
                ));
            }
        }
    }
}
