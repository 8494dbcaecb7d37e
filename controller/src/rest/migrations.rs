//! Migrations and their dry runs.

use axum::Json;
use drover_proto::v1::controller_server::Controller;
use drover_proto::v1::{
    self, CancelMigrationRequest, ExplainPlacementRequest, GetMigrationRequest, HostFit,
    ListMigrationsRequest, MigrateVmRequest, Migration, MigrationOptions, PostcopyMigrationRequest,
};
use drover_views::{Compression, DryRunView, MigrationView};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::Rest;
use super::error::RestError;
use super::list::{ListQuery, Page, descending, list_query};
use super::request::{Answer, At, Call, Input, Nothing, Params, answer, message};

/// Hosts in one answer about all of them: a guest is watched for a second for each, one after the other.
const FORECASTS_MAX: u64 = 5;

pub(super) fn routes() -> OpenApiRouter<Rest> {
    OpenApiRouter::new()
        .routes(routes!(list_migrations, migrate_vm))
        .routes(routes!(get_migration))
        .routes(routes!(cancel_migration))
        .routes(routes!(continue_by_postcopy))
        .routes(routes!(forecast_migration))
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
        // Only the leader knows how far they are.
        allow_stale: false,
    };
    let migrations = message(call.api.list_migrations(call.with(request)))
        .await?
        .migrations;
    let key = |migration: &Migration| descending(number(&migration.id));
    Ok(Json(query.part().of(migrations, key, MigrationView::from)?))
}

/// The number in an id like `m12`.
fn number(id: &str) -> u64 {
    id.trim_start_matches(|letter: char| !letter.is_ascii_digit())
        .parse()
        .unwrap_or_default()
}

/// A new migration.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, default)]
#[schema(example = json!({"vm": "web", "to": "host2"}))]
struct NewMigration {
    /// Name of the VM to migrate.
    #[schema(required = true)]
    vm: String,
    /// Name of the target host. Default: chosen by placement.
    to: Option<String>,
    /// Upgrade the VM to the VMM installed on its own host, instead of migrating it to another host.
    upgrade: bool,
    /// Limit of the blackout, in milliseconds. Default: the cluster's setting `max_downtime_ms`.
    max_downtime_ms: Option<u32>,
    /// Duration after which the migration is aborted, or switches to post-copy if that is allowed, in milliseconds.
    /// Default: no limit.
    deadline_ms: Option<u64>,
    /// Bandwidth limit, in MiB per second. Default: no limit.
    bandwidth_mib_s: Option<u64>,
    /// Number of TCP streams for pages, at most 16. Default: chosen by the source.
    streams: Option<u32>,
    /// Send pages unencrypted. Requires the cluster's setting `allow_plaintext`.
    plaintext: bool,
    /// Compression of the pages.
    compression: Compression,
    /// Maximum throttle if the migration does not converge, in percent of each vCPU's time; at most 99. Default: no
    /// throttle.
    max_throttle_percent: Option<u32>,
    /// If the migration does not converge, run the VM on the target before all of its pages have arrived. The VM fails
    /// if either host or the network fails during post-copy.
    allow_postcopy: bool,
}

impl NewMigration {
    fn options(&self) -> MigrationOptions {
        MigrationOptions {
            max_downtime_ms: self.max_downtime_ms.unwrap_or_default(),
            deadline_ms: self.deadline_ms.unwrap_or_default(),
            bandwidth_mib_s: self.bandwidth_mib_s.unwrap_or_default(),
            streams: self.streams.unwrap_or_default(),
            plaintext: self.plaintext,
            compression: v1::Compression::from(self.compression).into(),
            max_throttle_percent: self.max_throttle_percent.unwrap_or_default(),
            allow_postcopy: self.allow_postcopy,
            ..MigrationOptions::default()
        }
    }
}

/// Migrate a running VM to another host
///
/// The request returns immediately; `GET /migrations/{id}` shows the progress.
#[utoipa::path(post, path = "/migrations", request_body = NewMigration, responses((status = 200, body = MigrationView)))]
async fn migrate_vm(call: Call, Input(new): Input<NewMigration>) -> Answer<MigrationView> {
    let request = MigrateVmRequest {
        request_id: call.id(),
        options: Some(new.options()),
        vm: new.vm,
        to: new.to.unwrap_or_default(),
        upgrade: new.upgrade,
    };
    answer(call.api.migrate_vm(call.with(request))).await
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

/// Cancel a migration; the VM stays on the source host
#[utoipa::path(post, path = "/migrations/{id}/cancel", responses((status = 200, body = MigrationView)))]
async fn cancel_migration(call: Call, At(id): At<String>, _: Input<Nothing>) -> Answer<MigrationView> {
    let request_id = call.id();
    answer(
        call.api
            .cancel_migration(call.with(CancelMigrationRequest { request_id, id })),
    )
    .await
}

/// Switch a migration that was started with `allow_postcopy` to post-copy now
#[utoipa::path(post, path = "/migrations/{id}/postcopy", responses((status = 200, body = MigrationView)))]
async fn continue_by_postcopy(call: Call, At(id): At<String>, _: Input<Nothing>) -> Answer<MigrationView> {
    let request_id = call.id();
    answer(
        call.api
            .postcopy_migration(call.with(PostcopyMigrationRequest { request_id, id })),
    )
    .await
}

list_query! { ForecastQuery of "forecasts" {
    /// Name of the target host. If given, the answer is a single dry run instead of a page.
    to: Option<String>,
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
/// The VM is not migrated; its memory writes are measured for a second per host. Without `to`, the answer has a dry run
/// for each other host, at most five in a page.
#[utoipa::path(get, path = "/vms/{vm}/forecast", params(ForecastQuery), responses((status = 200, body = Forecasts)))]
async fn forecast_migration(
    call: Call,
    At(vm): At<String>,
    Params(query): Params<ForecastQuery>,
) -> Answer<Forecasts> {
    if let Some(to) = query.to {
        return Ok(Json(Forecasts::One(Box::new(forecast(&call, &vm, to).await?))));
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
        items.push(forecast(&call, &vm, host).await?);
    }
    Ok(Json(Forecasts::Each(Page {
        items,
        next_page: hosts.next_page,
    })))
}

async fn forecast(call: &Call, vm: &str, to: String) -> Result<DryRunView, RestError> {
    let request = MigrateVmRequest {
        vm: vm.to_owned(),
        to,
        ..MigrateVmRequest::default()
    };
    Ok(message(call.api.forecast_migration(call.with(request)))
        .await?
        .into())
}
