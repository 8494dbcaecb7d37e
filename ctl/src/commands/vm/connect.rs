//! `ctl vm connect`: standard input and output are a stream to a port of the guest.
//!
//! ```text
//! standard input  ─► its thread ─► requests ─► guest      its end is told: the guest may go on sending
//! standard output ◄─ a write off the runtime ◄─ answers    a reader that does not read stops the guest, and not what is sent to it
//! ```
//!
//! It ends with the connection: well when both sides have said all, or the guest has closed it.

use std::io::Write;
use std::time::Duration;

use clap::Args;
use drover_proto::{Code, v1};
use tokio::sync::mpsc;
use tonic::Streaming;

use crate::client::streams::{Stream, broken};
use crate::commands::Session;
use crate::failure::{CliError, Exit, Result};
use crate::terminal::input;
use crate::units::parse_duration;
use crate::wait::{Deadline, Wait, WaitStatus};

/// Between two attempts while the guest boots.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// `ctl vm connect …`
#[derive(Debug, Args)]
pub struct ConnectArgs {
    /// Name of the VM
    pub vm: String,
    /// Port in the guest, e.g. 22
    pub port: u32,
    /// Connect to a TCP port through the guest's network with NAT [default: a vsock port]
    #[arg(long)]
    pub tcp: bool,
    /// Retry for this time until the port is open, e.g. while the guest boots
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    pub wait: Option<Duration>,
    /// Like --wait, but exit with 7 instead of 4 if the port stays closed
    #[arg(long, value_parser = parse_duration, conflicts_with = "wait", value_name = "DURATION")]
    pub timeout: Option<Duration>,
}

/// `ctl vm connect`
pub async fn run(session: &Session, args: &ConnectArgs) -> Result<()> {
    let connected = async {
        let Stream { requests, answers } = connect(session, args).await?;
        tokio::select! {
            ended = hear(answers, args.tcp) => ended,
            never = send(requests) => never,
        }
    };
    tokio::select! {
        ended = connected => ended,
        _ = tokio::signal::ctrl_c() => Err(CliError::interrupted(format!("disconnected from {}", args.vm))),
    }
}

/// Connects; with `--wait` or `--timeout`, retries until the guest listens.
async fn connect(session: &Session, args: &ConnectArgs) -> Result<Stream> {
    let ConnectArgs {
        vm,
        port,
        tcp,
        wait,
        timeout,
    } = args;
    let mut first = v1::ConnectPortRequest {
        vm: vm.clone(),
        ..Default::default()
    };
    if *tcp {
        if !(1..=65_535).contains(port) {
            return Err(CliError::usage(format!(
                "invalid TCP port {port}, expected 1 to 65535"
            )));
        }
        first.tcp_port = *port;
    } else {
        first.port = *port;
    }
    let retries_until = Deadline::after(wait.unwrap_or_default());
    let retries = |failure: &CliError| {
        let boots = matches!(
            Code::parse(&failure.code),
            Some(Code::NoDriver | Code::PortClosed)
        );
        boots && (timeout.is_some() || !retries_until.has_passed())
    };
    let wait = Wait {
        sequel: "not connected".to_owned(),
        interval: RETRY_INTERVAL,
        handles_interrupt: false,
        ..Wait::new(
            session.out,
            format!("port {port} of {vm}"),
            Deadline::after(*timeout),
        )
    };
    let ask = async || Ok(session.client.connect_port(&first).await);
    let status = |attempt: &Result<Stream>| match attempt {
        Err(failure) if retries(failure) => WaitStatus::Pending(failure.message.clone()),
        _ => WaitStatus::Done,
    };
    wait.until(ask, status).await?
}

/// Writes what comes, until nothing comes any more. TCP does not show whether a guest that has finished still receives.
async fn hear(mut answers: Streaming<v1::ConnectPortResponse>, tcp: bool) -> Result<()> {
    while let Some(answer) = answers.message().await.map_err(|status| broken(&status))? {
        let is_last = tcp && answer.finished;
        let written = tokio::task::spawn_blocking(move || {
            let mut stdout = std::io::stdout().lock();
            stdout.write_all(&answer.data).and_then(|()| stdout.flush())
        });
        let written = written.await.map_err(|error| {
            let message = format!("cannot write the output: {error}");
            CliError::new(Exit::Failed, "internal", message)
        })?;
        written.map_err(|error| CliError::output(&error))?;
        if is_last {
            break;
        }
    }
    Ok(())
}

/// Sends standard input, and then that it has ended. Whether that ends the connection is for the guest to say, so this never returns.
async fn send(requests: mpsc::Sender<v1::ConnectPortRequest>) -> Result<()> {
    let mut chunks = input();
    while let Some(data) = chunks.recv().await {
        let request = v1::ConnectPortRequest {
            data,
            ..Default::default()
        };
        if requests.send(request).await.is_err() {
            // The connection is over, and the answers say why.
            return std::future::pending().await;
        }
    }
    let finished = v1::ConnectPortRequest {
        finished: true,
        ..Default::default()
    };
    // As above.
    let _ = requests.send(finished).await;
    std::future::pending().await
}
