//! A proxy for tests of HTTP clients. It understands absolute URLs, CONNECT and SOCKS 5 with host names.
//!
//! It resolves no names and relays everything to one server of the test. A name below `.invalid` therefore works only for a
//! client that uses the proxy.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::spawn;

const SOCKS_VERSION: u8 = 5;

/// A proxy on a port of the loopback interface.
pub struct ForwardProxy {
    /// Its address.
    pub addr: SocketAddr,
    requests: Receiver<String>,
}

impl ForwardProxy {
    /// Starts a proxy that relays to `server`. It runs until the process ends.
    pub fn start(server: SocketAddr) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port is free");
        let addr = listener.local_addr().expect("it is bound");
        let (seen, requests) = channel();
        spawn(move || {
            for client in listener.incoming().flatten() {
                let seen = seen.clone();
                spawn(move || relay(client, server, &seen));
            }
        });
        Self { addr, requests }
    }

    /// The heads of the requests since the last call. For SOCKS it is `SOCKS host:port`.
    pub fn requests(&self) -> Vec<String> {
        self.requests.try_iter().collect()
    }
}

fn relay(mut client: TcpStream, server: SocketAddr, seen: &Sender<String>) -> io::Result<()> {
    let mut from_client = BufReader::new(client.try_clone()?);
    let mut server = TcpStream::connect(server)?;
    if from_client.fill_buf()?.first() == Some(&SOCKS_VERSION) {
        let _ = seen.send(socks_request(&mut from_client, &mut client)?);
        client.write_all(&[SOCKS_VERSION, 0, 0, 1, 0, 0, 0, 0, 0, 0])?;
    } else {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") && from_client.read_line(&mut head)? > 0 {}
        let _ = seen.send(head.clone());
        match head.starts_with("CONNECT ") {
            true => client.write_all(b"HTTP/1.1 200 Connection established\r\n\r\n")?,
            // Servers must accept absolute URLs (RFC 9112 §3.2.2).
            false => server.write_all(head.as_bytes())?,
        }
    }
    let mut to_server = server.try_clone()?;
    spawn(move || io::copy(&mut from_client, &mut to_server).and(to_server.shutdown(Shutdown::Write)));
    io::copy(&mut server, &mut client).and(client.shutdown(Shutdown::Write))
}

/// Reads the greeting and the request of RFC 1928.
fn socks_request(from_client: &mut impl Read, client: &mut TcpStream) -> io::Result<String> {
    let mut read = |count: u8| {
        let mut bytes = vec![0; count.into()];
        from_client.read_exact(&mut bytes).map(|()| bytes)
    };
    let methods = read(2)?[1];
    read(methods)?;
    client.write_all(&[SOCKS_VERSION, 0])?;
    let name_bytes = read(5)?[4];
    let (name, port) = (read(name_bytes)?, read(2)?);
    let port = u16::from_be_bytes([port[0], port[1]]);
    Ok(format!("SOCKS {}:{port}", String::from_utf8_lossy(&name)))
}
