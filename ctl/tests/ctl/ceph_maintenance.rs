//! Drains, maintenance runs and removals of hosts that run Ceph.

use drover_proto::v1::MaintenanceStep::Draining;
use drover_proto::v1::{self, CephPhase, DrainPhase};

use crate::ceph::{dead_disk, status};
use crate::fake::Fake;
use crate::host::drained;
use crate::maintenance::{done, running, script, spawn};

/// host1 with an OSD, and an ended drain that `change` modifies.
fn storage_host(change: impl FnOnce(&mut v1::Drain)) -> Fake {
    let fake = drained(DrainPhase::Empty, None);
    fake.state().feature_level = 4;
    fake.state().hosts[0].ceph.get_or_insert_default().osds = 1;
    change(fake.state().hosts[0].drain.as_mut().unwrap());
    fake
}

fn obstacle() -> v1::Reason {
    v1::Reason {
        code: "ceph_unsafe".into(),
        message: "osd.2 on host3 is down".into(),
        details: Vec::new(),
    }
}

#[test]
fn the_wait_the_dry_run_and_the_host_show_the_obstacle() {
    let fake = storage_host(|drain| {
        drain.set_phase(DrainPhase::Moving);
        drain.ceph_obstacle = Some(obstacle());
    });
    fake.state().drain_plan.ceph_obstacle = Some(obstacle());
    for line in [
        "host drain host1 --timeout 1ms",
        "host drain host1 --dry-run",
        "host show host1",
    ] {
        let ended = fake.run(line);
        let said = ended.stdout + &ended.stderr;
        assert!(said.contains(&obstacle().message), "{said}");
    }
}

#[test]
fn a_run_shows_the_obstacle_and_warns_if_ceph_was_not_asked() {
    let fake = storage_host(|drain| {
        drain.set_phase(DrainPhase::Moving);
        drain.ceph_obstacle = Some(obstacle());
    });
    script(&fake, [running(&[Draining])]);
    let mut ctl = spawn(fake.ctl("maintenance run --update"));
    ctl.await_note("waiting for host1 to be empty: osd.2 on host3 is down");
    let mut drain = fake.state().hosts[0].drain.clone().unwrap();
    (drain.phase, drain.ignore_ceph) = (DrainPhase::Empty.into(), true);
    fake.state().hosts[0].drain = Some(drain);
    ctl.await_note("warning: Ceph was not asked");
    script(&fake, [done(1)]);
    assert_eq!(ctl.end().code, Some(0));
}

#[test]
fn a_drain_that_ceph_has_refused_advises_its_status() {
    let ended = drained(DrainPhase::Failed, Some(obstacle())).run("host drain host1");
    assert_eq!((ended.code, ended.stdout.as_str()), (Some(4), ""));
    assert!(
        ended.stderr.contains("`ctl ceph status`") && !ended.stderr.contains("--on-stuck"),
        "{ended:?}"
    );
}

#[test]
fn a_host_with_osds_is_safe_to_reboot_only_if_ceph_was_asked_and_never_safe_to_remove() {
    for flags in [(false, false), (false, true), (true, false), (true, true)] {
        let fake = storage_host(|drain| (drain.ignore_ceph, drain.with_data) = flags);
        let (said, is_ignored) = (fake.run("host drain host1").stdout, flags.0);
        assert_eq!(said.contains("safe to reboot"), !is_ignored, "{said}");
        assert_eq!(said.contains("Ceph was not asked"), is_ignored, "{said}");
        assert!(!said.contains("safe to remove"), "{said}");
    }
}

#[test]
fn ceph_is_ignored_only_on_request() {
    for (option, is_ignored) in [("", false), ("--ignore-ceph", true)] {
        let fake = storage_host(|_| {});
        fake.run(&format!("host drain host1 --no-wait {option}"));
        script(&fake, [done(1)]);
        fake.run(&format!("maintenance run --update {option}"));
        fake.run(&format!("host remove host1 {option}"));
        assert_eq!(fake.state().ignore_ceph, [is_ignored; 2]);
        let options = fake.state().maintenance.starts[0].options.clone().unwrap();
        assert_eq!(options.ignore_ceph, is_ignored);
    }
}

#[test]
fn a_restore_waits_for_the_permit_and_warns_of_its_own_dead_disk() {
    let fake = storage_host(|_| {});
    let disks = ["host1", "host2"].map(|name| dead_disk(name, CephPhase::Ready));
    fake.state().ceph = status(disks.into());
    fake.state().hosts[0].ceph.get_or_insert_default().has_permit = true;
    assert_eq!(fake.run("host restore host1 --no-wait").code, Some(0));
    let ended = fake.run("host restore host1 --timeout 1ms");
    assert!(
        ended.code == Some(7) && ended.stderr.contains("the Ceph daemons of host1"),
        "{ended:?}"
    );
    fake.state().hosts[0].ceph.get_or_insert_default().has_permit = false;
    let ended = fake.run("host restore host1");
    assert_eq!(
        ended.stderr,
        "warning: osd.3 on host1 is down; see `ctl ceph status`\n"
    );
    assert_eq!(ended.code, Some(0));
}

#[test]
fn a_removal_says_who_removes_the_hosts_daemons() {
    for (daemons, words) in [
        (
            vec![dead_disk("host1", CephPhase::Leaving)],
            "are being removed (osd.3)",
        ),
        (vec![], "remove them with Ceph's tools"),
    ] {
        let fake = storage_host(|_| {});
        fake.state().ceph = status(daemons);
        let ended = fake.run("host remove host1");
        assert!(ended.code == Some(0) && ended.stderr.contains(words), "{ended:?}");
    }
}

#[test]
fn a_host_without_ceph_causes_no_question_about_it() {
    let fake = drained(DrainPhase::Empty, None);
    for line in ["host drain host1", "host restore host1", "host remove host1"] {
        assert_eq!(fake.run(line).code, Some(0), "{line}");
    }
    assert_eq!(fake.calls("get_ceph"), 0);
}
