//! Notices changes of a table by any program, including the agent's own `nft`.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};

use nix::sys::socket::{MsgFlags, SockProtocol, recv};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::network::links::netlink_socket;

/// Bit mask of the netlink multicast group `NFNLGRP_NFTABLES`.
const NFTABLES_GROUP: u32 = 1 << 6;
/// The kernel's largest datagram of events (`NLMSG_GOODSIZE`).
const DATAGRAM_BYTES: usize = 8192;

/// Opens a non-blocking netfilter socket subscribed to the multicast `groups`.
pub(super) fn netfilter_socket(groups: u32) -> io::Result<OwnedFd> {
    netlink_socket(SockProtocol::NetlinkNetFilter, groups)
}

pub(super) struct Events {
    socket: AsyncFd<OwnedFd>,
    /// The table's name, encoded as in netlink events.
    name: Vec<u8>,
    changed: AtomicBool,
}

impl Events {
    #[allow(unsafe_code, reason = "tokio registers a descriptor only in unsafe code")]
    pub fn open(table: &str) -> io::Result<Self> {
        let socket = netfilter_socket(NFTABLES_GROUP)?;
        // SAFETY: the descriptor has no other owner, and stays open until it is dropped.
        let socket = unsafe { AsyncFd::register_with_interest(socket, Interest::READABLE) }?;
        Ok(Self {
            socket,
            name: format!("{table}\0").into_bytes(),
            changed: AtomicBool::new(false),
        })
    }

    /// Waits until the table may have changed.
    pub async fn wait(&self) {
        let read = |_: &OwnedFd| -> io::Result<()> {
            self.read()
                .then_some(())
                .ok_or_else(|| io::ErrorKind::WouldBlock.into())
        };
        // The wait fails only when the runtime shuts down.
        if self.socket.async_io(Interest::READABLE, read).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Whether the table may have changed since the last call.
    pub fn take(&self) -> bool {
        self.read();
        self.changed.swap(false, Ordering::SeqCst)
    }

    /// Reads all queued events. Returns whether one concerns the table, or some were lost.
    fn read(&self) -> bool {
        let (mut buffer, mut changed) = ([0; DATAGRAM_BYTES], false);
        loop {
            match recv(self.socket.as_raw_fd(), &mut buffer, MsgFlags::empty()) {
                Ok(bytes) => {
                    changed = changed
                        || buffer[..bytes]
                            .windows(self.name.len())
                            .any(|part| part == self.name)
                }
                Err(nix::Error::ENOBUFS) => changed = true,
                Err(_) => break,
            }
        }
        self.changed.fetch_or(changed, Ordering::SeqCst);
        changed
    }
}
