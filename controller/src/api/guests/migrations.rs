//! Handlers for migrations and their progress.

use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    AbortMigrationRequest, CancelMigrationRequest, ListMigrationsRequest, ListMigrationsResponse,
    MigrateVmRequest, Migration, PlanMigration, Reason, WatchMigrationRequest, WatchMigrationResponse,
};
use drover_proto::{ApiError, Code};
use tokio::time::{Instant, timeout_at};

use super::forecast;
use crate::api::auth::access::Reader;
use crate::api::auth::visible::Visible;
use crate::api::calls::on_leader::Call;
use crate::api::calls::shown::{fingerprint, known_migration};
use crate::api::{Shared, reach, wait_of};

/// Plans a migration; its record gets the forecast of a recent dry run.
pub(crate) async fn plan(call: Call, request: MigrateVmRequest) -> Result<Migration, ApiError> {
    let plan = PlanMigration {
        forecast: forecast::cached_forecast(&call, &request),
        ..forecast::plan_of(&call, &request)
    };
    call.change(&request.request_id, Kind::PlanMigration(plan)).await
}

/// Lists migrations, newest first. A VM name selects the existing VM, or else all deleted VMs of that name.
pub(crate) fn list(
    api: &Shared,
    request: &ListMigrationsRequest,
    reader: &Reader,
) -> Result<ListMigrationsResponse, ApiError> {
    let migrations: Vec<Migration> = api.consensus.read(|state| {
        let visible = Visible::new(state, &reader.permissions);
        let is_deleted = state.vm(&request.vm).is_none();
        let asked = state.migrations().rev().filter(|migration| {
            let is_named = request.vm.is_empty() || migration.vm == request.vm;
            is_named && (is_deleted || state.vm_of_migration(migration).is_some())
        });
        asked
            .filter(|migration| visible.has_migration(migration))
            .cloned()
            .collect()
    });
    let merged = migrations
        .into_iter()
        .map(|migration| api.memory.progress.merge(migration));
    Ok(ListMigrationsResponse {
        migrations: merged.collect(),
    })
}

/// Waits until the migration differs from what the client has seen, or has ended.
pub(crate) async fn watch(
    call: Call,
    request: WatchMigrationRequest,
) -> Result<WatchMigrationResponse, ApiError> {
    call.linearize().await?;
    let mut changed = call.api.consensus.changed();
    let mut changes = call.api.memory.progress.changes();
    let until = Instant::now() + wait_of(request.wait_ms);
    loop {
        changed.borrow_and_update();
        changes.borrow_and_update();
        let migration = known_migration(&call.api, &request.id)?;
        let seen = fingerprint(&migration);
        let finished = drover_state::is_ended(&migration) || Instant::now() >= until;
        if finished || seen != request.seen {
            let migration = Some(migration);
            return Ok(WatchMigrationResponse { migration, seen });
        }
        // Check again after any wake-up or timeout.
        let _ = timeout_at(until, async {
            tokio::select! {
                _ = changed.changed() => {}
                _ = changes.changed() => {}
            }
        })
        .await;
        call.check_still_leading()?;
    }
}

/// Aborts a migration in the user's name.
pub(crate) async fn cancel(call: Call, request: CancelMigrationRequest) -> Result<Migration, ApiError> {
    let known = call
        .api
        .consensus
        .read(|state| state.migration(&request.id).cloned());
    let phase = known
        .map(|migration| call.api.memory.progress.phase(&migration))
        .unwrap_or_default();
    let reason = Reason {
        code: Code::Cancelled.as_str().to_owned(),
        message: format!("cancelled by {}", call.caller.audit_name()),
        details: Vec::new(),
    };
    let abort = AbortMigrationRequest {
        host: String::new(),
        migration: request.id,
        reason: Some(reason),
        phase: phase.into(),
    };
    reach("controller.before_abort").await;
    let aborted = call.change(&request.request_id, Kind::AbortMigration(abort));
    aborted.await.map_err(|mut fault| {
        if fault.field == "migration" {
            "id".clone_into(&mut fault.field);
        }
        fault
    })
}
