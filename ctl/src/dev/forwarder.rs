//! Lets emulated hosts reach the controllers' witness processes.
//!
//! The hosts' terms name those witnesses at 127.0.0.1. A process in the emulated machine listens at the same ports, and passes
//! each connection on to the real machine. It ends with the emulated machine.

use std::io;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use super::config::GATEWAY;
use super::folder::Folder;

/// Starts `ctl dev hosts forward` in the background. If one runs already, the new one finds its ports taken and exits.
pub fn start(folder: &Folder) -> io::Result<()> {
    Command::new(std::env::current_exe()?)
        .args(["dev", "hosts", "--state-dir"])
        .arg(&folder.root)
        .arg("forward")
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .process_group(0)
        .spawn()
        .map(drop)
}

/// Forwards connections until a port fails.
pub async fn run(folder: &Folder) -> io::Result<()> {
    if !folder.plan.emulated {
        return Err(io::Error::other("the hosts of this cluster are not emulated"));
    }
    let ports = folder.plan.controller_witness_ports.iter().copied();
    let mut listeners: JoinSet<_> = ports.map(listen).collect();
    listeners.join_next().await.transpose()?.unwrap_or(Ok(()))
}

async fn listen(port: u16) -> io::Result<()> {
    let listener = TcpListener::bind(("127.0.0.1", port)).await?;
    loop {
        tokio::spawn(forward(listener.accept().await?.0, port));
    }
}

async fn forward(mut keeper: TcpStream, port: u16) -> io::Result<()> {
    let mut witness = TcpStream::connect((GATEWAY, port)).await?;
    keeper.set_nodelay(true)?;
    witness.set_nodelay(true)?;
    copy_bidirectional(&mut keeper, &mut witness).await.map(drop)
}
