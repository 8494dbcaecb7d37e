//! Ceph on three packaged machines. The set-up takes a minute, so each test is a sequence of steps that begin with a healthy
//! Ceph. Writers run throughout, and must lose nothing. `DROVER_STEPS=NAME,…` runs only some steps.

mod disks;
mod foreign;
mod gate;
mod hosts;
mod join;
mod maintenance;
mod outages;
mod quick_start;
mod upgrade;

use std::path::PathBuf;

use drover_capabilities::require;
use drover_chaos_cluster::lab::test_programs;
use drover_chaos_cluster::machine::target_dir;
use drover_chaos_cluster::storage_site::{Release, Site, items, log};
use serde_json::{Value, json};

const RUNBOOK: &str = "runbooks/ceph.md";
const STATUS: &str = "ctl ceph status";
/// A busy test machine must not cause a failover.
const LONG_LEASE: &str = "ctl cluster set --lease 10s";

type Step = (&'static str, fn(&mut Site));

fn xtask() -> PathBuf {
    target_dir().expect("a target folder").join("debug/xtask")
}

/// Machines without Drover; `None` if the test is skipped.
fn machines(release: Release) -> Option<Site> {
    require(&release.needs()).then(|| {
        let (binaries, probe) = test_programs();
        Site::boot(&binaries, &probe, &xtask(), release)
    })
}

/// A cluster without Ceph; `None` if the test is skipped.
fn cluster() -> Option<Site> {
    let site = machines(Release::Own)?;
    site.form_cluster();
    site.admin().run(LONG_LEASE);
    Some(site)
}

fn run_with_writers(mut site: Site, steps: &[Step]) {
    let chosen = std::env::var("DROVER_STEPS").ok();
    site.create_writers();
    for (name, step) in steps {
        if chosen
            .as_ref()
            .is_none_or(|chosen| chosen.split(',').any(|word| word == *name))
        {
            site.await_health();
            site.spread_writers();
            log(&format!("==== {name}"));
            step(&mut site);
        }
    }
    assert_eq!(site.count_writes().1, 0, "flushed writes are lost");
}

/// Waits until no problem is listed, except for this machine's lack of kernel features or of disk space.
fn await_no_problems(site: &Site) {
    let admin = site.admin();
    site.await_health();
    admin.await_ceph(|ceph| {
        items(&ceph["problems"])
            .iter()
            .all(|problem| problem["code"] == "monitor_near_full")
    });
    admin.await_json("ctl alert list -o json", |alerts| {
        items(alerts)
            .iter()
            .all(|alert| alert["kind"] == "host_feature" || mentions(&alert["subject"], "/monitor_near_full"))
    });
    let health = admin.run("ceph health");
    assert!(!health.contains("mgr module"), "{health}");
    assert_eq!(admin.json("ceph osd pool ls --format json"), json!(["drover"]));
}

/// The test in [`upgrade`] shows that the capture finds the markers without encryption.
fn no_plaintext(site: &mut Site) {
    assert_eq!(site.count_markers(), 0, "a volume's data was sent in plaintext");
}

/// Waits until Ceph's own map has the flag `noout` on exactly these OSDs.
fn await_noout(site: &Site, expected: &[u64]) {
    site.admin().await_json("ceph osd dump --format json", |map| {
        let flagged = items(&map["osds"])
            .iter()
            .filter(|osd| items(&osd["state"]).contains(&"noout".into()));
        let numbers: Vec<u64> = flagged.filter_map(|osd| osd["osd"].as_u64()).collect();
        numbers == expected && !mentions(&map["flags"], "noout")
    });
}

/// The UUIDs in Ceph's own map, by OSD number.
fn osd_uuids(site: &Site) -> Vec<Value> {
    let map = site.admin().json("ceph osd dump --format json");
    items(&map["osds"])
        .iter()
        .map(|osd| osd["uuid"].clone())
        .collect()
}

fn await_drain(site: &Site, host: &str, fits: impl Fn(&Value) -> bool) {
    site.admin()
        .await_json(&format!("ctl host show {host} -o json"), |host| {
            fits(&host["drain"])
        });
}

/// Waits until the host's drain names this obstacle. The drain must not end meanwhile.
fn await_obstacle(site: &Site, host: &str, words: &str) {
    await_drain(site, host, |drain| {
        assert_ne!(drain["phase"], "empty", "{host} is declared safe to reboot");
        mentions(&drain["ceph_obstacle"]["message"], words)
    });
}

fn mentions(text: &Value, words: &str) -> bool {
    text.as_str().is_some_and(|text| text.contains(words))
}
