//! Tests the volumes that a team creates and deletes, and the quota that limits them.

use drover_proto::v1::{self, VmState};
use drover_proto::{Code, rpc};

use super::{MIB, OTHER, Teams, disk, spec};

fn create(name: &str, size_mib: u64) -> v1::CreateVolumeRequest {
    let volume = message!(Volume {
        name,
        size_bytes: size_mib * MIB
    });
    message!(CreateVolumeRequest { volume })
}

fn create_for(team: &str, name: &str) -> v1::CreateVolumeRequest {
    let mut request = create(name, 1);
    request.volume.as_mut().unwrap().kept_for = vec![format!("team={team}")];
    request
}

fn delete(name: &str, remove_content: bool) -> v1::DeleteVolumeRequest {
    message!(DeleteVolumeRequest { name, remove_content })
}

fn attach(vm: &str, volume: &str) -> v1::AttachDiskToVmRequest {
    message!(AttachDiskToVmRequest {
        vm,
        disk: disk(volume)
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn team_can_access_only_volumes_created_for_it() {
    let t = Teams::start().await;
    t.create(spec("web-2")).await;
    t.add_volume("spare").await;
    t.admin::<rpc::CreateVolume>(create_for(OTHER, "rival-new")).await;
    t.admin::<rpc::CreateVolume>(create_for("web", "given")).await;
    let own = t.ada::<rpc::CreateVolume>(create("own", 1)).await.unwrap();
    assert_eq!(own.kept_for, ["team=web"]);
    let listed = t.ada::<rpc::ListVolumes>(v1::ListVolumesRequest::default()).await;
    let names = Vec::from_iter(listed.unwrap().volumes.into_iter().map(|volume| volume.name));
    assert_eq!(names, ["given", "own", "tools", "web-data"]);

    for name in ["rival-new", "spare", "missing"] {
        assert_eq!(
            t.refused::<rpc::AttachDisk>(attach("web-2", name)).await,
            Code::VolumeNotFound
        );
        assert_eq!(
            t.refused::<rpc::DeleteVolume>(delete(name, true)).await,
            Code::VolumeNotFound
        );
    }
    assert_eq!(
        t.refused::<rpc::CreateVolume>(create("rival-new", 1)).await,
        Code::VolumeExists
    );
    assert_eq!(
        t.refused::<rpc::DeleteVolume>(delete("tools", true)).await,
        Code::VolumeInUse
    );
    assert_eq!(
        t.refused::<rpc::DeleteVolume>(delete("own", false)).await,
        Code::Denied
    );
    let volume = message!(Volume {
        name: "remote",
        export: "nbd://127.0.0.1/remote"
    });
    let on_export = message!(CreateVolumeRequest { volume });
    assert_eq!(t.refused::<rpc::CreateVolume>(on_export).await, Code::Denied);

    t.ada::<rpc::AttachDisk>(attach("web-2", "given")).await.unwrap();
    t.ada::<rpc::DeleteVolume>(delete("own", true)).await.unwrap();
    assert!(t.state().volume("own").is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn team_reuses_a_clone_name_and_deletes_the_leftover_volume() {
    let mut t = Teams::start().await;
    let clone = || {
        message!(RestoreVmRequest {
            vm: "web",
            snapshot: "web-snap",
            clone: "web-2",
            new_addresses: true
        })
    };
    t.ada::<rpc::RestoreVm>(clone()).await.unwrap();
    t.settle(|state| state.vm("web-2").unwrap().state() == VmState::Running)
        .await;
    // The team keeps the volume even if an administrator deletes the VM.
    t.admin::<rpc::DeleteVm>(message!(DeleteVmRequest { name: "web-2" }))
        .await;
    t.settle(|state| state.vm("web-2").is_none()).await;
    let again = t.ada::<rpc::RestoreVm>(clone()).await.unwrap();
    assert_eq!(again.spec.unwrap().disks[0].volume, "web-2-web-data-2");
    t.ada::<rpc::DeleteVolume>(delete("web-2-web-data", true))
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn quota_error_shows_only_the_teams_own_quota() {
    let t = Teams::start().await;
    for label in ["team=web", "project=b"] {
        t.admin::<rpc::SetQuota>(message!(SetQuotaRequest {
            label,
            storage_mib: 777u64
        }))
        .await;
    }
    t.admin::<rpc::SetQuota>(message!(SetQuotaRequest {
        label: "team=web",
        storage_mib: 900u64
    }))
    .await;
    // web-data has 1 MiB, and web-snap 65 MiB.
    let fault = t
        .ada::<rpc::CreateVolume>(create("large", 835))
        .await
        .unwrap_err();
    assert_eq!(fault.code, Code::QuotaExceeded);
    assert!(
        fault
            .message
            .contains("is 900 MiB of storage, its usage is 66 MiB"),
        "{fault}"
    );

    let share = || {
        message!(UpdateVmRequest {
            vm: "web",
            set_labels: ["project=b".to_owned()]
        })
    };
    assert_eq!(t.refused::<rpc::UpdateVm>(share()).await, Code::Denied);
    t.admin::<rpc::UpdateVm>(share()).await;
    let resize = message!(ResizeVolumeRequest {
        name: "web-data",
        size_bytes: 800 * MIB
    });
    let fault = t.ada::<rpc::ResizeVolume>(resize).await.unwrap_err();
    assert!(
        fault
            .message
            .contains("project=b is (hidden), its usage is (hidden)"),
        "{fault}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn team_is_told_when_the_trash_will_not_keep_its_data() {
    let mut t = Teams::start().await;
    let warned = |effects: Vec<v1::SideEffect>| {
        let warning = effects
            .into_iter()
            .find(|effect| effect.message.contains("short of space"));
        warning.map(|effect| effect.subjects).unwrap_or_default()
    };
    for (name, free_percent, subjects) in [("roomy", 50u64, &[][..]), ("tight", 5, &["volume/tight"])] {
        let pool = message!(PoolStatus {
            name: "default",
            size_bytes: 100u64 << 30,
            free_bytes: free_percent << 30
        });
        t.hosts[0].pools = vec![pool];
        t.hosts[0].work().await;
        t.ada::<rpc::CreateVolume>(create(name, 1)).await.unwrap();
        let deleted = t.ada::<rpc::DeleteVolume>(delete(name, true)).await.unwrap();
        assert_eq!(warned(deleted.side_effects), subjects);
    }

    t.ada::<rpc::StopVm>(message!(StopVmRequest { name: "web" }))
        .await
        .unwrap();
    t.settle(|state| state.vm("web").is_some_and(|vm| vm.state() == VmState::Stopped))
        .await;
    let restore = message!(RestoreVmRequest {
        vm: "web",
        snapshot: "web-snap"
    });
    let restored = t.ada::<rpc::RestoreVm>(restore).await.unwrap();
    assert_eq!(warned(restored.side_effects), ["volume/web-data"]);
}
