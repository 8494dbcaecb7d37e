//! Creates persistent TAPs, which a VMM opens by name (Linux, Documentation/networking/tuntap). Netlink deletes them.
#![allow(unsafe_code, reason = "ioctls that no crate wraps")]

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;

/// The device node for creating and opening TAPs.
const TUN: &str = "/dev/net/tun";
/// Ethernet frames with a virtio-net header and no packet information header.
const FLAGS: libc::c_int = libc::IFF_TAP | libc::IFF_NO_PI | libc::IFF_VNET_HDR;

/// Creates a persistent TAP that is down, multi-queue if `several`. Its owner is the VMMs' user, so that a VMM may open it
/// without any privilege.
///
/// # Errors
/// The kernel's error, EBUSY if the TAP is already open.
pub fn make(name: &str, owner: u32, several: bool) -> io::Result<()> {
    let tap = open(name, several)?;
    set(&tap, libc::TUNSETOWNER, owner.into())?;
    set(&tap, libc::TUNSETPERSIST, 1)
}

/// Opens the TAP, creating it if needed. Unless it is persistent, it is deleted when the file is closed.
///
/// # Errors
/// The kernel's error.
pub fn open(name: &str, several: bool) -> io::Result<File> {
    let tap = usable()?;
    // SAFETY: all zeros is a valid `ifreq`.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    if name.is_empty() || name.len() >= request.ifr_name.len() {
        return Err(io::Error::from(io::ErrorKind::InvalidInput));
    }
    for (to, from) in request.ifr_name.iter_mut().zip(name.bytes()) {
        *to = libc::c_char::from_ne_bytes([from]);
    }
    let flags = FLAGS | if several { libc::IFF_MULTI_QUEUE } else { 0 };
    request.ifr_ifru.ifru_flags =
        libc::c_short::try_from(flags).map_err(|_| io::Error::from(io::ErrorKind::InvalidInput))?;
    // SAFETY: the descriptor is open and TUNSETIFF reads and writes one `ifreq`, which lives past the call.
    let outcome = unsafe { libc::ioctl(tap.as_raw_fd(), libc::TUNSETIFF, &raw mut request) };
    if outcome < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(tap)
}

/// Opens `/dev/net/tun`.
///
/// # Errors
/// The device does not exist, or this user may not open it.
pub fn usable() -> io::Result<File> {
    OpenOptions::new()
        .read(true)
        .write(true)
        .custom_flags(libc::O_NONBLOCK)
        .open(TUN)
}

fn set(tap: &File, what: libc::Ioctl, value: libc::c_ulong) -> io::Result<()> {
    // SAFETY: the descriptor is open, and these ioctls take a number, no pointer.
    let outcome = unsafe { libc::ioctl(tap.as_raw_fd(), what, value) };
    if outcome < 0 {
        Err(io::Error::last_os_error())
    } else {
        Ok(())
    }
}
