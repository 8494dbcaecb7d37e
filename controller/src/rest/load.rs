//! Routes for the measured load of VMs and hosts.

use drover_proto::v1::controller_server::Controller;
use drover_proto::v1::{GetLoadRequest, ListHostLoadsRequest, ListVmLoadsRequest};
use drover_views::{HostLoadView, LoadHistoryView, VmLoadView};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::Rest;
use super::list::{ListQuery, Page, list_query};
use super::request::{Answer, At, Call, Params, answer, message};

pub(super) fn routes() -> OpenApiRouter<Rest> {
    OpenApiRouter::new()
        .routes(routes!(list_vm_loads))
        .routes(routes!(list_host_loads))
        .routes(routes!(get_vm_load))
        .routes(routes!(get_host_load))
}

list_query! { VmLoadQuery of "vm-loads" {
    /// List only the VMs with these names, separated by commas.
    names: Option<String>,
    /// List only VMs on this host.
    host: Option<String>,
} }

list_query! { HostLoadQuery of "host-loads" {} }

/// List the current load of the VMs
///
/// VMs without a recent report are omitted. The data always comes from the leader.
#[utoipa::path(get, path = "/load/vms", params(VmLoadQuery), responses((status = 200, body = Page<VmLoadView>)))]
async fn list_vm_loads(call: Call, Params(query): Params<VmLoadQuery>) -> Answer<Page<VmLoadView>> {
    let part = query.part();
    let names = query.names.iter().flat_map(|names| names.split(','));
    let request = ListVmLoadsRequest {
        names: names.map(str::to_owned).collect(),
        host: query.host.clone().unwrap_or_default(),
        after: part.after()?.unwrap_or_default(),
        limit: part.limit_with_next()?,
    };
    let loads = message(call.api.list_vm_loads(call.with(request))).await?.loads;
    part.answer(loads, |vm| vm.name.clone())
}

/// List the current load of the hosts
///
/// Hosts without a recent report are omitted. The data always comes from the leader.
#[utoipa::path(get, path = "/load/hosts", params(HostLoadQuery), responses((status = 200, body = Page<HostLoadView>)))]
async fn list_host_loads(call: Call, Params(query): Params<HostLoadQuery>) -> Answer<Page<HostLoadView>> {
    let request = call.with(ListHostLoadsRequest {});
    let loads = message(call.api.list_host_loads(request)).await?.loads;
    query.part().answer(loads, |host| host.name.clone())
}

/// Show a VM's load during the last hour
#[utoipa::path(get, path = "/vms/{vm}/load", responses((status = 200, body = LoadHistoryView)))]
async fn get_vm_load(call: Call, At(name): At<String>) -> Answer<LoadHistoryView> {
    answer(call.api.get_vm_load(call.with(GetLoadRequest { name }))).await
}

/// Show a host's load during the last hour
#[utoipa::path(get, path = "/hosts/{host}/load", responses((status = 200, body = LoadHistoryView)))]
async fn get_host_load(call: Call, At(name): At<String>) -> Answer<LoadHistoryView> {
    answer(call.api.get_host_load(call.with(GetLoadRequest { name }))).await
}
