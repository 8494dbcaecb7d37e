//! The target's end of a TLS connection. Nearly all of a migration's bytes are decrypted here, so they are read into one
//! reused buffer, decrypted in place, and copied once to the caller. The library's own stream would copy each byte three
//! times more.
//!
//! ```text
//!  socket ──▶ input[from..to] ── decrypted in place, a record at a time ──▶ the caller's buffer
//!                                                             └──▶ leftover, which did not fit into it
//!  socket ◀── output ◀── handshake, answers, alerts
//! ```

use std::fmt;
use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpStream;

use rustls::pki_types::CertificateDer;
use rustls::server::UnbufferedServerConnection;
use rustls::unbuffered::{ConnectionState, EncodeError, UnbufferedStatus};

use super::tls_records::{Content, PLAIN_BYTES_MAX, Records};

/// Size of the buffer for encrypted input, in bytes. At most half of a processor's second-level cache, so that the data
/// is still cached when it is decrypted.
const INPUT_BYTES: usize = 256 << 10;
/// Longest alert, as a record: RFC 8446, sections 5 and 6.
const ALERT_BYTES_MAX: usize = 64;

enum Phase {
    Handshake(Box<UnbufferedServerConnection>),
    Established(Box<Records>),
    /// The connection failed on invalid input.
    Failed,
}

/// Decrypts what the source sends, with as few copies as possible.
pub struct TlsReceiver {
    phase: Phase,
    certificates: Option<Vec<CertificateDer<'static>>>,
    tcp: TcpStream,
    input: Vec<u8>,
    from: usize,
    to: usize,
    leftover: Vec<u8>,
    leftover_taken: usize,
    output: Vec<u8>,
    output_sent: usize,
    /// The peer has closed its side.
    closed: bool,
}

impl TlsReceiver {
    /// Creates a receiver; run its handshake with [`TlsReceiver::handshake_step`]. The connection's configuration must
    /// allow the extraction of secrets.
    pub fn new(conn: UnbufferedServerConnection, tcp: TcpStream) -> Self {
        Self {
            phase: Phase::Handshake(Box::new(conn)),
            certificates: None,
            tcp,
            input: vec![0; INPUT_BYTES],
            from: 0,
            to: 0,
            leftover: Vec::new(),
            leftover_taken: 0,
            output: Vec::new(),
            output_sent: 0,
            closed: false,
        }
    }

    /// The socket.
    pub fn tcp(&self) -> &TcpStream {
        &self.tcp
    }

    /// The peer's certificates, its own first.
    pub fn peer_certificates(&self) -> Option<&[CertificateDer<'_>]> {
        self.certificates.as_deref()
    }

    /// Whether the handshake is incomplete and needs more calls to [`TlsReceiver::handshake_step`].
    pub fn is_handshaking(&self) -> bool {
        !matches!(self.phase, Phase::Established(_))
    }

    /// A step of the handshake, with one read or write of the socket at most.
    pub fn handshake_step(&mut self) -> io::Result<()> {
        if self.output_sent < self.output.len() {
            return self.write_socket();
        }
        let Phase::Handshake(conn) = &mut self.phase else {
            return Err(ErrorKind::BrokenPipe.into());
        };
        let UnbufferedStatus { discard, state } =
            conn.process_tls_records(&mut self.input[self.from..self.to]);
        self.from += discard;
        let needs_input = match state {
            // Data may arrive together with the end of the handshake.
            Ok(ConnectionState::ReadTraffic(mut traffic)) => {
                while let Some(record) = traffic.next_record() {
                    let record = record.map_err(broken)?;
                    self.from += record.discard;
                    self.leftover.extend_from_slice(record.payload);
                }
                Ok(false)
            }
            Ok(ConnectionState::EncodeTlsData(mut data)) => {
                let at = self.output.len();
                if let Err(EncodeError::InsufficientSize(size)) = data.encode(&mut []) {
                    self.output.resize(at + size.required_size, 0);
                }
                data.encode(&mut self.output[at..]).map(|_| false).map_err(broken)
            }
            Ok(ConnectionState::TransmitTlsData(data)) => {
                // The data is already in `output`, which is sent before anything else.
                data.done();
                Ok(false)
            }
            Ok(ConnectionState::PeerClosed | ConnectionState::Closed) => {
                self.closed = true;
                Ok(true)
            }
            Ok(ConnectionState::BlockedHandshake | ConnectionState::WriteTraffic(_)) => Ok(true),
            Ok(other) => Err(broken(format!("{other:?} is not expected"))),
            Err(error) => Err(broken(error)),
        };
        match needs_input {
            Ok(false) => Ok(()),
            Ok(true) if !conn.is_handshaking() => self.establish(),
            Ok(true) if self.closed => Err(ErrorKind::UnexpectedEof.into()),
            Ok(true) => self.read_socket(),
            Err(error) => {
                // Process only once more, to fetch the alert: rustls returns it before it reads further input.
                let status = conn.process_tls_records(&mut self.input[self.from..self.to]);
                if let Ok(ConnectionState::EncodeTlsData(mut data)) = status.state {
                    let mut alert = [0; ALERT_BYTES_MAX];
                    let length = data.encode(&mut alert).unwrap_or(0);
                    self.output.extend_from_slice(&alert[..length]);
                }
                Err(self.fail(error))
            }
        }
    }

    /// Takes the connection over from rustls, which must have processed every complete input record.
    fn establish(&mut self) -> io::Result<()> {
        if let Phase::Handshake(conn) = std::mem::replace(&mut self.phase, Phase::Failed) {
            self.certificates = conn.peer_certificates().map(<[_]>::to_vec);
            self.phase = Phase::Established(Box::new(Records::new(*conn).map_err(broken)?));
        }
        Ok(())
    }

    /// Decrypts the next record into `out`. Returns the number of bytes that fit, or `None` if no complete record is
    /// buffered.
    fn open_record(&mut self, out: &mut [u8]) -> io::Result<Option<usize>> {
        let Phase::Established(records) = &mut self.phase else {
            return Err(ErrorKind::BrokenPipe.into());
        };
        match records.open(&mut self.input[self.from..self.to], &mut self.output) {
            Ok(None) => Ok(None),
            Ok(Some((_, Content::Closed))) => {
                self.closed = true;
                Ok(Some(0))
            }
            Ok(Some((length, Content::Data(data)))) => {
                let (now, later) = data.split_at(data.len().min(out.len()));
                out[..now.len()].copy_from_slice(now);
                self.leftover.extend_from_slice(later);
                self.from += length;
                Ok(Some(now.len()))
            }
            Err(error) => {
                records.alert(&error, &mut self.output);
                Err(self.fail(broken(error)))
            }
        }
    }

    /// Reads from the socket; the buffer has space for at least a whole record.
    fn read_socket(&mut self) -> io::Result<()> {
        self.input.copy_within(self.from..self.to, 0);
        (self.from, self.to) = (0, self.to - self.from);
        match self.tcp.read(&mut self.input[self.to..])? {
            0 => Err(ErrorKind::UnexpectedEof.into()),
            count => {
                self.to += count;
                Ok(())
            }
        }
    }

    fn write_socket(&mut self) -> io::Result<()> {
        match self.tcp.write(&self.output[self.output_sent..])? {
            0 => return Err(ErrorKind::WriteZero.into()),
            count => self.output_sent += count,
        }
        if self.output_sent == self.output.len() {
            self.output.clear();
            self.output_sent = 0;
        }
        Ok(())
    }

    /// Ends the connection. The output, with an alert for the peer, is sent if the socket accepts it immediately.
    fn fail(&mut self, error: io::Error) -> io::Error {
        self.phase = Phase::Failed;
        if self.output_sent < self.output.len() {
            let _ = self.tcp.write(&self.output[self.output_sent..]);
        }
        self.output.clear();
        self.output_sent = 0;
        error
    }
}

impl fmt::Debug for TlsReceiver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReceivingEnd")
            .field("tcp", &self.tcp)
            .finish_non_exhaustive()
    }
}

fn broken(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, error)
}

impl Read for TlsReceiver {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if self.leftover_taken < self.leftover.len() {
            let left = &self.leftover[self.leftover_taken..];
            let count = left.len().min(out.len());
            out[..count].copy_from_slice(&left[..count]);
            self.leftover_taken += count;
            return Ok(count);
        }
        self.leftover.clear();
        self.leftover_taken = 0;
        let mut given = 0;
        while given < out.len() && !self.closed {
            match self.open_record(&mut out[given..])? {
                Some(count) => given += count,
                None if given > 0 => break,
                None if self.output_sent < self.output.len() => self.write_socket()?,
                None => self.read_socket()?,
            }
        }
        Ok(given)
    }
}

impl Write for TlsReceiver {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.flush()?;
        let Phase::Established(records) = &mut self.phase else {
            return Err(ErrorKind::BrokenPipe.into());
        };
        let bytes = &bytes[..bytes.len().min(PLAIN_BYTES_MAX)];
        if !bytes.is_empty() {
            records.seal(bytes, &mut self.output).map_err(broken)?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        while self.output_sent < self.output.len() {
            self.write_socket()?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::sync::Arc;
    use std::thread;

    use drover_pki::{ClusterCa, Credentials, IdentityKind, TlsFiles, host_dns};
    use rustls::ClientConnection;
    use rustls::pki_types::ServerName;

    use super::*;

    /// A rustls client connected to a `TlsReceiver`, with the handshake completed.
    fn pair() -> (rustls::StreamOwned<ClientConnection, TcpStream>, TlsReceiver) {
        let dir = tempfile::tempdir().unwrap();
        let ca = ClusterCa::create("test").unwrap();
        let credentials = ["host1", "host2"].map(|host| {
            ca.issue_to(dir.path(), IdentityKind::Host, host).unwrap();
            let file = |ending: &str| dir.path().join(format!("{host}.{ending}"));
            let files = TlsFiles {
                ca: dir.path().join("ca.pem"),
                cert: file("pem"),
                key: file("key"),
            };
            Credentials::load(&files, "test").unwrap()
        });
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let addr = listener.local_addr().unwrap();
        let client = credentials[0].rustls_client();
        let caller = thread::spawn(move || {
            let name = ServerName::try_from(host_dns("host2")).unwrap();
            let mut conn = ClientConnection::new(client, name).unwrap();
            let mut tcp = TcpStream::connect(addr).unwrap();
            while conn.is_handshaking() || conn.wants_write() {
                conn.complete_io(&mut tcp).unwrap();
            }
            rustls::StreamOwned::new(conn, tcp)
        });
        let mut config = rustls::ServerConfig::clone(&credentials[1].rustls_server());
        (config.send_tls13_tickets, config.enable_secret_extraction) = (0, true);
        let conn = UnbufferedServerConnection::new(Arc::new(config)).unwrap();
        let mut end = TlsReceiver::new(conn, listener.accept().unwrap().0);
        while end.is_handshaking() {
            end.handshake_step().unwrap();
        }
        (caller.join().unwrap(), end)
    }

    fn pattern(length: usize) -> Vec<u8> {
        (0..length).map(|at| (at * 7 / 3) as u8).collect()
    }

    #[test]
    fn data_arrives_in_order_across_key_updates() {
        let (mut client, mut end) = pair();
        let sent = pattern(3 << 20);
        let content = sent.clone();
        let sender = thread::spawn(move || {
            for (number, piece) in content.chunks(70_001).enumerate() {
                client.write_all(piece).unwrap();
                if number % 5 == 3 {
                    client.conn.refresh_traffic_keys().unwrap();
                }
            }
            client.flush().unwrap();
            let mut answer = [0; 6];
            client.read_exact(&mut answer).unwrap();
            client.conn.send_close_notify();
            client.flush().unwrap();
            answer
        });
        let mut got = vec![0; sent.len()];
        let (mut filled, mut size) = (0, 1);
        while filled < got.len() {
            let until = got.len().min(filled + size);
            filled += end.read(&mut got[filled..until]).unwrap();
            size = size * 3 % 300_007;
        }
        assert!(got == sent, "something was lost or changed");
        end.write_all(b"answer").unwrap();
        end.flush().unwrap();
        assert_eq!(&sender.join().unwrap(), b"answer");
        for _ in 0..2 {
            assert_eq!(end.read(&mut [0; 9]).unwrap(), 0, "and it stays closed");
        }
    }

    #[test]
    fn a_corrupted_byte_is_an_error_and_its_record_is_not_delivered() {
        let (mut client, mut end) = pair();
        let mut record = Vec::new();
        client.conn.writer().write_all(&pattern(1000)).unwrap();
        client.conn.write_tls(&mut record).unwrap();
        record[500] ^= 1;
        client.sock.write_all(&record).unwrap();
        let error = end.read(&mut [0; 1000]).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidData);
        assert_eq!(end.read(&mut [0; 9]).unwrap_err().kind(), ErrorKind::BrokenPipe);
        assert_eq!(end.write(b"why").unwrap_err().kind(), ErrorKind::BrokenPipe);
        let told = client.read(&mut [0; 10]).unwrap_err();
        assert!(told.to_string().contains("alert"), "{told}");
    }

    #[test]
    fn the_send_key_is_updated_before_its_record_limit() {
        let (mut client, mut end) = pair();
        let Phase::Established(records) = &mut end.phase else {
            panic!("the handshake is not complete");
        };
        records.limit_records_per_key(3);
        (0..10).for_each(|byte| end.write_all(&[byte]).unwrap());
        end.flush().unwrap();
        drop(end);
        let mut wire = Vec::new();
        client.sock.read_to_end(&mut wire).unwrap();
        // A record has 22 bytes more than its content, and a key update has 5 bytes.
        assert_eq!(wire.len(), 10 * 23 + 3 * 27);
        client.conn.read_tls(&mut &wire[..]).unwrap();
        client.conn.process_new_packets().unwrap();
        let mut got = [0; 10];
        client.conn.reader().read_exact(&mut got).unwrap();
        assert_eq!(got, [0, 1, 2, 3, 4, 5, 6, 7, 8, 9]);
    }

    #[test]
    fn corrupted_and_replayed_records_are_rejected() {
        // Corrupt each byte of a 23-byte record in turn; the last case tests a replay of the record.
        for changed in 0..=23 {
            let (mut client, mut end) = pair();
            let mut wire = Vec::new();
            client.conn.writer().write_all(&[7]).unwrap();
            client.conn.write_tls(&mut wire).unwrap();
            wire.extend_from_within(..);
            if changed < 23 {
                wire[changed] ^= 1 << (changed % 8);
            }
            client.sock.write_all(&wire).unwrap();
            client.sock.shutdown(std::net::Shutdown::Write).unwrap();
            if changed == 23 {
                assert_eq!(end.read(&mut [0]).unwrap(), 1);
            }
            assert!(end.read(&mut [0]).is_err(), "byte {changed}");
        }
    }

    #[test]
    fn receiver_rejects_too_many_consecutive_key_updates() {
        let (mut client, mut end) = pair();
        for _ in 0..40 {
            client.conn.refresh_traffic_keys().unwrap();
        }
        client.write_all(&[7]).unwrap();
        assert_eq!(end.read(&mut [0]).unwrap_err().kind(), ErrorKind::InvalidData);
    }

    #[test]
    fn a_socket_that_ends_without_close_notify_is_an_error() {
        let (client, mut end) = pair();
        drop(client.sock);
        let error = end.read(&mut [0; 10]).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::UnexpectedEof);
    }
}
