//! The connection between a controller and its witness process. The controller sends an [`Update`], and waits for the [`Answer`].
//!
//! The sockets have abstract names (unix(7)), which need no disk and vanish with the process. Such names have no permissions,
//! so both sides check the peer's user. Names and messages must stay compatible, because an upgrade uses them.

use std::io;
use std::net::SocketAddr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use drover_proto::v1::Revocations;
use nix::unistd::{Pid, geteuid};
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};

/// Maximum size of a message, in bytes. The longest list of revocations fits.
const MESSAGE_BYTES_MAX: u32 = 4 << 20;

#[derive(Message)]
pub(super) struct Update {
    /// Absent: unchanged.
    #[prost(message, optional, tag = "1")]
    pub(super) revocations: Option<Revocations>,
    /// Whether the certificate files may have changed.
    #[prost(bool, tag = "2")]
    pub(super) reload_certificate: bool,
}

#[derive(Message)]
pub(super) struct Answer {
    /// The order with which the process was started.
    #[prost(string, tag = "1")]
    pub(super) order: String,
    /// Why the process cannot serve. Absent: it serves.
    #[prost(string, optional, tag = "2")]
    pub(super) failure: Option<String>,
}

/// The socket names for a controller. No two running controllers share a configuration file or a `listen` address, and with
/// a name for each, a controller still finds its witness process after one of them has changed.
pub(super) fn socket_names(config_file: &Path, listen: SocketAddr) -> [String; 2] {
    let file = blake3::hash(config_file.as_os_str().as_bytes());
    [
        format!("drover-witness/{file}"),
        format!("drover-witness/{listen}"),
    ]
}

pub(super) fn listen(name: &str) -> io::Result<UnixListener> {
    UnixListener::bind(format!("\0{name}"))
}

/// Connects to the running witness process, if there is one. This also succeeds if the process hangs.
pub(super) async fn connect(names: &[String]) -> Option<(UnixStream, Pid)> {
    for name in names {
        if let Ok(stream) = UnixStream::connect(format!("\0{name}")).await
            && let Some(pid) = trusted_peer(&stream)
        {
            return Some((stream, pid));
        }
    }
    None
}

/// The peer's process id, if the peer has this process's user and is visible in its PID namespace.
pub(super) fn trusted_peer(stream: &UnixStream) -> Option<Pid> {
    let peer = stream.peer_cred().ok()?;
    let pid = peer.pid()?;
    (peer.uid() == geteuid().as_raw() && pid > 0).then_some(Pid::from_raw(pid))
}

pub(super) async fn send(stream: &mut UnixStream, message: &impl Message) -> io::Result<()> {
    let length = u32::try_from(message.encoded_len()).map_err(io::Error::other)?;
    let mut frame = length.to_le_bytes().to_vec();
    frame.extend(message.encode_to_vec());
    stream.write_all(&frame).await
}

pub(super) async fn receive<T: Message + Default>(stream: &mut UnixStream) -> io::Result<T> {
    let length = stream.read_u32_le().await?;
    if length > MESSAGE_BYTES_MAX {
        let problem = format!("a message has {length} bytes, expected at most {MESSAGE_BYTES_MAX}");
        return Err(io::Error::other(problem));
    }
    let mut bytes = vec![0; length as usize];
    stream.read_exact(&mut bytes).await?;
    T::decode(bytes.as_slice()).map_err(io::Error::other)
}
