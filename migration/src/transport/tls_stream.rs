//! One end of a TLS connection. It encrypts from the caller's buffer and decrypts into the caller's buffer, so pages are
//! copied only by the kernel.
//!
//! ```text
//!  socket ──▶ input[from..to] ── decrypted, a record at a time ──▶ the caller's buffer
//!                                                   └──▶ spill, if the record does not fit there
//!  socket ◀── output ◀── the caller's buffers, encrypted; handshake, key updates, alerts
//! ```
//!
//! A read reports bytes only after their tag is verified, but may overwrite the rest of its buffer. Each byte is encrypted
//! once: a record stays in `output` until the socket has taken all of it.

use std::fmt;
use std::io::{self, ErrorKind, IoSlice, Read, Write};
use std::net::TcpStream;
use std::ops::Range;

use rustls::pki_types::CertificateDer;

use super::tls_handshake::{Handshake, Step};
use super::tls_key::{CONTENT_BYTES_MAX, RECORD_BYTES_MAX, Record};
use super::tls_records::{Content, Records};

/// Size of the buffer for encrypted input, in bytes. At most half of a processor's second-level cache, so that the data
/// is still cached when it is decrypted.
const INPUT_BYTES: usize = 256 << 10;
/// The same at the source, which reads only answers. Fits the 64 KiB that rustls allows for a handshake message.
const SOURCE_INPUT_BYTES: usize = 5 * RECORD_BYTES_MAX;
/// A write encrypts no further record once the output has this many bytes, which are still cached when the kernel copies them.
const OUTPUT_BYTES: usize = 256 << 10;

enum Phase {
    Handshake(Box<Handshake>),
    Established(Box<Records>),
    /// The connection has failed, and its keys are gone.
    Failed,
}

/// A TLS 1.3 connection over TCP.
pub struct TlsStream {
    phase: Phase,
    certificates: Option<Vec<CertificateDer<'static>>>,
    tcp: TcpStream,
    input: Vec<u8>,
    from: usize,
    to: usize,
    spill: Vec<u8>,
    /// The data in `spill` that the caller has not read yet.
    unread: Range<usize>,
    output: Vec<u8>,
    output_sent: usize,
    /// The peer has closed its side.
    closed: bool,
}

impl TlsStream {
    /// Creates a stream; run its handshake with [`TlsStream::handshake_step`].
    pub(super) fn new(handshake: Handshake, tcp: TcpStream) -> Self {
        // Even an unused buffer costs time, because the VMM wipes the memory that it frees.
        let (input_bytes, output_bytes) = match handshake {
            Handshake::Client(_) => (SOURCE_INPUT_BYTES, OUTPUT_BYTES + RECORD_BYTES_MAX),
            Handshake::Server(_) => (INPUT_BYTES, 0),
        };
        Self {
            phase: Phase::Handshake(Box::new(handshake)),
            certificates: None,
            tcp,
            input: vec![0; input_bytes],
            from: 0,
            to: 0,
            spill: Vec::new(),
            unread: 0..0,
            output: Vec::with_capacity(output_bytes),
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

    /// Whether the handshake is incomplete and needs more calls to [`TlsStream::handshake_step`].
    pub fn is_handshaking(&self) -> bool {
        !matches!(self.phase, Phase::Established(_))
    }

    /// A step of the handshake, with one read or write of the socket at most.
    pub fn handshake_step(&mut self) -> io::Result<()> {
        if self.output_sent < self.output.len() {
            return self.write_socket();
        }
        let Phase::Handshake(handshake) = &mut self.phase else {
            return Err(ErrorKind::BrokenPipe.into());
        };
        let input = &mut self.input[..self.to];
        let mut step = || handshake.step(input, &mut self.from, &mut self.spill, &mut self.output);
        match step() {
            Ok(Step::Progressed) => return Ok(()),
            Ok(Step::NeedsInput) => {}
            Ok(Step::Closed) => self.closed = true,
            Err(error) => {
                // Process only once more, to fetch the alert: rustls returns it before it reads further input.
                let _ = step();
                return Err(self.fail(error));
            }
        }
        match handshake.state().is_handshaking() {
            false => self.establish(),
            true if self.closed => Err(ErrorKind::UnexpectedEof.into()),
            true => self.read_socket(),
        }
    }

    fn establish(&mut self) -> io::Result<()> {
        if let Phase::Handshake(handshake) = std::mem::replace(&mut self.phase, Phase::Failed) {
            self.certificates = handshake.state().peer_certificates().map(<[_]>::to_vec);
            let records = handshake.finish().map_err(|error| self.fail(error))?;
            self.phase = Phase::Established(Box::new(records));
            self.unread = 0..self.spill.len();
            self.spill.resize(self.unread.end.max(RECORD_BYTES_MAX), 0);
        }
        Ok(())
    }

    /// Decrypts the next record into `out`, or else into `spill`, which must have no unread data. Returns the number of
    /// bytes in `out`, or `None` if no complete record is buffered.
    fn open_record(&mut self, out: &mut [u8]) -> io::Result<Option<usize>> {
        let Phase::Established(records) = &mut self.phase else {
            return Err(ErrorKind::BrokenPipe.into());
        };
        let Some(record) = Record::first(&self.input[self.from..self.to]).transpose() else {
            return Ok(None);
        };
        let opened = record.and_then(|record| {
            self.from += record.wire_bytes();
            let fits = record.plain_bytes() <= out.len();
            let space = if fits { out } else { &mut self.spill };
            match records.open(record, &mut space[..record.plain_bytes()], &mut self.output)? {
                Content::Data(count) if fits => return Ok(count),
                Content::Data(count) => self.unread = 0..count,
                Content::Closed => self.closed = true,
            }
            Ok(0)
        });
        if let Err(error) = &opened {
            records.alert(error, &mut self.output);
        }
        opened.map(Some).map_err(|error| self.fail(error))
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
    fn fail(&mut self, error: rustls::Error) -> io::Error {
        self.phase = Phase::Failed;
        if self.output_sent < self.output.len() {
            let _ = self.tcp.write(&self.output[self.output_sent..]);
        }
        self.output.clear();
        self.output_sent = 0;
        io::Error::new(ErrorKind::InvalidData, error)
    }
}

impl fmt::Debug for TlsStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TlsStream")
            .field("tcp", &self.tcp)
            .finish_non_exhaustive()
    }
}

impl Read for TlsStream {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let mut given = 0;
        loop {
            let spilled = (&self.spill[self.unread.clone()]).read(&mut out[given..])?;
            self.unread.start += spilled;
            given += spilled;
            if given == out.len() || self.closed {
                return Ok(given);
            }
            match self.open_record(&mut out[given..])? {
                Some(count) => given += count,
                None if given > 0 => return Ok(given),
                None if self.output_sent < self.output.len() => self.write_socket()?,
                None => self.read_socket()?,
            }
        }
    }
}

impl Write for TlsStream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_vectored(&[IoSlice::new(bytes)])
    }

    /// Each part starts a new record. Records that the socket does not take are sent by the next write, flush or read.
    fn write_vectored(&mut self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        self.flush()?;
        let Phase::Established(records) = &mut self.phase else {
            return Err(ErrorKind::BrokenPipe.into());
        };
        let mut taken = 0;
        for content in parts.iter().flat_map(|part| part.chunks(CONTENT_BYTES_MAX)) {
            if let Err(error) = records.seal(content, &mut self.output) {
                return Err(self.fail(error));
            }
            taken += content.len();
            if self.output.len() >= OUTPUT_BYTES {
                break;
            }
        }
        // The bytes are taken, so this call must not fail. The next one finds a broken socket too.
        let _ = self.write_socket();
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        while self.output_sent < self.output.len() {
            self.write_socket()?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
