//! `ctl vm screen`: a local VNC port. Each viewer gets a stream to a controller, which speaks RFB; only bytes are passed on.
//!
//! The port has no password and carries the rights of whoever runs `ctl`. So on loopback it refuses other users of this
//! machine. A web page can reach the port too, but its request is HTTP, at which the controller ends the session.

use std::net::SocketAddr;

use clap::Args;
use drover_proto::v1;
use drover_views::requests::KeyboardLayout;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::signal::unix::{SignalKind, signal};

use super::local_user;
use crate::client::streams::{SCREENS_MAX, broken};
use crate::commands::Session;
use crate::failure::{CliError, Exit, Result};

/// Bytes of one message to the controller.
const CHUNK_BYTES: usize = 16 << 10;

/// `ctl vm screen …`
#[derive(Debug, Args)]
pub struct ScreenArgs {
    /// Name of the VM
    pub vm: String,
    /// Address for VNC viewers, which need no password; port 0 is any free port
    #[arg(long, default_value = "127.0.0.1:0", value_name = "IP:PORT")]
    pub listen: SocketAddr,
    /// Keyboard layout that the guest uses, for viewers that send characters instead of keys
    #[arg(long, value_enum, default_value = "us")]
    pub layout: KeyboardLayout,
}

/// `ctl vm screen`
pub async fn run(session: &Session, args: &ScreenArgs) -> Result<()> {
    let first = v1::ConnectScreenRequest {
        vm: args.vm.clone(),
        layout: v1::KeyboardLayout::from(args.layout).into(),
        data: Vec::new(),
    };
    // A VM without a screen is reported now, and not to a viewer, which would not show the reason.
    drop(session.client.connect_screen(&first).await?);
    let cannot_listen = |error| CliError::io(format!("cannot listen on {}", args.listen), &error);
    let listener = TcpListener::bind(args.listen).await.map_err(cannot_listen)?;
    let address = listener.local_addr().map_err(cannot_listen)?;
    let mut interrupt =
        signal(SignalKind::interrupt()).map_err(|error| CliError::io("cannot handle Ctrl-C", &error))?;

    let is_loopback = address.ip().to_canonical().is_loopback();
    let checks_users = is_loopback && local_user::can_be_told();
    if !checks_users {
        let who = if is_loopback {
            "every user of this machine"
        } else {
            "everybody who can reach it"
        };
        eprintln!(
            "warning: {address} has no password and no encryption: {who} can use the screen of {}",
            args.vm
        );
    }
    let line = match session.out.quiet {
        true => address.to_string(),
        false => format!("VNC address of {}: {address} (Ctrl-C closes it)", args.vm),
    };
    session
        .out
        .stream(&serde_json::json!({"address": address}), &line)?;

    let mut viewers = FuturesUnordered::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if viewers.len() < SCREENS_MAX => {
                let (socket, peer) = accepted.map_err(cannot_listen)?;
                let first = &first;
                viewers.push(async move {
                    if checks_users && !local_user::is_own(peer, address) {
                        return Err(CliError::new(Exit::Denied, "denied", "it belongs to another user of this machine"));
                    }
                    serve(session, first, socket).await
                });
            }
            Some(served) = viewers.next() => {
                if let Err(failure) = served {
                    let message = format!("a viewer was disconnected: {}", failure.message);
                    CliError { message, ..failure }.print(session.out.json());
                }
            }
            _ = interrupt.recv() => return Err(CliError::interrupted(format!("closed the screen of {}", args.vm))),
        }
    }
}

/// Passes bytes both ways until the controller ends the stream, which it does after the viewer's last input.
async fn serve(session: &Session, first: &v1::ConnectScreenRequest, mut socket: TcpStream) -> Result<()> {
    let (requests, mut answers) = session.client.connect_screen(first).await?;
    socket
        .set_nodelay(true)
        .map_err(|error| CliError::io("cannot set up its connection", &error))?;
    let (mut reader, mut writer) = socket.split();
    let input = async move {
        let mut buffer = vec![0; CHUNK_BYTES];
        while let Ok(count @ 1..) = reader.read(&mut buffer).await {
            let request = v1::ConnectScreenRequest {
                data: buffer[..count].to_vec(),
                ..Default::default()
            };
            if requests.send(request).await.is_err() {
                break;
            }
        }
        drop(requests);
        std::future::pending().await
    };
    let output = async {
        while let Some(answer) = answers.message().await.map_err(|status| broken(&status))? {
            // If the viewer has gone, its input ends too.
            let _ = writer.write_all(&answer.data).await;
        }
        Ok(())
    };
    tokio::select! {
        never = input => never,
        ended = output => ended,
    }
}
