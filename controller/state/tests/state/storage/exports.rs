//! Tests volumes on NBD exports: their validation, and the placement of their VMs.

use crate::common::*;
use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{CreateVolume, DeleteVolume, HostSpec, ResizeVolume, Volume};

const URI: &str = "nbd://10.0.0.5:10809/data";

fn on_export(name: &str, export: &str, change: impl Fn(&mut Volume)) -> Kind {
    let mut volume = Volume {
        name: name.into(),
        export: export.into(),
        size_bytes: 1_000 * 512,
        ..Volume::default()
    };
    change(&mut volume);
    Kind::CreateVolume(CreateVolume { volume: Some(volume) })
}

#[test]
fn nbd_volume_has_no_pool_and_its_export_is_unique() {
    let mut c = Cluster::new();
    let made = c
        .ok(on_export("data", "nbd://10.0.0.5/data", |_| {}))
        .volume
        .unwrap();
    assert_eq!(
        (made.export.as_str(), made.pool.as_str(), made.content_id),
        (URI, "", 0)
    );
    assert!(
        made.writer_generation > 0,
        "its record begins beyond any before it"
    );
    for (kind, code, field) in [
        (
            on_export("other", URI, |_| {}),
            Code::VolumeExists,
            "volume.export",
        ),
        (
            on_export("other", "nbds://h/x", |_| {}),
            Code::InvalidArgument,
            "volume.export",
        ),
        (
            on_export("other", "nbd://h/x", |volume| volume.size_bytes = 513),
            Code::InvalidArgument,
            "volume.export",
        ),
        (
            on_export("other", "nbd://h/x", |volume| volume.pool = "default".into()),
            Code::InvalidArgument,
            "volume.pool",
        ),
        (
            on_export("other", "nbd://h/x", |volume| volume.image = "probe".into()),
            Code::InvalidArgument,
            "volume.image",
        ),
        (
            Kind::ResizeVolume(ResizeVolume {
                name: "data".into(),
                size_bytes: 1 << 30,
            }),
            Code::InvalidArgument,
            "name",
        ),
    ] {
        let fault = c.apply(kind.clone()).unwrap_err();
        assert_eq!(
            (fault.code, fault.field.as_str()),
            (code, field),
            "{kind:?}: {fault}"
        );
    }
    // Deleting the volume does not remove the data on the export.
    c.ok(create_with_disks("vm1", &["data"]));
    c.run("vm1", "host1");
    c.ok(stop("vm1"));
    c.ok(report("host1", "vm1", 1, drover_proto::v1::VmState::Stopped));
    c.ok(delete("vm1"));
    c.ok(Kind::DeleteVolume(DeleteVolume {
        name: "data".into(),
        remove_content: true,
        purge: false,
    }));
    for host in ["host1", "host2", "host3"] {
        assert!(drover_state::desired(&c.state, host).removals().is_empty());
    }
}

#[test]
fn vm_with_nbd_volume_needs_an_nbd_host_and_cannot_be_snapshotted() {
    let mut c = Cluster::new();
    for (host, exports) in [("host2", "it is switched off"), ("host3", "")] {
        c.ok(Kind::RegisterHost(HostSpec {
            exports: exports.into(),
            ..host_spec(host)
        }));
    }
    c.ok(on_export("data", URI, |_| {}));
    c.ok(on_export("disc", "nbd://10.0.0.5/disc", |volume| {
        volume.read_only = true
    }));
    let fault = c.apply(create_with_disks("vm1", &["disc"])).unwrap_err();
    assert!(fault.message.contains("disc:ro"), "{fault}");
    c.ok(create_with_disks("vm1", &["data", "disc:ro"]));
    assert_eq!(c.refused(place("vm1", "host2", 0)), Code::NoHostFits);
    assert_eq!(c.refused(place("vm1", "host3", 0)), Code::ProtocolVersion);
    c.run("vm1", "host1");
    let said = c.apply(plan("vm1", "host2")).unwrap_err();
    assert!(
        said.message
            .contains("host2 cannot take vm1: no volumes on NBD exports: it is switched off"),
        "{said}"
    );
    let said = c.apply(take("vm1", "s")).unwrap_err();
    assert_eq!(said.code, Code::SnapshotUnavailable);
    assert!(said.message.contains("volume data on nbd://"), "{said}");
    // A read-only export allows snapshots, because snapshots omit read-only disks.
    c.ok(create_with_disks("vm2", &["disc:ro"]));
    c.run("vm2", "host1");
    c.ok(take("vm2", "s"));
}
