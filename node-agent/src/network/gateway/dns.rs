//! The name server of a gateway, for UDP and TCP. It has no cache.
//!
//! The agent may not bind port 53, so a rule translates it to an unprivileged port. The sockets are bound to the gateway's
//! device, so only that network's guests reach them.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket};
use tokio::sync::watch;
use tokio::task::{Id, JoinError, JoinSet};
use tokio::time::{Instant, sleep, timeout};

use super::zone::{Query, Zone};
use crate::network::plan::Link;

const DNS_PORT: u16 = 53;
/// The name server's preferred port. It is fixed, because NAT entries that point to it survive an agent restart.
pub const LOCAL_PORT: u16 = 10_053;
/// Limits on pending forwarded queries and TCP connections, per network and per guest. The excess is dropped.
const PENDING_MAX: usize = 256;
const PENDING_PER_GUEST_MAX: usize = 32;
/// Limit on forwarded queries per guest and period. Each uses a conntrack entry for about one period.
const FORWARDS_PER_GUEST_MAX: u32 = 8_192;
const FORWARDS_PERIOD: Duration = Duration::from_secs(30);
/// The largest datagram in common use (RFC 6891, 6.2.5), bytes.
const DATAGRAM_MAX: usize = 4_096;
/// Timeout per upstream server, chosen so that all three servers are tried within a resolver's 5 s timeout.
const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for one TCP query, including the wait for its arrival.
const TCP_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause after an error of a socket, such as a lack of descriptors.
const ERROR_PAUSE: Duration = Duration::from_millis(100);

/// A running server. It stops when dropped.
pub struct NameServer {
    pub device: u32,
    pub port: u16,
    pub zone: watch::Sender<Zone>,
    _task: JoinSet<()>,
}

impl NameServer {
    pub async fn start(link: &Link, address: Ipv4Addr, zone: Zone) -> io::Result<Self> {
        let (udp, tcp) = match bind(link, address, LOCAL_PORT).await {
            Ok(sockets) => sockets,
            Err(_) => bind(link, address, 0).await?,
        };
        let port = udp.local_addr()?.port();
        let (zone, receiver) = watch::channel(zone);
        let mut task = JoinSet::new();
        task.spawn(serve(Arc::new(udp), tcp, receiver));
        Ok(Self {
            device: link.index,
            port,
            zone,
            _task: task,
        })
    }
}

async fn bind(link: &Link, address: Ipv4Addr, port: u16) -> io::Result<(UdpSocket, TcpListener)> {
    let tcp = TcpSocket::new_v4()?;
    tcp.set_reuseaddr(true)?;
    tcp.bind_device(Some(link.name.as_bytes()))?;
    tcp.bind((address, port).into())?;
    let udp = UdpSocket::bind(tcp.local_addr()?).await?;
    udp.bind_device(Some(link.name.as_bytes()))?;
    Ok((udp, tcp.listen(128)?))
}

/// The running query tasks, with the guest that each task serves.
#[derive(Default)]
struct Pending {
    tasks: JoinSet<()>,
    guests: HashMap<Id, IpAddr>,
}

impl Pending {
    /// Spawns a task for a guest's query, or drops the query if a limit is reached.
    fn start(&mut self, guest: IpAddr, work: impl Future<Output = ()> + Send + 'static) {
        while let Some(ended) = self.tasks.try_join_next_with_id() {
            self.guests
                .remove(&ended.as_ref().map_or_else(JoinError::id, |(id, ())| *id));
        }
        let of_guest = self.guests.values().filter(|other| **other == guest).count();
        if self.guests.len() < PENDING_MAX && of_guest < PENDING_PER_GUEST_MAX {
            self.guests.insert(self.tasks.spawn(work).id(), guest);
        }
    }
}

/// Counts each guest's forwarded queries in the current period.
#[derive(Default)]
struct Quota {
    ends: Option<Instant>,
    used: HashMap<IpAddr, u32>,
}

impl Quota {
    fn take(&mut self, guest: IpAddr, now: Instant) -> bool {
        if self.ends.is_none_or(|ends| now >= ends) {
            self.ends = Some(now + FORWARDS_PERIOD);
            self.used.clear();
        }
        let used = self.used.entry(guest).or_default();
        *used = used.saturating_add(1);
        *used <= FORWARDS_PER_GUEST_MAX
    }
}

/// State shared by a server's tasks.
#[derive(Clone)]
struct Resolver {
    zone: watch::Receiver<Zone>,
    quota: Arc<Mutex<Quota>>,
}

async fn serve(udp: Arc<UdpSocket>, tcp: TcpListener, zone: watch::Receiver<Zone>) {
    let resolver = Resolver {
        zone,
        quota: Arc::default(),
    };
    let (mut pending, mut buffer) = (Pending::default(), vec![0; DATAGRAM_MAX]);
    loop {
        let served = tokio::select! {
            received = udp.recv_from(&mut buffer) => received.map(|(bytes, guest)| {
                serve_datagram(&udp, guest, &buffer[..bytes], &resolver, &mut pending);
            }),
            accepted = tcp.accept() => accepted.map(|(stream, guest)| {
                pending.start(guest.ip(), serve_stream(stream, guest.ip(), resolver.clone()));
            }),
        };
        if served.is_err() {
            sleep(ERROR_PAUSE).await;
        }
    }
}

/// Handles one UDP query. Send errors are ignored, because the guest retries.
fn serve_datagram(
    udp: &Arc<UdpSocket>,
    guest: SocketAddr,
    message: &[u8],
    resolver: &Resolver,
    pending: &mut Pending,
) {
    let Some(query) = Query::parse(message) else {
        return;
    };
    // Answer local names first, so that they resolve even when slow upstream servers have exhausted the query limits.
    if let Some(response) = resolver.zone.borrow().answer(&query) {
        let _ = udp.try_send_to(&response, guest);
        return;
    }
    let (udp, message, resolver) = (udp.clone(), message.to_vec(), resolver.clone());
    pending.start(guest.ip(), async move {
        if let Some(response) = resolve(&message, guest.ip(), &resolver, false).await {
            let _ = udp.try_send_to(&response, guest);
        }
    });
}

async fn serve_stream(mut stream: TcpStream, guest: IpAddr, resolver: Resolver) {
    loop {
        let exchange = async {
            let message = read_message(&mut stream).await.ok()?;
            let response = resolve(&message, guest, &resolver, true).await?;
            write_message(&mut stream, &response).await.ok()
        };
        if !matches!(timeout(TCP_TIMEOUT, exchange).await, Ok(Some(()))) {
            return;
        }
    }
}

async fn resolve(message: &[u8], guest: IpAddr, resolver: &Resolver, by_tcp: bool) -> Option<Vec<u8>> {
    let Resolver { zone, quota } = resolver;
    let query = Query::parse(message)?;
    let own = zone.borrow().answer(&query);
    if own.is_some() {
        return own;
    }
    if !quota.lock().take(guest, Instant::now()) {
        return Some(query.failure());
    }
    let upstream = zone.borrow().upstream.clone();
    for server in upstream {
        if let Ok(Ok(response)) = timeout(UPSTREAM_TIMEOUT, ask(server, message, by_tcp)).await
            && query.is_answered_by(&response)
        {
            return Some(response);
        }
    }
    Some(query.failure())
}

/// Each query has a socket of its own, and so a random source port (RFC 5452, 9.2).
async fn ask(server: IpAddr, message: &[u8], by_tcp: bool) -> io::Result<Vec<u8>> {
    if by_tcp {
        let mut stream = TcpStream::connect((server, DNS_PORT)).await?;
        // Avoid `TIME_WAIT`, which would block local ports for a minute; migrations need those ports.
        stream.set_zero_linger()?;
        write_message(&mut stream, message).await?;
        return read_message(&mut stream).await;
    }
    let any: IpAddr = match server {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect((server, DNS_PORT)).await?;
    socket.send(message).await?;
    let mut response = vec![0; DATAGRAM_MAX];
    let bytes = socket.recv(&mut response).await?;
    response.truncate(bytes);
    Ok(response)
}

async fn read_message(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let length = stream.read_u16().await?;
    let mut message = vec![0; usize::from(length)];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

async fn write_message(stream: &mut TcpStream, message: &[u8]) -> io::Result<()> {
    let length = u16::try_from(message.len()).map_err(io::Error::other)?;
    stream
        .write_all(&[&length.to_be_bytes()[..], message].concat())
        .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dns_forwarding_quota_applies_per_guest_and_period() {
        let (mut quota, now) = (Quota::default(), Instant::now());
        let [flooding, other] = [5, 6].map(|host| IpAddr::from([10, 70, 0, host]));
        let forwarded = (0..2 * FORWARDS_PER_GUEST_MAX).filter(|_| quota.take(flooding, now));
        assert_eq!(forwarded.count(), FORWARDS_PER_GUEST_MAX as usize);
        assert!(quota.take(other, now));
        assert!(quota.take(flooding, now + FORWARDS_PERIOD));
    }

    #[tokio::test]
    async fn pending_queries_are_limited_per_guest_and_per_network() {
        let mut pending = Pending::default();
        for guest in 1..=20_u8 {
            for _ in 0..100 {
                pending.start([10, 70, 0, guest].into(), std::future::pending());
            }
            assert_eq!(
                pending.tasks.len(),
                PENDING_MAX.min(usize::from(guest) * PENDING_PER_GUEST_MAX)
            );
        }
    }
}
