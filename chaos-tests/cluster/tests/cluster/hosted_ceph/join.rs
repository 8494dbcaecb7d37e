//! A set-up of Ceph with refused disks, and with kills at each step.

use drover_chaos_cluster::storage_site::Site;

use super::osd_uuids;
use crate::quickstart::assert_has;

const JOIN: &str = "ctl ceph join /dev/nvme1n1";
const WIPE: &str = "ctl ceph join /dev/nvme1n1 --wipe";
const ADD_PATH: &str = "losetup --find --show --partscan /run/lab/disks/nvme1n1";
const DIGEST: &str = "sync /dev/nvme1n1; cksum /run/lab/disks/nvme1n1";

fn refuse_disks(site: &Site, second_path: &str) {
    let node = site.on("node1");
    node.run("mv /usr/bin/ceph-mgr /root/");
    node.await_refusal(JOIN, "apt install ceph-mgr");
    node.run("mv /root/ceph-mgr /usr/bin/");

    node.run("mke2fs -q -t ext4 /dev/nvme1n1; mkdir /mnt/disk; mount -o ro,noload /dev/nvme1n1 /mnt/disk");
    let before = node.run(DIGEST);
    node.await_refusal(WIPE, "is mounted at /mnt/disk");
    node.await_refusal(
        &format!("ctl ceph join {second_path} --wipe"),
        "is mounted at /mnt/disk",
    );
    node.run("umount /mnt/disk");
    node.await_refusal(
        &format!("exec 3<> /dev/nvme1n1; {WIPE} 3<&-; true"),
        "is held by process",
    );
    node.await_refusal(JOIN, "--wipe");
    assert_has(&node.run(&format!("{WIPE} --dry-run")), "nothing was changed");
    assert_eq!(node.run(DIGEST), before, "a refused disk has changed");
    node.run("test ! -e /etc/ceph/ceph.conf");
}

fn join_with_kills(site: &Site, host: &str, arguments: &str, steps: &[&str]) -> String {
    std::fs::write(
        site.lab.working_dir().join("kill_join.sh"),
        include_str!("kill_join.sh"),
    )
    .expect("a file");
    let said = site
        .on(host)
        .run(&format!("bash kill_join.sh '{}' {arguments}", steps.join("|")));
    // A late kill can let the command pass the following step.
    assert_has(&said, &format!("killed at: {}", steps[0]));
    said
}

/// osd.0 starts with both paths to its disk, and when the second one has gone.
fn use_either_path(site: &Site, second_path: &str) {
    let node = site.on("node1");
    node.run(&format!("test -b {second_path}p1 && systemctl stop ceph-osd@0"));
    let said = node.run(&format!("ctl ceph join {second_path} --wipe"));
    assert!(
        said.contains("osd.0 is up on node1") && !said.contains("formatting"),
        "{said}"
    );
    node.run(&format!(
        "systemctl stop ceph-osd@0; losetup --detach {second_path}"
    ));
    assert_has(&node.run(JOIN), "osd.0 is up on node1");
}

/// Afterwards osd.0 and osd.1 are on the disks of node1 and node2, and osd.2 is in a file of node3.
pub fn set_up(site: &Site) {
    let second_path = site.on("node1").run(ADD_PATH);
    let second_path = second_path.trim();
    refuse_disks(site, second_path);
    let memory_mib = site.admin().json("ctl host show node1 -o json")["memory_mib"].as_u64();

    let founding = [
        "creating Ceph",
        "writing",
        "creating mon",
        "starting mon",
        "starting mgr",
    ];
    join_with_kills(site, "node1", "/dev/nvme1n1 --wipe", &founding);
    let disk = ["partitioning", "registering", "formatting", "starting osd"];
    join_with_kills(site, "node2", "/dev/nvme1n1", &disk);
    let last = [
        "creating mon",
        "starting mon",
        "allocating",
        "setting up the pool",
    ];
    assert_has(
        &join_with_kills(site, "node3", "--file 2G", &last),
        "pool default is ready",
    );
    let uuids = osd_uuids(site);
    assert_eq!(uuids.len(), 3, "a killed command has left an OSD behind");

    let renamed = site
        .on("node1")
        .run("ctl ceph join $(realpath /dev/nvme1n1) --wipe");
    assert!(
        renamed.contains("osd.0 is up on node1") && !renamed.contains("formatting"),
        "{renamed}"
    );
    use_either_path(site, second_path);
    assert_eq!(osd_uuids(site), uuids);

    // A host without a controller has no other credentials.
    let with_token = "DROVER_TOKEN=$(ctl token create storage) ctl ceph join";
    assert_has(&site.on("node2").run(with_token), "osd.1 is up on node2");

    let host = site.admin().json("ctl host show node1 -o json");
    let reserved_mib = host["ceph"]["memory_mib"].as_u64().expect("a storage host");
    assert!(reserved_mib > 0);
    assert_eq!(
        host["memory_mib"].as_u64().map(|mib| mib + reserved_mib),
        memory_mib
    );
}
