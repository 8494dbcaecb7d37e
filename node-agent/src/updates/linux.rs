//! The agent's client of the update service, and its watch of dpkg's database.

use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::Duration;

use parking_lot::Mutex;
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::time::sleep;

use super::protocol::ANSWER_BYTES_MAX;
use super::{Answer, AskError, Request, Updater};
use crate::host::file_watch::FileWatch;

/// The file that dpkg replaces after each change of a package.
pub(crate) const DPKG_STATUS: &str = "/var/lib/dpkg/status";
/// How long the status file must stay unchanged, so that one run of apt causes few checks.
const QUIET_TIME: Duration = Duration::from_secs(1);

/// The inode and modification time of a file; `None` if it is missing.
type Version = Option<(u64, i64, i64)>;

/// The update service behind a Unix socket.
pub struct LinuxUpdater {
    socket: PathBuf,
    status_file: PathBuf,
    watch: FileWatch,
    seen: Mutex<Version>,
}

impl LinuxUpdater {
    /// Starts watching `status_file`, which is dpkg's. Neither path needs to exist.
    pub async fn start(socket: PathBuf, status_file: PathBuf) -> Self {
        let watched = status_file.clone();
        let updater = Self {
            socket,
            status_file,
            watch: FileWatch::start(move || vec![watched.clone()]),
            seen: Mutex::default(),
        };
        let version = updater.version().await;
        *updater.seen.lock() = version;
        updater
    }

    async fn version(&self) -> Version {
        let file = tokio::fs::metadata(&self.status_file).await.ok()?;
        Some((file.ino(), file.mtime(), file.mtime_nsec()))
    }
}

#[tonic::async_trait]
impl Updater for LinuxUpdater {
    async fn ask(&self, request: &Request) -> Result<Answer, AskError> {
        let describe = |error: io::Error| format!("{}: {error}", self.socket.display());
        match UnixStream::connect(&self.socket).await {
            Ok(stream) => {
                (exchange(stream, request).await).map_err(|error| AskError::Interrupted(describe(error)))
            }
            // The socket's queue is full.
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                Err(AskError::Interrupted(describe(error)))
            }
            Err(error) => Err(AskError::Missing(describe(error))),
        }
    }

    async fn packages_changed(&self) {
        let mut version = loop {
            let change = self.watch.next_change();
            let version = self.version().await;
            if version != *self.seen.lock() {
                break version;
            }
            change.await;
        };
        loop {
            sleep(QUIET_TIME).await;
            let before = std::mem::replace(&mut version, self.version().await);
            if before == version {
                *self.seen.lock() = version;
                return;
            }
        }
    }
}

async fn exchange(mut stream: UnixStream, request: &Request) -> io::Result<Answer> {
    let mut line = serde_json::to_vec(request)?;
    line.push(b'\n');
    stream.write_all(&line).await?;
    let mut answer = Vec::new();
    stream.take(ANSWER_BYTES_MAX).read_to_end(&mut answer).await?;
    Answer::decode_length_delimited(answer.as_slice())
        .map_err(|_| io::Error::other("the connection was closed without an answer"))
}
