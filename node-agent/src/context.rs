//! The state that the agent's tasks share. This module does not depend on the tasks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use drover_pki::Credentials;
use drover_proto::data_folder::DESIRED_FILE;
use drover_proto::v1::{HostDesired, LoadReport, Reason, Settings, VmRef};
use tokio::sync::{Notify, Semaphore, watch};

use crate::checks::Inspector;
use crate::cluster::controllers::{ConnectError, Controllers};
use crate::cluster::grants::Grants;
use crate::config::Config;
use crate::host::background::{BackgroundFile, in_place};
use crate::host::machine::Machine;
use crate::host::store::{Epochs, Store, StoreError};
use crate::keeper::handle::KeeperHandle;
use crate::network::Networks;
use crate::network::conntrack::handovers::Handovers;
use crate::storage::Storage;
use crate::updates::{Situation, Updater};
use crate::vmm::handle::VmmHandle;
use crate::vmm::id::VmmId;
use crate::vmm::processes::Processes;

/// Maximum number of concurrent jobs that copy data.
const CONCURRENT_IMPORTS_MAX: usize = 2;
/// Maximum number of concurrent backups, and of restores. Each worker uses up to 256 MiB.
const CONCURRENT_BACKUPS_MAX: usize = 4;
const CONCURRENT_RESTORES_MAX: usize = 4;
/// Maximum number of repositories pruned or verified concurrently. For a large repository, restic uses several GiB.
const CONCURRENT_MAINTENANCE_MAX: usize = 1;

/// State that the agent's tasks share.
pub struct Context {
    /// The configuration.
    pub config: Config,
    /// This host's certificate and key.
    pub credentials: Arc<Credentials>,
    /// The controllers.
    pub controllers: Controllers,
    /// The VMMs' markers and folders. A hung write holds this lock, so tasks use `change_store` and `epochs` instead.
    pub store: Mutex<Store>,
    /// Serializes changes of the store, so that a hung disk blocks only one thread.
    store_turn: tokio::sync::Mutex<()>,
    /// A copy of the epochs in the store, updated after each change.
    pub(crate) epochs: watch::Sender<Epochs>,
    /// Why the data folder is slow or unusable.
    pub(crate) problem: watch::Sender<Option<Reason>>,
    /// The stored copy of `desired`.
    pub(crate) desired_file: BackgroundFile,
    /// The VMMs of this host.
    pub vmms: Mutex<BTreeMap<VmmId, Arc<VmmHandle>>>,
    /// The newest desired state, kept for reporting to a restored cluster; see [`crate::cluster::runs`].
    pub desired: Mutex<HostDesired>,
    /// The cluster's settings, once registered.
    pub settings: watch::Sender<Option<Settings>>,
    /// The networks of the VMs' NICs.
    pub networks: Networks,
    /// The migrations whose tracked connections this host sends or receives.
    pub(crate) handovers: watch::Sender<Handovers>,
    /// The VMM program and its processes.
    pub processes: Arc<dyn Processes>,
    pub(crate) keeper: KeeperHandle,
    /// The pools and images.
    pub storage: Arc<dyn Storage>,
    /// The ids of the desired jobs. A running job is cancelled when its id is removed.
    pub(crate) desired_jobs: watch::Sender<BTreeSet<String>>,
    /// Limits the jobs that copy data, so that storage and threads remain available for VMs.
    pub import_permits: Semaphore,
    /// One semaphore per kind of backup job, so that no job waits for another kind or delays a copy.
    pub(crate) backup_permits: Semaphore,
    pub(crate) restore_permits: Semaphore,
    pub(crate) maintenance_permits: Semaphore,
    /// The grants from the newest answered heartbeat.
    pub grants: watch::Sender<Grants>,
    /// Requests an immediate heartbeat.
    pub heartbeat_now: Notify,
    /// Requests a new registration.
    pub register_again: Notify,
    /// The cluster's feature level at the last registration. At a lower level, controllers store fewer host fields.
    pub registered_level: AtomicU32,
    /// Whether the host has joined a restored cluster that has not accepted its registration yet.
    pub(crate) awaits_adoption: AtomicBool,
    /// The load report to send with the next heartbeat.
    pub load: watch::Sender<Option<LoadReport>>,
    /// Runs the checks for `ctl host check`.
    pub inspector: Arc<dyn Inspector>,
    /// The machine's update service.
    pub(crate) updater: Option<Arc<dyn Updater>>,
    /// The current update order, and whether VMMs prevent a reboot.
    pub(crate) update_situation: watch::Sender<Situation>,
    /// The kernel's boot id.
    pub boot_id: String,
    /// The id of this agent's data folder.
    pub installation: String,
}

impl Context {
    /// Creates the initial state. `desired`: the desired state loaded from the data folder.
    pub fn new(
        config: Config,
        credentials: Arc<Credentials>,
        store: Store,
        installation: String,
        desired: HostDesired,
        machine: Machine,
    ) -> Result<Self, ConnectError> {
        let mut epochs = Epochs::default();
        epochs.update(&store);
        let controllers = Controllers::with_learned(&config.data_dir, &config.controllers, &credentials)?
            .with_second_ip(config.second_ip, &config.data_dir);
        Ok(Self {
            keeper: KeeperHandle::new(machine.keepers, controllers.registration().lineage()),
            controllers,
            credentials,
            store: Mutex::new(store),
            store_turn: tokio::sync::Mutex::default(),
            epochs: watch::Sender::new(epochs),
            problem: watch::Sender::default(),
            desired_file: BackgroundFile::new(config.data_dir.join(DESIRED_FILE)),
            vmms: Mutex::default(),
            desired: Mutex::new(desired),
            settings: watch::Sender::new(None),
            networks: machine.networks,
            handovers: watch::Sender::default(),
            processes: machine.processes,
            storage: machine.storage,
            desired_jobs: watch::Sender::default(),
            import_permits: Semaphore::new(CONCURRENT_IMPORTS_MAX),
            backup_permits: Semaphore::new(CONCURRENT_BACKUPS_MAX),
            restore_permits: Semaphore::new(CONCURRENT_RESTORES_MAX),
            maintenance_permits: Semaphore::new(CONCURRENT_MAINTENANCE_MAX),
            grants: watch::Sender::default(),
            heartbeat_now: Notify::new(),
            register_again: Notify::new(),
            registered_level: AtomicU32::new(u32::MAX),
            awaits_adoption: AtomicBool::new(false),
            load: watch::Sender::default(),
            inspector: machine.inspector,
            updater: machine.updater,
            update_situation: watch::Sender::default(),
            boot_id: machine.hardware.boot_id,
            installation,
            config,
        })
    }

    pub(crate) fn lock_vmms(&self) -> MutexGuard<'_, BTreeMap<VmmId, Arc<VmmHandle>>> {
        self.vmms.lock().expect("the lock is never poisoned")
    }

    pub(crate) fn lock_desired(&self) -> MutexGuard<'_, HostDesired> {
        self.desired.lock().expect("the lock is never poisoned")
    }

    /// The starts that wait for Ceph. A pool's status does not reveal them all, because its check reads only one object.
    pub(crate) fn stalled_starts(&self) -> Vec<VmRef> {
        let vmms = self.lock_vmms();
        vmms.values()
            .filter(|vmm| vmm.id.migration().is_none() && vmm.stalled.load(Ordering::SeqCst))
            .map(|vmm| VmRef {
                vm: vmm.id.vm.clone(),
                epoch: vmm.id.epoch,
                ..VmRef::default()
            })
            .collect()
    }

    /// Changes the store without blocking other tasks. The calling task waits for as long as the disk hangs.
    pub(crate) async fn change_store<T>(
        &self,
        change: impl FnOnce(&mut Store) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let _turn = self.store_turn.lock().await;
        let path = self.config.data_dir.clone();
        (self.storage.before_data_write().await).map_err(|source| StoreError::Io { path, source })?;
        in_place(|| {
            let mut store = self.store.lock().expect("the lock is never poisoned");
            let outcome = change(&mut store);
            self.epochs.send_modify(|epochs| epochs.update(&store));
            outcome
        })
    }
}
