//! The keeper's process, `drover-agent --keeper ORDER`. It uses these files in the agent's data folder:
//!
//! ```text
//!   keeper/lock     locked for as long as it runs
//!   keeper/socket   the service Keeper
//!   keeper/port     the port that the kernel has chosen for the service Witness, for the next keeper
//! ```
//!
//! Once it serves, only other threads touch a disk, so a hung data folder or log does not stop the extensions.

use std::fs;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use drover_pki::{Credentials, Incoming, PING_TIMEOUT, Room, TlsFiles};
use serde::{Deserialize, Serialize};
use tokio::net::{TcpListener, UnixListener, UnixStream};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::transport::Server;

use super::service::{Keeper, KeeperSetup};
use crate::cluster::certificate::RENEWED_FOLDER;
use crate::cluster::revocations;
use crate::host::process::{short_socket_path, try_lock};
use crate::host::store::replace_private;
use crate::vmm::processes::linux::link_to;

/// The keeper's folder, in the data folder.
pub(super) const FOLDER: &str = "keeper";
pub(super) const SOCKET: &str = "socket";
const LOCK: &str = "lock";
const PORT: &str = "port";
/// How often the keeper checks that its files still exist.
const FILE_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Attempts to bind a port, and the pause between them. A killed keeper may release its lock before its port.
const BIND_ATTEMPTS: u32 = 5;
const BIND_RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// Connection limits of each link. Every host and controller has one connection.
const CONNECTIONS: Room = Room {
    all: 4096,
    neighbours: 2048,
};
/// Concurrent calls on one connection.
const STREAMS_MAX: u32 = 256;
/// How often a silent peer is pinged, so that the connections of lost machines end.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);

/// The value of `--keeper`.
#[derive(Serialize, Deserialize)]
pub(super) struct Order {
    pub(super) build: String,
    pub(super) cluster_id: String,
    pub(super) data_dir: PathBuf,
    pub(super) tls: TlsFiles,
    pub(super) listen_ips: Vec<IpAddr>,
    pub(super) advertised_ips: Vec<IpAddr>,
    /// The port of the service `Witness`; 0: the kernel chooses.
    pub(super) port: u16,
    /// Whether the kernel chooses another port if that one is taken.
    pub(super) may_change_port: bool,
}

/// The main function of the keeper's process. Returns on SIGTERM, and when its lock or socket is deleted.
pub fn run(order: &str) -> anyhow::Result<()> {
    let order: Order = serde_json::from_str(order)?;
    nix::sys::prctl::set_name(c"drover-keeper")?;
    let folder = order.data_dir.join(FOLDER);
    let lock = try_lock(&folder).with_context(|| folder.display().to_string())?;
    // Held until the process has exited, so that no other keeper starts while this one can still send.
    std::mem::forget(lock.context("another keeper is running")?);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let outcome = runtime.block_on(serve(order, folder));
    runtime.shutdown_background();
    outcome
}

async fn serve(order: Order, folder: PathBuf) -> anyhow::Result<()> {
    let mut stop = signal(SignalKind::terminate())?;
    let lock_inode = fs::metadata(folder.join(LOCK))?.ino();
    let renewed = order.data_dir.join(RENEWED_FOLDER);
    let credentials = Arc::new(Credentials::load_newest(&order.tls, &renewed, &order.cluster_id)?);
    revocations::load(&order.data_dir, &credentials);
    let (port, listeners) = listen(&order, &folder).await?;
    let socket = bind_socket(&folder).with_context(|| folder.join(SOCKET).display().to_string())?;
    let addrs = order
        .advertised_ips
        .iter()
        .map(|ip| SocketAddr::new(*ip, port).to_string());
    let witness_addrs: Vec<String> = addrs.collect();
    let (mut keeper, control, witness) = Keeper::start(KeeperSetup {
        credentials: credentials.clone(),
        instance: getrandom::u64().map_err(|error| io::Error::other(error.to_string()))?,
        build: order.build,
        witness_addrs,
        link_to_vmm: Arc::new(|folder: &Path| link_to(folder, None)),
    });
    let mut servers = JoinSet::new();
    for listener in listeners {
        let server = Server::builder()
            .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
            .http2_keepalive_timeout(Some(PING_TIMEOUT))
            .max_concurrent_streams(STREAMS_MAX)
            .add_routes(witness.clone())
            .serve_with_incoming(Incoming::new(listener, CONNECTIONS).secured(credentials.clone()));
        servers.spawn(server);
    }
    let callers = UnixListenerStream::new(socket).filter(is_allowed);
    servers.spawn(Server::builder().add_routes(control).serve_with_incoming(callers));
    let deleted = watch_files(folder, lock_inode)?;
    tracing::info!(port, "keeper listening");
    tokio::select! {
        _ = stop.recv() => tracing::info!("the keeper is shutting down"),
        _ = deleted => tracing::info!("the keeper's files were deleted; shutting down"),
        why = keeper.broken() => bail!(why),
        ended = servers.join_next() => bail!("a service of the keeper ended: {ended:?}"),
    }
    Ok(())
}

/// Only root and the agent's user may call the service `Keeper`.
fn is_allowed(accepted: &io::Result<UnixStream>) -> bool {
    let peer = accepted.as_ref().ok().and_then(|stream| stream.peer_cred().ok());
    peer.is_some_and(|peer| peer.uid() == 0 || peer.uid() == nix::unistd::geteuid().as_raw())
}

fn bind_socket(folder: &Path) -> io::Result<UnixListener> {
    let (path, _folder) = short_socket_path(folder, SOCKET)?;
    // If a stale socket cannot be removed, binding fails.
    let _ = fs::remove_file(&path);
    UnixListener::bind(path)
}

/// Binds the ordered port, or else the previous keeper's, or else any.
async fn listen(order: &Order, folder: &Path) -> anyhow::Result<(u16, Vec<TcpListener>)> {
    let stored = fs::read_to_string(folder.join(PORT)).unwrap_or_default();
    let stored: Option<u16> = stored.parse().ok();
    let known = [Some(order.port), stored.filter(|_| order.may_change_port)];
    let known: Vec<u16> = known.into_iter().flatten().filter(|port| *port != 0).collect();
    for port in known {
        let mut outcome = bind_all(&order.listen_ips, port).await;
        for _ in 1..BIND_ATTEMPTS {
            if outcome.is_err() {
                sleep(BIND_RETRY_INTERVAL).await;
                outcome = bind_all(&order.listen_ips, port).await;
            }
        }
        match outcome {
            Err(error) if order.may_change_port => tracing::warn!(port, "cannot use this port: {error}"),
            outcome => return outcome.with_context(|| format!("witness_port: cannot listen on port {port}")),
        }
    }
    let (port, listeners) = bind_all(&order.listen_ips, 0)
        .await
        .context("cannot listen on any port")?;
    if let Err(error) = replace_private(&folder.join(PORT), port.to_string().as_bytes()) {
        tracing::warn!(port, "cannot store the port: {error}");
    }
    Ok((port, listeners))
}

/// Binds the same port on each address. Only the first address must exist: a lost second link must not stop the keeper.
async fn bind_all(ips: &[IpAddr], mut port: u16) -> io::Result<(u16, Vec<TcpListener>)> {
    let mut listeners = Vec::new();
    for ip in ips {
        match TcpListener::bind((*ip, port)).await {
            Ok(listener) => {
                port = listener.local_addr()?.port();
                listeners.push(listener);
            }
            Err(error) if error.kind() == ErrorKind::AddrNotAvailable && !listeners.is_empty() => {
                tracing::warn!(%ip, "cannot listen on this address: {error}");
            }
            Err(error) => return Err(error),
        }
    }
    Ok((port, listeners))
}

/// Resolves when the lock or the socket is deleted: another keeper could start then, or no agent could find this one.
fn watch_files(folder: PathBuf, lock_inode: u64) -> io::Result<oneshot::Receiver<()>> {
    let (deleted, receiver) = oneshot::channel();
    let is_gone = move |name: &str| match fs::metadata(folder.join(name)) {
        Ok(file) => name == LOCK && file.ino() != lock_inode,
        Err(error) => error.kind() == ErrorKind::NotFound,
    };
    std::thread::Builder::new()
        .name("files".to_owned())
        .spawn(move || {
            while !is_gone(LOCK) && !is_gone(SOCKET) {
                std::thread::sleep(FILE_CHECK_INTERVAL);
            }
            let _ = deleted.send(());
        })?;
    Ok(receiver)
}
