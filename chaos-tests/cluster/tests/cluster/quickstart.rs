//! docs/getting-started/quickstart.md, typed on three machines with packages of the tests' programs; then the rest of the packages' life.
//!
//! A fourth machine tries bad tokens and joins as a host. It is one test because each step needs the cluster of the step before.
//! These machines have only local pools, and run the probe. The tests of `hosted_ceph` type the sections that need Ceph, and
//! `ctl`'s test `dev_linux` those that need Linux.

use std::fs;
use std::path::Path;
use std::process::Command;

use drover_capabilities::{Capability, require};
use drover_chaos_cluster::machine::target_dir;
use drover_chaos_cluster::storage_site::NODES;
use serde_json::Value;

use crate::lab::{Lab, repository, token_in};

const MACHINES: [(&str, &str); 4] = [
    ("node1", "10.0.0.1"),
    ("node2", "10.0.0.2"),
    ("node3", "10.0.0.3"),
    ("node4", "10.0.0.4"),
];
const COMMANDS_MAX: usize = 18;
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
    fs::read_to_string(repository().join("docs/getting-started/quickstart.md")).expect("the page")
}

/// The prompts and commands of a text. Each line of its code blocks must be `prompt# command`.
fn commands(text: &str) -> impl Iterator<Item = (&str, &str)> {
    let lines = text.split("```").skip(1).step_by(2).flat_map(str::lines);
    lines.filter(|line| !line.is_empty()).map(|line| {
        line.split_once("# ")
            .unwrap_or_else(|| panic!("no prompt in {line:?}"))
    })
}

/// The machines and commands below a heading. A command with the prompt `all` is listed for each machine.
pub fn section(heading: &str) -> Vec<(String, String)> {
    let page = page();
    let section = page.split("\n## ").find(|section| section.starts_with(heading));
    let section = section.unwrap_or_else(|| panic!("quickstart.md has no section {heading:?}"));
    let mut typed = Vec::new();
    for (prompt, command) in commands(section) {
        match prompt {
            "all" => typed.extend(NODES.map(|node| (node.to_owned(), command.to_owned()))),
            _ => typed.push((prompt.to_owned(), command.to_owned())),
        }
    }
    typed
}

/// Types the commands below a heading, with `token` for TOKEN; what they print.
pub fn type_section(lab: &Lab, heading: &str, token: &str) -> String {
    let mut all = String::new();
    for (machine, command) in &section(heading) {
        let said = lab.on(machine, &command.replace("TOKEN", token));
        println!("{machine}# {command}\n{said}");
        all += &said;
    }
    all
}

/// Packs the tests' programs into the folder `out` of the machines' working folder.
pub fn make_packages(lab: &Lab, xtask: &Path, out: &str, revision: &str) {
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

/// Starts the probe as the highly available VM `web`. A disk would need Ceph.
pub fn start_vm_without_disk(lab: &Lab) {
    lab.on("node1", "ctl image import /usr/share/drover/probe");
    lab.on("node1", "ctl vm create web --image probe --memory 64MiB --cmdline 'own=4M rate=200' --restart on-failure --start --wait");
}

#[track_caller]
pub fn assert_has(said: &str, words: &str) {
    assert!(said.contains(words), "no {words:?} in: {said}");
}

#[track_caller]
pub fn assert_refused(lab: &Lab, machine: &str, command: &str, why: &str) {
    let (is_well, said) = lab.try_on(machine, command);
    println!("{machine}# {command}\n{said}");
    assert!(!is_well, "{command} was not refused");
    assert_has(&said, why);
}

/// The VM's host and epoch, once it runs in `epoch` or a later one.
pub fn await_running(lab: &Lab, epoch: u64) -> (String, u64) {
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
pub fn await_reports(lab: &Lab) {
    let reports = |said: &str| said.matches("probe t=").count();
    let before = reports(&lab.await_on("node2", CONSOLE, |_| true));
    lab.await_on("node2", CONSOLE, |said| reports(said) >= before + 2);
}

fn assert_packages_have_notices(lab: &Lab) {
    for (file, words) in [
        ("drover-ctl/copyright.crates", "Tokio Contributors"),
        ("drover-agent/copyright.crates", "kvm-ioctls"),
        ("drover-backup/copyright.crates", "rusty-s3"),
        ("drover-controller/copyright.crates", "openraft"),
        ("drover-controller/copyright.console", "noVNC"),
    ] {
        // dpkg may be set up to install no documentation.
        let (package, _) = file.split_once('/').expect("a folder");
        let unpack = format!("dpkg-deb --fsys-tarfile {package}_*.deb | tar -xO ./usr/share/doc/{file}");
        assert_has(&lab.on("node1", &unpack), words);
    }
}

fn install(lab: &Lab) {
    assert_packages_have_notices(lab);
    assert_has(&type_section(lab, "Install", ""), "is not configured yet");
    assert_refused(
        lab,
        "node1",
        "systemctl is-active drover-controller drover-agent drover-leave drover-update.socket",
        "inactive",
    );
    let files = lab.on(
        "node1",
        "dpkg --listfiles drover-ctl drover-controller drover-agent drover-backup",
    );
    for file in [
        "man1/ctl-vm.1.gz",
        "man8/drover-vmm.8.gz",
        "completions/ctl",
        "userfaultfd.rules",
        "tmpfiles.d/drover-agent.conf",
        "tmpfiles.d/drover-hardware.conf",
        "60-drover.link",
        "/usr/bin/drover-backup",
        "drover-update.socket",
        "drover-update@.service",
        "/usr/lib/drover/update-apt",
    ] {
        assert_has(&files, file);
    }
    let depends = lab.on("node1", "dpkg-query -W -f '${Depends}' drover-controller");
    assert!(
        depends.contains("libstdc++") && !depends.contains("rocksdb"),
        "{depends}"
    );
    for daemon in ["agent", "controller"] {
        let writable = format!("systemctl show --property ReadWritePaths drover-{daemon}");
        assert_has(&lab.on("node1", &writable), "/var/lib/drover/backups");
    }
    lab.on("node1", "test -d /var/lib/drover/backups");
}

/// Boots machines, and installs the packages on the page's three. `None` if the test is skipped.
pub fn installed_or_skip(machines: &[(&str, &str)]) -> Option<Lab> {
    if !require(&[
        Capability::Kvm,
        Capability::Dpkg,
        Capability::Nft,
        Capability::Restic,
    ]) {
        return None;
    }
    let lab = Lab::or_skip(machines)?;
    let xtask = target_dir().expect("a target folder").join("debug/xtask");
    make_packages(&lab, &xtask, ".", "1");
    install(&lab);
    Some(lab)
}

/// Returns the token, which is used up.
fn form_cluster(lab: &Lab) -> String {
    let said = type_section(lab, "Create the cluster", "");
    assert_has(&said, "user admin, password ");
    assert!(
        !said.contains("failed") && !said.contains("could not be checked"),
        "{said}"
    );
    let token = token_in(&said);
    type_section(lab, "Add the other machines", &token);
    let hosts = lab.on("node1", "ctl host list");
    assert_eq!(hosts.matches(" up ").count(), 3, "{hosts}");

    let files = || ["node1", "node2"].map(|machine| lab.on(machine, "sha256sum /etc/drover/*.*"));
    let before = files();
    let again = type_section(lab, "Create the cluster", "");
    assert!(!again.contains("password"), "{again}");
    type_section(lab, "Add the other machines", &token);
    assert_eq!(files(), before, "repeating init and join changes no file");
    token
}

/// Each host has only its local pool.
fn validate(lab: &Lab) {
    lab.await_on("node1", "ctl cluster status", |said| {
        said.matches("follower").count() == 2
    });
    let said = lab.on("node1", "ctl cluster validate");
    for words in ["node3 -> node1", "blocks flushed", "validation passed"] {
        assert_has(&said, words);
    }
    let lists = "ctl vm list -q; ctl volume list -q; ctl image list -q";
    lab.await_on("node1", lists, str::is_empty);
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
    let witness = lab.await_witness("node1");
    lab.on("node1", "systemctl stop drover-controller");
    assert_eq!(lab.await_witness("node1"), witness);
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

/// Starts node1's controller as earlier packages did, without a witness process, for the upgrade to mend.
fn start_controller_as_drover(lab: &Lab) {
    lab.on("node1", &format!("kill {}", lab.await_witness("node1")));
    let folder = "/run/systemd/system/drover-controller.service.d";
    lab.write(
        "node1",
        &format!("{folder}/user.conf"),
        "[Service]\nUser=drover\nGroup=drover\nUnsetEnvironment=DROVER_WITNESS_SURVIVES\n",
    );
    lab.on("node1", "chown drover: /etc/drover/controller.* /etc/drover/ca.pem; systemctl daemon-reload; systemctl start drover-controller");
    lab.await_on("node1", "ss -Hltn 'sport = 7001'", |said| !said.is_empty());
    lab.on("node1", &format!("rm -r {folder}"));
}

fn add_host_after_refusals(lab: &Lab, used: &str) {
    lab.on("node4", "apt install -y ./drover-ctl_*.deb ./drover-agent_*.deb");
    let line = lab.on("node3", "ctl cluster join-token");
    let token = token_in(&line);
    assert_has(&line, &format!("ctl join {token}\n"));
    let (before_hash, rest) = token.rsplit_once('_').expect("a hash");
    let (hash, address) = rest.split_once('@').expect("an address");
    let foreign = format!("{before_hash}_{}@{address}", "0".repeat(hash.len()));
    for (arguments, why) in [
        (used, "was used as often as it allows"),
        (&foreign, "not issued by this cluster's CA"),
        (&token[..token.len() / 2], "cut short"),
        (&format!("{token} --name node2"), "the name node2 is taken"),
        (
            &format!("{token} --migration-address 10.0.0.44"),
            "no such address",
        ),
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
    lab.on(
        "node4",
        "ip link add br0 up type bridge; ip address add 10.0.0.44/32 dev lo; rm -f /mnt/shared/staged",
    );
    assert_has(
        &lab.on(
            "node4",
            &format!(
                "ctl join {token} --pool archive=/mnt/shared --bridge lan=br0 --migration-address 10.0.0.44"
            ),
        ),
        "is a host of",
    );
    assert_has(
        &lab.on("node1", "ctl host show node4 -o json"),
        r#""migration_ip": "10.0.0.44""#,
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
        " --pool archive=FOLDER --bridge lan=BRIDGE\n",
    );
    assert_has(
        &lab.on("node1", "ctl host check node4 --all"),
        "archive: writable",
    );
}

/// A removed host that joins with its old files is told why that fails, and the printed remedy works.
fn rejoin_removed_host(lab: &Lab) {
    lab.on(
        "node1",
        "ctl host drain node4 --with-data && ctl host remove node4",
    );
    let line = lab.on("node1", "ctl cluster join-token");
    let join = format!(
        "ctl join {} --pool archive=/mnt/shared --bridge lan=br0",
        token_in(&line)
    );
    assert_has(&join_after_remedy(lab, "node4", &join), "is a host of");
}

fn join_after_remedy(lab: &Lab, machine: &str, join: &str) -> String {
    let (is_well, said) = lab.try_on(machine, join);
    assert!(!is_well && !said.contains("starting drover-agent"), "{said}");
    assert_has(&said, &format!("host {machine} was removed from the cluster"));
    let remedy = said.split('`').find(|part| part.starts_with("systemctl"));
    lab.on(machine, remedy.expect("a remedy"));
    lab.on(machine, join)
}

/// A VM in a network with NAT answers its gateway through the tunnels of every host, also of one that was set up without tunnels.
/// Its disk follows it through the local pools.
fn use_nat(lab: &Lab) {
    let as_released = r#"perl -0pi -e 's/,\s*"vxlan": \{.*?\}//s' /etc/drover/agent.json
        sed -i '/^ReadWritePaths\|^\[/!d' /etc/systemd/system/drover-agent.service.d/setup.conf
        systemctl daemon-reload; systemctl restart drover-agent"#;
    lab.on("node3", as_released);
    lab.await_on("node1", "ctl host check node3", |said| {
        said.contains("fix: ctl host enable-tunnels")
    });
    lab.on("node1", "ctl network create plain --nat --subnet 10.9.0.0/24");
    lab.on("node1", "ctl volume create data --size 64MiB");
    lab.on("node1", "ctl vm create nat --image probe --memory 32MiB --cmdline 'own=4M rate=200 net=echo ip=10.9.0.2' --disk data --nic plain --host node1 --start --wait");
    assert_refused(
        lab,
        "node1",
        "ctl migrate nat node3",
        "run `ctl host enable-tunnels`",
    );
    assert_refused(
        lab,
        "node3",
        "ctl host enable-tunnels --address 10.0.0.9",
        "no such address",
    );
    assert_has(
        &lab.on("node3", "ctl host enable-tunnels"),
        "node3 has tunnels at 10.0.0.3",
    );
    lab.await_on("node1", "ctl host show node3 -o json", |said| {
        said.contains(r#""vxlan": "10.0.0.3""#)
    });
    let json = |command: &str| serde_json::from_str::<Value>(&lab.on("node1", command)).expect("JSON");
    let network = json("ctl network show plain -o json");
    for host in ["node3", "node2"] {
        lab.on("node1", &format!("ctl migrate nat {host}"));
        lab.on(host, "ls /var/lib/drover/pool/data/data-*.raw");
        let gateway = network["gateway_host"].as_str().expect("a gateway host");
        lab.await_on(gateway, "busybox ping -c 1 -W 1 10.9.0.2", |_| true);
    }
    let seen = &json("ctl vm show nat -o json")["optional_cpu_features"];
    let offered = &json("ctl host show node1 -o json")["cpu_extensions"];
    let has_aes = |names: &Value| names.as_array().expect("names").contains(&"aes".into());
    assert_eq!(has_aes(seen), has_aes(offered), "{seen} of {offered}");
    lab.on("node1", "ctl vm delete nat; ctl network delete plain");
}

/// Deliberate faults of node2 are found, and the printed commands fix those of its firewall.
fn check_hosts(lab: &Lab) {
    let healthy = lab.on("node1", "ctl host check --all");
    println!("node1# ctl host check --all\n{healthy}");
    for words in [
        "migrations from node3 arrive",
        "tunnels from node3 arrive",
        "local-node1: writable",
    ] {
        assert_has(&healthy, words);
    }
    let problems = || {
        let (is_well, said) = lab.try_on("node1", "ctl host check node2");
        println!("node1# ctl host check node2\n{said}");
        assert!(!is_well, "{said}");
        said
    };
    lab.on(
        "node2",
        "nft -f - <<END
table inet filter {
  chain input {
    type filter hook input priority 0; policy drop;
    ct state established,related accept
    iifname lo accept
    tcp dport { 7001, 7101 } accept
  }
  chain forward { type filter hook forward priority 0; policy drop; }
}
END
ip link set eth0 mtu 1400",
    );
    lab.await_on(
        "node1",
        "ctl host show node2 -o json; ctl host check node2 || true",
        |said| said.contains("those of other hosts 1450"),
    );
    let said = problems();
    for words in [
        "migrations from node1 do not reach",
        "drops the packets of tunnels",
        "drops what it forwards",
        "drops browsers and machines that join",
        "ip saddr 10.0.0.0/24 udp dport 4789",
    ] {
        assert_has(&said, words);
    }
    lab.on("node2", "ip link set eth0 mtu 1500");
    for line in said.lines() {
        if let Some(at) = line.find("nft insert") {
            lab.on("node2", &line[at..]);
        }
    }
    lab.on("node1", "ctl host check node2");

    // What only packets show: a rule for one port, and a link that loses large packets.
    lab.await_on("node1", "ctl host check node2 --all", |said| {
        said.contains("carry packets of 1450 bytes")
    });
    for (rule, words) in [
        (
            "ip saddr 10.0.0.1 udp dport 4789",
            "tunnels from node1 do not reach",
        ),
        ("udp length gt 1400", "large packets of tunnels from node1"),
        (
            "tcp dport ge 32768 tcp sport ge 32768 ip length gt 1400",
            "large packets from node1",
        ),
    ] {
        lab.on("node2", &format!("nft 'delete table inet filter; table inet filter {{ chain input {{ type filter hook input priority 0; {rule} drop; }}; }}'"));
        assert_has(&problems(), words);
    }
    lab.on("node2", "nft delete table inet filter");
    assert_refused(lab, "node1", "ctl host check node9", "no host of this name");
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
        lab.await_witness(machine);
        await_reports(lab);
    }
    assert_eq!(await_running(lab, 1), before, "the VM has run on");
}

/// Returns the VM's new host.
fn lose_host(lab: &Lab) -> String {
    let (host, epoch) = await_running(lab, 1);
    assert_eq!(host, "node1", "the test asks node2");
    lab.cut_power(&host);
    let (host, _) = await_running(lab, epoch + 1);
    await_reports(lab);
    let said = lab.on("node2", "ctl events");
    assert_has(&said, "host.down");
    assert_has(&said, "vm.failover");
    host
}

fn remove(lab: &Lab, host: &str) {
    assert_refused(lab, host, "apt remove -y drover-agent", "VMs run on this host");
    await_reports(lab);
    lab.on(host, &format!("ctl host drain {host}"));
    lab.await_on(host, "! pgrep drover-vmm", |_| true);
    lab.on(
        host,
        "apt remove -y drover-agent drover-backup drover-controller drover-ctl",
    );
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
        "ls /var/lib/drover/controller/* /var/lib/drover/images/probe /var/lib/drover/pool/.drover-pool",
    );
}

#[test]
fn the_page_leads_from_packages_to_a_vm_that_survives_an_upgrade_and_its_hosts_death() {
    if !require(&[
        Capability::Kvm,
        Capability::Dpkg,
        Capability::Openssl,
        Capability::Nft,
        Capability::Busybox,
    ]) {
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
    validate(&lab);
    assert_users_apart(&lab, "node1");
    use_ctl_without_own_controller(&lab);
    start_controller_as_drover(&lab);
    start_vm_without_disk(&lab);
    use_nat(&lab);
    check_hosts(&lab);
    add_host_after_refusals(&lab, &token);
    rejoin_removed_host(&lab);
    upgrade(&lab);
    remove(&lab, &lose_host(&lab));
}

#[test]
fn powering_the_machines_off_in_turn_shuts_the_last_ones_guests_down() {
    let Some(lab) = installed_or_skip(&MACHINES[..3]) else {
        return;
    };
    form_cluster(&lab);
    lab.await_on("node3", "ctl cluster status", |said| {
        said.matches("follower").count() == 2
    });
    lab.on(
        "node3",
        "install -m 644 target/release/probe /var/lib/drover/images/obedient",
    );
    lab.await_on("node3", "ctl image list", |said| said.contains("obedient"));
    let logs = ["on-failure", "never"].map(|restart| {
        let options = "--image obedient --memory 32MiB --cmdline 'own=4M rate=100 fault=button' --host node3";
        lab.on(
            "node3",
            &format!("ctl vm create {restart} --restart {restart} {options} --start --wait"),
        );
        lab.open(
            "node3",
            &format!("/var/lib/drover/agent/vms/{restart}/e1-start/vmm.log"),
        )
    });
    // The second machine waits for a tenth of this time.
    lab.on("node2", "sed -i 's/--leave 600/--leave 100/' /usr/lib/systemd/system/drover-leave.service; systemctl daemon-reload");
    for (machine, _) in &MACHINES[..3] {
        lab.on(machine, "systemctl poweroff");
        lab.await_off(machine);
    }
    for log in logs {
        let log = std::io::read_to_string(log).expect("the log is text");
        assert_has(&log, "the power button is pressed");
        assert_has(&log, "VMM_STATE_EXITED");
    }
}

#[test]
fn a_removed_host_and_controller_joins_again_with_the_printed_remedy() {
    let Some(lab) = installed_or_skip(&MACHINES[..3]) else {
        return;
    };
    form_cluster(&lab);
    let is_complete = |said: &str| {
        let status: Value = serde_json::from_str(said).unwrap_or_default();
        let found = &status["availability"];
        said.matches(r#""follower""#).count() == 2
            && (0..3).all(|at| found["witnesses"][at]["answers"] == true)
            && found["hosts_with_witnesses"] == 3
    };
    lab.await_on("node1", "ctl cluster status -o json", is_complete);
    lab.on(
        "node1",
        "ctl host drain node3 && ctl host remove node3 && ctl controller remove node3",
    );
    lab.await_on("node1", "ctl ca revoked", |said| said.contains("node3"));
    let line = lab.on("node1", "ctl cluster join-token --controller");
    let join = format!("ctl join {}", token_in(&line));
    join_after_remedy(&lab, "node3", &join);
    lab.await_on("node3", "ctl cluster status -o json", is_complete);
}

#[test]
fn the_page_has_at_most_18_commands_and_chains_none() {
    let page = page();
    let count = commands(&page).count();
    assert!((1..=COMMANDS_MAX).contains(&count), "it has {count} commands");
    for (_, command) in commands(&page) {
        let unquoted: String = command.split('\'').step_by(2).collect();
        assert!(!unquoted.contains(['&', ';', '|']), "{command} is a chain");
    }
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
