//! Chooses and binds the `Witness` service's port. Keeps the port stable, because all hosts' lease terms would change with it.

use std::fs;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use drover_pki::{Incoming, Room, listen_at};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use crate::host::store::replace_private;

/// How long to wait for a port that is taken. A killed keeper may release its lock before its port.
const BIND_TIMEOUT: Duration = Duration::from_secs(3);
const BIND_RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// Connection limits. Every host and controller has one connection on each link.
const CONNECTIONS: Room = Room {
    all: 8192,
    neighbours: 4096,
};

/// Where the service `Witness` listens. The addresses need not exist yet.
#[derive(Serialize, Deserialize)]
pub(super) struct WitnessPort {
    pub(super) ip: IpAddr,
    pub(super) second_ip: Option<IpAddr>,
    /// The preferred port; 0 lets the kernel choose.
    pub(super) port: u16,
    /// Whether to fall back to another port if `port` stays in use.
    pub(super) may_change: bool,
}

impl WitnessPort {
    /// Binds the configured port, or else the port that an earlier keeper stored in `file`, or else any free port.
    pub(super) async fn listen(&self, file: &Path) -> anyhow::Result<(u16, Incoming)> {
        let stored: Option<u16> = fs::read_to_string(file).unwrap_or_default().parse().ok();
        let known = [Some(self.port), stored.filter(|_| self.may_change)];
        let known: Vec<u16> = known.into_iter().flatten().filter(|port| *port != 0).collect();
        let (port, incoming) = match self.bind_one_of(&known).await {
            Some(Ok(bound)) => bound,
            Some(Err(error)) if !self.may_change => {
                return Err(error).context(format!("witness_port: cannot listen on port {}", self.port));
            }
            failed => {
                if let Some(Err(error)) = failed {
                    tracing::warn!(ports = ?known, "cannot use these ports: {error}");
                }
                self.bind(0).context("cannot listen on any port")?
            }
        };
        let chosen = (port != self.port).then_some(port);
        let written = match chosen {
            _ if chosen == stored => Ok(()),
            Some(port) => replace_private(file, port.to_string().as_bytes()),
            // Remove the outdated port, or the next keeper would use it instead of waiting for the configured one.
            None => fs::remove_file(file),
        };
        if let Err(error) = written {
            tracing::warn!(port, "cannot store the port: {error}");
        }
        Ok((port, incoming))
    }

    /// The first of `ports` that is free or becomes free; `None` if there are none to try.
    async fn bind_one_of(&self, ports: &[u16]) -> Option<io::Result<(u16, Incoming)>> {
        let deadline = Instant::now() + BIND_TIMEOUT;
        let (first, others) = ports.split_first()?;
        loop {
            let mut outcome = self.bind(*first);
            for port in others {
                outcome = outcome.or_else(|_| self.bind(*port));
            }
            if outcome.is_ok() || Instant::now() >= deadline {
                return Some(outcome);
            }
            sleep(BIND_RETRY_INTERVAL).await;
        }
    }

    fn bind(&self, port: u16) -> io::Result<(u16, Incoming)> {
        let listener = listen_at(SocketAddr::new(self.ip, port))?;
        let port = listener.local_addr()?.port();
        Ok((
            port,
            Incoming::new(listener, CONNECTIONS).also_at(self.second_ip)?,
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Binds a port on a non-local address; returns the port's settings and the listener that occupies it.
    fn taken() -> (WitnessPort, Incoming) {
        let mut witness = WitnessPort {
            ip: [192, 0, 2, 1].into(),
            second_ip: None,
            port: 0,
            may_change: true,
        };
        let (port, holder) = witness.bind(0).unwrap();
        witness.port = port;
        (witness, holder)
    }

    #[tokio::test(start_paused = true)]
    async fn listen_waits_for_a_busy_port_on_a_non_local_address() {
        let (dir, (witness, holder)) = (tempfile::tempdir().unwrap(), taken());
        let file = dir.path().join("port");
        let release = async move {
            sleep(Duration::from_secs(2)).await;
            drop(holder);
        };
        let (bound, ()) = tokio::join!(witness.listen(&file), release);
        assert_eq!(bound.unwrap().0, witness.port);
    }

    #[tokio::test(start_paused = true)]
    async fn busy_port_is_replaced_unless_explicitly_configured() {
        let (dir, (mut witness, _holder)) = (tempfile::tempdir().unwrap(), taken());
        let file = dir.path().join("port");
        let other = witness.listen(&file).await.unwrap().0;
        assert_ne!(other, witness.port);
        assert_eq!(witness.listen(&file).await.unwrap().0, other);
        witness.may_change = false;
        assert!(witness.listen(&file).await.is_err());
    }
}
