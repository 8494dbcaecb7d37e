//! Tests exports of volumes: which content may be read, and which commands invalidate an export in progress.

use crate::common::*;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    CreateVolume, ExportVolumeRequest, ResizeVolume, SnapshotUpdate, VmState, Volume, VolumeContent,
};
use drover_proto::{ApiError, Code};
use drover_state::{check_content_unchanged, volume_content};

const MIB: u64 = 1 << 20;

/// A cluster in which vm1 runs with `data`, which it writes, and `base`, which it reads. Its snapshot s1, `nightly`, is ready.
fn cluster() -> Cluster {
    let mut c = Cluster::new();
    for volume in ["base", "data", "free"] {
        c.ok(create_volume(volume, "", 8 * MIB));
    }
    c.ok(create_with_disks("vm1", &["base:ro", "data"]));
    c.run("vm1", "host1");
    c.ok(take("vm1", "nightly"));
    assert_eq!(refusal(&c, "data", "s1"), Code::SnapshotNotReady);
    c.ok(news("host1", "s1", 1, SnapshotUpdate::Done));
    c
}

fn content(c: &Cluster, volume: &str, snapshot: &str) -> Result<VolumeContent, ApiError> {
    let request = ExportVolumeRequest {
        volume: volume.into(),
        snapshot: snapshot.into(),
    };
    volume_content(&c.state, &request)
}

fn refusal(c: &Cluster, volume: &str, snapshot: &str) -> Code {
    content(c, volume, snapshot).unwrap_err().code
}

#[test]
fn a_volume_is_exported_only_after_its_writer_has_stopped() {
    let mut c = cluster();
    content(&c, "base", "").unwrap();
    assert_eq!(refusal(&c, "data", ""), Code::VolumeInUse);
    c.ok(stop("vm1"));
    assert_eq!(refusal(&c, "data", ""), Code::VolumeInUse, "it is only stopping");
    c.ok(report("host1", "vm1", 1, VmState::Stopped));
    assert_eq!(
        content(&c, "data", "").unwrap().volume.as_ref(),
        c.state.volume("data")
    );
    assert_eq!(refusal(&c, "none", ""), Code::VolumeNotFound);
}

#[test]
fn export_rejects_volume_of_pending_clone() {
    let mut c = cluster();
    let clone = c.ok(restore("vm1", "nightly", "vm2")).vm.unwrap();
    let disks = clone.spec.unwrap().disks;
    let own = disks.iter().find(|disk| !disk.read_only).unwrap();
    assert_eq!(refusal(&c, &own.volume, ""), Code::VolumeInUse);
}

#[test]
fn a_snapshot_exports_its_writable_disks_until_it_is_deleted() {
    let mut c = cluster();
    let found = content(&c, "data", "vm1/nightly").unwrap();
    assert_eq!((found.snapshot.as_str(), found.slot), ("s1", 2));
    assert_eq!(content(&c, "data", "s1").unwrap(), found);
    for volume in ["base", "free"] {
        assert_eq!(refusal(&c, volume, "s1"), Code::VolumeNotFound);
    }
    for snapshot in ["nightly", "vm2/nightly", "s2"] {
        assert_eq!(refusal(&c, "data", snapshot), Code::SnapshotNotFound);
    }
    check_content_unchanged(&c.state, &found).unwrap();
    c.ok(drop_snapshot("vm1", "nightly"));
    let fault = check_content_unchanged(&c.state, &found).unwrap_err();
    assert!(fault.message.contains("s1 was deleted"), "{fault}");
}

#[test]
fn every_command_that_can_change_the_data_invalidates_an_export() {
    let resize = Kind::ResizeVolume(ResizeVolume {
        name: "data".into(),
        size_bytes: 9 * MIB,
    });
    let run = || vec![place("vm1", "host1", 1)];
    let stop_again = vec![stop("vm1"), report("host1", "vm1", 2, VmState::Stopped)];
    let restored = [
        vec![restore("vm1", "nightly", "")],
        run(),
        vec![begin("host1", "vm1", 2, 2)],
    ];
    for (volume, commands, words) in [
        (
            "data",
            [vec![start("vm1")], run(), stop_again].concat(),
            "was started",
        ),
        ("data", vec![resize], "was resized"),
        ("data", restored.concat(), "was restored"),
        ("free", vec![attach_disk("vm1", "free")], "write access"),
        (
            "free",
            vec![delete_volume("free"), create_volume("free", "", 8 * MIB)],
            "was deleted",
        ),
    ] {
        let mut c = cluster();
        c.ok(stop("vm1"));
        c.ok(report("host1", "vm1", 1, VmState::Stopped));
        let [exported, only_read] = [volume, "base"].map(|volume| content(&c, volume, "").unwrap());
        for command in commands {
            c.ok(command);
        }
        let fault = check_content_unchanged(&c.state, &exported).unwrap_err();
        assert!(
            fault.code == Code::VolumeChanged && fault.message.contains(words),
            "{fault}"
        );
        check_content_unchanged(&c.state, &only_read).unwrap();
    }
}

#[test]
fn nbd_volume_export_is_rejected_with_a_suggested_copy_command() {
    let mut c = Cluster::new();
    let volume = Some(Volume {
        name: "data".into(),
        export: "nbd://san/a,b".into(),
        size_bytes: 4096,
        ..Volume::default()
    });
    c.ok(Kind::CreateVolume(CreateVolume { volume }));
    let fault = content(&c, "data", "").unwrap_err();
    let options = "'driver=raw,size=4096,file.driver=nbd,file.host=san,file.port=10809,file.export=a,,b'";
    assert!(fault.message.contains(options), "{fault}");
}
