//! Tests that a restored cluster needs proof before it treats a reported run as ended. Level 4 keeps its own results.

use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{AdoptHost, EndRecoveryRequest, SnapshotUpdate, VmPower, VmState};
use drover_state::levels::REPORTED_RUNS;
use drover_state::{State, broken_references, uuid_of};

use crate::common::*;
use crate::recovery::adoption::{cluster_at_level, end, restored_at_level};
use crate::recovery::restore::{confirm_restore, is_on, says};
use crate::recovery::restore_waits::{confirm_off, power_of, reports, stopping};
use crate::storage::identity::rename_vm;
use crate::storage::volume_moves::run_again;

const LEVELS: [u32; 2] = [REPORTED_RUNS - 1, REPORTED_RUNS];

/// A cluster in which the highly available VM `one` runs on host1 with `db`.
fn with_one_at(level: u32) -> Cluster {
    let mut c = cluster_at_level(level);
    c.ok(highly_available(create_with_disks("one", &["db"])));
    c.run("one", "host1");
    c
}

fn restored(backup: &State, lost: &Cluster) -> Cluster {
    restored_at_level(backup, lost, lost.state.feature_level())
}

fn changed(report: Kind, change: impl FnOnce(&mut AdoptHost)) -> Kind {
    let Kind::AdoptHost(mut report) = report else {
        unreachable!()
    };
    change(&mut report);
    Kind::AdoptHost(report)
}

/// A part of a report that is not its last one.
fn partial(report: Kind) -> Kind {
    changed(report, |report| (report.last, report.all) = (false, Vec::new()))
}

fn sent_by(boot_id: &str, installation: &str, report: Kind) -> Kind {
    changed(report, |report| {
        let spec = report.spec.as_mut().unwrap();
        (spec.boot_id, spec.installation) = (boot_id.into(), installation.into());
    })
}

fn without_runs(host: &str) -> Kind {
    says(host, Vec::new(), &[])
}

#[test]
fn copy_of_a_host_cannot_interrupt_the_report_of_its_original() {
    for (boot_id, installation) in [("boot-2", "disk-1"), ("boot-1", "disk-2")] {
        let lost = with_one_at(REPORTED_RUNS);
        let mut c = restored(&lost.state, &lost);
        let original = sent_by("boot-1", "disk-1", reports("host1", &lost.state, Some(true)));
        let copy = sent_by(boot_id, installation, without_runs("host1"));
        c.ok(partial(original.clone()));
        for report in [partial(copy.clone()), copy] {
            let fault = c.fault(report);
            assert_eq!(fault.code, Code::HostNameTaken);
            assert!(fault.message.contains("ctl host confirm-off host1"), "{fault}");
        }
        for report in [original, without_runs("host2"), without_runs("host3")] {
            c.ok(report);
        }
        c.ok(Kind::EndRecovery(EndRecoveryRequest::default()));
        assert_eq!(c.granted("host1"), ["one@1"]);
    }
}

#[test]
fn level_4_takes_another_boot_during_a_report_for_a_reboot() {
    let lost = with_one_at(REPORTED_RUNS - 1);
    let mut c = restored(&lost.state, &lost);
    c.ok(partial(reports("host1", &lost.state, Some(true))));
    c.ok(sent_by("boot-2", "", without_runs("host1")));
    assert_eq!(c.vm("one").state(), VmState::Failed);
    assert!(!c.vm("one").awaits_confirmation);
}

#[test]
fn copy_of_a_host_cannot_end_the_stray_runs_of_a_partial_report() {
    let lost = with_one_at(REPORTED_RUNS);
    let mut c = restored(&lost.state, &lost);
    c.ok(confirm_restore());
    c.ok(delete("one"));
    c.ok(partial(reports("host1", &lost.state, Some(true))));
    let copy = sent_by("boot-2", "", without_runs("host1"));
    assert_eq!(c.refused(copy), Code::HostNameTaken);
    assert_eq!(stopping(&c, "host1"), ["one@1"]);
}

#[test]
fn host_that_reboots_during_its_report_returns_after_a_confirmation() {
    for confirmation in [confirm_off("host1"), confirm_restore()] {
        let lost = with_one_at(REPORTED_RUNS);
        let mut c = restored(&lost.state, &lost);
        c.ok(partial(reports("host1", &lost.state, Some(true))));
        c.ok(confirmation);
        c.ok(sent_by("boot-2", "", without_runs("host1")));
        assert!(c.state.host_is_up("host1"));
        assert_eq!(c.vm("one").state(), VmState::Pending);
    }
}

#[test]
fn host_that_reboots_before_it_has_reported_a_run_needs_no_confirmation() {
    let lost = with_one_at(REPORTED_RUNS);
    let mut c = restored(&lost.state, &lost);
    c.ok(partial(without_runs("host1")));
    c.ok(sent_by("boot-2", "", without_runs("host1")));
    assert!(c.state.host_is_up("host1") && c.vm("one").awaits_confirmation);
}

#[test]
fn heartbeat_from_before_the_restore_does_not_make_its_host_up() {
    for level in LEVELS {
        let lost = with_one_at(level);
        let mut c = restored(&lost.state, &lost);
        let refusal = c.apply(host_up("host1", "boot-1")).err();
        let is_checked = level == REPORTED_RUNS;
        assert_eq!(
            refusal.map(|fault| fault.code),
            is_checked.then_some(Code::HostNotFound)
        );
        assert_eq!(c.state.host_is_up("host1"), !is_checked);
    }
}

/// Checks that `one` may run on host1 until that host reports its end.
fn assert_stray_until_reported(c: &mut Cluster) {
    c.ok(confirm_restore());
    assert_eq!(stopping(c, "host1"), ["one@1"]);
    assert_eq!(power_of(c, "one"), VmPower::On);
    assert_eq!(c.refused(start("one")), Code::Recovering);
    c.ok(report("host1", "one", 1, VmState::Stopped));
    c.ok(start("one"));
}

#[test]
fn run_that_only_an_earlier_attempt_has_reported_is_stray() {
    for level in LEVELS {
        let lost = with_one_at(level);
        let mut c = restored(&lost.state, &lost);
        c.ok(partial(reports("host1", &lost.state, Some(true))));
        c.ok(without_runs("host1"));
        if level == REPORTED_RUNS {
            assert_stray_until_reported(&mut c);
        } else {
            assert_eq!(stopping(&c, "host1"), [""; 0]);
        }
    }
}

#[test]
fn run_that_has_lost_a_volume_is_stray() {
    let lost = with_one_at(REPORTED_RUNS);
    let mut c = restored(&lost.state, &lost);
    c.ok(changed(reports("host1", &lost.state, Some(true)), |report| {
        let runs = report.runs.as_mut().unwrap();
        (runs.ending, report.all) = (std::mem::take(&mut runs.vms), Vec::new());
    }));
    assert_eq!(c.state.host_timeout_ms(), 35_550);
    assert_stray_until_reported(&mut c);
}

#[test]
fn earlier_run_of_a_renamed_vm_is_stray_under_its_old_name() {
    let mut lost = with_one_at(REPORTED_RUNS);
    let backup = lost.state.clone();
    end(&mut lost, "one", stop);
    lost.ok(rename_vm("one", "two"));
    run_again(&mut lost, "two", "host2");
    let mut c = restored(&backup, &lost);
    c.ok(reports("host1", &backup, None));
    c.ok(reports("host2", &lost.state, None));
    c.ok(confirm_restore());
    // The agent has no VMM under the new name, and says so at once.
    c.ok(report("host1", "two", 1, VmState::Stopped));
    assert_eq!(stopping(&c, "host1"), ["one@1"]);
    assert!(c.granted("host2").is_empty());
    c.ok(report("host1", "one", 1, VmState::Stopped));
    assert_eq!(c.granted("host2").len(), 1);
}

#[test]
fn vm_whose_name_was_given_away_is_held_until_its_run_has_ended() {
    let mut lost = with_one_at(REPORTED_RUNS);
    lost.ok(create("two"));
    lost.run("two", "host2");
    end(&mut lost, "two", stop);
    let (backup, uuid) = (lost.state.clone(), uuid_of(lost.vm("one")).to_owned());
    end(&mut lost, "one", delete);
    lost.ok(rename_vm("two", "one"));
    run_again(&mut lost, "one", "host2");
    let mut c = restored(&backup, &lost);
    c.ok(reports("host1", &backup, None));
    c.ok(reports("host2", &lost.state, None));
    c.ok(confirm_restore());
    let aside = c.state.vms().find(|vm| uuid_of(vm) == uuid).unwrap();
    assert_eq!(aside.reason.as_ref().unwrap().code, Code::Held.as_str());
    assert!(c.state.has_stray_run("host1", "one", 1));
    assert!(c.granted("host1").is_empty() && c.granted("host2").is_empty());
}

#[test]
fn renamed_vm_keeps_its_history_if_its_successor_is_reported_first() {
    for level in LEVELS {
        let mut lost = with_one_at(level);
        let migration = lost.copying("one", "host2");
        lost.ok(abort(&migration, "host1", Code::Cancelled));
        lost.ok(take("one", "first"));
        lost.ok(news("host1", "s1", 1, SnapshotUpdate::Done));
        let backup = lost.state.clone();
        end(&mut lost, "one", stop);
        lost.ok(rename_vm("one", "two"));
        run_again(&mut lost, "two", "host2");
        lost.ok(create("one"));
        lost.run("one", "host1");
        let mut c = restored(&backup, &lost);
        c.ok(reports("host1", &lost.state, Some(true)));
        c.ok(reports("host2", &lost.state, Some(true)));
        is_on(&c, "two", "host2", lost.epoch("two"));
        let expected = if level == REPORTED_RUNS { "two" } else { "one" };
        assert_eq!(c.state.migration(&migration).unwrap().vm, expected);
        assert_eq!(c.state.snapshot("s1").unwrap().vm, expected);
        assert_eq!(broken_references(&c.state).is_empty(), level == REPORTED_RUNS);
    }
}
