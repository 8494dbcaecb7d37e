//! The real update service behind a socket in a temporary folder, with an update program that only records its calls.

use std::fs;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use drover_node_agent::updates::linux::LinuxUpdater;
use drover_node_agent::updates::{Answer, Request, Updater};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tempfile::TempDir;
use tokio::net::UnixListener;
use tokio::process::{Child, Command};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::PATIENCE;

/// An action waits while the file `hold-ACTION` exists, and fails with the content of `fail-ACTION`.
const PROGRAM: &str = r#"#!/bin/sh
cd "$DROVER_UPDATE_DIR/.."
echo "$*" >> calls
while [ -e "hold-$1${2:-}" ]; do sleep 0.01; done
if [ -e "fail-$1" ]; then cat "fail-$1" >&2; exit 3; fi
case "$1" in
check) echo "packages=$(cat pending)"; echo drover_packages=1 ;;
install) echo 0 > pending ;;
esac
"#;

pub struct UpdateService {
    dir: TempDir,
    /// One process for each connection, oldest first.
    instances: Arc<Mutex<Vec<Child>>>,
    _listener: JoinSet<()>,
}

impl UpdateService {
    /// Starts the service with three pending updates.
    pub fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path().to_owned();
        for name in ["state", "etc", "proc"] {
            fs::create_dir(folder.join(name)).unwrap();
            set_mode(&folder.join(name), 0o755);
        }
        // The service sees the real boot id, but not the VMMs of other tests.
        symlink("/proc/sys", folder.join("proc/sys")).unwrap();
        write_program(&folder.join("program"), PROGRAM);
        fs::write(folder.join("pending"), "3").unwrap();
        let socket = UnixListener::bind(folder.join("socket")).unwrap();
        let (instances, mut listener) = (Arc::<Mutex<Vec<Child>>>::default(), JoinSet::new());
        let started = instances.clone();
        listener.spawn(async move {
            loop {
                let connection = socket.accept().await.unwrap().0.into_std().unwrap();
                let mut started = started.lock().unwrap();
                started.push(spawn(&folder, connection.into()));
            }
        });
        Self {
            dir,
            instances,
            _listener: listener,
        }
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub fn write(&self, name: &str, content: &str) {
        fs::write(self.path(name), content).unwrap();
    }

    pub fn remove(&self, name: &str) {
        fs::remove_file(self.path(name)).unwrap();
    }

    pub async fn client(&self) -> LinuxUpdater {
        LinuxUpdater::start(self.path("socket"), self.path("status")).await
    }

    pub async fn ask(&self, request: &Request) -> Answer {
        let client = self.client().await;
        timeout(PATIENCE, client.ask(request)).await.unwrap().unwrap()
    }

    /// How often the program was called with these arguments.
    pub fn calls(&self, arguments: &str) -> usize {
        let calls = fs::read_to_string(self.path("calls")).unwrap_or_default();
        calls.lines().filter(|line| *line == arguments).count()
    }

    pub async fn until_called(&self, arguments: &str) {
        until(arguments, || self.calls(arguments) > 0).await;
    }

    /// Waits until this many instances of the service run.
    pub async fn until_instances(&self, count: usize) {
        until("instances of the service", || {
            let mut instances = self.instances.lock().unwrap();
            instances.retain_mut(|instance| instance.try_wait().unwrap().is_none());
            instances.len() == count
        })
        .await;
    }

    pub fn signal_newest(&self, signal: Signal) {
        let id = self.instances.lock().unwrap().last().unwrap().id().unwrap();
        kill(Pid::from_raw(id.try_into().unwrap()), signal).unwrap();
    }

    /// Starts a process with this name that the service sees. It ends when it is dropped.
    pub async fn run_process(&self, name: &str, argument: &str) -> Child {
        // Another process copies the program, so that no child of this one can hold it open for writing.
        let copied = Command::new("cp")
            .arg("/bin/sh")
            .arg(self.path(name))
            .status()
            .await;
        assert!(copied.unwrap().success());
        let mut command = Command::new(self.path(name));
        command.args(["-c", "read line", argument]).stdin(Stdio::piped());
        let child = command.kill_on_drop(true).spawn().unwrap();
        let process = format!("proc/{}", child.id().unwrap());
        symlink(Path::new("/").join(&process), self.path(&process)).unwrap();
        let arguments = self.path(&process).join("cmdline");
        until(name, || {
            fs::read_to_string(&arguments).unwrap().contains("read line")
        })
        .await;
        child
    }
}

/// Does what systemd does for a socket with `Accept=yes`.
fn spawn(folder: &Path, connection: OwnedFd) -> Child {
    let mut command = Command::new(env!("CARGO_BIN_EXE_drover-agent"));
    command.arg("--serve-update");
    for (option, name) in [
        ("--state-dir", "state"),
        ("--program", "program"),
        ("--custom-program", "etc/update"),
        ("--proc", "proc"),
    ] {
        command.arg(option).arg(folder.join(name));
    }
    command.stdin(connection).stderr(Stdio::null()).spawn().unwrap()
}

pub fn write_program(path: &Path, script: &str) {
    fs::write(path, script).unwrap();
    set_mode(path, 0o755);
}

pub fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
}

pub async fn until(what: &str, holds: impl Fn() -> bool) {
    let began = Instant::now();
    while !holds() {
        assert!(began.elapsed() < PATIENCE, "timed out waiting for {what}");
        sleep(Duration::from_millis(2)).await;
    }
}
