//! Tests that after a cluster restore, a VM runs only with a valid run permission, an agent's report, or the final confirmation.

use drover_proto::Code;
use drover_proto::text::Text;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    AdoptVolume, ConfirmHostOffRequest, EndLeaseChange, EndRecoveryRequest, HostRuns, HostSpec, KeeperTerms,
    RemoveHostRequest, RenameVolumeRequest, ResizeVolume, SnapshotUpdate, StateSnapshot, VmPower, VmState,
    WitnessRef,
};
use drover_state::{State, desired, power, with_restore_wait};
use prost::Message;

use crate::common::*;
use crate::hosts::unreachable::fence;
use crate::recovery::adoption::{cluster, end, report_of, restored, restored_at_level, with_one};
use crate::recovery::restore::{confirm_restore, formed_at_level, is_on};
use crate::storage::volume_moves::{move_to, with_both_pools};

const HOSTS: [&str; 3] = ["host1", "host2", "host3"];
const REMEDY: &str = "ctl cluster restore --end";

fn changed_report(host: &str, state: &State, change: impl FnOnce(&mut HostRuns)) -> Kind {
    let Kind::AdoptHost(mut report) = report_of(host, state) else {
        unreachable!()
    };
    change(report.runs.as_mut().unwrap());
    Kind::AdoptHost(report)
}

/// The report of a host whose last desired state came from `state`.
pub fn reports(host: &str, state: &State, running: Option<bool>) -> Kind {
    changed_report(host, state, |runs| {
        runs.vms.iter_mut().for_each(|run| run.running = running);
    })
}

fn end_by_itself() -> Kind {
    Kind::EndRecovery(EndRecoveryRequest::default())
}

/// Reports the runs in `state` for all hosts of the backup, and ends the recovery without a confirmation.
fn recover(c: &mut Cluster, state: &State, running: Option<bool>) {
    for host in HOSTS {
        c.ok(reports(host, state, running));
    }
    c.ok(end_by_itself());
    assert_eq!(State::decode(&c.state.encode()).unwrap(), c.state);
}

pub fn confirm_off(host: &str) -> Kind {
    Kind::ConfirmHostOff(ConfirmHostOffRequest {
        name: host.into(),
        ..ConfirmHostOffRequest::default()
    })
}

pub fn power_of(c: &Cluster, vm: &str) -> VmPower {
    power(&c.state, c.vm(vm), c.now_ms + 3_600_000)
}

fn shown_reason(c: &Cluster, vm: &str) -> String {
    with_restore_wait(c.vm(vm).clone())
        .reason
        .unwrap_or_default()
        .message
}

pub fn stopping(c: &Cluster, host: &str) -> Vec<String> {
    let runs = desired(&c.state, host).stopping.into_iter();
    runs.map(|run| format!("{}@{}", run.vm, run.epoch)).collect()
}

fn terms(number: u64) -> KeeperTerms {
    KeeperTerms {
        number,
        witnesses: vec![WitnessRef {
            name: "host2".into(),
            is_controller: false,
            addrs: vec!["10.0.0.2:7102".into()],
        }],
        lease_ms: 5_000,
        drift_margin_ms: 500,
    }
}

#[test]
fn running_vm_continues_without_restore_confirmation() {
    let old = with_one();
    let mut c = restored(&old.state, &old);
    c.ok(reports("host1", &old.state, Some(true)));
    assert!(c.granted("host1").is_empty());
    recover(&mut c, &old.state, Some(true));
    assert_eq!(c.granted("host1"), ["one@1"]);
    end(&mut c, "one", stop);
    assert_eq!(power_of(&c, "one"), VmPower::Off);
    c.ok(start("one"));
    assert_eq!(c.serve_queue(&["host2", "host3"]), ["one@host1"]);
}

#[test]
fn recovery_event_states_whether_all_hosts_reported() {
    let old = with_one();
    for (last, expected) in [
        (
            reports("host3", &old.state, Some(true)),
            "all hosts have reported their VMs",
        ),
        (
            confirm_off("host3"),
            "every host has reported its VMs or is confirmed to be off",
        ),
    ] {
        let mut c = restored(&old.state, &old);
        c.ok(reports("host1", &old.state, Some(true)));
        c.ok(reports("host2", &old.state, Some(true)));
        c.ok(last);
        let events = c.events_of(end_by_itself());
        let expected = format!("cluster.recovered: {expected}: the recovery is complete");
        assert!(events.contains(&expected), "{events:?}");
    }
}

#[test]
fn a_host_that_has_not_reported_cannot_be_fenced() {
    let old = with_one();
    let mut c = restored(&old.state, &old);
    let fault = c.fault(fence("host1"));
    assert_eq!(fault.code, Code::Recovering);
    assert!(fault.message.contains(REMEDY), "{fault}");
}

#[test]
fn recovery_temporarily_raises_host_timeout_to_maximum() {
    let old = with_one();
    let mut c = restored(&old.state, &old);
    recover(&mut c, &old.state, Some(true));
    let timeout_ms = |c: &Cluster| c.state.timeout_ms_of(c.state.host("host1").unwrap());
    assert_eq!(timeout_ms(&c), 35_550);
    let id = c.state.lease_change().unwrap().id;
    c.ok(Kind::EndLeaseChange(EndLeaseChange { id }));
    assert_eq!(timeout_ms(&c), old.state.host_timeout_ms());
}

#[test]
fn possibly_frozen_vm_waits_for_restore_confirmation() {
    for running in [Some(false), None] {
        let old = with_one();
        let mut c = restored(&old.state, &old);
        recover(&mut c, &old.state, running);
        assert!(c.granted("host1").is_empty());
        assert!(shown_reason(&c, "one").contains(REMEDY));
        assert_eq!(c.refused(plan("one", "host2")), Code::Recovering);
        assert!(
            c.state
                .awaited_confirmation()
                .unwrap()
                .message
                .contains("1 of 1 VMs")
        );
        c.ok(confirm_restore());
        assert_eq!(c.granted("host1"), ["one@1"]);
        assert_eq!(
            (shown_reason(&c, "one"), c.state.awaited_confirmation()),
            (String::new(), None)
        );
    }
}

#[test]
fn failover_waits_for_restore_confirmation() {
    let old = with_one();
    let mut c = restored(&old.state, &old);
    recover(&mut c, &old.state, Some(false));
    c.ok(host_down("host1"));
    assert_eq!(c.serve_queue(&[]), ["one:recovering"]);
    c.ok(confirm_off("host1"));
    assert_eq!(c.refused(place("one", "host2", 1)), Code::Recovering);
    c.ok(confirm_restore());
    assert_eq!(c.serve_queue(&["host3"]), ["one@host2"]);
}

#[test]
fn stopped_vm_cannot_start_before_restore_confirmation() {
    let mut old = with_one();
    old.ok(take("one", ""));
    old.ok(news("host1", "s1", 1, SnapshotUpdate::Done));
    end(&mut old, "one", stop);
    let mut c = restored(&old.state, &old);
    recover(&mut c, &old.state, None);
    c.ok(stop("one"));
    assert_eq!(power_of(&c, "one"), VmPower::On);
    for command in [start("one"), restore("one", "s1", "")] {
        assert!(c.fault(command).message.contains(REMEDY));
    }
    c.ok(confirm_restore());
    assert_eq!(power_of(&c, "one"), VmPower::Off);
    c.ok(start("one"));
}

#[test]
fn new_vm_cannot_use_existing_volume_before_restore_confirmation() {
    let old = cluster();
    let mut c = restored(&old.state, &old);
    recover(&mut c, &old.state, None);
    c.ok(create_volume("new", "", 1 << 20));
    c.ok(create_with_disks("two", &["new"]));
    c.run("two", "host1");
    assert_eq!(c.granted("host1").len(), 1);
    assert_eq!(c.refused(create_with_disks("three", &["db"])), Code::Recovering);
    c.ok(confirm_restore());
    c.ok(create_with_disks("three", &["db"]));
}

#[test]
fn recovery_skips_a_missing_host_only_if_it_is_confirmed_off() {
    let mut old = cluster();
    old.ok(Kind::RegisterHost(HostSpec {
        installation: "disk-1".into(),
        ..host_spec("host1")
    }));
    old.ok(create("one"));
    old.run("one", "host1");
    for confirms_all in [false, true] {
        let mut c = restored(&old.state, &old);
        for host in ["host2", "host3"] {
            c.ok(report_of(host, &old.state));
        }
        assert_eq!(c.refused(end_by_itself()), Code::Recovering);
        if confirms_all {
            c.ok(confirm_restore());
        } else {
            c.ok(confirm_off("host1"));
            c.ok(end_by_itself());
        }
        assert_eq!(c.vm("one").reason.as_ref().unwrap().code, "held");
        assert_eq!(shown_reason(&c, "one").contains(REMEDY), !confirms_all);
        assert_eq!(c.apply(start("one")).is_ok(), confirms_all);
    }
}

#[test]
fn restore_confirmation_depends_on_feature_level_of_new_cluster() {
    let old = formed_at_level("prod", 1_000, 2);
    assert!(restored(&old.state, &old).state.awaits_confirmation());
    assert!(!restored_at_level(&old.state, &old, 2).state.awaits_confirmation());
    let mut c = formed_at_level("prod", 5_000, 2);
    let mut pieces = crate::recovery::restore::pieces(&cluster().state).into_iter();
    let refusal = pieces.find_map(|piece| c.apply(piece).err());
    assert_eq!(refusal.unwrap().code, Code::ProtocolVersion);
}

#[test]
fn late_report_of_a_running_guest_replaces_the_frozen_run() {
    for (successor, is_down) in [("one", false), ("two", false), ("one", true), ("two", true)] {
        let mut old = with_one();
        let backup = old.state.clone();
        old.ok(Kind::RegisterHost(host_spec("host4")));
        end(&mut old, "one", delete);
        old.ok(highly_available(create_with_disks(successor, &["db"])));
        old.run(successor, "host4");
        let mut c = restored(&backup, &old);
        recover(&mut c, &backup, Some(false));
        if is_down {
            c.ok(host_down("host1"));
        }
        c.ok(reports("host4", &old.state, Some(true)));
        c.ok(host_up("host1", "boot-1"));
        is_on(&c, successor, "host4", old.epoch(successor));
        assert_eq!(stopping(&c, "host1"), ["one@1"]);
        c.ok(report("host1", "one", 1, VmState::Stopped));
        assert_eq!(c.granted("host4").len(), 1);
    }
}

#[test]
fn expired_run_does_not_block_the_running_guest_in_any_report_order() {
    for is_expired_first in [false, true] {
        let mut old = with_one();
        let backup = old.state.clone();
        end(&mut old, "one", delete);
        old.ok(highly_available(create_with_disks("one", &["db"])));
        old.run("one", "host2");
        let mut c = restored(&backup, &old);
        let mut all = [
            reports("host2", &old.state, Some(true)),
            reports("host1", &backup, Some(false)),
        ];
        if is_expired_first {
            all.reverse();
        }
        for report in all {
            c.ok(report);
        }
        c.ok(confirm_restore());
        assert_eq!(c.granted("host2").len(), 1, "{is_expired_first}");
    }
}

/// A restored cluster in which host1 still runs the VM `one`, whose volume has since passed to the VM `two` on host2.
fn with_stray_run(is_reported_first: bool) -> Cluster {
    let mut old = with_one();
    let backup = old.state.clone();
    end(&mut old, "one", delete);
    old.ok(highly_available(create_with_disks("two", &["db"])));
    old.run("two", "host2");
    let mut c = restored(&backup, &old);
    let mut all = [
        reports("host2", &old.state, None),
        reports("host1", &backup, None),
    ];
    if is_reported_first {
        all.reverse();
    }
    for report in all {
        c.ok(report);
    }
    c.ok(confirm_restore());
    c
}

#[test]
fn vm_waits_until_stale_vm_using_its_volume_stops() {
    for is_reported_first in [false, true] {
        let mut c = with_stray_run(is_reported_first);
        assert_eq!(stopping(&c, "host1"), ["one@1"]);
        c.ok(stop("one"));
        c.ok(report("host1", "one", 1, VmState::Running));
        assert!(c.granted("host2").is_empty());
        assert!(shown_reason(&c, "two").contains("the agent on host1"));
        assert_eq!(power_of(&c, "one"), VmPower::On);
        c.ok(report("host1", "one", 1, VmState::Stopped));
        assert_eq!(c.granted("host2"), ["two@1"]);
        assert_eq!(
            (power_of(&c, "one"), stopping(&c, "host1").len()),
            (VmPower::Off, 0)
        );
    }
}

#[test]
fn host_reboot_or_confirm_off_releases_volume_of_stale_vm() {
    for proof in [confirm_off("host1"), host_up("host1", "boot-2")] {
        let mut c = with_stray_run(true);
        c.ok(host_down("host1"));
        assert!(c.granted("host2").is_empty());
        c.ok(proof);
        assert_eq!(c.granted("host2"), ["two@1"]);
    }
}

#[test]
fn an_outdated_run_does_not_resume_when_its_host_returns() {
    let mut old = with_one();
    let backup = old.state.clone();
    end(&mut old, "one", delete);
    old.ok(highly_available(create_with_disks("two", &["db"])));
    old.run("two", "host2");
    let mut c = restored(&backup, &old);
    c.ok(reports("host1", &backup, Some(false)));
    c.ok(host_down("host1"));
    c.ok(reports("host2", &old.state, Some(true)));
    c.ok(confirm_restore());
    c.ok(host_up("host1", "boot-1"));
    assert!(c.granted("host1").is_empty());
    // The desired state omits the outdated run, so the agent stops its VMM.
    assert!(desired(&c.state, "host1").vms.is_empty());
    assert_eq!(c.granted("host2"), ["two@1"]);
}

#[test]
fn host_with_stale_vm_cannot_be_replaced_until_confirmed_off() {
    let installed = |installation: &str| {
        Kind::RegisterHost(HostSpec {
            installation: installation.into(),
            ..host_spec("host1")
        })
    };
    let mut c = with_stray_run(true);
    c.ok(installed("disk-1"));
    c.ok(host_down("host1"));
    let remove = Kind::RemoveHost(RemoveHostRequest {
        name: "host1".into(),
        ..RemoveHostRequest::default()
    });
    for command in [installed("disk-2"), remove] {
        assert!(c.fault(command).message.contains("ctl host confirm-off host1"));
    }
    c.ok(installed("disk-1"));
    c.ok(confirm_off("host1"));
    c.ok(installed("disk-2"));
}

#[test]
fn unattached_data_is_protected_until_the_final_confirmation() {
    let old = cluster();
    let mut c = restored(&old.state, &old);
    recover(&mut c, &old.state, None);
    c.ok(Kind::RegisterHost(with_both_pools("host1")));
    for command in [
        move_to("db", "fast"),
        Kind::ResizeVolume(ResizeVolume {
            name: "db".into(),
            size_bytes: 16 << 20,
        }),
        Kind::RenameVolume(RenameVolumeRequest {
            name: "db".into(),
            new_name: "other".into(),
            ..RenameVolumeRequest::default()
        }),
        Kind::AdoptVolume(AdoptVolume::default()),
    ] {
        assert!(c.fault(command).message.contains(REMEDY));
    }
    c.ok(confirm_restore());
    c.ok(move_to("db", "fast"));
}

#[test]
fn error_marks_the_waiting_vm_name_for_redaction() {
    let old = with_one();
    let mut c = restored(&old.state, &old);
    recover(&mut c, &old.state, Some(false));
    let refusal = Text::from(&c.fault(start("one")));
    let marked = refusal
        .arguments()
        .iter()
        .map(|name| &refusal.full()[name.bytes()]);
    assert_eq!(marked.collect::<Vec<_>>(), ["one"]);
}

#[test]
fn volume_of_a_stray_run_cannot_be_attached_until_the_run_ends() {
    let old = with_one();
    let mut c = restored(&old.state, &old);
    c.ok(confirm_restore());
    c.ok(delete("one"));
    c.ok(reports("host1", &old.state, Some(true)));
    assert_eq!(c.refused(create_with_disks("two", &["db"])), Code::Recovering);
    c.ok(report("host1", "one", 1, VmState::Stopped));
    c.ok(create_with_disks("two", &["db"]));
}

#[test]
fn host_report_overrides_lease_terms_from_backup() {
    let old = cluster();
    let mut backup = StateSnapshot::decode(old.state.encode().as_slice()).unwrap();
    backup.hosts[0].terms = vec![terms(1)];
    backup.witnesses = terms(1).witnesses;
    let backup = State::decode(&backup.encode_to_vec()).unwrap();
    let mut c = restored(&backup, &old);
    assert!(c.state.host("host1").unwrap().terms.is_empty() && c.state.witnesses().is_empty());
    c.ok(changed_report("host1", &backup, |runs| {
        runs.terms = vec![terms(9), terms(7), terms(9)];
    }));
    assert_eq!(c.state.host("host1").unwrap().terms, [terms(7), terms(9)]);
}

#[test]
fn a_report_with_invalid_terms_is_refused() {
    let old = cluster();
    let mut c = restored(&old.state, &old);
    let changes: [fn(&mut Vec<KeeperTerms>); 6] = [
        |all| all.extend((2..9).map(terms)),
        |all| all[0].number = u64::MAX,
        |all| all[0].lease_ms = u64::MAX,
        |all| all[0].witnesses.extend(terms(1).witnesses),
        |all| all[0].witnesses[0].name = "../x".into(),
        |all| all[0].witnesses[0].addrs[0] = "nowhere".into(),
    ];
    for change in changes {
        let report = changed_report("host1", &old.state, |runs| {
            runs.terms = vec![terms(1)];
            change(&mut runs.terms);
        });
        assert_eq!(c.fault(report).field, "runs.terms");
    }
}

#[test]
fn reported_terms_may_have_up_to_fifteen_witnesses() {
    let old = cluster();
    let mut c = restored(&old.state, &old);
    let witness = |number: usize| WitnessRef {
        name: format!("c{number}"),
        ..terms(1).witnesses.remove(0)
    };
    let with_witnesses = |count: usize| {
        changed_report("host1", &old.state, |runs| {
            runs.terms = vec![terms(1)];
            runs.terms[0].witnesses = (0..count).map(witness).collect();
        })
    };
    assert_eq!(c.fault(with_witnesses(16)).field, "runs.terms");
    c.ok(with_witnesses(15));
    assert_eq!(c.state.host("host1").unwrap().terms[0].witnesses.len(), 15);
}
