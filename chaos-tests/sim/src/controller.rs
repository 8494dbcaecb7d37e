//! A controller's machine: the real services on a simulated disk, restarted as systemd would.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use drover_controller::config::Config;
use drover_controller::consensus::Consensus;
use drover_controller::data_folder::DataFolder;
use drover_controller::problems::ProblemList;
use drover_controller::services::{Resources, Services};
use drover_pki::Credentials;
use tokio::sync::{Notify, watch};

use crate::backups::leader::Workers;
use crate::bmc::SimulatedBmcs;
use crate::disk::Disk;
use crate::kernel::{self, MachineId, ProcessId, lock, net};
use crate::notify::Receivers;
use crate::timeline::{note, violation};
use crate::witness_process;

/// The port of its services.
pub const PORT: u16 = 7001;
/// How long systemd waits before a restart.
const RESTART_PAUSE: Duration = Duration::from_secs(1);

/// A controller and its machine.
pub struct Controller {
    /// Its name in the cluster.
    pub name: &'static str,
    /// Its machine.
    pub machine: MachineId,
    /// Its disk.
    pub disk: Disk,
    /// Whether the machine is also a host.
    pub shares_machine: bool,
    credentials: Arc<Credentials>,
    config: Mutex<Config>,
    life: Mutex<Life>,
}

#[derive(Default)]
struct Life {
    /// It runs whenever nobody keeps it down.
    kept_down: u32,
    /// It is no member any more, or soon.
    may_exit: bool,
    /// The cluster may not know it, or its address, yet.
    is_joining: bool,
    process: Option<(ProcessId, Arc<Notify>)>,
    consensus: Option<Consensus>,
    problems: Option<watch::Receiver<Option<Arc<ProblemList>>>>,
}

/// Keeps a controller from starting until it is dropped.
#[must_use]
pub struct Down(Arc<Controller>);

impl Down {
    /// The controller.
    pub fn controller(&self) -> Arc<Controller> {
        self.0.clone()
    }
}

impl Drop for Down {
    fn drop(&mut self) {
        lock(&self.0.life).kept_down -= 1;
        self.0.start();
    }
}

impl Controller {
    /// A controller with an empty disk. It starts when the result is dropped.
    pub fn install(
        name: &'static str,
        machine: MachineId,
        shares_machine: bool,
        disk: Disk,
        config: Config,
        credentials: Arc<Credentials>,
    ) -> Down {
        let controller = Arc::new(Self {
            name,
            machine,
            disk,
            shares_machine,
            credentials,
            config: Mutex::new(config),
            life: Mutex::default(),
        });
        controller.keep_down()
    }

    /// Where it listens.
    pub fn addr(&self) -> SocketAddr {
        SocketAddr::from((self.machine.ip(), PORT))
    }

    /// Its credentials.
    pub fn credentials(&self) -> &Credentials {
        &self.credentials
    }

    /// Its log, while it runs.
    pub fn consensus(&self) -> Option<Consensus> {
        lock(&self.life).consensus.clone()
    }

    /// Its list of problems, while it runs and leads.
    pub fn problems(&self) -> Option<Arc<ProblemList>> {
        let life = lock(&self.life);
        let published = life.problems.as_ref().filter(|_| life.consensus.is_some())?;
        published.borrow().clone()
    }

    /// Its process, while it has one.
    pub fn process(&self) -> Option<ProcessId> {
        lock(&self.life).process.as_ref().map(|(process, _)| *process)
    }

    /// Gives it another address, from its next start on.
    pub fn move_to(&self, ip: Ipv4Addr) {
        self.machine.set_ip(ip);
        let (mut config, addr) = (lock(&self.config), self.addr());
        (config.listen, config.advertise) = (addr, addr);
        config.second_ip = config.second_ip.map(|_| net::on_link(ip, 1).into());
    }

    /// It is about to be removed from the cluster, and then ends with an error.
    pub fn expect_exit(&self) {
        lock(&self.life).may_exit = true;
    }

    /// Sets whether the administrator is still adding or moving it.
    pub fn set_joining(&self, is_joining: bool) {
        lock(&self.life).is_joining = is_joining;
    }

    /// Whether it serves, and is neither joining nor leaving.
    pub fn is_member(&self) -> bool {
        let life = lock(&self.life);
        life.consensus.is_some() && life.kept_down == 0 && !life.is_joining && !life.may_exit
    }

    /// Asks it to stop, as SIGTERM does.
    pub fn terminate(self: &Arc<Self>) -> Down {
        if let Some((_, signal)) = &lock(&self.life).process {
            signal.notify_one();
        }
        self.keep_down()
    }

    /// Kills its process.
    pub fn kill(self: &Arc<Self>) -> Down {
        self.end_process();
        self.keep_down()
    }

    /// Kills it, and cuts the power of its machine unless that is also a host.
    pub fn power_off(self: &Arc<Self>) -> Down {
        if !self.shares_machine {
            self.machine.power_off();
        }
        self.kill()
    }

    fn keep_down(self: &Arc<Self>) -> Down {
        lock(&self.life).kept_down += 1;
        Down(self.clone())
    }

    fn end_process(&self) {
        let (process, _consensus) = {
            let mut life = lock(&self.life);
            (life.process.take(), life.consensus.take())
        };
        if let Some((process, _)) = process {
            process.kill();
            self.disk.crash();
        }
    }

    fn start(self: &Arc<Self>) {
        let mut life = lock(&self.life);
        if life.kept_down > 0 || life.process.is_some() {
            return;
        }
        let (process, signal) = (self.machine.start(self.name), Arc::new(Notify::new()));
        life.process = Some((process, signal.clone()));
        process.spawn(witness_process::supervise(self.machine, self.credentials.clone()));
        let controller = self.clone();
        process.spawn(async move {
            if let Err(error) = controller.main(&signal).await {
                let what = format!("{} exits: {error:#}", controller.name);
                if !controller.disk.is_broken() && !lock(&controller.life).may_exit {
                    violation("controller-runs", what);
                }
                note!("{what}");
            }
            let down = controller.kill();
            kernel::after(RESTART_PAUSE, move || drop(down));
        });
    }

    /// What the program's `main` does.
    async fn main(&self, terminate: &Notify) -> anyhow::Result<()> {
        loop {
            let config = lock(&self.config).clone();
            let resources = Resources {
                folder: DataFolder::claim(&config)?,
                store: self.disk.open()?,
                credentials: self.credentials.clone(),
                bmcs: Arc::new(SimulatedBmcs),
            };
            let mut services = Services::start(&config, resources, Vec::new()).await?;
            services.set_backup_workers(Arc::new(Workers));
            services.set_notify_transport(Arc::new(Receivers));
            services.set_witness_addrs(witness_process::addrs(self.machine, config.second_ip.is_some()));
            net::serve(PORT, services.routes());
            lock(&self.life).problems = Some(services.problems());
            lock(&self.life).consensus = Some(services.consensus().clone());
            let ended = tokio::select! {
                () = terminate.notified() => Some(Ok(())),
                restart = services.interrupted() => restart.err().map(Err),
            };
            services.retire().await;
            lock(&self.life).consensus = None;
            services.close().await;
            if let Some(ended) = ended {
                return ended;
            }
        }
    }
}
