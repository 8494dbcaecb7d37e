//! Runs `drover-backup` for one request.
//!
//! Requests and events are protobuf messages behind their length, a little-endian `u32`. Secrets are only in the request,
//! never in the command line or the environment. The worker ends when nobody reads its events any more.

use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use drover_proto::v1::worker_event::Event;
use drover_proto::v1::worker_request::Work;
use drover_proto::v1::{SnapshotProgress, WorkerEvent, WorkerReady, WorkerRequest, WorkerResult};
use drover_proto::{ApiError, Code};
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, ChildStdout, Command};

/// The worker's file name.
pub const PROGRAM: &str = "drover-backup";
/// The largest request or event, in bytes.
pub const MESSAGE_BYTES_MAX: usize = 32 << 20;
/// How every release of the worker refuses work that it does not know.
const UNKNOWN_WORK: &str = "the request to drover-backup has no work that this version knows";
/// A worker that sends no event for this long has hung. It sends one at least every 10 s.
const SILENCE_MAX: Duration = Duration::from_secs(120);

/// The worker beside the running program, or else the packaged one; `None` if neither is installed.
pub fn installed() -> Option<PathBuf> {
    let beside = std::env::current_exe().map(|program| program.with_file_name(PROGRAM));
    let packaged = Path::new("/usr/bin").join(PROGRAM);
    beside.into_iter().chain([packaged]).find(|path| path.is_file())
}

fn framed(message: &impl Message) -> Vec<u8> {
    let bytes = message.encode_to_vec();
    let length = u32::try_from(bytes.len()).unwrap_or(u32::MAX);
    [&length.to_le_bytes()[..], &bytes].concat()
}

/// Wraps a request whose options an older worker would ignore, so that such a worker refuses it.
fn framed_request(request: &WorkerRequest) -> Vec<u8> {
    if !request.needs_options() {
        return framed(request);
    }
    framed(&WorkerRequest {
        work: Some(Work::Wrapped(request.encode_to_vec())),
        ..request.clone()
    })
}

fn buffer_for(length: u32) -> io::Result<Vec<u8>> {
    if length as usize > MESSAGE_BYTES_MAX {
        let text = format!("a message has {length} bytes, but the limit is {MESSAGE_BYTES_MAX}");
        return Err(io::Error::new(io::ErrorKind::InvalidData, text));
    }
    Ok(vec![0; length as usize])
}

/// Writes a request or an event.
pub fn write_message(output: &mut impl Write, message: &impl Message) -> io::Result<()> {
    output.write_all(&framed(message))?;
    output.flush()
}

/// Reads a request or an event, and nothing beyond it.
pub fn read_message<M: Message + Default>(input: &mut impl Read) -> io::Result<M> {
    let mut length = [0; 4];
    input.read_exact(&mut length)?;
    let mut bytes = buffer_for(u32::from_le_bytes(length))?;
    input.read_exact(&mut bytes)?;
    M::decode(&bytes[..]).map_err(io::Error::other)
}

/// Reads a request, and unwraps it if necessary.
pub fn read_request(input: &mut impl Read) -> io::Result<WorkerRequest> {
    let request: WorkerRequest = read_message(input)?;
    if let Some(Work::Wrapped(bytes)) = &request.work {
        return WorkerRequest::decode(&bytes[..]).map_err(io::Error::other);
    }
    Ok(request)
}

/// What a worker has reached.
#[derive(Debug)]
pub enum Step {
    /// It waits for the disk stream of a backup.
    Ready(WorkerReady),
    /// It has succeeded.
    Done(WorkerResult),
}

/// A running worker. Dropping it kills the process.
pub struct Worker {
    child: Child,
    events: ChildStdout,
}

impl Worker {
    /// Starts `program` with the request, at a low priority. Also returns the blocking socket for the disk stream.
    ///
    /// # Errors
    /// `backup_unsupported` if the program cannot be started, and `backup_interrupted` if it does not take the request.
    pub async fn start(program: &Path, request: &WorkerRequest) -> Result<(Self, UnixStream), ApiError> {
        let unusable = |error: io::Error| {
            let message = format!(
                "{} cannot be started: {error}; install the package {PROGRAM}",
                program.display()
            );
            ApiError::new(Code::BackupUnsupported, message)
        };
        let (ours, theirs) = UnixStream::pair().map_err(lost)?;
        let mut command = std::process::Command::new(program);
        drover_priority::run_in_background(&mut command);
        let mut child = Command::from(command)
            .stdin(OwnedFd::from(theirs))
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .map_err(unusable)?;
        let events = child.stdout.take().expect("the output is piped");
        let sent = within_silence(async {
            ours.set_nonblocking(true)?;
            let mut socket = tokio::net::UnixStream::from_std(ours)?;
            socket.write_all(&framed_request(request)).await?;
            let socket = socket.into_std()?;
            socket.set_nonblocking(false)?;
            Ok(socket)
        });
        let socket = sent.await.map_err(lost)?;
        Ok((Self { child, events }, socket))
    }

    /// Waits for the next step, and passes progress on. After this future was dropped, the worker can only be dropped.
    ///
    /// # Errors
    /// The worker's own, or `backup_interrupted` if it has died or hangs.
    pub async fn next_step(&mut self, mut progress: impl FnMut(SnapshotProgress)) -> Result<Step, ApiError> {
        loop {
            let event = match within_silence(self.read_event()).await {
                Ok(event) => event,
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                    let status = within_silence(self.child.wait()).await.map_err(lost)?;
                    return Err(lost(format!("it has ended with {status}")));
                }
                Err(error) => return Err(lost(error)),
            };
            match event.event {
                Some(Event::Progress(done)) => progress(done),
                Some(Event::Ready(ready)) => return Ok(Step::Ready(ready)),
                Some(Event::Result(result)) => return Ok(Step::Done(result)),
                Some(Event::Failure(reason)) if reason.message == UNKNOWN_WORK => {
                    let message = format!("{PROGRAM} is too old for this request; upgrade it");
                    return Err(ApiError::new(Code::BackupUnsupported, message));
                }
                Some(Event::Failure(reason)) => {
                    let code = Code::parse(&reason.code).unwrap_or(Code::Internal);
                    return Err(ApiError::new(code, reason.message));
                }
                None => {}
            }
        }
    }

    /// Waits for the result, like [`Self::next_step`].
    pub async fn result(&mut self, progress: impl FnMut(SnapshotProgress)) -> Result<WorkerResult, ApiError> {
        match self.next_step(progress).await? {
            Step::Done(result) => Ok(result),
            Step::Ready(_) => Err(lost("it waits for a disk stream")),
        }
    }

    async fn read_event(&mut self) -> io::Result<WorkerEvent> {
        let mut bytes = buffer_for(self.events.read_u32_le().await?)?;
        self.events.read_exact(&mut bytes).await?;
        WorkerEvent::decode(&bytes[..]).map_err(io::Error::other)
    }
}

async fn within_silence<T>(work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let hung = |_| io::Error::other(format!("it has not answered for {} s", SILENCE_MAX.as_secs()));
    tokio::time::timeout(SILENCE_MAX, work).await.map_err(hung)?
}

fn lost(cause: impl std::fmt::Display) -> ApiError {
    ApiError::new(Code::BackupInterrupted, format!("{PROGRAM} has failed: {cause}"))
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::WorkerRestore;

    use super::*;

    #[test]
    fn only_a_request_with_new_options_is_hidden_from_older_workers() {
        for allow_damage in [false, true] {
            let request = WorkerRequest {
                work: Some(Work::Restore(WorkerRestore {
                    allow_damage,
                    ..WorkerRestore::default()
                })),
                ..WorkerRequest::default()
            };
            let bytes = framed_request(&request);
            let outer: WorkerRequest = read_message(&mut &bytes[..]).unwrap();
            assert_eq!(matches!(outer.work, Some(Work::Wrapped(_))), allow_damage);
            assert_eq!(read_request(&mut &bytes[..]).unwrap(), request);
        }
    }
}
