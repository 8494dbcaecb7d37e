//! A fake controller and a host with a real agent, in a temporary folder.

use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use drover_node_agent::host::cgroup::Cgroups;
use drover_node_agent::network::config::NetworksConfig;
use drover_node_agent::vmm::sandbox::SandboxMode;
use drover_node_agent::{Agent, Config};
use drover_pki::{ClusterCa, Credentials, IdentityKind};
use drover_proto::pool_mark::{MARK_FILE, Mark};
use drover_proto::v1::vmm_client::VmmClient;
use drover_proto::v1::*;
use hyper_util::rt::TokioIo;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::json;
use tempfile::TempDir;
use tokio::net::UnixStream;
use tokio::process::Command;
use tonic::transport::{Channel, Endpoint};

use crate::PATIENCE;
use crate::fake_fleet::FakeFleet;
use crate::fake_vmm::{CAGE, IS_VMM};

/// The capabilities of KVM that the agent is given. The fake VMM needs no KVM.
pub const KVM_CAPS: [&str; 2] = ["irqchip", "user_memory"];

/// The control groups of the current test's sandboxed agents.
static CGROUPS: Mutex<Vec<Cgroups>> = Mutex::new(Vec::new());

pub struct World {
    pub dir: TempDir,
    pub ca: ClusterCa,
    pub fleet: FakeFleet,
    pub config: Config,
}

impl World {
    pub async fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let ca = ClusterCa::create("test").unwrap();
        let tls = ca
            .issue_to(&dir.path().join("tls"), IdentityKind::Host, "host1")
            .unwrap();
        let controller = ca
            .issue_to(&dir.path().join("tls"), IdentityKind::Controller, "c1")
            .unwrap();
        let (fleet, addr) = FakeFleet::start(&Credentials::load(&controller, "test").unwrap()).await;
        let images = dir.path().join("images");
        std::fs::create_dir(&images).unwrap();
        let pool = dir.path().join("pool");
        std::fs::create_dir(&pool).unwrap();
        let mark = Mark {
            cluster_id: "test".into(),
            pool: "default".into(),
        };
        std::fs::write(pool.join(MARK_FILE), mark.to_string()).unwrap();
        std::fs::write(images.join("kernel"), "any bytes").unwrap();
        let vmm = dir.path().join("drover-vmm");
        install_vmm(&vmm, "");
        let any: SocketAddr = "127.0.0.1:0".parse().unwrap();
        let config = Config {
            local_pool: None,
            local_pools: Default::default(),
            cluster_id: "test".into(),
            name: "host1".into(),
            data_dir: dir.path().join("data"),
            listen: any,
            advertise: any,
            witness_port: None,
            second_ip: None,
            migration_ip: any.ip(),
            controllers: vec![addr],
            images_dir: images,
            firmware_dirs: vec![dir.path().join("firmware")],
            vmm,
            tls,
            memory_mib: Some(4096),
            cpus: Some(2),
            huge_pages: true,
            exports: true,
            numa: true,
            post_copy: true,
            networks: NetworksConfig::default(),
            pools: [("default".to_owned(), pool)].into(),
            sandbox: SandboxMode::Off,
            vmm_user: None,
            update_socket: None,
        };
        Self {
            dir,
            ca,
            fleet,
            config,
        }
    }

    /// A world with sandboxed VMMs.
    pub async fn caged() -> Self {
        let mut world = Self::new().await;
        world.cage(&format!("{CAGE}=1"));
        world
    }

    /// Enables the sandbox, and reinstalls the fake VMM to run with `environment`, a list of `NAME=value` assignments.
    pub fn cage(&mut self, environment: &str) {
        install_vmm(&self.config.vmm, environment);
        self.config.sandbox = SandboxMode::BestEffort;
        CGROUPS
            .lock()
            .unwrap()
            .extend(Cgroups::find(&self.config.data_dir));
    }

    /// Starts the agent, after waiting for any previous agent to release the data folder.
    pub async fn agent(&self) -> Agent {
        let start = || Agent::start(self.config.clone(), || Ok(KVM_CAPS.map(str::to_owned).to_vec()));
        Agent::when_free(start).await.unwrap()
    }

    /// The command that runs the agent as a separate process. The agent needs KVM unless built with the feature `chaos`.
    pub fn agent_program(&self) -> Command {
        let (config, file) = (&self.config, self.dir.path().join("agent.json"));
        let text = json!({
            "cluster_id": config.cluster_id, "name": config.name, "data_dir": config.data_dir,
            "listen": config.listen, "advertise": config.advertise, "migration_ip": config.migration_ip,
            "controllers": config.controllers, "images_dir": config.images_dir, "vmm": config.vmm,
            "tls": {"ca": config.tls.ca, "cert": config.tls.cert, "key": config.tls.key}, "sandbox": "off",
            "witness_port": 0,
        });
        std::fs::write(&file, text.to_string()).unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_drover-agent"));
        command
            .arg("--config")
            .arg(&file)
            .env_remove(drover_telemetry::FILTER);
        command.env("DROVER_WITHOUT_KVM", "1").kill_on_drop(true);
        command
    }

    pub fn folder(&self, name: &str) -> PathBuf {
        self.config.data_dir.join("vms/vm1").join(name)
    }

    pub fn vmm(&self, folder: &str) -> VmmClient<Channel> {
        let socket = self.folder(folder).join("vmm.sock");
        let connect = tower::service_fn(move |_| {
            let socket = socket.clone();
            async move { UnixStream::connect(socket).await.map(TokioIo::new) }
        });
        VmmClient::new(Endpoint::from_static("http://vmm.test").connect_with_connector_lazy(connect))
    }

    /// Waits until the info of the VMM in `folder` matches `wanted`.
    pub async fn until_vmm(&self, folder: &str, what: &str, wanted: impl Fn(&VmmInfo) -> bool) -> VmmInfo {
        let mut vmm = self.vmm(folder);
        let found = async {
            let mut seen_seq = u64::MAX;
            loop {
                match vmm
                    .watch_info(WatchInfoRequest {
                        seen_seq,
                        wait_ms: 1000,
                    })
                    .await
                {
                    Ok(info) if wanted(info.get_ref()) => return info.into_inner(),
                    Ok(info) => seen_seq = info.get_ref().seq,
                    Err(_) => tokio::task::yield_now().await,
                }
            }
        };
        match tokio::time::timeout(PATIENCE, found).await {
            Ok(info) => info,
            Err(_) => panic!(
                "{folder} is not {what}; its log: {:?}, calls: {:#?}",
                std::fs::read_to_string(self.folder(folder).join("vmm.log")),
                self.fleet.calls()
            ),
        }
    }

    pub async fn until_state(&self, folder: &str, state: VmmState) -> VmmInfo {
        self.until_vmm(folder, &format!("{state:?}"), |info| info.state() == state)
            .await
    }

    /// Triggers events in the VMM of `folder`.
    pub async fn happen(&self, folder: &str, words: &str) {
        let data = words.as_bytes().to_vec();
        self.vmm(folder)
            .write_console(WriteConsoleRequest {
                data,
                ..Default::default()
            })
            .await
            .unwrap();
    }

    /// The requests that the VMM of `folder` has received.
    pub async fn requests(&self, folder: &str) -> String {
        let answer = self
            .vmm(folder)
            .read_console(ReadConsoleRequest::default())
            .await
            .unwrap();
        String::from_utf8(answer.into_inner().data).unwrap()
    }

    /// Waits until a file exists in a VMM's folder.
    pub async fn until_file(&self, folder: &str, name: &str) {
        let path = self.folder(folder).join(name);
        let there = async {
            while !path.exists() {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(PATIENCE, there)
            .await
            .unwrap_or_else(|_| panic!("{} does not come", path.display()));
    }
}

/// Removes the control groups of a test whose runtime has ended. Its VMMs die with the runtime's threads.
pub fn remove_cgroups() {
    let began = Instant::now();
    for groups in CGROUPS.lock().unwrap().drain(..) {
        while !groups.remove_all() {
            assert!(began.elapsed() < PATIENCE, "a VMM is left in {groups:?}");
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}

/// Installs this program as the VMM, with an additional environment variable.
fn install_vmm(vmm: &std::path::Path, environment: &str) {
    let this = std::env::current_exe().unwrap();
    let script = format!(
        "#!/bin/sh\n{IS_VMM}=1 {environment} exec '{}' \"$@\"\n",
        this.display()
    );
    std::fs::write(vmm, script).unwrap();
    std::fs::set_permissions(vmm, std::fs::Permissions::from_mode(0o755)).unwrap();
}

pub fn run_spec() -> VmSpec {
    VmSpec {
        name: "vm1".into(),
        vcpus: 1,
        memory_mib: 64,
        kernel: "kernel".into(),
        ..VmSpec::default()
    }
}

pub fn run(epoch: u64, migration: Option<Migration>) -> HostDesired {
    let role = VmRole::Run.into();
    let vm = VmDesired {
        vm: "vm1".into(),
        epoch,
        spec: Some(run_spec()),
        role,
        migration,
        started_by_migration: String::new(),
        volumes: Vec::new(),
        networks: Vec::new(),
        ..VmDesired::default()
    };
    HostDesired {
        vms: vec![vm],
        ..HostDesired::default()
    }
}

pub fn incoming(epoch: u64, migration: Migration) -> HostDesired {
    let mut desired = run(epoch, Some(migration));
    desired.vms[0].set_role(VmRole::Incoming);
    desired
}

pub fn migration(id: &str, from: &str, to: &str, epoch: u64, phase: MigrationPhase) -> Migration {
    Migration {
        id: id.into(),
        vm: "vm1".into(),
        from: from.into(),
        to: to.into(),
        epoch,
        phase: phase.into(),
        target_addr: "127.0.0.1:4711".into(),
        ..Migration::default()
    }
}

pub fn kill_9(info: &VmmInfo) {
    kill(Pid::from_raw(i32::try_from(info.pid).unwrap()), Signal::SIGKILL).unwrap();
}

/// Waits until the VMM's process has ended, which is shortly after it releases its lock.
pub async fn until_ended(info: &VmmInfo) {
    let ended = async {
        while lives(info) {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(PATIENCE, ended)
        .await
        .unwrap_or_else(|_| panic!("process {} lives on", info.pid));
}

pub fn lives(info: &VmmInfo) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{}/stat", info.pid)).unwrap_or_default();
    stat.rsplit_once(") ")
        .is_some_and(|(_, rest)| !rest.starts_with('Z'))
}
