//! The actions that drain and restore a host, and their tasks.
//!
//! A host keeps only the record of its latest drain, and none once its VMs have returned. The outcome of an earlier task
//! comes from the events.

use axum::http::StatusCode;
use axum::response::IntoResponse;
use drover_proto::v1::{
    AbortDrainRequest, Drain, DrainHostRequest, DrainPhase, Event, Host, ListEventsRequest, ListHostsRequest,
    Migration, MigrationPhase, OnStuck, RestoreHostRequest, Role,
};
use serde_json::{Value, json};

use super::tasks::{Outcome, Progress, Task};
use super::{hosts, migrations};
use crate::protocol::call::{Answer, Call};
use crate::protocol::fault::Fault;

const ON_STUCK: [(&str, OnStuck); 3] = [
    ("Fail", OnStuck::Fail),
    ("Wait", OnStuck::Wait),
    ("Stop", OnStuck::Stop),
];
const EVENTS_AT_ONCE: u32 = 5000;

/// Identifies a task: `drain.HOST.TIME` or `restore.HOST.TIME`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct HostTask<'a> {
    is_restore: bool,
    host: &'a str,
    started_ms: u64,
}

impl<'a> HostTask<'a> {
    pub(super) fn parse(id: &'a str) -> Option<Self> {
        let (kind, rest) = id.split_once('.')?;
        let (host, started_ms) = rest.split_once('.')?;
        let task = Self {
            is_restore: kind == "restore",
            host,
            started_ms: started_ms.parse().ok()?,
        };
        (task.id() == id).then_some(task)
    }

    /// The task for the host's current drain record.
    fn current(host: &'a Host) -> Option<Self> {
        let drain = host.drain.as_ref()?;
        Some(Self {
            is_restore: drain.phase() == DrainPhase::Returning,
            host: &host.spec.as_ref()?.name,
            started_ms: drain.started_ms,
        })
    }

    fn id(self) -> String {
        let kind = if self.is_restore { "restore" } else { "drain" };
        format!("{kind}.{}.{}", self.host, self.started_ms)
    }

    pub(super) async fn find(self, call: &Call<'_>) -> Result<Task, Fault> {
        self.task(call, &hosts::find(call, self.host).await?).await
    }

    async fn task(self, call: &Call<'_>, host: &Host) -> Result<Task, Fault> {
        let mut moves = migrations::list(call).await?;
        moves.retain(|migration| self.may_include(migration));
        let record = host
            .drain
            .as_ref()
            .filter(|_| HostTask::current(host) == Some(self));
        let (progress, warnings) = match record {
            Some(drain) => self.by_record(drain, host, &moves),
            None => {
                let ended = self.by_events(&self.events(call).await?);
                ended.ok_or_else(|| call.missing("no task has this id, or it ended long ago"))?
            }
        };
        if let Progress::Ended { at_ms, .. } = progress {
            moves.retain(|migration| migration.created_ms <= at_ms);
        }
        let (name, property) = if self.is_restore {
            ("Restore", "TargetHost")
        } else {
            ("Drain", "SourceHost")
        };
        Ok(Task {
            id: self.id(),
            name: format!("{name} of {}", self.host),
            started_ms: self.started_ms,
            progress,
            subtasks: Some(moves.into_iter().rev().map(|migration| migration.id).collect()),
            warnings,
            side_effects: record.map(|drain| drain.side_effects.clone()).unwrap_or_default(),
            details: json!({ property: self.host }),
        })
    }

    fn may_include(self, migration: &Migration) -> bool {
        let host = if self.is_restore {
            &migration.to
        } else {
            &migration.from
        };
        host == self.host && migration.requested_by == "leader" && migration.created_ms >= self.started_ms
    }

    fn by_record(self, drain: &Drain, host: &Host, moves: &[Migration]) -> (Progress, Vec<String>) {
        let stuck = drain
            .vms
            .iter()
            .filter_map(|vm| Some(format!("{}: {}", vm.vm, vm.reason.as_ref()?.message)));
        let outcome = match drain.phase() {
            DrainPhase::Empty => Outcome::Completed,
            DrainPhase::Aborted => {
                Outcome::Cancelled(format!("the drain was aborted; {} stays cordoned", self.host))
            }
            DrainPhase::Failed => Outcome::Failed(drain.reason.clone().unwrap_or_default().message),
            DrainPhase::Moving | DrainPhase::Returning | DrainPhase::Unspecified => {
                let done = moves
                    .iter()
                    .filter(|migration| migration.phase() == MigrationPhase::Done)
                    .count() as u64;
                let total = done
                    + if self.is_restore {
                        drain.vms.len() as u64
                    } else {
                        host.vms.into()
                    };
                return (Progress::Running { done, total }, stuck.collect());
            }
        };
        let at_ms = drain.changed_ms;
        (Progress::Ended { at_ms, outcome }, stuck.collect())
    }

    /// The host's events from the start of the task on.
    async fn events(self, call: &Call<'_>) -> Result<Vec<Event>, Fault> {
        let subject = format!("host/{}", self.host);
        let (mut found, mut after_seq) = (Vec::new(), 0);
        loop {
            let request = ListEventsRequest {
                after_seq,
                limit: EVENTS_AT_ONCE,
                ..ListEventsRequest::default()
            };
            let page = call
                .api
                .list_events(call.with(request))
                .await?
                .into_inner()
                .events;
            let next = page
                .last()
                .filter(|_| page.len() == EVENTS_AT_ONCE as usize)
                .map(|last| last.seq);
            found.extend(
                page.into_iter()
                    .filter(|event| event.subject == subject && event.time_ms >= self.started_ms),
            );
            let Some(next) = next else { return Ok(found) };
            after_seq = next;
        }
    }

    fn by_events(self, events: &[Event]) -> Option<(Progress, Vec<String>)> {
        let first = if self.is_restore {
            "host.restored"
        } else {
            "host.draining"
        };
        let mut events = events.iter();
        events.find(|event| event.kind == first && event.time_ms == self.started_ms)?;
        let mut warnings = Vec::new();
        for event in events {
            let outcome = match event.kind.as_str() {
                "host.empty" | "host.returned" => Outcome::Completed,
                "host.drain_failed" => Outcome::Failed(event.message.clone()),
                "host.drain_aborted" | "host.restored" | "host.draining" => {
                    Outcome::Cancelled(event.message.clone())
                }
                kind => {
                    warnings.extend((kind == "host.vm_stays").then(|| event.message.clone()));
                    continue;
                }
            };
            let at_ms = event.time_ms;
            return Some((Progress::Ended { at_ms, outcome }, warnings));
        }
        None
    }

    pub(super) async fn cancel(self, call: &Call<'_>) -> Result<(), Fault> {
        let (request_id, name) = (String::new(), self.host.to_owned());
        if !self.is_restore {
            call.api
                .abort_drain(call.with(AbortDrainRequest { request_id, name }))
                .await?;
            return Ok(());
        }
        let request = RestoreHostRequest {
            name,
            none: true,
            ..RestoreHostRequest::default()
        };
        call.api.restore_host(call.with(request)).await?;
        for migration in migrations::list(call).await? {
            if self.may_include(&migration) && migration.phase() < MigrationPhase::Committed {
                // Ignore errors: the migration may have been committed meanwhile.
                let _ = migrations::cancel(call, &migration.id).await;
            }
        }
        Ok(())
    }
}

/// The task ids of the hosts' current drain records.
pub(super) async fn current_ids(call: &Call<'_>) -> Result<Vec<String>, Fault> {
    if !call.caller.has_cluster_role(Role::Viewer) {
        return Ok(Vec::new());
    }
    let hosts = call
        .api
        .list_hosts(call.with(ListHostsRequest::default()))
        .await?
        .into_inner()
        .hosts;
    Ok(hosts
        .iter()
        .filter_map(HostTask::current)
        .map(HostTask::id)
        .collect())
}

/// Responds to an action that started a drain or restore. A restore with no VMs to move completes immediately.
async fn begun(call: &Call<'_>, host: Host) -> Answer {
    match HostTask::current(&host) {
        Some(task) => Ok(task.task(call, &host).await?.accepted()),
        None => Ok(StatusCode::NO_CONTENT.into_response()),
    }
}

pub(super) async fn drain(call: &Call<'_>, host: &str) -> Answer {
    let mut parameters = call.parameters("DroverComputerSystem.Drain")?;
    let request = DrainHostRequest {
        request_id: String::new(),
        name: host.to_owned(),
        reason: parameters.text("Reason")?.unwrap_or_default(),
        within_ms: parameters
            .number("DeadlineSeconds")?
            .map_or(0, |seconds| u64::from(seconds) * 1000),
        on_stuck: parameters
            .choice("OnStuck", &ON_STUCK)?
            .unwrap_or_default()
            .into(),
        with_data: false,
        ignore_ceph: false,
    };
    parameters.finish(&Value::Null)?;
    begun(call, call.api.drain_host(call.with(request)).await?.into_inner()).await
}

pub(super) async fn restore(call: &Call<'_>, host: &str) -> Answer {
    call.parameters("DroverComputerSystem.Restore")?
        .finish(&Value::Null)?;
    let request = RestoreHostRequest {
        name: host.to_owned(),
        ..RestoreHostRequest::default()
    };
    begun(
        call,
        call.api.restore_host(call.with(request)).await?.into_inner(),
    )
    .await
}
