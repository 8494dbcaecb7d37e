//! The leader's task that makes the calls and proposals of the [`Planner`].

use std::time::{Duration, Instant};

use drover_pki::host_dns;
use drover_proto::ceph::{CALL_TIMEOUT, FENCING_TIMEOUT};
use drover_proto::v1::command::Kind;
use drover_proto::v1::{CallCephRequest, CallCephResponse, CephAction};
use drover_proto::{ApiError, Code};
use drover_state::{State, Topic};
use futures_util::FutureExt;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::{sleep, timeout};
use tracing::{debug, info, warn};

use crate::api::calls::channels::agent_at;
use crate::api::guests::console::{AGENT_TIMEOUT, VmLocation, agent_answer};
use crate::api::{Api, Shared};
use crate::ceph::{AgentCall, Planner, printable};

/// The resolution of the planner's timers.
const PERIOD: Duration = Duration::from_secs(1);
/// Time for a call's way to the agent and back.
const TRANSIT_TIME: Duration = Duration::from_secs(2);
/// Backoff after refused commands, so that the task does not fill the log with refusals.
const REFUSED_BACKOFF: Duration = Duration::from_secs(1);

enum Finished {
    Call,
    Proposal,
}

impl Api {
    /// Looks after Ceph while leading, once the cluster uses one. Returns only when consensus has stopped.
    pub(crate) async fn run_ceph_task(self) {
        let api = &self.shared;
        api.consensus.first_ceph().await;
        let mut leadership = api.consensus.leadership();
        while leadership.wait_for(Option::is_some).await.is_ok() {
            // A late handler of the previous term may have used the planner.
            *api.memory.ceph.planner.lock() = Planner::default();
            tokio::select! {
                biased;
                alive = leadership.changed() => if alive.is_err() { return },
                () = lead(api) => {}
            }
            *api.memory.ceph.planner.lock() = Planner::default();
            api.memory.ceph.progressed.notify_waiters();
        }
    }
}

/// Calls the planner with the current state and time.
pub(super) fn with_planner<T>(api: &Shared, act: impl FnOnce(&mut Planner, &State, Instant) -> T) -> T {
    let mut planner = api.memory.ceph.planner.lock();
    api.consensus
        .read(|state| act(&mut planner, state, Instant::now()))
}

/// Calls run concurrently, so that a silent Ceph or agent delays nothing else.
async fn lead(api: &Shared) {
    let (mut work, mut is_proposing) = (FuturesUnordered::new(), false);
    loop {
        let change = api.consensus.next_change([Topic::Cluster, Topic::Drains]);
        let (commands, calls, is_idle) = with_planner(api, |planner, state, now| {
            let commands = if is_proposing {
                Vec::new()
            } else {
                planner.commands(state, now)
            };
            (commands, planner.begin_calls(state, now), planner.is_idle())
        });
        if !commands.is_empty() {
            is_proposing = true;
            work.push(propose_first(api, commands).boxed());
        }
        for call in calls {
            work.push(execute(api, call).boxed());
        }
        tokio::select! {
            biased;
            Some(finished) = work.next() => {
                is_proposing &= matches!(finished, Finished::Call);
                api.memory.ceph.progressed.notify_waiters();
            }
            () = api.memory.ceph.requested.notified() => {}
            () = change.wait() => {}
            () = sleep(PERIOD), if !is_idle => {}
        }
    }
}

/// Proposes the commands in turn until one is applied, so that a refused one blocks no other.
async fn propose_first(api: &Shared, commands: Vec<Kind>) -> Finished {
    for kind in commands {
        info!(task = "ceph", command = ?kind, "proposes");
        match api.consensus.propose_as_leader(kind).await {
            Err(fault) if fault.code == Code::NoLeader => break,
            Err(fault) if fault.code != Code::Changed => debug!(task = "ceph", %fault, "not applied"),
            _ => return Finished::Proposal,
        }
    }
    sleep(REFUSED_BACKOFF).await;
    Finished::Proposal
}

async fn execute(api: &Shared, call: AgentCall) -> Finished {
    let result = match call.request.action().is_change() {
        true => send_change(api, &call).await,
        false => call_agent(api, &call.host, call.request.clone()).await,
    };
    with_planner(api, |planner, state, now| {
        planner.on_answer(state, &call, result, now)
    });
    Finished::Call
}

/// The lead is confirmed after the agent has read its clock for the deadline. So a deposed leader's change expires soon
/// after the next leader's election.
async fn send_change(api: &Shared, call: &AgentCall) -> Result<CallCephResponse, ApiError> {
    let leads = api.consensus.linearize().await.is_ok();
    if !leads || !with_planner(api, |planner, state, now| planner.still_wants(state, call, now)) {
        return Err(ApiError::new(Code::Cancelled, "the change was not sent"));
    }
    let result = call_agent(api, &call.host, call.request.clone()).await;
    let (host, action) = (call.host.as_str(), call.request.action().as_str_name());
    match &result {
        Ok(_) => info!(host, action, request = ?call.request, "changed Ceph"),
        Err(fault) => warn!(host, action, request = ?call.request, %fault, "cannot change Ceph"),
    }
    result
}

/// Fails with `protocol_version` if the agent is too old.
pub(super) async fn call_agent(
    api: &Shared,
    host: &str,
    request: CallCephRequest,
) -> Result<CallCephResponse, ApiError> {
    let Some(location) = api
        .consensus
        .read(|state| state.host(host).map(VmLocation::of_host))
    else {
        return Err(ApiError::new(
            Code::CephUnavailable,
            "no reachable host can ask it",
        ));
    };
    let limit = match request.action() {
        CephAction::Locate => AGENT_TIMEOUT,
        CephAction::CheckFencing => FENCING_TIMEOUT,
        _ => CALL_TIMEOUT,
    };
    let mut agent = agent_at(api.channels.to(&host_dns(host), &location.agent_addr)?);
    let answer = timeout(limit + TRANSIT_TIME, agent.call_ceph(request)).await;
    agent_answer(&location, answer)
        .map(tonic::Response::into_inner)
        .map_err(|fault| ApiError::new(fault.code, printable(&fault.message)))
}
