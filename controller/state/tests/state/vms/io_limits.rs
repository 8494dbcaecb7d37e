//! Tests rate limits of disks and NICs.

use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    AttachDisk, CreateVm, IoLimits, IoLimitsChange, RenameVolumeRequest, SnapshotUpdate, VmDisk, VmSpec,
};
use drover_state::desired;
use drover_state::levels::{IO_LIMITS, level_of};

use crate::backups::support::{backed_up, end_job, halt, restore_as, restore_backup, with_vm};
use crate::common::*;

fn limit(nic: bool, device: &str, [operations_per_s, bandwidth_mib_s, burst_s]: [Option<u64>; 3]) -> Kind {
    let device = device.to_owned();
    let change = IoLimitsChange {
        nic,
        device,
        operations_per_s,
        bandwidth_mib_s,
        burst_s,
    };
    update("vm1", |asked| asked.io_limits = vec![change])
}

/// Sets the limits of the VM, of its disk and of its NIC.
fn limit_all(c: &mut Cluster, rate: u64) {
    for (nic, device) in [(false, ""), (false, "data"), (true, ""), (true, "net")] {
        c.ok(limit(nic, device, [Some(rate), None, None]));
    }
}

fn rates(spec: Option<&VmSpec>) -> Vec<u32> {
    spec.unwrap()
        .io_limits()
        .map(|limits| limits.operations_per_s)
        .collect()
}

/// The effective limits of the disk.
fn of_disk(c: &Cluster) -> Option<[u32; 3]> {
    let spec = c.vm("vm1").spec.as_ref().unwrap();
    let limits = IoLimits::effective(spec.disk_limits, spec.disks[0].limits)?;
    Some([limits.operations_per_s, limits.bandwidth_mib_s, limits.burst_s])
}

#[test]
fn burst_setting_is_kept_until_all_rate_limits_are_removed() {
    let mut c = with_vm();
    c.ok(limit(false, "", [Some(500), None, Some(10)]));
    c.ok(limit(false, "", [Some(0), Some(20), None]));
    assert_eq!(of_disk(&c), Some([0, 20, 10]));
    c.ok(limit(false, "", [None, Some(0), None]));
    assert_eq!(of_disk(&c), None);
    c.ok(limit(false, "", [Some(10), None, None]));
    assert_eq!(of_disk(&c), Some([10, 0, 0]));
}

#[test]
fn device_limits_and_reattachment_cannot_bypass_the_vm_limits() {
    let mut c = with_vm();
    c.ok(limit(false, "", [Some(500), None, Some(10)]));
    c.ok(limit(false, "data", [Some(9_000), Some(20), Some(60)]));
    assert_eq!(of_disk(&c), Some([500, 20, 10]));
    halt(&mut c, "vm1");
    c.ok(detach_disk("vm1", "data"));
    c.ok(attach_disk("vm1", "data"));
    assert_eq!(of_disk(&c), Some([500, 0, 10]));
}

#[test]
fn invalid_limits_are_refused_with_the_valid_range() {
    let mut c = with_vm();
    let limits = Some(IoLimits {
        operations_per_s: 1,
        ..IoLimits::default()
    });
    let spec = Some(VmSpec {
        nic_limits: limits,
        ..vm_spec("vm2")
    });
    let disk = Some(VmDisk {
        volume: "more".into(),
        limits,
        ..VmDisk::default()
    });
    for (kind, words) in [
        (
            limit(false, "", [Some(9), None, None]),
            "is 9; it must be 10 to 10000000",
        ),
        (limit(true, "net", [None, Some(1 << 32), None]), "1 to 1048576"),
        (limit(true, "", [Some(10), None, Some(3_601)]), "1 to 3600"),
        (limit(false, "data", [None, None, Some(5)]), "no rate is limited"),
        (Kind::CreateVm(CreateVm { spec, start: false }), "10 to 10000000"),
        (
            Kind::AttachDisk(AttachDisk {
                vm: "vm1".into(),
                disk,
            }),
            "10 to 10000000",
        ),
    ] {
        assert_eq!(level_of(&kind), IO_LIMITS);
        let fault = c.fault(kind);
        assert!(fault.message.contains(words), "{fault}");
    }
    assert_eq!(c.refused(limit(false, "net", [None; 3])), Code::VolumeNotFound);
    assert_eq!(c.refused(limit(true, "data", [None; 3])), Code::NicNotFound);
}

#[test]
fn io_limit_change_during_migration_is_sent_to_both_hosts() {
    let mut c = with_vm();
    c.copying("vm1", "host2");
    limit_all(&mut c, 100);
    for host in ["host1", "host2"] {
        assert_eq!(rates(desired(&c.state, host).vms[0].spec.as_ref()), [100; 4]);
    }
}

#[test]
fn an_older_snapshot_is_restored_and_cloned_with_the_current_limits() {
    let mut c = with_vm();
    c.ok(take("vm1", ""));
    c.ok(news("host1", "s1", 1, SnapshotUpdate::Done));
    limit_all(&mut c, 100);
    halt(&mut c, "vm1");
    c.ok(clone_anew("vm1", "s1", "copy"));
    assert_eq!(rates(c.vm("copy").spec.as_ref()), [100; 5], "it has two NICs");
    c.ok(restore("vm1", "s1", ""));
    assert_eq!(rates(c.vm("vm1").spec.as_ref()), [100; 4]);
}

#[test]
fn backup_restore_prefers_current_io_limits_to_saved_limits() {
    let mut c = with_vm();
    limit_all(&mut c, 900);
    let source = backed_up(&mut c, "vm1");
    limit_all(&mut c, 100);
    halt(&mut c, "vm1");
    c.ok(Kind::RenameVolume(RenameVolumeRequest {
        name: "data".into(),
        new_name: "renamed".into(),
        ..RenameVolumeRequest::default()
    }));
    let restored = |c: &mut Cluster, kind: Kind, name: &str| {
        c.ok(kind);
        end_job(c, None);
        rates(c.vm(name).spec.as_ref())
    };
    assert_eq!(restored(&mut c, restore_as(&source, "copy"), "copy"), [100; 4]);
    assert_eq!(restored(&mut c, restore_backup(&source, |_| ()), "vm1"), [100; 4]);
    c.ok(delete("vm1"));
    assert_eq!(restored(&mut c, restore_as(&source, "late"), "late"), [900; 4]);
}
