//! A cluster of controllers on loopback, with real TLS and real disks. Tests wait for conditions, not fixed times.
#![allow(dead_code, reason = "each test binary uses a part")]

pub mod callers;
pub mod ceph;
pub mod http;
pub mod scripted_host;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use drover_capabilities::reserved_addr;
use drover_controller::backup_workers::BackupWorkers;
use drover_controller::config::Config;
use drover_controller::consensus::Consensus;
use drover_controller::server::Controller;
use drover_pki::{ClusterCa, IdentityKind};
use drover_proto::v1::command::Kind;
use drover_proto::{ApiError, v1};
use drover_state::State;
use drover_state::levels::FEATURE_LEVEL;
use drover_storage::RocksStore;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::time::timeout;

/// Timeout after which a waiting test fails. Far longer than any expected wait.
pub const PATIENCE: Duration = Duration::from_secs(60);

/// Poll interval for conditions that have no change notification.
pub const LOOK_PAUSE: Duration = Duration::from_millis(5);

pub const CLUSTER: &str = "test";

/// Awaits `future`, and panics with the description `what` on timeout.
pub fn soon<T>(what: &str, future: impl Future<Output = T>) -> impl Future<Output = T> {
    // Unoptimised code keeps several copies of a nested future on the stack, and those with commands are large.
    let future = Box::pin(future);
    async move {
        let result = timeout(PATIENCE, future).await;
        result.unwrap_or_else(|_| panic!("waited in vain: {what}"))
    }
}

/// Polls `look` until it returns a value, and panics on timeout.
pub async fn until<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    soon(what, async {
        loop {
            if let Some(seen) = look() {
                return seen;
            }
            tokio::time::sleep(LOOK_PAUSE).await;
        }
    })
    .await
}

/// The lease with [`usual`] timing.
pub const LEASE_MS: u64 = 4_000;
/// The lease and the timeouts of migrations with [`patient`] timing: longer than any test.
pub const PATIENT_MS: u64 = 1_800_000;

/// Timing for tests of leases: a host without heartbeats is declared down within seconds.
pub fn usual() -> Value {
    json!({
        "raft": {"heartbeat_ms": 100, "election_min_ms": 500, "election_max_ms": 1000},
        "settings": {"lease_ms": LEASE_MS},
    })
}

/// Timing for all other tests: no host is declared down and no migration times out, however slow the machine is.
pub fn patient() -> Value {
    let mut timing = usual();
    timing["settings"] = json!({
        "lease_ms": PATIENT_MS, "drift_margin_ms": PATIENT_MS / 10, "prepare_timeout_ms": PATIENT_MS,
        "stall_timeout_ms": PATIENT_MS, "switchover_timeout_ms": PATIENT_MS,
    });
    timing
}

/// Like [`patient`], with early snapshots.
pub fn small_log() -> Value {
    let mut timing = patient();
    timing["raft"]["snapshot_every"] = 20.into();
    timing["raft"]["entries_kept"] = 5.into();
    timing
}

/// Certificates, configuration files and addresses of a cluster's controllers.
pub struct Files {
    pub folder: TempDir,
    pub ca: ClusterCa,
    pub addrs: Vec<SocketAddr>,
}

impl Files {
    /// Creates the files for `count` controllers. The returned listeners reserve their ports.
    pub async fn new(count: usize, timing: &Value) -> (Self, Vec<TcpListener>) {
        let folder = tempfile::tempdir().unwrap();
        let ca = ClusterCa::create(CLUSTER).unwrap();
        let (mut listeners, mut addrs) = (Vec::new(), Vec::new());
        for _ in 0..count {
            let listener = TcpListener::bind(reserved_addr()).await.unwrap();
            addrs.push(listener.local_addr().unwrap());
            listeners.push(listener);
        }
        let files = Self { folder, ca, addrs };
        for at in 0..count {
            files
                .ca
                .issue_to(&files.home(at), IdentityKind::Controller, &name(at))
                .unwrap();
            files.write_config(at, timing);
        }
        (files, listeners)
    }

    pub fn home(&self, at: usize) -> PathBuf {
        self.folder.path().join(name(at))
    }

    /// Each sync of the controller's log takes `delay` longer, until the next call.
    pub fn delay_syncs(&self, at: usize, delay: Duration) {
        let folder = self.home(at).join("data/raft");
        std::fs::create_dir_all(&folder).unwrap();
        std::fs::write(folder.join("sync-delay-ms"), delay.as_millis().to_string()).unwrap();
    }

    pub fn config_file(&self, at: usize) -> PathBuf {
        self.home(at).join("controller.json")
    }

    pub fn config(&self, at: usize) -> Config {
        Config::load(&self.config_file(at)).unwrap()
    }

    /// Creates the files of one more controller, whose member list omits the controller `without`.
    pub async fn add(&mut self, timing: &Value, without: usize) -> usize {
        let at = self.addrs.len();
        self.addrs.push(reserved_addr());
        self.ca
            .issue_to(&self.home(at), IdentityKind::Controller, &name(at))
            .unwrap();
        let named = (0..=at).filter(|other| *other != without).collect::<Vec<_>>();
        self.write_config_naming(at, &named, timing);
        at
    }

    pub fn write_config(&self, at: usize, timing: &Value) {
        let all: Vec<usize> = (0..self.addrs.len()).collect();
        self.write_config_naming(at, &all, timing);
    }

    fn write_config_naming(&self, at: usize, named: &[usize], timing: &Value) {
        let member = |at: usize| json!({"id": at + 1, "name": name(at), "addr": self.addrs[at]});
        let mut config = json!({
            "cluster_id": CLUSTER, "id": at + 1, "name": name(at), "data_dir": "data",
            "listen": self.addrs[at], "advertise": self.addrs[at], "api_listen": "127.0.0.1:0",
            "members": named.iter().copied().map(member).collect::<Vec<_>>(),
            "tls": {"ca": "ca.pem", "cert": format!("{}.pem", name(at)), "key": format!("{}.key", name(at))},
        });
        for (key, value) in timing.as_object().unwrap() {
            config[key] = value.clone();
        }
        std::fs::write(self.config_file(at), config.to_string()).unwrap();
    }
}

pub fn name(at: usize) -> String {
    format!("c{}", at + 1)
}

/// Controllers in this process.
pub struct Cluster {
    pub files: Files,
    nodes: Vec<Option<Controller>>,
}

impl Cluster {
    /// Starts the controllers. Waits until a single one leads at the newest feature level, because a call waits only
    /// seconds for that.
    pub async fn start(count: usize, timing: &Value) -> Self {
        let cluster = Self::start_unformed(count, timing).await;
        if count == 1 {
            let node = cluster.node(cluster.leader().await);
            let is_raised = || (node.read(State::feature_level) == FEATURE_LEVEL).then_some(());
            until("the newest feature level", is_raised).await;
        }
        cluster
    }

    /// Starts the controllers, and does not wait for them to form a cluster.
    pub async fn start_unformed(count: usize, timing: &Value) -> Self {
        let (files, listeners) = Files::new(count, timing).await;
        let mut nodes = Vec::new();
        for (at, listener) in listeners.into_iter().enumerate() {
            nodes.push(Some(
                Controller::start_on(&files.config(at), listener).await.unwrap(),
            ));
        }
        Self { files, nodes }
    }

    /// A cluster with no in-process controllers, for tests that start the controllers themselves.
    pub fn outside(files: Files) -> Self {
        Self {
            files,
            nodes: Vec::new(),
        }
    }

    pub fn node(&self, at: usize) -> &Consensus {
        self.nodes[at].as_ref().expect("it runs").consensus()
    }

    pub fn set_backup_workers(&self, at: usize, workers: Arc<dyn BackupWorkers>) {
        self.nodes[at]
            .as_ref()
            .expect("it runs")
            .set_backup_workers(workers);
    }

    /// The controller's HTTPS address, for clients without a certificate.
    pub fn api_addr(&self, at: usize) -> SocketAddr {
        let node = self.nodes[at].as_ref().expect("it runs");
        node.api_addr().expect("the configuration has api_listen")
    }

    pub fn running(&self) -> impl Iterator<Item = usize> {
        self.nodes
            .iter()
            .enumerate()
            .filter(|(_, node)| node.is_some())
            .map(|(at, _)| at)
    }

    pub async fn stop(&mut self, at: usize) {
        self.nodes[at].take().expect("it runs").stop().await;
        // Wait until the store is closed, because the test may move its folder next.
        let store = self.files.home(at).join("data/raft");
        until("the store is closed", || RocksStore::open(&store).ok()).await;
    }

    /// Waits until the cluster admits a controller with no data, then restarts it, as the real process would.
    pub async fn join(&mut self, at: usize) {
        let node = self.nodes[at].as_ref().expect("it runs");
        soon("it is let in", node.interrupted()).await.unwrap();
        self.stop(at).await;
        self.start_again(at).await;
    }

    pub async fn start_again(&mut self, at: usize) {
        if self.nodes.len() == at {
            self.nodes.push(None);
        }
        assert!(self.nodes[at].is_none());
        let started = soon("the folder is let go of", async {
            loop {
                match Controller::start(&self.files.config(at), Vec::new()).await {
                    Err(error) if format!("{error:#}").contains("in use") => {
                        tokio::time::sleep(LOOK_PAUSE).await;
                    }
                    started => return started.unwrap(),
                }
            }
        });
        self.nodes[at] = Some(started.await);
    }

    /// Waits until a running controller leads, and returns its index.
    pub async fn leader(&self) -> usize {
        let leads = self.running().map(|at| {
            let mut leadership = self.node(at).leadership();
            Box::pin(async move {
                leadership
                    .wait_for(Option::is_some)
                    .await
                    .expect("the controller runs");
                at
            })
        });
        let mut tasks = tokio::task::JoinSet::new();
        for lead in leads.collect::<Vec<_>>() {
            tasks.spawn(lead);
        }
        soon("a leader", tasks.join_next())
            .await
            .expect("some controller runs")
            .unwrap()
    }

    /// Proposes the command at the current leader, and retries on errors as a client would.
    pub async fn propose(&self, command: v1::Command) -> v1::CommandResponse {
        soon("the command is committed", async {
            loop {
                let leader = self.leader().await;
                if let Ok(response) = self.node(leader).propose(command.clone()).await {
                    return response;
                }
                tokio::time::sleep(LOOK_PAUSE).await;
            }
        })
        .await
    }

    /// Waits until the controller `at` has applied the registration of `host`.
    pub async fn knows(&self, at: usize, host: &str) {
        let node = self.node(at);
        let mut changed = node.changed();
        soon("the member knows the host", async {
            while !node.read(|state| state.host(host).is_some()) {
                changed.changed().await.expect("the controller runs");
            }
        })
        .await;
    }

    pub async fn stop_all(&mut self) {
        for at in self.running().collect::<Vec<_>>() {
            self.stop(at).await;
        }
    }
}

pub fn register(host: &str) -> v1::Command {
    let spec = v1::HostSpec {
        name: host.to_owned(),
        agent_addr: "127.0.0.1:7101".to_owned(),
        migration_ip: "127.0.0.1".to_owned(),
        capacity: Some(v1::HostCapacity {
            cpus: 2,
            memory_mib: 4096,
        }),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        device_model: 1,
        boot_id: "boot-1".to_owned(),
        ..Default::default()
    };
    v1::Command {
        request_id: format!("register-{host}"),
        caller: format!("host/{host}"),
        kind: Some(Kind::RegisterHost(spec)),
        ..Default::default()
    }
}

/// Asserts that the result is a `no_leader` error, and returns its message.
pub fn no_leader<T: std::fmt::Debug>(result: Result<T, ApiError>) -> String {
    let fault = result.expect_err("it does not lead");
    assert_eq!(fault.code, drover_proto::Code::NoLeader);
    fault.message
}
