//! The keeper's process, `drover-agent --keeper ORDER`. It uses these files in the agent's data folder:
//!
//! ```text
//!   keeper/lock     locked for as long as it runs
//!   keeper/socket   the service Keeper
//!   keeper/port     the port that the kernel has chosen for the service Witness, for the next keeper
//! ```
//!
//! After startup, only background threads do disk I/O, so a hung data folder or log does not stop lease extensions.

use std::fs;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use drover_pki::{Credentials, TlsFiles};
use drover_proto::data_folder::{KEEPER, KEEPER_SOCKET, short_socket_path};
use serde::{Deserialize, Serialize};
use tokio::net::{UnixListener, UnixStream};
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::{JoinSet, spawn_blocking};
use tokio_stream::StreamExt;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::transport::Server;

use super::port::WitnessPort;
use super::service::{Keeper, KeeperSetup};
use crate::cluster::certificate::RENEWED_FOLDER;
use crate::cluster::revocations;
use crate::host::file_watch::{FileWatch, RECHECK_INTERVAL};
use crate::host::process::try_lock;
use crate::vmm::processes::linux::link_to;

const LOCK: &str = "lock";
const PORT: &str = "port";

/// The keeper's startup settings, passed as JSON in the `--keeper` argument.
#[derive(Serialize, Deserialize)]
pub(super) struct Order {
    pub(super) build: String,
    pub(super) cluster_id: String,
    pub(super) data_dir: PathBuf,
    pub(super) tls: TlsFiles,
    pub(super) advertised_ip: IpAddr,
    pub(super) witness: WitnessPort,
}

/// The value of `--keeper` for a keeper without an agent, which only serves `Witness` at `addr`. For benchmarks.
///
/// Fails if a path is not UTF-8.
pub fn witness_order(
    cluster_id: &str,
    data_dir: &Path,
    tls: TlsFiles,
    addr: SocketAddr,
) -> serde_json::Result<String> {
    serde_json::to_string(&Order {
        build: String::new(),
        cluster_id: cluster_id.to_owned(),
        data_dir: data_dir.to_owned(),
        tls,
        advertised_ip: addr.ip(),
        witness: WitnessPort {
            ip: addr.ip(),
            second_ip: None,
            port: addr.port(),
            may_change: false,
        },
    })
}

/// The main function of the keeper's process. Returns on SIGTERM, and when its lock or socket is deleted.
pub fn run(order: &str) -> anyhow::Result<()> {
    let order: Order = serde_json::from_str(order)?;
    nix::sys::prctl::set_name(c"drover-keeper")?;
    let folder = order.data_dir.join(KEEPER);
    let lock = try_lock(&folder).with_context(|| folder.display().to_string())?;
    // Hold the lock until the process exits, so that no second keeper starts while this process can still send grants.
    std::mem::forget(lock.context("another keeper is running")?);
    let runtime = runtime(RECHECK_INTERVAL)?;
    let outcome = runtime.block_on(serve(order, folder));
    runtime.shutdown_background();
    outcome
}

/// Builds a runtime that keeps a blocking thread alive if it is used once per `use_interval`. Tokio panics if it has no
/// blocking thread and cannot spawn one.
fn runtime(use_interval: Duration) -> io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread()
        .thread_keep_alive(2 * use_interval)
        .enable_all()
        .build()
}

async fn serve(order: Order, folder: PathBuf) -> anyhow::Result<()> {
    let mut stop = signal(SignalKind::terminate())?;
    let lock_inode = fs::metadata(folder.join(LOCK))?.ino();
    let renewed = order.data_dir.join(RENEWED_FOLDER);
    let credentials = Arc::new(Credentials::load_newest(&order.tls, &renewed, &order.cluster_id)?);
    revocations::load(&order.data_dir, &credentials);
    let (port, incoming) = order.witness.listen(&folder.join(PORT)).await?;
    let socket = bind_socket(&folder).with_context(|| folder.join(KEEPER_SOCKET).display().to_string())?;
    let ips = [Some(order.advertised_ip), order.witness.second_ip]
        .into_iter()
        .flatten();
    let addrs = ips.map(|ip| SocketAddr::new(ip, port).to_string());
    let witness_addrs: Vec<String> = addrs.collect();
    let (mut keeper, control, witness) = Keeper::start(KeeperSetup {
        credentials: credentials.clone(),
        instance: getrandom::u64().map_err(|error| io::Error::other(error.to_string()))?,
        build: order.build,
        witness_addrs,
        link_to_vmm: Arc::new(|folder: &Path| link_to(folder, None)),
    });
    let mut servers = JoinSet::new();
    servers.spawn(drover_witness::serve(witness, incoming.secured(credentials)));
    let callers = UnixListenerStream::new(socket).filter(is_allowed);
    servers.spawn(Server::builder().add_routes(control).serve_with_incoming(callers));
    tracing::info!(port, "keeper listening");
    tokio::select! {
        _ = stop.recv() => tracing::info!("the keeper is shutting down"),
        () = watch_files(folder, lock_inode) => tracing::info!("the keeper's files were deleted; shutting down"),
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
    let (path, _folder) = short_socket_path(folder, KEEPER_SOCKET)?;
    // Ignore the error: if a stale socket cannot be removed, `bind` reports the failure.
    let _ = fs::remove_file(&path);
    UnixListener::bind(path)
}

/// Resolves when the lock file or socket is deleted, which would allow a second keeper or make this keeper unreachable.
async fn watch_files(folder: PathBuf, lock_inode: u64) {
    let watched = folder.clone();
    let files = FileWatch::start(move || vec![watched.clone()]);
    let is_gone = move |name: &str| match fs::metadata(folder.join(name)) {
        Ok(file) => name == LOCK && file.ino() != lock_inode,
        Err(error) => error.kind() == ErrorKind::NotFound,
    };
    loop {
        let (change, is_gone) = (files.next_change(), is_gone.clone());
        if let Ok(true) = spawn_blocking(move || is_gone(LOCK) || is_gone(KEEPER_SOCKET)).await {
            return;
        }
        change.await;
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
    use std::time::Instant;

    use super::*;

    #[test]
    fn idle_blocking_thread_exits_after_twice_the_configured_interval() {
        thread_local!(static ALIVE: Cell<Option<Sender<()>>> = const { Cell::new(None) });
        let interval = Duration::from_millis(100);
        let (runtime, (alive, ended), began) = (runtime(interval).unwrap(), channel(), Instant::now());
        runtime.spawn_blocking(move || ALIVE.set(Some(alive)));
        // With Tokio's default, the thread would end after 10 s whatever the interval is.
        let waited = ended.recv_timeout(Duration::from_secs(9));
        assert_eq!(waited, Err(RecvTimeoutError::Disconnected));
        assert!(began.elapsed() >= 2 * interval);
    }
}
