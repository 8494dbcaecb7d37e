//! Tests of a disk that the guest was asked to release, and still has.

use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{AttachDisk, VmDisk};
use drover_state::levels::PENDING_DETACHES;

use crate::backups::support::*;
use crate::common::*;

fn detaching_at(level: u32) -> Cluster {
    let mut c = with_vm_at(level);
    c.ok(detach_disk("vm1", "data"));
    c
}

fn attach(volume: &str, change: impl FnOnce(&mut VmDisk)) -> Kind {
    let mut disk = VmDisk {
        volume: volume.into(),
        ..VmDisk::default()
    };
    change(&mut disk);
    Kind::AttachDisk(AttachDisk {
        vm: "vm1".into(),
        disk: Some(disk),
    })
}

fn disks(c: &Cluster, vm: &str) -> Vec<String> {
    let disks = c.vm(vm).spec.iter().flat_map(|spec| &spec.disks);
    disks.map(|disk| disk.volume.clone()).collect()
}

#[test]
fn backup_has_a_disk_whose_detach_is_pending() {
    let mut c = detaching_at(PENDING_DETACHES);
    let source = backed_up(&mut c, "vm1");
    c.ok(restore_as(&source, "copy"));
    end_job(&mut c, None);
    assert_eq!(disks(&c, "copy"), ["copy-data"]);
}

#[test]
fn withdrawn_detach_keeps_the_disk_and_its_place_after_a_stop() {
    let mut c = detaching_at(PENDING_DETACHES);
    c.ok(attach("data", |_| ()));
    assert_eq!(c.refused(attach("data", |_| ())), Code::VolumeInUse);
    assert_eq!(c.vm("vm1").disk_order, None);
    halt(&mut c, "vm1");
    assert_eq!(disks(&c, "vm1"), ["data"]);
}

#[test]
fn withdrawal_cannot_change_the_disk() {
    let mut c = detaching_at(PENDING_DETACHES);
    assert_eq!(
        c.refused(attach("data", |disk| disk.read_only = true)),
        Code::VolumeInUse
    );
    assert_eq!(
        c.refused(attach("data", |disk| disk.serial = "other".into())),
        Code::VolumeInUse
    );
    halt(&mut c, "vm1");
    assert!(disks(&c, "vm1").is_empty());
}

#[test]
fn entries_of_the_previous_level_keep_their_meaning() {
    let mut c = detaching_at(PENDING_DETACHES - 1);
    assert_eq!(c.refused(attach("data", |_| ())), Code::VolumeInUse);
    assert!(backed_up(&mut c, "vm1").vm.unwrap().volumes.is_empty());
}
