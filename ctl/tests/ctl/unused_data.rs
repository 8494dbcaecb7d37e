//! Data that belongs to no volume. The fake finds `db.7` in every pool.

use drover_proto::v1::{self, DrainPhase};

use crate::cluster::host;
use crate::fake::Fake;
use crate::host::drained;

/// host1 is drained with its data. It shares the pool `nfs` with host2.
fn cluster(pools: &[&str]) -> Fake {
    let fake = drained(DrainPhase::Empty, None);
    {
        let mut state = fake.state();
        state.hosts.push(host("host2"));
        state.hosts[0].drain.as_mut().unwrap().with_data = true;
        state.hosts[0].spec.as_mut().unwrap().pools = pools.iter().map(|pool| (*pool).to_owned()).collect();
        state.hosts[1].spec.as_mut().unwrap().pools = vec!["local-host2".into(), "nfs".into()];
    }
    fake
}

#[test]
fn a_drain_and_a_removal_name_unused_data_and_succeed() {
    for command in [
        "host drain host1",
        "host drain host1 --with-data",
        "host drain host1 --with-data --dry-run",
        "host remove host1",
        "host remove host1 -o json",
    ] {
        let ended = cluster(&["local-host1", "nfs"]).run(command);
        assert!(
            ended.code == Some(0) && !ended.stdout.contains("safe to remove"),
            "{ended:?}"
        );
        for part in [
            "(db.7)",
            "ctl pool scan local-host1",
            "ctl volume adopt local-host1",
        ] {
            assert!(ended.stderr.contains(part), "{command}: {ended:?}");
        }
    }
}

#[test]
fn unused_data_in_the_pools_of_other_hosts_does_not_concern_a_drain() {
    let ended = cluster(&["nfs"]).run("host drain host1 --with-data");
    assert!(ended.stdout.contains("has no data, safe to remove"), "{ended:?}");
}

#[test]
fn a_drain_that_cannot_scan_does_not_claim_that_there_is_no_data() {
    let fake = cluster(&["local-host1"]);
    fake.state().hidden_hosts = true;
    let ended = fake.run("host drain host1 --with-data");
    assert!(
        ended.code == Some(0) && ended.stdout.contains("may contain other data"),
        "{ended:?}"
    );
}

#[test]
fn keep_data_names_a_file_only_if_the_volume_has_one() {
    for initialized in [false, true] {
        let fake = Fake::start();
        fake.state().volumes = vec![v1::Volume {
            name: "db".into(),
            pool: "nfs".into(),
            content_id: 7,
            initialized,
            ..v1::Volume::default()
        }];
        let ended = fake.run("volume delete db --keep-data");
        assert_eq!(ended.code, Some(0), "{ended:?}");
        assert_eq!(ended.stdout.contains("data-7.raw"), initialized, "{ended:?}");
    }
}

#[test]
fn a_drain_with_data_and_a_removal_name_the_trash_in_the_hosts_pools() {
    for command in ["host drain host1 --with-data", "host remove host1"] {
        let fake = cluster(&["local-host1", "nfs"]);
        for (id, pool) in [("own@1", "local-host1"), ("shared@2", "nfs")] {
            fake.state().trash.push(v1::TrashEntry {
                id: id.into(),
                pool: pool.into(),
                ..Default::default()
            });
        }
        let ended = fake.run(command);
        assert!(ended.stderr.contains("entries of the trash: own@1;"), "{ended:?}");
    }
}
