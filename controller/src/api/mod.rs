//! The gRPC services for clients (`Controller`) and agents (`Fleet`).
//!
//! | folder | what |
//! | --- | --- |
//! | `calls` | how a request reaches its handler on the leader |
//! | `auth` | authentication and authorization |
//! | `agents` | the service `Fleet`, for agents |
//! | `cluster` | handlers for the cluster and its hosts |
//! | `guests` | handlers for VMs |
//! | `storage` | handlers for volumes and images |
//! | `backups` | handlers for the backups of VMs |
//! | `ceph` | handlers for Ceph on the hosts, and the leader's calls to Ceph |
//! | `operations` | handlers for long-running operations |
//!
//! Handlers are thin, because `apply` validates requests on every replica. A handler identifies the caller, forwards
//! the request to the leader, and waits if requested.

mod agents;
pub mod auth;
mod backups;
mod calls;
mod ceph;
mod cluster;
mod guests;
mod operations;
mod storage;

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use drover_pki::Credentials;
use drover_proto::v1::controller_server::ControllerServer;
use drover_proto::v1::fleet_server::FleetServer;

use self::agents::pacing::Pacing;
pub(crate) use self::auth::caller::{Caller, Service};
use self::backups::stores::Stores;
use self::calls::channels::Channels;
pub(crate) use self::calls::dry_run::{DryRun, no_dry_run};
use self::calls::overload::Overload;
use self::calls::places::Places;
pub(crate) use self::calls::side_effects::with_side_effects;
use self::cluster::admission::Admission;
pub(crate) use self::cluster::authority::believed;
pub(crate) use self::cluster::problem_task::run as run_problem_task;
pub(crate) use self::guests::connect::connect as connect_port;
pub(crate) use self::storage::downloads::{Downloads, UrlImport};
pub use self::storage::downloads::{MediaConfig, UrlPrefix};
pub(crate) use self::storage::images::import as import_image;
use crate::backup_workers::BackupWorkers;
use crate::bmc::Bmcs;
use crate::consensus::Consensus;
use crate::leader::memory::LeaderMemory;
use crate::notify::NotifySender;

/// Maximum size of a client's request, in bytes. The largest request has 64 KiB of console input.
const CLIENT_BYTES_MAX: usize = 256 << 10;
/// Maximum size of an agent's request, in bytes. The largest request is a registration with all images.
const FLEET_BYTES_MAX: usize = 4 << 20;
/// The longest wait of a long poll.
const WAIT_MAX: Duration = Duration::from_secs(30);

/// The services `Controller` and `Fleet`. Cheap to clone.
#[derive(Clone)]
pub struct Api {
    shared: Arc<Shared>,
}

pub(crate) struct Shared {
    consensus: Consensus,
    cluster: String,
    credentials: Arc<Credentials>,
    memory: Arc<LeaderMemory>,
    bmcs: Arc<dyn Bmcs>,
    stores: Stores,
    notify_sender: NotifySender,
    channels: Channels,
    /// Connections for agents' forwarded calls, which must not queue behind large list responses.
    agent_channels: Channels,
    overload: Overload,
    pacing: Pacing,
    screens: Places,
    exports: Places,
    ids: AtomicU64,
    ids_prefix: String,
    /// The advertised address of `api_listen`, set once the listener is open.
    api_addr: OnceLock<SocketAddr>,
    /// The VM labels in `oidc.roles`.
    sso_labels: OnceLock<Vec<String>>,
    admission: Admission,
    /// Dry runs take turns of their own, so that they neither delay real starts nor count against them.
    dry_run_admission: Admission,
}

impl Api {
    /// Creates the services of the cluster to which `credentials` belong.
    pub fn new(
        consensus: Consensus,
        credentials: Arc<Credentials>,
        memory: Arc<LeaderMemory>,
        bmcs: Arc<dyn Bmcs>,
    ) -> Self {
        let started = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let ids_prefix = format!("{}-{:x}", consensus.me().name, started.as_nanos());
        Self {
            shared: Arc::new(Shared {
                cluster: credentials.identity().cluster.clone(),
                channels: Channels::new(credentials.clone()),
                agent_channels: Channels::new(credentials.clone()),
                credentials,
                consensus,
                memory,
                bmcs,
                stores: Stores::default(),
                notify_sender: NotifySender::from_env(),
                screens: Places::screens(),
                exports: Places::exports(),
                ids: AtomicU64::new(0),
                ids_prefix,
                api_addr: OnceLock::new(),
                sso_labels: OnceLock::new(),
                admission: Admission::default(),
                dry_run_admission: Admission::default(),
                overload: Overload::default(),
                pacing: Pacing::default(),
            }),
        }
    }

    /// Sets the address at which new machines join.
    pub(crate) fn advertise(&self, addr: SocketAddr) {
        self.shared.api_addr.get_or_init(|| addr);
    }

    /// Uses `workers` instead of the program `drover-backup`.
    pub(crate) fn set_backup_workers(&self, workers: Arc<dyn BackupWorkers>) {
        self.shared.stores.set_workers(workers);
    }

    /// Calls the notification targets.
    pub(crate) fn notify_sender(&self) -> &NotifySender {
        &self.shared.notify_sender
    }

    /// The certificate of this controller.
    pub(crate) fn credentials(&self) -> Arc<Credentials> {
        self.shared.credentials.clone()
    }

    /// Generates a unique request ID.
    pub(crate) fn new_request_id(&self) -> String {
        let mut id = String::new();
        self.shared.ensure_id(&mut id);
        id
    }

    /// The service for clients, with a limited request size.
    pub fn controller(&self) -> ControllerServer<Self> {
        ControllerServer::new(self.clone()).max_decoding_message_size(CLIENT_BYTES_MAX)
    }

    /// The service for agents, with a limited request size.
    pub fn fleet(&self) -> FleetServer<Self> {
        FleetServer::new(self.clone()).max_decoding_message_size(FLEET_BYTES_MAX)
    }
}

impl Shared {
    /// Assigns a missing request ID before the request is forwarded, so that a retry is recognized. The ID must be
    /// unpredictable, because the first request that uses an ID claims it.
    fn ensure_id(&self, request_id: &mut String) {
        if request_id.is_empty() {
            let number = self.ids.fetch_add(1, Ordering::Relaxed);
            *request_id = new_id(&self.ids_prefix, number);
        }
    }
}

fn new_id(prefix: &str, number: u64) -> String {
    let random = getrandom::u64().expect("the kernel has random numbers since it booted");
    format!("{prefix}-{number}-{random:016x}")
}

/// The requested maximum length of a list; 0 means no limit.
fn limit_of(limit: u32) -> usize {
    if limit == 0 { usize::MAX } else { limit as usize }
}

/// Whether a search for `wanted` finds `text`. Names, labels and addresses are ASCII.
fn contains_ignoring_case(text: &str, wanted: &str) -> bool {
    let is_wanted = |part: &[u8]| part.eq_ignore_ascii_case(wanted.as_bytes());
    wanted.is_empty() || text.as_bytes().windows(wanted.len()).any(is_wanted)
}

/// The requested wait, capped at `WAIT_MAX`.
fn wait_of(wait_ms: u32) -> Duration {
    Duration::from_millis(wait_ms.into()).min(WAIT_MAX)
}

/// Waits at a pause point without blocking the runtime. Does nothing without the feature `chaos`.
pub(crate) async fn reach(name: &'static str) {
    if cfg!(feature = "chaos") {
        // The task fails only if the runtime is shutting down.
        let _ = tokio::task::spawn_blocking(move || drover_failpoints::pause_point(name)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_id_is_not_predictable_from_its_counter() {
        assert_ne!(new_id("c1", 7), new_id("c1", 7));
    }
}
