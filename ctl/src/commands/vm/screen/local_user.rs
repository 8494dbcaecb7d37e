//! Finds the user at the other end of a loopback connection in the kernel's tables of TCP sockets, see proc_net(5).

use std::fs;
use std::net::{IpAddr, SocketAddr};

use nix::unistd::geteuid;

/// A client of an IPv4 address may use an IPv6 socket.
const TABLES: [&str; 2] = ["/proc/net/tcp", "/proc/net/tcp6"];
/// A table that changes while it is read can skip a row.
const ATTEMPTS: usize = 3;

/// Whether this machine has the tables.
pub fn can_be_told() -> bool {
    fs::File::open(TABLES[0]).is_ok()
}

/// Whether the socket that has connected from `peer` to `local` belongs to this process's user, or to root.
pub fn is_own(peer: SocketAddr, local: SocketAddr) -> bool {
    let tables = (0..ATTEMPTS).flat_map(|_| TABLES);
    let user = tables
        .filter_map(|path| fs::read_to_string(path).ok())
        .find_map(|table| owner(&table, peer, local));
    user.is_some_and(|uid| uid == 0 || uid == geteuid().as_raw())
}

fn owner(table: &str, from: SocketAddr, to: SocketAddr) -> Option<u32> {
    let wanted = [from, to].map(|address| Some((address.ip().to_canonical(), address.port())));
    table.lines().find_map(|line| {
        let columns: Vec<&str> = line.split_whitespace().collect();
        let [_, local, remote, _, _, _, _, uid, _, inode, ..] = columns[..] else {
            return None;
        };
        // A socket that its process has closed has no inode, and may be listed as root's. Its bytes can still be read.
        uid.parse()
            .ok()
            .filter(|_| inode != "0" && [local, remote].map(address) == wanted)
    })
}

/// The IP address is printed as 32-bit words in the machine's byte order.
fn address(text: &str) -> Option<(IpAddr, u16)> {
    let (ip, port) = text.split_once(':')?;
    let word = |at| Some(u32::from_str_radix(ip.get(at..at + 8)?, 16).ok()?.to_ne_bytes());
    let bytes = (0..ip.len())
        .step_by(8)
        .map(word)
        .collect::<Option<Vec<_>>>()?
        .concat();
    let ip = match <[u8; 4]>::try_from(bytes.as_slice()) {
        Ok(v4) => IpAddr::from(v4),
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?),
    };
    Some((ip.to_canonical(), u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    const TABLE: &str = "\
  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode
   0: 0100007F:170C 0100007F:9C40 01 00000000:00000000 00:00000000 00000000  1000        0 71 1
   1: 0100007F:9C40 0100007F:170C 01 00000000:00000000 00:00000000 00000000  1001        0 72 1
   2: 0100007F:9C41 0100007F:170C 05 00000000:00000000 03:00001770 00000000     0        0 0 3
   3: 0000000000000000FFFF00000100007F:9C42 0000000000000000FFFF00000100007F:170C 01 0:0 0:0 0 1002 0 73 1";

    #[test]
    fn the_owner_is_that_of_the_connecting_socket() {
        let at = |port| SocketAddr::from(([127, 0, 0, 1], port));
        let owners = [40000, 40001, 40002, 40003].map(|port| owner(TABLE, at(port), at(5900)));
        assert_eq!(owners, [Some(1001), None, Some(1002), None]);
    }

    #[test]
    fn a_connection_of_this_process_is_accepted_until_it_is_closed() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let local = listener.local_addr().unwrap();
        let client = TcpStream::connect(local).unwrap();
        let (_server, peer) = listener.accept().unwrap();
        assert!(is_own(peer, local));
        drop(client);
        assert!(!is_own(peer, local));
    }
}
