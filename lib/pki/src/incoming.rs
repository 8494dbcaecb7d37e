//! Limits the connections of a server, in total and per network.
//!
//! Anyone who can reach the port can connect, and is asked for a certificate only in the following seconds
//! ([`crate::Credentials::tonic_server`]). Without a limit, strangers could use up the file descriptors that the process
//! needs for its store and its cluster.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::io::{self, IoSlice};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::time::{Sleep, sleep};
use tokio_stream::Stream;
use tonic::transport::server::{Connected, TcpConnectInfo};

use crate::liveness::minimize_delay;

/// Pause before the next accept if the system is out of descriptors or memory, which would fail again at once.
const PAUSE: Duration = Duration::from_millis(100);
/// Connections that wait to be accepted. All hosts may connect at once.
const BACKLOG: u32 = 1024;
/// Shortest time between two log entries about refused connections.
const REFUSAL_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Connection limits.
#[derive(Clone, Copy, Debug)]
pub struct Room {
    /// In total.
    pub all: usize,
    /// From one IPv4 address or one IPv6 /64 network.
    pub neighbours: usize,
}

#[derive(Debug, Default)]
struct Taken {
    all: usize,
    by_neighbourhood: HashMap<IpAddr, usize>,
}

/// Counts what is open within a [`Room`].
#[derive(Debug)]
pub struct Places {
    room: Room,
    taken: Mutex<Taken>,
}

impl Places {
    /// All places are free.
    pub fn new(room: Room) -> Arc<Self> {
        let taken = Mutex::default();
        Arc::new(Self { room, taken })
    }

    fn taken(&self) -> MutexGuard<'_, Taken> {
        self.taken.lock().expect("no holder of this lock panics")
    }

    /// A place for this address, if one is free.
    pub fn take(self: &Arc<Self>, address: IpAddr) -> Option<Place> {
        self.take_within(address, self.room.neighbours)
    }

    fn take_within(self: &Arc<Self>, address: IpAddr, neighbours_max: usize) -> Option<Place> {
        let neighbourhood = neighbourhood(address);
        let mut taken = self.taken();
        let neighbours = taken.by_neighbourhood.get(&neighbourhood).copied().unwrap_or(0);
        if taken.all >= self.room.all || neighbours >= neighbours_max {
            return None;
        }
        taken.all += 1;
        taken.by_neighbourhood.insert(neighbourhood, neighbours + 1);
        Some(Place {
            places: self.clone(),
            neighbourhood,
        })
    }
}

/// The addresses that one client can use: an IPv6 client has a whole /64 network.
pub fn neighbourhood(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => {
            let [a, b, c, d, ..] = address.segments();
            Ipv6Addr::new(a, b, c, d, 0, 0, 0, 0).into()
        }
        address => address,
    }
}

/// Releases its place when dropped.
#[derive(Debug)]
pub struct Place {
    places: Arc<Places>,
    neighbourhood: IpAddr,
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut taken = self.places.taken();
        taken.all -= 1;
        if let Entry::Occupied(mut neighbours) = taken.by_neighbourhood.entry(self.neighbourhood) {
            *neighbours.get_mut() -= 1;
            if *neighbours.get() == 0 {
                neighbours.remove();
            }
        }
    }
}

/// Listens at `addr`, even if the machine gets that address only later. Use it inside a tokio runtime.
///
/// # Errors
/// The port is in use.
pub fn listen_at(addr: SocketAddr) -> io::Result<TcpListener> {
    let socket = match addr {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    // Linux applies this option to both families.
    SockRef::from(&socket).set_freebind_v4(true)?;
    socket.set_reuseaddr(true)?;
    socket.bind(addr)?;
    socket.listen(BACKLOG)
}

/// Accepts connections within the limits.
pub struct Incoming {
    listener: TcpListener,
    /// The listener at the machine's second address. The two change places, so that neither starves the other.
    other: Option<TcpListener>,
    places: Arc<Places>,
    is_proxy: Box<dyn Fn(IpAddr) -> bool + Send + Sync>,
    pause: Option<Pin<Box<Sleep>>>,
    last_logged: Option<Instant>,
}

impl Incoming {
    /// Accepts connections from `listener`.
    pub fn new(listener: TcpListener, room: Room) -> Self {
        Self {
            listener,
            other: None,
            places: Places::new(room),
            is_proxy: Box::new(|_| false),
            pause: None,
            last_logged: None,
        }
    }

    /// Also accepts connections at the same port of `second_ip`, even if the machine gets that address only later.
    ///
    /// # Errors
    /// The port is in use there.
    pub fn also_at(mut self, second_ip: Option<IpAddr>) -> io::Result<Self> {
        let Some(ip) = second_ip else { return Ok(self) };
        let first = self.listener.local_addr()?;
        let has_family = first.is_ipv4() == ip.is_ipv4()
            || (first.is_ipv6() && !SockRef::from(&self.listener).only_v6()?);
        if first.ip() == ip || (first.ip().is_unspecified() && has_family) {
            return Ok(self);
        }
        self.other = Some(listen_at(SocketAddr::new(ip, first.port()))?);
        Ok(self)
    }

    fn poll_accept(&mut self, context: &mut Context<'_>) -> Poll<io::Result<(TcpStream, SocketAddr)>> {
        let Some(other) = &mut self.other else {
            return self.listener.poll_accept(context);
        };
        std::mem::swap(&mut self.listener, other);
        match self.listener.poll_accept(context) {
            Poll::Pending => other.poll_accept(context),
            accepted => accepted,
        }
    }

    /// Limits proxies only by the total, because each connects for many clients.
    #[must_use]
    pub fn with_proxies(mut self, is_proxy: impl Fn(IpAddr) -> bool + Send + Sync + 'static) -> Self {
        self.is_proxy = Box::new(is_proxy);
        self
    }

    fn tell(&mut self, what: std::fmt::Arguments<'_>) {
        if self
            .last_logged
            .is_none_or(|last_logged| last_logged.elapsed() >= REFUSAL_LOG_INTERVAL)
        {
            self.last_logged = Some(Instant::now());
            tracing::warn!("{what}");
        }
    }
}

impl Stream for Incoming {
    type Item = io::Result<Connection>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some(pause) = &mut self.pause {
                ready!(pause.as_mut().poll(context));
                self.pause = None;
            }
            match ready!(self.poll_accept(context)) {
                Ok((stream, peer)) => {
                    let Room { all, neighbours } = self.places.room;
                    let share = if (self.is_proxy)(peer.ip()) {
                        all
                    } else {
                        neighbours
                    };
                    let Some(place) = self.places.take_within(peer.ip(), share) else {
                        self.tell(format_args!(
                            "a connection from {peer} is refused: there may be {all} in all, and {neighbours} from one address"
                        ));
                        continue;
                    };
                    if let Err(error) = minimize_delay(&stream) {
                        tracing::debug!(%peer, %error, "TCP_NODELAY");
                    }
                    return Poll::Ready(Some(Ok(Connection {
                        stream,
                        _place: place,
                    })));
                }
                // The peer has already disconnected.
                Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {}
                Err(error) => {
                    self.tell(format_args!("no connection can be taken: {error}"));
                    self.pause = Some(Box::pin(sleep(PAUSE)));
                }
            }
        }
    }
}

/// A connection that counts towards the limits.
#[derive(Debug)]
pub struct Connection {
    stream: TcpStream,
    _place: Place,
}

impl Connected for Connection {
    type ConnectInfo = TcpConnectInfo;

    fn connect_info(&self) -> Self::ConnectInfo {
        self.stream.connect_info()
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, into)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, data)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, data)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "in a test, unwrap is the check")]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio_stream::StreamExt;

    use super::*;

    #[tokio::test]
    async fn who_opens_many_connections_leaves_room_for_others_and_has_it_back_once_they_end() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let at = listener.local_addr().unwrap();
        let room = Room {
            all: 4,
            neighbours: 2,
        };
        let mut incoming = Incoming::new(listener, room);
        let connect = async |from: &str| {
            let socket = TcpSocket::new_v4().unwrap();
            socket.bind(format!("{from}:0").parse().unwrap()).unwrap();
            socket.connect(at).await.unwrap()
        };
        let mut greedy = [connect("127.0.0.2").await, connect("127.0.0.2").await];
        let mut taken = Vec::new();
        for _ in &greedy {
            taken.push(incoming.next().await.unwrap().unwrap());
        }
        let mut refused = connect("127.0.0.2").await;
        let mut other = connect("127.0.0.3").await;
        let mut welcome = incoming.next().await.unwrap().unwrap();
        other.write_all(b"x").await.unwrap();
        assert_eq!(welcome.read_u8().await.unwrap(), b'x');
        assert!(matches!(refused.read(&mut [0]).await, Ok(0) | Err(_)));
        drop(taken);
        assert!(matches!(greedy[0].read(&mut [0]).await, Ok(0) | Err(_)));
        let _again = connect("127.0.0.2").await;
        incoming.next().await.unwrap().unwrap();
        drop(welcome);
        assert_eq!(incoming.places.taken().all, 0);
        assert!(incoming.places.taken().by_neighbourhood.is_empty());
    }

    #[test]
    fn one_network_of_ipv6_is_one_neighbour() {
        let of = |address: &str| neighbourhood(address.parse().unwrap());
        assert_eq!(of("2001:db8:1:2::1"), of("2001:db8:1:2:3:4:5:6"));
        assert_ne!(of("2001:db8:1:2::1"), of("2001:db8:1:3::1"));
        assert_eq!(of("::ffff:192.0.2.1"), of("192.0.2.1"));
        assert_ne!(of("192.0.2.1"), of("192.0.2.2"));
    }
}
