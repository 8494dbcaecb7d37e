//! Implements [`Keepers`] on Linux by running the agent's executable with `--keeper`.
//!
//! The keeper stays in the agent's control group, where the unit's `KillMode=process` spares it. It keeps the agent's
//! priorities, OOM score and standard error. The first keeper may start before the unit has raised the agent's I/O class.
//! That is harmless, because extending a lease does no file I/O.
#![allow(unsafe_code, reason = "pre_exec, for system calls in the child")]

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Stdio;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use drover_pki::Link;
use drover_proto::data_folder::{KEEPER, KEEPER_SOCKET};
use hyper_util::rt::TokioIo;
use tokio::process::{Child, Command};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep_until, timeout};
use tonic::transport::Endpoint;
use tower::service_fn;

use super::keepers::{Keepers, POLL_INTERVAL};
use super::port::WitnessPort;
use super::program::Order;
use crate::config::Config;
use crate::host::background::within;
use crate::host::process::{connect_to, force_kill, try_lock};
use crate::util::files::create_private_folder;

/// The agent's executable. This path stays valid after an upgrade has replaced the file.
const PROGRAM: &str = "/proc/self/exe";
/// Time limit to reach the keeper's lock or socket.
const FILE_TIMEOUT: Duration = Duration::from_secs(2);
/// Length of the digest in the build id, in characters.
const DIGEST_CHARS: usize = 8;
/// From `linux/close_range.h`.
const CLOSE_RANGE_CLOEXEC: libc::c_uint = 1 << 2;

/// A link to the service `Keeper` of the agent with this data folder. It connects on the first call.
pub fn link_to(data_dir: &Path) -> Link {
    let folder = data_dir.join(KEEPER);
    let connect = service_fn(move |_| {
        let folder = folder.clone();
        async move { connect_to(&folder, KEEPER_SOCKET).await.map(TokioIo::new) }
    });
    // The URL is a placeholder: the connector opens the keeper's Unix socket.
    Endpoint::from_static("http://keeper.drover")
        .connect_with_connector_lazy(connect)
        .into()
}

pub(crate) struct LinuxKeepers {
    order: Order,
    /// The keeper that this agent has started.
    child: Mutex<Option<Child>>,
    /// Ensures that a hung data folder blocks at most one thread.
    lock_check: Arc<Semaphore>,
}

impl LinuxKeepers {
    /// `config` must have the configured port, not one chosen by the kernel. `version` is this program's version.
    pub(crate) fn new(config: &Config, version: &str) -> Self {
        let default_port = match config.listen.port() {
            0 => 0,
            port => port.wrapping_add(1),
        };
        let mut order = Order {
            build: String::new(),
            cluster_id: config.cluster_id.clone(),
            data_dir: config.data_dir.clone(),
            tls: config.tls.clone(),
            advertised_ip: config.advertise.ip(),
            witness: WitnessPort {
                ip: config.listen.ip(),
                second_ip: config.second_ip,
                port: config.witness_port.unwrap_or(default_port),
                may_change: config.witness_port.is_none_or(|port| port == 0),
            },
        };
        let program = fs::metadata(PROGRAM).ok().map(|file| (file.len(), file.mtime()));
        let digest = blake3::hash(&serde_json::to_vec(&(&order, program)).unwrap_or_default()).to_hex();
        order.build = format!("{version}/{}", &digest[..DIGEST_CHARS]);
        Self {
            order,
            child: Mutex::default(),
            lock_check: Arc::new(Semaphore::new(1)),
        }
    }

    /// The child, if it is still running.
    fn child(&self) -> MutexGuard<'_, Option<Child>> {
        let mut child = self.child.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(Ok(Some(status))) = child.as_mut().map(Child::try_wait) {
            tracing::warn!("the keeper has exited ({status})");
            *child = None;
        }
        child
    }

    async fn is_lock_free(&self) -> io::Result<bool> {
        let turn = self.lock_check.clone().try_acquire_owned().map_err(|_| hung())?;
        let folder = self.order.data_dir.join(KEEPER);
        let check = move || {
            let _turn = turn;
            create_private_folder(&folder)?;
            try_lock(&folder).map(|lock| lock.is_some())
        };
        within(FILE_TIMEOUT, check).await.ok_or_else(hung)?
    }

    fn spawn(&self) -> io::Result<Child> {
        let mut command = Command::new(PROGRAM);
        command
            .arg0("drover-agent")
            .arg("--keeper")
            .arg(serde_json::to_string(&self.order)?)
            .stdin(Stdio::null())
            .stdout(Stdio::null());
        let is_raised = drover_priority::is_raised();
        // SAFETY: between fork and exec the closure makes only a few system calls, which are async-signal-safe.
        unsafe {
            command.pre_exec(move || {
                // Close descriptors that C libraries opened without CLOEXEC. Best effort: kernels before 5.11 reject the call.
                libc::syscall(libc::SYS_close_range, 3_u32, u32::MAX, CLOSE_RANGE_CLOEXEC);
                // The keeper must not inherit the agent's capability to change the host's networks.
                if libc::prctl(libc::PR_CAP_AMBIENT, libc::PR_CAP_AMBIENT_CLEAR_ALL, 0, 0, 0) < 0 {
                    return Err(io::Error::last_os_error());
                }
                nix::unistd::setsid()?;
                // Raise the priority again: the new session may get its own scheduler autogroup.
                if is_raised {
                    drover_priority::raise();
                }
                Ok(())
            });
        }
        command.spawn()
    }
}

fn hung() -> io::Error {
    io::Error::new(ErrorKind::TimedOut, "the data folder hangs")
}

#[tonic::async_trait]
impl Keepers for LinuxKeepers {
    fn build(&self) -> String {
        self.order.build.clone()
    }

    async fn start(&self) -> io::Result<bool> {
        let has_child = self.child().is_some();
        if has_child || !self.is_lock_free().await? {
            return Ok(false);
        }
        let child = self.spawn()?;
        *self.child() = Some(child);
        Ok(true)
    }

    fn link(&self) -> Link {
        link_to(&self.order.data_dir)
    }

    async fn wait_for_exit(&self) {
        // If the connection fails, this delay turns the wait into polling.
        let earliest = Instant::now() + POLL_INTERVAL;
        // The keeper never closes an idle connection, so EOF means that it has exited.
        if let Ok(mut stream) = connect_to(&self.order.data_dir.join(KEEPER), KEEPER_SOCKET).await {
            let _ = tokio::io::copy(&mut stream, &mut tokio::io::sink()).await;
        }
        sleep_until(earliest).await;
    }

    async fn kill(&self) -> io::Result<()> {
        let is_own = self
            .child()
            .as_mut()
            .map(Child::start_kill)
            .transpose()?
            .is_some();
        if is_own {
            return Ok(());
        }
        let folder = self.order.data_dir.join(KEEPER);
        let connected = timeout(FILE_TIMEOUT, connect_to(&folder, KEEPER_SOCKET)).await;
        let stream = match connected.map_err(|_| hung())? {
            Ok(stream) => stream,
            // No kill is needed: a keeper that is not listening yet has no lease terms.
            Err(error) => match error.kind() {
                ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::ConnectionRefused => {
                    return Ok(());
                }
                _ => return Err(error),
            },
        };
        // Get the keeper's process id from the socket (`SO_PEERCRED`, unix(7)).
        let pid = stream.peer_cred()?.pid().and_then(|pid| u32::try_from(pid).ok());
        force_kill(pid.unwrap_or(0))
    }
}
