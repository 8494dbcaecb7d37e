//! Handlers for maintenance runs and their schedule. They add what only the leader knows: the controllers' machines, whether
//! the run's client is still there, and the time zones.

use std::time::Instant;

use drover_proto::levels::Since;
use drover_proto::maintenance::{CLIENT_TIMEOUT, FEATURE_LEVEL};
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    Command, ListMaintenanceRequest, ListMaintenanceResponse, MaintenanceRun, MaintenanceSchedule,
    MaintenanceScheduleChange, SetMaintenanceScheduleRequest, StartMaintenance, StartMaintenanceRequest,
    WatchMaintenanceRequest,
};
use drover_proto::{ApiError, Code};
use drover_state::{State, Topic};
use tokio::time::timeout_at;

use crate::api::calls::on_leader::Call;
use crate::api::{Shared, wait_of};
use crate::calendar::{Calendar, time_zone};
use crate::leader::availability::controller_machines;

/// The feature level of a request, which may have no field that names one.
pub(crate) fn level<Request>(_: &Request) -> Option<Since> {
    Some(Since::new("maintenance by the cluster", FEATURE_LEVEL))
}

fn start_command(api: &Shared, state: &State, asked: StartMaintenanceRequest) -> Kind {
    let (controller_hosts, unpatched_controllers) =
        controller_machines(state, &api.consensus.status().members);
    let client = state.unfinished_maintenance().map(|run| run.client.clone());
    let is_gone =
        |client: &String| api.memory.maintenance_clients.silence(client, Instant::now()) >= CLIENT_TIMEOUT;
    Kind::StartMaintenance(StartMaintenance {
        asked: Some(asked),
        controller_hosts,
        unpatched_controllers,
        gone_client: client.filter(is_gone).unwrap_or_default(),
        scheduled_ms: 0,
    })
}

pub(crate) async fn start(
    call: Call,
    mut asked: StartMaintenanceRequest,
) -> Result<MaintenanceRun, ApiError> {
    let request_id = std::mem::take(&mut asked.request_id);
    call.linearize().await?;
    let (api, state) = (&call.api, call.api.consensus.read(State::clone));
    // A client that resumes its own run has been silent, which would pause the run again.
    if let Some(client) = asked.client.as_ref().filter(|_| !call.is_dry_run()) {
        note_client(api, &client.id);
    }
    call.change(&request_id, start_command(api, &state, asked)).await
}

/// Applies the start to a copy of the state.
pub(crate) async fn plan(call: Call, asked: StartMaintenanceRequest) -> Result<MaintenanceRun, ApiError> {
    call.linearize().await?;
    let (api, mut state) = (&call.api, call.api.consensus.read(State::clone));
    let command = Command {
        now_ms: state.stamp_at(api.consensus.now_ms(&state)),
        caller: call.caller.audit_name(),
        kind: Some(start_command(api, &state, asked)),
        ..Command::default()
    };
    let response = drover_state::into_result(drover_state::apply(&mut state, &command).0)?;
    Ok(*response.maintenance_run.unwrap_or_default())
}

pub(crate) fn list(api: &Shared, _: &ListMaintenanceRequest) -> Result<ListMaintenanceResponse, ApiError> {
    let (runs, schedule) = api.consensus.read(|state| {
        let runs = state.maintenance_runs().cloned().collect();
        (runs, state.maintenance_schedule().cloned())
    });
    let schedule = schedule.map(|schedule| with_next_run(api, schedule));
    Ok(ListMaintenanceResponse { runs, schedule })
}

fn with_next_run(api: &Shared, mut schedule: MaintenanceSchedule) -> MaintenanceSchedule {
    let now_ms = api.consensus.read(|state| api.consensus.now_ms(state));
    schedule.next_run_ms = Calendar::of_maintenance(&schedule).next_ms(now_ms).unwrap_or(0);
    schedule
}

/// Records a sign of life, if it comes from the client of the unfinished run.
fn note_client(api: &Shared, client: &str) {
    let is_current = |state: &State| {
        state
            .unfinished_maintenance()
            .is_some_and(|run| run.client == client)
    };
    if !client.is_empty() && api.consensus.read(is_current) {
        api.memory.maintenance_clients.note(client, Instant::now());
    }
}

/// Waits until the run differs from what the client has seen, or has ended.
pub(crate) async fn watch(call: Call, asked: WatchMaintenanceRequest) -> Result<MaintenanceRun, ApiError> {
    call.linearize().await?;
    note_client(&call.api, &asked.client);
    let (consensus, number) = (&call.api.consensus, asked.number);
    let until = tokio::time::Instant::now() + wait_of(asked.wait_ms);
    loop {
        let change = consensus.next_change([Topic::Maintenance]);
        let is_over = tokio::time::Instant::now() >= until;
        let is_news =
            |run: &&MaintenanceRun| is_over || !run.is_unfinished() || run.revision != asked.seen_revision;
        let news = consensus.read(|state| {
            let run = state
                .maintenance_runs()
                .rfind(|run| [0, run.number].contains(&number));
            run.map(|run| Some(run).filter(is_news).cloned())
        });
        match news {
            Some(Some(run)) => return Ok(run),
            Some(None) => drop(timeout_at(until, change.wait()).await),
            None => return Err(not_found(number)),
        }
        call.check_still_leading()?;
    }
}

fn not_found(number: u64) -> ApiError {
    let message = match number {
        0 => "there has been no maintenance run".to_owned(),
        number => format!("maintenance run {number} not found; `ctl maintenance list` shows the last runs"),
    };
    ApiError::new(Code::MaintenanceNotFound, message).field("number")
}

pub(crate) async fn set_schedule(
    call: Call,
    mut asked: SetMaintenanceScheduleRequest,
) -> Result<MaintenanceScheduleChange, ApiError> {
    let request_id = std::mem::take(&mut asked.request_id);
    if let Some(schedule) = &asked.schedule {
        time_zone("time_zone", &schedule.time_zone)?;
    }
    let mut change: MaintenanceScheduleChange = call
        .change(&request_id, Kind::SetMaintenanceSchedule(asked))
        .await?;
    change.schedule = change.schedule.map(|schedule| with_next_run(&call.api, schedule));
    Ok(change)
}
