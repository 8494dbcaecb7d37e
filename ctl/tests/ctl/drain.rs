//! Drains, placement and the cluster's policy.

use drover_proto::v1::{self, DrainPhase};
use drover_proto::{ApiError, Code};

use crate::fake::{Fake, migration, vm};
use crate::host::drained;
use crate::maintenance::{reason, spawn};

/// An empty host1, whose drain has shut `db` down.
fn restarting(why: Option<v1::Reason>) -> Fake {
    let fake = drained(DrainPhase::Empty, None);
    change_db(&fake, |db| {
        (db.to, db.was_stopped, db.reason) = (String::new(), true, why)
    });
    fake
}

fn change_db(fake: &Fake, change: impl FnOnce(&mut v1::DrainedVm)) {
    change(&mut fake.state().hosts[0].drain.as_mut().unwrap().vms[0]);
}

#[test]
fn a_drain_names_the_vms_that_have_not_begun_to_migrate() {
    let fake = drained(DrainPhase::Moving, None);
    let why = "web is being snapshotted";
    fake.state().hosts[0].drain.as_mut().unwrap().waits = Vec::from_iter(reason(Code::SnapshotActive, why));
    assert!(fake.run("host drain host1 --timeout 1ms").stderr.contains(why));
    assert!(fake.run("host show host1").stdout.contains(why));
}

#[test]
fn a_drain_waits_until_a_vm_that_it_has_shut_down_runs_again() {
    let fake = restarting(None);
    assert!(
        fake.run("host show host1")
            .stdout
            .contains("db was shut down, and does not run again yet")
    );
    let mut ctl = spawn(fake.ctl("host drain host1 --on-stuck stop"));
    ctl.await_note("waiting for db to run again");
    change_db(&fake, |db| db.to = "host3".into());
    let ended = ctl.end();
    assert!(
        ended.code == Some(0) && ended.stderr.contains("host3"),
        "{ended:?}"
    );
}

#[test]
fn a_drain_names_a_vm_that_can_run_only_on_the_host() {
    let fake = restarting(reason(Code::NoHostFits, "only host1 has its pool"));
    let line = "db was shut down, and stays off until `ctl host restore host1`: only host1 has its pool";
    let ended = fake.run("host drain host1");
    assert!(ended.code == Some(0) && ended.stdout.contains(line), "{ended:?}");
    assert!(fake.run("host drain host1 --quiet").stderr.contains(line));
}

#[test]
fn a_drain_fails_if_a_vm_that_it_has_shut_down_does_not_run_again() {
    for (why, exit, cause) in [
        (
            reason(Code::VmmDied, "cannot allocate memory"),
            1,
            "cannot allocate memory [vmm_died]",
        ),
        (None, 7, "it is starting [timeout]"),
    ] {
        let fake = restarting(why);
        fake.state()
            .vms
            .insert("db".into(), (vm("db", v1::VmState::Starting), Vec::new()));
        let ended = fake.run("host drain host1 --timeout 1ms");
        assert_eq!((ended.code, ended.stdout.as_str()), (Some(exit), ""), "{ended:?}");
        let error = ended.stderr.lines().last().unwrap();
        assert!(
            error.contains("host1 itself is empty, but db") && error.ends_with(cause),
            "{error}"
        );
    }
}

#[test]
fn failed_migrations_are_not_blamed_on_capacity() {
    let fake = drained(
        DrainPhase::Failed,
        reason(Code::NoHostFits, "db cannot be migrated"),
    );
    let why = reason(Code::VmmDied, "failed on host2 and host3");
    change_db(&fake, |db| (db.to, db.reason) = (String::new(), why));
    let said = fake.run("host drain host1").stderr;
    assert!(
        said.contains("remove the cause") && !said.contains("capacity"),
        "{said}"
    );
}

#[test]
fn a_host_that_a_maintenance_run_needs_is_refused_its_vms() {
    let fake = drained(DrainPhase::Empty, None);
    fake.state().refuse_all = Some(ApiError::new(Code::Maintenance, "run 7 needs host1"));
    for line in ["host restore host1", "host uncordon host1"] {
        assert_eq!(fake.run(line).code, Some(4), "{line}");
    }
}

#[test]
fn a_failed_drain_advises_what_helps_against_its_reason() {
    for (code, advice, stop_helps) in [
        ("host_down", "ctl host confirm-off host1", false),
        ("no_host_fits", "ctl placement explain", true),
        ("deadline_exceeded", "--deadline", true),
    ] {
        let why = v1::Reason {
            code: code.into(),
            message: "why".into(),
            details: Vec::new(),
        };
        let said = drained(DrainPhase::Failed, Some(why))
            .run("host drain host1")
            .stderr;
        assert!(
            said.contains(advice) && said.contains("ctl host restore host1"),
            "{said}"
        );
        assert_eq!(said.contains("--on-stuck stop"), stop_helps, "{said}");
    }
}

#[test]
fn a_dry_run_shows_the_plan_says_that_its_times_are_assumed_and_drains_nothing() {
    let fake = Fake::start();
    fake.state().drain_plan = v1::DrainPlan {
        host: "host1".into(),
        moves: vec![v1::PlannedMove {
            vm: "db".into(),
            to: "host2".into(),
            expected_ms: 2_300,
            ..Default::default()
        }],
        expected_ms: 2_300,
        no_spare: None,
        times_assumed: true,
        ceph_obstacle: None,
        data: vec![v1::PlannedData {
            description: "snapshot nightly of db".into(),
            ..Default::default()
        }],
        side_effects: Vec::new(),
    };
    let ended = fake.run("host drain host1 --dry-run");
    assert!(ended.stdout.contains("host2"), "{ended:?}");
    let notes = "1 of 1 VMs can be migrated, in about 2.3 s\nThe times are assumed";
    assert!(ended.stderr.contains(notes), "{ended:?}");
    assert!(
        ended.stdout.contains("snapshot nightly of db") && ended.stderr.contains("--with-data"),
        "{ended:?}"
    );
    assert_eq!(
        fake.run("host drain host1 --dry-run -o json").json()["times_assumed"],
        true
    );
    let notes = fake.run("host drain host1 --dry-run --with-data").stderr;
    assert!(
        notes.contains("can be migrated\n") && notes.contains("the drain takes about 2.3 s"),
        "{notes}"
    );
    assert_eq!(fake.calls("drain_host"), 0);
}

#[test]
fn options_that_older_controllers_would_ignore_are_refused_before_any_change() {
    let fake = drained(DrainPhase::Empty, None);
    fake.state().feature_level = 2;
    for (line, code) in [
        ("host drain host1 --with-data", 4),
        ("host remove host1 --keep-record", 1),
    ] {
        let ended = fake.run(line);
        assert!(
            ended.code == Some(code) && ended.stderr.contains("needs feature level 3"),
            "{ended:?}"
        );
    }
    assert_eq!(fake.calls("drain_host") + fake.calls("remove_host"), 0);
}

#[test]
fn a_restored_host_takes_vms_again() {
    let fake = drained(DrainPhase::Empty, None);
    assert_eq!(fake.run("host restore host1 --only db --none").code, Some(2));
    let ended = fake.run("host restore host1 --only db");
    assert_eq!(ended.stdout, "host1 takes VMs again\n", "{ended:?}");
    assert_eq!(fake.calls("restore_host"), 1);
}

#[test]
fn a_restore_says_which_vms_have_returned() {
    let fake = drained(DrainPhase::Empty, None);
    for (name, host) in [("db", "host1"), ("web", "host2")] {
        let mut running = vm(name, v1::VmState::Running);
        running.placement.as_mut().unwrap().host = host.into();
        fake.state().vms.insert(name.into(), (running, Vec::new()));
    }
    let web = v1::DrainedVm {
        vm: "web".into(),
        to: "host2".into(),
        ..v1::DrainedVm::default()
    };
    fake.state().hosts[0].drain.as_mut().unwrap().vms.push(web);
    let ended = fake.run("host restore host1");
    assert_eq!(
        ended.stdout, "host1 takes VMs again; VMs that have returned: db\n",
        "{ended:?}"
    );
    assert!(ended.stderr.contains("web stays on host2"), "{ended:?}");
}

#[test]
fn balance_migrates_only_with_apply() {
    let fake = Fake::start();
    let running = vm("vm1", v1::VmState::Running);
    fake.state().vms.insert("vm1".into(), (running, Vec::new()));
    fake.state().migration = vec![migration(v1::MigrationPhase::Done)];
    fake.state().balance_plan.moves = vec![v1::BalanceMove {
        vm: "vm1".into(),
        from: "host1".into(),
        to: "host2".into(),
        reason: "host1 is full".into(),
    }];
    for (line, migrations) in [("balance", 0), ("balance --apply", 1)] {
        let ended = fake.run(line);
        assert!(
            ended.code == Some(0) && ended.stdout.contains("host1 is full"),
            "{ended:?}"
        );
        assert_eq!(fake.calls("migrate_vm"), migrations, "{line}");
    }
}

#[test]
fn a_placement_is_explained_by_each_hosts_score_or_obstacle() {
    let fake = Fake::start();
    fake.state().fits = vec![
        v1::HostFit {
            host: "host1".into(),
            obstacle: Some(v1::Reason {
                code: "no_host_fits".into(),
                message: "runs db2".into(),
                details: Vec::new(),
            }),
            ..Default::default()
        },
        v1::HostFit {
            host: "host2".into(),
            memory_free_permille: 875,
            blocked_network: "lan".into(),
            best: true,
            ..Default::default()
        },
    ];
    let shown = fake.run("placement explain db1").stdout;
    let rows: Vec<&str> = shown.lines().collect();
    assert!(rows[1].contains("runs db2"), "{shown}");
    assert!(rows[2].contains("best") && rows[2].contains("87 %"), "{shown}");
    assert!(rows[2].contains("drops the traffic of network lan"), "{shown}");
}

#[test]
fn the_policy_is_set_and_shown() {
    let fake = Fake::start();
    let shown = fake.run("cluster set failures-to-tolerate 2 --enforce").stdout;
    assert_eq!(
        shown,
        "host failures to tolerate: 2 (enforced); balancing: manual\n"
    );
    let policy = &fake.run("cluster set balance on -o json").json()["policy"];
    assert_eq!(policy["balance"], true);
    assert_eq!(policy["failures_to_tolerate"], 2);
    assert_eq!(fake.calls("get_cluster"), 0);
}
