//! A model of a host's update service and of its packages. It follows `node-agent/src/updates/service`, and refuses only what
//! that refuses: a withdrawn request, and a reboot for another boot or with a VMM.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use drover_node_agent::updates::{Answer, AskError, Request, Updater};
use drover_proto::v1::HostUpdates;
use tokio::sync::{Notify, oneshot};
use tokio::time::sleep;

use super::reboot;
use crate::cluster::cluster;
use crate::kernel::{MachineId, ProcessId, lock, random};
use crate::timeline::note;
use crate::{checks, vmm};

/// Interval at which a waiting request looks whether its trouble has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

type Outcome = Result<(), String>;

/// A group of updated packages on the mirror.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Release {
    /// Needs no reboot.
    Tools,
    /// Needs a reboot.
    Kernel,
    /// Needs a restart of the host's Ceph daemons.
    Ceph,
    /// Drover's own packages. Their installation restarts the agent.
    Drover,
}

/// A fault of a host's updates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trouble {
    /// Refreshes and downloads fail.
    NoMirror,
    /// Installations wait.
    LockedDpkg,
    /// Installations fail halfway.
    FailingDpkg,
    /// Downloads and installations fail, and no result is stored.
    FullDisk,
    /// Requests wait before the service reads them.
    SlowService,
    /// The service carries requests out, but ends without an answer.
    LostAnswers,
}

#[derive(Clone, Default)]
struct System {
    pending: Vec<Release>,
    /// The releases that were installed in this boot.
    installed: Vec<Release>,
    kernel: u32,
    results: BTreeMap<String, Outcome>,
    /// Faults can overlap, so a trouble lasts until it was removed as often as added.
    troubles: Vec<Trouble>,
}

/// The packages, stored results and troubles of one host; they outlast a boot. Cheap to clone.
#[derive(Clone, Default)]
pub struct Updates(Arc<Mutex<System>>);

impl Updates {
    /// Makes a release pending. The agent notices it with its next check.
    pub fn offer(&self, release: Release) {
        lock(&self.0).pending.push(release);
    }

    /// Begins or ends a trouble.
    pub fn set_trouble(&self, trouble: Trouble, is_present: bool) {
        let troubles = &mut lock(&self.0).troubles;
        if is_present {
            troubles.push(trouble);
        } else if let Some(at) = troubles.iter().position(|known| *known == trouble) {
            troubles.remove(at);
        }
    }

    /// The same on a copy of the system disk, which has no troubles.
    pub(super) fn copy(&self) -> Self {
        let mut system = lock(&self.0).clone();
        system.troubles.clear();
        Self(Arc::new(Mutex::new(system)))
    }

    /// Starts the service of a new boot, which runs the newest installed kernel.
    pub(super) fn boot(&self, machine: MachineId, boot_id: &str) -> UpdateService {
        {
            let mut system = lock(&self.0);
            let installed = std::mem::take(&mut system.installed);
            system.kernel += u32::from(installed.contains(&Release::Kernel));
        }
        UpdateService {
            machine,
            process: machine.start("update"),
            boot_id: boot_id.to_owned(),
            updates: self.clone(),
            turn: Arc::default(),
            changed: Arc::default(),
        }
    }

    fn has(&self, trouble: Trouble) -> bool {
        lock(&self.0).troubles.contains(&trouble)
    }

    async fn outlast(&self, trouble: Trouble) {
        while self.has(trouble) {
            sleep(POLL_INTERVAL).await;
        }
    }

    fn fail_with(&self, trouble: Trouble) -> Outcome {
        match self.has(trouble) {
            true => Err(format!("apt has failed: {trouble:?}")),
            false => Ok(()),
        }
    }

    async fn check(&self, refresh: bool) -> HostUpdates {
        sleep(random::millis(5, 100)).await;
        let problem = self.fail_with(Trouble::NoMirror).err().filter(|_| refresh);
        let system = lock(&self.0);
        let count = |is_own: bool| {
            let pending = system.pending.iter().filter(|_| problem.is_none());
            pending
                .map(|it| u32::from((*it == Release::Drover) == is_own))
                .sum()
        };
        HostUpdates {
            packages: count(false),
            drover_packages: count(true),
            reboot_needed: system.installed.contains(&Release::Kernel),
            ceph_restart_needed: system.installed.contains(&Release::Ceph),
            kernel: format!("6.1.0-{}", system.kernel),
            problem: problem.clone().unwrap_or_default(),
        }
    }

    async fn download(&self) -> Outcome {
        sleep(random::millis(200, 800)).await;
        self.fail_with(Trouble::NoMirror)?;
        self.fail_with(Trouble::FullDisk)
    }
}

/// The update service of one boot of a machine. Cheap to clone.
#[derive(Clone)]
pub struct UpdateService {
    machine: MachineId,
    process: ProcessId,
    boot_id: String,
    updates: Updates,
    /// Held while a request is handled.
    turn: Arc<tokio::sync::Mutex<()>>,
    changed: Arc<Notify>,
}

impl UpdateService {
    /// Whether it handles a request.
    pub fn is_busy(&self) -> bool {
        self.turn.try_lock().is_err()
    }

    /// Runs the command of a client, which installs the updates. With `reboots` it then reboots the machine unconditionally.
    pub async fn run_command(self, order: String, reboots: bool) -> Result<(), String> {
        let process = self.process;
        let command = process.spawn(async move {
            let _turn = self.turn.lock().await;
            checks::check_command(self.machine, &order);
            self.install(false).await?;
            if reboots {
                reboot::begin(self.machine, &self.boot_id, None);
            }
            Ok(())
        });
        command
            .await
            .unwrap_or_else(|_| Err("the connection is lost".to_owned()))
    }

    /// Returns `None` if the request is withdrawn or its answer is lost.
    async fn handle(&self, request: &Request, client: &mut oneshot::Sender<Answer>) -> Option<Answer> {
        sleep(random::millis(1, 30)).await;
        self.updates.outlast(Trouble::SlowService).await;
        let _turn = unless_withdrawn(client, self.turn.lock()).await?;
        let failure = self.carry_out(request, client).await?.err();
        let updates = match request {
            Request::Reboot { .. } => None,
            _ => {
                let check = self.updates.check(*request == Request::Check { refresh: true });
                Some(unless_withdrawn(client, check).await?)
            }
        };
        (!self.updates.has(Trouble::LostAnswers)).then_some(Answer { updates, failure })
    }

    async fn carry_out(&self, request: &Request, client: &mut oneshot::Sender<Answer>) -> Option<Outcome> {
        let order = request.order().unwrap_or_default();
        let stored = lock(&self.updates.0).results.get(order).cloned();
        let outcome = match request {
            _ if stored.is_some() => return stored,
            Request::Check { .. } => return Some(Ok(())),
            Request::Download { .. } => unless_withdrawn(client, self.updates.download()).await?,
            Request::Install { with_drover, .. } => {
                checks::check_installation(self.machine);
                let outcome = self.install(*with_drover).await;
                checks::check_order_ends(self.machine, order);
                outcome
            }
            Request::Reboot { boot_id, .. } => self.reboot(order, boot_id),
        };
        note!("{} has carried out {request:?}: {outcome:?}", self.machine.name());
        Some(match self.updates.fail_with(Trouble::FullDisk) {
            Ok(()) => {
                let results = &mut lock(&self.updates.0).results;
                results.insert(order.to_owned(), outcome.clone());
                outcome
            }
            Err(_) if matches!(request, Request::Reboot { .. }) => outcome,
            failure => failure,
        })
    }

    async fn install(&self, with_drover: bool) -> Outcome {
        self.updates.outlast(Trouble::LockedDpkg).await;
        sleep(random::millis(200, 1_000)).await;
        self.updates.fail_with(Trouble::FullDisk)?;
        let outcome = self.updates.fail_with(Trouble::FailingDpkg);
        let has_new_agent = {
            let system = &mut *lock(&self.updates.0);
            let is_installed = |release: &mut Release| {
                (with_drover || *release != Release::Drover) && (outcome.is_ok() || random::chance(50))
            };
            let installed: Vec<_> = system.pending.extract_if(.., is_installed).collect();
            system.installed.extend(&installed);
            installed.contains(&Release::Drover)
        };
        self.changed.notify_one();
        if let Some(server) = cluster().server_on(self.machine).filter(|_| has_new_agent) {
            let mut host = lock(&server.host);
            host.upgrade();
            host.restart_agent();
        }
        outcome
    }

    fn reboot(&self, order: &str, boot_id: &str) -> Outcome {
        if boot_id != self.boot_id {
            return Err("the order is for another boot".to_owned());
        }
        if vmm::observe().iter().any(|vmm| vmm.machine == self.machine) {
            return Err("a VM runs in drover-vmm".to_owned());
        }
        reboot::begin(self.machine, boot_id, Some(order.to_owned()));
        Ok(())
    }
}

async fn unless_withdrawn<F: Future>(client: &mut oneshot::Sender<Answer>, work: F) -> Option<F::Output> {
    tokio::select! {
        biased;
        () = client.closed() => None,
        output = work => Some(output),
    }
}

#[tonic::async_trait]
impl Updater for UpdateService {
    async fn ask(&self, request: &Request) -> Result<Answer, AskError> {
        let (service, request, (mut client, answer)) = (self.clone(), request.clone(), oneshot::channel());
        self.process.spawn(async move {
            if let Some(answer) = service.handle(&request, &mut client).await {
                // The agent may have gone.
                let _ = client.send(answer);
            }
        });
        (answer.await).map_err(|_| AskError::Interrupted("the connection was closed".to_owned()))
    }

    async fn packages_changed(&self) {
        self.changed.notified().await;
    }
}
