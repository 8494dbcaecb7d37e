//! Renders a task as a Redfish `Task` resource and as a task monitor response.

use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use drover_proto::v1::{Reason, SideEffect};
use serde_json::{Value, json};

use crate::protocol::call::Answer;
use crate::protocol::fault::{Fault, message};
use crate::protocol::resource::{Resource, date_time, link};
use crate::protocol::route::{TASK_MONITORS, TASKS};
use crate::protocol::{schema, side_effects};

pub(super) struct Task {
    pub(super) id: String,
    pub(super) name: String,
    pub(super) started_ms: u64,
    pub(super) progress: Progress,
    /// The ids of the subtasks; `None`: the task has no `SubTasks` property.
    pub(super) subtasks: Option<Vec<String>>,
    /// Non-fatal problems of the task.
    pub(super) warnings: Vec<String>,
    pub(super) side_effects: Vec<SideEffect>,
    /// The properties of `DroverTask`.
    pub(super) details: Value,
}

pub(super) enum Progress {
    Running { done: u64, total: u64 },
    Ended { at_ms: u64, outcome: Outcome },
}

/// The result of a finished task, with the reason if it did not complete.
pub(super) enum Outcome {
    Completed,
    Cancelled(String),
    Failed(String),
}

impl Outcome {
    pub(super) fn failed(reason: &Reason) -> Self {
        Self::Failed(format!("{} [{}]", reason.message, reason.code))
    }
}

pub(super) fn task_uri(id: &str) -> String {
    format!("{TASKS}/{id}")
}

impl Task {
    fn monitor_uri(&self) -> String {
        format!("{TASK_MONITORS}/{}", self.id)
    }

    pub(super) fn resource(&self) -> Resource {
        let warning = |text: &String| message("GeneralError", &[], "Warning", text);
        let mut messages: Vec<Value> = self.warnings.iter().map(warning).collect();
        let mut health = if messages.is_empty() { "OK" } else { "Warning" };
        let (state, percent) = match &self.progress {
            Progress::Running { done, total } => (
                "Running",
                Some((done.saturating_mul(100) / total.max(&1)).min(99)),
            ),
            Progress::Ended { outcome, .. } => match outcome {
                Outcome::Completed => ("Completed", Some(100)),
                Outcome::Cancelled(why) | Outcome::Failed(why) => {
                    let is_cancelled = matches!(outcome, Outcome::Cancelled(_));
                    health = if is_cancelled { "Warning" } else { "Critical" };
                    messages.push(message("GeneralError", &[], health, why));
                    (if is_cancelled { "Cancelled" } else { "Exception" }, None)
                }
            },
        };
        let mut properties = json!({
            "TaskState": state,
            "TaskStatus": health,
            "PercentComplete": percent,
            "StartTime": date_time(self.started_ms),
            "TaskMonitor": self.monitor_uri(),
            "Messages": messages,
            "Oem": {"Drover": self.details},
        });
        properties["Oem"]["Drover"]["@odata.type"] = "#DroverTask.v1_0_0.Task".into();
        if let Progress::Ended { at_ms, .. } = self.progress {
            properties["EndTime"] = date_time(at_ms);
        }
        if !self.side_effects.is_empty() {
            properties[side_effects::EXTENDED_INFO] = side_effects::messages(&self.side_effects);
        }
        if self.subtasks.is_some() {
            properties["SubTasks"] = link(format!("{}/SubTasks", task_uri(&self.id)));
        }
        Resource::new(schema::TASK, task_uri(&self.id), &self.name, properties)
    }

    pub(super) fn subtask_collection(&self) -> Resource {
        let members = self.subtasks.iter().flatten().map(|id| task_uri(id));
        Resource::collection(
            schema::TASKS,
            format!("{}/SubTasks", task_uri(&self.id)),
            "Subtasks",
            members,
        )
    }

    /// The response to the action that started the task. Omits `Retry-After`, which breaks sushy 5.14.
    pub(super) fn accepted(&self) -> Response {
        self.resource().located(StatusCode::ACCEPTED, self.monitor_uri())
    }

    /// The task monitor's response. Once the task has ended, this is the action's final result.
    pub(super) fn monitor(&self) -> Answer {
        match &self.progress {
            Progress::Running { .. } => Ok(self.accepted()),
            Progress::Ended { outcome, .. } => match outcome {
                Outcome::Completed => Ok(self.resource().into_response()),
                Outcome::Cancelled(why) | Outcome::Failed(why) => {
                    Err(Fault::new(StatusCode::CONFLICT, "GeneralError", &[], why))
                }
            },
        }
    }
}
