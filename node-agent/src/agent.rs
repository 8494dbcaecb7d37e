//! Starts the agent: checks its configuration, adopts running VMMs and starts the tasks.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use drover_pki::{Credentials, IdentityKind, Incoming, PING_TIMEOUT, PkiError, Room};
use drover_proto::request_id;
use drover_proto::v1::HostSpec;
use drover_proto::v1::agent_server::AgentServer;
use drover_proto::v1::transfers_server::TransfersServer;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tonic::codegen::http::Request;
use tonic::service::Routes;
use tonic::transport::Server;
use tracing::{Span, error};

use crate::cluster::controllers::ConnectError;
use crate::cluster::service::Console;
use crate::cluster::transfers::Offers;
use crate::cluster::{certificate, connections, health, load, loops, runs};
use crate::config::Config;
use crate::context::Context;
use crate::host::hardware::KvmQuery;
use crate::host::machine::{Hardware, Machine, MachineError};
use crate::host::owner::{self, Owner, OwnerError};
use crate::host::store::{Store, StoreError};
use crate::keeper::linux::LinuxKeepers;
use crate::keeper::{Keepers, supervision};
use crate::storage::{configure_ceph, pools};
use crate::supervisor::Supervisor;
use crate::updates;
use crate::vmm::id::VmmId;

/// Capacity of the supervisor's event queue; senders wait while it is full.
const EVENTS_MAX: usize = 256;
/// How long the agent waits for its registration before it configures networks from the stored desired state.
const CONTROLLERS_WAIT: Duration = Duration::from_secs(3);
/// How often a silent controller is pinged, so that a connection to a guest ends if its controller is lost.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// Connection limits. Controllers use one connection for each stream to a guest's port.
const CONNECTIONS: Room = Room {
    all: 8192,
    neighbours: 4096,
};
/// Maximum concurrent calls from one controller, which forwards the calls of all its users.
const STREAMS_MAX: u32 = 1024;
/// Maximum number of streams reset because of a peer's errors before its connection is closed.
const RESETS_MAX: usize = 1024;
/// How long the agent waits for its data folder and its port.
const IN_USE_TIMEOUT: Duration = Duration::from_secs(10);
/// Retry interval while the data folder or the port is in use.
const IN_USE_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// Why the agent could not start.
#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    /// The host's certificate or key cannot be used.
    #[error(transparent)]
    Pki(#[from] PkiError),
    /// The certificate belongs to another identity.
    #[error("tls.cert: belongs to {found}, expected a certificate of host {name:?}")]
    Identity {
        /// The certificate's identity.
        found: String,
        /// This host's name.
        name: String,
    },
    /// The data folder belongs to another host.
    #[error("data_dir: {0}")]
    Owner(OwnerError),
    /// The data folder cannot be used.
    #[error("data_dir: {0}")]
    Store(StoreError),
    /// The address is in use or does not belong to this machine.
    #[error("listen: {addr}")]
    Listen {
        /// The listen address.
        addr: SocketAddr,
        /// The error.
        #[source]
        source: io::Error,
    },
    /// The VMM program does not exist.
    #[error("vmm: {0}: program not found")]
    Vmm(std::path::PathBuf),
    /// The host's CPU or memory could not be determined.
    #[error("cannot determine the host's capacity")]
    Measure(#[source] io::Error),
    /// KVM is not available.
    #[error(
        "/dev/kvm cannot be used: load the module kvm_intel or kvm_amd, and run the agent as a user with access to it"
    )]
    Kvm(#[source] kvm_ioctls::Error),
    /// The user for VMMs and converters could not be looked up; they must not run as root instead.
    #[error("vmm_user: {0}")]
    User(String),
    /// The connections to the controllers cannot be prepared.
    #[error(transparent)]
    Controllers(#[from] ConnectError),
}

// Implemented by hand, because `#[from]` would mark these two errors as sources, and the log would print their text twice.
impl From<OwnerError> for AgentError {
    fn from(error: OwnerError) -> Self {
        Self::Owner(error)
    }
}

impl From<StoreError> for AgentError {
    fn from(error: StoreError) -> Self {
        Self::Store(error)
    }
}

impl From<MachineError> for AgentError {
    fn from(error: MachineError) -> Self {
        match error {
            MachineError::Measure(error) => Self::Measure(error),
            MachineError::Kvm(error) => Self::Kvm(error),
            MachineError::User(problem) => Self::User(problem),
        }
    }
}

/// A data folder that belongs to this host and that no other agent uses.
pub struct DataFolder {
    installation: String,
    store: Store,
    /// The VMMs whose exit may not have been reported yet.
    found: Vec<VmmId>,
}

impl DataFolder {
    /// Opens the configured folder, and creates it if it is missing.
    pub fn open(config: &Config) -> Result<Self, AgentError> {
        std::fs::create_dir_all(&config.data_dir).map_err(|source| OwnerError::Io {
            path: config.data_dir.clone(),
            source,
        })?;
        let owner = Owner {
            cluster_id: config.cluster_id.clone(),
            host: config.name.clone(),
        };
        // Check the owner before the folder's content is used.
        let installation = owner::claim(&config.data_dir, &owner)?;
        let (store, found) = Store::open(&config.data_dir)?;
        Ok(Self {
            installation,
            store,
            found,
        })
    }
}

/// A running agent. Dropping it ends the agent and leaves its VMMs and its keeper running.
pub struct Agent {
    addr: SocketAddr,
    tasks: JoinSet<()>,
}

impl Agent {
    /// Checks the configuration, adopts running VMMs and starts the tasks. The agent has no keeper.
    pub async fn start(config: Config, kvm_caps: KvmQuery) -> Result<Self, AgentError> {
        Self::start_on_linux(config, kvm_caps, None).await
    }

    /// As [`Agent::start`], with a keeper. The keeper runs the calling program, of this `version`, which must pass
    /// the value of `--keeper` to [`crate::keeper::program::run`].
    pub async fn start_with_keeper(
        config: Config,
        kvm_caps: KvmQuery,
        version: &str,
    ) -> Result<Self, AgentError> {
        let keepers: Arc<dyn Keepers> = Arc::new(LinuxKeepers::new(&config, version));
        Self::start_on_linux(config, kvm_caps, Some(keepers)).await
    }

    /// Repeats `start` for up to 10 s while an earlier agent holds the data folder or the port.
    ///
    /// A child process has copies of all descriptors between fork and exec. If the agent is killed then, the child still
    /// holds the folder's lock and the port. On a busy host, it can still hold them when the next agent starts.
    pub async fn when_free<F>(start: impl Fn() -> F) -> Result<Self, AgentError>
    where
        F: Future<Output = Result<Self, AgentError>>,
    {
        let deadline = Instant::now() + IN_USE_TIMEOUT;
        let mut logged = String::new();
        loop {
            let problem = match start().await {
                Err(error) if is_worth_waiting(&error, !logged.is_empty()) && Instant::now() < deadline => {
                    format!("{:#}", anyhow::Error::new(error))
                }
                outcome => return outcome,
            };
            if problem != logged {
                tracing::warn!("{problem}; retrying");
                logged = problem;
            }
            sleep(IN_USE_RETRY_INTERVAL).await;
        }
    }

    async fn start_on_linux(
        mut config: Config,
        kvm_caps: KvmQuery,
        keepers: Option<Arc<dyn Keepers>>,
    ) -> Result<Self, AgentError> {
        let credentials = Arc::new(certificate::load(&config)?);
        let identity = credentials.identity();
        if identity.kind != IdentityKind::Host || identity.name != config.name {
            return Err(AgentError::Identity {
                found: identity.to_string(),
                name: config.name,
            });
        }
        if !config.vmm.is_file() {
            return Err(AgentError::Vmm(config.vmm));
        }
        let data = DataFolder::open(&config)?;
        let unusable = |source| AgentError::Listen {
            addr: config.listen,
            source,
        };
        let listener = TcpListener::bind(config.listen).await.map_err(unusable)?;
        let addr = listener.local_addr().map_err(unusable)?;
        config.listen = addr;
        let incoming = Incoming::new(listener, CONNECTIONS).also_at(config.second_ip);
        let incoming = incoming.map_err(|source| AgentError::Listen {
            addr: SocketAddr::new(config.second_ip.unwrap_or(addr.ip()), addr.port()),
            source,
        })?;
        check_pools(&config);
        let mut machine = Machine::linux(&config, kvm_caps).await?;
        machine.keepers = keepers;
        let (mut agent, service) = Self::start_on(machine, config, credentials.clone(), data)?;
        let server = Server::builder()
            .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
            .http2_keepalive_timeout(Some(PING_TIMEOUT))
            .max_concurrent_streams(STREAMS_MAX)
            .http2_max_local_error_reset_streams(Some(RESETS_MAX))
            .trace_fn(request_span)
            .add_routes(service)
            .serve_with_incoming(incoming.secured(credentials));
        agent.tasks.spawn(async move {
            if let Err(error) = server.await {
                tracing::error!("the Agent service ended: {error}");
            }
        });
        tracing::info!(%addr, "agent listening");
        Ok(agent)
    }

    /// Adopts the machine's running VMMs and starts the tasks. Also returns the Agent service, which the caller must serve at
    /// `config.listen`.
    pub fn start_on(
        machine: Machine,
        config: Config,
        credentials: Arc<Credentials>,
        data: DataFolder,
    ) -> Result<(Self, Routes), AgentError> {
        let (addr, spec) = (
            config.listen,
            HostSpec {
                hardware_id: machine.inspector.hardware_id(),
                ..host_spec(&config, &machine.hardware, &data.installation)
            },
        );
        // Load the stored state, or the first network update would remove gateways and bridges and undo NIC and policy changes.
        let before = runs::load_desired(&config.data_dir);
        machine.networks.restore(&before);
        configure_ceph(&*machine.storage, &before, &config.data_dir);
        let stored_vms = before.vms.clone();
        let meter = machine.meter.clone();
        let context = Arc::new(Context::new(
            config,
            credentials,
            data.store,
            data.installation,
            before,
            machine,
        )?);
        let (events, inbox) = mpsc::channel(EVENTS_MAX);
        let service = Routes::new(AgentServer::new(Console::new(context.clone())))
            .add_service(TransfersServer::new(Offers(context.clone())));
        let supervisor = Supervisor::new(context.clone(), data.found, events.clone(), inbox);
        // Apply the stored desired state to the conntrack hand-overs: a migration may have been committed while no agent ran.
        connections::set_desired(&context, &stored_vms);
        let mut tasks = JoinSet::new();
        if context.networks.tracks_connections() {
            tasks.spawn(connections::run(context.clone()));
        }
        tasks.spawn(supervision::supervise(context.clone()));
        tasks.spawn(health::watch(context.clone()));
        tasks.spawn(loops::heartbeat(context.clone()));
        tasks.spawn(certificate::keep_current(context.clone()));
        tasks.spawn(loops::register(context.clone(), spec));
        tasks.spawn(loops::watch_desired(context.clone(), events));
        tasks.spawn(supervisor.run());
        tasks.spawn(updates::task::run(context.clone()));
        if let Some(meter) = meter {
            tasks.spawn(load::report(context.clone(), meter));
        }
        // Start the network task after the supervisor has adopted the running VMMs, so that their devices are kept.
        tasks.spawn(async move {
            context.networks.update_support(false).await;
            // Wait for the registration: until then another agent may use this host's name, and thus the same device names.
            // See `api/agents/identity` in the controller.
            let mut settings = context.settings.subscribe();
            let registered = async { drop(settings.wait_for(Option::is_some).await) };
            tokio::select! {
                () = registered => {}
                // Stop waiting if adopted VMMs prove that this agent owns the devices: their guests need rules, DHCP and DNS.
                () = sleep(CONTROLLERS_WAIT), if context.networks.has_nics() => {}
            }
            context.networks.run().await;
        });
        Ok((Self { addr, tasks }, service))
    }

    /// Where the Agent service listens.
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// Resolves with a message when a task has ended unexpectedly; the agent must end then.
    pub async fn broken(&mut self) -> String {
        match self.tasks.join_next().await {
            Some(Err(error)) => format!("a task of the agent failed: {error}"),
            _ => "a task of the agent ended".to_owned(),
        }
    }
}

/// Whether to retry. A busy port with a free data folder belongs to another program, which is reported at once.
fn is_worth_waiting(error: &AgentError, was_folder_in_use: bool) -> bool {
    match error {
        AgentError::Store(StoreError::InUse(_)) => true,
        AgentError::Listen { source, .. } => was_folder_in_use && source.kind() == io::ErrorKind::AddrInUse,
        _ => false,
    }
}

/// Logs which pools cannot be written to. Uses a thread, so that hanging storage does not delay the leases.
fn check_pools(config: &Config) {
    let pools = config.pools.clone();
    let check = move || {
        for (name, folder) in &pools {
            if let Err(why) = pools::check(folder) {
                error!(pool = name, folder = %folder.display(), "cannot write to this pool: {why}");
            }
        }
    };
    let thread = std::thread::Builder::new().name("pools".to_owned());
    if let Err(error) = thread.spawn(check) {
        error!(%error, "cannot check the pools");
    }
}

/// The static part of the `HostSpec`; the other fields are filled in before each registration.
fn host_spec(config: &Config, hardware: &Hardware, installation: &str) -> HostSpec {
    let mut advertise = config.advertise;
    if advertise.port() == 0 {
        advertise.set_port(config.listen.port());
    }
    HostSpec {
        name: config.name.clone(),
        agent_addr: advertise.to_string(),
        second_ip: config.second_ip.map(|ip| ip.to_string()).unwrap_or_default(),
        migration_ip: config.migration_ip.to_string(),
        capacity: Some(hardware.capacity),
        cpu_features: hardware.cpu_features.clone(),
        kvm_caps: hardware.kvm_caps.clone(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        boot_id: hardware.boot_id.clone(),
        vlans: true,
        supports_cloud_init: true,
        supports_unplugged_nics: true,
        supports_content_ids: true,
        supports_disk_boot: true,
        supports_firmware: true,
        supports_network_boot: true,
        supports_network_options: true,
        supports_forward_filters: true,
        supports_guest_options: true,
        supports_volume_moves: true,
        supports_transfers: true,
        local_pool: config.local_pool_name().unwrap_or_default(),
        more_local_pools: config.more_local_pool_names(),
        configured_pools: config.pools.keys().cloned().collect(),
        restores_across_pools: true,
        moves_detaching_disks: true,
        supports_disk_snapshots: true,
        snapshots: true,
        installation: installation.to_owned(),
        ..HostSpec::default()
    }
}

/// Logs a controller's call under the id of the user's request that has caused it.
fn request_span(call: &Request<()>) -> Span {
    let Some(id) = request_id::named(call.headers()) else {
        return Span::none();
    };
    let span = tracing::info_span!("request", id);
    tracing::debug!(parent: &span, path = call.uri().path(), "called");
    span
}
