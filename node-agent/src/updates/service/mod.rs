//! The update service (`drover-agent --serve-update`). systemd starts it as root for each connection to its socket.
//!
//! ```text
//!   read one request ──► lock ──► run the update program ──► store the result ──► count ──► answer
//!                          └────────────── the order has a stored result ───────────┘
//! ```
//!
//! | action | time limit | after a closed connection or SIGTERM |
//! | --- | --- | --- |
//! | any, before it has the lock | none | dropped |
//! | check, download | yes | killed, without a result |
//! | install, reboot | none | continues to its end |
//!
//! An order without a stored result runs again when it is repeated, so the update program must be idempotent.

mod ceph_encryption;
mod processes;
mod program;
mod results;

use std::future::pending;
use std::os::fd::{AsFd, AsRawFd};
use std::path::PathBuf;
use std::time::Duration;
use std::{fs, io};

use drover_proto::maintenance::output_tail;
use drover_proto::v1::HostUpdates;
use nix::errno::Errno;
use nix::sys::socket::{MsgFlags, recv};
use prost::Message;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use self::program::{Outcome, Program};
use self::results::Results;
use super::protocol::REQUEST_BYTES_MAX;
use super::{Answer, Request};
use crate::util::files::private_options;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const CHECK_TIMEOUT: Duration = Duration::from_secs(5 * 60);
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(60 * 60);
const LOCK_FILE: &str = "lock";

/// Handles one request of the agent, whose connection is the standard input
// The programs have no defaults, so that only the packaged unit can update or reboot a machine.
#[derive(Debug, clap::Parser)]
#[command(bin_name = "drover-agent --serve-update")]
pub struct Settings {
    /// Folder for the lock, the results and the update program's own files
    #[arg(long, value_name = "DIR")]
    state_dir: PathBuf,
    /// Update program
    #[arg(long, value_name = "FILE")]
    program: PathBuf,
    /// Update program that takes precedence if it exists
    #[arg(long, value_name = "FILE")]
    custom_program: Option<PathBuf>,
    /// Replacement for /proc, for tests whose hosts share a machine
    #[arg(long, value_name = "DIR", default_value = "/proc", hide = true)]
    proc: PathBuf,
}

/// Handles the request on the standard input, which must be a connected Unix socket.
pub fn serve(settings: &Settings) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let outcome = runtime.block_on(async {
        let stream = std::os::unix::net::UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
        stream.peer_addr()?;
        stream.set_nonblocking(true)?;
        let mut session = Session {
            settings,
            stream: UnixStream::from_std(stream)?,
            terminate: signal(SignalKind::terminate())?,
        };
        if let Some(answer) = session.handle().await {
            // This fails if the agent has gone. Its successor repeats the request.
            let _ = session
                .stream
                .write_all(&answer.encode_length_delimited_to_vec())
                .await;
        }
        Ok(())
    });
    // A thread may still wait for the lock.
    runtime.shutdown_background();
    outcome
}

/// One connection. Its methods return `None` if the request was withdrawn, or if the service must stop.
struct Session<'a> {
    settings: &'a Settings,
    stream: UnixStream,
    terminate: Signal,
}

impl Session<'_> {
    async fn handle(&mut self) -> Option<Answer> {
        let request = match self.read_request().await {
            Ok(request) => request,
            Err(why) => {
                tracing::warn!("{why}");
                return Some(Answer::failed(why));
            }
        };
        let _lock = match self.lock().await? {
            Ok(lock) => lock,
            Err(error) => {
                let why = format!("cannot lock {}: {error}", self.settings.state_dir.display());
                return Some(self.refusal(&request, why));
            }
        };
        let program = match Program::choose(self.settings) {
            Ok(program) => program,
            Err(why) => return Some(self.refusal(&request, why)),
        };
        let failure = self.carry_out(&program, &request).await?.err();
        let updates = match request {
            Request::Reboot { .. } => None,
            _ => Some(
                self.check(&program, request == Request::Check { refresh: true })
                    .await?,
            ),
        };
        Some(Answer { updates, failure })
    }

    async fn read_request(&mut self) -> Result<Request, String> {
        let mut line = Vec::new();
        let mut reader = BufReader::new((&mut self.stream).take(REQUEST_BYTES_MAX));
        // After an error or a timeout the line is incomplete, and therefore invalid.
        let _ = timeout(REQUEST_TIMEOUT, reader.read_until(b'\n', &mut line)).await;
        line.extend_from_slice(reader.buffer());
        Request::parse(&line)
    }

    async fn lock(&mut self) -> Option<io::Result<fs::File>> {
        let path = self.settings.state_dir.join(LOCK_FILE);
        let locking = spawn_blocking(move || {
            let file = private_options().open(path)?;
            file.lock().map(|()| file)
        });
        let lock = tokio::select! {
            biased;
            () = self.withdrawn() => return None,
            lock = locking => lock.unwrap_or_else(|error| Err(io::Error::other(error))),
        };
        // Ask the kernel, because the runtime may not have noticed yet that the connection is closed.
        self.is_connected().then_some(lock)
    }

    /// Whether the client still waits. One that sends more than its request counts as gone.
    fn is_connected(&self) -> bool {
        recv(self.stream.as_raw_fd(), &mut [0], MsgFlags::MSG_PEEK) == Err(Errno::EAGAIN)
    }

    async fn withdrawn(&mut self) {
        let mut byte = [0];
        tokio::select! {
            _ = self.stream.read(&mut byte) => {}
            _ = self.terminate.recv() => {}
        }
    }

    /// Carries out an order, or returns its stored result. Does nothing for a check.
    async fn carry_out(&mut self, program: &Program, request: &Request) -> Option<Result<(), String>> {
        let results = Results::load(&self.settings.state_dir);
        if let Some(result) = results.find(request) {
            return Some(result);
        }
        let arguments = |action, with_drover| match with_drover {
            true => vec![action, "--with-drover"],
            false => vec![action],
        };
        let result = match request {
            Request::Check { .. } => return Some(Ok(())),
            Request::Download { with_drover, .. } => {
                let arguments = arguments("download", *with_drover);
                self.run_within(program, &arguments, DOWNLOAD_TIMEOUT)
                    .await?
                    .result()
            }
            Request::Install { with_drover, .. } => {
                (program.run(&arguments("install", *with_drover), pending()).await).result()
            }
            Request::Reboot { boot_id, .. } => match processes::check_reboot(&self.settings.proc, boot_id) {
                Ok(()) => program.run(&["reboot"], pending()).await.result(),
                refusal => refusal,
            },
        };
        match &result {
            Ok(()) => tracing::info!("done: {request:?}"),
            Err(why) => tracing::warn!("failed: {request:?}: {why}"),
        }
        Some(match results.store(request, &result) {
            Ok(()) => result,
            // The machine is already going down.
            Err(_) if result.is_ok() && matches!(request, Request::Reboot { .. }) => result,
            Err(error) => {
                let (output, folder) = (
                    result.err().unwrap_or_default(),
                    self.settings.state_dir.display(),
                );
                Err(
                    output_tail(&format!("{output}\ncannot store the result in {folder}: {error}"))
                        .to_owned(),
                )
            }
        })
    }

    async fn check(&mut self, program: &Program, refresh: bool) -> Option<HostUpdates> {
        let arguments: &[&str] = if refresh {
            &["check"]
        } else {
            &["check", "--no-refresh"]
        };
        let outcome = self.run_within(program, arguments, CHECK_TIMEOUT).await?;
        Some(processes::complete(&self.settings.proc, outcome.updates()))
    }

    /// Runs an action that may be killed.
    async fn run_within(
        &mut self,
        program: &Program,
        arguments: &[&str],
        limit: Duration,
    ) -> Option<Outcome> {
        let mut is_withdrawn = false;
        let stop = async {
            tokio::select! {
                () = self.withdrawn() => is_withdrawn = true,
                () = sleep(limit) => {}
            }
            format!("did not finish within {} minutes", limit.as_secs() / 60)
        };
        let outcome = program.run(arguments, stop).await;
        (!is_withdrawn).then_some(outcome)
    }

    /// The answer to a request for which no program can run.
    fn refusal(&self, request: &Request, why: String) -> Answer {
        let unknown = HostUpdates {
            problem: why.clone(),
            ..HostUpdates::default()
        };
        Answer {
            updates: Some(processes::complete(&self.settings.proc, unknown)),
            failure: request.order().map(|_| why),
        }
    }
}
