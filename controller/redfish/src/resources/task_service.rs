//! The task service: lists and finds the tasks of all kinds. DELETE cancels a task that is running.
//!
//! A task is a view of an operation's record, with two exceptions. The task of a migration has properties that no record
//! has, such as the blackout. The task of a drain or restore keeps its id and outcome after the next one has begun,
//! whereas the record `drain-HOST` is always that of the latest.

use axum::http::StatusCode;
use axum::response::IntoResponse;
use serde_json::json;

use super::host_tasks::{self, HostTask};
use super::tasks::{Progress, Task, task_uri};
use super::{migrations, operations};
use crate::protocol::call::{Answer, Call};
use crate::protocol::fault::Fault;
use crate::protocol::resource::{Resource, link, status};
use crate::protocol::route::{TASK_SERVICE, TASKS};
use crate::protocol::schema;

/// The origin of the task with a given id.
enum Source<'a> {
    Operation,
    Migration,
    Host(HostTask<'a>),
}

impl<'a> Source<'a> {
    fn of(id: &'a str) -> Self {
        match HostTask::parse(id) {
            Some(task) => Self::Host(task),
            None if id.starts_with('o') => Self::Operation,
            None => Self::Migration,
        }
    }
}

pub(super) fn service() -> Resource {
    let properties = json!({
        "ServiceEnabled": true,
        "CompletedTaskOverWritePolicy": "Oldest",
        "LifeCycleEventOnTaskStateChange": true,
        "Tasks": link(TASKS),
        "Status": status("Enabled", "OK"),
    });
    Resource::new(
        schema::TASK_SERVICE,
        TASK_SERVICE,
        "Long-running operations",
        properties,
    )
}

pub(super) async fn collection(call: &Call<'_>) -> Result<Resource, Fault> {
    let mut ids = host_tasks::current_ids(call).await?;
    let recorded = operations::list(call)
        .await?
        .into_iter()
        .map(|operation| operation.id);
    ids.extend(recorded.filter(|id| !id.starts_with("drain-")));
    Ok(Resource::collection(
        schema::TASKS,
        TASKS,
        "Tasks",
        ids.iter().map(|id| task_uri(id)),
    ))
}

pub(super) async fn find(call: &Call<'_>, id: &str) -> Result<Task, Fault> {
    match Source::of(id) {
        Source::Operation => operations::find(call, id).await,
        Source::Migration => migrations::find(call, id).await,
        Source::Host(task) => task.find(call).await,
    }
}

pub(super) async fn cancel(call: &Call<'_>, id: &str) -> Answer {
    // Reject cancelling a finished task, so that an old drain's id cannot cancel a newer drain.
    if let Progress::Ended { .. } = find(call, id).await?.progress {
        let text = "the task has ended; the cluster removes its record later";
        return Err(Fault::new(
            StatusCode::CONFLICT,
            "ResourceCannotBeDeleted",
            &[],
            text,
        ));
    }
    match Source::of(id) {
        Source::Operation => operations::cancel(call, id).await?,
        Source::Migration => migrations::cancel(call, id).await?,
        Source::Host(task) => task.cancel(call).await?,
    }
    Ok(StatusCode::NO_CONTENT.into_response())
}
