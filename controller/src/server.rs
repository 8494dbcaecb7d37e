//! The controller's process: opens the store, joins the cluster, serves, and stops cleanly.
//!
//! ```text
//! start: certificate ─▶ data folder (check its owner) ─▶ store ─▶ consensus ─▶ reconcilers ─▶ listen
//! stop:  hand over the leadership ─▶ reconcilers ─▶ close connections after open calls ─▶ consensus ─▶ store
//! ```

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use drover_pki::{Credentials, Identity, IdentityKind, Incoming};
use drover_storage::{RocksStore, StorageError};
use futures_util::future::BoxFuture;
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tonic::transport::Server;

use crate::backup_workers::BackupWorkers;
use crate::bmc::RedfishBmcs;
use crate::config::Config;
use crate::connection_limits::{CONNECTIONS, DRAIN_TIMEOUT, KEEPALIVE_INTERVAL, KEEPALIVE_TIMEOUT};
use crate::consensus::Consensus;
use crate::data_folder::DataFolder;
use crate::rest::Port;
use crate::services::{Resources, Services};

/// The folder for renewed certificates inside the data folder.
pub(crate) const RENEWED_FOLDER: &str = "identity";
/// How long the store of a previous process may take to close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);
const OPEN_RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum concurrent calls per connection. A controller forwards all its agents' long polls over a single connection.
const STREAMS_PER_CONNECTION_MAX: u32 = 4096;

/// Maximum number of stream resets caused by peer errors before the connection is closed.
const RESETS_MAX: usize = 1024;

/// A running controller.
pub struct Controller {
    services: Services,
    credentials: Arc<Credentials>,
    stop: Option<oneshot::Sender<()>>,
    serving: JoinHandle<Result<(), tonic::transport::Error>>,
    /// The API port, for browsers and programs without a certificate.
    api_port: Option<Port>,
}

impl Controller {
    /// Starts a controller that listens on its configured address. Its witness process, which this does not start, is at
    /// `witness_addrs`.
    ///
    /// # Errors
    /// Anything that prevents the start, with context.
    pub async fn start(config: &Config, witness_addrs: Vec<String>) -> anyhow::Result<Self> {
        let listener = TcpListener::bind(config.listen)
            .await
            .with_context(|| format!("cannot listen on {}", config.listen))?;
        Self::start_boxed(config, listener, witness_addrs).await
    }

    /// Starts a controller on an existing listener.
    ///
    /// # Errors
    /// Like [`Controller::start`].
    pub fn start_on(config: &Config, listener: TcpListener) -> BoxFuture<'_, anyhow::Result<Self>> {
        Self::start_boxed(config, listener, Vec::new())
    }

    fn start_boxed(
        config: &Config,
        listener: TcpListener,
        witness_addrs: Vec<String>,
    ) -> BoxFuture<'_, anyhow::Result<Self>> {
        // An `async fn` is compiled by each crate that awaits it, with all the services that it starts. A boxed one is
        // compiled once, here.
        Box::pin(Self::start_services(config, listener, witness_addrs))
    }

    async fn start_services(
        config: &Config,
        listener: TcpListener,
        witness_addrs: Vec<String>,
    ) -> anyhow::Result<Self> {
        let credentials = Arc::new(credentials(config)?);
        let incoming = Incoming::new(listener, CONNECTIONS).also_at(config.second_ip);
        let incoming = incoming.context("cannot listen on second_ip")?;
        let folder = DataFolder::claim(config)?;
        let raft = config.data_dir.join("raft");
        let store = tokio::task::spawn_blocking(move || open(&raft)).await??;
        let resources = Resources {
            folder,
            store: Arc::new(store),
            credentials: credentials.clone(),
            bmcs: Arc::new(RedfishBmcs::default()),
        };
        let services = Services::start(config, resources, witness_addrs).await?;
        let api_port = match Port::open(config, &services.api, &services.limits, &services.http).await {
            Ok(port) => port,
            Err(error) => {
                services.close().await;
                return Err(error);
            }
        };

        let (stop, stopped) = oneshot::channel();
        let router = Server::builder()
            .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
            .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
            .max_concurrent_streams(STREAMS_PER_CONNECTION_MAX)
            .http2_max_local_error_reset_streams(Some(RESETS_MAX))
            // A forwarding controller passes on the cancellations of all its agents. With the default limit, 20 streams
            // reset before a busy leader accepts them would close the connection and fail every heartbeat on it.
            .http2_max_pending_accept_reset_streams(Some(STREAMS_PER_CONNECTION_MAX as usize))
            .add_routes(services.routes());
        let incoming = incoming.secured(credentials.clone());
        let serving = tokio::spawn(router.serve_with_incoming_shutdown(incoming, async {
            let _ = stopped.await;
        }));
        tracing::info!(name = config.name, id = config.id, listen = %config.listen, "controller started");
        Ok(Self {
            services,
            credentials,
            stop: Some(stop),
            serving,
            api_port,
        })
    }

    /// The replicated log of this controller.
    pub fn consensus(&self) -> &Consensus {
        self.services.consensus()
    }

    pub(crate) fn credentials(&self) -> &Credentials {
        &self.credentials
    }

    /// See [`Services::set_witness_addrs`].
    pub fn set_witness_addrs(&self, addrs: Vec<String>) {
        self.services.set_witness_addrs(addrs);
    }

    /// The address of the API port, if `api_listen` is configured.
    pub fn api_addr(&self) -> Option<SocketAddr> {
        self.api_port.as_ref().map(Port::addr)
    }

    /// See [`Services::set_backup_workers`].
    pub fn set_backup_workers(&self, workers: Arc<dyn BackupWorkers>) {
        self.services.set_backup_workers(workers);
    }

    /// See [`Services::interrupted`].
    ///
    /// # Errors
    /// The fatal error that stopped the controller.
    pub async fn interrupted(&self) -> anyhow::Result<()> {
        self.services.interrupted().await
    }

    /// Hands over the leadership, stops serving and closes the store, which can then be opened again.
    pub async fn stop(mut self) {
        self.services.retire().await;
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
        let name = self.consensus().me().name.clone();
        self.services.close().await;
        tracing::info!(name, "controller stopped");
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
