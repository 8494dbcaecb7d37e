//! Routes for the disks and NICs of VMs. A device being detached stays attached until the running guest releases it.

use drover_proto::rpc;
use drover_proto::v1::controller_server::Controller;
use drover_proto::v1::{
    AttachDiskToVmRequest, AttachNicToVmRequest, DetachDiskFromVmRequest, DetachNicFromVmRequest,
};
use drover_views::VmView;
use drover_views::requests::{NewDisk, NewNic, NicChange};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::Rest;
use super::request::{Answer, At, Call, Input, Nothing, answer};

pub(super) fn routes() -> OpenApiRouter<Rest> {
    OpenApiRouter::new()
        .routes(routes!(attach_disk))
        .routes(routes!(detach_disk))
        .routes(routes!(attach_nic))
        .routes(routes!(change_nic, detach_nic))
}

/// Attach a volume as a disk
///
/// If the VM runs, a volume local to another host is moved first. The response then has an `operation` but not the disk.
/// For a disk that is `detaching`, the request withdraws the detach.
#[utoipa::path(post, path = "/vms/{vm}/disks", request_body = NewDisk, responses((status = 200, body = VmView)))]
async fn attach_disk(call: Call, At(vm): At<String>, Input(disk): Input<NewDisk>) -> Answer<VmView> {
    let request = AttachDiskToVmRequest {
        request_id: call.id(),
        vm,
        disk: Some(disk.into()),
    };
    answer(call.api.attach_disk(call.with(request))).await
}

/// Detach a disk
#[utoipa::path(delete, path = "/vms/{vm}/disks/{volume}", responses((status = 200, body = VmView)))]
async fn detach_disk(
    call: Call,
    At((vm, volume)): At<(String, String)>,
    _: Input<Nothing>,
) -> Answer<VmView> {
    let request = DetachDiskFromVmRequest {
        request_id: call.id(),
        vm,
        volume,
    };
    answer(call.api.detach_disk(call.with(request))).await
}

/// Attach a NIC
#[utoipa::path(post, path = "/vms/{vm}/nics", request_body = NewNic, responses((status = 200, body = VmView)))]
async fn attach_nic(call: Call, At(vm): At<String>, Input(nic): Input<NewNic>) -> Answer<VmView> {
    let request = AttachNicToVmRequest {
        request_id: call.id(),
        vm,
        nic: Some(nic.into()),
    };
    answer(call.api.attach_nic(call.with(request))).await
}

/// Change a NIC, also while its VM runs
#[utoipa::path(patch, path = "/vms/{vm}/nics/{nic}", request_body = NicChange, responses((status = 200, body = VmView)))]
async fn change_nic(
    call: Call,
    At((vm, nic)): At<(String, String)>,
    Input(change): Input<NicChange>,
) -> Answer<VmView> {
    let request = call.change::<rpc::SetNic>(change.request(vm, nic));
    answer(call.api.set_nic(request)).await
}

/// Detach a NIC
#[utoipa::path(delete, path = "/vms/{vm}/nics/{nic}", responses((status = 200, body = VmView)))]
async fn detach_nic(call: Call, At((vm, nic)): At<(String, String)>, _: Input<Nothing>) -> Answer<VmView> {
    let request = DetachNicFromVmRequest {
        request_id: call.id(),
        vm,
        nic,
    };
    answer(call.api.detach_nic(call.with(request))).await
}
