//! Single commands of the administrator, for faults that are aimed at them. Each returns whether it was accepted.

use drover_proto::v1::{self, RestartPolicy, VmPriority};
use prost::Message;

use super::choices::{host_name, name};
use super::client::{self, Request};
use super::{ATTEMPTS, OPEN, new_request_id};
use crate::{bmc, checks};

pub(super) async fn ask<M: Message>(method: &'static str, make: impl FnOnce(String) -> M) -> bool {
    let _open = OPEN.read().await;
    let id = new_request_id();
    let request = Request::new(make(id.clone()));
    let is_accepted = client::call(method, &request, ATTEMPTS).await.is_ok();
    if is_accepted {
        checks::note_acknowledged(id, method);
    }
    is_accepted
}

/// Creates and starts a small VM that may run only on `host`.
pub async fn create_pinned_vm(vm: &str, host: &str, restart: RestartPolicy) -> bool {
    create_vm(vm, host, restart, Vec::new()).await
}

/// Creates a volume in `pool`, and starts a small, highly available VM with it. An empty `host` does not pin the VM.
pub async fn create_vm_in_pool(vm: &str, host: &str, volume: &str, pool: &str) -> bool {
    let request = |request_id| v1::CreateVolumeRequest {
        request_id,
        volume: Some(v1::Volume {
            name: volume.to_owned(),
            pool: pool.to_owned(),
            size_bytes: 64 << 20,
            ..Default::default()
        }),
    };
    let disk = v1::VmDisk {
        volume: volume.to_owned(),
        ..Default::default()
    };
    ask("CreateVolume", request).await && create_vm(vm, host, RestartPolicy::OnFailure, vec![disk]).await
}

async fn create_vm(vm: &str, host: &str, restart: RestartPolicy, disks: Vec<v1::VmDisk>) -> bool {
    let spec = v1::VmSpec {
        name: vm.to_owned(),
        host: host.to_owned(),
        vcpus: 1,
        memory_mib: 128,
        kernel: "probe".to_owned(),
        restart: restart.into(),
        priority: VmPriority::High.into(),
        disks,
        ..Default::default()
    };
    let request = |request_id| v1::CreateVmRequest {
        request_id,
        spec: Some(spec),
        start: true,
    };
    ask("CreateVm", request).await
}

/// Creates and starts a small VM that can fail over to any host.
pub async fn create_unpinned_vm(vm: &str) -> bool {
    create_pinned_vm(vm, "", RestartPolicy::OnFailure).await
}

/// Sets the restart policy of a VM.
pub async fn set_restart_policy(vm: &str, restart: RestartPolicy) -> bool {
    let vm = vm.to_owned();
    let request = move |request_id| v1::SetVmAvailabilityRequest {
        request_id,
        vm,
        restart: restart.into(),
        ..Default::default()
    };
    ask("SetVmAvailability", request).await
}

/// Starts a VM.
pub async fn start_vm(vm: &str) -> bool {
    let name = vm.to_owned();
    ask("StartVm", |request_id| v1::StartVmRequest { request_id, name }).await
}

/// Stops a VM.
pub async fn stop_vm(vm: &str) -> bool {
    let name = vm.to_owned();
    ask("StopVm", |request_id| v1::StopVmRequest { request_id, name }).await
}

/// Restarts a VM without waiting for its guest.
pub async fn restart_vm(vm: &str) -> bool {
    let name = vm.to_owned();
    let request = |request_id| v1::RestartVmRequest {
        request_id,
        name,
        force: true,
        ..Default::default()
    };
    ask("RestartVm", request).await
}

/// Moves a volume to another pool.
pub async fn move_volume(volume: &str, pool: &str) -> bool {
    let (name, pool) = (volume.to_owned(), pool.to_owned());
    let request = |request_id| v1::MoveVolumeRequest {
        request_id,
        name,
        pool,
    };
    ask("MoveVolume", request).await
}

/// Shuts all guests down, by force after a second.
pub async fn shut_down_cluster() -> bool {
    let request = |request_id| v1::ShutdownClusterRequest {
        request_id,
        force_after_ms: 1_000,
    };
    ask("ShutdownCluster", request).await
}

/// Aborts the drain of a host.
pub async fn abort_drain(host: &str) -> bool {
    let request = |request_id| v1::AbortDrainRequest {
        request_id,
        name: host.to_owned(),
    };
    ask("AbortDrain", request).await
}

/// Sets the length of the lease.
pub async fn set_lease(lease_ms: u64) -> bool {
    let request = move |request_id| v1::UpdateSettingsRequest {
        request_id,
        lease_ms: Some(lease_ms),
        ..Default::default()
    };
    ask("UpdateSettings", request).await
}

/// Makes the keepers of `hosts` the witnesses.
pub async fn name_witnesses(hosts: Vec<String>) -> bool {
    let mode = v1::WitnessMode::Named.into();
    let request = move |request_id| v1::UpdateSettingsRequest {
        request_id,
        witnesses: Some(v1::WitnessChoice { mode, hosts }),
        ..Default::default()
    };
    ask("UpdateSettings", request).await
}

/// Sets the time after which the leader fences an unreachable host.
pub async fn set_fence_after(fence_after_ms: u64) -> bool {
    let request = move |request_id| v1::UpdateSettingsRequest {
        request_id,
        fence_after_ms: Some(fence_after_ms),
        ..Default::default()
    };
    ask("UpdateSettings", request).await
}

/// Fences an unreachable host.
pub async fn fence_host(host: &str) -> bool {
    let name = host.to_owned();
    ask("FenceHost", |request_id| v1::FenceHostRequest {
        request_id,
        name,
    })
    .await
}

/// Tells the cluster the BMC of a host.
pub async fn set_bmc(host: &str) -> bool {
    let (name, url) = (host.to_owned(), bmc::url_of(host));
    let request = |request_id| v1::SetHostBmcRequest {
        request_id,
        name,
        url,
        user: "root".to_owned(),
        password: "secret".to_owned(),
        ..Default::default()
    };
    ask("SetHostBmc", request).await
}

/// Sets a label that no placement rule names: an entry in the log without further effects.
pub async fn label_host() -> bool {
    let request = |request_id| v1::SetHostLabelsRequest {
        request_id,
        name: host_name(),
        set: vec![name("note=n", 99)],
        ..Default::default()
    };
    ask("SetHostLabels", request).await
}
