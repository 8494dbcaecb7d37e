//! Tests the names of a clone's volumes.

use drover_proto::v1::SnapshotUpdate;

use crate::common::*;
use crate::recovery::restore::formed;

/// The volumes of a clone of a VM with `disks`, in a cluster that also has the volumes `others`.
fn volumes_of_clone(clone: &str, disks: &[&str], others: &[&str]) -> Vec<String> {
    let mut c = formed("prod", 1_000);
    c.ok(drover_proto::v1::command::Kind::RegisterHost(host_spec("host1")));
    for volume in disks.iter().chain(others) {
        c.ok(create_volume(volume, "", 1 << 20));
    }
    c.ok(create_with_disks("vm1", disks));
    c.run("vm1", "host1");
    let id = c.ok(take("vm1", "nightly")).snapshot.unwrap().id;
    c.ok(news("host1", &id, c.epoch("vm1"), SnapshotUpdate::Done));
    c.ok(clone_anew("vm1", "nightly", clone));
    let disks = c.vm(clone).spec.clone().unwrap().disks;
    disks.into_iter().map(|disk| disk.volume).collect()
}

#[test]
fn taken_volume_name_gets_a_numeric_suffix() {
    assert_eq!(
        volumes_of_clone("vm2", &["data", "data-2", "root"], &["vm2-data"]),
        ["vm2-data-2", "vm2-data-2-2", "vm2-root"]
    );
}

#[test]
fn long_names_are_shortened_and_stay_distinct() {
    let clone = "c".repeat(62);
    assert_eq!(
        volumes_of_clone(&clone, &["root", "data"], &[]),
        [clone.clone(), format!("{}-2", &clone[..61])]
    );
}
