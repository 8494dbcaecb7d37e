//! The processor, memory, NICs and disks of a VM.

use drover_proto::v1::{ListVolumesRequest, VmNic, VmSpec};
use serde_json::json;

use super::{media, vms};
use crate::protocol::call::Call;
use crate::protocol::fault::Fault;
use crate::protocol::resource::{Resource, status};
use crate::protocol::route::{DeviceKind, vm_uri};
use crate::protocol::schema;

/// Returns a VM's collection of one device kind, or a single device if an id is given.
pub(super) async fn find(
    call: &Call<'_>,
    vm: &str,
    kind: DeviceKind,
    id: Option<&str>,
) -> Result<Resource, Fault> {
    let found = vms::find(call, vm).await?;
    let (spec, uri) = (&found.spec, format!("{}/{}", vm_uri(vm), kind.name()));
    let (schema, members) = match kind {
        DeviceKind::Processors => (schema::PROCESSORS, vec![processor(&uri, spec)]),
        DeviceKind::Memory => (schema::MEMORIES, vec![memory(&uri, spec)]),
        DeviceKind::EthernetInterfaces => {
            // Skip unplugged NICs, because their addresses belong to another VM.
            let nics = spec.nics.iter().filter(|nic| !nic.unplugged);
            (schema::NICS, nics.map(|nic| interface(&uri, nic)).collect())
        }
        DeviceKind::SimpleStorage => (schema::STORAGES, vec![storage(call, &uri, spec).await?]),
        DeviceKind::VirtualMedia => (schema::MEDIA, vec![media::drive(&uri, &found)]),
    };
    let mut members = members.into_iter();
    match id {
        None => Ok(Resource::collection(
            schema,
            uri,
            kind.name(),
            members.map(|member| member.uri),
        )),
        Some(id) => {
            let member = members.find(|member| member.body["Id"] == id);
            member.ok_or_else(|| call.missing("the VM has no such device"))
        }
    }
}

fn processor(collection: &str, spec: &VmSpec) -> Resource {
    let properties = json!({
        "ProcessorType": "CPU",
        "ProcessorArchitecture": "x86",
        "InstructionSet": "x86-64",
        "Model": spec.cpu_profile,
        "TotalCores": spec.vcpus,
        "TotalThreads": spec.vcpus,
        "Status": status("Enabled", "OK"),
    });
    Resource::new(
        schema::PROCESSOR,
        format!("{collection}/Cpu"),
        "vCPUs",
        properties,
    )
}

fn memory(collection: &str, spec: &VmSpec) -> Resource {
    let properties =
        json!({"MemoryType": "DRAM", "CapacityMiB": spec.memory_mib, "Status": status("Enabled", "OK")});
    Resource::new(schema::MEMORY, format!("{collection}/Ram"), "Memory", properties)
}

fn interface(collection: &str, nic: &VmNic) -> Resource {
    let addresses = Some(&nic.ip)
        .filter(|ip| !ip.is_empty())
        .map(|ip| json!({ "Address": ip }));
    let properties = json!({
        "EthernetInterfaceType": "Virtual",
        "InterfaceEnabled": true,
        "MACAddress": nic.mac,
        "PermanentMACAddress": nic.mac,
        "IPv4Addresses": Vec::from_iter(addresses),
        "Status": status("Enabled", "OK"),
    });
    let uri = format!("{collection}/{}", nic.mac.replace(':', ""));
    Resource::new(schema::NIC, uri, &nic.network, properties)
}

async fn storage(call: &Call<'_>, collection: &str, spec: &VmSpec) -> Result<Resource, Fault> {
    let volumes = call
        .api
        .list_volumes(call.with(ListVolumesRequest {
            allow_stale: true,
            ..ListVolumesRequest::default()
        }))
        .await?;
    let volumes = volumes.into_inner().volumes;
    let devices = spec.guest_disks().map(|disk| {
        let volume = volumes.iter().find(|volume| volume.name == disk.volume);
        json!({
            "Name": disk.volume,
            "Model": "virtio-blk",
            "CapacityBytes": volume.map(|volume| volume.size_bytes),
            "Status": status("Enabled", "OK"),
        })
    });
    let properties = json!({"Devices": devices.collect::<Vec<_>>(), "Status": status("Enabled", "OK")});
    Ok(Resource::new(
        schema::STORAGE,
        format!("{collection}/Disks"),
        "Disks",
        properties,
    ))
}
