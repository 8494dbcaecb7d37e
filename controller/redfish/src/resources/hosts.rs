//! Hosts as physical systems. They have no reset action; use the host's own BMC instead.

use drover_proto::v1::{GetHostRequest, Host};
use serde_json::json;

use super::vms::{self, OEM_TYPE, memory_summary};
use crate::protocol::call::Call;
use crate::protocol::fault::Fault;
use crate::protocol::resource::{Resource, link, status};
use crate::protocol::route::{MANAGER, host_uri};
use crate::protocol::schema;

pub(super) async fn find(call: &Call<'_>, name: &str) -> Result<Host, Fault> {
    let request = GetHostRequest {
        name: name.to_owned(),
        allow_stale: false,
    };
    Ok(call.api.get_host(call.with(request)).await?.into_inner())
}

pub(super) async fn system(call: &Call<'_>, name: &str) -> Result<Resource, Fault> {
    let host = find(call, name).await?;
    let vms: Vec<_> = vms::uris(call, Some(name)).await?.into_iter().map(link).collect();
    let is_up = host.is_reachable();
    let has_problem = host.problem.is_some() || host.outage.is_some();
    let health = if has_problem { "Warning" } else { "OK" };
    let (word, state, health) = match (is_up, host.quarantined_ms != 0, host.cordon.is_some()) {
        (false, ..) => (host.absence(), "UnavailableOffline", "Critical"),
        (true, true, _) => ("quarantined", "Quiesced", "Warning"),
        (true, false, true) => ("cordoned", "Quiesced", health),
        (true, false, false) => ("up", "Enabled", health),
    };
    let capacity = host.spec.and_then(|spec| spec.capacity).unwrap_or_default();
    let uri = host_uri(name);
    let action = |name| json!({"target": format!("{uri}/Actions/Oem/DroverComputerSystem.{name}")});
    let properties = json!({
        "SystemType": "Physical",
        "HostingRoles": ["VirtualMachineServer"],
        // Report no power state for a host that is not up, because the host may still be powered on.
        "PowerState": is_up.then_some("On"),
        "Status": status(state, health),
        "ProcessorSummary": {"LogicalProcessorCount": capacity.cpus},
        "MemorySummary": memory_summary(capacity.memory_mib),
        "Links": {"ManagedBy": [link(MANAGER)], "VirtualMachines@odata.count": vms.len(), "VirtualMachines": vms},
        "Actions": {"Oem": {
            "#DroverComputerSystem.Drain": action("Drain"),
            "#DroverComputerSystem.Restore": action("Restore"),
        }},
        "Oem": {"Drover": {
            "@odata.type": OEM_TYPE,
            "State": word,
            "Reason": host.cordon.map(|cordon| cordon.reason).filter(|reason| !reason.is_empty()),
            "Labels": host.labels,
        }},
    });
    Ok(Resource::new(schema::SYSTEM, uri, name, properties))
}
