//! Admits the leader's calls to Ceph, and limits their time.

use drover_proto::ceph::{CALL_TIMEOUT, FENCING_TIMEOUT};
use drover_proto::v1::{CallCephRequest, CallCephResponse, CephAction};
use drover_proto::{ApiError, Code};
use tokio::time::timeout;

use crate::ceph::changes::check_deadline;
use crate::context::Context;
use crate::util::clock::boottime_ns;

/// Executes the call, and adds the clock from which the leader computes the deadline of a change.
pub(super) async fn call(context: &Context, request: CallCephRequest) -> Result<CallCephResponse, ApiError> {
    admit(&request, &context.boot_id)?;
    let limit = match request.action() {
        CephAction::CheckFencing => FENCING_TIMEOUT,
        _ => CALL_TIMEOUT,
    };
    let Ok(response) = timeout(limit, context.storage.call_ceph(request)).await else {
        let (host, seconds) = (&context.config.name, limit.as_secs());
        let message = format!("Ceph has not answered {host} within {seconds} s; check `ceph health`");
        return Err(ApiError::new(Code::CephUnavailable, message));
    };
    Ok(CallCephResponse {
        boot_id: context.boot_id.clone(),
        boottime_ns: boottime_ns(),
        ..response?
    })
}

fn admit(request: &CallCephRequest, boot_id: &str) -> Result<(), ApiError> {
    let action = request.action();
    if action == CephAction::Unspecified {
        let message = format!("action {} is unknown to this agent; upgrade it", request.action);
        return Err(ApiError::new(Code::InvalidArgument, message).field("action"));
    }
    if !action.is_change() {
        return Ok(());
    }
    let pool = &request.pool;
    if !pool.is_empty() && !matches!(action, CephAction::SetNoout | CephAction::UnsetNoout) {
        let message = format!("{action:?} is only for the managed Ceph, so pool must be empty, got {pool:?}");
        return Err(ApiError::new(Code::CephConflict, message).field("pool"));
    }
    if request.boot_id != boot_id {
        let message = "the change is for another boot of this host; send it again if it is still wanted";
        return Err(ApiError::new(Code::DeadlineExceeded, message).field("boot_id"));
    }
    check_deadline(request)
}
