//! A host's keeper: the real one, in a process of its own that the agent starts and that outlives the agent.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use drover_node_agent::keeper::{self, KeeperSetup, Keepers, VmmExits};
use drover_pki::{Credentials, Link, PendingAnswer, Transport};
use drover_proto::v1::keeper_client::KeeperClient;
use drover_proto::v1::{GetKeeperStatusRequest, KeeperTerms};
use tokio::time::{sleep, timeout};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::Request;

use crate::kernel::{MachineId, ProcessId, lock, net, random};
use crate::timeline::{note, violation};
use crate::vmm::Vmm;

/// Interval at which the simulator reads the keeper's terms.
const STATUS_INTERVAL: Duration = Duration::from_millis(500);

/// The keepers of one boot of a machine, of which at most one runs. Cheap to clone.
#[derive(Clone)]
pub struct Keeper {
    machine: MachineId,
    life: Arc<Mutex<Life>>,
}

#[derive(Default)]
struct Life {
    process: Option<ProcessId>,
    /// Its control socket, once it listens.
    socket: Option<Link>,
    terms: Option<Arc<KeeperTerms>>,
    /// Number of [`Crash`] guards.
    crashes: u32,
}

/// Keeps the agent from starting a keeper until it is dropped.
#[must_use]
pub struct Crash(Keeper);

impl Drop for Crash {
    fn drop(&mut self) {
        lock(&self.0.life).crashes -= 1;
    }
}

impl Keeper {
    pub(super) fn new(machine: MachineId) -> Self {
        Self {
            machine,
            life: Arc::default(),
        }
    }

    /// Its process, if it runs.
    pub fn process(&self) -> Option<ProcessId> {
        let process = lock(&self.life).process;
        process.filter(|process| process.is_alive())
    }

    /// Its terms, if they name witnesses. They may have changed within the last [`STATUS_INTERVAL`].
    pub fn terms(&self) -> Option<Arc<KeeperTerms>> {
        let terms = lock(&self.life).terms.clone();
        terms.filter(|terms| !terms.witnesses.is_empty())
    }

    /// Kills its process. The agent may start another one at once.
    pub fn end_process(&self) {
        let (process, _socket) = {
            let mut life = lock(&self.life);
            life.terms = None;
            (life.process.take(), life.socket.take())
        };
        if let Some(process) = process {
            process.kill();
        }
    }

    /// Kills its process, and lets each further start fail.
    pub fn crash(&self) -> Crash {
        self.end_process();
        lock(&self.life).crashes += 1;
        Crash(self.clone())
    }

    /// What `drover-agent --keeper` does.
    async fn main(self, process: ProcessId, setup: KeeperSetup) {
        sleep(random::millis(5, 50)).await;
        let (mut running, control, witness) =
            keeper::Keeper::start_with(setup, Arc::new(Exits(self.machine)));
        net::serve(net::KEEPER_PORT, witness);
        let socket = net::local(process, control);
        lock(&self.life).socket = Some(socket.clone());
        let mut client = KeeperClient::new(socket);
        loop {
            if let Ok(why) = timeout(STATUS_INTERVAL, running.broken()).await {
                violation("agent-runs", format!("{}: {why}", process.name()));
            }
            let status = client.get_status(GetKeeperStatusRequest {}).await;
            if let Some(terms) = status.ok().and_then(|status| status.into_inner().terms) {
                self.note_terms(terms);
            }
        }
    }

    fn note_terms(&self, terms: KeeperTerms) {
        let mut life = lock(&self.life);
        if life.terms.as_deref() != Some(&terms) {
            let names: Vec<_> = terms
                .witnesses
                .iter()
                .map(|witness| witness.name.as_str())
                .collect();
            note!(
                "the keeper of {} has terms {}: {names:?}, {} ms",
                self.machine.name(),
                terms.number,
                terms.lease_ms
            );
            life.terms = Some(Arc::new(terms));
        }
    }
}

impl Transport for Keeper {
    fn call(&self, request: Request<Body>) -> PendingAnswer {
        let socket = lock(&self.life).socket.clone();
        match socket {
            Some(mut socket) => socket.call(request),
            None => Box::pin(async { Err(Status::unavailable("no keeper listens")) }),
        }
    }
}

/// Watches the VMM processes of a machine.
struct Exits(MachineId);

#[tonic::async_trait]
impl VmmExits for Exits {
    async fn wait_for_exit(&self, folder: &Path) {
        if let Some(vmm) = Vmm::find(self.0, folder) {
            vmm.exited().await;
        }
    }
}

/// The keeper as one agent sees it.
pub(super) struct Program {
    pub(super) keeper: Keeper,
    pub(super) credentials: Arc<Credentials>,
    /// The number of the agent's build.
    pub(super) build: u64,
    pub(super) has_two_links: bool,
}

#[tonic::async_trait]
impl Keepers for Program {
    fn build(&self) -> String {
        format!("{:08x}", self.build)
    }

    async fn start(&self) -> io::Result<bool> {
        let Keeper { machine, life } = self.keeper.clone();
        if self.keeper.process().is_some() {
            return Ok(false);
        }
        if lock(&life).crashes > 0 {
            return Err(io::Error::other("the keeper crashes at its start"));
        }
        let links = net::LINKS
            .into_iter()
            .filter(|link| *link == 0 || self.has_two_links);
        let setup = KeeperSetup {
            credentials: Arc::new(self.credentials.on_network(Arc::new(net::Simulated))),
            instance: random::between(1, 1 << 48),
            build: Keepers::build(self),
            witness_addrs: links
                .map(|link| format!("{}:{}", net::on_link(machine.ip(), link), net::KEEPER_PORT))
                .collect(),
            link_to_vmm: Arc::new(move |folder: &Path| {
                Link::over(Arc::new(VmmSocket {
                    machine,
                    folder: folder.to_owned(),
                    connected: Mutex::default(),
                }))
            }),
        };
        let process = machine.start("keeper");
        lock(&life).process = Some(process);
        drop(process.spawn(self.keeper.clone().main(process, setup)));
        Ok(true)
    }

    fn link(&self) -> Link {
        Link::over(Arc::new(self.keeper.clone()))
    }

    async fn wait_for_exit(&self) {
        let running = self.keeper.process();
        sleep(STATUS_INTERVAL).await;
        while running.is_some_and(|process| process.is_alive()) {
            sleep(STATUS_INTERVAL).await;
        }
    }

    async fn kill(&self) -> io::Result<()> {
        self.keeper.end_process();
        Ok(())
    }
}

/// The socket in a VMM's folder. Each call reaches the VMM that listens there now.
struct VmmSocket {
    machine: MachineId,
    folder: PathBuf,
    /// The number of the VMM that got the last call, and the link to it.
    connected: Mutex<Option<(u32, Link)>>,
}

impl Transport for VmmSocket {
    fn call(&self, request: Request<Body>) -> PendingAnswer {
        let Some(vmm) = Vmm::find(self.machine, &self.folder) else {
            return Box::pin(async { Err(Status::unavailable("no VMM listens")) });
        };
        vmm.note_call_of_keeper();
        let mut connected = lock(&self.connected);
        connected.take_if(|(number, _)| *number != vmm.number());
        let (_, link) = connected.get_or_insert_with(|| (vmm.number(), vmm.link()));
        link.call(request)
    }
}
