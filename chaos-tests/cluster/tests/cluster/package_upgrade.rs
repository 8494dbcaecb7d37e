//! docs/guides/upgrading.md, typed on three machines that were set up with a release's packages. A guest runs only with KVM.

use std::process::Command;

use drover_capabilities::releases::{PREVIOUS, TOO_OLD, packaged_programs};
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
const INSTALL: &str = "cd new; apt install ./drover-*.deb";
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

/// Puts a release's packages into `folder` of the machines' working folder.
pub fn make_released_packages(site: &Site, commit: &str, folder: &str) {
    let folder = site.lab.working_dir().join(folder);
    std::fs::create_dir_all(&folder).expect("a folder");
    let made = Command::new("sh")
        .arg(repository().join("chaos-tests/cluster/tests/cluster/released-packages.sh"))
        .arg(repository())
        .arg(commit)
        .arg(packaged_programs(commit).expect("it was required"))
        .current_dir(folder)
        .output()
        .expect("sh starts");
    assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
}

fn has_level(cluster: &Value, level: u32) -> bool {
    cluster["feature_level"]["current"] == level
}

/// Three machines that run a release and have this version's packages in the folder `new`. `None` if the test is skipped.
fn site_of(release: (&str, u32)) -> Option<Site> {
    if !require(&NEEDS) || !require(&CLUSTER_NEEDS) {
        return None;
    }
    let (binaries, probe) = test_programs();
    let site = Site::boot_bare(&binaries, &probe);
    let xtask = target_dir().expect("a target folder").join("debug/xtask");
    make_packages(&site.lab, &xtask, "new", "1");
    make_released_packages(&site, release.0, "");
    set_up_release(&site, release);
    Some(site)
}

fn set_up_release(site: &Site, (commit, level): (&str, u32)) {
    site.form_cluster();
    let admin = site.admin();
    assert_has(&admin.run("ctl --version"), &commit[..7]);
    admin.await_json(STATUS, |cluster| {
        has_level(cluster, level) && !items(&cluster["availability"]["witnesses"]).is_empty()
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
            assert!(has_level(&cluster, PREVIOUS.1), "{cluster:#}");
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

/// Fails unless the objects of `set_up_release` are as before, and the new feature level is in use.
fn assert_kept(site: &Site, before: &[Value]) {
    let admin = site.admin();
    assert_eq!(kept_fields(site), before);
    admin.run("ctl volume export data data.qcow2; qemu-img compare -f raw -F qcow2 data.raw data.qcow2");
    assert_has(&admin.run(LOG_IN), "ada\"");
    admin.run(PROTECT);
    assert_eq!(admin.json("ctl vm show idle -o json")["spec"]["protected"], true);
    let events = admin.run("ctl events");
    assert!(!events.contains("vm.failover"), "{events}");
}

/// Fails unless all packages refuse `install` with these words, and leave files and processes as they were.
#[track_caller]
fn assert_refused(site: &Site, node: &str, install: &str, words: &[&str]) {
    let shell = site.on(node);
    let state = "dpkg-query --show --showformat '${Package} ${Version} ${Status}\n' 'drover-*'
      stat -c '%n %i' /usr/bin/ctl /usr/bin/drover-*; pgrep -x 'drover-(agent|controll|keeper)' || true";
    let before = shell.run(state);
    let (is_installed, said) = shell.attempt(install);
    assert!(!is_installed, "{said}");
    words.iter().for_each(|words| assert_has(&said, words));
    assert_eq!(shell.run(state), before, "{said}");
}

#[test]
fn the_packages_upgrade_a_released_cluster_and_keep_its_objects() {
    let Some(site) = site_of(PREVIOUS) else { return };
    let before = kept_fields(&site);
    upgrade(&site);
    verify(&site);
    assert_kept(&site, &before);
}

#[test]
fn the_packages_refuse_an_older_running_cluster_until_it_has_reached_the_previous_release() {
    let Some(site) = site_of(TOO_OLD) else { return };
    let (lab, admin) = (&site.lab, site.admin());
    let placement = || site.has_kvm.then(|| await_running(lab, 1));
    let before = placement();
    let remedies = ["0.2.0 runs on this machine", "Install 0.3.0", "Stop all VMs"];
    assert_refused(&site, "node3", INSTALL, &remedies);

    // Stopping the daemons of one machine is not enough.
    site.on("node3")
        .run("systemctl stop drover-agent drover-controller; pkill -x drover-keeper");
    site.on("node3").retry("! pgrep -x drover-keeper");
    assert_refused(&site, "node3", INSTALL, &["feature level below 4"]);
    site.on("node3")
        .run("systemctl start drover-agent drover-controller");
    site.await_controllers();

    admin.run("ctl cluster set --feature-level hold");
    make_released_packages(&site, PREVIOUS.0, "previous");
    for node in NODES {
        site.on(node).run("apt install ./previous/drover-*.deb");
        site.await_controllers();
        site.on(node)
            .await_words("/proc/$(pgrep -x drover-keeper)/exe --version", "0.3.0");
        admin.await_json(&format!("ctl host show {node} -o json"), |host| {
            host["version"] == "0.3.0"
        });
    }
    assert_refused(
        &site,
        "node3",
        INSTALL,
        &["feature level below 4", "--feature-level auto"],
    );
    admin.run("ctl cluster set --feature-level auto");
    admin.await_json(STATUS, |cluster| has_level(cluster, PREVIOUS.1));
    if let Some((host, _)) = &before {
        assert_refused(
            &site,
            host,
            INSTALL,
            &["drover-vmm 0.2.0 runs", "ctl vm upgrade --all"],
        );
        assert_refused(&site, "node3", INSTALL, &["vm web still runs version 0.2.0"]);
        assert_eq!(placement(), before, "the guest has not run on");
        admin.run("ctl vm upgrade --all");
    }

    // Without an answer from the cluster, only a stopped controller is upgraded.
    let unanswered = format!("export DROVER_CONTEXT=/nowhere; {INSTALL}");
    assert_refused(&site, "node3", &unanswered, &["systemctl stop drover-controller"]);
    site.on("node3").run(&format!(
        "systemctl stop drover-controller; {unanswered}; systemctl start drover-controller"
    ));
    site.await_controllers();
    site.on("node3").run(&format!("{unanswered} --reinstall"));
    site.await_controllers();
    site.on("node2").run(INSTALL);
    if site.has_kvm {
        await_reports(lab);
    }
}

#[test]
fn the_packages_upgrade_an_older_cluster_that_is_stopped() {
    let Some(site) = site_of(TOO_OLD) else { return };
    let before = kept_fields(&site);
    let mut steps = Procedure::read(&site.lab, PAGE, "Upgrading a stopped cluster", &[]);
    steps.run("node1", "ctl cluster backup");
    // The probe ignores the power button.
    site.admin().run(&format!(
        "{} --yes --force-after 1s",
        steps.take("ctl cluster shutdown").command
    ));
    site.on_all(&steps.take("systemctl stop").command);
    assert_refused(
        &site,
        "node1",
        INSTALL,
        &["drover-keeper 0.2.0 runs", "pkill -x drover-keeper"],
    );
    site.on_all(&steps.take("pkill").command);
    site.on_all(&format!("cd new; {}", steps.take("apt install").command));
    site.on_all(&steps.take("systemctl start").command);
    site.await_controllers();
    steps.repeat("node1", "ctl cluster start", |_| true);
    site.admin()
        .await_json(STATUS, |cluster| has_level(cluster, FEATURE_LEVEL));
    if site.has_kvm {
        await_running(&site.lab, 2);
        await_reports(&site.lab);
    }
    verify(&site);
    assert_kept(&site, &before);
}
