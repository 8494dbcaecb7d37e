//! The simulated hosts. Each has its own certificate and connections, and calls through the agent's client.
//!
//! [`loops`] feeds grants and desired states into [`runs`], which stands for the VMMs and asks for [`jobs`]. The hosts have
//! their own runtime, so that the users' load does not delay heartbeats. Each has the calling side of a keeper. These run on a
//! further runtime, because a real keeper is a process of its own and never waits for its agent.

mod jobs;
mod loops;
mod runs;

use std::collections::HashMap;
use std::net::SocketAddr;
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use anyhow::Result;
use drover_node_agent::cluster::controllers::Controllers;
use drover_node_agent::cluster::grants::Grants;
use drover_node_agent::keeper::EmbeddedKeeper;
use drover_pki::IdentityKind;
use drover_proto::v1::{HostSpec, LoadReport, Settings};
use tokio::net::TcpSocket;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinHandle;

use self::jobs::Job;
use self::runs::Runs;
use crate::certificates::Certificates;
use crate::controllers::{IP, free_addrs};
use crate::witnesses::{self, Witness};
use crate::{process, specs};

/// The name of the threads that run the agents.
pub const AGENT_THREADS: &str = "hosts";

/// What the tasks of one host share.
struct Host {
    spec: HostSpec,
    controllers: Controllers,
    keeper: EmbeddedKeeper,
    /// `None` before the first registration.
    settings: watch::Sender<Option<Settings>>,
    registered_level: AtomicU32,
    /// The revisions of the desired state in the last heartbeat's answer.
    revisions: watch::Sender<Grants>,
    heartbeat_now: Notify,
    register_again: Notify,
    load: watch::Sender<Option<LoadReport>>,
    reports_load: AtomicBool,
    runs: Mutex<Runs>,
    /// The job queues of all hosts, by name. They stand for the connections between VMMs.
    peers: Arc<HashMap<String, mpsc::UnboundedSender<Job>>>,
}

impl Host {
    fn runs(&self) -> MutexGuard<'_, Runs> {
        self.runs.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The hosts that are alive.
pub struct Hosts {
    live: Vec<(Arc<Host>, JoinHandle<()>)>,
    /// The keeper processes of the first hosts.
    witnesses: Vec<Witness>,
    /// CPU seconds of those that were lost.
    lost_cpu_s: f64,
    /// Holds the witness port of the other hosts, and does not listen.
    closed_port: TcpSocket,
    runtimes: Vec<Runtime>,
}

impl Hosts {
    pub fn start(
        count: usize,
        addrs: &[SocketAddr],
        certificates: &Certificates,
        binaries: &Path,
        folder: &Path,
    ) -> Result<Self> {
        let closed_port = TcpSocket::new_v4()?;
        closed_port.bind(SocketAddr::from((IP, 0)))?;
        let witness_addrs = free_addrs(witnesses::wanted(count))?;
        let runtime = |name| Builder::new_multi_thread().thread_name(name).enable_all().build();
        let runtimes = [runtime(AGENT_THREADS)?, runtime("keepers")?];
        let [handle, keepers] = runtimes.each_ref().map(|runtime| runtime.handle().clone());
        let mut hosts = Self {
            live: Vec::new(),
            witnesses: Vec::new(),
            lost_cpu_s: 0.0,
            closed_port,
            runtimes: runtimes.into(),
        };
        let closed_addr = hosts.closed_port.local_addr()?;
        let _entered = handle.enter();
        let (senders, queues): (Vec<_>, Vec<_>) = (0..count).map(|_| mpsc::unbounded_channel()).unzip();
        let peers: Arc<HashMap<_, _>> = Arc::new((0..count).map(specs::host_name).zip(senders).collect());
        let mut prepared = Vec::new();
        for (number, queue) in queues.into_iter().enumerate() {
            let spec = specs::host(number, witness_addrs.get(number).copied().unwrap_or(closed_addr));
            let credentials = certificates.credentials(IdentityKind::Host, &spec.name)?;
            if let Some(&addr) = witness_addrs.get(number) {
                let home = folder.join(&spec.name);
                hosts
                    .witnesses
                    .push(Witness::start(binaries, &home, addr, &credentials)?);
            }
            let host = Arc::new(Host {
                controllers: Controllers::new(addrs, &credentials)?,
                keeper: EmbeddedKeeper::new(credentials.clone()),
                settings: watch::Sender::new(None),
                registered_level: AtomicU32::new(0),
                revisions: watch::Sender::default(),
                heartbeat_now: Notify::new(),
                register_again: Notify::new(),
                load: watch::Sender::default(),
                reports_load: AtomicBool::new(true),
                runs: Mutex::new(Runs::new(peers[&spec.name].clone())),
                peers: peers.clone(),
                spec,
            });
            prepared.push((host, queue));
        }
        // All start at the same moment, as after a power cut.
        for (host, queue) in prepared {
            let task = tokio::spawn(live(host.clone(), queue, keepers.clone()));
            hosts.live.push((host, task));
        }
        Ok(hosts)
    }

    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.live.iter().map(|(host, _)| host.spec.name.as_str())
    }

    pub fn runs(&self) -> impl Iterator<Item = MutexGuard<'_, Runs>> {
        self.live.iter().map(|(host, _)| host.runs())
    }

    pub fn witness_pids(&self) -> Vec<u32> {
        self.witnesses.iter().map(Witness::pid).collect()
    }

    /// CPU seconds of all keeper processes so far.
    pub fn witnesses_cpu_s(&self) -> f64 {
        self.lost_cpu_s + self.witness_pids().into_iter().map(process::cpu_s).sum::<f64>()
    }

    /// Whether every keeper has terms with this many witnesses.
    pub fn all_have_witnesses(&self, wanted: usize) -> bool {
        self.live.iter().all(|(host, _)| {
            let terms = host.keeper.status().terms;
            terms.is_some_and(|terms| terms.witnesses.len() == wanted)
        })
    }

    pub fn set_load_reports(&self, enabled: bool) {
        for (host, _) in &self.live {
            host.reports_load.store(enabled, Ordering::Relaxed);
        }
    }

    /// Number of hosts without an answer to a heartbeat that was sent after `since_ns`.
    pub fn unanswered_since(&self, since_ns: u64) -> usize {
        self.runs().filter(|runs| runs.sent_ns <= since_ns).count()
    }

    /// The epoch of every VM that is granted.
    pub fn epochs(&self) -> HashMap<String, u64> {
        self.runs()
            .flat_map(|runs| runs.grants.clone())
            .map(|grant| (grant.vm, grant.epoch))
            .collect()
    }

    /// Ends the live hosts at these positions at once. Returns the VMs that were granted to them, with their epochs.
    pub fn lose(&mut self, lost: Range<usize>) -> HashMap<String, u64> {
        let (mut vms, keepers) = (HashMap::new(), self.witnesses.len());
        for witness in self
            .witnesses
            .drain(lost.start.min(keepers)..lost.end.min(keepers))
        {
            self.lost_cpu_s += process::cpu_s(witness.pid());
        }
        for (host, task) in self.live.drain(lost) {
            task.abort();
            vms.extend(
                host.runs()
                    .grants
                    .iter()
                    .map(|grant| (grant.vm.clone(), grant.epoch)),
            );
        }
        vms
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        // Dropping a runtime blocks, which the caller's runtime forbids.
        for runtime in self.runtimes.drain(..) {
            runtime.shutdown_background();
        }
    }
}

/// Owns all tasks of a host, so that they end with it.
async fn live(host: Arc<Host>, mut queue: mpsc::UnboundedReceiver<Job>, keepers: Handle) {
    let mut tasks = tokio::task::JoinSet::new();
    tasks.spawn(loops::register(host.clone()));
    tasks.spawn(loops::heartbeat(host.clone()));
    tasks.spawn_on(loops::keep(host.clone()), &keepers);
    tasks.spawn(loops::report_load(host.clone()));
    tasks.spawn(loops::watch_desired(host.clone()));
    while let Some(job) = queue.recv().await {
        while tasks.try_join_next().is_some() {}
        tasks.spawn(jobs::run(host.clone(), job));
    }
}
