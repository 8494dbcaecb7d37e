//! Routes for VM snapshots.

use drover_proto::v1::controller_server::Controller;
use drover_proto::v1::{
    CreateSnapshotRequest, DeleteSnapshotRequest, GetSnapshotRequest, ListSnapshotsRequest,
    MoveSnapshotRequest, RestoreVmRequest, Snapshot,
};
use drover_proto::{ApiError, Code};
use drover_views::requests::copy_options;
use drover_views::{FreezePolicy, OperationView, SnapshotView, VmView};
use serde::Deserialize;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::Rest;
use super::error::RestError;
use super::list::{ListQuery, Page, ascending, list_query};
use super::request::{Answer, At, Call, Input, Nothing, Params, answer, message};

pub(super) fn routes() -> OpenApiRouter<Rest> {
    OpenApiRouter::new()
        .routes(routes!(list_snapshots))
        .routes(routes!(get_snapshot))
        .routes(routes!(create_snapshot))
        .routes(routes!(delete_snapshot))
        .routes(routes!(move_snapshot))
        .routes(routes!(restore_snapshot))
}

list_query! { SnapshotQuery of "snapshots" {
    /// List only the snapshots of this VM.
    vm: Option<String>,
} }

/// List the snapshots, oldest first
#[utoipa::path(get, path = "/snapshots", params(SnapshotQuery), responses((status = 200, body = Page<SnapshotView>)))]
async fn list_snapshots(call: Call, Params(query): Params<SnapshotQuery>) -> Answer<Page<SnapshotView>> {
    let request = ListSnapshotsRequest {
        vm: query.vm.clone().unwrap_or_default(),
        // Only the leader knows the progress of snapshots.
        allow_stale: false,
    };
    let snapshots = message(call.api.list_snapshots(call.with(request)))
        .await?
        .snapshots;
    let number = |snapshot: &Snapshot| snapshot.id.trim_start_matches('s').parse().unwrap_or_default();
    let key = |snapshot: &Snapshot| ascending(number(snapshot));
    query.part().answer(snapshots, key)
}

/// Show a snapshot with its progress
#[utoipa::path(get, path = "/vms/{vm}/snapshots/{snapshot}", responses((status = 200, body = SnapshotView)))]
async fn get_snapshot(call: Call, At((vm, name)): At<(String, String)>) -> Answer<SnapshotView> {
    let request = GetSnapshotRequest {
        vm,
        name,
        allow_stale: false,
    };
    answer(call.api.get_snapshot(call.with(request))).await
}

/// A new snapshot.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewSnapshot {
    /// Name of the snapshot. Default: its ID.
    name: Option<String>,
    /// Leave out memory and device state. This is implied for a stopped VM. Needs feature level 3.
    #[serde(default)]
    disks_only: bool,
    /// Whether the guest agent freezes the file systems of a running VM, with `disks_only`. Default: `auto`.
    freeze: Option<FreezePolicy>,
}

/// Take a snapshot of a VM's memory and disks, or only of its disks
///
/// The request returns immediately; the snapshot can be restored when its phase is `ready`.
#[utoipa::path(post, path = "/vms/{vm}/snapshots", request_body = Option<NewSnapshot>, responses((status = 200, body = SnapshotView)))]
async fn create_snapshot(
    call: Call,
    At(vm): At<String>,
    Input(new): Input<NewSnapshot>,
) -> Answer<SnapshotView> {
    let request = CreateSnapshotRequest {
        request_id: call.id(),
        vm,
        name: new.name.unwrap_or_default(),
        disks_only: new.disks_only,
        freeze: FreezePolicy::number(new.freeze),
    };
    answer(call.api.create_snapshot(call.with(request))).await
}

/// Delete a snapshot
#[utoipa::path(delete, path = "/snapshots/{id}", responses((status = 200, body = SnapshotView)))]
async fn delete_snapshot(call: Call, At(id): At<String>, _: Input<Nothing>) -> Answer<SnapshotView> {
    let vm = match vm_of(&call, &id).await {
        Ok(vm) => vm,
        Err(unknown) => call
            .api
            .vm_of_deleted(&call.signed_in.caller, &id, &call.id())
            .ok_or(unknown)?,
    };
    let request = DeleteSnapshotRequest {
        request_id: call.id(),
        vm,
        name: id,
    };
    answer(call.api.delete_snapshot(call.with(request))).await
}

/// The destination of a snapshot.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"pool": "local-host2"}))]
struct SnapshotDestination {
    /// Name of the pool to which the snapshot moves.
    pool: String,
}

/// Move a snapshot to another pool
///
/// The request returns immediately; `GET /operations/{id}` shows the progress.
#[utoipa::path(post, path = "/snapshots/{id}/move", request_body = SnapshotDestination, responses((status = 200, body = OperationView)))]
async fn move_snapshot(
    call: Call,
    At(id): At<String>,
    Input(to): Input<SnapshotDestination>,
) -> Answer<OperationView> {
    let request = MoveSnapshotRequest {
        request_id: call.id(),
        vm: vm_of(&call, &id).await?,
        name: id,
        pool: to.pool,
    };
    answer(call.api.move_snapshot(call.with(request))).await
}

/// The options of restoring a snapshot.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, default)]
#[schema(example = json!({"clone": "web-test", "new_addresses": true}))]
struct Restoration {
    /// Name of a new VM to create from the snapshot. If absent, the original VM is restored; it must be stopped.
    clone: Option<String>,
    /// Restore only the disks and the specification, without the memory. Needed if no host has a CPU that suits the snapshot.
    disks_only: bool,
    /// Give the clone NICs with new MAC and IP addresses, and ask its guest to release the old NICs.
    new_addresses: bool,
    /// Pool for the clone's volumes. Default: their original pools, if available on a host that is up.
    pool: Option<String>,
    /// Keys or whole labels that the new VM does not inherit. It then lacks their firewall and backup policies.
    omit_labels: Vec<String>,
    /// Give the new VM no labels. A caller without a cluster-wide role keeps those of its team.
    omit_all_labels: bool,
    /// Create the new VM with the links of all NICs down.
    link_down: bool,
}

/// Restore a snapshot, in place or as a new VM
///
/// With a snapshot of memory the VM starts. With `disks_only`, or a snapshot of only disks, it stays stopped, and a new VM
/// gets new addresses. A restore that fails before the VM has started changes no disk, and deletes its new VM.
#[utoipa::path(post, path = "/snapshots/{id}/restore", request_body = Option<Restoration>, responses((status = 200, body = VmView)))]
async fn restore_snapshot(call: Call, At(id): At<String>, Input(how): Input<Restoration>) -> Answer<VmView> {
    let request = RestoreVmRequest {
        request_id: call.id(),
        vm: vm_of(&call, &id).await?,
        snapshot: id,
        clone: how.clone.unwrap_or_default(),
        new_addresses: how.new_addresses,
        disks_only: how.disks_only,
        pool: how.pool.unwrap_or_default(),
        copy_options: copy_options(how.omit_labels, how.omit_all_labels, how.link_down),
    };
    answer(call.api.restore_vm(call.with(request))).await
}

/// The name of the VM that owns a snapshot. The owner never changes, so a stale local read is tried first.
async fn vm_of(call: &Call, id: &str) -> Result<String, RestError> {
    for allow_stale in [true, false] {
        let request = ListSnapshotsRequest {
            vm: String::new(),
            allow_stale,
        };
        let all = message(call.api.list_snapshots(call.with(request)))
            .await?
            .snapshots;
        if let Some(found) = all.into_iter().find(|snapshot| snapshot.id == id) {
            return Ok(found.vm);
        }
    }
    let fault = ApiError::new(Code::SnapshotNotFound, format!("snapshot {id:?} not found"));
    Err(fault.field("id").into())
}
