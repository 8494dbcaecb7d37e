//! The commands and fields of feature level 4.

use std::sync::atomic::Ordering;

use drover_proto::v1;

use super::{Release, nat_network, prepare_level_3};
use crate::api::serve_console_by;
use crate::ceph::join_request;
use crate::ceph_notifications::receiver;
use crate::support::ceph::{IS_DISK_DEAD, KEY_OF_FAILING_CEPH};

/// Longer than the leader gathers problems before it sends a message.
const NOTICE_MS: u64 = 45_000;

pub async fn commands(r: &mut Release) {
    for host in &mut r.hosts {
        host.spec.supports_backup_options = true;
    }
    r.hosts[0].spec.agent_addr = serve_console_by(&r.files, "host1").await;
    prepare_level_3(r).await;
    publications(r).await;
    gateways(r).await;
    vm_backups(r).await;
    notifications(r).await;
    ceph(r).await;
    witnesses(r).await;
}

async fn publications(r: &mut Release) {
    ask!(r.update_vm(UpdateVmRequest {
        vm: "web",
        note: "the shop".to_owned()
    }));
    ask!(r.stop_vm(StopVmRequest { name: "web" }));
    ask!(r.publish(PublishRequest {
        subject: "vm/web",
        teams: ["team=db".to_owned()]
    }));
    let copy_options = v1::CopyOptions {
        link_down: true,
        ..Default::default()
    };
    ask!(r.clone_vm(CloneVmRequest {
        vm: "web",
        clone: "db",
        team: "team=db",
        copy_options
    }));
    r.finish_jobs().await;
    ask!(r.withdraw_publication(WithdrawPublicationRequest { subject: "vm/web" }));
    ask!(r.start_vm(StartVmRequest { name: "web" }));
}

/// A gateway leaves its preferred host for a drain, and returns.
async fn gateways(r: &mut Release) {
    let network = nat_network();
    ask!(r.create_network(CreateNetworkRequest { network }));
    ask!(r.set_network(SetNetworkRequest {
        name: "nat",
        preferred_gateway_host: "host3".to_owned()
    }));
    ask!(r.drain_host(DrainHostRequest { name: "host3" }));
    r.run(1_000).await;
    ask!(r.restore_host(RestoreHostRequest { name: "host3" }));
}

async fn vm_backups(r: &mut Release) {
    let folder = tempfile::tempdir().unwrap();
    let store = v1::BackupStore {
        name: "far".into(),
        url: folder.path().display().to_string(),
        expire_deleted_days: Some(30),
        ..Default::default()
    };
    ask!(r.add_backup_store(AddBackupStoreRequest {
        store,
        recovery_key: "7".repeat(64)
    }));
    for excluded in [true, false] {
        ask!(r.set_volume_backup(SetVolumeBackupRequest {
            name: "data",
            excluded
        }));
    }
    ask!(r.create_vm_backup(CreateVmBackupRequest {
        vm: "web",
        store: "far"
    }));
    r.finish_jobs().await;
    ask!(r.prune_vm_backups(PruneVmBackupsRequest {
        vm: "web",
        store: "far",
        damaged: true
    }));
    r.finish_jobs().await;
}

async fn notifications(r: &mut Release) {
    let (url, _) = receiver().await;
    ask!(r.set_notify_target(SetNotifyTargetRequest { name: "chat", url }));
    ask!(r.set_silence(SetSilenceRequest {
        subject: "host/host2",
        duration_ms: 3_600_000_u64
    }));
    r.lose(&[3]).await;
    r.run(NOTICE_MS).await;
    r.recover().await;
    ask!(r.delete_silences(DeleteSilencesRequest {
        subject: "host/host2"
    }));
    ask!(r.remove_notify_target(RemoveNotifyTargetRequest { name: "chat" }));
}

/// The only storage host cannot be drained, and its disk dies.
async fn ceph(r: &mut Release) {
    if let Err(status) = r.user.join_ceph(join_request(KEY_OF_FAILING_CEPH)).await {
        println!("join_ceph: {}", status.message());
    }
    r.run(3_000).await;
    ask!(r.drain_host(DrainHostRequest { name: "host1" }));
    r.run(3_000).await;
    ask!(r.abort_drain(AbortDrainRequest { name: "host1" }));
    IS_DISK_DEAD.store(true, Ordering::Relaxed);
    ask!(r.remove_ceph_disk(RemoveCephDiskRequest {
        host: "host1",
        disk: "0",
        lost: true,
        abandon_data: true
    }));
    r.run(3_000).await;
}

async fn witnesses(r: &mut Release) {
    for mode in [v1::WitnessMode::Hosts, v1::WitnessMode::None] {
        let witnesses = v1::WitnessChoice {
            mode: mode.into(),
            hosts: Vec::new(),
        };
        ask!(r.update_settings(UpdateSettingsRequest {
            witnesses,
            lease_ms: 4_000_u64,
            fence_after_ms: 60_000_u64
        }));
    }
}
