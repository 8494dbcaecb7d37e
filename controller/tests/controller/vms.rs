//! Tests updates and restarts of VMs, through the API.

use drover_proto::Code;
use drover_proto::v1::{self, VmState};
use drover_state::State;
use drover_state::levels::FEATURE_LEVEL;

use crate::support::callers::{agent, beat, create, desired, fault, register, report, user};
use crate::support::{Cluster, patient, until};

/// Starts three controllers at the newest feature level and registers host1. Also returns the leader's index.
pub async fn start() -> (Cluster, usize) {
    let cluster = Cluster::start(3, &patient()).await;
    let leader = cluster.leader().await;
    let is_raised = || cluster.node(leader).read(State::feature_level) == FEATURE_LEVEL;
    until("the feature level", || is_raised().then_some(())).await;
    let mut host1 = agent(&cluster, leader, "host1");
    register(&mut host1, "host1", "127.0.0.1:1").await;
    beat(&mut host1, "host1").await;
    (cluster, leader)
}

#[tokio::test(flavor = "multi_thread")]
async fn updated_user_data_is_validated_and_normalized_as_on_creation() {
    let (cluster, leader) = start().await;
    let mut admin = user(&cluster, (leader + 1) % 3);
    let request = v1::CreateVmRequest {
        start: false,
        ..create("vm1")
    };
    admin.create_vm(request).await.unwrap();
    let update = |user_data: &str| v1::UpdateVmRequest {
        vm: "vm1".into(),
        priority: v1::VmPriority::High.into(),
        cloud_init: Some(v1::CloudInitChange {
            set: Some(v1::CloudInit {
                user_data: user_data.into(),
                ..Default::default()
            }),
            ..Default::default()
        }),
        ..Default::default()
    };
    let stored = || {
        let node = cluster.node(leader);
        node.read(|state| state.vm("vm1").unwrap().spec.clone().unwrap())
    };
    let before = stored();
    let refused = fault(admin.update_vm(update("#cloud-config\n- hunter2\n")).await);
    assert_eq!(
        (refused.code, refused.field.as_str()),
        (Code::InvalidArgument, "cloud_init.user_data")
    );
    assert!(!refused.message.contains("hunter2"), "{refused}");
    assert_eq!(stored(), before);

    let answer = admin
        .update_vm(update("#cloud-config\r\na: b\r\n"))
        .await
        .unwrap();
    let shown = answer.into_inner().spec.unwrap();
    assert_eq!(shown.priority(), v1::VmPriority::High);
    assert!(shown.cloud_init.unwrap().user_data.is_empty());
    assert_eq!(stored().cloud_init.unwrap().user_data, b"#cloud-config\na: b\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_next_leader_completes_a_restart() {
    let (mut cluster, leader) = start().await;
    let follower = (leader + 1) % 3;
    let (mut admin, mut host1) = (user(&cluster, follower), agent(&cluster, follower, "host1"));
    admin.create_vm(create("vm1")).await.unwrap();
    desired(&mut host1, "host1", |desired| !desired.vms.is_empty()).await;
    assert!(report(&mut host1, "host1", "vm1", 1, VmState::Running).await);
    let request = v1::RestartVmRequest {
        name: "vm1".into(),
        force_after_ms: 2_000,
        ..Default::default()
    };
    assert!(admin.restart_vm(request).await.unwrap().into_inner().restarting);
    cluster.stop(leader).await;
    cluster.leader().await;
    desired(&mut host1, "host1", |desired| !desired.stopping.is_empty()).await;
    assert!(report(&mut host1, "host1", "vm1", 1, VmState::Stopped).await);
    desired(&mut host1, "host1", |desired| {
        desired.vms.iter().any(|vm| vm.epoch == 2)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_and_reads_agree_on_the_status_of_a_guest_that_ignores_its_shutdown() {
    let (cluster, leader) = start().await;
    let follower = (leader + 1) % 3;
    let (mut admin, mut host1) = (user(&cluster, follower), agent(&cluster, follower, "host1"));
    admin.create_vm(create("vm1")).await.unwrap();
    desired(&mut host1, "host1", |desired| !desired.vms.is_empty()).await;
    assert!(report(&mut host1, "host1", "vm1", 1, VmState::Running).await);
    let request = v1::ShutdownVmRequest {
        name: "vm1".into(),
        ..Default::default()
    };
    let status = admin.shutdown_vm(request).await.unwrap().into_inner().status;
    assert_eq!(status.as_ref().unwrap().conditions, ["shutting_down"]);

    let request = v1::GetVmRequest {
        name: "vm1".into(),
        ..Default::default()
    };
    assert_eq!(admin.get_vm(request).await.unwrap().into_inner().status, status);
    let listed = admin.list_vms(v1::ListVmsRequest::default()).await.unwrap();
    assert_eq!(listed.into_inner().vms[0].status, status);
    let listed = admin.list_hosts(v1::ListHostsRequest::default()).await.unwrap();
    assert_eq!(
        listed.into_inner().hosts[0].status.as_ref().unwrap().summary,
        "up"
    );
}

/// An older leader would attach the device without its limits.
#[cfg(feature = "chaos")]
#[tokio::test(flavor = "multi_thread")]
async fn io_limits_are_rejected_before_forwarding_at_an_older_feature_level() {
    let (files, listeners) = crate::support::Files::new(1, &patient()).await;
    drop(listeners);
    let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_drover-controller"));
    command.arg("--config").arg(files.config_file(0));
    let _process = crate::agreement::Process(command.env("DROVER_LIMIT_FEATURE_LEVEL", "2").spawn().unwrap());
    let cluster = Cluster::outside(files);
    let mut admin = user(&cluster, 0);
    crate::support::soon("the controller answers", async {
        while admin.get_cluster(v1::GetClusterRequest::default()).await.is_err() {
            tokio::time::sleep(crate::support::LOOK_PAUSE).await;
        }
    })
    .await;
    let limits = Some(v1::IoLimits {
        operations_per_s: 100,
        ..Default::default()
    });
    let disk = v1::AttachDiskToVmRequest {
        disk: Some(v1::VmDisk {
            limits,
            ..Default::default()
        }),
        ..Default::default()
    };
    let nic = v1::AttachNicToVmRequest {
        nic: Some(v1::VmNic {
            limits,
            ..Default::default()
        }),
        ..Default::default()
    };
    for refused in [
        fault(admin.attach_disk(disk).await),
        fault(admin.attach_nic(nic).await),
    ] {
        assert_eq!(
            (refused.code, refused.field.as_str()),
            (Code::ProtocolVersion, "io_limits")
        );
    }
    let nic = v1::AttachNicToVmRequest {
        nic: Some(v1::VmNic {
            link_down: true,
            ..Default::default()
        }),
        ..Default::default()
    };
    let new = v1::CreateNetworkRequest {
        network: Some(v1::Network {
            isolate: true,
            ..Default::default()
        }),
        ..Default::default()
    };
    let set = v1::SetNetworkRequest {
        isolate: Some(true),
        ..Default::default()
    };
    for (refused, field) in [
        (fault(admin.attach_nic(nic).await), "link_down"),
        (fault(admin.create_network(new).await), "isolate"),
        (fault(admin.set_network(set).await), "isolate"),
    ] {
        assert_eq!(
            (refused.code, refused.field.as_str()),
            (Code::ProtocolVersion, field)
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn answer_to_a_host_change_counts_its_vms() {
    let (cluster, leader) = start().await;
    let (mut admin, mut host1) = (user(&cluster, leader), agent(&cluster, leader, "host1"));
    admin.create_vm(create("vm1")).await.unwrap();
    desired(&mut host1, "host1", |desired| !desired.vms.is_empty()).await;
    let request = v1::CordonHostRequest {
        name: "host1".into(),
        ..Default::default()
    };
    let host = admin.cordon_host(request).await.unwrap().into_inner();
    assert!(host.cordon.is_some());
    assert_eq!(host.vms, 1);
    assert!(host.used_memory_mib > 0 && host.used_vcpus > 0, "{host:?}");
}
