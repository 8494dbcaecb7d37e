//! The task service: lists and finds the tasks of all kinds. DELETE cancels a task that is running.

use axum::http::StatusCode;
use axum::response::IntoResponse;
use serde_json::json;

use super::host_tasks::{self, HostTask};
use super::migrations;
use super::tasks::{Progress, Task, task_uri};
use crate::protocol::call::{Answer, Call};
use crate::protocol::fault::Fault;
use crate::protocol::resource::{Resource, link, status};
use crate::protocol::route::{TASK_SERVICE, TASKS};
use crate::protocol::schema;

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
        "Migrations, drains and restores",
        properties,
    )
}

pub(super) async fn collection(call: &Call<'_>) -> Result<Resource, Fault> {
    let mut ids = host_tasks::current_ids(call).await?;
    ids.extend(
        migrations::list(call)
            .await?
            .into_iter()
            .map(|migration| migration.id),
    );
    Ok(Resource::collection(
        schema::TASKS,
        TASKS,
        "Tasks",
        ids.iter().map(|id| task_uri(id)),
    ))
}

pub(super) async fn find(call: &Call<'_>, id: &str) -> Result<Task, Fault> {
    match HostTask::parse(id) {
        Some(task) => task.find(call).await,
        None => migrations::find(call, id).await,
    }
}

pub(super) async fn cancel(call: &Call<'_>, id: &str) -> Answer {
    // The id of an ended drain must not cancel a later one.
    if let Progress::Ended { .. } = find(call, id).await?.progress {
        let text = "the task has ended; the cluster removes its record later";
        return Err(Fault::new(
            StatusCode::CONFLICT,
            "ResourceCannotBeDeleted",
            &[],
            text,
        ));
    }
    match HostTask::parse(id) {
        Some(task) => task.cancel(call).await?,
        None => migrations::cancel(call, id).await?,
    }
    Ok(StatusCode::NO_CONTENT.into_response())
}
