//! Tests resources that two teams share: volumes, networks, placement groups, images and hosts.

use axum::http::Method;
use drover_proto::space::Space;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{self, PlacementRuleKind, VmSpec};
use drover_proto::{Code, rpc};
use tokio_stream::StreamExt;

use super::{DOWNLOAD, MIB, OTHER, OTHER_MIB, Teams, apart, assert_private, call, disk, spec};
use crate::support::http::Http;
use crate::support::soon;

fn new(spec: VmSpec) -> v1::CreateVmRequest {
    message!(CreateVmRequest { spec })
}

fn attach(vm: &str, volume: &str) -> v1::AttachDiskToVmRequest {
    message!(AttachDiskToVmRequest {
        vm,
        disk: disk(volume)
    })
}

fn detach(vm: &str, volume: &str) -> v1::DetachDiskFromVmRequest {
    message!(DetachDiskFromVmRequest { vm, volume })
}

/// A request to restore `web-snap` as the VM `clone`, or in place if `clone` is empty.
fn restore(clone: &str) -> v1::RestoreVmRequest {
    message!(RestoreVmRequest {
        vm: "web",
        snapshot: "web-snap",
        clone,
        new_addresses: !clone.is_empty()
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn team_cannot_resize_or_write_a_volume_that_another_team_reads() {
    let mut t = Teams::start().await;
    let resize = || {
        message!(ResizeVolumeRequest {
            name: "tools",
            size_bytes: 2 * MIB
        })
    };
    assert_eq!(t.refused::<rpc::ResizeVolume>(resize()).await, Code::Denied);
    t.create(spec("web-2")).await;
    assert_eq!(
        t.refused::<rpc::AttachDisk>(attach("web-2", "tools")).await,
        Code::VolumeInUse
    );
    // The other team's snapshot still uses the volume.
    t.stop(OTHER).await;
    t.admin::<rpc::DetachDisk>(detach(OTHER, "tools")).await;
    assert_eq!(t.refused::<rpc::ResizeVolume>(resize()).await, Code::Denied);
    let fault = call::<rpc::ResizeVolume>(&t.admin, None, resize())
        .await
        .unwrap_err();
    assert!(fault.message.contains("snapshot s2 of rival"), "{fault}");
}

#[tokio::test(flavor = "multi_thread")]
async fn team_migration_cannot_move_a_volume_that_another_team_uses() {
    let mut t = Teams::start().await;
    t.add_volume("base").await;
    let reader = |name| VmSpec {
        disks: vec![disk("base:ro")],
        ..spec(name)
    };
    t.run(reader("web-2")).await;
    t.create(reader("rival-2")).await;
    let migrate = || {
        message!(MigrateVmRequest {
            vm: "web-2",
            to: "host4"
        })
    };
    assert_eq!(t.refused::<rpc::MigrateVm>(migrate()).await, Code::Denied);
    t.admin::<rpc::DetachDisk>(detach("rival-2", "base")).await;
    assert_eq!(t.ada::<rpc::MigrateVm>(migrate()).await.unwrap().disks.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_cannot_regain_devices_that_an_admin_detached() {
    let mut t = Teams::start().await;
    t.stop("web").await;
    t.admin::<rpc::DetachDisk>(detach("web", "web-data")).await;
    assert_eq!(
        t.refused::<rpc::RestoreVm>(restore("")).await,
        Code::VolumeChanged
    );
    t.admin::<rpc::AttachDisk>(attach("web", "web-data")).await;
    let needs = async |what: &str| {
        for clone in ["", "web-2"] {
            let fault = t.ada::<rpc::RestoreVm>(restore(clone)).await.unwrap_err();
            assert!(
                fault.code == Code::Denied && fault.message.contains(what),
                "{fault}"
            );
        }
    };
    t.admin::<rpc::DetachNic>(message!(DetachNicFromVmRequest {
        vm: "web",
        nic: "lan"
    }))
    .await;
    needs("network lan").await;
    t.admin::<rpc::DetachDisk>(detach("web", "tools")).await;
    needs("volume tools").await;
    t.admin::<rpc::RestoreVm>(restore("")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn team_keeps_its_written_volumes_until_an_admin_reassigns_them() {
    let mut t = Teams::start().await;
    t.stop("web").await;
    t.create(spec("web-2")).await;
    t.create(spec("rival-2")).await;
    let listed = async || {
        let answer = t.ada::<rpc::ListVolumes>(v1::ListVolumesRequest::default()).await;
        Vec::from_iter(answer.unwrap().volumes.into_iter().map(|volume| volume.name))
    };
    t.ada::<rpc::DeleteVm>(message!(DeleteVmRequest { name: "web" }))
        .await
        .unwrap();
    assert_eq!(listed().await, ["web-data"]);
    t.ada::<rpc::AttachDisk>(attach("web-2", "web-data"))
        .await
        .unwrap();
    t.ada::<rpc::DetachDisk>(detach("web-2", "web-data"))
        .await
        .unwrap();
    t.admin::<rpc::AttachDisk>(attach("rival-2", "web-data:ro")).await;
    assert!(t.state().volume("web-data").unwrap().kept_for.is_empty());
    assert!(listed().await.is_empty());
    t.admin::<rpc::DeleteVm>(message!(DeleteVmRequest { name: "rival-2" }))
        .await;
    assert_eq!(
        t.refused::<rpc::AttachDisk>(attach("web-2", "web-data")).await,
        Code::VolumeNotFound
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn team_cannot_claim_a_volume_that_an_admin_is_detaching() {
    let mut t = Teams::start().await;
    t.admin::<rpc::DetachDisk>(detach("web", "web-data")).await;
    t.ada::<rpc::DetachDisk>(detach("web", "web-data")).await.unwrap();
    assert_eq!(
        t.refused::<rpc::AttachDisk>(attach("web", "web-data")).await,
        Code::Denied
    );
    t.stop("web").await;
    assert_eq!(
        t.refused::<rpc::AttachDisk>(attach("web", "web-data")).await,
        Code::VolumeNotFound
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn team_is_denied_the_withdrawal_of_an_admins_detach_of_a_read_only_disk() {
    let t = Teams::start().await;
    t.admin::<rpc::DetachDisk>(detach("web", "tools")).await;
    assert_eq!(
        t.refused::<rpc::AttachDisk>(attach("web", "tools:ro")).await,
        Code::Denied
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn team_withdraws_its_own_detach() {
    let t = Teams::start().await;
    t.ada::<rpc::DetachDisk>(detach("web", "web-data")).await.unwrap();
    let vm = t.ada::<rpc::AttachDisk>(attach("web", "web-data")).await.unwrap();
    assert!(
        vm.spec
            .unwrap()
            .disks
            .iter()
            .all(|disk| disk.detach_revision == 0)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn device_being_detached_by_an_admin_cannot_be_given_to_another_vm() {
    let t = Teams::start().await;
    t.create(spec("web-2")).await;
    t.admin::<rpc::DetachDisk>(detach("web", "tools")).await;
    t.admin::<rpc::DetachNic>(message!(DetachNicFromVmRequest {
        vm: "web",
        nic: "lan"
    }))
    .await;
    let web = t.state().vm("web").unwrap().spec.clone().unwrap();
    assert_eq!((web.disks.len(), web.nics.len()), (2, 2), "the guest has them");
    assert_eq!(
        t.refused::<rpc::AttachDisk>(attach("web-2", "tools:ro")).await,
        Code::VolumeNotFound
    );
    let in_lan = VmSpec {
        nics: vec![super::nic("lan")],
        ..spec("web-3")
    };
    assert_eq!(
        t.refused::<rpc::CreateVm>(new(in_lan)).await,
        Code::NetworkNotFound
    );
    assert_eq!(t.refused::<rpc::RestoreVm>(restore("web-4")).await, Code::Denied);
}

#[tokio::test(flavor = "multi_thread")]
async fn team_scoped_admin_token_keeps_access_to_detached_volumes() {
    let mut t = Teams::start().await;
    let user = message!(User {
        name: "ci",
        roles: [message!(RoleBinding {
            role: v1::Role::Admin
        })]
    });
    t.admin::<rpc::CreateUser>(message!(CreateUserRequest { user }))
        .await;
    let role = message!(RoleBinding {
        role: v1::Role::Operator,
        vms: "team=web"
    });
    let token = message!(Token {
        user: "ci",
        roles: [role]
    });
    t.token = t
        .admin::<rpc::CreateToken>(message!(CreateTokenRequest { token }))
        .await
        .text;
    t.stop("web").await;
    t.ada::<rpc::DetachDisk>(detach("web", "web-data")).await.unwrap();
    t.ada::<rpc::AttachDisk>(attach("web", "web-data")).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn team_cannot_join_another_teams_placement_group() {
    let mut t = Teams::start().await;
    let member = |name| VmSpec {
        rules: vec![apart("db")],
        ..spec(name)
    };
    let update = |vm: &str| {
        message!(UpdateVmRequest {
            vm,
            rules: [apart("db")]
        })
    };
    t.run(member("web-2")).await;
    t.ada::<rpc::CreateVm>(new(member("web-3"))).await.unwrap();
    let id = t
        .admin::<rpc::CreateSnapshot>(message!(CreateSnapshotRequest { vm: "web-2" }))
        .await
        .id;
    t.settle(|state| state.vm("web-2").unwrap().snapshot.is_empty())
        .await;
    t.create(member("rival-2")).await;

    assert_eq!(
        t.refused::<rpc::CreateVm>(new(member("web-4"))).await,
        Code::Denied
    );
    assert_eq!(t.refused::<rpc::UpdateVm>(update("web")).await, Code::Denied);
    let change = message!(ChangeVmRequest {
        vm: "web",
        rules: [apart("db")]
    });
    assert_eq!(t.refused::<rpc::ChangeVm>(change).await, Code::Denied);
    let clone = message!(RestoreVmRequest {
        vm: "web-2",
        snapshot: id,
        clone: "web-4"
    });
    assert_eq!(t.refused::<rpc::RestoreVm>(clone.clone()).await, Code::Denied);
    let leave = message!(UpdateVmRequest {
        vm: "web-2",
        clear_rules: true
    });
    t.ada::<rpc::UpdateVm>(leave).await.unwrap();
    assert!(
        t.ada::<rpc::RestoreVm>(clone)
            .await
            .unwrap()
            .spec
            .unwrap()
            .rules
            .is_empty()
    );
    t.ada::<rpc::UpdateVm>(update("web-3"))
        .await
        .expect("it is a member already");
}

#[tokio::test(flavor = "multi_thread")]
async fn team_cannot_load_disk_images_or_others_downloads_into_a_guest() {
    let t = Teams::start().await;
    let with_initrd = |name, image: &str| VmSpec {
        initrd: image.into(),
        ..spec(name)
    };
    let insert = |vm: &str, image: &str| {
        message!(UpdateVmRequest {
            vm,
            cdrom: image.to_owned()
        })
    };
    t.create(spec("rival-2")).await;
    t.admin::<rpc::UpdateVm>(insert("rival-2", DOWNLOAD)).await;
    t.ada::<rpc::CreateVm>(new(with_initrd("web-2", "initrd")))
        .await
        .unwrap();
    for image in ["db.raw", "db.raw.xz", DOWNLOAD] {
        assert_eq!(
            t.refused::<rpc::CreateVm>(new(with_initrd("web-3", image))).await,
            Code::Denied
        );
        let initrd = message!(UpdateVmRequest {
            vm: "web-2",
            initrd: image.to_owned()
        });
        assert_eq!(t.refused::<rpc::UpdateVm>(initrd).await, Code::Denied);
        let kernel = message!(UpdateVmRequest {
            vm: "web-2",
            kernel: image.to_owned()
        });
        assert_eq!(t.refused::<rpc::UpdateVm>(kernel).await, Code::Denied);
        assert_eq!(
            t.ada::<rpc::UpdateVm>(insert("web-2", image))
                .await
                .unwrap_err()
                .field,
            "cdrom"
        );
    }
    let with_cd = VmSpec {
        cdrom: DOWNLOAD.into(),
        ..spec("web-3")
    };
    assert_eq!(
        t.refused::<rpc::CreateVm>(new(with_cd)).await,
        Code::ImageNotFound
    );
    t.ada::<rpc::UpdateVm>(insert("web-2", "setup.iso"))
        .await
        .unwrap();
    t.create(with_initrd("web-3", "db.raw.xz")).await;
    let another = new(with_initrd("web-4", "db.raw.xz"));
    assert_eq!(t.refused::<rpc::CreateVm>(another.clone()).await, Code::Denied);
    t.publish_image("db.raw.xz").await;
    t.ada::<rpc::CreateVm>(another).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_state_their_cause_without_revealing_the_other_team() {
    let t = Teams::start().await;
    let refusal = async |spec: VmSpec, cause: &str| {
        let request = message!(CreateVmRequest { spec, start: true });
        let fault = t.ada::<rpc::CreateVm>(request).await.unwrap_err();
        assert!(fault.message.contains(cause), "{fault}");
    };
    let mac = t.state().vm(OTHER).unwrap().spec.as_ref().unwrap().nics[0]
        .mac
        .clone();
    let nics = vec![message!(VmNic { network: "lan", mac })];
    refusal(
        VmSpec {
            nics,
            ..spec("web-2")
        },
        "is used by VM (hidden)",
    )
    .await;
    refusal(
        VmSpec {
            disks: vec![disk("web-data")],
            ..spec("web-2")
        },
        "is used by VM web;",
    )
    .await;
    refusal(
        VmSpec {
            memory_mib: 9_000,
            ..spec("web-2")
        },
        "not enough memory",
    )
    .await;

    // Only host1 could take the other team's VM.
    t.admin::<rpc::UpdateVm>(message!(UpdateVmRequest {
        vm: OTHER,
        host: String::new()
    }))
    .await;
    t.admin::<rpc::CordonHost>(message!(CordonHostRequest {
        name: "host3",
        reason: "kept for rival"
    }))
    .await;
    let policy = message!(Policy {
        failures_to_tolerate: 1u32,
        enforce: true
    });
    t.admin::<rpc::SetPolicy>(message!(SetPolicyRequest { policy }))
        .await;
    refusal(
        VmSpec {
            memory_mib: OTHER_MIB - 100,
            host: "host1".into(),
            ..spec("web-2")
        },
        "spare capacity",
    )
    .await;
    let fault = t
        .ada::<rpc::MigrateVm>(message!(MigrateVmRequest {
            vm: "web",
            to: "host3"
        }))
        .await
        .unwrap_err();
    assert_eq!(fault.message, "host cordoned");
}

#[tokio::test(flavor = "multi_thread")]
async fn placement_results_do_not_reveal_the_other_team() {
    let mut t = Teams::start().await;
    let together = message!(PlacementRule {
        kind: PlacementRuleKind::Affinity,
        name: "app"
    });
    let beside = |name| VmSpec {
        host: "host2".into(),
        ..spec(name)
    };
    t.run(beside("web-2")).await;
    for (vm, rule) in [
        (OTHER, apart("db")),
        ("web-2", apart("db")),
        (OTHER, together.clone()),
        ("web", together),
    ] {
        t.admin::<rpc::UpdateVm>(message!(UpdateVmRequest { vm, rules: [rule] }))
            .await;
    }
    for vm in ["web", "web-2"] {
        let shown = t
            .ada::<rpc::GetVm>(message!(GetVmRequest { name: vm }))
            .await
            .unwrap();
        assert!(shown.broken_rules[0].contains("(hidden)"), "{shown:?}");
        let explained = t
            .ada::<rpc::ExplainPlacement>(message!(ExplainPlacementRequest { vm }))
            .await
            .unwrap();
        assert!(explained.hosts.iter().any(|fit| fit.best));
        assert!(explained.hosts.iter().all(|fit| (
            fit.memory_free_permille,
            fit.vcpus_free,
            fit.capacity_hidden
        ) == (0, 0, true)));
    }
    t.stop("web-2").await;
    t.ada::<rpc::StartVm>(message!(StartVmRequest { name: "web-2" }))
        .await
        .unwrap();
    t.settle(|state| {
        state
            .vm("web-2")
            .unwrap()
            .reason
            .as_ref()
            .is_some_and(|why| why.message.contains(OTHER))
    })
    .await;
    let http = Http::with_token(&t.cluster, 0, &t.token).await;
    for path in ["/vms", "/vms/web-2"] {
        let text = http.get(path).await.text;
        assert!(text.contains("an anti-affinity rule is not met"), "{text}");
        assert_private(path, &text);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn stored_reasons_are_redacted_in_rest_redfish_and_their_streams() {
    let t = Teams::start().await;
    let http = Http::with_token(&t.cluster, 0, &t.token).await;
    let redfish = Http::anonymous(&t.cluster, 0).and("x-auth-token", &t.token);
    let service = redfish
        .call(Method::GET, "/redfish/v1/EventService", "")
        .await
        .done();
    let mut streams = Vec::new();
    for (client, path) in [
        (&http, "/api/v1/events"),
        (&redfish, service["ServerSentEventUri"].as_str().unwrap()),
    ] {
        let answer = client
            .and("accept", "text/event-stream")
            .send(Method::GET, path, "")
            .await;
        streams.push(answer.into_body().into_data_stream());
    }
    let v1::Migration { id, from, .. } = t
        .ada::<rpc::MigrateVm>(message!(MigrateVmRequest { vm: "web" }))
        .await
        .unwrap();
    // The source reports the target's refusal as plain text.
    let shortage = Space::with_fixed_reserve(777 * MIB).check(999 * MIB);
    let full = v1::Reason {
        details: Vec::new(),
        ..v1::Reason::from(shortage.unwrap_err().to_error("pool default"))
    };
    let abort = Kind::AbortMigration(message!(AbortMigrationRequest {
        host: &from,
        migration: &id,
        reason: full
    }));
    assert_eq!(
        t.cluster.propose(message!(Command { kind: abort })).await.error,
        None
    );

    let task = format!("/redfish/v1/TaskService/Tasks/{id}");
    let mut texts = vec![redfish.call(Method::GET, &task, "").await.text];
    for path in ["/migrations", &format!("/migrations/{id}"), "/events"] {
        texts.push(http.get(path).await.text);
    }
    for mut stream in streams {
        let mut text = String::new();
        while !text.contains("MiB free") {
            text += std::str::from_utf8(&soon("the event", stream.next()).await.unwrap().unwrap()).unwrap();
        }
        texts.push(text);
    }
    for text in texts {
        assert!(text.contains("has (hidden) MiB free"), "{text}");
        assert_private("an aborted migration", &text);
    }
}
