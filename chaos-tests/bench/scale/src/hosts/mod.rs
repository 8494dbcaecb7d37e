//! The simulated hosts. Each has its own certificate and connections, and calls through the agent's client.
//!
//! [`loops`] feeds grants and desired states into [`runs`], which stands for the VMMs and asks for [`jobs`]. The hosts have
//! their own runtime, so that the users' load does not delay heartbeats.

mod jobs;
mod loops;
mod runs;

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::Result;
use drover_node_agent::controllers::Controllers;
use drover_node_agent::grants::Grants;
use drover_pki::IdentityKind;
use drover_proto::v1::{HostSpec, LoadReport, Settings};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinHandle;

use self::jobs::Job;
use self::runs::Runs;
use crate::certificates::Certificates;
use crate::specs;

/// What the tasks of one host share.
struct Host {
    spec: HostSpec,
    controllers: Controllers,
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
    runtime: Option<Runtime>,
}

impl Hosts {
    pub fn start(count: usize, addrs: &[SocketAddr], certificates: &Certificates) -> Result<Self> {
        let runtime = Builder::new_multi_thread()
            .thread_name("hosts")
            .enable_all()
            .build()?;
        let handle = runtime.handle().clone();
        let mut hosts = Self {
            live: Vec::new(),
            runtime: Some(runtime),
        };
        let _entered = handle.enter();
        let (senders, queues): (Vec<_>, Vec<_>) = (0..count).map(|_| mpsc::unbounded_channel()).unzip();
        let peers: Arc<HashMap<_, _>> = Arc::new((0..count).map(specs::host_name).zip(senders).collect());
        for (number, queue) in queues.into_iter().enumerate() {
            let spec = specs::host(number);
            let credentials = certificates.credentials(IdentityKind::Host, &spec.name)?;
            let host = Arc::new(Host {
                controllers: Controllers::new(addrs, &credentials)?,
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
            // Spreads the heartbeats over their period.
            let delay = Duration::from_secs_f64(number as f64 / count as f64);
            hosts
                .live
                .push((host.clone(), tokio::spawn(live(host, queue, delay))));
        }
        Ok(hosts)
    }

    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.live.iter().map(|(host, _)| host.spec.name.as_str())
    }

    pub fn runs(&self) -> impl Iterator<Item = MutexGuard<'_, Runs>> {
        self.live.iter().map(|(host, _)| host.runs())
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

    /// Ends `count` hosts at once. Returns the VMs that were granted to them, with their epochs.
    pub fn lose(&mut self, count: usize) -> HashMap<String, u64> {
        let mut vms = HashMap::new();
        for (host, task) in self.live.drain(..count) {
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
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// Owns all tasks of a host, so that they end with it.
async fn live(host: Arc<Host>, mut queue: mpsc::UnboundedReceiver<Job>, delay: Duration) {
    tokio::time::sleep(delay).await;
    let mut tasks = tokio::task::JoinSet::new();
    tasks.spawn(loops::register(host.clone()));
    tasks.spawn(loops::heartbeat(host.clone()));
    tasks.spawn(loops::report_load(host.clone()));
    tasks.spawn(loops::watch_desired(host.clone()));
    while let Some(job) = queue.recv().await {
        while tasks.try_join_next().is_some() {}
        tasks.spawn(jobs::run(host.clone(), job));
    }
}
