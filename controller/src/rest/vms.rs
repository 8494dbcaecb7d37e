//! Routes for VMs.

use axum::response::IntoResponse;
use drover_proto::rpc;
use drover_proto::v1::controller_server::Controller;
use drover_proto::v1::{
    DeleteVmRequest, ExplainPlacementRequest, GetGuestInfoRequest, GetHostRequest, GetVmCrashRequest,
    GetVmRequest, ListVmsRequest, RenameVmRequest, RestartVmRequest, SendNmiRequest, ShutdownVmRequest,
    StartVmRequest, StopVmRequest, Vm,
};
use drover_state::Revised;
use drover_views::requests::{NewClone, NewVm, VmChange};
use drover_views::{
    CrashConsoleView, ExplanationView, GUEST_REPORT_TIMEOUT, GuestView, OperationView, VmState, VmView,
};
use serde::Deserialize;
use tokio::time::timeout;
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::Rest;
use super::error::RestError;
use super::etag::{Tagged, tagged};
use super::list::{ListQuery, Page, list_query};
use super::request::{Answer, At, Call, Input, Nothing, Params, answer, message};

pub(super) fn routes() -> OpenApiRouter<Rest> {
    OpenApiRouter::new()
        .routes(routes!(list_vms, create_vm))
        .routes(routes!(get_vm, change_vm, delete_vm))
        .routes(routes!(start_vm))
        .routes(routes!(stop_vm))
        .routes(routes!(shutdown_vm))
        .routes(routes!(restart_vm))
        .routes(routes!(send_nmi))
        .routes(routes!(get_vm_crash))
        .routes(routes!(rename_vm))
        .routes(routes!(clone_vm))
        .routes(routes!(explain_placement))
}

list_query! { VmQuery of "vms" {
    /// List only VMs in this state.
    #[param(value_type = Option<VmState>)]
    state: Option<String>,
    /// List only VMs that run or last ran on this host.
    host: Option<String>,
    /// List only VMs with this label, such as `team=web`.
    label: Option<String>,
    /// List only VMs whose name, label or IP address contains this text.
    search: Option<String>,
} }

/// List the VMs
#[utoipa::path(get, path = "/vms", params(VmQuery), responses((status = 200, body = Page<VmView>)))]
async fn list_vms(call: Call, Params(query): Params<VmQuery>) -> Answer<Page<VmView>> {
    let part = query.part();
    let request = ListVmsRequest {
        allow_stale: query.allow_stale(),
        after: part.after()?.unwrap_or_default(),
        limit: part.limit_with_next()?,
        state: query.state.clone(),
        host: query.host.clone(),
        label: query.label.clone(),
        search: query.search.clone(),
    };
    let vms = message(call.api.list_vms(call.with(request))).await?.vms;
    let name = |vm: &Vm| vm.spec.as_ref().map(|spec| spec.name.clone()).unwrap_or_default();
    part.answer(vms, name)
}

/// Create a VM, and optionally start it
#[utoipa::path(post, path = "/vms", request_body = NewVm, responses((status = 200, body = VmView)))]
async fn create_vm(call: Call, Input(new): Input<NewVm>) -> Answer<VmView> {
    let field = rules_field(new.placement_rules.is_some());
    let request = call.change::<rpc::CreateVm>(new.try_into()?);
    let created: Answer<VmView> = answer(call.api.create_vm(request)).await;
    created.map_err(|error| error.rename_field("rules", field))
}

/// The field to name if the cluster rejects a placement rule.
fn rules_field(are_objects: bool) -> &'static str {
    if are_objects { "placement_rules" } else { "rules" }
}

/// Show a VM
#[utoipa::path(get, path = "/vms/{vm}", responses((status = 200, body = VmView, headers(("ETag" = String, description = "Revision, for `If-Match`")))))]
async fn get_vm(call: Call, At(name): At<String>) -> Result<impl IntoResponse, RestError> {
    let request = GetVmRequest {
        name,
        ..GetVmRequest::default()
    };
    let vm = message(call.api.get_vm(call.with(request))).await?;
    let revision = revision_of(&vm);
    let mut view = VmView::from(vm);
    if let (Some(host), Some(_)) = (&view.placement.host, &view.vmm) {
        let request = GetHostRequest {
            name: host.clone(),
            allow_stale: true,
        };
        // If the host lookup fails, return the VM without comparing VMM versions.
        let host = message(call.api.get_host(call.with(request))).await;
        view.compare(host.ok().and_then(|host| host.spec?.vmm));
    }
    if view.may_have_guest_report() {
        let request = GetGuestInfoRequest {
            vm: view.name.clone(),
            epoch: 0,
        };
        // The VM is also shown if its host does not answer.
        let info = timeout(
            GUEST_REPORT_TIMEOUT,
            message(call.api.get_guest_info(call.with(request))),
        )
        .await;
        view.guest = info.ok().and_then(Result::ok).map(GuestView::from);
    }
    Ok(tagged(&revision, view))
}

/// Change a VM
///
/// All changes are applied, or none.
#[utoipa::path(patch, path = "/vms/{vm}", request_body = VmChange, responses((status = 200, body = VmView, headers(("ETag" = String, description = "Revision, for `If-Match`")))))]
async fn change_vm(
    call: Call,
    At(name): At<String>,
    Input(change): Input<VmChange>,
) -> Result<Tagged<VmView>, RestError> {
    let field = rules_field(change.placement_rules.is_some());
    let request = call.change::<rpc::UpdateVm>(change.request(name)?);
    match call.api.update_vm(request).await {
        Ok(vm) => Ok(tagged(&revision_of(vm.get_ref()), vm.into_inner().into())),
        Err(status) => Err(RestError::from(status)
            .rename_field("rules", field)
            .rename_field("set_labels", "labels")
            .rename_field("remove_labels", "labels")),
    }
}

fn revision_of(vm: &Vm) -> String {
    vm.spec.as_ref().map(Revised::revision).unwrap_or_default()
}

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct DeleteVmQuery {
    /// Skip the trash.
    #[serde(default)]
    #[param(required = false)]
    purge: bool,
}

/// Stop a VM, and move it to the trash
///
/// Its volumes and snapshots remain; `left_behind` lists them.
#[utoipa::path(delete, path = "/vms/{vm}", params(DeleteVmQuery), responses((status = 200, body = VmView)))]
async fn delete_vm(
    call: Call,
    At(name): At<String>,
    Params(query): Params<DeleteVmQuery>,
    _: Input<Nothing>,
) -> Answer<VmView> {
    let request = DeleteVmRequest {
        request_id: call.id(),
        name,
        purge: query.purge,
    };
    answer(call.api.delete_vm(call.with(request))).await
}

/// Start a VM
#[utoipa::path(post, path = "/vms/{vm}/start", responses((status = 200, body = VmView)))]
async fn start_vm(call: Call, At(name): At<String>, _: Input<Nothing>) -> Answer<VmView> {
    let request_id = call.id();
    answer(call.api.start_vm(call.with(StartVmRequest { request_id, name }))).await
}

/// Stop a VM immediately, without shutting the guest down
#[utoipa::path(post, path = "/vms/{vm}/stop", responses((status = 200, body = VmView)))]
async fn stop_vm(call: Call, At(name): At<String>, _: Input<Nothing>) -> Answer<VmView> {
    let request_id = call.id();
    answer(call.api.stop_vm(call.with(StopVmRequest { request_id, name }))).await
}

/// The options of a shutdown.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Shutdown {
    /// Time after which the VM is stopped if the guest has not shut down, in milliseconds. Default: no limit.
    force_after_ms: Option<u64>,
}

/// Shut the guest down through its agent and its power button
#[utoipa::path(post, path = "/vms/{vm}/shutdown", request_body = Option<Shutdown>, responses((status = 200, body = VmView)))]
async fn shutdown_vm(call: Call, At(name): At<String>, Input(how): Input<Shutdown>) -> Answer<VmView> {
    let request = ShutdownVmRequest {
        request_id: call.id(),
        name,
        force_after_ms: how.force_after_ms.unwrap_or_default(),
    };
    answer(call.api.shutdown_vm(call.with(request))).await
}

/// The options of a restart.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Restart {
    /// End the current run immediately, without shutting the guest down. Cannot be combined with `force_after_ms`.
    #[serde(default)]
    force: bool,
    /// Time after which the run is ended if the guest has not shut down, in milliseconds. Default: no limit.
    force_after_ms: Option<u64>,
}

/// Shut the guest down and start the VM again
///
/// The restart is complete when the VM is `running` in a later epoch than in the response, and `restarting` is false. It
/// was cancelled if `wanted_running` is false, or if the VM runs in the same epoch and `restarting` is false.
#[utoipa::path(post, path = "/vms/{vm}/restart", request_body = Option<Restart>, responses((status = 200, body = VmView)))]
async fn restart_vm(call: Call, At(name): At<String>, Input(how): Input<Restart>) -> Answer<VmView> {
    let Restart {
        force,
        force_after_ms,
    } = how;
    let request = RestartVmRequest {
        request_id: call.id(),
        name,
        force,
        force_after_ms: force_after_ms.unwrap_or_default(),
    };
    answer(call.api.restart_vm(call.with(request))).await
}

/// Send a non-maskable interrupt to a running VM
///
/// A guest that is set up for it panics and writes a crash dump.
#[utoipa::path(post, path = "/vms/{vm}/nmi", responses((status = 200, body = VmView)))]
async fn send_nmi(call: Call, At(name): At<String>, _: Input<Nothing>) -> Answer<VmView> {
    let request_id = call.id();
    answer(call.api.send_nmi(call.with(SendNmiRequest { request_id, name }))).await
}

/// Show the console output of a VM's last panic or hang
///
/// Needs the same role as the console. Fails with `vm_state` if no crash is known.
#[utoipa::path(get, path = "/vms/{vm}/crash", responses((status = 200, body = CrashConsoleView)))]
async fn get_vm_crash(call: Call, At(vm): At<String>) -> Answer<CrashConsoleView> {
    answer(call.api.get_vm_crash(call.with(GetVmCrashRequest { vm }))).await
}

/// The new name of a VM.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewVmName {
    /// New name of the VM.
    name: String,
}

/// Rename a stopped VM
///
/// The VM keeps its UUID, snapshots, disks and addresses.
#[utoipa::path(post, path = "/vms/{vm}/rename", request_body = NewVmName, responses((status = 200, body = VmView)))]
async fn rename_vm(call: Call, At(name): At<String>, Input(new): Input<NewVmName>) -> Answer<VmView> {
    let request = RenameVmRequest {
        request_id: call.id(),
        name,
        new_name: new.name,
    };
    answer(call.api.rename_vm(call.with(request))).await
}

/// Clone a VM
///
/// The request returns immediately; `GET /operations/{id}` shows the progress.
#[utoipa::path(post, path = "/vms/{vm}/clone", request_body = NewClone, responses((status = 200, body = OperationView)))]
async fn clone_vm(call: Call, At(vm): At<String>, Input(new): Input<NewClone>) -> Answer<OperationView> {
    let request = call.change::<rpc::CloneVm>(new.request(vm));
    let begun: Answer<OperationView> = answer(call.api.clone_vm(request)).await;
    begun.map_err(|error| error.rename_field("clone", "name"))
}

/// Show which hosts are suitable for a VM, and why others are not
#[utoipa::path(get, path = "/vms/{vm}/placement", responses((status = 200, body = ExplanationView)))]
async fn explain_placement(call: Call, At(vm): At<String>) -> Answer<ExplanationView> {
    let request = ExplainPlacementRequest { vm };
    answer(call.api.explain_placement(call.with(request))).await
}
