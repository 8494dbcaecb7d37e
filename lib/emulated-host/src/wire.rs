//! What is said over a connection to the emulated host.
//!
//! ```text
//! outside                                             inside
//! {"token": "…", "request": {"run": {…}}} \n  ------>
//!                                             <------ frames: kind u8, length u32 little endian, bytes
//! ```
//!
//! A file's content follows its request. Whoever knows the token may do anything there: the port is open to every user of this
//! machine, the token is not.

use std::fs::File;
use std::io::{self, BufRead, Read, Write};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// The port inside.
pub const PORT: u16 = 4000;
/// A request is one line of at most so many bytes: command lines and their environment.
const REQUEST_BYTES_MAX: u64 = 4 << 20;
/// A frame carries what one read of a program's output gave.
pub const FRAME_BYTES_MAX: usize = 64 << 10;

/// The secret of one emulated host.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token(String);

impl std::fmt::Debug for Token {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Token(…)")
    }
}

impl Token {
    /// A new one.
    ///
    /// # Errors
    /// The kernel gives no random numbers.
    pub fn random() -> io::Result<Self> {
        let mut bytes = [0_u8; 32];
        File::open("/dev/urandom")?.read_exact(&mut bytes)?;
        Ok(Self(bytes.iter().map(|byte| format!("{byte:02x}")).collect()))
    }

    /// The one in a file's text.
    #[must_use]
    pub fn from_text(text: &str) -> Self {
        Self(text.trim().to_owned())
    }

    /// As text.
    #[must_use]
    pub fn text(&self) -> &str {
        &self.0
    }

    /// Whether it is `other`, in a time that does not tell how much of it agrees.
    pub fn matches(&self, other: &Self) -> bool {
        let (one, other) = (self.0.as_bytes(), other.0.as_bytes());
        let differences = one.iter().zip(other).fold(0, |all, (a, b)| all | (a ^ b));
        one.len() == other.len() && differences == 0
    }
}

/// What is asked of the host, with the right to ask it.
#[derive(Debug, Serialize, Deserialize)]
pub struct Call {
    /// The host's secret.
    pub token: Token,
    /// What.
    pub request: Request,
}

/// What is asked of the host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    /// Run a program; its output and its end come back. It is killed when the connection ends before.
    Run {
        /// The program's path.
        program: PathBuf,
        /// Its arguments.
        arguments: Vec<String>,
    },
    /// Store a file, whole or not at all; so many bytes follow.
    Store {
        /// Where.
        path: PathBuf,
        /// Its permissions.
        mode: u32,
        /// Its length.
        bytes: u64,
    },
    /// Write all file systems back and switch off.
    PowerOff,
}

/// What comes back.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Frame {
    /// Of a program's standard output or error.
    Output(Vec<u8>),
    /// The end, with a program's exit code, as a shell gives it: 128 and more by a signal.
    Done(i32),
    /// It could not be done; why.
    Failed(String),
}

impl Frame {
    /// Writes it.
    ///
    /// # Errors
    /// The connection broke.
    pub fn write(&self, to: &mut impl Write) -> io::Result<()> {
        let code;
        let (kind, bytes) = match self {
            Self::Output(bytes) => (1_u8, bytes.as_slice()),
            Self::Done(status) => {
                code = status.to_le_bytes();
                (2, code.as_slice())
            }
            Self::Failed(why) => (3, &why.as_bytes()[..why.len().min(FRAME_BYTES_MAX)]),
        };
        let length = u32::try_from(bytes.len()).map_err(io::Error::other)?;
        to.write_all(&[&[kind], length.to_le_bytes().as_slice(), bytes].concat())
    }

    /// Reads the next one.
    ///
    /// # Errors
    /// The connection broke, or what came is no frame.
    pub fn read(from: &mut impl Read) -> io::Result<Self> {
        let mut head = [0; 5];
        from.read_exact(&mut head)?;
        let [kind, length @ ..] = head;
        let length = usize::try_from(u32::from_le_bytes(length)).map_err(io::Error::other)?;
        if length > FRAME_BYTES_MAX {
            return Err(invalid(format!("a frame of {length} bytes")));
        }
        let mut bytes = vec![0; length];
        from.read_exact(&mut bytes)?;
        match (kind, bytes.as_slice().try_into()) {
            (1, _) => Ok(Self::Output(bytes)),
            (2, Ok(status)) => Ok(Self::Done(i32::from_le_bytes(status))),
            (3, _) => Ok(Self::Failed(String::from_utf8_lossy(&bytes).into_owned())),
            _ => Err(invalid(format!("a frame of kind {kind} with {length} bytes"))),
        }
    }
}

impl Call {
    /// Writes it.
    ///
    /// # Errors
    /// The connection broke.
    pub fn write(&self, to: &mut impl Write) -> io::Result<()> {
        let mut line = serde_json::to_vec(self)?;
        line.push(b'\n');
        to.write_all(&line)
    }

    /// Reads one.
    ///
    /// # Errors
    /// The connection broke, or what came is no call.
    pub fn read(from: &mut impl BufRead) -> io::Result<Self> {
        let mut line = Vec::new();
        from.take(REQUEST_BYTES_MAX).read_until(b'\n', &mut line)?;
        Ok(serde_json::from_slice(&line)?)
    }
}

fn invalid(what: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_and_frames_are_read_as_they_were_written() {
        let call = Call {
            token: Token::random().unwrap(),
            request: Request::Run {
                program: "/bin/sh".into(),
                arguments: vec!["-c".to_owned(), "echo 'a\nb'".to_owned()],
            },
        };
        let mut bytes = Vec::new();
        call.write(&mut bytes).unwrap();
        let read = Call::read(&mut bytes.as_slice()).unwrap();
        assert!(read.token.matches(&call.token));
        assert_eq!(read.request, call.request);
        let frames = [
            Frame::Output(vec![0; FRAME_BYTES_MAX]),
            Frame::Done(-1),
            Frame::Failed("no such file".to_owned()),
        ];
        let mut bytes = Vec::new();
        for frame in &frames {
            frame.write(&mut bytes).unwrap();
        }
        let mut rest = bytes.as_slice();
        assert_eq!([(); 3].map(|()| Frame::read(&mut rest).unwrap()), frames);
        assert!(rest.is_empty());
    }

    #[test]
    fn a_frame_beyond_the_limit_or_of_no_kind_is_refused_unread() {
        for head in [[1, 0xff, 0xff, 0xff, 0x7f], [9, 0, 0, 0, 0], [2, 1, 0, 0, 0]] {
            let bytes = [head.as_slice(), &[0; 8]].concat();
            assert_eq!(
                Frame::read(&mut bytes.as_slice()).unwrap_err().kind(),
                io::ErrorKind::InvalidData
            );
        }
    }

    #[test]
    fn a_token_matches_itself_alone() {
        let token = Token::from_text("abc\n");
        assert!(token.matches(&Token::from_text("abc")));
        for other in ["", "ab", "abd", "abcd"] {
            assert!(!token.matches(&Token::from_text(other)), "{other}");
        }
    }
}
