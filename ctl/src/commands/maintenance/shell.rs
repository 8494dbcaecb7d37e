//! Runs the command of `--exec` for one host, on this machine and its terminal.

use std::process::Stdio;
use std::time::Duration;

use drover_proto::maintenance::{OUTPUT_BYTES_MAX, output_tail};
use drover_proto::v1;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::{ChildStderr, Command};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::dev::process;

/// Between SIGTERM and SIGKILL for a command that timed out; ssh restores the terminal in it.
const KILL_GRACE: Duration = Duration::from_secs(2);
/// Time for the rest of the standard error after the command has ended. A background process may keep it open for good.
const OUTPUT_GRACE: Duration = Duration::from_secs(1);

/// A command that has not succeeded.
#[derive(Default)]
pub struct Failure {
    /// How it ended, such as "exit status: 1".
    pub ending: String,
    /// The end of its standard error.
    pub output: String,
    /// Whether it exceeded its time limit.
    pub is_timeout: bool,
}

/// Ends a command with its descendants when it is dropped, unless the command's process ID was taken out.
struct Running(Option<i32>);

impl Drop for Running {
    fn drop(&mut self) {
        if let Some(root) = self.0 {
            process::end_tree(root, KILL_GRACE);
        }
    }
}

/// Runs `command` with `sh -c`. Dropping the future kills the command.
pub async fn execute(command: &str, host: &v1::HostSpec, time_limit: Duration) -> Result<(), Failure> {
    let address = host
        .agent_addr
        .rsplit_once(':')
        .map_or("", |(address, _)| address);
    let mut shell = Command::new("sh")
        .args(["-c", command])
        .env("DROVER_HOST", &host.name)
        .env("DROVER_ADDRESS", address.trim_matches(['[', ']']))
        .stderr(Stdio::piped())
        .spawn()
        .map_err(|error| Failure {
            ending: format!("cannot start sh: {error}"),
            ..Failure::default()
        })?;
    let (kept, tail) = watch::channel(Vec::new());
    let errors = shell.stderr.take().expect("the standard error is piped");
    let forwarding = tokio::spawn(forward(errors, kept));
    let mut running = Running(shell.id().and_then(|pid| i32::try_from(pid).ok()));
    let ended = timeout(time_limit, shell.wait()).await;
    let root = running.0.take();
    let ending = match &ended {
        Ok(Ok(status)) => (!status.success()).then(|| status.to_string()),
        Ok(Err(error)) => Some(format!("cannot wait for sh: {error}")),
        Err(_) => Some(format!("it exceeded --timeout, and {}", kill(root).await)),
    };
    // The task goes on after this wait, so a background process keeps its way to the terminal.
    let _ = timeout(OUTPUT_GRACE, forwarding).await;
    let Some(ending) = ending else { return Ok(()) };
    let output = output_tail(&String::from_utf8_lossy(&tail.borrow())).to_owned();
    Err(Failure {
        ending,
        output,
        is_timeout: ended.is_err(),
    })
}

/// Copies the command's standard error to that of this process, and keeps its end in `tail`.
async fn forward(mut errors: ChildStderr, tail: watch::Sender<Vec<u8>>) {
    let mut terminal = tokio::io::stderr();
    let mut buffer = [0; OUTPUT_BYTES_MAX];
    while let Ok(count @ 1..) = errors.read(&mut buffer).await {
        tail.send_modify(|tail| {
            tail.extend_from_slice(&buffer[..count]);
            tail.drain(..tail.len().saturating_sub(OUTPUT_BYTES_MAX));
        });
        // The command goes on without a terminal.
        let _ = terminal.write_all(&buffer[..count]).await;
        let _ = terminal.flush().await;
    }
}

/// Ends a command with its descendants, and describes the outcome. They are found by their parents: in a process group of
/// their own they could neither prompt on the terminal nor get Ctrl-C.
async fn kill(root: Option<i32>) -> String {
    let end = move || root.map_or_else(Vec::new, |root| process::end_tree(root, KILL_GRACE));
    match spawn_blocking(end).await.unwrap_or_default().first() {
        None => "was killed".to_owned(),
        Some(left) => format!("its process {} cannot be killed", left.pid),
    }
}
