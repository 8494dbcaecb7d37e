//! docs/quickstart.md, typed on three machines with packages of the tests' programs; then the rest of the packages' life.
//!
//! A fourth machine tries bad tokens and joins as a host. It is one test because each step needs the cluster of the step before.

use std::fs;
use std::path::Path;
use std::process::Command;

use drover_capabilities::{Capability, require};
use drover_chaos_cluster::machine::target_dir;
use serde_json::Value;

use crate::lab::{Lab, repository};

const MACHINES: [(&str, &str); 4] = [
    ("node1", "10.0.0.1"),
    ("node2", "10.0.0.2"),
    ("node3", "10.0.0.3"),
    ("node4", "10.0.0.4"),
];
const COMMANDS_MAX: usize = 15;
const CONSOLE: &str = "ctl vm console web --no-follow";

/// Replaces root's certificate by one that was issued 800 days ago and ends at `$until`.
const AGE_ADMIN: &str = r#"cd $(mktemp -d); touch index; echo 01 > serial; d=/etc/drover
printf '[ca]\ndefault_ca=d\n[d]\ndatabase=index\nserial=serial\nnew_certs_dir=.\ncopy_extensions=copy\n[p]\ncommonName=supplied\n' > config
uri=$(openssl x509 -in $d/admin.pem -noout -ext subjectAltName | grep -o 'URI:.*')
openssl req -new -key $d/admin.key -subj /CN=admin -addext "subjectAltName=$uri" -out request
at() { date -u -d "$1" +%y%m%d%H%M%SZ; }
openssl ca -batch -notext -config config -policy p -md sha256 -cert $d/ca/ca.pem -keyfile $d/ca/ca.key \
  -startdate $(at '800 days ago') -enddate $(at "$until") -in request -out $d/admin.pem"#;

fn page() -> String {
    fs::read_to_string(repository().join("docs/quickstart.md")).expect("the page")
}

/// The lines `machine# command` of a text.
fn commands(text: &str) -> impl Iterator<Item = (&str, &str)> {
    let prompts = text.lines().filter(|line| line.starts_with("node"));
    prompts.filter_map(|line| line.split_once("# "))
}

/// Types the commands below a heading, with `token` for TOKEN; what they print.
fn type_section(lab: &Lab, heading: &str, token: &str) -> String {
    let page = page();
    let section = page.split("\n## ").find(|section| section.starts_with(heading));
    let section = section.unwrap_or_else(|| panic!("quickstart.md has no section {heading:?}"));
    let mut all = String::new();
    for (machine, command) in commands(section) {
        let said = lab.on(machine, &command.replace("TOKEN", token));
        println!("{machine}# {command}\n{said}");
        all += &said;
    }
    all
}

fn make_packages(lab: &Lab, xtask: &Path, out: &str, revision: &str) {
    let made = Command::new(xtask)
        .args([
            "dist",
            "--binaries",
            "target/release",
            "--out",
            out,
            "--revision",
            revision,
        ])
        .env("DPKG_DEB_COMPRESSOR_TYPE", "none")
        .current_dir(lab.working_dir())
        .output()
        .expect("xtask starts");
    assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
}

fn token_in(said: &str) -> String {
    let token = said
        .split_whitespace()
        .find(|word| word.starts_with("drover-join_"));
    token.unwrap_or_else(|| panic!("no token in: {said}")).to_owned()
}

#[track_caller]
fn assert_has(said: &str, words: &str) {
    assert!(said.contains(words), "no {words:?} in: {said}");
}

#[track_caller]
fn assert_refused(lab: &Lab, machine: &str, command: &str, why: &str) {
    let (is_well, said) = lab.try_on(machine, command);
    println!("{machine}# {command}\n{said}");
    assert!(!is_well, "{command} was not refused");
    assert_has(&said, why);
}

/// The VM's host and epoch, once it runs in `epoch` or a later one.
fn await_running(lab: &Lab, epoch: u64) -> (String, u64) {
    let running = |said: &str| {
        let vm: Value = serde_json::from_str(said).ok()?;
        let found = (
            vm["placement"]["host"].as_str()?.to_owned(),
            vm["placement"]["epoch"].as_u64()?,
        );
        (vm["state"] == "running" && found.1 >= epoch).then_some(found)
    };
    let said = lab.await_on("node2", "ctl vm show web -o json 2> /dev/null", |said| {
        running(said).is_some()
    });
    running(&said).expect("it was awaited")
}

/// Waits for two more reports of the guest.
fn await_reports(lab: &Lab) {
    let reports = |said: &str| said.matches("probe t=").count();
    let before = reports(&lab.await_on("node2", CONSOLE, |_| true));
    lab.await_on("node2", CONSOLE, |said| reports(said) >= before + 2);
}

fn install(lab: &Lab) {
    assert_has(&type_section(lab, "Install", ""), "is not configured yet");
    assert_refused(
        lab,
        "node1",
        "systemctl is-active drover-controller drover-agent drover-leave",
        "inactive",
    );
    let files = lab.on(
        "node1",
        "dpkg --listfiles drover-ctl drover-controller drover-agent",
    );
    for file in [
        "man1/ctl-vm.1.gz",
        "man8/drover-vmm.8.gz",
        "completions/ctl",
        "userfaultfd.rules",
    ] {
        assert_has(&files, file);
    }
    let depends = lab.on("node1", "dpkg-query -W -f '${Depends}' drover-controller");
    assert!(
        depends.contains("libstdc++") && !depends.contains("rocksdb"),
        "{depends}"
    );
}

/// Returns the token, which is used up.
fn form_cluster(lab: &Lab) -> String {
    let said = type_section(lab, "Create the cluster", "");
    assert_has(&said, "user admin, password ");
    let token = token_in(&said);
    let hosts = type_section(lab, "Add the other machines", &token);
    assert_eq!(hosts.matches(" up ").count(), 3, "{hosts}");

    let files = || ["node1", "node2"].map(|machine| lab.on(machine, "sha256sum /etc/drover/*.*"));
    let before = files();
    let again = type_section(lab, "Create the cluster", "");
    assert!(!again.contains("password"), "{again}");
    type_section(lab, "Add the other machines", &token);
    assert_eq!(files(), before, "repeating init and join changes no file");
    token
}

/// Once the controller listens, the agent's user can read its own key, but nothing of the controller or of root.
fn assert_users_apart(lab: &Lab, machine: &str) {
    lab.await_on(machine, "ss -Hltn 'sport = 7001'", |said| !said.is_empty());
    let as_agent = "setpriv --reuid drover --regid drover --init-groups";
    lab.on(machine, &format!("{as_agent} wc /etc/drover/host.key"));
    for command in [
        "wc /etc/drover/controller.key",
        "wc /etc/drover/admin.key",
        "truncate -s +0 /etc/drover/ca.pem",
        "truncate -s +0 /etc/drover/controller.json",
        "ls /var/lib/drover/controller",
        "ls /proc/$(systemctl show -p MainPID --value drover-controller)/root/",
    ] {
        assert_refused(
            lab,
            machine,
            &format!("{as_agent} {command}"),
            "Permission denied",
        );
    }
}

/// node1's context names only node1. Its controller is stopped afterwards.
fn use_ctl_without_own_controller(lab: &Lab) {
    lab.await_on("node1", "cat /var/lib/drover/agent/controllers.json", |said| {
        said.contains("10.0.0.2") && said.contains("10.0.0.3")
    });
    lab.await_on("node1", "ctl cluster status", |said| {
        said.matches("follower").count() == 2
    });
    lab.on("node1", "systemctl stop drover-controller");
    let key = || lab.on("node1", "sha256sum /etc/drover/admin.key");
    let first = key();
    lab.await_on("node1", "ctl host list", |said| said.matches(" up ").count() == 3);
    assert_eq!(key(), first, "a young certificate stays");
    for until in ["25 days", "yesterday"] {
        let old = key();
        lab.on("node1", &format!("until='{until}'; {AGE_ADMIN}"));
        assert_has(&lab.on("node1", "ctl host list"), "node3");
        lab.on(
            "node1",
            "openssl x509 -in /etc/drover/admin.pem -noout -checkend $((800 * 86400))",
        );
        assert_ne!(key(), old, "it has a new key");
    }
}

/// Starts node1's controller as earlier packages did, for the upgrade to mend.
fn start_controller_as_drover(lab: &Lab) {
    let folder = "/run/systemd/system/drover-controller.service.d";
    lab.write(
        "node1",
        &format!("{folder}/user.conf"),
        "[Service]\nUser=drover\nGroup=drover\n",
    );
    lab.on("node1", "chown drover: /etc/drover/controller.* /etc/drover/ca.pem; systemctl daemon-reload; systemctl start drover-controller");
    lab.await_on("node1", "ss -Hltn 'sport = 7001'", |said| !said.is_empty());
    lab.on("node1", &format!("rm -r {folder}"));
}

fn add_host_after_refusals(lab: &Lab, used: &str) {
    lab.on("node4", "apt install -y ./drover-ctl_*.deb ./drover-agent_*.deb");
    let line = lab.on("node3", "ctl cluster join-token");
    let token = token_in(&line);
    assert_has(&line, &format!("ctl join {token} --pool default=/mnt/shared\n"));
    let (before_hash, rest) = token.rsplit_once('_').expect("a hash");
    let (hash, address) = rest.split_once('@').expect("an address");
    let foreign = format!("{before_hash}_{}@{address}", "0".repeat(hash.len()));
    for (arguments, why) in [
        (used, "was used as often as it allows"),
        (&foreign, "not issued by this cluster's CA"),
        (&token[..token.len() / 2], "cut short"),
        (&format!("{token} --name node2"), "the name node2 is taken"),
        (&format!("{token} --bridge lan=br0"), "there is no bridge"),
        (&format!("{token} --bridge lan=BRIDGE"), "replace BRIDGE by"),
        (&format!("{token} --pool default=FOLDER"), "replace FOLDER by"),
        (&format!("{token} --pool default=/home"), "is in a home folder"),
    ] {
        assert_refused(lab, "node4", &format!("ctl join {arguments}"), why);
        lab.on("node4", "test ! -e /etc/drover/agent.json");
    }
    lab.on("node4", "mv /dev/kvm /dev/away");
    assert_refused(lab, "node4", &format!("ctl join {token}"), "/dev/kvm is missing");
    lab.on("node4", "mv /dev/away /dev/kvm");
    // No refusal has cost the token its one use.
    lab.on("node4", "ip link add br0 up type bridge");
    assert_has(
        &lab.on("node4", &format!("ctl join {token} --bridge lan=br0")),
        "is a host of",
    );

    for (option, remedy) in [
        ("--pool default=/mnt/shared", "add ReadWritePaths=/mnt/shared"),
        ("--bridge lan=br1", r#"put "lan": {"bridge": "br1"}"#),
        ("--name node5", "it is node4"),
        ("--address 10.0.0.5", "it has 10.0.0.4"),
    ] {
        assert_refused(lab, "node4", &format!("ctl join {token} {option}"), remedy);
    }
    lab.on("node4", &format!("ctl join {token} --bridge lan=br0"));

    // The unit lets this agent make a NIC.
    lab.on(
        "node1",
        "ctl network create lan; ctl image import /usr/share/drover/probe",
    );
    lab.on("node1", "ctl vm create wired --image probe --memory 32MiB --cmdline 'own=4M rate=200' --nic lan --start --wait");
    assert_has(&lab.on("node4", "ip link show master br0"), "master br0");
    lab.on("node1", "ctl vm delete wired");
    // Only node4 knows its bridge.
    assert_has(
        &lab.on("node3", "ctl cluster join-token"),
        " --pool default=/mnt/shared --bridge lan=BRIDGE\n",
    );
}

fn upgrade(lab: &Lab) {
    let before = await_running(lab, 1);
    for (machine, _) in &MACHINES[..3] {
        let runs = || {
            ["controller", "agent", "leave"].map(|unit| {
                lab.on(
                    machine,
                    &format!(
                        "systemctl is-active drover-{unit}; systemctl show -p InvocationID drover-{unit}"
                    ),
                )
            })
        };
        let old = runs();
        lab.on(machine, "apt install -y ./next/drover-*.deb");
        let new = runs();
        assert_eq!(
            [0, 1, 2].map(|unit| old[unit] != new[unit]),
            [true, true, false],
            "only the daemons restart"
        );
        assert_users_apart(lab, machine);
        await_reports(lab);
    }
    assert_eq!(await_running(lab, 1), before, "the VM has run on");
}

/// Returns the VM's new host.
fn lose_host(lab: &Lab) -> String {
    let (host, epoch) = await_running(lab, 1);
    assert_eq!(host, "node1", "as on the page");
    lab.cut_power(&host);
    let (host, _) = await_running(lab, epoch + 1);
    await_reports(lab);
    let said = type_section(lab, "Lose its host", "");
    assert_has(&said, "host.down");
    assert_has(&said, "vm.failover");
    let disk = said
        .lines()
        .rfind(|line| line.starts_with("probe disk "))
        .expect("the guest has read its disk");
    assert!(
        disk.contains(" lost=0") && !disk.contains("found_seq=0 "),
        "{disk}"
    );
    host
}

fn remove(lab: &Lab, host: &str) {
    assert_refused(lab, host, "apt remove -y drover-agent", "VMs run on this host");
    await_reports(lab);
    lab.on(host, &format!("ctl host drain {host}"));
    lab.await_on(host, "! pgrep drover-vmm", |_| true);
    lab.on(host, "apt remove -y drover-agent drover-controller drover-ctl");
    assert_eq!(
        lab.on(
            host,
            "systemctl list-units --no-legend 'drover-*'; pgrep -a drover || true"
        ),
        ""
    );
    lab.on(host, "test -e /etc/drover/host.key");
    assert_has(
        &lab.on(host, "apt purge -y drover-agent drover-controller"),
        "is kept",
    );
    assert_eq!(
        lab.on(host, "find /etc /usr/bin /usr/lib/systemd -path '*drover*'"),
        ""
    );
    lab.on(
        host,
        "ls /var/lib/drover/controller/* /var/lib/drover/images/probe /mnt/shared/*",
    );
}

#[test]
fn the_page_leads_from_packages_to_a_vm_that_survives_an_upgrade_and_its_hosts_death() {
    if !require(&[Capability::Kvm, Capability::Dpkg, Capability::Openssl]) {
        return;
    }
    let Some(lab) = Lab::or_skip(&MACHINES) else {
        return;
    };
    let xtask = target_dir().expect("a target folder").join("debug/xtask");
    assert!(
        xtask.exists(),
        "{} is missing: run `cargo xtask test`",
        xtask.display()
    );
    std::thread::scope(|scope| {
        scope.spawn(|| make_packages(&lab, &xtask, "next", "2"));
        make_packages(&lab, &xtask, ".", "1");
    });
    install(&lab);
    let token = form_cluster(&lab);
    assert_users_apart(&lab, "node1");
    use_ctl_without_own_controller(&lab);
    start_controller_as_drover(&lab);
    type_section(&lab, "Start a VM", "");
    add_host_after_refusals(&lab, &token);
    upgrade(&lab);
    remove(&lab, &lose_host(&lab));
}

#[test]
fn the_page_stays_short() {
    assert!((1..=COMMANDS_MAX).contains(&commands(&page()).count()));
}

/// systemd never resets a delay that has grown, so a later crash would outlast the lease.
#[test]
fn the_daemons_restart_after_a_constant_second() {
    for daemon in ["agent", "controller"] {
        let unit = repository().join(format!("deploy/systemd/drover-{daemon}.service"));
        let unit = fs::read_to_string(unit).expect("the unit");
        let settings: Vec<_> = unit.lines().filter(|line| line.starts_with("Restart")).collect();
        assert_eq!(settings, ["Restart=always", "RestartSec=1"]);
    }
}
