//! The main function of the witness process. Its standard input is its first control connection.
//!
//! After startup, only background threads use files or write the log, so a hung disk does not stop the witness. The main
//! thread serves both `Witness` and the control connections, so an answer to the controller shows that the witness works.

use std::io;
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread;
use std::time::Duration;

use anyhow::{Context, ensure};
use drover_pki::{Credentials, Incoming, listen_at};
use drover_witness::WitnessService;
use tokio::net::{UnixListener, UnixStream};
use tonic::service::Routes;

use super::control::{self, Answer, Update};
use super::order::Order;
use crate::connection_limits::CONNECTIONS;

/// The first argument of a witness process. The second one is its order.
pub const FLAG: &str = "--witness";
/// How often the process checks that the configuration folder exists.
const FOLDER_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Pause after a failure to reload the certificate.
const RELOAD_RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Pause after a failure to accept a control connection, for example for lack of file descriptors.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Serves as a witness until a signal ends the process, or the folder of the configuration file is deleted.
///
/// # Errors
/// The process was not started by a controller, or its server has failed. Other startup errors go to the controller.
pub fn run(order: &str) -> anyhow::Result<()> {
    let parsed =
        serde_json::from_str(order).context("invalid --witness; only a controller may use this option")?;
    nix::sys::prctl::set_name(c"drover-witness")?;
    nix::unistd::setsid().context("starting a session")?;
    // The new session may have its own scheduler autogroup.
    if drover_priority::is_raised() {
        drover_priority::raise();
    }
    // Do not keep the controller's working directory busy: its disk may have to be unmounted.
    std::env::set_current_dir("/")?;
    spawn_thread("log", drover_telemetry::write_forever)?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(serve(parsed, order))
}

async fn serve(order: Order, order_text: &str) -> anyhow::Result<()> {
    let stdin = std::os::unix::net::UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    stdin.set_nonblocking(true)?;
    let mut parent = UnixStream::from_std(stdin)?;
    let first: Update = control::receive(&mut parent)
        .await
        .context("waiting for the controller")?;
    let mut answer = Answer {
        order: order_text.to_owned(),
        failure: None,
    };
    let (sockets, credentials, incoming) = match open(&order) {
        Ok(opened) => opened,
        Err(error) => {
            answer.failure = Some(format!("{error:#}"));
            return Ok(control::send(&mut parent, &answer).await?);
        }
    };
    let (reload, requests) = sync_channel(1);
    let reloaded = credentials.clone();
    spawn_thread("certificate", move || reload_on_request(&reloaded, &requests))?;
    spawn_thread("folder", move || exit_when_deleted(&order.config_dir))?;
    let updates = Arc::new(Updates {
        credentials: credentials.clone(),
        reload,
        answer,
    });
    // Apply the revocations before the first call. Serve even if the controller has exited meanwhile.
    let _ = updates.apply(first, &mut parent).await;
    for socket in sockets {
        tokio::spawn(updates.clone().accept(socket));
    }
    tokio::spawn(updates.follow(parent));
    // The port is bound by now, so no earlier witness process can answer any more.
    let witness = Routes::new(WitnessService::server(credentials.clone()));
    Ok(drover_witness::serve(witness, incoming.secured(credentials)).await?)
}

fn open(order: &Order) -> anyhow::Result<(Vec<UnixListener>, Arc<Credentials>, Incoming)> {
    // Bind the control sockets first. If a disk hangs below, the controller then finds this process and starts no other.
    let listen = |name: &String| {
        control::listen(name)
            .with_context(|| format!("cannot listen on @{name}; `ss -lxp` shows which program has it"))
    };
    let sockets = order.sockets.iter().map(listen).collect::<anyhow::Result<_>>()?;
    ensure!(
        !is_deleted(&order.config_dir),
        "{} was deleted",
        order.config_dir.display()
    );
    let credentials = Credentials::load_newest(&order.tls, &order.renewed_dir, &order.cluster_id)?;
    let incoming = listen_at(order.listen)
        .and_then(|listener| Incoming::new(listener, CONNECTIONS).also_at(order.second_ip))
        .with_context(|| {
            format!(
                "cannot listen on {}; free the port or change witness_port",
                order.listen
            )
        })?;
    Ok((sockets, Arc::new(credentials), incoming))
}

/// Applies the controller's updates.
struct Updates {
    credentials: Arc<Credentials>,
    reload: SyncSender<()>,
    answer: Answer,
}

impl Updates {
    async fn accept(self: Arc<Self>, socket: UnixListener) {
        loop {
            match socket.accept().await {
                Ok((stream, _)) if control::trusted_peer(&stream).is_some() => {
                    tokio::spawn(self.clone().follow(stream));
                }
                Ok(_) => {}
                Err(_) => tokio::time::sleep(ACCEPT_RETRY_INTERVAL).await,
            }
        }
    }

    /// Returns an error when the controller closes the connection.
    async fn follow(self: Arc<Self>, mut stream: UnixStream) -> io::Result<()> {
        loop {
            let update = control::receive(&mut stream).await?;
            self.apply(update, &mut stream).await?;
        }
    }

    async fn apply(&self, update: Update, stream: &mut UnixStream) -> io::Result<()> {
        if let Some(revocations) = update.revocations {
            self.credentials.set_revocations(revocations);
        }
        if update.reload_certificate {
            // If the queue is full, a reload is already pending.
            let _ = self.reload.try_send(());
        }
        control::send(stream, &self.answer).await
    }
}

fn spawn_thread(name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    thread::Builder::new().name(name.to_owned()).spawn(work).map(drop)
}

fn reload_on_request(credentials: &Credentials, requests: &Receiver<()>) {
    while requests.recv().is_ok() {
        while let Err(error) = credentials.refresh() {
            tracing::warn!("the witness process cannot reload its certificate: {error}");
            thread::sleep(RELOAD_RETRY_INTERVAL);
        }
    }
}

fn exit_when_deleted(folder: &Path) {
    while !is_deleted(folder) {
        thread::sleep(FOLDER_CHECK_INTERVAL);
    }
    tracing::info!("{} was deleted; the witness process exits", folder.display());
    std::process::exit(0);
}

/// A folder on a failing disk does not count as deleted.
fn is_deleted(folder: &Path) -> bool {
    matches!(folder.try_exists(), Ok(false))
}
