//! Disks join, die, are replaced and fill up.

use drover_capabilities::{Capability, require};
use drover_chaos_cluster::storage_site::{Site, items};
use serde_json::Value;

use super::{RUNBOOK, STATUS, cluster, join, osd_uuids, run_with_writers};
use crate::procedure::Procedure;
use crate::quickstart::assert_has;

/// Only the leader has the metrics of Ceph.
const METRICS: &str = "cd /etc/drover; for n in 1 2 3; do
  curl -s --cacert ca.pem --cert admin.pem --key admin.key --connect-to ::10.0.0.$n: https://node$n.controller.drover:7001/metrics
done | grep '^drover_ceph_disk_up.* 0[.]0$'";

/// The messages that the webhook has received on any machine, one a line.
const MESSAGES: &str = "/mnt/shared/messages";

/// Adds a target that the leader reaches on its own loopback.
fn add_webhook(site: &Site) {
    let program = site.lab.working_dir().join("webhook.py");
    std::fs::write(program, include_str!("webhook.py")).expect("a file");
    site.on_all(&format!("systemd-run python3 $PWD/webhook.py 8025 {MESSAGES}"));
    site.admin()
        .retry("ctl notify add chat http://127.0.0.1:8025/hook");
}

fn await_disk(site: &Site, name: &str, fits: impl Fn(&Value) -> bool) {
    site.admin().await_ceph(|ceph| {
        items(&ceph["disks"])
            .iter()
            .any(|disk| disk["name"] == name && fits(disk))
    });
}

fn volume_move(site: &mut Site) {
    let admin = site.admin();
    admin
        .run("ctl volume create old --image disk.raw --pool local-node1; ctl volume move old --pool default");
    admin.run("rbd -p drover export $(rbd -p drover ls | grep -F .old.) - | cmp disk.raw");
}

fn dead_disk(site: &mut Site) {
    let (admin, node) = (site.admin(), site.on("node2"));
    admin.await_refusal(
        "ctl ceph remove-disk node2:osd.1 --no-wait",
        "add the new disk first",
    );
    add_webhook(site);
    node.run("lab-disk fail nvme1n1; lab-disk add nvme2n1 4G");
    admin.await_words(STATUS, "osd.1 on node2 (/dev/nvme1n1, serial number ");
    // A loop device's serial number is its file.
    admin.await_words(METRICS, r#"host="node2",osd="1",device="/dev/nvme1n1",serial="/"#);
    site.await_writes();
    admin.await_words(
        &format!("grep ceph_disk_down {MESSAGES}"),
        "Ceph disk osd.1 on node2 (/dev/nvme1n1, serial number ",
    );
    admin.run("ctl notify remove chat");

    let mut steps = Procedure::read(&site.lab, RUNBOOK, "A disk is down", &[]);
    node.run(&steps.take("journalctl").command);
    assert_has(
        &node.run(&steps.take("ctl ceph join").command),
        "osd.3 is up on node2",
    );
    // It is refused while placement groups peer.
    admin.await_words(&steps.take("ctl ceph remove-disk").command, "osd.1 is removed");
    assert_eq!(osd_uuids(site).len(), 3);
    admin.await_refusal("ceph auth get osd.1 > /dev/null", "ENOENT");
}

fn working_disk(site: &mut Site) {
    let (admin, node) = (site.admin(), site.on("node3"));
    let remove = "ctl ceph remove-disk node3:osd.2";
    // While Ceph copies nothing, the removal cannot end.
    admin.run("ceph osd set norecover; ceph osd set nobackfill");
    node.run("ctl ceph join /dev/nvme1n1 --wipe");
    admin.retry(&format!("{remove} --no-wait"));
    site.on_all("systemctl kill --kill-who main --signal KILL drover-controller");
    await_disk(site, "osd.2", |disk| {
        disk["phase"] == "leaving" && disk["in"] == false
    });
    assert_has(
        &admin.run(&format!("{remove} --cancel")),
        "cancelled the removal of osd.2",
    );
    await_disk(site, "osd.2", |disk| disk["in"] == true);

    admin.retry(&format!("{remove} --no-wait"));
    admin.run("ceph osd unset norecover; ceph osd unset nobackfill");
    admin.await_ceph(|ceph| items(&ceph["disks"]).len() == 3);
    admin.await_refusal("ceph osd find 2", "ENOENT");
    // The unit starts the daemon if the monitors answer too slowly.
    node.await_words(
        "systemctl restart ceph-osd@2; systemctl show -p ActiveState ceph-osd@2",
        "=inactive",
    );
}

/// The replacement is too small for the data of `large`. Giving up `thin` would not help.
fn small_disk(site: &mut Site) {
    let (admin, node) = (site.admin(), site.on("node1"));
    node.run("lab-disk add nvme3n1 1G; ctl ceph join /dev/nvme3n1");
    site.await_health();
    // Each of the other hosts has one disk, with a whole copy.
    let copy_mib = |ceph: &Value| {
        let others = items(&ceph["disks"])
            .iter()
            .filter(|disk| disk["host"] != "node1");
        others
            .map(|disk| disk["used_bytes"].as_u64().unwrap_or(0) >> 20)
            .min()
            .expect("a disk")
    };
    let size_mib = (880 - copy_mib(&admin.await_ceph(|_| true))) / 4 * 4;
    admin.run(&format!(
        "ctl volume create large --image disk.raw --size {size_mib}M
        rbd -p drover bench --io-type write --io-size 4M --io-total {size_mib}M $(rbd -p drover ls | grep -F .large.)"
    ));
    admin.await_ceph(|ceph| copy_mib(ceph) > 850);
    admin.run("ctl volume create thin --image disk.raw --size 100G; ctl volume delete thin");
    let remove = "ctl ceph remove-disk node1:osd.0";
    admin.await_refusal(&format!("{remove} --no-wait"), "% full");
    assert_has(&admin.run("ctl trash list"), "thin");

    assert_has(
        &admin.run(&format!("ctl volume delete large; {remove} 2>&1")),
        "the trash gives up entries",
    );
    assert!(!admin.run("ctl trash list").contains("large"));
    admin.await_refusal("ceph osd find 0", "ENOENT");
}

/// Lowers Ceph's limits, because filling the disks would take minutes.
fn full_pool(site: &mut Site) {
    let admin = site.admin();
    admin.run("for limit in nearfull backfillfull full; do ceph osd set-$limit-ratio 0.00001; done");
    admin.await_words(STATUS, "writes wait, because Ceph is full");
    admin.run(
        "ceph osd set-full-ratio 0.95; ceph osd set-backfillfull-ratio 0.9; ceph osd set-nearfull-ratio 0.85",
    );
    site.await_health();
}

#[test]
fn disks_join_despite_kills_and_are_replaced_without_losing_a_write() {
    if !require(&[Capability::Mke2fs, Capability::Curl, Capability::Python]) {
        return;
    }
    let Some(site) = cluster() else { return };
    join::set_up(&site);
    run_with_writers(
        site,
        &[
            ("volume-move", volume_move),
            ("dead-disk", dead_disk),
            ("working-disk", working_disk),
            ("small-disk", small_disk),
            ("full-pool", full_pool),
        ],
    );
}
