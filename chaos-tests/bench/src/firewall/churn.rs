//! Opens and closes TCP connections at a fixed rate. One thread serves both ends, so that no other has to be woken.

use std::io::{self, Read};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use nix::sys::socket::{setsockopt, sockopt};
use nix::sys::time::TimeVal;
use serde::Serialize;

use super::namespace::Namespace;
use crate::interrupt;

/// TCP repeats a dropped SYN after one second. A shorter timeout makes that a failure, and not a slow success.
const TIMEOUT_MS: u16 = 900;
const TIMEOUT: Duration = Duration::from_millis(TIMEOUT_MS as u64);
/// A bridge forwards some time after its port was opened.
const FIRST_TIMEOUT: Duration = Duration::from_secs(30);

/// A listening socket, and the address at which clients reach it.
pub struct Server {
    listener: TcpListener,
    entrance: SocketAddr,
}

impl Server {
    pub fn new(place: &Namespace, own: SocketAddr, entrance: SocketAddr) -> Result<Self> {
        let listener = place.run(|| TcpListener::bind(own).with_context(|| format!("listening on {own}")))?;
        let timeout = TimeVal::new(0, libc::suseconds_t::from(TIMEOUT_MS) * 1000);
        setsockopt(&listener, sockopt::ReceiveTimeout, &timeout)?;
        Ok(Self { listener, entrance })
    }

    /// Waits until the calling thread's namespace can connect.
    pub fn await_reachable(&self) -> Result<()> {
        self.open_and_close(FIRST_TIMEOUT)
            .with_context(|| format!("the first connection to {}", self.entrance))
    }

    /// The server closes first, as a web server does.
    fn open_and_close(&self, timeout: Duration) -> io::Result<()> {
        let mut client = TcpStream::connect_timeout(&self.entrance, timeout)?;
        drop(self.listener.accept()?);
        client.set_read_timeout(Some(timeout))?;
        client.read_to_end(&mut Vec::new()).map(drop)
    }
}

/// Numbers of connections.
#[derive(Clone, Copy, Default, Serialize)]
pub struct Counts {
    pub completed: u32,
    pub failed: u32,
}

impl Counts {
    pub fn plus(self, other: Self) -> Self {
        Self {
            completed: self.completed + other.completed,
            failed: self.failed + other.failed,
        }
    }
}

/// Connects from the calling thread's namespace to `servers` in turn, until `end`. It catches up after a delay.
pub fn run(servers: &[Server], per_s: u32, end: Instant) -> Result<Counts> {
    let (mut counts, mut due) = (Counts::default(), Instant::now());
    for server in servers.iter().cycle() {
        interrupt::check()?;
        let now = Instant::now();
        if now >= end {
            break;
        }
        thread::sleep(due.saturating_duration_since(now));
        due += Duration::from_secs(1) / per_s;
        if server.open_and_close(TIMEOUT).is_ok() {
            counts.completed += 1;
        } else {
            counts.failed += 1;
            // The connection may arrive late, and must not be taken for the next one.
            while server.listener.accept().is_ok() {}
        }
    }
    Ok(counts)
}
