//! Returns the report of a VM's guest agent. It is fetched from the VM's host on each request, so it adds no data to the
//! log or to heartbeats.

use drover_proto::ApiError;
use drover_proto::v1::{GetGuestInfoRequest, GuestInfo};
use tokio::time::timeout;

use super::console::{AGENT_TIMEOUT, agent, agent_answer, locate_vm};
use crate::api::calls::on_leader::Call;

pub(crate) async fn info(call: Call, request: GetGuestInfoRequest) -> Result<GuestInfo, ApiError> {
    let call = &call;
    call.linearize().await?;
    let location = locate_vm(call, &request.vm)?;
    let mut agent = agent(call, &location)?;
    let asked = GetGuestInfoRequest {
        epoch: location.epoch,
        ..request
    };
    let answer = timeout(AGENT_TIMEOUT, agent.get_guest_info(asked)).await;
    agent_answer(&location, answer).map(tonic::Response::into_inner)
}
