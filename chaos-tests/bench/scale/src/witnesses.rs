//! The real keeper processes of the first hosts, which a leader prefers if it chooses hosts as witnesses.
//!
//! With the default witnesses they are idle. The other hosts name a port that refuses connections.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::Path;
use std::process::Child;

use anyhow::{Context, Result};
use drover_node_agent::keeper::program::witness_order;
use drover_pki::Credentials;

use crate::certificates::CLUSTER_ID;
use crate::process;

/// The number of keepers that a leader would choose among this many hosts.
pub fn wanted(hosts: usize) -> usize {
    if hosts >= 5 { 5 } else { 3 }
}

/// A keeper that is never configured, so it only serves `Witness`.
pub struct Witness {
    child: Child,
}

impl Witness {
    /// `home` becomes its data folder.
    pub fn start(binaries: &Path, home: &Path, addr: SocketAddr, credentials: &Credentials) -> Result<Self> {
        fs::create_dir_all(home.join("keeper"))?;
        let order = witness_order(CLUSTER_ID, home, credentials.files(), addr)?;
        let (program, log) = (
            binaries.join("drover-agent"),
            File::create(home.with_extension("log"))?,
        );
        let mut command = process::command(&program);
        command.arg("--keeper").arg(order);
        let child = command.stdout(log.try_clone()?).stderr(log).spawn();
        Ok(Self {
            child: child.with_context(|| format!("starting {}", program.display()))?,
        })
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }
}

impl Drop for Witness {
    fn drop(&mut self) {
        // It may have ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
