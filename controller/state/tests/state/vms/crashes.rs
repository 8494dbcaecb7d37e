//! Tests crash reports, NMIs, generation IDs, and the device model of a run.

use crate::common::*;
use crate::recovery::restore::formed_at_level;
use drover_proto::Code;
use drover_proto::crash::CONSOLE_BYTES_MAX;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    CrashKind, GuestCrash, HostSpec, ReportVmRequest, SendNmiRequest, SnapshotUpdate, VmDevices, VmState,
};
use drover_state::levels::GUEST_CRASHES;
use drover_state::limits::CRASH_CONSOLES_MAX;
use drover_state::{desired, without_secrets};

fn register(c: &mut Cluster, host: &str, device_model: u32) {
    c.ok(Kind::RegisterHost(HostSpec {
        device_model,
        ..host_spec(host)
    }));
}

/// A cluster in which vm1 runs on host1 in epoch 1.
fn running(level: u32) -> Cluster {
    let mut c = formed_at_level("prod", 1_000, level);
    for host in ["host1", "host2", "host3"] {
        register(&mut c, host, 12);
    }
    c.ok(create("vm1"));
    c.run("vm1", "host1");
    c
}

fn report_with(vm: &str, change: impl FnOnce(&mut ReportVmRequest)) -> Kind {
    let mut report = ReportVmRequest {
        host: "host1".into(),
        vm: vm.into(),
        epoch: 1,
        ..ReportVmRequest::default()
    };
    change(&mut report);
    Kind::ReportVm(report)
}

fn panic_of(vm: &str) -> Kind {
    report_with(vm, |report| {
        report.crash = Some(GuestCrash {
            kind: CrashKind::Panic.into(),
            console: b"secret".repeat(1000),
            ..GuestCrash::default()
        });
    })
}

fn runs_with_model(device_model: u32) -> Kind {
    report_with("vm1", |report| {
        report.set_state(VmState::Running);
        report.devices = Some(VmDevices {
            device_model,
            ..VmDevices::default()
        });
    })
}

fn nmi() -> Kind {
    Kind::SendNmi(SendNmiRequest {
        name: "vm1".into(),
        ..SendNmiRequest::default()
    })
}

fn crash_of(c: &Cluster, vm: &str) -> GuestCrash {
    c.vm(vm).last_crash.clone().unwrap()
}

#[test]
fn crash_is_recorded_once_does_not_end_the_run_and_is_kept_afterwards() {
    let mut c = running(GUEST_CRASHES);
    let events = c.events_of(panic_of("vm1"));
    assert!(matches!(&events[..], [event] if event.starts_with("vm.panicked") && !event.contains("secret")));
    assert!(c.events_of(panic_of("vm1")).is_empty());
    assert_eq!(
        (c.vm("vm1").state(), crash_of(&c, "vm1").current),
        (VmState::Running, true)
    );
    assert!(
        without_secrets(c.vm("vm1"))
            .last_crash
            .unwrap()
            .console
            .is_empty()
    );
    c.ok(report_failure("host1", "vm1", 1, Code::GuestPanicked));
    let crash = crash_of(&c, "vm1");
    assert_eq!((crash.current, crash.console.len()), (false, CONSOLE_BYTES_MAX));
}

#[test]
fn crash_is_no_longer_current_after_the_vmm_reboots_the_guest() {
    let rebooted = |console: &[u8]| {
        report_with("vm1", |report| {
            report.crash = Some(GuestCrash {
                rebooted: true,
                console: console.repeat(1000),
                ..GuestCrash::default()
            });
        })
    };
    for was_reported in [false, true] {
        let mut c = running(GUEST_CRASHES);
        if was_reported {
            c.ok(panic_of("vm1"));
        }
        assert_eq!(c.events_of(rebooted(b"secret")).len(), usize::from(!was_reported));
        assert!(c.events_of(rebooted(b"secret")).is_empty() && !crash_of(&c, "vm1").current);
        assert_eq!(c.events_of(rebooted(b"second")).len(), 1);
        assert_eq!(c.events_of(panic_of("vm1")).len(), 1);
    }
}

#[test]
fn oldest_crash_console_output_is_evicted_at_the_limit() {
    let mut c = running(GUEST_CRASHES);
    c.ok(panic_of("vm1"));
    for number in 0..CRASH_CONSOLES_MAX {
        assert!(!crash_of(&c, "vm1").console.is_empty());
        let vm = format!("other{number}");
        c.now_ms += 1;
        c.ok(create(&vm));
        c.run(&vm, "host1");
        c.ok(panic_of(&vm));
        c.ok(report_failure("host1", &vm, 1, Code::GuestPanicked));
    }
    assert!(crash_of(&c, "vm1").console.is_empty() && !crash_of(&c, "other0").console.is_empty());
}

#[test]
fn pending_nmi_is_cleared_when_vm_fails() {
    let mut c = running(GUEST_CRASHES);
    c.ok(nmi());
    let first = desired(&c.state, "host1").vms[0].nmi;
    c.ok(nmi());
    assert!(0 < first && first < desired(&c.state, "host1").vms[0].nmi);
    c.ok(runs_with_model(10));
    assert_eq!(c.refused(nmi()), Code::DeviceMissing);
    c.ok(report_failure("host1", "vm1", 1, Code::VmmDied));
    assert_eq!(c.vm("vm1").nmi, 0);
    assert_eq!(c.refused(nmi()), Code::VmState);
}

#[test]
fn only_a_restore_changes_the_vm_generation_id() {
    let mut c = running(GUEST_CRASHES);
    let generation = |c: &Cluster| desired(&c.state, "host1").vms[0].generation.clone();
    let first = generation(&c);
    c.ok(take("vm1", "before"));
    c.ok(news("host1", "s1", 1, SnapshotUpdate::Done));
    let halt = |c: &mut Cluster| {
        c.ok(stop("vm1"));
        c.ok(report("host1", "vm1", c.epoch("vm1"), VmState::Stopped));
    };
    halt(&mut c);
    c.ok(restore("vm1", "before", ""));
    c.ok(place("vm1", "host1", 1));
    let second = generation(&c);
    assert!(!first.is_empty() && !second.is_empty() && first != second);
    let number = c.vm("vm1").restore.as_ref().unwrap().number;
    c.ok(begin("host1", "vm1", 2, number));
    assert_eq!(generation(&c), second);
    halt(&mut c);
    c.ok(start("vm1"));
    c.ok(place("vm1", "host1", 2));
    assert_eq!(generation(&c), second);
}

#[test]
fn device_model_12_is_not_offered_while_a_rollback_is_possible() {
    for (level, offered) in [(2, 11), (3, 12)] {
        assert_eq!(
            desired(&running(level).state, "host1").vms[0].device_model,
            offered
        );
    }
}

#[test]
fn migration_preserves_device_model() {
    let mut c = running(GUEST_CRASHES);
    c.ok(runs_with_model(10));
    let id = c.copying("vm1", "host2");
    c.ok(commit(&id, "host2", "vm1", 2));
    c.ok(finish(&id, 10));
    register(&mut c, "host3", 10);
    c.ok(plan("vm1", "host3"));
}
