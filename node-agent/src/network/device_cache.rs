//! The host's devices and addresses, which are listed again only after the kernel has reported a change (rtnetlink(7)).

use std::io;
use std::net::IpAddr;
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::sys::socket::{MsgFlags, SockProtocol, recv};

use super::links::netlink_socket;
use super::plan::Link;

const GROUPS: u32 = (libc::RTMGRP_LINK | libc::RTMGRP_IPV4_IFADDR | libc::RTMGRP_IPV6_IFADDR).unsigned_abs();
/// Cache lifetime. The kernel sends no event when some settings change on a device that is down.
const AGE_MAX: Duration = Duration::from_secs(60);

/// The devices, and the addresses with their interface indexes.
pub(super) type Devices = (Vec<Link>, Vec<(u32, IpAddr)>);

/// The latest list of devices.
#[derive(Default)]
pub(super) struct DeviceCache {
    /// The cached list, its time, and a socket that has received all events since then.
    listed: Option<(Devices, Instant, OwnedFd)>,
}

impl DeviceCache {
    /// The cached device list; `None` if it may be stale.
    pub(super) fn current(&mut self) -> Option<&Devices> {
        self.listed.take_if(|(_, at, events)| {
            at.elapsed() >= AGE_MAX
                || recv(events.as_raw_fd(), &mut [0], MsgFlags::empty()) != Err(Errno::EAGAIN)
        });
        self.listed.as_ref().map(|(devices, ..)| devices)
    }

    pub(super) async fn fill(list: impl Future<Output = io::Result<Devices>>) -> io::Result<(Self, Devices)> {
        let events = netlink_socket(SockProtocol::NetlinkRoute, GROUPS)?;
        let devices = list.await?;
        let listed = Some((devices.clone(), Instant::now(), events));
        Ok((Self { listed }, devices))
    }
}
