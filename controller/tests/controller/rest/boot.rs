//! Tests boot modes and the CD.

use drover_proto::v1::{self, Role};
use drover_state::State;
use drover_state::levels::BOOT_CHOICES;
use serde_json::{Value, json};

use super::changes::member_of_web;
use super::keep_up;
use crate::support::callers::host_spec;
use crate::support::http::Http;
use crate::support::{Cluster, patient, until};

#[tokio::test(flavor = "multi_thread")]
async fn scoped_operator_creates_a_uefi_vm_and_changes_cd_and_boot_order() {
    let cluster = Cluster::start(1, &patient()).await;
    let has_level = || (cluster.node(0).read(State::feature_level) >= BOOT_CHOICES).then_some(());
    until("all controllers know the boot options", has_level).await;
    let mut spec = v1::HostSpec {
        pools: vec!["default".into()],
        device_model: 11,
        supports_firmware: true,
        firmware: vec!["uefi".into()],
        ..host_spec("host1", "127.0.0.1:1")
    };
    spec.images.push(v1::Image {
        name: "setup.iso".into(),
        kind: "iso".into(),
        ..v1::Image::default()
    });
    for (number, image) in spec.images.iter_mut().enumerate() {
        image.blake3 = format!("{number:064x}");
    }
    keep_up(&cluster, 0, "host1", spec).await;
    let admin = Http::with_role(&cluster, 0, Role::Admin).await;
    assert_eq!(
        admin.get("/hosts/host1").await.done()["firmware"],
        json!(["uefi"])
    );
    let ada = member_of_web(&cluster, &admin).await;
    let boot = |vm: Value| {
        let keys = [
            "boot",
            "boot_order",
            "boot_once",
            "cdrom",
            "uefi_variables",
            "disks",
        ];
        json!(keys.map(|key| vm["spec"][key].clone()))
    };

    let new = json!({"name": "web", "memory_mib": 128, "labels": ["team=web"], "boot": "uefi", "cdrom": "setup.iso"});
    assert_eq!(ada.post("/vms", new.clone()).await.refusal(403).0, "denied");
    for image in ["probe", "setup.iso"] {
        let publication = json!({"kind": "image", "name": image, "teams": ["team=web"]});
        admin.post("/publications", publication).await.done();
    }
    assert_eq!(
        boot(ada.post("/vms", new).await.done()),
        json!(["uefi", ["disk", "cdrom"], null, "setup.iso", "web-efivars", []])
    );
    let change = json!({"cdrom": null, "boot_order": ["cdrom"], "boot_once": "disk"});
    assert_eq!(
        boot(ada.patch("/vms/web", change).await.done()),
        json!(["uefi", ["cdrom", "disk"], "disk", null, "web-efivars", []])
    );
    let change = json!({"boot_order": null, "boot_once": null});
    assert_eq!(
        boot(ada.patch("/vms/web", change).await.done()),
        json!(["uefi", ["disk", "cdrom"], null, null, "web-efivars", []])
    );
    for (change, field) in [
        (json!({"boot": "efi"}), "boot"),
        (json!({"boot_order": ["disk", "disk"]}), "boot_order"),
        (json!({"boot_once": "network"}), "boot_once"),
        (json!({"boot_disk": ""}), "boot_disk"),
        (json!({"kernel": "probe"}), "kernel"),
    ] {
        assert_eq!(ada.patch("/vms/web", change).await.refusal(400).1, field);
    }
    let refused = admin.delete("/volumes/web-efivars").await;
    assert_eq!(refused.refusal(409).0, "volume_in_use");

    for volume in ["system", "data"] {
        admin
            .post("/volumes", json!({"name": volume, "size_bytes": 1 << 20}))
            .await
            .done();
        admin
            .post("/vms/web/disks", json!({"volume": volume}))
            .await
            .done();
    }
    assert_eq!(ada.get("/vms/web").await.done()["spec"]["boot_disk"], "system");
    let changed = ada.patch("/vms/web", json!({"boot_disk": "data"})).await.done();
    assert_eq!(changed["spec"]["boot_disk"], "data");
    assert_eq!(changed["spec"]["disks"][1]["volume"], "system");
}
