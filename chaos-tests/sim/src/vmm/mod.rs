//! A model of the VMM, behind the real service `Vmm` and started from the real configuration.
//!
//! ```text
//!   agent ──► service ──► instance ──► RunPermission                       (real)
//!                            ├── guest      a few counters
//!                            ├── devices ──► storage
//!                            ├── snapshots ──► Snapshots                   (real)
//!                            └── migration ──► source ──► SourceProtocol   (real)
//!                                              target ──► TargetProtocol   (real)
//! ```
//!
//! The model follows `vmm/src/machine`. It has no console, no vsock and no traffic on its NICs. This file has what
//! hosts, checks and faults use.

mod connection;
mod devices;
mod fates;
mod guest;
mod instance;
mod migration;
mod service;
mod snapshots;
mod source;
mod target;

use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use drover_pki::Link;
use drover_proto::v1::vmm_server::VmmServer;
use drover_proto::v1::{CrashKind, VmmBuild};
use drover_proto::{ApiError, Code};
use drover_vmm_config::Config;
use tonic::service::Routes;

pub use self::fates::{Cause, endings};
pub use self::guest::allow_busy_guests;
use self::instance::Instance;
use self::service::Service;
use crate::kernel::{self, MachineId, ProcessId, net, random};

/// The exit status of a killed VMM, as the agent would see it.
const KILLED: &str = "signal: 9 (SIGKILL)";

static CHANGES: AtomicU64 = AtomicU64::new(0);

/// The VMMs that have not exited, oldest first.
fn living() -> MutexGuard<'static, Vec<Arc<Instance>>> {
    static LIVING: Mutex<Vec<Arc<Instance>>> = Mutex::new(Vec::new());
    LIVING.lock().expect("a panic ends the run")
}

/// A VMM's process, for its host. It continues when this is dropped.
#[derive(Clone)]
pub struct Vmm(Arc<Instance>);

impl Vmm {
    /// Starts a VMM as tasks of `process`, which is on `machine`; from any process. Like the real one, it reports a VM
    /// that cannot be built as failed. Of the files that `config` names it needs the disks in the pool and the folder of
    /// a snapshot to restore ([`crate::storage`]).
    pub fn start(machine: MachineId, process: ProcessId, config: Config, build: VmmBuild) -> Self {
        Self(Instance::start(machine, process, config, build))
    }

    /// The living VMM of `machine` whose control socket is in `folder`.
    pub fn find(machine: MachineId, folder: &Path) -> Option<Self> {
        let is_it = |instance: &&Arc<Instance>| {
            let core = instance.core();
            core.machine == machine && core.config.socket.parent() == Some(folder)
        };
        living().iter().find(is_it).cloned().map(Self)
    }

    /// Its control socket. Calls fail once it has exited.
    pub fn link(&self) -> Link {
        let service = VmmServer::new(Service(self.0.clone()));
        net::local(self.0.process, Routes::new(service))
    }

    /// Unique in the run.
    pub fn number(&self) -> u32 {
        self.0.core().number
    }

    /// The calling process is a keeper, and knows this VMM.
    pub fn note_call_of_keeper(&self) {
        self.0.core().keeper = kernel::running_process();
    }

    /// Waits until it has exited; returns the exit status.
    pub async fn exited(&self) -> String {
        self.0.exited().await.to_owned()
    }

    /// Kills it, as its agent does when it does not answer.
    pub fn kill(&self) {
        let reason = ApiError::new(Code::VmmDied, "killed by its agent");
        self.0.exit(KILLED, Cause::Destroyed(reason.into()));
    }
}

/// A VMM as the checks see it.
pub struct Observed {
    /// Its machine.
    pub machine: MachineId,
    /// The VM's name.
    pub vm: String,
    /// The epoch that it was started for.
    pub epoch: u64,
    /// Unique per boot or snapshot restore; a migration keeps it. 0 before a target has received its guest.
    pub guest: u64,
    /// Whether the vCPUs execute now.
    pub runs: bool,
    /// Whether its guest is paused because the lease has ended.
    pub is_frozen: bool,
    /// The periods in which it has hung, by true time.
    pub hangs: Vec<Range<Duration>>,
    /// The contents and exports that it writes to; empty unless it runs.
    pub writes: Vec<String>,
    /// Whether its guest has continued on a disk that another guest has written to since it last ran.
    pub has_stale_disk: bool,
    /// Whether it has continued a guest that had run on elsewhere.
    pub is_outdated: bool,
    /// Whether it runs on when no grant follows.
    pub without_lease: bool,
    /// The time since its deadline; `None` if that is in the future, as it always is without a lease.
    pub expired_for: Option<Duration>,
    /// When its guest last began to run, or to need a lease, by true time.
    pub leased_since: Duration,
    /// The keeper that has called it last.
    pub keeper: Option<ProcessId>,
    /// The highest revision of the lease policy in its grants.
    pub lease_revision: u64,
    /// The revision of its CD, if it has a drive.
    pub cd_revision: Option<u64>,
    /// The number of its guest's vCPUs, if the VM has a maximum.
    pub vcpus: Option<u32>,
}

/// All living VMMs.
pub fn observe() -> Vec<Observed> {
    living().iter().map(|instance| instance.observe()).collect()
}

/// Rises whenever a VMM may have begun to run or frozen, has opened a disk or no longer needs a lease; but not when a paused
/// machine continues.
pub fn changes() -> u64 {
    CHANGES.load(Ordering::Relaxed)
}

fn note_change() {
    CHANGES.fetch_add(1, Ordering::Relaxed);
}

/// Applies `fault` to a random VMM for which `fits` holds; returns its VM's name.
fn strike(fits: impl Fn(&Observed) -> bool, fault: impl FnOnce(&Instance)) -> Option<String> {
    let mut victims = living().clone();
    victims.retain(|instance| fits(&instance.observe()));
    let victim = random::pick(&victims)?;
    fault(victim);
    Some(victim.core().config.vm.clone())
}

/// Kills a VMM that `fits`.
pub fn kill_one(fits: impl Fn(&Observed) -> bool) -> Option<String> {
    strike(fits, |victim| victim.exit(KILLED, Cause::Fault))
}

/// Lets the running guest of a VMM that `fits` crash.
pub fn crash_guest(fits: impl Fn(&Observed) -> bool) -> Option<String> {
    let crash = ApiError::new(Code::GuestTripleFault, "triple fault");
    strike(
        |vmm| vmm.runs && fits(vmm),
        |victim| victim.change(|core| core.fail(crash, Cause::Fault)),
    )
}

/// Lets a running guest reboot.
pub fn reboot_guest() -> Option<String> {
    strike(|vmm| vmm.runs, |victim| victim.change(|core| core.reset_guest()))
}

/// Lets a running guest panic.
pub fn panic_guest() -> Option<String> {
    strike(
        |vmm| vmm.runs,
        |victim| victim.change(|core| core.crash(CrashKind::Panic)),
    )
}

/// Lets the watchdog of a running guest with a lease expire.
pub fn hang_guest() -> Option<String> {
    strike(
        |vmm| vmm.runs && !vmm.without_lease,
        |victim| victim.change(|core| core.crash(CrashKind::Hang)),
    )
}

/// Lets a running guest power itself off.
pub fn power_off_guest() -> Option<String> {
    strike(|vmm| vmm.runs, |victim| victim.change(|core| core.power_off()))
}

/// Lets a VMM hang: it answers no call, keeps its locks, and its migration stands still. Its vCPUs have timers of their
/// own, so they run on until the lease ends.
pub fn hang_one(fits: impl Fn(&Observed) -> bool) -> Option<(String, Hang)> {
    let mut victims = living().clone();
    victims.retain(|instance| !instance.is_hung() && fits(&instance.observe()));
    let victim = random::take(&mut victims)?;
    victim.set_hung(true);
    let vm = victim.core().config.vm.clone();
    Some((vm, Hang(victim)))
}

/// Keeps a VMM hanging until it is dropped.
pub struct Hang(Arc<Instance>);

impl Drop for Hang {
    fn drop(&mut self) {
        self.0.set_hung(false);
    }
}
