//! The migration policies of VMs and the cluster, and the options of one migration that override them.

use drover_proto::v1::{MigrationPhase, VmState};
use drover_proto::{ApiError, Code};
use serde_json::json;

use crate::availability::assert_says;
use crate::fake::{Fake, migration, vm};
use crate::vm::with_vm1;

#[test]
fn each_setting_of_a_vm_is_set_kept_turned_off_and_reset() {
    let fake = Fake::start();
    fake.state().feature_level = 3;
    for (line, expected) in [
        (
            "create vm1 --image probe --max-downtime 1s --allow-postcopy",
            json!([1000, null, true, null]),
        ),
        (
            "set vm1 --migration-throttle 80 --migration-bandwidth 1G",
            json!([1000, 80, true, 1024]),
        ),
        (
            "set vm1 --migration-throttle off --no-postcopy --migration-bandwidth unlimited",
            json!([1000, 0, false, 0]),
        ),
        (
            "set vm1 --reset-migration-policy downtime,postcopy",
            json!([null, 0, null, 0]),
        ),
        (
            "set vm1 --reset-migration-policy all --max-downtime 50ms",
            json!([50, null, null, null]),
        ),
    ] {
        let vm = fake.run(&format!("vm {line} -o json")).json();
        let keys = [
            "max_downtime_ms",
            "max_throttle_percent",
            "allow_postcopy",
            "bandwidth_mib_s",
        ];
        let policy = keys.map(|key| vm["spec"]["migration_policy"][key].clone());
        assert_eq!(json!(policy), expected, "{line}");
    }
    assert_says(&fake, "vm show vm1", 0, "max downtime 50 ms");
}

#[test]
fn the_policy_of_the_cluster_is_set_and_reset() {
    let fake = Fake::start();
    for (options, policy) in [
        (
            "--max-downtime 300ms --migration-throttle off",
            "max downtime 300 ms, no throttle",
        ),
        ("--reset-migration-policy all", "default"),
    ] {
        assert_says(
            &fake,
            &format!("cluster set {options}"),
            0,
            &format!("migration policy: {policy}"),
        );
    }
}

#[test]
fn a_migration_can_turn_off_what_a_policy_allows() {
    let fake = with_vm1(vm("vm1", VmState::Running));
    let line = "migrate vm1 --detach --throttle off --no-postcopy --bandwidth unlimited";
    assert_says(&fake, line, 0, "m1");
    let sent = fake.state().overrides.unwrap();
    assert_eq!(sent.to_string(), "no throttle, no post-copy, unlimited bandwidth");
}

#[test]
fn bad_values_and_older_clusters_are_refused_with_the_remedy() {
    let fake = with_vm1(vm("vm1", VmState::Running));
    fake.state().feature_level = 2;
    for (line, code, words) in [
        (
            "vm create vm2 --image probe --allow-postcopy",
            1,
            "upgrade all controllers",
        ),
        ("vm set vm1 --max-downtime 1s", 1, "upgrade all controllers"),
        ("vm set vm1 --migration-throttle 0", 2, "between 1 and 99, or off"),
        ("vm set vm1 --migration-bandwidth 0", 2, "or unlimited"),
        (
            "vm set vm1 --allow-postcopy --no-postcopy",
            2,
            "cannot be used with",
        ),
        (
            "cluster set --no-postcopy --feature-level hold",
            2,
            "cannot be used with",
        ),
        ("cluster set --no-postcopy balance on", 2, "run two commands"),
    ] {
        assert_says(&fake, line, code, words);
    }
    assert_eq!(
        fake.calls("create_vm") + fake.calls("update_vm") + fake.calls("update_settings"),
        0
    );
}

#[test]
fn a_migration_that_does_not_converge_names_the_commands_that_change_its_limits() {
    for (code, is_advised) in [(Code::NoConvergence, true), (Code::LinkLost, false)] {
        let fake = with_vm1(vm("vm1", VmState::Running));
        let mut aborted = migration(MigrationPhase::Aborted);
        aborted.reason = Some(ApiError::new(code, "so it is").into());
        fake.state().migration = vec![aborted];
        let ended = fake.run("migrate vm1 host2");
        assert_eq!(ended.code, Some(6), "{ended:?}");
        for command in [
            "`ctl vm set vm1`",
            "`ctl cluster set`",
            "`ctl host set HOST --migration-bandwidth SIZE`",
        ] {
            assert_eq!(ended.stderr.contains(command), is_advised, "{ended:?}");
        }
    }
}
