//! The progress of a single migration or snapshot.

use axum::Json;
use drover_proto::v1::controller_server::Controller;
use drover_proto::v1::{GetSnapshotRequest, WatchMigrationRequest};
use drover_views::{MigrationView, SnapshotView};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::Rest;
use super::request::{Answer, At, Call, Params, answer, message, number};

/// How long a watch waits for a change.
const WAIT_MS: u32 = 20_000;

pub(super) fn migration_routes() -> OpenApiRouter<Rest> {
    OpenApiRouter::new().routes(routes!(watch_migration))
}

pub(super) fn snapshot_routes() -> OpenApiRouter<Rest> {
    OpenApiRouter::new().routes(routes!(get_snapshot))
}

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct WatchQuery {
    /// Value of `seen` from the previous answer. If absent, the request returns immediately.
    #[serde(default, deserialize_with = "number")]
    #[param(value_type = Option<String>)]
    seen: Option<u64>,
}

/// A migration, with the value to wait for its next change.
#[derive(Debug, Serialize, ToSchema)]
struct WatchedMigration {
    /// The migration with its progress or receipt.
    migration: MigrationView,
    /// Fingerprint of `migration`, to pass as `seen` in the next request. It is valid at every controller.
    seen: String,
}

/// Wait until a migration changes
///
/// The request returns when the migration differs from `seen` or has ended, and after 20 seconds at the latest.
#[utoipa::path(get, path = "/migrations/{id}/watch", params(WatchQuery), responses((status = 200, body = WatchedMigration)))]
async fn watch_migration(
    call: Call,
    At(id): At<String>,
    Params(query): Params<WatchQuery>,
) -> Answer<WatchedMigration> {
    let request = WatchMigrationRequest {
        id,
        seen: query.seen.unwrap_or_default(),
        wait_ms: WAIT_MS,
    };
    let watched = message(call.api.watch_migration(call.with(request))).await?;
    Ok(Json(WatchedMigration {
        migration: watched.migration.unwrap_or_default().into(),
        // As a string, because JavaScript rounds numbers of 64 bits.
        seen: watched.seen.to_string(),
    }))
}

/// Show a snapshot with its progress
#[utoipa::path(get, path = "/vms/{vm}/snapshots/{snapshot}", responses((status = 200, body = SnapshotView)))]
async fn get_snapshot(call: Call, At((vm, name)): At<(String, String)>) -> Answer<SnapshotView> {
    let request = GetSnapshotRequest {
        vm,
        name,
        allow_stale: false,
    };
    answer(call.api.get_snapshot(call.with(request))).await
}
