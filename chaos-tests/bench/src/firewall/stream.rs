//! A TCP stream between two of the agent's TAPs.
//!
//! ```text
//!   client ── eth0 ══ relay ══ TAP ── bridge with the agent's rules ── TAP ══ relay ══ eth0 ── server
//! ```
//!
//! Each end is the kernel's TCP in a namespace, and a relay copies its frames as a VMM does. No guest's virtualization adds to
//! the cost of a frame, so the rules have a larger share than with VMs.
#![allow(unsafe_code, reason = "an ioctl that no crate wraps")]

use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsFd, AsRawFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use drover_node_agent::network::plan::Nic;
use drover_node_agent::network::tap;
use nix::poll::{PollFd, PollFlags, poll};

use super::namespace::{Namespace, join};
use crate::net::ip;

/// A bridge forwards some time after its port was opened, and TCP then repeats its first packet.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// A connection that nobody refuses within this time counts as dropped.
const REFUSAL_TIMEOUT: Duration = Duration::from_millis(500);
/// How long the stream runs before it is measured, and then how long it is measured.
const WARM_UP: Duration = Duration::from_millis(100);
const LENGTH: Duration = Duration::from_millis(500);
/// More than the largest frame with its header.
const BUFFER_BYTES: usize = 128 << 10;
/// How often an idle relay checks whether it is still needed.
const RELAY_WAIT_MS: u8 = 50;

/// What stands in for a guest.
pub struct End {
    namespace: Namespace,
    address: Ipv4Addr,
    /// The agent's TAP, and the namespace's own.
    taps: [File; 2],
}

impl End {
    /// Call it in the agent's namespace.
    pub fn new(nic: &Nic, mtu: u32, has_offloads: bool) -> Result<Self> {
        let (namespace, address) = (Namespace::new()?, nic.ip.context("the NIC has no address")?);
        let own = namespace.run(|| {
            let own = tap::open("eth0", false)?;
            ip(&format!("link set eth0 address {} mtu {mtu} up", nic.mac_text()))?;
            ip(&format!("address add {address}/16 dev eth0"))?;
            Ok(own)
        })?;
        let taps = [tap::open(&nic.tap, nic.several)?, own];
        if has_offloads {
            taps.iter().try_for_each(enable_offloads)?;
        }
        Ok(Self {
            namespace,
            address,
            taps,
        })
    }

    pub fn namespace(&self) -> &Namespace {
        &self.namespace
    }

    /// Whether an attempt to connect to a port without a listener gets no answer.
    pub fn is_dropped(&self, server: &Self, port: u16) -> Result<bool> {
        let address = SocketAddr::from((server.address, port));
        self.namespace.run(|| {
            let attempt = TcpStream::connect_timeout(&address, REFUSAL_TIMEOUT);
            Ok(attempt.is_err_and(|error| error.kind() == ErrorKind::TimedOut))
        })
    }

    /// Sends to `server`, and returns the rate at which that receives.
    pub fn mbit_per_s(&self, server: &Self, port: u16) -> Result<f64> {
        let address = SocketAddr::from((server.address, port));
        let listener = server.namespace.run(|| Ok(TcpListener::bind(address)?))?;
        let connect = || TcpStream::connect_timeout(&address, CONNECT_TIMEOUT).context("connecting");
        let mut sender = self.namespace.run(connect)?;
        let (mut receiver, _) = listener.accept()?;
        sender.set_write_timeout(Some(CONNECT_TIMEOUT))?;
        receiver.set_read_timeout(Some(CONNECT_TIMEOUT))?;
        thread::scope(|scope| {
            // It ends when the receiver is closed.
            scope.spawn(move || {
                let data = vec![0x5a; BUFFER_BYTES];
                while sender.write_all(&data).is_ok() {}
            });
            let rate = receive(&mut receiver, WARM_UP).and_then(|_| receive(&mut receiver, LENGTH));
            drop(receiver);
            rate
        })
    }
}

/// Reads for `length`, and returns the rate in Mbit/s.
fn receive(stream: &mut TcpStream, length: Duration) -> Result<f64> {
    let (mut buffer, began, mut bytes) = (vec![0; BUFFER_BYTES], Instant::now(), 0);
    while began.elapsed() < length {
        bytes += stream.read(&mut buffer).context("receiving")?;
    }
    Ok(bytes as f64 * 8.0 / 1e6 / began.elapsed().as_secs_f64())
}

/// Runs `work` while the frames of `ends` are relayed.
pub fn connected<T: Send>(ends: &[End], work: impl FnOnce() -> T + Send) -> T {
    let is_done = &AtomicBool::new(false);
    thread::scope(|scope| {
        for [outer, inner] in ends.iter().map(|end| &end.taps) {
            scope.spawn(move || relay(outer, inner, is_done));
            scope.spawn(move || relay(inner, outer, is_done));
        }
        let result = join(scope.spawn(work));
        is_done.store(true, Ordering::Relaxed);
        result
    })
}

/// Like a network, it loses the frames that it cannot deliver.
fn relay(mut from: &File, mut to: &File, is_done: &AtomicBool) {
    let mut frame = vec![0; BUFFER_BYTES];
    while !is_done.load(Ordering::Relaxed) {
        match from.read(&mut frame) {
            Ok(bytes) => drop(to.write(&frame[..bytes])),
            Err(_) => drop(poll(
                &mut [PollFd::new(from.as_fd(), PollFlags::POLLIN)],
                RELAY_WAIT_MS,
            )),
        }
    }
}

/// Lets a TAP pass segments of 64 KiB without checksums, as Linux guests do by default.
fn enable_offloads(tap: &File) -> io::Result<()> {
    let offloads = libc::c_ulong::from(libc::TUN_F_CSUM | libc::TUN_F_TSO4);
    // SAFETY: the descriptor is open, and this ioctl takes a number.
    match unsafe { libc::ioctl(tap.as_raw_fd(), libc::TUNSETOFFLOAD, offloads) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}
