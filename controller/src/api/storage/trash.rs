//! Handlers that delete VMs and volumes, and list the trash.

use drover_proto::ApiError;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    DeleteVm, DeleteVmRequest, DeleteVolume, DeleteVolumeRequest, ListTrashRequest, ListTrashResponse, Vm,
    Volume,
};
use drover_state::State;
use drover_state::levels::TRASH;

use crate::api::Shared;
use crate::api::auth::access::Reader;
use crate::api::calls::on_leader::Call;

pub(crate) fn list(
    api: &Shared,
    _: &ListTrashRequest,
    reader: &Reader,
) -> Result<ListTrashResponse, ApiError> {
    // Compute on a copy, to avoid holding the state lock.
    let entries = api.consensus.read(State::clone).list_trash(&reader.permissions);
    Ok(ListTrashResponse { entries })
}

/// Whether the command may have `purge`. Below that level every deletion is a purge, and older controllers lack the field.
fn knows_purge(call: &Call) -> bool {
    call.api.consensus.read(State::feature_level) >= TRASH
}

pub(crate) async fn delete_vm(call: Call, request: DeleteVmRequest) -> Result<Vm, ApiError> {
    let delete = DeleteVm {
        name: request.name,
        purge: request.purge && knows_purge(&call),
    };
    call.change(&request.request_id, Kind::DeleteVm(delete)).await
}

pub(crate) async fn delete_volume(call: Call, request: DeleteVolumeRequest) -> Result<Volume, ApiError> {
    let delete = DeleteVolume {
        name: request.name,
        remove_content: request.remove_content,
        purge: request.purge && knows_purge(&call),
    };
    call.change(&request.request_id, Kind::DeleteVolume(delete)).await
}
