//! Drains and maintenance runs wait for the managed Ceph, and a validation tests its fencing.

use std::process::Command;
use std::time::{Duration, Instant};

use drover_chaos_cluster::lab::repository;
use drover_chaos_cluster::storage_site::{Site, items};

use super::{STATUS, await_drain, await_noout, await_obstacle, cluster, mentions, run_with_writers};
use crate::quickstart::assert_has;

/// Longer than the quiet period, after which a gate that ignored the recovery would open.
const HELD_RECOVERY: Duration = Duration::from_secs(25);
const MONITOR_DROP_INS: &str = "/run/systemd/system/ceph-mon@node3.service.d";

fn dead_osd(site: &mut Site) {
    let admin = site.admin();
    admin.run("ceph osd set-group noout osd.1");
    admin.run("ceph osd set-group nodown osd.1 node3; ctl host drain node1 --no-wait");
    await_obstacle(site, "node1", "unset-group nodown osd.1 node3");
    admin.run("ceph osd unset-group nodown node3");
    site.on("node3").run("systemctl stop ceph-osd@2");
    admin.run("ceph osd unset-group nodown osd.1");
    await_obstacle(site, "node1", "osd.2 on node3 is down");

    // The host of the dead OSD passes the older drain.
    assert_has(&admin.run("ctl host drain node3"), "safe to reboot");
    site.on("node3").run("systemctl start ceph-osd@2");
    await_obstacle(site, "node1", "node3 holds the maintenance permit");
    admin.run("ctl host restore node3");
    await_drain(site, "node1", |drain| drain["phase"] == "empty");
    await_noout(site, &[0, 1]);

    site.on("node2").run("systemctl stop ceph-osd@1");
    await_drain(site, "node1", |drain| {
        drain["phase"] == "failed" && drain["reason"]["code"] == "ceph_unsafe"
    });
    admin.await_words(STATUS, "node1 is no longer safe to reboot");
    let forced = admin.run("ctl host drain node3 --ignore-ceph");
    assert!(
        forced.contains("Ceph was not asked") && !forced.contains("safe to reboot"),
        "{forced}"
    );

    site.on("node2").run("systemctl start ceph-osd@1");
    admin.run("ctl host restore node3; ctl host restore node1");
    // The administrator's flag stays.
    await_noout(site, &[1]);
    admin.run("ceph osd unset-group noout osd.1");
}

/// Without node1, the objects that node2 has missed would have only one copy.
fn slow_recovery(site: &mut Site) {
    let mut run = site.begin_maintenance("node3", "node2,node1");
    site.reboot(
        &mut run,
        "node2",
        "ceph osd set norecover; for n in {1..8}; do rados -p drover put missed$n ssh.sh; done",
    );
    await_obstacle(site, "node1", "waiting for Ceph");
    let since = Instant::now();
    await_drain(site, "node1", |drain| {
        assert_eq!(
            drain["phase"], "moving",
            "the drain has not waited for the recovery"
        );
        since.elapsed() > HELD_RECOVERY
    });
    site.admin().run("ceph osd unset norecover");
    // The listing needs every placement group.
    site.reboot(&mut run, "node1", "rados -p drover ls > /dev/null; for n in {1..8}; do rados -p drover get missed$n - | cmp ssh.sh; done");
    assert_has(&run.finish(), "2 of 2 hosts maintained, 2 rebooted");
    await_noout(site, &[]);
}

/// Restarts the monitor of node3 with a clock that is this far ahead.
fn skew_monitor(site: &Site, offset_ms: u32) {
    let library = format!("skew{offset_ms}.so");
    let built = Command::new("cc")
        .args(["-shared", "-fPIC", &format!("-DOFFSET_MS={offset_ms}"), "-o"])
        .arg(site.lab.working_dir().join(&library))
        .arg(repository().join("chaos-tests/cluster/tests/cluster/hosted_ceph/skew.c"))
        .status();
    assert!(built.expect("Rust links with cc").success());
    site.on("node3").run(&format!(
        "install {library} /usr/lib/; mkdir -p {MONITOR_DROP_INS}
        printf '[Service]\\nEnvironment=LD_PRELOAD=/usr/lib/{library}\\n' > {MONITOR_DROP_INS}/skew.conf
        systemctl daemon-reload; systemctl restart ceph-mon@node3"
    ));
}

fn await_clock_problem(site: &Site, seconds: &str) {
    let words = format!("mon.node3 differs from the others by {seconds} s");
    site.admin().await_json("ctl alert list -o json", |alerts| {
        items(alerts)
            .iter()
            .any(|alert| alert["severity"] == "critical" && mentions(&alert["detail"], &words))
    });
}

/// The problem begins while the monitor still works, and lasts when it holds all requests.
fn wrong_clock(site: &mut Site) {
    let admin = site.admin();
    skew_monitor(site, 500);
    await_clock_problem(site, "0.5");
    admin.run("ctl host drain node1 --no-wait");
    await_obstacle(site, "node1", "the clock of mon.node3 is wrong");
    skew_monitor(site, 2000);
    await_clock_problem(site, "2.0");
    // Ceph may have marked OSDs down by now, so any obstacle will do.
    await_obstacle(site, "node1", "");

    skew_monitor(site, 0);
    await_drain(site, "node1", |drain| drain["phase"] == "empty");
    admin.run("ctl host restore node1");
    await_noout(site, &[]);
}

fn fencing(site: &mut Site) {
    let admin = site.admin();
    // No probe starts on a cordoned host, so the test is the same without KVM.
    site.on_all("ctl host cordon $(hostname)");
    let validate = || admin.run("ctl cluster validate || true");
    assert_has(&validate(), "Ceph fences a lost writer");
    admin.run("rados -p drover ls > objects; ! grep fencing_ objects");

    site.on("node2")
        .run("systemctl set-environment DROVER_SEEDED_BUG=no-blocklist; systemctl restart drover-agent");
    admin.await_words("ctl cluster validate | grep -E '^failed +fencing'", "node2: ");
}

#[test]
fn hosts_are_safe_to_reboot_only_while_ceph_can_do_without_them() {
    let Some(site) = cluster() else { return };
    site.join_ceph();
    run_with_writers(
        site,
        &[
            ("dead-osd", dead_osd),
            ("slow-recovery", slow_recovery),
            ("wrong-clock", wrong_clock),
            ("fencing", fencing),
        ],
    );
}
