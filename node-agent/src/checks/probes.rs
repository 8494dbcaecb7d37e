//! Checks that another host's migration, tunnel and witness traffic reaches this host through all firewalls and switches.
//!
//! ```text
//!   prober                                 listener, on a port like that of a migration
//!   connects ────────────────────────────►
//!            ◄──────────────────────────── a token for the datagrams; 0 if it cannot watch the tunnels' port
//!   64 KiB by TCP ───────────────────────► needs packets of the full size
//!            ◄──────────────────────────── 0
//!   a small and a full datagram to 4789 ─► seen by a raw socket, behind the firewall and beside the kernel's tunnels
//!            ◄──────────────────────────── the size of each
//! ```
//!
//! Probes are not authenticated: an outsider who connects in time learns only that the port is reachable.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use drover_proto::v1::{HostCheck, ProbeHostRequest};
use drover_proto::{ApiError, Code, VXLAN_PORT};
use futures_util::future::join_all;
use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, socket};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::task::JoinSet;
use tokio::time::{interval, timeout};

/// Maximum time for which a host listens for probes.
const LISTEN_TIME: Duration = Duration::from_secs(10);
/// Maximum number of connections that one listener accepts.
const CONNECTIONS_MAX: u32 = 4;
/// Maximum number of hosts that the controllers ask to probe. The listener closes after that many probes.
const PROBERS: usize = 2;
/// Time limit of each step of a probe; a lost SYN is repeated after one second.
const STEP_TIMEOUT: Duration = Duration::from_secs(2);
/// Resend interval of the probe datagrams. The raw socket drops datagrams while the tunnels are busy.
const DATAGRAM_INTERVAL: Duration = Duration::from_millis(50);
const TCP_BYTES: usize = 64 << 10;
/// Prefix of each datagram, before the token. VXLAN's valid-VNI flag is not set, so a tunnel discards the datagram.
const MAGIC: &[u8] = b"\0drover host check";
/// Size of the VXLAN and Ethernet headers in a tunnel datagram, in bytes.
const TUNNEL_HEADERS: u32 = 8 + 14;
const UDP_HEADER: usize = 8;

/// Binds a port at `ip`; returns it, and the future that answers probes. `tunnels`: the host's address in tunnels.
pub async fn listen(ip: IpAddr, tunnels: Option<IpAddr>) -> io::Result<(u16, impl Future<Output = ()>)> {
    let listener = TcpListener::bind((ip, 0)).await?;
    let port = listener.local_addr()?.port();
    let serving = serve(listener, port, tunnels);
    Ok((port, async {
        timeout(LISTEN_TIME, serving).await.unwrap_or_default()
    }))
}

async fn serve(listener: TcpListener, port: u16, tunnels: Option<IpAddr>) {
    let mut answers = JoinSet::new();
    let (mut accepted, mut answered) = (0, 0);
    while answered < PROBERS {
        tokio::select! {
            connection = listener.accept(), if accepted < CONNECTIONS_MAX => {
                // Each prober needs its own token, because every raw socket sees the datagrams of all probers.
                let token = u32::from(port) << 16 | accepted;
                accepted += 1;
                if let Ok((stream, _)) = connection {
                    answers.spawn(answer(stream, tunnels, token));
                }
            }
            Some(result) = answers.join_next() => answered += usize::from(matches!(result, Ok(Ok(())))),
            else => break,
        }
    }
}

/// A socket that gets a copy of each UDP datagram that the firewall has accepted. It needs `CAP_NET_RAW`.
fn watch_datagrams(own: IpAddr) -> io::Result<UdpSocket> {
    let family = match own {
        IpAddr::V4(_) => AddressFamily::Inet,
        IpAddr::V6(_) => AddressFamily::Inet6,
    };
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    UdpSocket::from_std(socket(family, SockType::Raw, flags, SockProtocol::Udp)?.into())
}

/// The payload size if the raw `packet` is a probe with this token. IPv4 packets begin with the IP header.
fn probe_bytes(packet: &[u8], is_ipv4: bool, token: u32) -> Option<u16> {
    let header = if is_ipv4 {
        usize::from(packet.first()? & 0xf) * 4
    } else {
        0
    };
    let (udp, payload) = packet.get(header..)?.split_at_checked(UDP_HEADER)?;
    let is_probe =
        udp[2..4] == VXLAN_PORT.to_be_bytes() && payload.starts_with(&[MAGIC, &token.to_be_bytes()].concat());
    u16::try_from(payload.len()).ok().filter(|_| is_probe)
}

async fn answer(mut stream: TcpStream, tunnels: Option<IpAddr>, token: u32) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let watch = tunnels.and_then(|own| Some((watch_datagrams(own).ok()?, own.is_ipv4())));
    stream.write_u32(if watch.is_some() { token } else { 0 }).await?;
    let mut buffer = vec![0; TCP_BYTES];
    stream.read_exact(&mut buffer).await?;
    stream.write_u16(0).await?;
    let Some((raw, is_ipv4)) = watch else {
        return Ok(());
    };
    loop {
        tokio::select! {
            // The prober has closed the connection.
            _ = stream.read_u8() => return Ok(()),
            received = raw.recv(&mut buffer) => {
                if let Some(bytes) = probe_bytes(&buffer[..received?], is_ipv4, token) {
                    stream.write_u16(bytes).await?;
                }
            }
        }
    }
}

async fn step<T>(step: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let late = |_| io::Error::new(io::ErrorKind::TimedOut, "no answer");
    timeout(STEP_TIMEOUT, step).await.map_err(late)?
}

/// Probes another host from the host `from`, whose address in tunnels is `tunnels`.
pub async fn probe(
    from: &str,
    tunnels: Option<IpAddr>,
    request: &ProbeHostRequest,
) -> Result<Vec<HostCheck>, ApiError> {
    let addrs = request.witness_addrs.iter().take(drover_witness::ADDRS_MAX);
    let witness = join_all(addrs.filter_map(|addr| Some(probe_witness(from, addr.parse().ok()?))));
    let (checks, of_witness) = tokio::join!(probe_transfers(from, tunnels, request), witness);
    Ok(checks?
        .into_iter()
        .chain(of_witness.into_iter().flatten())
        .collect())
}

/// Returns a warning if the witness on the other host accepts no connection at `addr`.
async fn probe_witness(from: &str, addr: SocketAddr) -> Option<HostCheck> {
    let error = step(TcpStream::connect(addr)).await.err()?;
    Some(HostCheck::warning(
        "ports",
        format!("{from} does not reach the witness at {addr}: {error}"),
        format!(
            "allow TCP port {} from hosts and controllers, in all firewalls",
            addr.port()
        ),
    ))
}

/// Probes the network paths that migrations and tunnels use.
async fn probe_transfers(
    from: &str,
    tunnels: Option<IpAddr>,
    request: &ProbeHostRequest,
) -> Result<Vec<HostCheck>, ApiError> {
    let addr: SocketAddr = request.addr.parse().map_err(|_| {
        let message = format!("addr is {:?}, expected an IP address and a port", request.addr);
        ApiError::new(Code::InvalidArgument, message).field("addr")
    })?;
    let connected = step(async {
        let mut stream = TcpStream::connect(addr).await?;
        Ok((stream.read_u32().await?, stream))
    });
    let (token, mut stream) = match connected.await {
        Ok(connected) => connected,
        Err(error) => {
            return Ok(vec![HostCheck::failed(
                "ports",
                format!("migrations from {from} do not reach {addr}: {error}"),
                "allow the TCP ports of net.ipv4.ip_local_port_range between hosts, in all firewalls",
            )]);
        }
    };
    let sent = step(async {
        stream.write_all(&vec![0; TCP_BYTES]).await?;
        stream.read_u16().await
    });
    if let Err(error) = sent.await {
        return Ok(vec![lost_large(format!(
            "large packets from {from} to {} are lost: {error}",
            addr.ip()
        ))]);
    }
    let mut checks = vec![HostCheck::ok("ports", format!("migrations from {from} arrive"))];
    let ends = tunnels.zip(request.vxlan.parse::<IpAddr>().ok());
    if let Some((own, other)) = ends.filter(|_| token != 0) {
        let bytes = u16::try_from(request.tunnel_mtu.saturating_add(TUNNEL_HEADERS)).unwrap_or(u16::MAX);
        checks.push(probe_tunnels(from, &mut stream, (own, other), token, bytes).await);
    }
    Ok(checks)
}

fn lost_large(message: String) -> HostCheck {
    let remedy = "give both hosts and the switches between them the same MTU: ip link set DEVICE mtu BYTES";
    HostCheck::failed("mtu", message, remedy)
}

/// Sends small and large datagrams until a large one, of size `bytes`, arrives or the step times out.
async fn probe_tunnels(
    from: &str,
    stream: &mut TcpStream,
    (own, other): (IpAddr, IpAddr),
    token: u32,
    bytes: u16,
) -> HostCheck {
    let small = [MAGIC, &token.to_be_bytes()].concat();
    let mut large = small.clone();
    large.resize(usize::from(bytes).max(small.len()), 0);
    let mut any_arrived = false;
    let send = async {
        let socket = UdpSocket::bind((own, 0)).await?;
        let mut ticks = interval(DATAGRAM_INTERVAL);
        loop {
            ticks.tick().await;
            socket.send_to(&small, (other, VXLAN_PORT)).await?;
            socket.send_to(&large, (other, VXLAN_PORT)).await?;
        }
    };
    let receive = async {
        while usize::from(stream.read_u16().await?) < large.len() {
            any_arrived = true;
        }
        Ok(())
    };
    let outcome = step(async {
        tokio::select! {
            failed = send => failed,
            received = receive => received,
        }
    });
    match outcome.await {
        Ok(()) => HostCheck::ok("ports", format!("tunnels from {from} arrive")),
        Err(_) if any_arrived => lost_large(format!(
            "large packets of tunnels from {from} to {other} are lost"
        )),
        Err(error) => HostCheck::failed(
            "ports",
            format!("tunnels from {from} do not reach {other}: {error}"),
            format!("allow UDP port {VXLAN_PORT} between hosts, in all firewalls"),
        ),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[tokio::test]
    async fn listener_ends_after_two_probes_and_ignores_stray_connections() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        let request = ProbeHostRequest {
            addr: addr.to_string(),
            ..ProbeHostRequest::default()
        };
        let probes = async {
            drop(TcpStream::connect(addr).await.unwrap());
            for _ in 0..PROBERS {
                let checks = probe("host2", None, &request).await.unwrap();
                assert_eq!(checks, [HostCheck::ok("ports", "migrations from host2 arrive")]);
            }
        };
        tokio::join!(serve(listener, addr.port(), None), probes);
    }

    #[tokio::test]
    async fn remedy_names_the_closed_witness_port() {
        let open = TcpListener::bind("127.0.0.1:0").await.unwrap();
        assert_eq!(probe_witness("host2", open.local_addr().unwrap()).await, None);
        let closed = tokio::net::TcpSocket::new_v4().unwrap();
        closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let addr = closed.local_addr().unwrap();
        let check = probe_witness("host2", addr).await.unwrap();
        assert!(
            check.remedy.contains(&format!("TCP port {}", addr.port())),
            "{check:?}"
        );
    }

    proptest! {
        #[test]
        fn probe_must_match_the_vxlan_port_and_token(packet: Vec<u8>, port in 4788..=4789_u16) {
            prop_assert_eq!(probe_bytes(&packet, true, 7), None);
            let udp = [&[0, 0][..], &port.to_be_bytes(), &[0; 4], MAGIC, &[0, 0, 0, 7], &packet].concat();
            let bytes = u16::try_from(MAGIC.len() + 4 + packet.len()).ok().filter(|_| port == VXLAN_PORT);
            prop_assert_eq!(probe_bytes(&udp, false, 7), bytes);
            prop_assert_eq!(probe_bytes(&udp, false, 8), None, "another host has sent it");
            prop_assert_eq!(probe_bytes(&[&[0x45; 20][..], &udp].concat(), true, 7), bytes);
        }
    }
}
