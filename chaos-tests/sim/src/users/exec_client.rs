//! Clients of maintenance runs, which behave like `ctl maintenance run --exec`. All clients of a seed have the same command.

use std::collections::BTreeSet;
use std::sync::{LazyLock, Mutex};
use std::time::Duration;

use drover_proto::Code;
use drover_proto::maintenance::CLIENT_INTERVAL;
use drover_proto::v1::{self, MaintenanceOptions, MaintenanceRun, MaintenanceState, MaintenanceStep};
use prost::Message;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{sleep, timeout};

use super::client::{self, Request};
use super::new_request_id;
use super::steps::ask;
use crate::cluster::cluster;
use crate::kernel::{lock, random};
use crate::timeline::note;

const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// Number of attempts to report a result, after which the client gives up.
const REPORTS_MAX: u32 = 5;

/// Whether the command reboots its host.
pub(super) static REBOOTS: LazyLock<bool> = LazyLock::new(|| random::chance(50));
static CLIENTS: Mutex<Vec<JoinHandle<()>>> = Mutex::new(Vec::new());

/// Starts a client, which starts a run or takes the unfinished one over.
pub(super) fn start(options: MaintenanceOptions, anew: bool) {
    lock(&CLIENTS).push(tokio::spawn(serve(options, anew)));
}

/// Whether any client is there.
pub(super) fn any_runs() -> bool {
    lock(&CLIENTS).iter().any(|client| !client.is_finished())
}

/// Ends all clients without a word to the cluster. Their commands continue on the hosts.
pub fn kill_clients() {
    lock(&CLIENTS).drain(..).for_each(|client| client.abort());
}

async fn attach(id: &str, options: &MaintenanceOptions, anew: bool) -> bool {
    let request = |request_id| v1::StartMaintenanceRequest {
        request_id,
        options: Some(options.clone()),
        client: Some(v1::MaintenanceClient {
            id: id.to_owned(),
            command_digest: "update".to_owned(),
        }),
        anew,
    };
    ask("StartMaintenance", request).await
}

async fn watch(id: &str, seen_revision: u64) -> Option<MaintenanceRun> {
    let request = Request::new(v1::WatchMaintenanceRequest {
        number: 0,
        seen_revision,
        wait_ms: 1_000,
        client: id.to_owned(),
    });
    let answer = timeout(CLIENT_INTERVAL, client::call("WatchMaintenance", &request, 1)).await;
    MaintenanceRun::decode(answer.ok()?.ok()?).ok()
}

async fn serve(options: MaintenanceOptions, anew: bool) {
    let id = new_request_id();
    if !attach(&id, &options, anew).await {
        return;
    }
    let (mut revision, mut begun, mut commands) = (0, BTreeSet::new(), JoinSet::new());
    while commands
        .try_join_next()
        .is_none_or(|is_reported| is_reported.unwrap_or(false))
    {
        let Some(run) = watch(&id, revision).await else {
            if cluster().look(|state| Some(state.maintenance_runs().next().is_none())) == Some(true) {
                return;
            }
            sleep(RETRY_INTERVAL).await;
            continue;
        };
        revision = run.revision;
        if run.client != id {
            commands.join_all().await;
            return;
        }
        if run.state() == MaintenanceState::Paused {
            let is_lost = run
                .reason
                .is_some_and(|why| why.code == Code::ClientLost.as_str());
            if is_lost && attach(&id, &options, false).await {
                continue;
            }
            break;
        }
        for entry in run
            .hosts
            .into_iter()
            .filter(|entry| entry.step() == MaintenanceStep::Updating)
        {
            if let Some(order) = entry.order.filter(|order| begun.insert(order.id.clone())) {
                commands.spawn(carry_out(entry.host, order.id));
            }
        }
    }
    commands.join_all().await;
    let leave = |request_id| v1::PauseMaintenanceRequest {
        request_id,
        client: id.clone(),
    };
    ask("PauseMaintenance", leave).await;
}

/// Runs the command for a host. Returns whether the cluster has got the result.
async fn carry_out(host: String, order: String) -> bool {
    let service = cluster()
        .server(&host)
        .and_then(|server| lock(&server.host).update_service());
    let outcome = match service {
        Some(service) => service.run_command(order.clone(), *REBOOTS).await,
        None => Err("no route to the host".to_owned()),
    };
    note!("client: the command for {host} ends: {outcome:?}");
    let report = |request_id| v1::ReportMaintenanceCommandRequest {
        request_id,
        host: host.clone(),
        result: Some(v1::UpdateResult {
            order: order.clone(),
            failed: outcome.is_err(),
            output: outcome.clone().err().unwrap_or_default(),
        }),
        failure: "exit status: 1".to_owned(),
    };
    for _ in 0..REPORTS_MAX {
        if ask("ReportMaintenanceCommand", report).await {
            return true;
        }
        sleep(RETRY_INTERVAL).await;
    }
    false
}
