//! A controller without its ports and its disk: the log, the background tasks and the gRPC services.
//! [`crate::server`] gives it RocksDB and TCP; the simulator substitutes a simulated disk and network.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Request, State};
use axum::http::HeaderValue;
use axum::middleware::{Next, from_fn, from_fn_with_state, map_response_with_state};
use axum::response::Response;
use drover_pki::Credentials;
use drover_proto::request_id::named;
use drover_proto::v1::witness_server::WitnessServer;
use drover_storage::{LogStore, StorageError};
use drover_witness::WitnessService;
use futures_util::future::{BoxFuture, FutureExt, join, join4};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tonic::service::Routes;

use crate::api::{Api, run_problem_task};
use crate::backup_workers::BackupWorkers;
use crate::bmc::Bmcs;
use crate::config::Config;
use crate::consensus::{Consensus, Member, Peer, is_transient, name_formation};
use crate::data_folder::DataFolder;
use crate::leader::memory::LeaderMemory;
use crate::metrics::HttpMetrics;
use crate::problems::ProblemList;
use crate::request_limits::{self, RequestLimits};
use crate::threads::{Threads, on_users_threads};
use crate::{bmc, certificate, metrics, notify, reconcile, request_id};

/// How long a stopping leader waits for a successor to be elected.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(1);
/// The path prefix of user-facing gRPC calls.
const USERS_CALLS: &str = "/drover.v1.Controller/";

/// The local resources that a controller needs.
pub struct Resources {
    /// The controller's data folder.
    pub folder: DataFolder,
    /// The store for the Raft log and snapshot.
    pub store: Arc<dyn LogStore>,
    /// The controller's certificate.
    pub credentials: Arc<Credentials>,
    /// Creates clients for the hosts' BMCs.
    pub bmcs: Arc<dyn Bmcs>,
}

/// The running services of a controller.
pub struct Services {
    consensus: Consensus,
    folder: Arc<Mutex<DataFolder>>,
    memory: Arc<LeaderMemory>,
    tasks: JoinSet<()>,
    cluster_id: String,
    /// The witness service, which needs neither a leader nor a current state.
    witness: WitnessServer<WitnessService>,
    pub(crate) api: Api,
    pub(crate) limits: RequestLimits,
    pub(crate) http: HttpMetrics,
}

impl Services {
    /// Opens the log, joins or forms the cluster, and starts the background tasks. The link reports name `witness_addrs`.
    ///
    /// # Errors
    /// The store or the folder cannot be used.
    pub fn start(
        config: &Config,
        resources: Resources,
        witness_addrs: Vec<String>,
    ) -> BoxFuture<'_, anyhow::Result<Self>> {
        // An `async fn` is compiled by each crate that awaits it, with all the tasks that it starts. A boxed one is
        // compiled once, here.
        Box::pin(Self::start_tasks(config, resources, witness_addrs))
    }

    async fn start_tasks(
        config: &Config,
        resources: Resources,
        witness_addrs: Vec<String>,
    ) -> anyhow::Result<Self> {
        let Resources {
            mut folder,
            store,
            credentials,
            bmcs,
        } = resources;
        folder.note_memory(has_memory(&*store)?)?;
        let member = Member {
            me: Peer {
                id: folder.number(),
                ..config.me()
            },
            installation: folder.installation().to_owned(),
            admitted: folder.is_admitted(),
            only_joins: config.join,
            members: config.peers(),
            cluster_id: config.cluster_id.clone(),
            settings: Some(config.settings()),
            tuning: config.tuning(),
            credentials: credentials.clone(),
            store,
        };
        let consensus = Threads::Raft.run(Consensus::start(member)).await?;

        let witness = WitnessService::server(credentials.clone());
        let memory = Arc::new(LeaderMemory::default());
        let api = Api::new(
            consensus.clone(),
            credentials.clone(),
            memory.clone(),
            bmcs.clone(),
        );
        let sso_roles = config.oidc.iter().flat_map(|oidc| oidc.roles.values().flatten());
        api.set_sso_labels(sso_roles.filter_map(|role| role.vms.clone()));
        let folder = Arc::new(Mutex::new(folder));
        let mut tasks = reconcile::spawn(&consensus, &memory);
        tasks.spawn(note_memory(consensus.clone(), folder.clone()));
        tasks.spawn(consensus.exchange_links(config.second_ip, witness_addrs, &config.data_dir));
        tasks.spawn(certificate::follow_revocations(
            consensus.clone(),
            credentials.clone(),
        ));
        tasks.spawn(certificate::run(consensus.clone(), credentials));
        let backups = run_backups(consensus.clone(), api.clone());
        let ceph = api.clone().run_ceph_task();
        let lists = memory.problems.subscribe();
        let notices = notify::run(consensus.clone(), lists, api.notify_sender().clone());
        let chores = join4(api.clone().remove_unused_downloads(), backups, ceph, notices);
        tasks.spawn_on(chores.map(drop), &Threads::Planning.handle());
        tasks.spawn_on(
            api.clone().remove_images_of_operations(),
            &Threads::Planning.handle(),
        );
        tasks.spawn_on(
            run_problem_task(consensus.clone(), memory.clone()),
            &Threads::Planning.handle(),
        );
        tasks.spawn(bmc::run(consensus.clone(), bmcs, memory.clone()));
        Ok(Self {
            limits: RequestLimits::new(&config.cluster_id, consensus.clone()),
            consensus,
            folder,
            memory,
            tasks,
            witness,
            cluster_id: config.cluster_id.clone(),
            api,
            http: HttpMetrics::default(),
        })
    }

    /// The routes of the `listen` port: the gRPC services and the metrics.
    pub fn routes(&self) -> Routes {
        let limits = from_fn_with_state(self.limits.clone(), request_limits::admit);
        let metrics = metrics::route(&self.cluster_id, &self.consensus, &self.memory, &self.http);
        let for_users = metrics
            .route_service("/drover.v1.Controller/{*method}", self.api.controller())
            .route_layer(limits.clone())
            .route_layer(from_fn_with_state(self.api.clone(), identify_request))
            .route_layer(from_fn(on_users_threads));
        let for_machines = Routes::new(self.consensus.raft_service())
            .add_service(self.api.fleet())
            .add_service(self.witness.clone());
        let routes = for_machines
            .into_axum_router()
            .layer(limits)
            .merge(for_users)
            .layer(map_response_with_state(
                self.consensus.formation().clone(),
                name_formation,
            ));
        Routes::from(routes)
    }

    /// Replaces the program `drover-backup`, through which the leader reaches backup stores. Only the first call has an effect.
    pub fn set_backup_workers(&self, workers: Arc<dyn BackupWorkers>) {
        self.api.set_backup_workers(workers);
    }

    /// Replaces the mail servers and webhooks that get notifications. Only the first call has an effect.
    pub fn set_notify_transport(&self, transport: Arc<dyn notify::Transport>) {
        self.api.notify_sender().replace_transport(transport);
    }

    /// Tells the other controllers the addresses (`ip:port`) of this controller's witness process. Empty: it has none.
    pub fn set_witness_addrs(&self, addrs: Vec<String>) {
        self.consensus.set_witness_addrs(addrs);
    }

    /// The replicated log of this controller.
    pub fn consensus(&self) -> &Consensus {
        &self.consensus
    }

    /// The list of problems; `None` unless this controller leads.
    pub fn problems(&self) -> watch::Receiver<Option<Arc<ProblemList>>> {
        self.memory.problems.subscribe()
    }

    /// Waits until the controller must stop. `Ok` means that the caller should restart it, either after it was admitted
    /// under a new member id or after a transient failure.
    ///
    /// # Errors
    /// The fatal error that stopped the controller.
    pub async fn interrupted(&self) -> anyhow::Result<()> {
        tokio::select! {
            biased;
            failure = self.consensus.failed() => {
                if !is_transient(&failure) {
                    return Err(failure.into());
                }
                tracing::warn!("starting again: {failure}");
                Ok(())
            }
            number = self.consensus.admitted() => {
                self.folder.lock().admit(number)
            }
        }
    }

    /// The first step of a stop: hands over the leadership and ends the background tasks. Open calls can still finish.
    pub async fn retire(&mut self) {
        if let Err(fault) = self.consensus.hand_over(HAND_OVER_TIMEOUT).await {
            tracing::info!("stopping without a hand-over: {fault}");
        }
        self.tasks.shutdown().await;
    }

    /// The last step of a stop: closes the store, which can then be opened again.
    pub async fn close(mut self) {
        self.tasks.shutdown().await;
        self.consensus.shutdown().await;
    }
}

fn has_memory(store: &dyn LogStore) -> Result<bool, StorageError> {
    Ok(store.vote()?.is_some() || store.last()?.is_some() || store.purged()?.is_some())
}

/// Runs the leader's backup tasks. They start only once the cluster has a backup store.
async fn run_backups(consensus: Consensus, api: Api) {
    consensus.first_backup_store().await;
    join(reconcile::run_backups(consensus), api.run_store_tasks()).await;
}

/// Records in the data folder that the log has entries, so that a later loss of the data is detected.
async fn note_memory(consensus: Consensus, folder: Arc<Mutex<DataFolder>>) {
    if !consensus.has_entries().await {
        return;
    }
    let noted = folder.lock().note_memory(true);
    if let Err(error) = noted {
        tracing::error!("{error:#}");
    }
}

/// Middleware that gives a user's call the forwarding controller's request id, or a new id. Heartbeats and
/// Raft calls get no id.
async fn identify_request(State(api): State<Api>, request: Request, next: Next) -> Response {
    if !request.uri().path().starts_with(USERS_CALLS) {
        return next.run(request).await;
    }
    let id = named(request.headers()).map_or_else(|| api.new_request_id(), str::to_owned);
    let mut response = request_id::scope(&id, async {
        tracing::debug!(path = request.uri().path(), "called");
        next.run(request).await
    })
    .await;
    if let Ok(id) = HeaderValue::from_str(&id) {
        response.headers_mut().insert(request_id::HEADER, id);
    }
    response
}
