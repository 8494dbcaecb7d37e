//! Routes for maintenance runs and their schedule.

use drover_proto::rpc;
use drover_proto::v1::controller_server::Controller;
use drover_proto::v1::{
    AbortMaintenanceRequest, ListMaintenanceRequest, MaintenanceRun, MaintenanceSchedule,
    PauseMaintenanceRequest, ResumeMaintenanceRequest, SetMaintenanceScheduleRequest,
    StartMaintenanceRequest, WatchMaintenanceRequest,
};
use drover_views::requests::{MaintenanceOptions, MaintenanceResumption, NewMaintenanceSchedule};
use drover_views::{MaintenanceRunView, ScheduledMaintenanceView};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::Rest;
use super::list::{ListQuery, Page, descending, list_query};
use super::request::{Answer, At, Call, Input, Nothing, Params, answer, message};

pub(super) fn routes() -> OpenApiRouter<Rest> {
    OpenApiRouter::new()
        .routes(routes!(list_maintenance_runs, start_maintenance))
        .routes(routes!(get_maintenance_run))
        .routes(routes!(pause_maintenance))
        .routes(routes!(resume_maintenance))
        .routes(routes!(abort_maintenance))
        .routes(routes!(
            get_maintenance_schedule,
            set_maintenance_schedule,
            delete_maintenance_schedule
        ))
}

list_query! { RunsQuery of "maintenance-runs" {} }

/// List the last maintenance runs, newest first
///
/// Only the newest one can be running or paused.
#[utoipa::path(get, path = "/maintenance/runs", params(RunsQuery), responses((status = 200, body = Page<MaintenanceRunView>)))]
async fn list_maintenance_runs(
    call: Call,
    Params(query): Params<RunsQuery>,
) -> Answer<Page<MaintenanceRunView>> {
    let request = ListMaintenanceRequest {
        allow_stale: query.allow_stale(),
    };
    let mut runs = message(call.api.list_maintenance(call.with(request))).await?.runs;
    runs.reverse();
    query
        .part()
        .answer(runs, |run: &MaintenanceRun| descending(run.number))
}

/// Start a maintenance run that updates the hosts
///
/// Each host that needs it is drained, installs its distribution's updates, and reboots if that is needed. The run continues
/// without the caller. There is one run at a time.
#[utoipa::path(post, path = "/maintenance/runs", request_body = Option<MaintenanceOptions>, responses((status = 200, body = MaintenanceRunView)))]
async fn start_maintenance(
    call: Call,
    Input(options): Input<MaintenanceOptions>,
) -> Answer<MaintenanceRunView> {
    let request = StartMaintenanceRequest {
        options: Some(options.into()),
        ..StartMaintenanceRequest::default()
    };
    answer(
        call.api
            .start_maintenance(call.change::<rpc::StartMaintenance>(request)),
    )
    .await
}

/// Get a maintenance run
#[utoipa::path(get, path = "/maintenance/runs/{run}", responses((status = 200, body = MaintenanceRunView)))]
async fn get_maintenance_run(call: Call, At(number): At<u64>) -> Answer<MaintenanceRunView> {
    let request = WatchMaintenanceRequest {
        number,
        ..WatchMaintenanceRequest::default()
    };
    answer(call.api.watch_maintenance(call.with(request))).await
}

/// Pause the maintenance run
///
/// No further drain, installation or reboot begins. Steps that have begun continue.
#[utoipa::path(post, path = "/maintenance/pause", responses((status = 200, body = MaintenanceRunView)))]
async fn pause_maintenance(call: Call, _: Input<Nothing>) -> Answer<MaintenanceRunView> {
    let request = call.change::<rpc::PauseMaintenance>(PauseMaintenanceRequest::default());
    answer(call.api.pause_maintenance(request)).await
}

/// Resume the paused maintenance run
///
/// Its failed steps are repeated.
#[utoipa::path(post, path = "/maintenance/resume", request_body = Option<MaintenanceResumption>, responses((status = 200, body = MaintenanceRunView)))]
async fn resume_maintenance(
    call: Call,
    Input(how): Input<MaintenanceResumption>,
) -> Answer<MaintenanceRunView> {
    let request = ResumeMaintenanceRequest {
        request_id: call.id(),
        skip: how.skip.unwrap_or_default(),
    };
    answer(call.api.resume_maintenance(call.with(request))).await
}

/// Abort the maintenance run
///
/// A host that the run has drained stays cordoned. An installation that has begun continues.
#[utoipa::path(post, path = "/maintenance/abort", responses((status = 200, body = MaintenanceRunView)))]
async fn abort_maintenance(call: Call, _: Input<Nothing>) -> Answer<MaintenanceRunView> {
    let request_id = call.id();
    answer(
        call.api
            .abort_maintenance(call.with(AbortMaintenanceRequest { request_id })),
    )
    .await
}

/// Get the schedule of maintenance runs
#[utoipa::path(get, path = "/maintenance/schedule", responses((status = 200, body = ScheduledMaintenanceView)))]
async fn get_maintenance_schedule(call: Call) -> Answer<ScheduledMaintenanceView> {
    let all = message(
        call.api
            .list_maintenance(call.with(ListMaintenanceRequest::default())),
    )
    .await?;
    Ok(axum::Json(all.schedule.into()))
}

/// Set the schedule of maintenance runs
///
/// A scheduled run skips the hosts that somebody has cordoned, and drains no host after its window.
#[utoipa::path(post, path = "/maintenance/schedule", request_body = NewMaintenanceSchedule, responses((status = 200, body = ScheduledMaintenanceView)))]
async fn set_maintenance_schedule(
    call: Call,
    Input(schedule): Input<NewMaintenanceSchedule>,
) -> Answer<ScheduledMaintenanceView> {
    change_schedule(call, Some(schedule.into())).await
}

/// Remove the schedule of maintenance runs
///
/// A run that has started continues.
#[utoipa::path(delete, path = "/maintenance/schedule", responses((status = 200, body = ScheduledMaintenanceView)))]
async fn delete_maintenance_schedule(call: Call, _: Input<Nothing>) -> Answer<ScheduledMaintenanceView> {
    change_schedule(call, None).await
}

async fn change_schedule(
    call: Call,
    schedule: Option<MaintenanceSchedule>,
) -> Answer<ScheduledMaintenanceView> {
    let request = SetMaintenanceScheduleRequest {
        request_id: call.id(),
        schedule,
    };
    let change = message(call.api.set_maintenance_schedule(call.with(request))).await?;
    Ok(axum::Json(change.schedule.into()))
}
