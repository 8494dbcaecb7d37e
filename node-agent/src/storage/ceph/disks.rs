//! Starts a process for each connection to a [served disk](drover_vmm_config::served). It is this program with `--serve-disk`,
//! and has the connection as its standard input. So the key and the network stay outside the VMM, and the disk outlives the
//! agent.
#![allow(unsafe_code)]

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use drover_rbd::{Layout, Settings};
use drover_vmm_config::served::{DiskName, socket_path};
use serde::{Deserialize, Serialize};
use tokio::io::AsyncReadExt;
use tokio::net::{UnixListener, UnixStream};
use tokio::process::Command;
use tokio::time::{sleep, timeout};
use tracing::warn;

use super::{CephPool, CephPools};
use crate::host::priority;
use crate::util::files::{remove_if_present, unless_missing};
use crate::vmm::id::is_name;

/// Longest name of a disk, bytes.
const NAME_BYTES_MAX: usize = 256;
/// Timeout for receiving the disk name, which the client sends right after connecting.
const NAME_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause after a connection could not be accepted.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The value of `--serve-disk`.
#[derive(Serialize, Deserialize)]
struct Order {
    settings: Settings,
    #[serde(default)]
    layout: Layout,
    /// Name prefix of the cluster's images. `None`: the process removes no images.
    prefix: Option<String>,
    image: String,
    writable: bool,
}

/// The main function of a disk's process.
pub fn serve(order: &str) -> io::Result<()> {
    let Order {
        settings,
        layout,
        prefix,
        image,
        writable,
    } = serde_json::from_str(order)?;
    let stream = io::stdin().as_fd().try_clone_to_owned()?.into();
    let pool = prefix.map(|prefix| CephPool {
        name: String::new(),
        settings: settings.clone(),
        layout: layout.clone(),
        prefix,
    });
    let unpin = || pool.as_ref().map_or(Ok(()), |pool| pool.unpin(&image));
    let index_prefix = pool.as_ref().map(|pool| pool.index(""));
    drover_rbd::serve(
        &stream,
        (&settings, &layout),
        &image,
        writable,
        &unpin,
        index_prefix.as_deref(),
    )
}

/// Listens in the data folder, whose lock the caller must hold, and returns the accept task. Also removes the
/// unfinished imports of an earlier release.
pub fn listen(data_dir: &Path, pools: CephPools) -> io::Result<impl Future<Output = ()> + use<>> {
    unless_missing(std::fs::remove_dir_all(data_dir.join("imports")))?;
    let (path, _folder) = socket_path(data_dir)?;
    remove_if_present(path.as_ref())?;
    let (listener, data_dir) = (UnixListener::bind(path)?, data_dir.to_owned());
    Ok(async move {
        loop {
            match listener.accept().await {
                Ok((stream, _)) => drop(tokio::spawn(run(stream, pools.clone(), data_dir.clone()))),
                Err(error) => {
                    warn!("cannot accept the connection of a disk: {error}");
                    sleep(ACCEPT_RETRY_INTERVAL).await;
                }
            }
        }
    })
}

async fn run(stream: UnixStream, pools: CephPools, data_dir: PathBuf) {
    if let Err(error) = start(stream, &pools, &data_dir).await {
        warn!("cannot serve a disk: {error}");
    }
}

/// Reads the disk name byte by byte, so that the following bytes stay in the socket for the disk server process.
async fn read_name(stream: &mut UnixStream) -> io::Result<DiskName> {
    let mut name = String::new();
    while name.len() < NAME_BYTES_MAX {
        match stream.read_u8().await? {
            b'\n' => break,
            byte => name.push(byte.into()),
        }
    }
    name.parse()
        .map_err(|why| io::Error::other(format!("its name {why}")))
}

async fn start(mut stream: UnixStream, pools: &CephPools, data_dir: &Path) -> io::Result<()> {
    if stream.peer_cred()?.uid() != nix::unistd::geteuid().as_raw() {
        return Err(io::Error::other("the connection is from another user"));
    }
    let name = timeout(NAME_TIMEOUT, read_name(&mut stream)).await??;
    let pool = pools.get(&name.pool).filter(|_| is_name(&name.volume));
    let pool = pool.ok_or_else(|| io::Error::other(format!("{name} is in no Ceph pool of this host")))?;
    let order = Order {
        image: pool.image(&name.volume, name.content_id),
        settings: pool.settings,
        layout: pool.layout,
        prefix: Some(pool.prefix),
        writable: name.writable,
    };
    let stream = stream.into_std()?;
    stream.set_nonblocking(false)?;
    // `/proc/self/exe` still works after an upgrade has replaced the agent's binary.
    let mut command = Command::new("/proc/self/exe");
    command
        .arg0("drover-agent")
        .arg("--serve-disk")
        .arg(serde_json::to_string(&order)?)
        // This argument only identifies the agent and disk in process listings.
        .arg(data_dir.join(name.to_string()))
        .stdin(OwnedFd::from(stream))
        .stdout(Stdio::null());
    // SAFETY: between fork and exec the closure makes only a few system calls, which are async-signal-safe.
    unsafe {
        command.pre_exec(|| {
            priority::reset();
            // The child must not inherit the agent's network capabilities.
            if libc::prctl(libc::PR_CAP_AMBIENT, libc::PR_CAP_AMBIENT_CLEAR_ALL, 0, 0, 0) < 0 {
                return Err(io::Error::last_os_error());
            }
            nix::unistd::setsid().map(drop).map_err(io::Error::from)
        });
    }
    let mut child = command.spawn()?;
    // `command` holds a copy of the socket, which would hide the child's exit from the VMM.
    drop(command);
    child.wait().await.map(drop)
}
