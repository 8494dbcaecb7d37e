//! The action that migrates a VM, and migrations as tasks.

use drover_proto::v1::{
    CancelMigrationRequest, GetMigrationRequest, ListMigrationsRequest, MigrateVmRequest, Migration,
};
use drover_proto::{ApiError, Code};
use drover_state::is_ended;
use drover_views::MigrationPhase;
use drover_views::requests::MigrationRequest;
use serde_json::{Value, json};

use super::tasks::{Outcome, Progress, Task};
use crate::protocol::call::{Answer, Call};
use crate::protocol::fault::Fault;
use crate::protocol::route::{self, Route};

const MIGRATE: &str = "DroverComputerSystem.Migrate";

/// The name of the host that a link leads to.
fn linked_host(link: &Value) -> Option<String> {
    match Route::parse(&route::segments(link["@odata.id"].as_str()?))? {
        Route::Host(name) if !name.is_empty() => Some(name.to_owned()),
        _ => None,
    }
}

pub(super) async fn start(call: &Call<'_>, vm: &str) -> Answer {
    let mut parameters = call.parameters(MIGRATE)?;
    let expected = r#"a link such as {"@odata.id": "/redfish/v1/Systems/host.host2"}"#;
    let to = parameters.take("TargetHost", expected, linked_host)?;
    let request = MigrateVmRequest::from(MigrationRequest {
        vm: vm.to_owned(),
        to,
        max_downtime_ms: parameters.number("MaxDowntimeMilliseconds")?,
        deadline_ms: parameters
            .number("DeadlineSeconds")?
            .map(|seconds| u64::from(seconds) * 1000),
        bandwidth_mib_s: parameters.number("BandwidthMiBPerSecond")?.map(u64::from),
        allow_postcopy: parameters.flag("AllowPostCopy")?,
        ..MigrationRequest::default()
    });
    parameters.finish(&Value::Null)?;
    match call
        .api
        .migrate_vm(call.with(request))
        .await
        .map_err(|status| ApiError::from(&status))
    {
        Ok(migration) => Ok(task(migration.into_inner()).accepted()),
        Err(error) if error.code == Code::HostNotFound => Err(Fault::invalid(
            "ActionParameterValueError",
            &["TargetHost", MIGRATE],
            error.to_string(),
        )),
        Err(error) => Err(error.into()),
    }
}

pub(super) async fn list(call: &Call<'_>) -> Result<Vec<Migration>, Fault> {
    let listed = call
        .api
        .list_migrations(call.with(ListMigrationsRequest::default()))
        .await?;
    Ok(listed.into_inner().migrations)
}

pub(super) async fn find(call: &Call<'_>, id: &str) -> Result<Task, Fault> {
    let request = GetMigrationRequest {
        id: id.to_owned(),
        allow_stale: false,
    };
    Ok(task(
        call.api.get_migration(call.with(request)).await?.into_inner(),
    ))
}

pub(super) async fn cancel(call: &Call<'_>, id: &str) -> Result<(), Fault> {
    let request = CancelMigrationRequest {
        request_id: String::new(),
        id: id.to_owned(),
    };
    call.api.cancel_migration(call.with(request)).await?;
    Ok(())
}

fn task(migration: Migration) -> Task {
    let progress = if is_ended(&migration) {
        // A post-copy that lost its VM has the phase DONE, but also a failure reason.
        let outcome = match &migration.reason {
            None => Outcome::Completed,
            Some(why) if why.code == Code::Cancelled.as_str() => Outcome::Cancelled(why.message.clone()),
            Some(why) => Outcome::failed(why),
        };
        let at_ms = migration.changed_ms;
        Progress::Ended { at_ms, outcome }
    } else {
        let (total, remaining) = migration
            .progress
            .as_ref()
            .map_or((0, 0), |now| (now.bytes_total, now.bytes_remaining));
        let done = total.saturating_sub(remaining);
        Progress::Running { done, total }
    };
    let receipt = migration.receipt.as_ref();
    let details = json!({
        "Vm": migration.vm,
        "SourceHost": migration.from,
        "TargetHost": migration.to,
        "Phase": MigrationPhase::from(migration.phase()).to_string(),
        "BlackoutMicroseconds": receipt.and_then(|receipt| receipt.blackout_us).map(|blackout| blackout.total),
        "DurationMilliseconds": receipt.map(|receipt| receipt.total_ms),
        "BytesSent": receipt.map(|receipt| receipt.bytes).or(migration.progress.as_ref().map(|now| now.bytes_sent)),
    });
    Task {
        name: format!("Migration of {} to {}", migration.vm, migration.to),
        id: migration.id,
        started_ms: migration.created_ms,
        progress,
        subtasks: None,
        warnings: Vec::new(),
        side_effects: Vec::new(),
        details,
    }
}
