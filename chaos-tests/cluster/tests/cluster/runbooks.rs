//! The recovery runbooks and the replacement of the CA, typed on a cluster from the quick start while guests run.
//!
//! The administrator works on node1. The highly available VM `web` runs there, and must outlast every procedure. The VM `db`
//! has no lease, and runs on the host that fails. Each test is a sequence of failures, because a cluster takes long to install.

use serde_json::{Map, Value, json};

use crate::lab::{Lab, token_in};
use crate::procedure::Procedure;
use crate::quickstart::{assert_has, assert_refused, installed_or_skip, start_vm_without_disk, type_section};

const HOST_DOWN: &str = "runbooks/host-down.md";
const REINSTALLED: &str = "runbooks/reinstalled-host.md";
const REPLACE: &str = "runbooks/replace-controller.md";
const RESTORE: &str = "runbooks/restore-cluster.md";
const CERTIFICATES: &str = "guides/certificates.md";
const CLUSTER_BACKUP: &str = "guides/cluster-backup.md";

const MACHINES: [(&str, &str); 5] = [
    ("node1", "10.0.0.1"),
    ("node2", "10.0.0.2"),
    ("node3", "10.0.0.3"),
    ("node4", "10.0.0.4"),
    ("node5", "10.0.0.5"),
];
/// The machines of the quick start. The others are spares.
const NODES: [&str; 3] = ["node1", "node2", "node3"];
const ADMIN: &str = "node1";
const CONTROLLER_CONFIG: &str = "/etc/drover/controller.json";
const CONTROLLER_DATA: &str = "/var/lib/drover/controller";

/// Where a VM runs: its host and its epoch.
type Run = (String, u64);

struct Site {
    lab: Lab,
    cluster_id: String,
}

impl Site {
    /// Follows the quick start without Ceph up to its first VM, adds `db`, and copies the CA's folder to `pki`.
    fn or_skip(spares: usize) -> Option<Self> {
        let lab = installed_or_skip(&MACHINES[..NODES.len() + spares])?;
        let token = token_in(&type_section(&lab, "Create the cluster", ""));
        type_section(&lab, "Add the other machines", &token);
        // A busy test machine must not cause a failover.
        lab.on(ADMIN, "ctl cluster set --lease 10s");
        start_vm_without_disk(&lab);
        let db = "ctl vm create db --image probe --memory 32MiB --cmdline 'own=4M rate=200' --restart never --start --wait";
        lab.on(ADMIN, &format!("{db}; cp -a /etc/drover/ca pki"));
        let cluster = json_on(&lab, ADMIN, "ctl cluster status -o json");
        let cluster_id = cluster["id"].as_str().expect("an id").to_owned();
        Some(Self { lab, cluster_id })
    }

    fn read(&self, page: &str, heading: &str) -> Procedure<'_> {
        self.read_with(page, heading, &[])
    }

    fn read_with(&self, page: &str, heading: &str, changes: &[(&str, &str)]) -> Procedure<'_> {
        let changes = [changes, &[("prod", self.cluster_id.as_str())]].concat();
        Procedure::read(&self.lab, page, heading, &changes)
    }

    /// Waits until the VM runs and its guest reports again. The guest must have lost no memory.
    fn await_guest(&self, vm: &str) -> Run {
        let lab = &self.lab;
        self.await_state("vm", vm, "running");
        let console = format!("ctl vm console {vm} --no-follow");
        let reports = |said: &str| said.matches("probe t=").count();
        let before = reports(&lab.await_on(ADMIN, &console, |_| true));
        let said = lab.await_on(ADMIN, &console, |said| reports(said) > before);
        assert!(!said.contains("LOST"), "{said}");
        let placement = &json_on(lab, ADMIN, &format!("ctl vm show {vm} -o json"))["placement"];
        let host = placement["host"].as_str().expect("a host");
        (host.to_owned(), placement["epoch"].as_u64().expect("an epoch"))
    }

    fn await_state(&self, kind: &str, name: &str, state: &str) {
        let show = format!("ctl {kind} show {name} -o json 2> /dev/null");
        self.lab.await_on(ADMIN, &show, |said| {
            serde_json::from_str::<Value>(said).is_ok_and(|found| found["state"] == state)
        });
    }

    fn move_db(&self, host: &str) -> Run {
        if self.await_guest("db").0 != host {
            self.lab.on(ADMIN, &format!("ctl migrate db {host}"));
        }
        self.await_guest("db")
    }

    /// Sets fields of a JSON file.
    fn edit(&self, machine: &str, file: &str, fields: Map<String, Value>) {
        let mut content = json_on(&self.lab, machine, &format!("cat {file}"));
        content.as_object_mut().expect("an object").extend(fields);
        self.lab.write(machine, file, &content.to_string());
    }

    fn issue_certificate(&self, machine: &str, role: &str, owner: &str) {
        let (option, files, owner) = (
            format!("--role {role}"),
            format!("/{role}."),
            format!("-o {owner}"),
        );
        let changes = [
            ("node2", machine),
            ("--role host", &option),
            ("/host.", &files),
            ("-o drover", &owner),
        ];
        let mut steps = self.read_with(
            CERTIFICATES,
            "Issuing or renewing a certificate by hand",
            &changes,
        );
        // The machines share their working folder, so nothing needs to be copied.
        steps.run(ADMIN, "ctl ca issue");
        for command in ["install", "install", "install", "rm"] {
            steps.run(machine, command);
        }
    }

    fn issue_controller_certificate(&self, machine: &str) {
        self.issue_certificate(machine, "controller", "drover-controller");
    }

    /// Stops a controller, and destroys its data.
    fn lose_controller(&self, machine: &str) {
        self.lab.on(
            machine,
            &format!("systemctl stop drover-controller; rm -r {CONTROLLER_DATA}"),
        );
    }

    /// Cuts the power of node2 while `db` runs there.
    fn lose_node2(&self) {
        self.move_db("node2");
        self.lab.cut_power("node2");
        self.await_state("host", "node2", "down");
        self.await_state("vm", "db", "unknown");
    }

    fn reinstall_node2(&self, spare: &str) {
        self.lab.reinstall("node2", MACHINES[1].1, spare);
        self.lab.on("node2", "apt install -y ./drover-*.deb");
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for machine in NODES {
                println!("== the journal of {machine}\n{}", self.lab.journal(machine));
            }
        }
    }
}

pub(super) fn json_on(lab: &Lab, machine: &str, command: &str) -> Value {
    let said = lab.await_on(machine, &format!("{command} 2> /dev/null"), |_| true);
    serde_json::from_str(&said).unwrap_or_else(|error| panic!("{command}: {error}: {said}"))
}

fn revive_a_running_host(site: &Site) {
    let db = site.move_db("node3");
    site.lab.on("node3", "systemctl stop drover-agent");
    site.await_state("host", "node3", "unreachable");
    let mut steps = site.read(HOST_DOWN, "If the machine is running");
    assert_has(&steps.run("node3", "journalctl"), "drover-agent");
    steps.run("node3", "systemctl restart");
    site.await_state("host", "node3", "up");
    site.read(HOST_DOWN, "Verify")
        .verify(ADMIN, "ctl vm list", "running", 2);
    assert_eq!(site.await_guest("db"), db, "the VM has run on");
}

fn recover_from_a_lost_data_folder(site: &Site) {
    let (_, epoch) = site.move_db("node3");
    site.lab.on(
        "node3",
        "systemctl stop drover-agent; rm -r /var/lib/drover/agent",
    );
    let mut steps = site.read_with(REINSTALLED, "Only the data folder is lost", &[("node2", "node3")]);
    steps.run("node3", "systemctl restart");
    steps.verify(ADMIN, "ctl events", "host.reinstalled", 1);
    let list = steps.take("pgrep");
    let vmms = list.run(&site.lab, "node3");
    let old = vmms.lines().find(|line| line.contains(&format!("/db/e{epoch}-")));
    let (pid, _) = old.and_then(|line| line.split_once(' ')).expect("the VMM of db");
    site.lab
        .on("node3", &steps.take("kill").command.replace("PID", pid));
    site.lab
        .await_on("node3", &format!("! {}", list.command), |_| true);
    steps.run(ADMIN, "ctl host confirm-off");
    verify_host(site, "node3");
    assert!(site.await_guest("db").1 > epoch);
}

fn reinstall_keeping_the_record(site: &Site) {
    let lab = &site.lab;
    lab.on(ADMIN, "ctl host set node2 --label rack=a");
    let mut backup = site.read(CLUSTER_BACKUP, "Backing up the cluster");
    backup.run(ADMIN, "ctl cluster backup");
    backup.run("node2", "tar");
    lab.on("node2", "tar -cf pool.tar -C / var/lib/drover/pool");
    site.lose_node2();
    site.reinstall_node2("node4");

    let mut steps = site.read(REINSTALLED, "Keeping the host's record");
    steps.run(ADMIN, "ctl host confirm-off");
    lab.on("node2", "tar -xf pool.tar -C /");
    steps.run("node2", "tar");
    site.issue_certificate("node2", "host", "drover");
    for command in ["install", "systemctl daemon-reload", "systemctl enable"] {
        steps.run("node2", command);
    }
    replace_under_the_same_name(site, false);
    verify_host(site, "node2");
    assert_has(&lab.on(ADMIN, "ctl host show node2"), "rack=a");
    assert_has(
        &lab.on(ADMIN, "ctl host check node2 --all"),
        "local-node2: writable",
    );
}

fn release_the_vms_of_a_dead_host(site: &Site) {
    site.lose_node2();
    site.read(HOST_DOWN, "If the machine is dead")
        .run(ADMIN, "ctl host confirm-off");
    site.read(HOST_DOWN, "Verify")
        .verify(ADMIN, "ctl vm list", "running", 2);
    assert_ne!(site.await_guest("db").0, "node2");
}

fn join_again(site: &Site) {
    let lab = &site.lab;
    site.reinstall_node2("node5");
    let join = |said: &str| format!("ctl join {}", token_in(said));
    let early = lab.on(ADMIN, "ctl cluster join-token");
    assert_refused(
        lab,
        "node2",
        &join(&early),
        "the name node2 is taken by another machine",
    );

    let mut steps = site.read(REINSTALLED, "Joining again");
    assert_has(&steps.run(ADMIN, "ctl host show"), "rack=a");
    for command in ["ctl host confirm-off", "ctl host remove", "ctl controller remove"] {
        steps.run(ADMIN, command);
    }
    steps.verify_that(ADMIN, "ctl ca revoked", |said| said.contains("controller/node2"));
    lab.on("node2", &join(&steps.run(ADMIN, "ctl cluster join-token")));
    steps.run(ADMIN, "ctl host set");
    verify_host(site, "node2");
    site.move_db("node2");
}

fn verify_host(site: &Site, host: &str) {
    let steps = site.read_with(REINSTALLED, "Verify", &[("node2", host)]);
    steps.verify(ADMIN, "ctl host list", "up", NODES.len());
    steps.verify(ADMIN, "ctl cluster status", "follower", NODES.len() - 1);
    steps.verify_that(ADMIN, &format!("ctl host check {host}"), |_| true);
    site.lab.on(ADMIN, "ctl image import /usr/share/drover/probe");
    steps.verify_that(ADMIN, "ctl image list", |said| said.contains(&NODES.join(",")));
    steps.verify_that(ADMIN, "ctl vm list", |said| !said.contains("unknown"));
}

fn replace_the_ca(site: &Site) {
    let lab = &site.lab;
    let tls = json!({"ca": "ca.pem", "cert": "ada.pem", "key": "ada.key"});
    let context = json!({"cluster_id": site.cluster_id, "controllers": ["10.0.0.1:7001"], "tls": tls});
    let issue = |ca: &str| {
        lab.on(
            ADMIN,
            &format!("ctl ca issue {ca} --role user --name ada --out /root/{ca}"),
        );
        lab.write(ADMIN, &format!("/root/{ca}/context.json"), &context.to_string());
        format!("ctl --context /root/{ca}/context.json whoami")
    };
    let with_old = issue("pki");
    let mut steps = site.read(CERTIFICATES, "Replacing the CA");
    steps.run(ADMIN, "ctl ca renew");
    steps.run(ADMIN, "ctl ca entrust");
    let with_new = issue("pki2");
    lab.on(ADMIN, &with_old);
    steps.repeat(ADMIN, "ctl ca revoke", |_| true);
    steps.run(ADMIN, "ctl cluster backup");
    steps.verify(ADMIN, "ctl ca revoked", "ca", 1);
    steps.verify(ADMIN, "ctl host list", "up", NODES.len());
    lab.on(ADMIN, &with_new);
    assert_refused(lab, ADMIN, &with_old, "revoked");
    lab.on(ADMIN, "rm -r pki; mv pki2 pki");
}

/// Replaces the controller of node2, which must have its first id.
fn replace_under_the_same_name(site: &Site, has_data_folder: bool) {
    site.read(REPLACE, "Before you start")
        .repeat(ADMIN, "ctl cluster status", |_| true);
    let mut steps = site.read(REPLACE, "Replacing it with the same name and address");
    steps.run("node2", "systemctl stop");
    if has_data_folder {
        steps.run("node2", "mv");
    } else {
        steps.skip("mv");
    }
    site.issue_controller_certificate("node2");
    site.edit("node2", CONTROLLER_CONFIG, steps.fields());
    steps.run("node2", "systemctl enable");
    site.lab
        .await_on("node2", "journalctl -u drover-controller", |said| {
            said.contains("is not part of this cluster")
        });
    steps.run(ADMIN, "ctl controller replace");
    verify_controller(site, "node2");
}

fn replace_under_another_name(site: &Site) {
    let mut steps = site.read(REPLACE, "Replacing it with a different name or address");
    steps.run("node2", "systemctl disable");
    site.lab.on(
        "node4",
        "apt install -y ./drover-ctl_*.deb ./drover-controller_*.deb",
    );
    steps.run("node4", "install");
    site.lab.write(
        "node4",
        CONTROLLER_CONFIG,
        &Value::Object(steps.fields()).to_string(),
    );
    site.issue_controller_certificate("node4");
    steps.run("node4", "systemctl enable");
    steps.run(ADMIN, "ctl controller replace");
    verify_controller(site, "node4");
    site.lab
        .await_on(ADMIN, "ctl ca revoked", |said| said.contains("controller/node2"));
}

/// The new controller has the fourth id, and all three vote.
fn verify_controller(site: &Site, name: &str) {
    let mut steps = site.read(REPLACE, "Verify");
    steps.repeat(ADMIN, "ctl cluster status", |said| {
        let rows: Vec<&str> = said.lines().filter(|line| line.contains(":7001")).collect();
        let votes = |row: &&str| row.contains("leader") || row.contains("follower");
        let is_new = |row: &&str| row.split_whitespace().take(2).eq(["4", name]);
        rows.len() == NODES.len() && rows.iter().all(votes) && rows.iter().any(is_new)
    });
    steps.verify(ADMIN, "ctl events", "controller.settled", 1);
}

fn save_the_survivor(site: &Site) {
    let mut steps = site.read(RESTORE, "1. Save the state of surviving controllers");
    steps.run(ADMIN, "cp");
    site.edit(ADMIN, "/etc/drover/survivor.json", steps.fields());
    steps.run(ADMIN, "ctl --context");
}

/// `survivors` still have their data folders.
fn restore(site: &Site, backup: &str, survivors: &[&str]) {
    let lab = &site.lab;
    let mut steps = site.read(RESTORE, "3. Form an empty cluster");
    let mut on_each = |machines: &[&str], start| {
        let step = steps.take(start);
        for machine in machines {
            step.run(lab, machine);
        }
    };
    on_each(&NODES, "systemctl stop");
    on_each(survivors, "mv");
    let mut fields = steps.fields();
    let start = steps.take("systemctl enable");
    for (id, machine) in (1..).zip(NODES) {
        fields.insert("id".to_owned(), json!(id));
        site.edit(machine, CONTROLLER_CONFIG, fields.clone());
        site.issue_controller_certificate(machine);
    }
    for machine in NODES {
        start.run(lab, machine);
    }
    steps.verify(ADMIN, "ctl cluster status", "leader", 1);

    let mut steps = site.read_with(RESTORE, "4. Restore the backup", &[("node1.backup", backup)]);
    steps.repeat(ADMIN, "ctl ca entrust", |_| true);
    steps.repeat(ADMIN, "ctl cluster restore", |_| true);
    steps.repeat(ADMIN, "ctl cluster status", |said| !said.contains("recovery"));
    steps.run(ADMIN, "ctl cluster restore --end");

    let steps = site.read(RESTORE, "5. Verify");
    steps.verify(ADMIN, "ctl events", "cluster.recovered", 1);
    steps.verify(ADMIN, "ctl host list", "up", NODES.len());
    steps.verify(ADMIN, "ctl vm list", "running", 2);
}

#[test]
fn the_runbooks_recover_hosts_that_are_down_or_reinstalled() {
    let Some(site) = Site::or_skip(2) else { return };
    let web = site.await_guest("web");
    revive_a_running_host(&site);
    recover_from_a_lost_data_folder(&site);
    reinstall_keeping_the_record(&site);
    release_the_vms_of_a_dead_host(&site);
    join_again(&site);
    assert_eq!(site.await_guest("web"), web, "the VM has run on");
}

/// The CA goes first: afterwards a controller without its data folder has only a revoked certificate.
#[test]
fn the_runbooks_replace_the_ca_and_recover_one_most_and_all_controllers() {
    let Some(site) = Site::or_skip(1) else { return };
    let lab = &site.lab;
    site.move_db("node2");
    let guests = || ["web", "db"].map(|vm| site.await_guest(vm));
    let before = guests();
    replace_the_ca(&site);

    lab.on("node2", "systemctl stop drover-controller");
    replace_under_the_same_name(&site, true);
    // Root's certificate there is still one of the revoked CA.
    lab.await_on("node2", "ctl host list", |_| true);
    assert_eq!(guests(), before);

    for machine in NODES {
        site.lose_controller(machine);
    }
    restore(&site, "new-ca.backup", &[]);
    assert_eq!(guests(), before);

    lab.on(ADMIN, "ctl host set node3 --label in=no-backup");
    // The survivor may be a follower, which learns of a commit after the client.
    let save = "rm -f seen; ctl --context /root/pki2/context.json cluster backup seen --stale";
    lab.await_on(ADMIN, &format!("{save}; grep in=no-backup seen"), |_| true);
    site.lose_controller("node2");
    site.lose_controller("node3");
    save_the_survivor(&site);
    restore(&site, "node1.backup", &[ADMIN]);
    assert_has(&lab.on(ADMIN, "ctl host show node3"), "in=no-backup");

    replace_under_another_name(&site);
    assert_eq!(guests(), before);
    // A VMM from before the replacement of the CA still migrates.
    site.move_db("node3");
}
