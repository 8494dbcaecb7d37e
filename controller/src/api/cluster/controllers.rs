//! Adding, replacing and removing controllers in a running cluster. `consensus/members` changes the membership.

use std::net::SocketAddr;
use std::time::Duration;

use drover_proto::revocation::CONTROLLER;
use drover_proto::rpc::{self, Rpc};
use drover_proto::v1::command::Kind;
use drover_proto::v1::note_action::Action;
use drover_proto::v1::{
    AddControllerRequest, AuditRecord, Cluster, Command, ForgetController, ListAuditRequest,
    MoveControllerRequest, RemoveControllerRequest, StepDownRequest,
};
use drover_proto::{ApiError, Code};
use drover_state::access::list_audit;
use tokio::time::{Instant, sleep};

use crate::api::calls::actions::{Asked, Outcome, to_the_end};
use crate::api::calls::on_leader::Call;
use crate::api::calls::shown::cluster;
use crate::consensus::HAND_OVER_TIMEOUT;

/// How long a stopped controller may still look reachable.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Allows a controller to join.
pub(crate) async fn add(call: Call, asked: AddControllerRequest) -> Result<Cluster, ApiError> {
    let mut asked = check_new(&call, asked).await?;
    let request_id = std::mem::take(&mut asked.request_id);
    call.propose(&request_id, Kind::AddController(asked)).await?;
    Ok(cluster(&call.api, false))
}

/// Validates a new controller against the members, and adds the member IDs that `apply` needs.
pub(crate) async fn check_new(
    call: &Call,
    mut asked: AddControllerRequest,
) -> Result<AddControllerRequest, ApiError> {
    let consensus = &call.api.consensus;
    // A member of this name may just have been removed. Its old certificate must not become usable again.
    consensus.revoke_former_members().await?;
    let peers = consensus.peers();
    asked.members_to = peers.iter().map(|peer| peer.id).max().unwrap_or(0);
    let named = |name: &str| peers.iter().rfind(|peer| peer.name == name);
    let refused =
        |field: &str, message: String| Err(ApiError::new(Code::InvalidArgument, message).field(field));
    if !asked.replaces.is_empty() {
        let Some(replaced) = named(&asked.replaces) else {
            let message = format!("controller {:?} not found", asked.replaces);
            return Err(ApiError::new(Code::ControllerNotFound, message).field("replaces"));
        };
        asked.replaces_id = replaced.id;
        if asked.replaces == asked.name && keeps_answering(call, &asked.name).await {
            let message = format!(
                "controller {0} is still running: stop it before a new one of the same name joins, or use another name",
                asked.name
            );
            return refused("replaces", message);
        }
    } else if let Some(known) = named(&asked.name) {
        let message = format!(
            "controller {0} already exists at {1}: use `ctl controller replace {0}` to replace it",
            known.name, known.addr
        );
        return refused("name", message);
    }
    // A controller that was added for the same address and does not vote yet is replaced as well.
    let at_addr = peers
        .iter()
        .find(|peer| peer.addr == asked.addr && (asked.replaces.is_empty() || peer.name != asked.replaces));
    if let Some(other) = at_addr {
        let message = format!("addr {} is used by controller {}", asked.addr, other.name);
        return refused("addr", message);
    }
    Ok(asked)
}

/// Whether the controller still answers after [`STOP_TIMEOUT`].
async fn keeps_answering(call: &Call, name: &str) -> bool {
    let until = Instant::now() + STOP_TIMEOUT;
    while call.api.consensus.answers(name) {
        if Instant::now() >= until {
            return true;
        }
        sleep(POLL_INTERVAL).await;
    }
    false
}

/// Removes a controller, and revokes its certificates.
pub(crate) async fn remove(call: Call, asked: RemoveControllerRequest) -> Result<Cluster, ApiError> {
    call.linearize().await?;
    // Authorize as `ForgetController`: that entry precedes a voter's removal, so `apply` rechecks the caller first.
    let by = Command {
        authorization: call.authorization(&Kind::ForgetController(ForgetController::default())),
        ..call.command(&asked.request_id, None)?
    };
    if let Err(fault) = call.api.consensus.remove_member(&asked.name, &by).await {
        // A retry of a completed removal fails, because the name is now unknown or belongs to a new controller.
        let is_gone = matches!(fault.code, Code::ControllerNotFound | Code::RequestIdReused);
        if !(is_gone && has_removed(&call, &asked)) {
            return Err(fault);
        }
    }
    call.api.consensus.revoke_former_members().await?;
    super::revocations::await_end_of(&call.api, &format!("{CONTROLLER}{}", asked.name)).await;
    Ok(cluster(&call.api, false))
}

/// Whether the same request has removed the controller before. The stored answer cannot be looked up, because its command
/// contains the id of the member that is gone; the audit log has the name.
fn has_removed(call: &Call, asked: &RemoveControllerRequest) -> bool {
    let filter = ListAuditRequest {
        caller: call.caller.audit_name(),
        subject: format!("controller/{}", asked.name),
        ..ListAuditRequest::default()
    };
    let is_removal = |record: &AuditRecord| {
        record.request_id == asked.request_id
            && record.action == rpc::RemoveController::METHOD.name
            && record.error.is_none()
    };
    let found = call.api.consensus.read(|state| list_audit(state, &filter));
    found.records.iter().any(is_removal)
}

/// Changes the address of a controller.
pub(crate) async fn relocate(call: Call, mut asked: MoveControllerRequest) -> Result<Cluster, ApiError> {
    let request_id = std::mem::take(&mut asked.request_id);
    let moving = Asked::new(&call, request_id, Action::MoveController(asked.clone()));
    moving.once(change_address(call.clone(), asked)).await?;
    Ok(cluster(&call.api, false))
}

async fn change_address(call: Call, asked: MoveControllerRequest) -> Outcome {
    let addr = asked
        .addr
        .parse::<SocketAddr>()
        .ok()
        .filter(|addr| !addr.ip().is_unspecified());
    let Some(addr) = addr else {
        let shown: String = asked.addr.chars().take(80).collect();
        let message =
            format!("invalid addr {shown:?}: expected an address and a port, such as 10.0.0.4:7001");
        return Err(ApiError::new(Code::InvalidArgument, message).field("addr"));
    };
    call.api
        .consensus
        .relocate_member(&asked.name, &addr.to_string())
        .await?;
    Ok(Vec::new())
}

/// Hands the leadership over to another controller.
///
/// The request is recorded first, because this controller cannot write afterwards and the next leader must recognize a
/// retry. A failure gets a second record.
pub(crate) async fn step_down(call: Call, asked: StepDownRequest) -> Result<Cluster, ApiError> {
    call.linearize().await?;
    let step = |id| Asked::new(&call, id, Action::StepDown(StepDownRequest::default()));
    let failed = step(format!("{}+", asked.request_id));
    let begun = step(asked.request_id);
    if begun.recorded()?.is_some() {
        failed.recorded()?.transpose()?;
        return Ok(cluster(&call.api, false));
    }
    to_the_end(async move {
        begun.record(&Ok(Vec::new())).await?;
        if let Err(error) = call.api.consensus.hand_over(HAND_OVER_TIMEOUT).await {
            // `no_leader` means that another request is already transferring the leadership.
            if error.code != Code::NoLeader {
                failed.record(&Err(error.clone())).await?;
            }
            return Err(error);
        }
        Ok(cluster(&call.api, false))
    })
    .await
}
