//! Tests the controller binary: three processes that are killed, restarted and stopped.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::thread;
use std::time::{Duration, Instant};

use crate::support::callers::{beat, channel_to, create, credentials_by, half_a_call, register};
use crate::support::{Files, PATIENCE, patient, soon};
use drover_capabilities::{Capability, require};
use drover_pki::IdentityKind;
use drover_proto::v1::controller_client::ControllerClient;
use drover_proto::v1::fleet_client::FleetClient;
use drover_proto::v1::{CloudInit, HostState, ListEventsRequest, ListHostsRequest, ListProblemsRequest};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::task::JoinSet;
use tonic::Code;
use tonic::transport::Channel;

const PROGRAM: &str = env!("CARGO_BIN_EXE_drover-controller");
/// Number of incomplete calls per connection.
const CALLS: usize = 1_000;
const READS: usize = 200;

/// A controller process and its log output.
pub struct Process {
    child: Child,
    says: Receiver<String>,
    has_started: Cell<bool>,
}

impl Process {
    fn start(config: &Path) -> Self {
        Self::run(Command::new(PROGRAM), config)
    }

    /// Starts a controller with a memory limit of 1 GiB.
    fn start_small(config: &Path) -> Self {
        let mut command = Command::new("prlimit");
        command.arg(format!("--data={}", 1 << 30)).arg(PROGRAM);
        Self::run(command, config)
    }

    /// Starts a controller whose folder `data` is a tmpfs of 32 MiB that only this process sees.
    fn start_on_small_disk(config: &Path, data: &Path) -> Self {
        std::fs::create_dir_all(data).unwrap();
        let script = r#"mount -t tmpfs -o size=32m,mode=700 tmpfs "$0" && exec "$@""#;
        let mut command = Command::new("unshare");
        command
            .args(["--mount", "sh", "-c", script])
            .arg(data)
            .arg(PROGRAM);
        Self::run(command, config)
    }

    /// Fills the disk of [`Self::start_on_small_disk`], and returns the file that takes its space.
    fn fill_disk(&self, data: &Path) -> std::fs::File {
        self.await_start();
        let path = format!("/proc/{}/root{}/filler", self.child.id(), data.display());
        let mut filler = std::fs::File::create(path).unwrap();
        std::io::copy(&mut std::io::repeat(0), &mut filler).unwrap_err();
        filler
    }

    /// Starts a controller with its pause points in the folder `points`, and waits until it listens.
    pub fn with_pause_points(config: &Path, points: &Path) -> Self {
        let mut command = Command::new(PROGRAM);
        command.env("DROVER_POINTS_DIR", points);
        let process = Self::run(command, config);
        process.await_start();
        process
    }

    fn run(mut command: Command, config: &Path) -> Self {
        let mut child = command
            .arg("--config")
            .arg(config)
            .env("DROVER_LOG", "info,openraft=error")
            .env("DROVER_LOG_FORMAT", "json")
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let (sender, says) = channel();
        let lines = BufReader::new(child.stderr.take().unwrap()).lines();
        thread::spawn(move || lines.map_while(Result::ok).all(|line| sender.send(line).is_ok()));
        Self {
            child,
            says,
            has_started: Cell::new(false),
        }
    }

    /// Whether the process has logged that it leads since the last call.
    fn leads(&self) -> bool {
        self.says.try_iter().any(|line| {
            self.note(&line);
            says_leading(&line)
        })
    }

    /// Waits until the process has installed its signal handlers.
    fn await_start(&self) {
        while !self.has_started.get() {
            self.note(&self.says.recv_timeout(PATIENCE).unwrap());
        }
    }

    fn note(&self, line: &str) {
        if line.contains("controller started") {
            self.has_started.set(true);
        }
    }

    fn end(mut self) -> (ExitStatus, String) {
        let status = self.child.wait().unwrap();
        let mut said = String::new();
        while let Ok(line) = self.says.recv_timeout(PATIENCE) {
            said += &line;
            said.push('\n');
        }
        (status, said)
    }

    fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(i32::try_from(self.child.id()).unwrap()), signal).unwrap();
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn says_leading(line: &str) -> bool {
    serde_json::from_str::<serde_json::Value>(line).is_ok_and(|said| said["fields"]["message"] == "leading")
}

/// Returns the index of the next process to log that it leads.
fn next_leader(processes: &[Option<Process>]) -> usize {
    let started = std::time::Instant::now();
    while started.elapsed() < PATIENCE {
        for (at, process) in processes.iter().enumerate() {
            if process.as_ref().is_some_and(Process::leads) {
                return at;
            }
        }
        thread::sleep(Duration::from_millis(5));
    }
    panic!("no leader within {PATIENCE:?}");
}

#[tokio::test]
async fn three_processes_survive_kill_9_of_their_leader_and_end_on_sigterm() {
    let (files, listeners) = Files::new(3, &patient()).await;
    drop(listeners);
    let start = |at: usize| Some(Process::start(&files.config_file(at)));
    let mut processes: Vec<_> = (0..3).map(start).collect();
    let mut leaders = BTreeSet::new();
    for _ in 0..2 {
        let leader = next_leader(&processes);
        leaders.insert(leader);
        let killed = processes[leader].take().unwrap();
        killed.signal(Signal::SIGKILL);
        killed.end();
        let next = next_leader(&processes);
        assert_ne!(next, leader);
        processes[leader] = start(leader);
        // The restarted process becomes a follower, so kill the current leader too, to get a new "leading" log line.
        processes[next].take().unwrap().signal(Signal::SIGKILL);
        processes[next] = start(next);
    }
    next_leader(&processes);
    assert!(!leaders.is_empty());
    for process in processes.into_iter().flatten() {
        process.await_start();
        process.signal(Signal::SIGTERM);
        let (status, said) = process.end();
        assert!(status.success(), "{status}: {said}");
        assert!(said.contains("controller stopped"), "{said}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_leader_lists_the_full_disks_of_all_controllers() {
    if !require(&[Capability::Namespaces]) {
        return;
    }
    let (files, listeners) = Files::new(3, &patient()).await;
    drop(listeners);
    let data = |at: usize| files.config(at).data_dir;
    let start = |at: usize| Some(Process::start_on_small_disk(&files.config_file(at), &data(at)));
    let processes: Vec<_> = (0..3).map(start).collect();
    let leader = next_leader(&processes);
    for (at, process) in processes.iter().flatten().enumerate() {
        let filler = process.fill_disk(&data(at));
        // Leave 1 MiB, so that the controller keeps running.
        filler
            .set_len(filler.metadata().unwrap().len() - (1 << 20))
            .unwrap();
    }
    let credentials = credentials_by(&files, IdentityKind::User, "admin");
    let mut admin = ControllerClient::new(channel_to(&files, leader, &credentials));
    soon("three nearly full disks", async {
        loop {
            let list = admin.list_problems(ListProblemsRequest::default()).await.unwrap();
            let problems = list.into_inner().problems.into_iter();
            if problems
                .filter(|problem| problem.kind == "controller_disk_nearly_full")
                .count()
                == 3
            {
                return;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_controller_with_a_full_disk_exits_and_says_so() {
    if !require(&[Capability::Namespaces]) {
        return;
    }
    let (files, listeners) = Files::new(1, &patient()).await;
    drop(listeners);
    let data = files.config(0).data_dir;
    let processes = [Some(Process::start_on_small_disk(&files.config_file(0), &data))];
    next_leader(&processes);
    let [process] = processes;
    let mut process = process.unwrap();
    process.fill_disk(&data);
    let credentials = credentials_by(&files, IdentityKind::User, "admin");
    let mut admin = ControllerClient::new(channel_to(&files, 0, &credentials));
    // The write-ahead log has preallocated 4 MiB. Requests fill it whether or not the cluster accepts them.
    let mut request = create("vm1");
    request.request_id.clear();
    request.spec.as_mut().unwrap().cloud_init = Some(CloudInit {
        user_data: format!("#cloud-config\n#{}\n", "x".repeat(16_000)).into(),
        ..CloudInit::default()
    });
    soon("the exit", async {
        let mut number = 0_u32;
        while process.child.try_wait().unwrap().is_none() {
            number += 1;
            let mut request = request.clone();
            request.spec.as_mut().unwrap().name = format!("vm{number}");
            let _ = admin.create_vm(request).await;
        }
    })
    .await;
    let (status, said) = process.end();
    assert_eq!(status.code(), Some(1), "{said}");
    let mut lines = said
        .lines()
        .filter(|line| line.starts_with("drover-controller: "));
    assert!(
        lines.any(|line| line.contains("the disk of data_dir is full")),
        "{said}"
    );
}

/// Starts 1,000 calls that each send only part of their message.
fn never_end(channel: &Channel, calls: &mut JoinSet<Code>) {
    for _ in 0..CALLS {
        calls.spawn(half_a_call(channel.clone()));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn controller_with_1_gib_survives_thousands_of_incomplete_calls() {
    let (files, listeners) = Files::new(3, &patient()).await;
    drop(listeners);
    let start = |at: usize| Some(Process::start_small(&files.config_file(at)));
    let mut processes: Vec<_> = (0..3).map(start).collect();
    let leader = next_leader(&processes);
    let channel = |role, name| channel_to(&files, leader, &credentials_by(&files, role, name));
    let mut host = FleetClient::new(channel(IdentityKind::Host, "host1"));
    register(&mut host, "host1", "127.0.0.1:1").await;
    let mut same_host = host.clone();
    let beats = tokio::spawn(async move {
        let mut period = tokio::time::interval(Duration::from_millis(400));
        loop {
            period.tick().await;
            beat(&mut host, "host1").await;
        }
    });
    let (mut denied, mut held) = (JoinSet::new(), JoinSet::new());
    never_end(&channel(IdentityKind::Monitor, "prometheus"), &mut denied);
    never_end(&channel(IdentityKind::User, "slow"), &mut held);
    never_end(&channel(IdentityKind::User, "slow"), &mut held);
    let refused = soon("a refusal", denied.join_next()).await.unwrap().unwrap();
    assert_eq!(refused, Code::PermissionDenied);
    let refused = soon("a refusal", held.join_next()).await.unwrap().unwrap();
    assert_eq!(refused, Code::ResourceExhausted);
    // A heartbeat does not wait for the held calls: it is answered while they are still open.
    soon("a heartbeat", beat(&mut same_host, "host1")).await;
    while held.try_join_next().is_some() {}
    assert!(
        !held.is_empty(),
        "the heartbeat was answered only after the calls"
    );
    let mut admin = ControllerClient::new(channel(IdentityKind::User, "admin"));
    let mut took = Vec::new();
    for _ in 0..READS {
        let began = Instant::now();
        let hosts = admin.list_hosts(ListHostsRequest::default()).await.unwrap();
        took.push(began.elapsed());
        assert_eq!(hosts.into_inner().hosts[0].state(), HostState::Up);
    }
    took.sort_unstable();
    println!(
        "reads: median {:?}, longest {:?}",
        took[READS / 2],
        took[READS - 1]
    );
    let events = admin.list_events(ListEventsRequest::default()).await.unwrap();
    let kinds: Vec<String> = events
        .into_inner()
        .events
        .into_iter()
        .map(|event| event.kind)
        .collect();
    assert!(!kinds.iter().any(|kind| kind == "host.down"), "{kinds:?}");
    assert!(!beats.is_finished(), "a heartbeat was refused");
    beats.abort();
    for process in processes.iter_mut().flatten() {
        assert_eq!(process.child.try_wait().unwrap(), None, "a controller has ended");
    }
}

#[tokio::test]
async fn startup_failure_is_reported_with_its_cause() {
    let (files, listeners) = Files::new(1, &patient()).await;
    let fails = |config: &Path| {
        let (status, said) = Process::start(config).end();
        assert_eq!(status.code(), Some(1), "{said}");
        said
    };
    let said = fails(&files.config_file(0));
    assert!(
        said.contains(&format!("cannot listen on {}", files.addrs[0])),
        "the port is taken: {said}"
    );
    drop(listeners);
    let said = fails(&files.folder.path().join("nothing.json"));
    assert!(said.contains("nothing.json: No such file"), "{said}");
    let text = std::fs::read_to_string(files.config_file(0)).unwrap();
    std::fs::write(files.config_file(0), text.replace("\"listen\"", "\"lisen\"")).unwrap();
    let said = fails(&files.config_file(0));
    assert_eq!(said.matches("unknown field `lisen`").count(), 1, "{said}");
}

#[test]
fn leadership_log_line_is_recognised() {
    let (sender, says) = channel();
    sender
        .send(r#"{"fields":{"message":"leading","term":"Some(1)"}}"#.to_owned())
        .unwrap();
    assert!(says_leading(&says.recv().unwrap()));
    assert!(!says_leading(r#"{"fields":{"message":"leading no more"}}"#));
    drop(sender);
    assert_eq!(says.recv_timeout(PATIENCE), Err(RecvTimeoutError::Disconnected));
}
