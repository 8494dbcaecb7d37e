//! VMs as virtual systems, and the collection of all systems.

use axum::response::IntoResponse;
use drover_proto::v1::{GetVmRequest, ListHostsRequest, ListVmsRequest, Role, Vm, VmSpec};
use drover_state::{Revised, host_of, occupies};
use drover_views::vm_state_word;
use serde_json::{Value, json};

use super::root::VENDOR;
use super::{boot, power};
use crate::protocol::call::{Answer, Call};
use crate::protocol::fault::Fault;
use crate::protocol::input::no_operation;
use crate::protocol::resource::{Resource, link};
use crate::protocol::route::{DeviceKind, MANAGER, SYSTEMS, host_uri, vm_uri};
use crate::protocol::schema;

pub(super) const OEM_TYPE: &str = "#DroverComputerSystem.v1_0_0.ComputerSystem";
/// Number of VMs read per page. The state is locked while a page is copied.
const PAGE: u32 = 500;

/// A VM read from the leader's state.
pub(super) struct Found {
    /// The VM, with its specification moved to `spec`.
    pub(super) vm: Vm,
    pub(super) spec: VmSpec,
}

pub(super) async fn find(call: &Call<'_>, name: &str) -> Result<Found, Fault> {
    let request = GetVmRequest {
        name: name.to_owned(),
        ..GetVmRequest::default()
    };
    let mut vm = call.api.get_vm(call.with(request)).await?.into_inner();
    let spec = vm.spec.take().unwrap_or_default();
    Ok(Found { vm, spec })
}

/// The URIs of the VMs that the caller sees: all, or those that run on `host`. Like lists in REST, they may be slightly
/// stale.
pub(super) async fn uris(call: &Call<'_>, host: Option<&str>) -> Result<Vec<String>, Fault> {
    let (mut uris, mut after) = (Vec::new(), String::new());
    loop {
        let request = ListVmsRequest {
            allow_stale: true,
            after: after.clone(),
            limit: PAGE,
            host: host.map(str::to_owned),
            ..ListVmsRequest::default()
        };
        let page = call.api.list_vms(call.with(request)).await?.into_inner().vms;
        let is_last = page.len() < PAGE as usize;
        for vm in page {
            let is_listed = host.is_none() || occupies(&vm);
            after = vm.spec.unwrap_or_default().name;
            uris.extend(is_listed.then(|| vm_uri(&after)));
        }
        if is_last {
            return Ok(uris);
        }
    }
}

/// Lists VMs, then hosts. `fence_redfish` defaults to the last system, which is safe because hosts cannot be reset.
pub(super) async fn collection(call: &Call<'_>) -> Result<Resource, Fault> {
    let mut members = uris(call, None).await?;
    if call.caller.has_cluster_role(Role::Viewer) {
        let hosts = call
            .api
            .list_hosts(call.with(ListHostsRequest { allow_stale: true }))
            .await?;
        let specs = hosts.into_inner().hosts.into_iter().filter_map(|host| host.spec);
        members.extend(specs.map(|spec| host_uri(&spec.name)));
    }
    Ok(Resource::collection(
        schema::SYSTEMS,
        SYSTEMS,
        "VMs and hosts",
        members,
    ))
}

pub(super) fn memory_summary(memory_mib: u64) -> Value {
    // Clients expect an integer if the size is a whole number of GiB.
    let gib = match memory_mib % 1024 {
        0 => json!(memory_mib / 1024),
        _ => json!(memory_mib as f64 / 1024.0),
    };
    json!({ "TotalSystemMemoryGiB": gib })
}

pub(super) fn system(call: &Call<'_>, Found { vm, spec }: &Found) -> Result<Resource, Fault> {
    let uri = vm_uri(&spec.name);
    let host = occupies(vm).then(|| host_of(vm));
    let uuid = Some(&spec.uuid).filter(|uuid| !uuid.is_empty());
    let starts_again = spec.autostart || spec.restart().restarts();
    let mut properties = json!({
        "SystemType": "Virtual",
        "Manufacturer": VENDOR,
        "Model": "Virtual machine",
        "UUID": uuid,
        "PowerState": power::state(vm)?,
        "PowerRestorePolicy": if starts_again { "LastState" } else { "AlwaysOff" },
        "Status": power::status_of(vm),
        "ProcessorSummary": {"Count": 1, "CoreCount": spec.vcpus, "LogicalProcessorCount": spec.vcpus},
        "MemorySummary": memory_summary(spec.memory_mib),
        "Boot": boot::properties(spec),
        "Links": {"ManagedBy": [link(MANAGER)]},
        "Actions": {
            "#ComputerSystem.Reset": power::action(&uri),
            "Oem": {
                "#DroverComputerSystem.Migrate": {"target": format!("{uri}/Actions/Oem/DroverComputerSystem.Migrate")},
            },
        },
        "Oem": {"Drover": {
            "@odata.type": OEM_TYPE,
            "State": vm_state_word(vm.state()),
            "Reason": power::reason(vm),
            "Host": host,
            "Labels": spec.labels,
        }},
    });
    for kind in DeviceKind::ALL {
        properties[kind.name()] = link(format!("{uri}/{}", kind.name()));
    }
    // Only callers with a cluster-wide role can read the linked host.
    if let Some(host) = host.filter(|_| call.caller.has_cluster_role(Role::Viewer)) {
        properties["Links"]["HostingComputerSystem"] = link(host_uri(host));
    }
    Ok(Resource::new(schema::SYSTEM, uri, &spec.name, properties).with_revision(spec.revision()))
}

/// PATCH of a VM's system.
pub(super) async fn change(call: &Call<'_>, name: &str) -> Answer {
    let found = find(call, name).await?;
    let before = system(call, &found)?;
    let mut fields = call.properties()?;
    let asked = fields.object("Boot")?;
    fields.finish(&before.body)?;
    let request = boot::update(&found.spec, asked.ok_or_else(no_operation)?)?;
    call.api.update_vm(call.change(&before, request)?).await?;
    Ok(system(call, &find(call, name).await?)?.into_response())
}
