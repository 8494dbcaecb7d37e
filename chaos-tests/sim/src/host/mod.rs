//! A host: the real agent on a simulated machine.
//!
//! ```text
//!   process "agent" ── real tasks and data folder ─┬─ processes ──► process "vmms" (crate::vmm)
//!                                                  ├─ keeper ─────► process "keeper", also real
//!                                                  ├─ storage ────► its images and pools (crate::storage)
//!                                                  ├─ updates ────► process "update", which may reboot the machine
//!                                                  └─ networks      devices that carry nothing
//! ```

mod defects;
mod disk;
mod keeper;
mod networks;
mod processes;
mod reboot;
mod storage;
mod updates;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use drover_node_agent::agent::DataFolder;
use drover_node_agent::cluster::controllers::Controllers;
use drover_node_agent::host::machine::{Hardware, Machine};
use drover_node_agent::host::store::StoreError;
use drover_node_agent::keeper::Keepers;
use drover_node_agent::network::Networks;
use drover_node_agent::network::config::{BridgeConfig, NetworksConfig};
use drover_node_agent::updates::Updater;
use drover_node_agent::vmm::sandbox::SandboxMode;
use drover_node_agent::{Agent, AgentError, Config, leave_through};
use drover_pki::Credentials;
use drover_proto::pool_mark::local_pool_name;
use drover_proto::v1::HostCapacity;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

pub use self::defects::{BRIDGE, Defect, Defects};
use self::disk::Disk;
pub use self::disk::ISO;
pub use self::keeper::Keeper;
use self::keeper::Program;
pub use self::networks::has_rules;
pub use self::reboot::is_any_rebooting;
pub use self::updates::{Release, Trouble, UpdateService, Updates};

use self::networks::Devices;
use self::processes::Vmms;
use self::storage::Folders;
use crate::identities::CLUSTER_ID;
use crate::kernel::{MachineId, ProcessId, net, random};
use crate::pools;
use crate::shape::{HostShape, has_maintenance};
use crate::timeline::{note, violation};

/// The port of the Agent service.
const PORT: u16 = 7002;
const CPUS: u32 = 8;
/// Pause before an agent starts again, because a killed one still holds the data folder.
const RESTART_INTERVAL: Duration = Duration::from_millis(100);

/// A machine with an agent's configuration and data folder.
pub struct Host {
    machine: MachineId,
    config: Config,
    credentials: Arc<Credentials>,
    disk: Disk,
    defects: Defects,
    updates: Updates,
    /// The number of the installed build.
    build: watch::Sender<u64>,
    /// Whether the installed agent starts a keeper.
    has_keeper: bool,
    /// `None` while it is off.
    boot: Option<Boot>,
}

/// What lasts until the machine is switched off.
struct Boot {
    id: String,
    vmms: ProcessId,
    agent: Option<ProcessId>,
    keeper: Keeper,
    /// Only in seeds with maintenance runs.
    update_service: Option<UpdateService>,
}

impl Host {
    /// A host that is off, with the kernel "probe" and the disk image "base". `folder` is its system disk.
    pub fn new(
        machine: MachineId,
        name: &str,
        shape: HostShape,
        folder: PathBuf,
        controllers: Vec<SocketAddr>,
        credentials: Arc<Credentials>,
    ) -> Self {
        let with_folder = |pool: &str| (pool.to_owned(), crate::storage::folder_of(pool));
        let mut folders: BTreeMap<_, _> = pools::of_host(name).into_iter().map(with_folder).collect();
        // An agent learns of this pool from its desired state.
        folders.remove(pools::CEPH);
        let second = folders.get(&pools::second_pool_name(name));
        let second = second.map(|folder| (pools::SECOND_KIND.to_owned(), folder.clone()));
        let (disk, addr) = (Disk::install(folder), (machine.ip(), PORT).into());
        let config = Config {
            cluster_id: CLUSTER_ID.to_owned(),
            name: name.to_owned(),
            data_dir: disk.data(),
            listen: addr,
            advertise: addr,
            second_ip: shape.has_two_links.then(|| net::on_link(machine.ip(), 1).into()),
            migration_ip: machine.ip().into(),
            controllers,
            images_dir: disk.images(),
            firmware_dirs: vec![disk.firmware()],
            vmm: PathBuf::new(),
            tls: credentials.files(),
            memory_mib: Some(shape.memory_mib),
            cpus: None,
            huge_pages: false,
            post_copy: true,
            local_pool: folders.get(&local_pool_name(name)).cloned(),
            local_pools: second.into_iter().collect(),
            pools: folders,
            exports: true,
            numa: false,
            networks: NetworksConfig {
                bridges: [(BRIDGE.to_owned(), BridgeConfig::default())].into(),
                vxlan: None,
            },
            sandbox: SandboxMode::Off,
            vmm_user: None,
            update_socket: None,
            witness_port: None,
        };
        Self {
            machine,
            config,
            credentials,
            disk,
            defects: Defects::default(),
            updates: Updates::default(),
            build: watch::Sender::new(1),
            has_keeper: shape.has_keeper,
            boot: None,
        }
    }

    /// Boots it and starts its agent, unless it is on.
    pub fn power_on(&mut self) {
        if self.boot.is_none() {
            let id = random_id();
            self.boot = Some(Boot {
                update_service: has_maintenance().then(|| self.updates.boot(self.machine, &id)),
                id,
                vmms: self.machine.start("vmms"),
                agent: None,
                keeper: Keeper::new(self.machine),
            });
            self.start_agent();
        }
    }

    /// Cuts its power.
    pub fn power_off(&mut self) {
        if self.boot.take().is_some() {
            self.machine.power_off();
            self.disk.lose_unsynced();
        }
    }

    /// The process of its agent, if that runs.
    pub fn agent(&self) -> Option<ProcessId> {
        self.boot.as_ref()?.agent.filter(|agent| agent.is_alive())
    }

    /// Its keeper, while it is on. An older agent never starts that.
    pub fn keeper(&self) -> Option<Keeper> {
        self.boot.as_ref().map(|boot| boot.keeper.clone())
    }

    /// Kills its agent; the VMMs and the keeper continue.
    pub fn kill_agent(&mut self) {
        if let Some(agent) = self.agent() {
            agent.kill();
        }
    }

    /// Starts its agent, unless that runs or the host is off.
    pub fn start_agent(&mut self) {
        let runs = self.agent().is_some();
        let Some(boot) = self.boot.as_mut().filter(|_| !runs) else {
            return;
        };
        let vmms = Vmms {
            machine: self.machine,
            process: boot.vmms,
            build: self.build.subscribe(),
        };
        let program: Arc<dyn Keepers> = Arc::new(Program {
            keeper: boot.keeper.clone(),
            credentials: self.credentials.clone(),
            build: *self.build.borrow(),
            has_two_links: self.config.second_ip.is_some(),
        });
        let keepers = self.has_keeper.then_some(program);
        let (config, credentials, boot_id) = (self.config.clone(), self.credentials.clone(), boot.id.clone());
        let (process, defects) = (self.machine.start("agent"), self.defects.clone());
        let updater = boot
            .update_service
            .clone()
            .map(|it| Arc::new(it) as Arc<dyn Updater>);
        process.spawn(async move {
            let name = config.name.clone();
            let why = match start(config, credentials, boot_id, vmms, keepers, updater, defects).await {
                Ok(mut agent) => agent.broken().await,
                Err(error) => error.to_string(),
            };
            violation("agent-runs", format!("{name}: {why}"))
        });
        boot.agent = Some(process);
    }

    /// Deletes the agent's record of its cluster, and restarts the agent if it runs.
    pub fn forget_cluster(&mut self) {
        // A host that has never registered has no record.
        let _ = std::fs::remove_file(self.disk.data().join("cluster.json"));
        self.restart_agent();
    }

    /// Restarts its agent, if that runs.
    pub fn restart_agent(&mut self) {
        if self.agent().is_some() {
            self.kill_agent();
            self.start_agent();
        }
    }

    /// Starts what systemd runs before it switches the machine off, unless it is off. The task ends by `within`.
    pub fn leave(&self, within: Duration) -> Option<JoinHandle<()>> {
        self.boot.as_ref()?;
        let (config, credentials) = (self.config.clone(), self.credentials.clone());
        Some(self.machine.start("leave").spawn(async move {
            let controllers = Controllers::with_learned(&config.data_dir, &config.controllers, &credentials)
                .expect("the addresses are valid");
            let outcome = timeout(within, leave_through(&controllers, &config.name, within)).await;
            let is_empty = outcome.is_ok_and(|outcome| outcome.is_ok());
            note!("{} has left; it is empty: {is_empty}", config.name);
        }))
    }

    /// A host that is off, on another machine, with a copy of this one's system disk in `folder`, and the same pools.
    pub fn copy_to(&self, machine: MachineId, folder: PathBuf, credentials: Arc<Credentials>) -> Self {
        let (disk, addr) = (self.disk.copy_to(folder), (machine.ip(), PORT).into());
        let config = Config {
            data_dir: disk.data(),
            images_dir: disk.images(),
            firmware_dirs: vec![disk.firmware()],
            listen: addr,
            advertise: addr,
            second_ip: self
                .config
                .second_ip
                .map(|_| net::on_link(machine.ip(), 1).into()),
            migration_ip: machine.ip().into(),
            tls: credentials.files(),
            ..self.config.clone()
        };
        Self {
            machine,
            config,
            credentials,
            disk,
            defects: Defects::default(),
            updates: self.updates.copy(),
            build: watch::Sender::new(*self.build.borrow()),
            has_keeper: self.has_keeper,
            boot: None,
        }
    }

    /// Installs another build of the VMM and of the agent, which has a keeper.
    pub fn upgrade(&mut self) {
        self.has_keeper = true;
        self.build.send_modify(|build| *build += 1);
    }

    /// Breaks or repairs a part.
    pub fn set_defect(&mut self, defect: Defect, is_present: bool) {
        self.defects.set(defect, is_present);
        crate::storage::set_cut_off(self.machine, self.defects.has(Defect::LostPool));
        self.disk.set_full(self.defects.has(Defect::FullDisk));
    }

    /// Its agent's credentials.
    pub fn credentials(&self) -> &Credentials {
        &self.credentials
    }

    /// Its broken parts.
    pub fn defects(&self) -> &Defects {
        &self.defects
    }

    /// Its packages.
    pub fn updates(&self) -> &Updates {
        &self.updates
    }

    /// Its update service, while it is on.
    pub fn update_service(&self) -> Option<UpdateService> {
        self.boot.as_ref()?.update_service.clone()
    }

    /// The id of its boot, while it is on.
    pub fn boot_id(&self) -> Option<&str> {
        self.boot.as_ref().map(|boot| boot.id.as_str())
    }

    /// Its memory for VMs, MiB.
    pub fn memory_mib(&self) -> u64 {
        self.config.memory_mib.unwrap_or_default()
    }
}

/// What `drover-agent` does on a real machine.
async fn start(
    config: Config,
    credentials: Arc<Credentials>,
    boot_id: String,
    vmms: Vmms,
    keepers: Option<Arc<dyn Keepers>>,
    updater: Option<Arc<dyn Updater>>,
    defects: Defects,
) -> Result<Agent, AgentError> {
    let data = loop {
        match DataFolder::open(&config) {
            Err(AgentError::Store(StoreError::InUse(_))) => sleep(RESTART_INTERVAL).await,
            opened => break opened?,
        }
    };
    let devices = Devices {
        hardware_id: crate::bmc::hardware_id(&config.name),
        ip: config.migration_ip,
        defects: defects.clone(),
    };
    let machine = Machine {
        meter: None,
        updater,
        hardware: Hardware {
            capacity: HostCapacity {
                cpus: CPUS,
                memory_mib: config.memory_mib.unwrap_or_default(),
            },
            cpu_features: vec!["GenuineIntel".to_owned(), "sse2".to_owned()],
            kvm_caps: Vec::new(),
            boot_id,
        },
        processes: Arc::new(vmms),
        keepers,
        storage: Arc::new(Folders::new(&config, defects)),
        networks: Networks::with_devices(&config, Box::new(devices.clone())).await,
        inspector: Arc::new(devices),
    };
    let (agent, service) = Agent::start_on(machine, config, credentials, data)?;
    net::serve(PORT, service);
    Ok(agent)
}

/// An id of a boot or an installation.
fn random_id() -> String {
    format!("{:012x}", random::below(1 << 48))
}
