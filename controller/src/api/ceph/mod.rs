//! Handlers for Ceph on the hosts, and the leader's task. `crate::ceph` makes the decisions.
//!
//! Handlers get their observations from the task, so any number of callers causes one call to Ceph at a time.

mod task;

use std::time::{Duration, Instant};

use drover_proto::levels::Since;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    CallCephRequest, CephAction, CephCluster, CephDaemon, CephStatus, CheckCephFencingRequest,
    GetCephRequest, Host, HostCheck, HostChecks, JoinCephRequest, JoinCephResponse, Reason,
    RemoveCephDiskRequest, RemoveHostRequest,
};
use drover_proto::{ApiError, Code, FENCING_CHECK};
use drover_state::State;
use drover_state::levels::CEPH_ON_HOSTS;
use tokio::time::timeout;

use self::task::{call_agent, with_planner};
use crate::api::calls::dry_run::no_dry_run;
use crate::api::calls::on_leader::Call;
use crate::api::calls::requests::Changed;
use crate::api::calls::shown::not_found;
use crate::api::storage::trash;
use crate::ceph::{Planner, Reading, destroy_question, printable, removal_checks};

/// The feature level of `GetCeph`, whose request has no field to declare it.
pub(super) const STATUS_LEVEL: Since = Since::new("ceph", CEPH_ON_HOSTS);
/// How long a read waits for Ceph. After 5 s, `ctl` repeats a call at another controller.
pub(super) const READ_WAIT: Duration = Duration::from_secs(4);
/// How long a removal waits for Ceph. It covers one lost agent and a manager that hangs.
pub(super) const REMOVAL_WAIT: Duration = Duration::from_secs(15);
/// The removal of a disk may also measure the trash.
pub(super) const DISK_REMOVAL_WAIT: Duration = REMOVAL_WAIT.saturating_add(trash::MEASUREMENT_WAIT);
/// Maximum age of an observation that serves a status without a new call.
const STATUS_AGE_MAX: Duration = Duration::from_secs(2);

/// Calls `poll` after each step of the task, until it returns a value. `None` after `limit`.
async fn wait_for<T>(
    call: &Call,
    limit: Duration,
    poll: impl Fn(&mut Planner, &State, Instant) -> Option<T>,
) -> Result<Option<T>, ApiError> {
    let (memory, began) = (&call.api.memory.ceph, Instant::now());
    loop {
        let progressed = memory.progressed.notified();
        call.check_still_leading()?;
        if let Some(found) = with_planner(&call.api, &poll) {
            return Ok(Some(found));
        }
        memory.requested.notify_one();
        if timeout(limit.saturating_sub(began.elapsed()), progressed)
            .await
            .is_err()
        {
            return Ok(None);
        }
    }
}

pub(super) async fn status(call: Call, _: GetCephRequest) -> Result<CephStatus, ApiError> {
    call.linearize().await?;
    let began = Instant::now();
    let since = began.checked_sub(STATUS_AGE_MAX).unwrap_or(began);
    wait_for(&call, READ_WAIT, |planner, state, now| {
        planner.poll_status(state, since, now).then_some(())
    })
    .await?;
    Ok(with_planner(&call.api, |planner, state, now| {
        // A call to a Ceph that has just stopped fails only after the wait, and the answer before it may say that all is well.
        planner.status(
            state,
            now,
            call.api.consensus.now_ms(state),
            now.saturating_duration_since(since),
        )
    }))
}

/// Why a drain of `host` would wait for Ceph.
pub(super) async fn drain_obstacle(call: &Call, host: &str) -> Result<Option<Reason>, ApiError> {
    if !call.api.consensus.read(|state| state.is_gated_by_ceph(host)) {
        return Ok(None);
    }
    let since = Instant::now();
    let answer = wait_for(call, READ_WAIT, |planner, state, _| {
        planner.poll_drain(state, host, since)
    })
    .await?;
    let answer = answer.unwrap_or_else(|| Err(timed_out(Code::CephUnsafe, READ_WAIT)));
    Ok(answer.err().map(Reason::from))
}

fn timed_out(code: Code, limit: Duration) -> ApiError {
    ApiError::new(code, format!("Ceph does not answer within {} s", limit.as_secs()))
}

pub(super) async fn join(call: Call, mut request: JoinCephRequest) -> Result<JoinCephResponse, ApiError> {
    let request_id = std::mem::take(&mut request.request_id);
    call.propose(&request_id, Kind::JoinCeph(request)).await?;
    Ok(call.api.consensus.read(|state| JoinCephResponse {
        identity: state.ceph().identity.clone(),
        cluster: state.ceph().managed().cloned(),
        side_effects: Vec::new(),
    }))
}

/// A new observation, which also tells whether `osds` are safe to destroy.
async fn read_for_removal(
    call: &Call,
    record: &CephCluster,
    osds: &[&CephDaemon],
) -> Result<Reading, ApiError> {
    let (question, since) = (destroy_question(osds), Instant::now());
    let read = wait_for(call, REMOVAL_WAIT, |planner, state, _| {
        Some(
            planner
                .poll_reading(state, record, question.clone(), since)?
                .cloned(),
        )
    });
    read.await?
        .unwrap_or_else(|| Err(timed_out(Code::CephUnavailable, REMOVAL_WAIT)))
}

async fn check_disk(
    call: &Call,
    record: &CephCluster,
    osd: &CephDaemon,
    request: &RemoveCephDiskRequest,
) -> Result<(), ApiError> {
    let reading = read_for_removal(call, record, &[osd]).await?;
    let lacks_room = !request.lost && removal_checks::is_too_full(record, &reading, osd);
    let trash = trash::measure(call, if lacks_room { &record.pools } else { &[] }).await;
    let effect = removal_checks::check_disk(record, &reading, osd, request, trash)?;
    call.add_side_effects(effect.as_slice());
    Ok(())
}

/// Proposes a removal unless `checked` has refused it. `if_silent` is the remedy for a Ceph that does not answer.
async fn propose_checked<T: Changed>(
    call: &Call,
    request_id: &str,
    kind: Kind,
    checked: Result<(), ApiError>,
    if_silent: &str,
) -> Result<T, ApiError> {
    let Err(mut fault) = checked else {
        return call.change(request_id, kind).await;
    };
    if fault.code == Code::CephUnavailable {
        fault.message = format!("{}; {if_silent}", fault.message);
    }
    // An earlier attempt of this request may have been applied, even during the check.
    call.first_answer(request_id, kind).unwrap_or(Err(fault))
}

pub(super) async fn remove_disk(
    call: Call,
    mut request: RemoveCephDiskRequest,
) -> Result<CephDaemon, ApiError> {
    let request_id = std::mem::take(&mut request.request_id);
    call.linearize().await?;
    let found = call.api.consensus.read(|state| {
        let osd = state.ceph_disk(&request.host, &request.disk).cloned();
        osd.map(|osd| (osd, state.ceph().managed().cloned().unwrap_or_default()))
    });
    let checked = match found {
        Ok((osd, record)) if removal_checks::needs_check(&record, &osd, &request) => {
            check_disk(&call, &record, &osd, &request).await
        }
        other => other.map(drop),
    };
    let (kind, if_silent) = (
        Kind::RemoveCephDisk(request),
        "see `ctl ceph status`, and try again",
    );
    propose_checked(&call, &request_id, kind, checked, if_silent).await
}

pub(super) async fn remove_host(call: Call, mut request: RemoveHostRequest) -> Result<Host, ApiError> {
    let request_id = std::mem::take(&mut request.request_id);
    let host = request.name.as_str();
    let gating = call.api.consensus.read(|state| {
        let record = state.ceph().managed().filter(|record| record.gates(host))?;
        let is_repeated = state.host(host).is_none()
            && record
                .daemons
                .iter()
                .all(|daemon| daemon.host != host || daemon.is_leaving());
        (!(is_repeated || request.keep_record || request.ignore_ceph)).then(|| record.clone())
    });
    let mut checked = Ok(());
    if let Some(record) = &gating {
        if call.is_dry_run() {
            return Err(no_dry_run(
                "the removal of a host with Ceph daemons, which must ask Ceph,",
            ));
        }
        let osds = removal_checks::osds_lost_with(record, host);
        let reading = read_for_removal(&call, record, &osds).await;
        checked = reading.and_then(|reading| removal_checks::check_host(record, &reading, host));
    }
    let if_silent = "see `ctl ceph status`, or remove the host regardless with --ignore-ceph";
    propose_checked(&call, &request_id, Kind::RemoveHost(request), checked, if_silent).await
}

pub(super) async fn check_fencing(
    call: Call,
    request: CheckCephFencingRequest,
) -> Result<HostChecks, ApiError> {
    let CheckCephFencingRequest { pool, host } = request;
    call.linearize().await?;
    let consensus = &call.api.consensus;
    if !consensus.read(State::ceph_pool_names).contains(&pool) {
        return Err(not_found(
            Code::PoolNotFound,
            "pool",
            &pool,
            "no pool on Ceph has this name",
        ));
    }
    let asked = CallCephRequest {
        action: CephAction::CheckFencing.into(),
        pool,
        ..CallCephRequest::default()
    };
    let answer = match consensus.read(|state| state.host(&host).map(Host::is_reachable)) {
        Some(true) => call_agent(&call.api, &host, asked).await,
        Some(false) => Err(ApiError::new(
            Code::HostUnreachable,
            format!("{host} is not reachable"),
        )),
        None => {
            return Err(not_found(
                Code::HostNotFound,
                "host",
                &host,
                "no host of this name is registered",
            ));
        }
    };
    let caps = "give the pool's key the cap `profile rbd` for monitors and OSDs";
    let check = match answer.map(|answer| printable(&answer.fencing_failure)) {
        Ok(failure) if failure.is_empty() => HostCheck::ok(FENCING_CHECK, "Ceph fences a lost writer"),
        Ok(failure) => HostCheck::failed(FENCING_CHECK, failure, caps),
        Err(fault) if fault.code == Code::CephDenied => HostCheck::failed(FENCING_CHECK, fault.message, caps),
        Err(fault) => HostCheck::warning(
            FENCING_CHECK,
            fault.message,
            "see `ctl ceph status`, and repeat the check",
        ),
    };
    Ok(HostChecks {
        host,
        checks: vec![check],
    })
}
