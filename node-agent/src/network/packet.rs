//! A socket for whole frames of one device (packet(7)), which receives only frames that show addresses: ARP, neighbour discovery and DHCP
//! requests. The kernel filters out all others.
#![allow(unsafe_code, reason = "no crate makes packet sockets with a filter")]

use std::io;
use std::mem::{size_of, zeroed};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};

use nix::sys::socket::{MsgFlags, recv, send};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// The longest frame that is read, bytes: all frames that pass the filter are far shorter.
pub const FRAME_MAX: usize = 1_514;

/// A non-blocking packet socket bound to one device.
pub struct PacketSocket(AsyncFd<OwnedFd>);

impl PacketSocket {
    /// Opens a socket for the device with this index. Pass 0 for no device, to test for permission.
    ///
    /// # Errors
    /// The kernel's error, EPERM without CAP_NET_RAW.
    pub fn open(device: u32) -> io::Result<Self> {
        let kind = libc::SOCK_RAW | libc::SOCK_CLOEXEC | libc::SOCK_NONBLOCK;
        // With protocol 0 the socket receives nothing before it is bound.
        // SAFETY: the call takes no pointers and only creates a descriptor.
        let made = check(unsafe { libc::socket(libc::AF_PACKET, kind, 0) })?;
        // SAFETY: the descriptor was just made and is owned by nothing else.
        let socket = unsafe { OwnedFd::from_raw_fd(made) };
        let filter = program();
        let program = libc::sock_fprog {
            len: u16::try_from(filter.len()).map_err(io::Error::other)?,
            filter: filter.as_ptr().cast_mut(),
        };
        option(&socket, libc::SOL_SOCKET, libc::SO_ATTACH_FILTER, &program)?;
        let on: libc::c_int = 1;
        option(&socket, libc::SOL_PACKET, libc::PACKET_IGNORE_OUTGOING, &on)?;
        if device != 0 {
            let all = u16::try_from(libc::ETH_P_ALL).map_err(io::Error::other)?;
            // SAFETY: the struct holds only integers and integer arrays, so all zeros is valid.
            let mut address: libc::sockaddr_ll = unsafe { zeroed() };
            address.sll_family = u16::try_from(libc::AF_PACKET).map_err(io::Error::other)?;
            address.sll_protocol = all.to_be();
            address.sll_ifindex = i32::try_from(device).map_err(io::Error::other)?;
            // SAFETY: reads one address of the given length.
            check(unsafe {
                libc::bind(
                    socket.as_raw_fd(),
                    (&raw const address).cast(),
                    length::<libc::sockaddr_ll>(),
                )
            })?;
        }
        // SAFETY: the descriptor has no other owner, and stays open and unchanged until it is dropped.
        let registered = unsafe { AsyncFd::register_with_interest(socket, Interest::READABLE) };
        Ok(Self(registered?))
    }

    /// Receives the next incoming frame of the device.
    ///
    /// # Errors
    /// The device is gone or down.
    pub async fn next<'a>(&self, buffer: &'a mut [u8; FRAME_MAX]) -> io::Result<&'a [u8]> {
        let bytes = self
            .0
            .async_io(Interest::READABLE, |socket| {
                Ok(recv(socket.as_raw_fd(), buffer, MsgFlags::empty())?)
            })
            .await?;
        Ok(&buffer[..bytes])
    }

    /// Sends a frame through the device. If its queue is full the frame is lost, as on a cable.
    ///
    /// # Errors
    /// The device is gone or down.
    pub fn send(&self, frame: &[u8]) -> io::Result<()> {
        match send(self.0.get_ref().as_raw_fd(), frame, MsgFlags::MSG_DONTWAIT) {
            Ok(_) | Err(nix::Error::EAGAIN | nix::Error::ENOBUFS) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

fn check(result: libc::c_int) -> io::Result<libc::c_int> {
    if result < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(result)
}

fn length<T>() -> libc::socklen_t {
    libc::socklen_t::try_from(size_of::<T>()).expect("a small structure")
}

fn option<T>(socket: &OwnedFd, level: libc::c_int, name: libc::c_int, value: &T) -> io::Result<()> {
    // SAFETY: reads one value of the given length; what it points to lives past the call.
    let outcome = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            level,
            name,
            std::ptr::from_ref(value).cast(),
            length::<T>(),
        )
    };
    check(outcome).map(drop)
}

/// The filter, in the instructions of Documentation/networking/filter.rst. Offsets are those of an Ethernet frame without a VLAN tag.
fn program() -> [libc::sock_filter; 18] {
    const LOAD_BYTE: u32 = libc::BPF_LD | libc::BPF_B | libc::BPF_ABS;
    const LOAD_HALF: u32 = libc::BPF_LD | libc::BPF_H | libc::BPF_ABS;
    const LOAD_BEHIND: u32 = libc::BPF_LD | libc::BPF_H | libc::BPF_IND;
    const HEADER_LENGTH: u32 = libc::BPF_LDX | libc::BPF_B | libc::BPF_MSH;
    const EQUALS: u32 = libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K;
    const HAS_BITS: u32 = libc::BPF_JMP | libc::BPF_JSET | libc::BPF_K;
    const RETURN: u32 = libc::BPF_RET | libc::BPF_K;
    let step = |code: u32, k: u32, yes: u8, no: u8| libc::sock_filter {
        code: u16::try_from(code).unwrap_or_default(),
        jt: yes,
        jf: no,
        k,
    };
    [
        step(LOAD_HALF, 12, 0, 0),
        step(EQUALS, 0x0806, 14, 0), // ARP: accept
        step(EQUALS, 0x0800, 0, 7),  // IPv4, else try IPv6
        step(LOAD_BYTE, 23, 0, 0),
        step(EQUALS, 17, 0, 12), // UDP
        step(LOAD_HALF, 20, 0, 0),
        step(HAS_BITS, 0x1fff, 10, 0), // not the first fragment: drop
        step(HEADER_LENGTH, 14, 0, 0),
        step(LOAD_BEHIND, 16, 0, 0),
        step(EQUALS, 67, 6, 7), // DHCP server port: accept
        step(EQUALS, 0x86dd, 0, 6),
        step(LOAD_BYTE, 20, 0, 0),
        step(EQUALS, 58, 0, 4), // ICMPv6
        step(LOAD_BYTE, 54, 0, 0),
        step(EQUALS, 135, 1, 0), // neighbour solicitation
        step(EQUALS, 136, 0, 1), // neighbour advertisement
        step(RETURN, u32::MAX, 0, 0),
        step(RETURN, 0, 0, 0),
    ]
}
