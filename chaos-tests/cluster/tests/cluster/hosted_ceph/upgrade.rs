//! A Ceph that the previous release has set up on Debian 12 is encrypted, and then upgraded to Debian 13.
//!
//! `apt full-upgrade` would not fit into the suite's time. A drained machine instead boots from Debian 13's root folder, and keeps
//! every file that it has written.

use drover_capabilities::releases::PREVIOUS;
use drover_capabilities::{Capability, require};
use drover_chaos_cluster::storage_site::{NODES, Release, Site, items, next};
use drover_state::levels::FEATURE_LEVEL;
use serde_json::Value;

use super::maintenance::{HIDE_OUTSIDE, Observer, start_run};
use super::{
    LONG_LEASE, RUNBOOK, STATUS, await_no_problems, machines, mentions, no_plaintext, run_with_writers, xtask,
};
use crate::package_upgrade::make_released_packages;
use crate::procedure::Procedure;
use crate::quickstart::{assert_has, make_packages};

const REBOOT: &str = "systemd-run --on-active=1 --timer-property=AccuracySec=1s systemctl reboot";

fn upgrade_drover(site: &Site) {
    make_packages(&site.lab, &xtask(), "new", "1");
    for node in NODES {
        site.on(node).run("dpkg --install new/drover-*.deb > /dev/null");
        site.await_controllers();
    }
    site.admin().await_json("ctl cluster status -o json", |cluster| {
        cluster["feature_level"]["current"] == FEATURE_LEVEL
    });
}

fn encryption(site: &mut Site) {
    site.admin().await_json("ctl alert list -o json", |alerts| {
        items(alerts).iter().any(|alert| {
            mentions(&alert["subject"], "/unencrypted") && mentions(&alert["detail"], "node1, node2, node3")
        })
    });
    assert!(site.count_markers() > 0, "the capture does not see plaintext");

    let run = Procedure::read(&site.lab, RUNBOOK, "Connections are not encrypted", &[])
        .take("ctl maintenance run")
        .command;
    start_run(site, "node1", &run);
    let mut observer = Observer::default();
    observer.await_stop(site, "done");
    assert_eq!(observer.booted, NODES);
    await_no_problems(site);
    site.spread_writers();
    no_plaintext(site);
}

fn await_version(site: &Site, host: &str, major: &str) {
    let has_it = |disk: &Value| {
        let version = disk["version"].as_str().unwrap_or_default();
        disk["host"] == host && version.split('.').next() == Some(major)
    };
    site.admin()
        .await_ceph(|ceph| items(&ceph["disks"]).iter().any(has_it));
}

fn debian_13(site: &mut Site) {
    let mut steps = Procedure::read(&site.lab, "guides/ceph.md", "Maintenance", &[]);
    let drain = steps.take("ctl host drain node1").command;
    let finish = steps.take("ceph osd require-osd-release").command;
    steps.skip("allow command");
    drop(steps);

    let root = Release::Debian13.files();
    for host in NODES {
        await_version(site, host, "16");
        site.move_writers_from(host);
        assert_has(
            &site.on(next(host)).run(&drain.replace("node1", host)),
            "safe to reboot",
        );
        site.on(host).run(REBOOT);
        site.lab.replace_system(host, &root);
        site.await_writes();
        site.power_on(host);
        site.on(next(host)).retry(&format!("ctl host restore {host}"));
        site.await_health();
        await_version(site, host, "18");
        site.spread_writers();
    }
    let first_command = finish.lines().next().expect("it was taken by its start");
    site.admin().await_words(STATUS, first_command);
    site.admin().run(&finish);
    await_no_problems(site);
    no_plaintext(site);
}

#[test]
fn a_released_ceph_is_encrypted_by_a_maintenance_run_and_upgraded_to_debian_13() {
    if !require(&[Capability::ReleasedPackages, Capability::Debian13]) {
        return;
    }
    let Some(site) = machines(Release::Own) else {
        return;
    };
    site.admin().run("rm drover-*.deb");
    make_released_packages(&site, PREVIOUS.0, "");
    site.on_all(HIDE_OUTSIDE);
    site.form_cluster();
    assert_has(&site.admin().run("ctl --version"), &PREVIOUS.0[..7]);
    site.admin().run(LONG_LEASE);
    site.join_ceph();
    upgrade_drover(&site);
    run_with_writers(site, &[("encryption", encryption), ("debian-13", debian_13)]);
}
