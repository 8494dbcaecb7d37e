//! `ctl dev` with the real daemons, where they have been built: up, mended, down, and nothing left behind; and with emulated hosts.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

use crate::fake::{Ended, ctl};

const PROGRAMS: [&str; 3] = ["drover-controller", "drover-agent", "drover-vmm"];

/// Why this cannot run here, if it cannot.
fn obstacle() -> Option<String> {
    if let Err(error) = std::fs::File::options().read(true).write(true).open("/dev/kvm") {
        return Some(format!("/dev/kvm cannot be opened: {error}"));
    }
    not_built()
}

/// The daemon that has not been built, if any has not.
fn not_built() -> Option<String> {
    let folder = Path::new(env!("CARGO_BIN_EXE_ctl")).parent().unwrap();
    let missing = PROGRAMS.into_iter().find(|name| !folder.join(name).is_file())?;
    Some(format!("{missing} is not built in {}", folder.display()))
}

fn probe() -> PathBuf {
    let built = Path::new(env!("CARGO_BIN_EXE_ctl")).ancestors().nth(2).unwrap();
    built.join("guest/probe")
}

fn probe_not_built() -> Option<String> {
    (!probe().is_file()).then(|| format!("{} is not built", probe().display()))
}

/// What ends the cluster: when it reads a line, or when the test was killed and its end of the pipe is closed. A `ctl dev up` may go on for a while then.
const GUARD: &str = r#"read -r _ && exec "$0" dev down --purge
for _ in $(seq 60); do "$0" dev down --purge; sleep 2; done; rm -rf -- "$1""#;

/// A development cluster that is gone when this is dropped.
struct Dev {
    dir: PathBuf,
    guard: Child,
    _parent: tempfile::TempDir,
}

impl Dev {
    fn new() -> Self {
        // Long: the paths of sockets in it do not fit their addresses.
        let parent = tempfile::Builder::new()
            .prefix("drover-")
            .tempdir_in("/tmp")
            .unwrap();
        let dir = parent
            .path()
            .join("a-folder-with-a-long-name".repeat(4))
            .join("dev");
        // In a session of its own, where no signal to the test's reaches it.
        let mut guard = Command::new("setsid");
        guard
            .args(["sh", "-c", GUARD, env!("CARGO_BIN_EXE_ctl")])
            .arg(parent.path())
            .env_remove("DROVER_CONTEXT")
            .env("DROVER_DEV_DIR", &dir)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        Self {
            dir,
            guard: guard.spawn().unwrap(),
            _parent: parent,
        }
    }

    fn run(&self, line: &str) -> Ended {
        let mut command = ctl(Path::new(""), line);
        Ended::new(
            command
                .env_remove("DROVER_CONTEXT")
                .env("DROVER_DEV_DIR", &self.dir)
                .output()
                .unwrap(),
        )
    }

    fn done(&self, line: &str) -> Value {
        let ended = self.run(&format!("{line} -o json"));
        assert_eq!(ended.code, Some(0), "{line}: {ended:?}");
        ended.json()
    }

    /// Process ids by name.
    fn pids(&self) -> Vec<(String, Option<i32>)> {
        let status = self.done("dev status");
        let pid = |process: &Value| process["pid"].as_i64().map(|pid| i32::try_from(pid).unwrap());
        let name = |process: &Value| process["name"].as_str().unwrap().to_owned();
        status["processes"]
            .as_array()
            .unwrap()
            .iter()
            .map(|process| (name(process), pid(process)))
            .collect()
    }

    /// Processes that name the folder on their command line.
    fn running(&self) -> Vec<String> {
        let entries = std::fs::read_dir("/proc").unwrap().flatten();
        let words = entries.filter_map(|entry| std::fs::read(entry.path().join("cmdline")).ok());
        let words = words.map(|words| String::from_utf8_lossy(&words).replace('\0', " "));
        words
            .filter(|words| words.contains("drover-") || words.contains("qemu-"))
            .filter(|words| words.contains(self.dir.to_str().unwrap()))
            .collect()
    }
}

impl Drop for Dev {
    fn drop(&mut self) {
        // Only a guard that has ended does not read it.
        let _ = self.guard.stdin.take().map(|mut stdin| stdin.write_all(b"\n"));
        let _ = self.guard.wait();
    }
}

#[test]
fn a_development_cluster_comes_up_is_mended_and_goes_without_a_trace() {
    if let Some(why) = obstacle() {
        println!("SKIPPED: {why}");
        return;
    }
    let dev = Dev::new();
    let up = dev.done("dev up");
    assert!(up["leader"].is_string(), "{up}");
    let before = dev.pids();
    assert_eq!(before.len(), 6, "{before:?}");
    let hosts = dev.done("host list");
    assert_eq!(hosts.as_array().map(Vec::len), Some(3));
    assert!(
        hosts.as_array().unwrap().iter().all(|host| host["state"] == "up"),
        "{hosts}"
    );

    // Up again changes nothing; what was killed is started again, and only that.
    dev.done("dev up");
    assert_eq!(dev.pids(), before);
    let victims = ["c2", "host3"];
    for (_, pid) in before.iter().filter(|(name, _)| victims.contains(&name.as_str())) {
        kill(Pid::from_raw(pid.unwrap()), Signal::SIGKILL).unwrap();
    }
    dev.done("dev up");
    let after = dev.pids();
    for ((name, old), (_, new)) in before.iter().zip(&after) {
        assert_eq!(
            victims.contains(&name.as_str()),
            old != new,
            "{name}: {old:?} {new:?}"
        );
        assert!(new.is_some(), "{name}");
    }

    let down = dev.done("dev down");
    assert_eq!((&down["controllers"], &down["hosts"]), (&json!(3), &json!(3)));
    assert_eq!(dev.running(), Vec::<String>::new());
    assert!(dev.pids().iter().all(|(_, pid)| pid.is_none()));
    assert_eq!(dev.run("vm list").code, Some(5));

    // The same cluster comes up again: ports, identities and state are kept.
    let again = dev.done("dev up");
    assert_eq!(again["cluster_id"], up["cluster_id"]);
    dev.done("dev down --purge");
    assert!(!dev.dir.exists());
    assert_eq!(dev.running(), Vec::<String>::new());
}

/// The control groups below `folder` that agents have made for VMMs of `vm`.
fn control_groups(folder: &Path, vm: &str) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    let groups = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    let of_vm = |group: std::fs::DirEntry| match group.file_name().to_string_lossy().split('.').nth(1) {
        Some(name) if name == vm => vec![group.path()],
        _ => control_groups(&group.path(), vm),
    };
    groups.flat_map(of_vm).collect()
}

#[test]
fn the_control_groups_of_running_vms_go_with_their_cluster() {
    if let Some(why) = obstacle().or_else(probe_not_built) {
        println!("SKIPPED: {why}");
        return;
    }
    let dev = Dev::new();
    dev.done("dev up");
    // Other tests have VMs on this machine too.
    let vm = format!("purged-{}", std::process::id());
    dev.done(&format!(
        "vm create {vm} --image probe --memory 64MiB --cmdline own=8M --start --wait"
    ));
    let groups = || control_groups(Path::new("/sys/fs/cgroup"), &vm);
    if groups().is_empty() {
        println!("SKIPPED: agents may not create control groups here");
        return;
    }
    dev.done("dev down --purge");
    assert_eq!(groups(), Vec::<PathBuf>::new());
}

#[test]
fn a_cluster_whose_daemon_cannot_start_says_why() {
    if let Some(why) = obstacle() {
        println!("SKIPPED: {why}");
        return;
    }
    let dev = Dev::new();
    dev.done("dev up");
    dev.done("dev down");
    let config = std::fs::read_to_string(dev.dir.join("c1/config.json")).unwrap();
    let addr = serde_json::from_str::<Value>(&config).unwrap()["listen"]
        .as_str()
        .unwrap()
        .to_owned();
    let _taken = std::net::TcpListener::bind(&addr).unwrap();
    let ended = dev.run("dev up");
    assert_eq!(ended.code, Some(1), "{ended:?}");
    assert!(
        ended.stderr.contains("c1 exited") && ended.stderr.contains(&addr),
        "{ended:?}"
    );
}

/// The console's last report of the probe guest.
fn last_report(dev: &Dev) -> Option<drover_probe::report::Second> {
    let console = dev.run("vm console vm1 --no-follow");
    let reports = console.stdout.lines();
    reports
        .filter_map(|line| drover_probe::report::Second::parse(line.trim()))
        .next_back()
}

#[test]
fn emulated_hosts_take_images_run_a_vm_move_it_and_leave_nothing() {
    let probe = probe();
    if let Some(why) = not_built().or_else(probe_not_built) {
        println!("SKIPPED: {why}");
        return;
    }
    let dev = Dev::new();
    let up = dev.done("dev up --emulate --timeout 5m");
    assert_eq!(up["emulated"], true, "{up}");
    dev.done("vm create vm1 --image probe --memory 64MiB --cmdline own=8M --host host1 --start --wait");
    // An image that comes later is there when `up` has ended.
    dev.done(&format!("dev up --image later={}", probe.display()));
    let images = dev.done("image list").to_string();
    assert!(images.contains("\"later\""), "{images}");

    let moved = dev.done("migrate vm1 host2");
    assert_eq!(moved["phase"], "done", "{moved}");
    let at_move = last_report(&dev).map_or(0, |report| report.t_s);
    let after = loop {
        match last_report(&dev) {
            Some(report) if report.t_s > at_move => break report,
            _ => std::thread::yield_now(),
        }
    };
    assert_eq!(after.lost, 0, "{after}");
    let folder = dev.run("dev exec ls host2/data/vms");
    assert_eq!(
        (folder.code, folder.stdout.trim()),
        (Some(0), "vm1"),
        "{folder:?}"
    );
    assert_eq!(dev.run("dev exec false").code, Some(1));

    let down = dev.done("dev down --purge");
    assert_eq!((&down["controllers"], &down["hosts"]), (&json!(3), &json!(3)));
    assert_eq!(dev.running(), Vec::<String>::new());
    assert!(!dev.dir.exists());
}
