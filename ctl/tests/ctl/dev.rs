//! `ctl dev` with the real daemons: up, mended, down, and nothing left behind; and with emulated hosts.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use drover_capabilities::{Capability, require};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

use crate::fake::{Ended, ctl};

const PROGRAMS: [&str; 3] = ["drover-controller", "drover-agent", "drover-vmm"];

/// Ends a test that hangs; it measures nothing.
const WAIT_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Lines of each daemon's log that a failed test prints.
const LOG_LINES: usize = 40;

pub fn await_some<T>(what: &str, mut poll: impl FnMut() -> Result<T, String>) -> T {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        match poll() {
            Ok(found) => return found,
            Err(last) => assert!(Instant::now() < deadline, "waited for {what}; last seen: {last}"),
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// The daemons are not dependencies of this test, so cargo does not build them for it.
fn assert_built() {
    let folder = Path::new(env!("CARGO_BIN_EXE_ctl")).parent().unwrap();
    for program in PROGRAMS
        .map(|name| folder.join(name))
        .into_iter()
        .chain([probe()])
    {
        assert!(
            program.is_file(),
            "{} is not built; `cargo xtask test` builds it",
            program.display()
        );
    }
}

fn is_companion(name: &str) -> bool {
    name.starts_with("keeper of ") || name.starts_with("witness of ")
}

fn probe() -> PathBuf {
    let built = Path::new(env!("CARGO_BIN_EXE_ctl")).ancestors().nth(2).unwrap();
    built.join("guest/probe")
}

/// What ends the cluster: when it reads a line, or when the test was killed and its end of the pipe is closed. A `ctl dev up` may go on for a while then.
const GUARD: &str = r#"read -r _ && exec "$0" dev down --purge
for _ in $(seq 60); do "$0" dev down --purge; sleep 2; done; rm -rf -- "$1""#;

/// A development cluster that is gone when this is dropped.
pub struct Dev {
    dir: PathBuf,
    guard: Child,
    _parent: tempfile::TempDir,
}

impl Dev {
    pub fn new() -> Self {
        assert_built();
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

    pub fn command(&self, line: &str) -> Command {
        let mut command = ctl(Path::new(""), line);
        command
            .env_remove("DROVER_CONTEXT")
            .env("DROVER_DEV_DIR", &self.dir);
        if Capability::Kvm.missing().is_some() {
            command.env("DROVER_WITHOUT_KVM", "1");
        }
        command
    }

    pub fn run(&self, line: &str) -> Ended {
        Ended::new(self.command(line).output().unwrap())
    }

    pub fn done(&self, line: &str) -> Value {
        let ended = self.run(&format!("{line} -o json"));
        assert_eq!(ended.code, Some(0), "{line}: {ended:?}");
        ended.json()
    }

    /// Process ids by name, without the keepers and witnesses, which the daemons start in their own time.
    pub fn pids(&self) -> Vec<(String, Option<i32>)> {
        let mut pids = self.all_pids();
        pids.retain(|(name, _)| !is_companion(name));
        pids
    }

    /// Process ids by name.
    pub fn all_pids(&self) -> Vec<(String, Option<i32>)> {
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

    /// Prints the cluster's events and the ends of its logs, which are removed with it.
    fn print_history(&self) {
        let tail = format!("tail -n {LOG_LINES} */daemon.log");
        let mut local = Command::new("sh");
        local.args(["-c", &tail]).current_dir(&self.dir);
        let mut emulated = self.command("dev exec sh -c");
        emulated.arg(format!("cat /proc/loadavg; {tail}"));
        for mut command in [self.command("events"), local, emulated] {
            if let Ok(output) = command.output() {
                eprintln!("{}", String::from_utf8_lossy(&output.stdout));
            }
        }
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
        if std::thread::panicking() {
            self.print_history();
        }
        // Only a guard that has ended does not read it.
        let _ = self.guard.stdin.take().map(|mut stdin| stdin.write_all(b"\n"));
        let _ = self.guard.wait();
    }
}

#[test]
fn a_development_cluster_comes_up_is_mended_and_goes_without_a_trace() {
    let dev = Dev::new();
    let up = dev.done("dev up --no-linux");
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
    dev.done("dev up --no-linux");
    assert_eq!(dev.pids(), before);
    let victims = ["c2", "host3"];
    for (_, pid) in before.iter().filter(|(name, _)| victims.contains(&name.as_str())) {
        kill(Pid::from_raw(pid.unwrap()), Signal::SIGKILL).unwrap();
    }
    dev.done("dev up --no-linux");
    let after = dev.pids();
    for ((name, old), (_, new)) in before.iter().zip(&after) {
        assert_eq!(
            victims.contains(&name.as_str()),
            old != new,
            "{name}: {old:?} {new:?}"
        );
        assert!(new.is_some(), "{name}");
    }

    let companions = await_some("a keeper or witness for each daemon", || {
        let mut all = dev.all_pids();
        all.retain(|(name, _)| is_companion(name));
        if all.len() == 6 {
            Ok(all)
        } else {
            Err(format!("{all:?}"))
        }
    });
    let down = dev.done("dev down");
    for (name, pid) in companions {
        let cmdline = std::fs::read(format!("/proc/{}/cmdline", pid.unwrap()));
        assert!(cmdline.unwrap_or_default().is_empty(), "{name} still runs");
    }
    assert_eq!((&down["controllers"], &down["hosts"]), (&json!(3), &json!(3)));
    assert_eq!(dev.running(), Vec::<String>::new());
    assert!(dev.pids().iter().all(|(_, pid)| pid.is_none()));
    let unanswered = dev.run("vm list");
    assert_eq!(unanswered.code, Some(5), "{unanswered:?}");

    // The same cluster comes up again: ports, identities and state are kept.
    let again = dev.done("dev up --no-linux");
    assert_eq!(again["cluster_id"], up["cluster_id"]);
    dev.done("dev down --purge");
    assert!(!dev.dir.exists());
    assert_eq!(dev.running(), Vec::<String>::new());
}

#[test]
fn a_development_cluster_has_a_working_backup_store() {
    if !require(&[Capability::Restic]) {
        return;
    }
    let (dev, files) = (Dev::new(), tempfile::tempdir().unwrap());
    let succeed = |line: &str| {
        let ended = dev.run(line);
        assert_eq!(ended.code, Some(0), "{line}: {ended:?}");
    };
    let image = files.path().join("disk.raw");
    std::fs::write(&image, vec![7; 1 << 20]).unwrap();
    // On a busy machine the first call may end before the cluster has the feature level.
    await_some("the store", || {
        dev.done(&format!("dev up --no-linux --image disk.raw={}", image.display()));
        let stores = dev.done("backup store list");
        (stores[0]["name"] == "local")
            .then_some(())
            .ok_or(stores.to_string())
    });
    assert!(dev.dir.join("recovery.key").is_file());
    await_some("the hosts to offer the image", || {
        let created = dev.run("volume create data --image disk.raw");
        (created.code == Some(0)).then_some(()).ok_or(created.stderr)
    });
    succeed("vm create web --image probe --memory 32MiB --disk data");
    succeed("backup create web");
    succeed("backup verify web");
    succeed("backup restore web@latest --as copy");
    let [original, restored] = ["data", "copy-data"].map(|volume| {
        let file = files.path().join(volume);
        succeed(&format!("volume export {volume} {}", file.display()));
        std::fs::read(file).unwrap()
    });
    assert!(original == restored, "the restored volume differs");
}

/// Whether the web console accepts `login`. `up` is the output of `ctl dev up`.
fn logs_in(up: &Value, login: &Value) -> bool {
    let url = up["api"].as_str().unwrap();
    let mut curl = Command::new("curl");
    curl.args(["--silent", "--fail", "--insecure", "--noproxy", "*"])
        .args(["--header", "Content-Type: application/json"])
        .args(["--header", &format!("Origin: {url}")])
        .args(["--data", &login.to_string(), &format!("{url}/api/v1/session")]);
    curl.output().unwrap().status.success()
}

#[test]
fn every_up_prints_the_same_working_login() {
    if !require(&[Capability::Curl]) {
        return;
    }
    let dev = Dev::new();
    let first = dev.done("dev up --no-linux");
    let login = &first["login"];
    assert!(logs_in(&first, login), "{first}");
    assert!(!logs_in(
        &first,
        &json!({"user": "admin", "password": "not the password"})
    ));

    let line = format!("user admin, password {}", login["password"].as_str().unwrap());
    let running = dev.run("dev up --no-linux");
    assert!(running.stdout.contains(&line), "{running:?}");
    assert_eq!(dev.done("dev status")["login"], Value::Null);

    dev.done("user delete admin");
    dev.done("dev down");
    let restarted = dev.done("dev up --no-linux");
    assert_eq!(&restarted["login"], login);
    assert!(logs_in(&restarted, login));

    dev.done("user set admin --disable");
    let disabled = dev.run("dev up --no-linux");
    assert_eq!(disabled.code, Some(0), "{disabled:?}");
    assert!(
        disabled.stderr.contains("admin is disabled") && !disabled.stdout.contains(&line),
        "{disabled:?}"
    );
}

#[test]
fn a_folder_of_an_older_version_gets_a_login_and_keeps_its_users() {
    if !require(&[Capability::Curl]) {
        return;
    }
    let dev = Dev::new();
    let own_admin = dev.done("dev up --no-linux")["login"].clone();
    dev.done("dev down");
    // Older versions wrote neither the log-in nor the console's ports.
    std::fs::remove_file(dev.dir.join("login.json")).unwrap();
    let path = dev.dir.join("dev.json");
    let mut plan: Value = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
    plan.as_object_mut().unwrap().remove("api_ports").unwrap();
    std::fs::write(&path, plan.to_string()).unwrap();

    let up = dev.done("dev up --no-linux");
    assert_eq!(up["login"]["user"], "admin2", "{up}");
    assert!(logs_in(&up, &up["login"]));
    assert!(logs_in(&up, &own_admin));
}

#[test]
fn a_cluster_without_a_linux_guest_starts_and_says_why() {
    let dev = Dev::new();
    // Without a cache folder no kernel can be unpacked.
    let mut up = dev.command("dev up");
    let ended = Ended::new(
        up.env_remove("HOME")
            .env_remove("XDG_CACHE_HOME")
            .output()
            .unwrap(),
    );
    assert_eq!(ended.code, Some(0), "{ended:?}");
    let advice = if drover_emulated_host::guest::kvm_is_pvm() {
        "ctl dev up --emulate"
    } else {
        "XDG_CACHE_HOME"
    };
    let warning = ended.stderr.lines().find(|line| line.contains("no Linux guest"));
    assert!(warning.is_some_and(|line| line.contains(advice)), "{ended:?}");
    assert!(!dev.dir.join("images/linux").exists());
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
    if !require(&[Capability::Kvm, Capability::Cgroups]) {
        return;
    }
    let dev = Dev::new();
    dev.done("dev up --no-linux");
    // Other tests have VMs on this machine too.
    let vm = format!("purged-{}", std::process::id());
    dev.done(&format!(
        "vm create {vm} --image probe --memory 64MiB --cmdline own=8M --start --wait"
    ));
    let groups = || control_groups(Path::new("/sys/fs/cgroup"), &vm);
    assert!(!groups().is_empty());
    dev.done("dev down --purge");
    assert_eq!(groups(), Vec::<PathBuf>::new());
}

#[test]
fn a_cluster_whose_daemon_cannot_start_says_why() {
    let dev = Dev::new();
    dev.done("dev up --no-linux");
    dev.done("dev down");
    let config = std::fs::read_to_string(dev.dir.join("c1/config.json")).unwrap();
    let addr = serde_json::from_str::<Value>(&config).unwrap()["listen"]
        .as_str()
        .unwrap()
        .to_owned();
    let _taken = std::net::TcpListener::bind(&addr).unwrap();
    let ended = dev.run("dev up --no-linux");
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
    if !require(&[Capability::EmulatedHost, Capability::Mke2fs]) {
        return;
    }
    let dev = Dev::new();
    let up = dev.done("dev up --emulate --timeout 5m");
    assert_eq!(up["emulated"], true, "{up}");
    assert_eq!(up["login"]["user"], "admin", "{up}");
    dev.done("vm create vm1 --image probe --memory 64MiB --cmdline own=8M --host host1 --start --wait");
    // An image that comes later is there when `up` has ended.
    dev.done(&format!("dev up --image later={}", probe.display()));
    let images = dev.done("image list").to_string();
    for image in ["later", "linux", "linux-initrd"] {
        assert!(images.contains(&format!("\"{image}\"")), "{images}");
    }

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
