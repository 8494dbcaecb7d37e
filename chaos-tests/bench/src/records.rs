//! Commands that fill a state with hosts and VMs, for the benchmarks that run only the planners.

use drover_chaos_cluster::cluster::host_name;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{CreateVm, HostCapacity, HostSpec, Image, PlaceVm, VmSpec};

/// Registers host number `host`, which has room for a thousand VMs.
pub fn register_host(host: usize) -> Kind {
    let image = Image {
        name: "probe".into(),
        kind: "elf-pvh".into(),
        ..Image::default()
    };
    Kind::RegisterHost(HostSpec {
        name: host_name(host),
        agent_addr: "127.0.0.1:1".into(),
        migration_ip: "127.0.0.1".into(),
        capacity: Some(HostCapacity {
            cpus: 128,
            memory_mib: 1 << 20,
        }),
        images: vec![image],
        ..HostSpec::default()
    })
}

/// Creates a VM, and places it on host number `host` with epoch 1.
pub fn place_vm(name: &str, host: usize) -> [Kind; 2] {
    let spec = VmSpec {
        name: name.to_owned(),
        vcpus: 1,
        memory_mib: 1024,
        kernel: "probe".into(),
        ..VmSpec::default()
    };
    [
        Kind::CreateVm(CreateVm {
            spec: Some(spec),
            start: true,
        }),
        Kind::PlaceVm(PlaceVm {
            vm: name.to_owned(),
            host: host_name(host),
            expected_epoch: 0,
        }),
    ]
}
