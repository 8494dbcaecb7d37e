//! URIs of NBD exports: `nbd://HOST[:PORT]/NAME`, as defined by the NBD URI specification.
//!
//! Only unencrypted TCP is supported. `nbds://` (TLS) and `nbd+unix://` are rejected with specific errors, so that
//! users do not mistake one scheme for another.

pub mod handshake;

use std::net::{TcpStream, ToSocketAddrs};
use std::str::FromStr;
use std::time::Duration;
use std::{fmt, io};

use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};

/// The default port.
pub const PORT: u16 = 10809;
/// The prefix that distinguishes an export's URI from a file path.
pub const SCHEME: &str = "nbd://";
/// Maximum length of a URI, in bytes.
pub const URI_BYTES_MAX: usize = 512;
/// Bytes reserved for the fencing token at the end of an export. The disk occupies the bytes before them.
pub const TAIL_BYTES: u64 = 64 << 10;
/// Timeout for connecting to one address of a server.
const CONNECTED_IN: Duration = Duration::from_secs(3);
/// Characters that are percent-encoded in an export's name, because they would end the path or be ambiguous.
const ESCAPED: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'#').add(b'%').add(b'?');

/// A parsed export URI. URIs with the same host text, port and name are equal and are displayed identically.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Export {
    /// The server's address or name; an IPv6 address without brackets.
    pub host: String,
    /// The server's TCP port.
    pub port: u16,
    /// The export's name on the server; empty for the server's default export.
    pub name: String,
}

impl Export {
    /// Whether `text` has the scheme of an export URI. The rest is not validated.
    pub fn is_meant_by(text: &str) -> bool {
        text.starts_with(SCHEME)
    }

    /// Opens a TCP connection to the server, without the NBD handshake. May block for several seconds.
    ///
    /// # Errors
    /// Returns the error of the name lookup, or of the last address tried.
    pub fn connect(&self) -> io::Result<TcpStream> {
        let mut last = io::Error::new(io::ErrorKind::NotFound, "its server's name has no address");
        for addr in (&*self.host, self.port).to_socket_addrs()? {
            match TcpStream::connect_timeout(&addr, CONNECTED_IN) {
                Ok(stream) => return Ok(stream),
                Err(error) => last = error,
            }
        }
        Err(last)
    }
}

impl fmt::Display for Export {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = utf8_percent_encode(&self.name, ESCAPED);
        if self.host.contains(':') {
            return write!(f, "{SCHEME}[{}]:{}/{name}", self.host, self.port);
        }
        write!(f, "{SCHEME}{}:{}/{name}", self.host, self.port)
    }
}

fn host_and_port(authority: &str) -> Option<(&str, u16)> {
    let (host, port) = match authority.strip_prefix('[') {
        Some(rest) => {
            let (host, port) = rest.split_once(']')?;
            host.parse::<std::net::Ipv6Addr>().ok()?;
            (host, port)
        }
        None => {
            let end = authority.find(':').unwrap_or(authority.len());
            let (host, port) = authority.split_at(end);
            let named = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_');
            (!host.is_empty() && host.bytes().all(named)).then_some(())?;
            (host, port)
        }
    };
    let port = match port.strip_prefix(':') {
        Some(port) => port.parse().ok().filter(|port| *port > 0)?,
        None if port.is_empty() => PORT,
        None => return None,
    };
    Some((host, port))
}

impl FromStr for Export {
    type Err = String;

    /// # Errors
    /// Returns a description of the problem, worded to follow a field name: "is …; want …".
    fn from_str(text: &str) -> Result<Self, String> {
        const WANT: &str = "want nbd://HOST[:PORT]/NAME";
        let shown: String = text.chars().take(URI_BYTES_MAX).collect();
        let wrong = |why: &str| Err(format!("is {shown:?}{why}; {WANT}"));
        if text.len() > URI_BYTES_MAX {
            return wrong(", which is too long");
        }
        let Some(rest) = text.strip_prefix(SCHEME) else {
            return match text.split_once("://") {
                Some(("nbds", _)) => wrong(", which asks for TLS: exports are reached without"),
                Some(("nbd+unix" | "nbds+unix", _)) => wrong(", a socket of one host"),
                _ => wrong(""),
            };
        };
        let (authority, name) = rest.split_once('/').unwrap_or((rest, ""));
        if name.contains(['?', '#']) {
            return wrong(", with a query or a fragment");
        }
        let Some((host, port)) = host_and_port(authority) else {
            return wrong(", whose server is no address and port");
        };
        match percent_decode_str(name).decode_utf8() {
            Ok(name) if !name.chars().any(char::is_control) => Ok(Self {
                host: host.to_owned(),
                port,
                name: name.into_owned(),
            }),
            _ => wrong(", whose name is no text"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn export_uri_has_one_canonical_form() {
        for (text, host, port, name, written) in [
            (
                "nbd://10.0.0.5/data",
                "10.0.0.5",
                10809,
                "data",
                "nbd://10.0.0.5:10809/data",
            ),
            (
                "nbd://san-1.lan:7000",
                "san-1.lan",
                7000,
                "",
                "nbd://san-1.lan:7000/",
            ),
            (
                "nbd://[fd00::1]:9/a/b%20c%25",
                "fd00::1",
                9,
                "a/b c%",
                "nbd://[fd00::1]:9/a/b%20c%25",
            ),
            ("nbd://h//x", "h", 10809, "/x", "nbd://h:10809//x"),
        ] {
            let export: Export = text.parse().unwrap();
            assert_eq!((&*export.host, export.port, &*export.name), (host, port, name));
            assert_eq!(export.to_string(), written);
            assert_eq!(written.parse(), Ok(export));
        }
    }

    #[test]
    fn invalid_uri_is_rejected_with_expected_form() {
        let long = format!("nbd://h/{}", "x".repeat(URI_BYTES_MAX));
        for (text, why) in [
            ("/dev/sda", "want nbd://"),
            ("nbds://h/x", "TLS"),
            ("nbd+unix:///x?socket=/y", "one host"),
            ("nbd:///x", "no address"),
            ("nbd://h:0/x", "no address"),
            ("nbd://h:x/x", "no address"),
            ("nbd://u@h/x", "no address"),
            ("nbd://[h]/x", "no address"),
            ("nbd://[::1]7/x", "no address"),
            ("nbd://h/x?tls=1", "a query"),
            ("nbd://h/%ff", "no text"),
            ("nbd://h/a%0ab", "no text"),
            (&long, "too long"),
        ] {
            let said = text.parse::<Export>().unwrap_err();
            assert!(said.contains(why) && said.contains("want nbd://HOST"), "{said}");
        }
    }
}
