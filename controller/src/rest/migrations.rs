//! Routes for migrations and migration dry runs.

use axum::Json;
use drover_proto::rpc;
use drover_proto::v1::controller_server::Controller;
use drover_proto::v1::{
    CancelMigrationRequest, ExplainPlacementRequest, GetMigrationRequest, HostFit, ListMigrationsRequest,
    MigrateVmRequest, Migration, MoveVmRequest, PostcopyMigrationRequest, WatchMigrationRequest,
};
use drover_views::requests::MigrationRequest;
use drover_views::{Compression, DryRunView, MigrationView, OperationView};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::Rest;
use super::error::RestError;
use super::list::{ListQuery, Page, descending, list_query, number_in};
use super::request::{Answer, At, Call, Input, Nothing, Params, answer, message};

/// Maximum number of target hosts per page of forecasts. They are measured sequentially, for one second each.
const FORECASTS_MAX: u64 = 5;
/// How long a watch waits for a change.
const WAIT_MS: u32 = 20_000;

pub(super) fn routes() -> OpenApiRouter<Rest> {
    OpenApiRouter::new()
        .routes(routes!(list_migrations, migrate_vm))
        .routes(routes!(get_migration))
        .routes(routes!(watch_migration))
        .routes(routes!(cancel_migration))
        .routes(routes!(continue_by_postcopy))
        .routes(routes!(forecast_migration))
        .routes(routes!(move_vm))
}

list_query! { MigrationQuery of "migrations" {
    /// List only the migrations of this VM.
    vm: Option<String>,
} }

/// List the migrations, newest first
#[utoipa::path(get, path = "/migrations", params(MigrationQuery), responses((status = 200, body = Page<MigrationView>)))]
async fn list_migrations(call: Call, Params(query): Params<MigrationQuery>) -> Answer<Page<MigrationView>> {
    let request = ListMigrationsRequest {
        vm: query.vm.clone().unwrap_or_default(),
        // Only the leader knows the progress of migrations.
        allow_stale: false,
    };
    let migrations = message(call.api.list_migrations(call.with(request)))
        .await?
        .migrations;
    let key = |migration: &Migration| descending(number_in(&migration.id));
    query.part().answer(migrations, key)
}

/// Migrate a running VM to another host
///
/// The request returns immediately; `GET /migrations/{id}` shows the progress.
#[utoipa::path(post, path = "/migrations", request_body = MigrationRequest, responses((status = 200, body = MigrationView)))]
async fn migrate_vm(call: Call, Input(new): Input<MigrationRequest>) -> Answer<MigrationView> {
    let request = call.change::<rpc::MigrateVm>(new.into());
    answer(call.api.migrate_vm(request)).await
}

/// The destination of a stopped VM.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, default)]
#[schema(example = json!({"to": "host2"}))]
struct VmDestination {
    /// Name of the target host. If absent, placement chooses one.
    to: Option<String>,
    /// Name of the pool into which the volumes move. If absent, only volumes that the target cannot reach move.
    pool: Option<String>,
}

/// Move a stopped VM's volumes to another host
///
/// The request returns immediately; `GET /operations/{id}` shows the progress.
#[utoipa::path(post, path = "/vms/{vm}/move", request_body = VmDestination, responses((status = 200, body = OperationView)))]
async fn move_vm(call: Call, At(vm): At<String>, Input(to): Input<VmDestination>) -> Answer<OperationView> {
    let request = MoveVmRequest {
        request_id: call.id(),
        vm,
        to: to.to.unwrap_or_default(),
        pool: to.pool.unwrap_or_default(),
    };
    answer(call.api.move_vm(call.with(request))).await
}

/// Show a migration with its progress or receipt
#[utoipa::path(get, path = "/migrations/{id}", responses((status = 200, body = MigrationView)))]
async fn get_migration(call: Call, At(id): At<String>) -> Answer<MigrationView> {
    let request = GetMigrationRequest {
        id,
        allow_stale: false,
    };
    answer(call.api.get_migration(call.with(request))).await
}

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct WatchQuery {
    /// Value of `seen` from the previous response. If absent, the request returns immediately.
    #[serde(default, deserialize_with = "super::request::number")]
    #[param(value_type = Option<String>)]
    seen: Option<u64>,
}

/// A migration, with a fingerprint to use when waiting for its next change.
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
        // Send the fingerprint as a string, because JavaScript rounds 64-bit integers.
        seen: watched.seen.to_string(),
    }))
}

/// Cancel a migration; the VM stays on the source host
#[utoipa::path(post, path = "/migrations/{id}/cancel", responses((status = 200, body = MigrationView)))]
async fn cancel_migration(call: Call, At(id): At<String>, _: Input<Nothing>) -> Answer<MigrationView> {
    let request_id = call.id();
    let request = CancelMigrationRequest { request_id, id };
    answer(call.api.cancel_migration(call.with(request))).await
}

/// Switch a migration that allows post-copy to post-copy now
#[utoipa::path(post, path = "/migrations/{id}/postcopy", responses((status = 200, body = MigrationView)))]
async fn continue_by_postcopy(call: Call, At(id): At<String>, _: Input<Nothing>) -> Answer<MigrationView> {
    let request_id = call.id();
    let request = PostcopyMigrationRequest { request_id, id };
    answer(call.api.postcopy_migration(call.with(request))).await
}

list_query! { ForecastQuery of "forecasts" {
    /// Name of the target host. If given, the response is a single dry run instead of a page.
    to: Option<String>,
    /// Name of the pool into which the volumes would move.
    pool: Option<String>,
    /// Limit of the blackout, in milliseconds. Default: the migration policy.
    max_downtime_ms: Option<u32>,
    /// Deadline of the migration, in milliseconds. Default: no limit.
    deadline_ms: Option<u64>,
    /// Bandwidth limit, in MiB per second; 0 means no limit. Default: the migration policy.
    bandwidth_mib_s: Option<u64>,
    /// Number of TCP streams for pages. Default: chosen by the source.
    streams: Option<u32>,
    /// Whether pages would be sent unencrypted. Default: false.
    plaintext: Option<bool>,
    /// Compression of the pages.
    compression: Option<Compression>,
    /// Maximum throttle, in percent of each vCPU's time; 0 forbids throttling. Default: the migration policy.
    max_throttle_percent: Option<u32>,
    /// Whether the migration may switch to post-copy. Default: the migration policy.
    allow_postcopy: Option<bool>,
} }

/// A single dry run if the request names a target host; otherwise a page with one for each other host.
#[derive(Debug, Serialize, ToSchema)]
#[serde(untagged)]
enum Forecasts {
    One(Box<DryRunView>),
    Each(Page<DryRunView>),
}

/// Check whether a VM can migrate, and estimate duration and blackout
///
/// The VM is not migrated; its memory writes are measured for a second per host. Without `to`, the response has a dry run
/// for each other host, at most five in a page. The options are those of `POST /migrations`.
#[utoipa::path(get, path = "/vms/{vm}/forecast", params(ForecastQuery), responses((status = 200, body = Forecasts)))]
async fn forecast_migration(
    call: Call,
    At(vm): At<String>,
    Params(query): Params<ForecastQuery>,
) -> Answer<Forecasts> {
    if let Some(to) = query.to.clone() {
        return Ok(Json(Forecasts::One(Box::new(
            forecast(&call, &vm, to, &query).await?,
        ))));
    }
    let request = ExplainPlacementRequest { vm: vm.clone() };
    let placement = message(call.api.explain_placement(call.with(request))).await?;
    let mut part = query.part();
    part.limit = Some(part.limit.map_or(FORECASTS_MAX, |limit| limit.min(FORECASTS_MAX)));
    let others = placement
        .hosts
        .into_iter()
        .filter(|fit| fit.host != placement.host);
    let name = |fit: &HostFit| fit.host.clone();
    let hosts = part.of(others.collect(), name, |fit| fit.host)?;
    let mut items = Vec::new();
    for host in hosts.items {
        items.push(forecast(&call, &vm, host, &query).await?);
    }
    Ok(Json(Forecasts::Each(Page {
        items,
        next_page: hosts.next_page,
    })))
}

async fn forecast(call: &Call, vm: &str, to: String, query: &ForecastQuery) -> Result<DryRunView, RestError> {
    let request = MigrateVmRequest::from(MigrationRequest {
        vm: vm.to_owned(),
        to: Some(to),
        pool: query.pool.clone(),
        upgrade: false,
        max_downtime_ms: query.max_downtime_ms,
        deadline_ms: query.deadline_ms,
        bandwidth_mib_s: query.bandwidth_mib_s,
        streams: query.streams,
        plaintext: query.plaintext.unwrap_or_default(),
        compression: query.compression.unwrap_or_default(),
        max_throttle_percent: query.max_throttle_percent,
        allow_postcopy: query.allow_postcopy,
        balancing: false,
    });
    Ok(message(call.api.forecast_migration(call.with(request)))
        .await?
        .into())
}
