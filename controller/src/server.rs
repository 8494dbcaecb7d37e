//! The controller's process: opens the store, joins the cluster, serves, and stops cleanly.
//!
//! ```text
//! start: certificate ─▶ data folder (check its owner) ─▶ store ─▶ consensus ─▶ reconcilers ─▶ listen
//! stop:  hand over the leadership ─▶ reconcilers ─▶ close connections after open calls ─▶ consensus ─▶ store
//! ```

use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use axum::middleware::from_fn_with_state;
use drover_pki::{Credentials, Identity, IdentityKind, Incoming};
use drover_proto::ApiError;
use drover_storage::{LogStore, RocksStore, StorageError};
use futures_util::future::BoxFuture;
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::timeout;
use tonic::service::Routes;
use tonic::transport::Server;

use crate::api::Api;
use crate::api::leader_memory::LeaderMemory;
use crate::config::Config;
use crate::connection_limits::{CONNECTIONS, DRAIN_TIMEOUT, KEEPALIVE_INTERVAL, KEEPALIVE_TIMEOUT};
use crate::consensus::{Consensus, Member, Peer};
use crate::data_folder::DataFolder;
use crate::metrics::HttpMetrics;
use crate::request_limits::{self, RequestLimits};
use crate::rest::Port;
use crate::{bmc, certificate, metrics, reconcile, request_id};

/// The folder for renewed certificates inside the data folder.
const RENEWED_FOLDER: &str = "identity";
/// How long a stopping leader waits for the next one.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the store of a previous process may take to close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);
const OPEN_RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// Concurrent calls on one connection: a controller forwards the long polls of all its agents over one.
const STREAMS_PER_CONNECTION_MAX: u32 = 4096;

/// Stream resets due to errors of the peer before a connection is closed.
const RESETS_MAX: usize = 1024;

/// A running controller.
pub struct Controller {
    consensus: Consensus,
    folder: Arc<Mutex<DataFolder>>,
    tasks: JoinSet<()>,
    stop: Option<oneshot::Sender<()>>,
    serving: JoinHandle<Result<(), tonic::transport::Error>>,
    /// For browsers and programs without a certificate.
    api_port: Option<Port>,
}

impl Controller {
    /// Starts a controller that listens on its configured address.
    ///
    /// # Errors
    /// Anything that prevents the start, with context.
    pub async fn start(config: &Config) -> anyhow::Result<Self> {
        let listener = TcpListener::bind(config.listen)
            .await
            .with_context(|| format!("cannot listen on {}", config.listen))?;
        Self::start_on(config, listener).await
    }

    /// Starts a controller on an existing listener.
    ///
    /// # Errors
    /// Like [`Controller::start`].
    pub fn start_on(config: &Config, listener: TcpListener) -> BoxFuture<'_, anyhow::Result<Self>> {
        // An `async fn` is compiled by each crate that awaits it, with all the services that it starts. A boxed one is
        // compiled once, here.
        Box::pin(Self::start_services(config, listener))
    }

    async fn start_services(config: &Config, listener: TcpListener) -> anyhow::Result<Self> {
        let credentials = Arc::new(credentials(config)?);
        let mut folder = DataFolder::claim(config)?;
        let raft = config.data_dir.join("raft");
        let store = tokio::task::spawn_blocking(move || open(&raft)).await??;
        folder.note_memory(has_memory(&store)?)?;
        let consensus = Consensus::start(Member {
            me: Peer {
                id: folder.number(),
                ..config.me()
            },
            installation: folder.installation().to_owned(),
            admitted: folder.is_admitted(),
            only_joins: config.join,
            members: config.peers(),
            cluster_id: config.cluster_id.clone(),
            settings: config.settings(),
            tuning: config.tuning(),
            credentials: credentials.clone(),
            store: Arc::new(store),
        })
        .await?;

        let memory = Arc::new(LeaderMemory::default());
        let api = Api::new(consensus.clone(), credentials.clone(), memory.clone());
        let (limits, http) = (RequestLimits::new(&config.cluster_id), HttpMetrics::default());
        let api_port = match Port::open(config, &api, &limits, &http).await {
            Ok(port) => port,
            Err(error) => {
                consensus.shutdown().await;
                return Err(error);
            }
        };
        let folder = Arc::new(Mutex::new(folder));
        let mut tasks = reconcile::spawn(&consensus, &memory);
        tasks.spawn(note_memory(consensus.clone(), folder.clone()));
        tasks.spawn(certificate::run(consensus.clone(), credentials.clone()));
        tasks.spawn(bmc::switch_off_lost_hosts(consensus.clone()));

        let (stop, stopped) = oneshot::channel();
        let services = Routes::new(consensus.raft_service())
            .add_service(api.controller())
            .add_service(api.fleet());
        let metrics = metrics::route(&config.cluster_id, &consensus, &memory, &http);
        let admit = from_fn_with_state(limits, request_limits::admit);
        let routes = services.into_axum_router().merge(metrics);
        let routes = routes
            .layer(admit)
            .layer(from_fn_with_state(api.clone(), request_id::identify));
        let router = Server::builder()
            .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
            .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
            .max_concurrent_streams(STREAMS_PER_CONNECTION_MAX)
            .http2_max_local_error_reset_streams(Some(RESETS_MAX))
            .add_routes(Routes::from(routes));
        let incoming = Incoming::new(listener, CONNECTIONS).secured(credentials);
        let serving = tokio::spawn(router.serve_with_incoming_shutdown(incoming, async {
            let _ = stopped.await;
        }));
        tracing::info!(name = config.name, id = config.id, listen = %config.listen, "controller started");
        Ok(Self {
            consensus,
            folder,
            tasks,
            stop: Some(stop),
            serving,
            api_port,
        })
    }

    /// The replicated log of this controller.
    pub fn consensus(&self) -> &Consensus {
        &self.consensus
    }

    /// Where browsers and programs without a certificate reach it, if the configuration has `api_listen`.
    pub fn api_addr(&self) -> Option<SocketAddr> {
        self.api_port.as_ref().map(Port::addr)
    }

    /// Returns when the controller must stop.
    pub async fn failed(&self) -> ApiError {
        self.consensus.failed().await
    }

    /// Returns when the cluster has admitted this controller with its new data folder: stop it and start it again as
    /// the new member.
    ///
    /// # Errors
    /// The folder cannot be written.
    pub async fn admitted(&self) -> anyhow::Result<()> {
        let number = self.consensus.admitted().await;
        self.folder
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .admit(number)
    }

    /// Hands over the leadership, stops serving and closes the store, which can then be opened again.
    pub async fn stop(mut self) {
        if let Err(fault) = self.consensus.hand_over(HAND_OVER_TIMEOUT).await {
            tracing::info!("stopping without a hand-over: {fault}");
        }
        self.tasks.shutdown().await;
        if let Some(stop) = self.stop.take() {
            let _ = stop.send(());
        }
        if let Some(port) = self.api_port.take() {
            port.close().await;
        }
        match timeout(DRAIN_TIMEOUT, &mut self.serving).await {
            Ok(Ok(Ok(()))) => {}
            Ok(Ok(Err(error))) => tracing::warn!("serving ended with: {error}"),
            Ok(Err(error)) => tracing::error!("serving ended with: {error}"),
            Err(_) => {
                self.serving.abort();
                let _ = (&mut self.serving).await;
            }
        }
        self.consensus.shutdown().await;
        tracing::info!(name = self.consensus.me().name, "controller stopped");
    }
}

fn credentials(config: &Config) -> anyhow::Result<Credentials> {
    let renewed = config.data_dir.join(RENEWED_FOLDER);
    let credentials = Credentials::load_newest(&config.tls, &renewed, &config.cluster_id)?;
    let Identity { kind, name, .. } = credentials.identity();
    if *kind != IdentityKind::Controller || *name != config.name {
        bail!(
            "tls.cert belongs to {}, expected a certificate of controller {}",
            credentials.identity(),
            config.name
        );
    }
    Ok(credentials)
}

/// Opens the store; a previous instance may still be closing it.
fn open(folder: &Path) -> Result<RocksStore, StorageError> {
    let until = Instant::now() + CLOSE_TIMEOUT;
    loop {
        match RocksStore::open(folder) {
            Err(StorageError::InUse { .. }) if Instant::now() < until => sleep(OPEN_RETRY_INTERVAL),
            opened => return opened,
        }
    }
}

fn has_memory(store: &RocksStore) -> Result<bool, StorageError> {
    Ok(store.vote()?.is_some() || store.last()?.is_some() || store.purged()?.is_some())
}

/// Records the first log entry, so that a later loss of the data is detected.
async fn note_memory(consensus: Consensus, folder: Arc<Mutex<DataFolder>>) {
    if !consensus.has_entries().await {
        return;
    }
    let noted = folder
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .note_memory(true);
    if let Err(error) = noted {
        tracing::error!("{error:#}");
    }
}
