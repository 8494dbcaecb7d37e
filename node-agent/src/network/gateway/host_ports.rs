//! Reads the ports on which the host itself listens from proc_net(5), so that port forwards do not capture them.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::net::Ipv4Addr;

/// The states of a listening TCP socket, and of a UDP socket that is not connected.
const TCP_LISTENING: &str = "0A";
const UDP_LISTENING: &str = "07";

/// For each listening socket: whether it is UDP, its address, and its port.
#[derive(Debug, Default)]
pub struct HostPorts(BTreeSet<(bool, Ipv4Addr, u16)>);

impl HostPorts {
    pub fn read() -> io::Result<Self> {
        let mut ports = BTreeSet::new();
        for (name, udp) in [("tcp", false), ("tcp6", false), ("udp", true), ("udp6", true)] {
            let file = match File::open(format!("/proc/thread-self/net/{name}")) {
                Err(error) if error.kind() == io::ErrorKind::NotFound && name.ends_with('6') => continue,
                file => file?,
            };
            let listening = if udp { UDP_LISTENING } else { TCP_LISTENING };
            for line in BufReader::new(file).lines().skip(1) {
                let line = line?;
                match line.split_ascii_whitespace().collect::<Vec<_>>()[..] {
                    [_, local, _, state, ..] if state == listening => {
                        ports.extend(parse(local).map(|(address, port)| (udp, address, port)));
                    }
                    // Stop at the first TCP connection, because the kernel lists all listeners first.
                    _ if !udp => break,
                    _ => {}
                }
            }
        }
        Ok(Self(ports))
    }

    pub fn contains(&self, udp: bool, address: Ipv4Addr, port: u16) -> bool {
        self.0.contains(&(udp, address, port)) || self.0.contains(&(udp, Ipv4Addr::UNSPECIFIED, port))
    }
}

/// A socket's address, if it can receive IPv4: for IPv6 sockets, the wildcard or a mapped address.
fn parse(text: &str) -> Option<(Ipv4Addr, u16)> {
    let (address, port) = text.split_once(':')?;
    let address = address
        .strip_prefix("0000000000000000FFFF0000")
        .unwrap_or(address);
    let bits = u32::from_str_radix(address, 16)
        .ok()
        .filter(|bits| address.len() == 8 || *bits == 0)?;
    Some((bits.to_ne_bytes().into(), u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parse_accepts_ipv4_mapped_and_wildcard_ipv6_addresses() {
        let own = Some((Ipv4Addr::new(10, 0, 0, 1), 22));
        assert_eq!(parse("0100000A:0016"), own);
        assert_eq!(parse("0000000000000000FFFF00000100000A:0016"), own);
        assert_eq!(
            parse("00000000000000000000000000000000:0016"),
            Some((Ipv4Addr::UNSPECIFIED, 22))
        );
        assert_eq!(parse("00000000000000000000000001000000:0016"), None);
    }
}
