//! Handlers for notification targets. A test message waits only in its own call, and holds no lock.

use drover_notify::{Entry, Notification, Status, validate};
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    ListNotifyTargetsRequest, ListNotifyTargetsResponse, NotifyCredentials, NotifyTarget, NotifyTargetStatus,
    Problem, SetNotifyTargetRequest, Severity, StoredNotifyTarget, TestNotifyTargetRequest,
};
use drover_proto::{ApiError, Code};
use drover_state::{State, checked_target, shown_target};

use crate::api::Shared;
use crate::api::calls::on_leader::Call;

fn with_failure(state: &State, stored: &StoredNotifyTarget) -> NotifyTargetStatus {
    let mut status = shown_target(stored);
    let name = stored.target.as_ref().map_or("", |target| target.name.as_str());
    if let Some(failure) = state.notify_failure(name) {
        (status.failing_since_ms, status.failure) = (failure.since_ms, failure.message.clone());
    }
    status
}

pub(crate) fn list(
    api: &Shared,
    _: &ListNotifyTargetsRequest,
) -> Result<ListNotifyTargetsResponse, ApiError> {
    let targets = api.consensus.read(|state| {
        let all = state.notify_targets();
        all.map(|stored| with_failure(state, stored)).collect()
    });
    Ok(ListNotifyTargetsResponse { targets })
}

/// Adds or changes a target. Tests it first, so that a wrong address or login is found now and not when a host is lost.
pub(crate) async fn set(
    call: Call,
    mut request: SetNotifyTargetRequest,
) -> Result<NotifyTargetStatus, ApiError> {
    let request_id = std::mem::take(&mut request.request_id);
    call.linearize().await?;
    if let Some(first) = call.first_answer(&request_id, Kind::SetNotifyTarget(request.clone())) {
        return first;
    }
    let stored = call.api.consensus.read(|state| checked_target(state, &request))?;
    let needs_test = (call.api.consensus).read(|state| state.needs_notify_test(&request, &stored));
    let (target, credentials) = valid_settings(stored)?;
    if needs_test {
        let remedy = match request.replace {
            true => "; `--skip-test` (REST: `skip_test`) stores the change without a test",
            false => "",
        };
        let sent = send_test(&call, &target, &credentials, &request_id).await;
        sent.map_err(|reason| ApiError::new(Code::NotifyFailed, reason + remedy))?;
    }
    call.change(&request_id, Kind::SetNotifyTarget(request)).await
}

pub(crate) async fn test(
    call: Call,
    request: TestNotifyTargetRequest,
) -> Result<NotifyTargetStatus, ApiError> {
    call.linearize().await?;
    let (consensus, name) = (&call.api.consensus, &request.name);
    let stored = consensus.read(|state| state.notify_target(name).cloned())?;
    let mut request_id = String::new();
    call.api.ensure_id(&mut request_id);
    let (target, credentials) = valid_settings(stored.clone())?;
    let sent = send_test(&call, &target, &credentials, &request_id).await;
    sent.map_err(|reason| ApiError::new(Code::NotifyFailed, reason))?;
    // The target may have been replaced during the test.
    let repair = consensus.read(|state| {
        let is_same = state.notify_target(name).is_ok_and(|now| *now == stored);
        state.end_of_notify_failure(name).filter(|_| is_same)
    });
    if let Some(repair) = repair {
        Box::pin(consensus.propose_as_leader(Kind::RecordDelivery(repair))).await?;
    }
    Ok(consensus.read(|state| with_failure(state, &stored)))
}

fn valid_settings(stored: StoredNotifyTarget) -> Result<(NotifyTarget, NotifyCredentials), ApiError> {
    let (target, credentials) = (
        stored.target.unwrap_or_default(),
        stored.credentials.unwrap_or_default(),
    );
    validate(&target, &credentials)?;
    Ok((target, credentials))
}

/// The error has the server's reason.
async fn send_test(
    call: &Call,
    target: &NotifyTarget,
    credentials: &NotifyCredentials,
    request_id: &str,
) -> Result<(), String> {
    let sender = &call.api.notify_sender;
    let (what, sent) = if target.heartbeat_ms == 0 {
        let notification = test_notification(call, &target.name, request_id);
        (
            "test message",
            sender.send(target, credentials, &notification).await,
        )
    } else {
        ("heartbeat", sender.heartbeat(target, credentials).await)
    };
    sent.map_err(|error| format!("the {what} to {} failed: {error}", target.name))
}

/// Its ID follows from the request's, so a receiver can recognize a test that the next leader repeats.
fn test_notification(call: &Call, name: &str, request_id: &str) -> Notification {
    let (api, caller) = (&call.api, call.caller.audit_name());
    let time_ms = api.consensus.read(|state| api.consensus.now_ms(state));
    let digest = blake3::hash(format!("{caller} {name} {request_id}").as_bytes()).to_hex();
    let problem = Problem {
        kind: "test".to_owned(),
        subject: format!("notify/{name}"),
        severity: Severity::Warning.into(),
        since_ms: time_ms,
        title: format!("Test of the notification target {name}"),
        detail: format!("{caller} requested this message. No action is needed."),
        ..Problem::default()
    };
    Notification {
        id: format!("test-{}", &digest.as_str()[..16]),
        cluster: api.cluster.clone(),
        time_ms,
        severity: Severity::Warning,
        title: problem.title.clone(),
        entries: vec![Entry {
            status: Status::Test,
            problem,
        }],
        omitted: 0,
    }
}
