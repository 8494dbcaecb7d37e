//! Tests large VMs, and vCPUs that are added to a running VM. Each host has room for 128 vCPUs.

use crate::common::*;
use crate::recovery::restore::formed_at_level;
use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{BootMode, CreateVm, HostCapacity, HostSpec, SnapshotUpdate, VmSpec, VmState};
use drover_state::desired;
use drover_state::levels::{LARGE_VMS, level_of};

fn register(c: &mut Cluster, host: &str, device_model: u32, supports_guest_options: bool) {
    c.ok(Kind::RegisterHost(HostSpec {
        device_model,
        supports_guest_options,
        capacity: Some(HostCapacity {
            cpus: 16,
            memory_mib: 2 << 20,
        }),
        ..host_with_firmware(host)
    }));
}

fn cluster() -> Cluster {
    let mut c = formed_at_level("prod", 1_000, LARGE_VMS);
    for host in ["host1", "host2", "host3"] {
        register(&mut c, host, 12, true);
    }
    c
}

fn sized(name: &str, vcpus: u32, max_vcpus: u32) -> Kind {
    let spec = Some(VmSpec {
        vcpus,
        max_vcpus,
        ..vm_spec(name)
    });
    Kind::CreateVm(CreateVm { spec, start: true })
}

/// A cluster in which vm1 runs on host1 with 2 of at most 8 vCPUs.
fn running() -> Cluster {
    let mut c = cluster();
    c.ok(sized("vm1", 2, 8));
    c.run("vm1", "host1");
    c
}

fn set(vcpus: u32) -> Kind {
    update("vm1", |asked| asked.vcpus = vcpus)
}

#[test]
fn vcpu_counts_of_a_new_vm_are_validated() {
    let mut c = cluster();
    for (vcpus, max_vcpus, field) in [
        (129, 0, "spec.vcpus"),
        (4, 3, "spec.max_vcpus"),
        (4, 129, "spec.max_vcpus"),
    ] {
        let fault = c.fault(sized("vm1", vcpus, max_vcpus));
        assert_eq!((fault.code, fault.field.as_str()), (Code::InvalidArgument, field));
    }
    c.ok(sized("vm1", 128, 0));
    assert_eq!(level_of(&sized("vm2", 1, 2)), LARGE_VMS);
    assert_eq!(
        level_of(&update("vm1", |asked| asked.max_vcpus = Some(0))),
        LARGE_VMS
    );
}

#[test]
fn a_running_vm_gets_more_vcpus_up_to_its_maximum() {
    let mut c = running();
    c.ok(set(4));
    assert_eq!(desired(&c.state, "host1").vms[0].spec.as_ref().unwrap().vcpus, 4);
    assert_eq!(c.state.usage("host1").vcpus, 4);
    for (change, why) in [
        (set(3), "cannot be removed"),
        (set(9), "a maximum of 8"),
        (
            update("vm1", |asked| asked.max_vcpus = Some(16)),
            "maximum of vCPUs",
        ),
    ] {
        let fault = c.fault(change);
        assert!(
            fault.code == Code::VmState && fault.message.contains(why),
            "{fault}"
        );
    }
    c.ok(set(8));
    c.ok(stop("vm1"));
    c.ok(report("host1", "vm1", 1, VmState::Stopped));
    assert_eq!(c.fault(set(9)).field, "max_vcpus");
    c.ok(update("vm1", |asked| {
        (asked.vcpus, asked.max_vcpus) = (9, Some(0))
    }));
}

#[test]
fn vcpu_hot_plug_is_rejected_during_a_snapshot_or_migration() {
    let mut c = running();
    c.ok(take("vm1", "before"));
    assert_eq!(c.refused(set(3)), Code::SnapshotActive);
    c.ok(news("host1", "s1", 1, SnapshotUpdate::Done));
    c.ok(set(3));
    c.copying("vm1", "host2");
    assert_eq!(c.refused(set(4)), Code::MigrationActive);
}

#[test]
fn vcpu_hot_plug_needs_capacity_on_the_host() {
    let mut c = running();
    c.ok(sized("large", 125, 0));
    c.run("large", "host1");
    let fault = c.fault(set(4));
    assert!(
        fault.message.contains("not enough vCPUs: 1 of 128 free"),
        "{fault}"
    );
    c.ok(set(3));
}

#[test]
fn older_hosts_cannot_run_a_vm_with_max_vcpus() {
    let mut c = running();
    register(&mut c, "host2", 11, true);
    register(&mut c, "host3", 12, false);
    for (host, why) in [("host2", "needs 12"), ("host3", "agent is too old")] {
        let fault = c.fault(plan("vm1", host));
        assert!(fault.message.contains(why), "{fault}");
    }
}

#[test]
fn uefi_with_1_tib_needs_a_cpu_profile_with_large_pages() {
    let uefi = |cpu_profile: &str, memory_mib| {
        let spec = Some(VmSpec {
            boot: BootMode::Uefi.into(),
            kernel: String::new(),
            cdrom: "setup.iso".into(),
            cpu_profile: cpu_profile.into(),
            memory_mib,
            ..vm_spec("vm1")
        });
        Kind::CreateVm(CreateVm { spec, start: false })
    };
    assert_eq!(
        cluster().fault(uefi("baseline", 1 << 20)).field,
        "spec.memory_mib"
    );
    cluster().ok(uefi("baseline", 991 << 10));
    let mut c = cluster();
    c.ok(uefi("cluster", 1 << 20));
    let fault = c.fault(update("vm1", |asked| asked.cpu_profile = "x86-64-v3".into()));
    assert!(
        fault.field == "memory_mib" && fault.message.contains("1 GiB pages"),
        "{fault}"
    );
}

#[test]
fn guest_with_an_agent_port_migrates_only_to_hosts_that_support_it() {
    let mut c = cluster();
    let spec = Some(VmSpec {
        guest_agent: true,
        ..vm_spec("vm1")
    });
    c.ok(Kind::CreateVm(CreateVm { spec, start: true }));
    c.run("vm1", "host1");
    register(&mut c, "host2", 12, false);
    let fault = c.fault(plan("vm1", "host2"));
    assert!(fault.message.contains("too old for the guest agent"), "{fault}");
    c.ok(plan("vm1", "host3"));
}
