//! The runbook for the loss of a cluster and its pools, typed on machines with the packages.
//!
//! The old cluster is node3 alone. The new one is node1 and node2, which have nothing of it but the store and its key.

use std::fs;

use drover_capabilities::{Capability, require};
use drover_probe::report::{DiskFound, Second};
use drover_proto::backup_file;
use serde_json::Value;

use crate::lab::{Lab, token_in};
use crate::procedure::Procedure;
use crate::quickstart::{assert_has, assert_refused, installed_or_skip, type_section};
use crate::runbooks::json_on;

const PAGE: &str = "runbooks/restore-from-backups.md";
const MACHINES: [(&str, &str); 3] = [
    ("node1", "10.0.0.1"),
    ("node2", "10.0.0.2"),
    ("node3", "10.0.0.3"),
];
const OLD: &str = "node3";
const NEW: &str = "node1";
const MOUNT: &str = "/var/lib/drover/backups/nas";
const STORE: &str = "/var/lib/drover/backups/nas/vms";
const CONSOLE: &str = "ctl vm console web --no-follow";

/// What the old cluster has had at its last backup.
struct Lost {
    cluster_id: String,
    identity: [Value; 3],
    /// The last write that the guest had reported.
    written: u64,
}

/// The VM's UUID, MAC address and IP address.
fn identity(lab: &Lab, machine: &str) -> [Value; 3] {
    let vm = json_on(lab, machine, "ctl vm show web -o json");
    let nic = &vm["spec"]["nics"][0];
    let identity = [&vm["uuid"], &nic["mac"], &nic["ip"]].map(Value::clone);
    assert!(identity.iter().all(Value::is_string), "{vm}");
    identity
}

/// Waits until the guest has reported a write after `earlier`, and returns that write.
fn await_write(lab: &Lab, machine: &str, earlier: u64) -> u64 {
    let last = |said: &str| {
        let mut reports = said.lines().rev().filter_map(Second::parse);
        reports
            .find_map(|report| report.disk)
            .map_or(0, |disk| disk.sequence)
    };
    let said = lab.await_on(machine, CONSOLE, |said| last(said) > earlier);
    assert!(!said.contains("LOST"), "{said}");
    last(&said)
}

fn back_up_and_destroy(lab: &Lab) -> Lost {
    lab.on(OLD, "ctl cluster init");
    // A new cluster refuses the store until it has raised its feature level.
    let add = format!("ctl backup store add far {STORE} --new-key recovery.key");
    lab.await_on(OLD, &add, |_| true);
    for command in [
        "ctl image import /usr/share/drover/probe",
        "ctl network create lan --nat --subnet 10.9.0.0/24",
        "ctl volume create root --size 4MiB",
        "ctl vm create web --image probe --memory 32MiB --cmdline 'own=4M rate=200 disk=journal' --disk root --nic lan --label env=prod --restart never --start --wait",
    ] {
        lab.on(OLD, command);
    }
    let first = await_write(lab, OLD, 0);
    lab.on(OLD, "ctl backup create web");
    let written = await_write(lab, OLD, first);
    lab.on(OLD, "ctl backup create web");
    lab.await_on(OLD, "ctl backup store list --json", |said| {
        serde_json::from_str::<Value>(said).is_ok_and(|stores| stores[0]["cluster_backup_ms"].is_u64())
    });
    let cluster = json_on(lab, OLD, "ctl cluster status -o json");
    let lost = Lost {
        cluster_id: cluster["id"].as_str().expect("an id").to_owned(),
        identity: identity(lab, OLD),
        written,
    };
    lab.cut_power(OLD);
    lost
}

fn section<'a>(lab: &'a Lab, heading: &str, lost: &Lost) -> Procedure<'a> {
    let (folder, argument) = (
        format!("clusters/{}", lost.cluster_id),
        format!("' {} <", lost.cluster_id),
    );
    let changes = [
        ("clusters/prod", folder.as_str()),
        ("' prod <", argument.as_str()),
        (" --credentials s3.env", ""),
        ("s3:https://s3.example.com/vms", STORE),
    ];
    Procedure::read(lab, PAGE, heading, &changes)
}

fn restore(lab: &Lab, lost: &Lost) {
    let wrong = format!("ctl backup store add far {STORE} --new-key other.key");
    lab.await_on(NEW, &format!("! {wrong}"), |said| {
        said.contains("wrong_recovery_key")
    });
    section(lab, "1. Add the store", lost).run(NEW, "ctl backup store add");

    let mut steps = section(lab, "2. Restore the VMs", lost);
    assert_has(&steps.run(NEW, "ctl backup list"), "web");
    steps.run(NEW, "ctl backup restore");
    steps.run(NEW, "ctl vm start");
    section(lab, "3. Verify", lost).repeat(NEW, "ctl vm list", |said| said.contains("running"));

    assert_eq!(identity(lab, NEW), lost.identity);
    await_write(lab, NEW, lost.written);
    let said = lab.on(NEW, CONSOLE);
    let found = said.lines().find_map(DiskFound::parse);
    let is_whole = found.is_some_and(|found| found.lost == 0 && found.sequence >= lost.written);
    assert!(is_whole, "{} was acknowledged: {said}", lost.written);
}

fn resume_backups(lab: &Lab, lost: &Lost) {
    let mut steps = section(lab, "Getting the cluster's state", lost);
    steps.run(NEW, "(umask 077; python3");
    steps.run(NEW, "(umask 077; restic");
    let file = fs::read(lab.working_dir().join("cluster.backup")).expect("the file was written");
    let saved = backup_file::decode(&file).expect("the file is a backup of a cluster");
    assert_eq!(saved.cluster_id, lost.cluster_id);

    let mut steps = section(lab, "4. Resume the backups", lost);
    steps.run(NEW, "ctl backup policy create");
    steps.run(NEW, "ctl backup store set");
    assert_has(&steps.run(NEW, "ctl backup status"), "nightly");
    lab.on(NEW, "ctl backup create web; ctl backup verify web");
    let backups = json_on(lab, NEW, "ctl backup list web --json");
    assert_eq!(backups.as_array().map(Vec::len), Some(3), "{backups}");
}

#[test]
fn the_runbook_restores_a_vm_in_a_new_cluster_from_only_the_store_and_its_key() {
    let Some(lab) = require(&[Capability::Python])
        .then(|| installed_or_skip(&MACHINES))
        .flatten()
    else {
        return;
    };
    for (machine, _) in MACHINES {
        lab.on(
            machine,
            &format!("mkdir {MOUNT}; mount --bind /mnt/shared {MOUNT}"),
        );
    }
    lab.on(OLD, &format!("install -d -m 2770 -o drover -g drover {STORE}"));
    let lost = back_up_and_destroy(&lab);

    let token = token_in(&type_section(&lab, "Create the cluster", ""));
    lab.on("node2", &format!("ctl join {token}"));
    assert_refused(&lab, NEW, "ctl vm show web", "vm_not_found");
    restore(&lab, &lost);
    resume_backups(&lab, &lost);

    let key = lab.on(NEW, "cat recovery.key");
    let bundle = lab.on(NEW, "ctl support-bundle bundle.tar.gz; tar -xOzf bundle.tar.gz");
    assert!(
        !bundle.contains(key.trim()),
        "the support bundle contains the recovery key"
    );
}
