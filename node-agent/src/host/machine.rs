//! Abstracts the machine on which the agent runs: hardware, VMM processes, storage and network devices.
//!
//! The rest of the agent uses only clocks, its data folder and connections to controllers, so it also runs on a simulated
//! machine. [`Machine::linux`] is the real one.

use std::io;
use std::sync::Arc;

use drover_proto::v1::HostCapacity;

use super::hardware::{self, KvmQuery};
use super::meter::Meter;
use crate::checks::{Inspector, LinuxInspector};
use crate::config::Config;
use crate::images::convert::confined::Confinement;
use crate::keeper::Keepers;
use crate::network::Networks;
use crate::storage::Storage;
use crate::storage::linux::LinuxStorage;
use crate::storage::pools::PoolMonitor;
use crate::updates::Updater;
use crate::updates::linux::{DPKG_STATUS, LinuxUpdater};
use crate::vmm::processes::Processes;
use crate::vmm::processes::linux::LinuxProcesses;
use crate::vmm::sandbox::{self, SandboxMode};

/// A machine on which an agent runs.
pub struct Machine {
    /// The machine's hardware.
    pub hardware: Hardware,
    /// The VMM processes.
    pub processes: Arc<dyn Processes>,
    /// Access to the keeper process; without it, only heartbeats renew leases.
    pub keepers: Option<Arc<dyn Keepers>>,
    /// The pools and images.
    pub storage: Arc<dyn Storage>,
    /// The networks of the VMs' NICs.
    pub networks: Networks,
    /// The checks for `ctl host check`.
    pub inspector: Arc<dyn Inspector>,
    /// CPU and memory counters; without them the agent reports no load.
    pub meter: Option<Meter>,
    /// Access to the update service; without it, the agent reports no updates, and every order fails.
    pub updater: Option<Arc<dyn Updater>>,
}

/// The properties of a machine that do not change while an agent runs.
pub struct Hardware {
    /// CPUs and memory for guests.
    pub capacity: HostCapacity,
    /// The CPU's features and its vendor, sorted.
    pub cpu_features: Vec<String>,
    /// KVM's capabilities, sorted.
    pub kvm_caps: Vec<String>,
    /// The kernel's boot id.
    pub boot_id: String,
}

/// Why a machine cannot run VMs.
#[derive(Debug)]
pub enum MachineError {
    /// The machine's CPU or memory could not be determined.
    Measure(io::Error),
    /// KVM is not available.
    Kvm(kvm_ioctls::Error),
    /// The user for VMMs and converters could not be looked up.
    User(String),
}

impl Machine {
    /// The machine on which this process runs, without a keeper. The caller must hold the data folder.
    pub async fn linux(config: &Config, kvm_caps: KvmQuery) -> Result<Self, MachineError> {
        let hardware = Hardware {
            capacity: hardware::capacity(config.memory_mib, config.cpus).map_err(MachineError::Measure)?,
            cpu_features: hardware::cpu_features().map_err(MachineError::Measure)?,
            kvm_caps: kvm_caps().map_err(MachineError::Kvm)?,
            boot_id: hardware::boot_id().map_err(MachineError::Measure)?,
        };
        let user = sandbox::user(config.vmm_user.as_deref()).map_err(MachineError::User)?;
        // Sandbox the programs that read images even if the VMM sandbox is off.
        let confinement = Confinement {
            user,
            needs_landlock: config.sandbox == SandboxMode::Required,
        };
        let pools = PoolMonitor::start(&config.cluster_id, &config.pools);
        let updater: Option<Arc<dyn Updater>> = match config.update_socket.clone() {
            Some(socket) => Some(Arc::new(LinuxUpdater::start(socket, DPKG_STATUS.into()).await)),
            None => None,
        };
        Ok(Self {
            hardware,
            processes: Arc::new(LinuxProcesses::start(config, user)),
            keepers: None,
            storage: Arc::new(LinuxStorage::start(config, pools, confinement).serving_disks()),
            networks: Networks::new(config).await,
            inspector: Arc::new(LinuxInspector::new(config, kvm_caps)),
            meter: Some(Meter { proc: "/proc".into() }),
            updater,
        })
    }
}
