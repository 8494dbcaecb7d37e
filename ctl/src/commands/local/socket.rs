//! Calls to a process of this host over its Unix socket.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::time::Duration;

use drover_proto::data_folder::short_socket_path;
use drover_proto::{ApiError, Code};
use tokio::net::UnixStream;
use tokio::time::timeout;
use tonic::transport::{Channel, Endpoint};
use tonic::{Response, Status};

use crate::failure::{CliError, Exit, Result};

/// Time limit of a call that is answered from memory, and of an access to the data folder.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// A socket on which a process listens.
pub struct Socket {
    pub channel: Channel,
    /// The listener's process id according to the kernel (`SO_PEERCRED`, unix(7)), if it is known.
    pub pid: Option<i32>,
    /// The channel's path may lead through it.
    _folder: Option<File>,
}

impl Socket {
    /// The socket `name` in `folder`; `None` if no process listens there.
    pub async fn open(folder: &Path, name: &str) -> Result<Option<Self>> {
        let open = async {
            let (path, through) = short_socket_path(folder, name)?;
            let pid = match UnixStream::connect(&path).await {
                // A process of another PID namespace has the id 0.
                Ok(stream) => stream.peer_cred()?.pid().filter(|pid| *pid > 0),
                // The backlog of a hung process is full.
                Err(error) if error.kind() == ErrorKind::WouldBlock => None,
                Err(error) => return Err(error),
            };
            let endpoint =
                Endpoint::from_shared(format!("unix:{}", path.display())).map_err(io::Error::other)?;
            io::Result::Ok(Self {
                channel: endpoint.connect_lazy(),
                pid,
                _folder: through,
            })
        };
        match open.await {
            Ok(socket) => Ok(Some(socket)),
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused) => {
                Ok(None)
            }
            Err(error) => Err(unusable(&folder.join(name), &error)),
        }
    }
}

/// The error for a file of the agent that cannot be used.
pub fn unusable(path: &Path, error: &io::Error) -> CliError {
    if error.kind() != ErrorKind::PermissionDenied {
        return CliError::io(path.display(), error);
    }
    let message = format!("{}: {error}; run this command as root", path.display());
    CliError::with_code(Exit::Denied, Code::Denied, message)
}

/// The answer to `call`. Fails with `host_unreachable` if `peer` has not answered within `limit`, or has gone.
pub async fn ask<T>(
    peer: &str,
    limit: Duration,
    call: impl Future<Output = std::result::Result<Response<T>, Status>>,
) -> Result<T> {
    let fault = match timeout(limit, call).await {
        Ok(Ok(answer)) => return Ok(answer.into_inner()),
        Ok(Err(status)) => Some(ApiError::from(&status)),
        Err(_) => None,
    };
    // These codes stand for a broken connection.
    let refusal = fault.filter(|fault| !matches!(fault.code, Code::NoLeader | Code::Internal));
    let silence = || ApiError::new(Code::HostUnreachable, format!("{peer} does not answer"));
    Err(refusal.unwrap_or_else(silence).into())
}

/// Runs `work` on the data folder, whose disk may hang.
pub async fn on_disk<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    match timeout(CALL_TIMEOUT, tokio::task::spawn_blocking(work)).await {
        Ok(done) => done.map_err(io::Error::other)?,
        Err(_) => Err(io::Error::new(ErrorKind::TimedOut, "its disk does not answer")),
    }
}
