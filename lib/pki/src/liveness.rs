//! Tells a slow peer from a dead one.
//!
//! | peer | detected by | after |
//! | --- | --- | --- |
//! | its machine or link is dead | TCP: sent data is not acknowledged ([`dial_watched`]) | seconds |
//! | its process hangs | HTTP/2: a ping is not answered | [`PING_TIMEOUT`] |
//!
//! A ping waits behind all data that was written before it, and then for the peer's process. Its time limit is not extended
//! by data that moves meanwhile. So that limit is long, and sockets hold little unsent data. Acknowledgements come from the
//! peer's kernel and each one counts as progress, so their limit can be short.

use std::io;
use std::time::Duration;

use socket2::SockRef;
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Time limit for the answer to an HTTP/2 ping. Released agents abandon an import that another host delays for 60 s.
pub const PING_TIMEOUT: Duration = Duration::from_secs(45);
/// Unsent bytes above which a socket accepts no more. Data in flight does not count, so this does not limit throughput.
const UNSENT_BYTES_MAX: u32 = 64 << 10;
/// Lowest rate for which time limits allow, in bytes per second: 100 kbit/s.
const RATE_MIN: u64 = 12_500;

/// The time to add to a time limit for `bytes` that have to cross a slow link.
pub fn transfer_time(bytes: usize) -> Duration {
    Duration::from_micros((bytes as u64).saturating_mul(1_000_000) / RATE_MIN)
}

/// Keeps small messages from waiting, for more data or behind it.
pub(crate) fn minimize_delay(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    // Some sandboxes lack this option, and the connection works without it.
    if let Err(error) = SockRef::from(stream).set_tcp_notsent_lowat(UNSENT_BYTES_MAX) {
        tracing::debug!(%error, "TCP_NOTSENT_LOWAT");
    }
    Ok(())
}

/// Connects to `ip:port`, without delay for small messages.
pub async fn dial(addr: String) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(addr).await?;
    minimize_delay(&stream)?;
    Ok(stream)
}

/// [`dial`] with a time limit. Unlike `Endpoint::connect_timeout` it excludes the TLS handshake, for which a busy peer needs
/// longer.
pub async fn dial_within(addr: String, limit: Duration) -> io::Result<TcpStream> {
    let dialed = timeout(limit, dial(addr)).await;
    dialed.map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "connection timed out"))?
}

/// [`dial_within`] for a connection that also fails later if the peer's machine accepts none of the pending data for `limit`.
/// An idle connection needs pings or TCP keepalives for that.
pub async fn dial_watched(addr: String, limit: Duration) -> io::Result<TcpStream> {
    let stream = dial_within(addr, limit).await?;
    SockRef::from(&stream).set_tcp_user_timeout(Some(limit))?;
    Ok(stream)
}
