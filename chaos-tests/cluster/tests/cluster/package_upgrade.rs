//! docs/guides/upgrading.md, typed on three machines that were set up with a release's packages. A guest runs only with KVM.

use std::process::Command;

use drover_capabilities::releases::{PACKAGED, packaged_programs};
use drover_capabilities::{Capability, require};
use drover_chaos_cluster::machine::{CLUSTER_NEEDS, target_dir};
use drover_chaos_cluster::storage_site::{NODES, Site, items};
use drover_state::levels::FEATURE_LEVEL;
use serde_json::Value;

use crate::lab::{repository, test_programs};
use crate::procedure::Procedure;
use crate::quickstart::{assert_has, await_reports, await_running, make_packages, start_vm_without_disk};

const NEEDS: [Capability; 8] = [
    Capability::ReleasedPackages,
    Capability::Systemd,
    Capability::Cgroup2,
    Capability::Tun,
    Capability::Dpkg,
    Capability::Restic,
    Capability::QemuUtils,
    Capability::Curl,
];
const PAGE: &str = "guides/upgrading.md";
const VERSION: &str = env!("CARGO_PKG_VERSION");
const STATUS: &str = "ctl cluster status -o json";
const LOG_IN: &str = r#"curl --silent --show-error --fail --insecure -H 'content-type: application/json' \
  --data '{"user": "ada", "password": "correct horse battery"}' https://10.0.0.2:7443/api/v1/session"#;
/// A command that the release's feature level lacks.
const PROTECT: &str = "ctl vm set idle --protect";
/// Commands, and the fields of their output that an upgrade must not change.
const KEPT: [(&str, &[&str]); 4] = [
    ("ctl cluster status", &["/id", "/settings/lease_ms"]),
    ("ctl volume list", &["/0/stored_name", "/0/pool", "/0/size_bytes"]),
    ("ctl network show nat0", &["/vni", "/subnet", "/nat", "/isolate"]),
    (
        "ctl vm show idle",
        &["/spec/disks/0/volume", "/spec/nics/0/mac", "/spec/nics/0/ip"],
    ),
];

/// Puts the release's packages into the machines' working folder.
fn make_released_packages(site: &Site) {
    let made = Command::new("sh")
        .arg(repository().join("chaos-tests/cluster/tests/cluster/released-packages.sh"))
        .arg(repository())
        .arg(PACKAGED.0)
        .arg(packaged_programs().expect("it was required"))
        .current_dir(site.lab.working_dir())
        .output()
        .expect("sh starts");
    assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
}

fn has_level(cluster: &Value, level: u32) -> bool {
    cluster["feature_level"]["current"] == level
}

fn set_up_release(site: &Site) {
    site.form_cluster();
    let admin = site.admin();
    assert_has(&admin.run("ctl --version"), PACKAGED.0);
    admin.await_json(STATUS, |cluster| {
        has_level(cluster, PACKAGED.1) && !items(&cluster["availability"]["witnesses"]).is_empty()
    });
    // A busy test machine must not cause a failover.
    admin.run("ctl cluster set --lease 10s");
    admin.run("seq 500000 > data.raw; truncate -s 4M data.raw; ctl image import data.raw");
    admin.run("ctl volume create data --image data.raw");
    admin.run("ctl network create nat0 --nat --isolate");
    admin.run("echo correct horse battery | ctl user create ada --role viewer --password-file -");
    if site.has_kvm {
        start_vm_without_disk(&site.lab);
    } else {
        admin.run("ctl image import /usr/share/drover/probe");
    }
    admin.run("ctl vm create idle --image probe --memory 64MiB --disk data --nic nat0");
}

fn kept_fields(site: &Site) -> Vec<Value> {
    let mut found = Vec::new();
    for (command, fields) in KEPT {
        let shown = site.admin().json(&format!("{command} -o json"));
        for field in fields {
            let value = shown.pointer(field).filter(|value| !value.is_null());
            found.push(value.unwrap_or_else(|| panic!("no {field} in {shown:#}")).clone());
        }
    }
    found
}

fn upgrade(site: &Site) {
    let (lab, admin) = (&site.lab, site.admin());
    let placement = || site.has_kvm.then(|| await_running(lab, 1));
    let before = placement();
    let mut steps = Procedure::read(lab, PAGE, "Steps", &[]);
    steps.run("node1", "ctl cluster backup");
    let install = steps.take("apt install").command;
    for (upgraded, node) in NODES.into_iter().enumerate() {
        if upgraded > 0 {
            let cluster = admin.json(STATUS);
            assert!(has_level(&cluster, PACKAGED.1), "{cluster:#}");
            admin.await_refusal(PROTECT, "[protocol_version]");
        }
        site.on(node).run(&format!("cd new; {install}"));
        site.await_controllers();
        admin.await_json(&format!("ctl host show {node} -o json"), |host| {
            host["state"] == "up" && host["version"] == VERSION
        });
    }
    admin.await_json(STATUS, |cluster| has_level(cluster, FEATURE_LEVEL));
    assert_eq!(placement(), before, "the guest has not run on");
    let said = steps.run("node1", "ctl vm upgrade --all");
    if site.has_kvm {
        assert_has(&said, "web upgraded");
        await_reports(lab);
    }
}

fn verify(site: &Site) {
    let page = Procedure::read(&site.lab, PAGE, "Verify", &[]);
    for node in NODES {
        page.verify_that(node, "ctl --version", |said| said.contains(VERSION));
        site.lab.await_witness(node);
    }
    page.verify("node1", "ctl host list", "up", NODES.len());
    site.admin().await_json(STATUS, |cluster| {
        let found = &cluster["availability"];
        found["witness_choice"]["mode"] == "controllers"
            && found["hosts_with_witnesses"] == NODES.len()
            && items(&found["warnings"]).is_empty()
    });
    if site.has_kvm {
        page.verify("node1", "ctl vm upgrade --all", "up-to-date", 1);
    }
}

#[test]
fn the_packages_upgrade_a_released_cluster_and_keep_its_objects() {
    if !require(&NEEDS) || !require(&CLUSTER_NEEDS) {
        return;
    }
    let (binaries, probe) = test_programs();
    let site = Site::boot_bare(&binaries, &probe);
    let xtask = target_dir().expect("a target folder").join("debug/xtask");
    make_packages(&site.lab, &xtask, "new", "1");
    make_released_packages(&site);
    set_up_release(&site);
    let before = kept_fields(&site);

    upgrade(&site);
    verify(&site);

    let admin = site.admin();
    assert_eq!(kept_fields(&site), before);
    admin.run("ctl volume export data data.qcow2; qemu-img compare -f raw -F qcow2 data.raw data.qcow2");
    assert_has(&admin.run(LOG_IN), "ada\"");
    admin.run(PROTECT);
    assert_eq!(admin.json("ctl vm show idle -o json")["spec"]["protected"], true);
    let events = admin.run("ctl events");
    assert!(!events.contains("vm.failover"), "{events}");
}
