//! This version opens the folder of a development cluster that a release has made and stopped.
//!
//! The archive has that folder, and in `expected/` the JSON that the release's `ctl` printed about it. The daemons run in a
//! network namespace of their own, where the stored ports are free. Hosts that were emulated run on this machine.

mod vm_backups;

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use drover_capabilities::{Capability, require};
use drover_chaos_cluster::machine::{FOLDER, can_run_guests, target_dir};
use drover_chaos_cluster::process::{Daemon, Spawner};
use drover_chaos_cluster::vmm_groups::VmmGroups;
use drover_chaos_cluster::{Client, Console, await_some, await_within, wait_timeout};
use drover_pki::{ClusterCa, Credentials, IdentityKind};
use drover_proto::cpu::tsc_rates_match;
use drover_proto::v1::{Host, HostState};
use nix::sched::{CloneFlags, unshare};
use serde_json::{Value, json};
use tempfile::TempDir;

const CONTROLLERS: [&str; 3] = ["c1", "c2", "c3"];
const HOSTS: [&str; 3] = ["host1", "host2", "host3"];
/// The VM with a volume and a snapshot.
const VM: &str = "keep";
/// The longest lease of the stored clusters: that of emulated hosts.
const LEASE_MAX: Duration = Duration::from_secs(30);
/// For the hosts of releases without keepers. The stored ports are all higher.
const WITNESS_PORTS: [u16; 3] = [7102, 7103, 7104];

/// Keys that describe running daemons and not stored data, by command.
const LIVE_KEYS: [(&str, &[&str]); 7] = [
    // Once the archive is a day old, the leader's daily check finds that the store is away.
    ("backup store list", &["failure"]),
    (
        "cluster status",
        &[
            "leader",
            "term",
            "applied",
            "answered_by",
            "role",
            "matched",
            "certificate_until_s",
            "failure_tolerance",
            "no_spare",
            "no_failover",
            "staying_down",
            "availability",
            // The feature level rises. `start_controllers` checks it.
            "current",
            "supported",
        ],
    ),
    (
        "host list",
        &[
            "state",
            "changed_ms",
            "vms",
            "used_vcpus",
            "used_memory_mib",
            "pool_status",
            "witnesses",
            "witness_problem",
        ],
    ),
    // The log is applied again, and messages for people may be reworded.
    ("events", &["message"]),
    ("image list", &["hosts"]),
    ("network list", &["hosts", "gateway_host"]),
    ("volume list", &["pool_size_bytes", "pool_free_bytes"]),
];
/// Keys of a VM that was still running when the release printed it. It was stopped with the cluster.
const KEYS_OF_A_RUN: [&str; 6] = [
    "state",
    "upgrade_due",
    "wanted_running",
    "vmm",
    "memory",
    "changed_ms",
];

fn run(command: &mut Command) -> Result<String, String> {
    let output = command
        .output()
        .map_err(|error| format!("{command:?}: {error}"))?;
    match output.status.success() {
        true => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        false => Err(format!(
            "{command:?}: {}",
            String::from_utf8_lossy(&output.stderr)
        )),
    }
}

fn read_json(path: &Path) -> Value {
    serde_json::from_slice(&fs::read(path).expect("the archive has the file")).expect("it is JSON")
}

fn files_in(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(folder)
        .expect("the archive has the folder")
        .flatten()
        .map(|entry| entry.path())
}

fn extract_into(folder: &Path) {
    let archive = std::env::var_os("DROVER_RELEASED_DATA").expect("`cargo xtask test upgrade` sets it");
    run(Command::new("tar").arg("-xf").arg(archive).arg("-C").arg(folder)).expect("it is unpacked");
}

fn program(name: &str) -> PathBuf {
    target_dir()
        .expect("tests run from a target folder")
        .join("chaos-bin")
        .join(name)
}

/// The values of `released` that differ in `now`. Objects may have further keys.
fn differences(path: &str, released: &Value, now: &Value, ignored: &[&str]) -> Vec<String> {
    match (released, now) {
        (Value::Object(old), Value::Object(new)) => {
            let has_run = released["wanted_running"] == true;
            let compare = |(key, value): (&String, _)| match new.get(key) {
                None => vec![format!("{path}.{key} is missing")],
                Some(_) if ignored.contains(&&**key) || has_run && KEYS_OF_A_RUN.contains(&&**key) => {
                    Vec::new()
                }
                Some(now) => differences(&format!("{path}.{key}"), value, now, ignored),
            };
            old.iter().flat_map(compare).collect()
        }
        // These two logs have grown since.
        (Value::Array(old), Value::Array(new))
            if old.len() == new.len() || old.len() < new.len() && matches!(path, "events" | "audit") =>
        {
            let compare = |at| differences(&format!("{path}[{at}]"), &old[at], &new[at], ignored);
            (0..old.len()).flat_map(compare).collect()
        }
        _ if released == now => Vec::new(),
        _ => vec![format!("{path} was {released}, and is {now}")],
    }
}

/// The unpacked archive, and this version's daemons in it.
struct Stored {
    daemons: Vec<Daemon>,
    spawner: Spawner,
    /// The folder of the cluster.
    root: PathBuf,
    expected: PathBuf,
    ca: ClusterCa,
    _unpacked: TempDir,
    _groups: VmmGroups,
}

impl Stored {
    fn unpack() -> Self {
        let unpacked = TempDir::with_prefix(format!("{FOLDER}{}-", std::process::id())).expect("a folder");
        extract_into(unpacked.path());
        let root = files_in(unpacked.path()).find(|path| path.join("dev.json").exists());
        let root = root.expect("the archive has a development cluster");
        // Emulated hosts have their folders and the pool in a disk image.
        if root.join("emulated").exists() {
            for folder in HOSTS.into_iter().chain(["pool"]) {
                fs::remove_dir_all(root.join(folder)).expect("it can be removed");
                let request = ["-R", &format!("rdump /{folder} ."), "emulated/hosts.img"];
                run(Command::new("debugfs").args(request).current_dir(&root)).expect("it is copied");
            }
        }
        unshare(CloneFlags::CLONE_NEWNET).expect("a network namespace");
        run(Command::new("ip").args(["link", "set", "lo", "up"])).expect("loopback comes up");
        Self {
            daemons: Vec::new(),
            spawner: Spawner::new().expect("a PID namespace"),
            expected: unpacked.path().join("expected"),
            ca: ClusterCa::load(&root.join("pki")).expect("the stored CA opens"),
            _groups: VmmGroups::of(HOSTS.map(|host| root.join(host).join("data"))),
            root,
            _unpacked: unpacked,
        }
    }

    /// The stored certificates expire, so each party gets a new one from the stored CA.
    fn renew(&self, folder: &str, kind: IdentityKind, name: &str) -> Credentials {
        let files = self
            .ca
            .issue_to(&self.root.join(folder), kind, name)
            .expect("a certificate");
        Credentials::load(&files, self.ca.cluster()).expect("it is valid")
    }

    fn start(&mut self, daemon: &str, kind: IdentityKind, name: &str) {
        self.renew(name, kind, name);
        let (mut command, folder) = (Command::new(program(daemon)), self.root.join(name));
        let log = File::create(folder.join("log")).expect("a log");
        command
            .arg("--config")
            .arg(folder.join("config.json"))
            .stderr(log);
        if Capability::Kvm.missing().is_some() {
            command.env("DROVER_WITHOUT_KVM", "1");
        }
        self.daemons
            .push(Daemon::start(&self.spawner, command).expect("it starts"));
    }

    fn controller_addrs(&self) -> Vec<String> {
        serde_json::from_value(read_json(&self.root.join("client.json"))["controllers"].take())
            .expect("addresses")
    }

    fn start_controllers(&mut self) -> Client {
        for name in CONTROLLERS {
            self.start("drover-controller", IdentityKind::Controller, name);
        }
        let admin = self.renew("client", IdentityKind::User, "admin");
        let client = Client::new(&admin, &self.controller_addrs()).expect("a client");
        super::await_newest_level(&client);
        client
    }

    fn start_hosts(&mut self) {
        for (name, witness_port) in HOSTS.into_iter().zip(WITNESS_PORTS) {
            let path = self.root.join(name).join("config.json");
            let mut config = read_json(&path);
            config["controllers"] = json!(self.controller_addrs());
            config["vmm"] = json!(program("drover-vmm"));
            // An upgrade step: by default a keeper takes the port after its agent's, which here is the next agent's.
            if config["witness_port"].is_null() {
                config["witness_port"] = json!(witness_port);
            }
            fs::write(path, config.to_string()).expect("it can be written");
            self.start("drover-agent", IdentityKind::Host, name);
        }
    }

    /// Starts all daemons, and waits until the hosts are up.
    fn start_cluster(&mut self) -> Client {
        let client = self.start_controllers();
        let await_hosts = |what: &str, fits: &dyn Fn(&Host) -> bool| {
            await_within(LEASE_MAX + wait_timeout(), what, || {
                let hosts = client.hosts().expect("the hosts");
                let states: Vec<_> = hosts
                    .iter()
                    .map(|host| (host.state(), &host.unreachable))
                    .collect();
                let fitting = hosts.iter().filter(|host| fits(host));
                (fitting.count() == HOSTS.len())
                    .then_some(())
                    .ok_or(format!("{states:?}"))
            });
        };
        // The hosts return with another boot, which the cluster accepts once their stored leases have expired. Hosts with
        // witnesses stay unreachable until those answer.
        await_hosts("the hosts to be lost", &|host| {
            host.state() == HostState::Down || host.unreachable.is_some()
        });
        self.start_hosts();
        await_hosts("the hosts to be up", &|host| {
            host.state() == HostState::Up && host.unreachable.is_none()
        });
        client
    }

    fn ctl(&self, words: &str) -> Result<String, String> {
        let mut ctl = Command::new(program("ctl"));
        run(ctl
            .current_dir(&self.root)
            .args(["--context", "client.json", "-o", "json"])
            .args(words.split(' ')))
    }

    /// Compares the output of `ctl vm list` with `expected/vm-list.json`, and so on.
    fn assert_prints(&self, files: impl IntoIterator<Item = String>) {
        let mut found = Vec::new();
        for file in files {
            let words = file.trim_end_matches(".json").replace('-', " ");
            let mut now: Value =
                serde_json::from_str(&await_some(&words, || self.ctl(&words))).expect("ctl prints JSON");
            if words == "publication list" {
                // The upgrade has published the kernel of the team's VM.
                let added = now.as_array_mut().expect("a list").remove(0);
                assert!(
                    added["name"] == "probe" && added["teams"][0] == "team=web",
                    "{added}"
                );
            }
            if words == "operation list" {
                // Once the archive is a day old, the leader begins the daily check of its backups.
                let is_check =
                    |it: &Value| it["kind"] == "backup-maintenance" && it["requested_by"] == "leader";
                now.as_array_mut().expect("a list").retain(|it| !is_check(it));
            }
            let live = LIVE_KEYS.iter().find(|(command, _)| *command == words);
            let released = read_json(&self.expected.join(file));
            found.extend(differences(
                &words,
                &released,
                &now,
                live.map_or(&[], |(_, keys)| keys),
            ));
        }
        assert!(found.is_empty(), "{}", found.join("\n"));
    }

    /// ada's password still works, and her token until it expires.
    fn assert_logs_in(&self, token: &str) {
        let port = read_json(&self.root.join("dev.json"))["api_ports"][0].take();
        let assert_session = |options: [&str; 2]| {
            let mut curl = Command::new("curl");
            curl.args([
                "--fail",
                "--insecure",
                "--noproxy",
                "*",
                "-H",
                "content-type: application/json",
            ]);
            curl.args(options)
                .arg(format!("https://127.0.0.1:{port}/api/v1/session"));
            let session = await_some("a session", || run(&mut curl));
            assert!(session.contains("ada\""), "{session}");
        };
        assert_session([
            "--data",
            r#"{"user": "ada", "password": "correct horse battery"}"#,
        ]);
        let expires_ms = read_json(&self.expected.join("token-list.json"))[0]["expires_ms"].as_u64();
        let now = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .expect("it is after 1970");
        if expires_ms.expect("a time") / 1_000 > now.as_secs() + 600 {
            assert_session(["--oauth2-bearer", token.trim()]);
        }
    }
}

impl Drop for Stored {
    fn drop(&mut self) {
        for name in CONTROLLERS
            .iter()
            .chain(&HOSTS)
            .filter(|_| std::thread::panicking())
        {
            let end = run(Command::new("tail").arg(self.root.join(name).join("log")));
            println!("{name}:\n{}", end.unwrap_or_default());
        }
    }
}

#[test]
fn controllers_open_the_log_the_credentials_and_the_backup() {
    if !require(&[Capability::Ip, Capability::Mke2fs, Capability::Curl]) {
        return;
    }
    let mut stored = Stored::unpack();
    stored.start_controllers();
    let names = files_in(&stored.expected).filter_map(|path| Some(path.file_name()?.to_str()?.to_owned()));
    let lists: Vec<String> = names.filter(|name| name.ends_with(".json")).collect();
    assert!(lists.len() >= 10, "{lists:?}");
    stored.assert_prints(lists);

    // The first release has neither users nor backups.
    let Ok(token) = fs::read_to_string(stored.expected.join("token")) else {
        return;
    };
    stored.assert_logs_in(&token);
    stored.daemons.clear();
    for name in CONTROLLERS {
        fs::remove_dir_all(stored.root.join(name).join("data")).expect("it can be removed");
    }
    stored.start_controllers();
    stored
        .ctl("cluster restore ../expected/cluster.backup")
        .expect("the backup is restored");
    stored.assert_prints(
        [
            "vm-list",
            "volume-list",
            "network-list",
            "user-list",
            "vm-snapshot-list-keep",
        ]
        .map(|name| format!("{name}.json")),
    );
}

#[test]
fn hosts_open_their_folders_and_export_the_stored_disks() {
    if !require(&[
        Capability::Ip,
        Capability::Nft,
        Capability::Mke2fs,
        Capability::QemuUtils,
    ]) {
        return;
    }
    let mut stored = Stored::unpack();
    let root = stored.root.clone();
    let shell = |script: &str| run(Command::new("sh").args(["-ec", script]).current_dir(&root));
    shell("cp pool/data/data-*.raw volume.raw; cp pool/.snapshots/*/s1/disk-1.raw snapshot.raw")
        .expect("the pool has the disks");
    stored.start_cluster();
    for (name, option) in [("volume", ""), ("snapshot", " --snapshot s1")] {
        stored
            .ctl(&format!("volume export data {name}.qcow2{option}"))
            .expect("the disk is read");
        shell(&format!(
            "qemu-img compare -f raw -F qcow2 {name}.raw {name}.qcow2 >&2"
        ))
        .expect("they are equal");
    }
}

#[test]
fn hosts_run_the_stored_vm() {
    if !can_run_guests() || !require(&[Capability::Mke2fs]) {
        return;
    }
    let mut stored = Stored::unpack();
    let client = stored.start_cluster();
    stored.ctl(&format!("vm start {VM}")).expect("the VM starts");
    let mut console = Console::new(VM);
    if console.await_more(&client, 2).disk.is_some() {
        console.journal_found(1);
    }
    stored.ctl(&format!("migrate {VM}")).expect("the VM migrates");
    console.await_more(&client, 2);

    // The snapshot's memory runs only on a CPU with the features and the TSC rate of the one on which it was taken.
    let host = client.hosts().expect("the hosts").remove(0);
    let cpu = host.spec.and_then(|spec| spec.kvm_cpu).expect("its CPU is known");
    let has_other_rate = |why: &str| {
        let rate = why
            .split_once("the guest's runs at ")
            .and_then(|(_, rest)| rest.split(' ').next()?.parse().ok());
        !cpu.tsc_scaling && rate.is_some_and(|khz| !tsc_rates_match(khz, cpu.tsc_khz))
    };
    match stored.ctl(&format!("vm snapshot restore {VM} s1 --as copy")) {
        Ok(_) => drop(client.await_running("copy")),
        Err(why) => {
            let has_other_cpu = why.contains("CPU features") || why.contains("CPU from");
            assert!(has_other_cpu || has_other_rate(&why), "{why}");
            assert!(why.contains("--disks-only"), "{why}");
        }
    }

    // Its disks boot on any CPU.
    stored
        .ctl(&format!("vm snapshot restore {VM} s1 --disks-only --as cold"))
        .expect("the disks are restored");
    stored.ctl("vm start cold").expect("the copy starts");
    let mut console = Console::new("cold");
    if console.await_more(&client, 2).disk.is_some() {
        console.journal_found(1);
    }
}
