//! Manages the partially written destination file of a transfer.
//!
//! In a folder it is `.<file>.<host>.transfer`, and `.<file>.<host>.checkpoint` has the offset before which its data is
//! durable. The source never changes during a move, so writing again from there gives the same bytes. The complete copy is
//! linked to its name like any [other content](super::volumes), and the removal of that content also deletes both files.
//!
//! On Ceph a thread writes the pieces to a new image. After a restart of the agent the copy starts over.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Mutex, PoisonError};
use std::thread::{self, JoinHandle};

use drover_proto::space::{Shortage, Space, allocated_bytes};
use drover_proto::{ApiError, Code};

use super::content::{Fill, Sink};
use super::pools::explained;
use super::volumes::not_desired;
use crate::host::copy::GuardedWriter;
use crate::util::files::{private_options, remove_with_prefix};

/// Maximum number of pieces queued for the writer thread of a [`Piped`].
const QUEUED_PIECES_MAX: usize = 4;

/// An incomplete copy. All calls block on storage; a checkpoint may overlap writes.
pub trait Partial: Send + Sync {
    /// The offset before which an earlier attempt has stored all data.
    fn resumes_at(&self) -> u64 {
        0
    }

    /// Checks that the remainder of a file of `needed_bytes` fits without using the free-space reserve.
    fn check_space(&self, _needed_bytes: u64) -> Result<(), Shortage> {
        Ok(())
    }

    /// Sets the size, before the first write.
    fn set_size(&self, bytes: u64) -> Result<(), ApiError>;

    /// Writes data. Zeros stay holes.
    fn write(&self, data: Vec<u8>, at: u64) -> Result<(), ApiError>;

    /// Records durably that all data before `at` was written.
    fn checkpoint(&self, _at: u64) -> Result<(), ApiError> {
        Ok(())
    }

    /// Durably gives the copy its final name, unless another host has already completed the file.
    fn finish(&self) -> Result<(), ApiError>;
}

/// A [`Partial`] in a folder.
pub(super) struct PartialFile {
    /// The name of the complete file.
    path: PathBuf,
    temp: PathBuf,
    data: File,
    /// A second descriptor of the file, for checkpoints. Linux reports a write-back error once per open file, and the
    /// writer's own syncs must not consume that error.
    data_to_sync: File,
    writer: Mutex<GuardedWriter>,
    checkpoint: File,
    resumes_at: u64,
}

fn unusable(path: &Path) -> impl Fn(io::Error) -> ApiError {
    move |error| {
        ApiError::new(
            Code::DiskUnusable,
            format!("{}: {}", path.display(), explained(&error)),
        )
    }
}

/// The folder of `path`, and the file name prefix of partial copies of `path`.
fn folder_and_prefix(path: &Path) -> io::Result<(&Path, String)> {
    let (folder, name) = path
        .parent()
        .zip(path.file_name())
        .ok_or(ErrorKind::InvalidInput)?;
    Ok((folder, format!(".{}.", name.display())))
}

/// Removes all hosts' partial copies of the completed file `path`, and syncs its folder.
fn tidy(path: &Path) -> io::Result<()> {
    let (folder, prefix) = folder_and_prefix(path)?;
    File::open(folder)?.sync_all()?;
    remove_with_prefix(folder, &prefix)?;
    File::open(folder)?.sync_all()
}

impl PartialFile {
    /// Opens or creates this host's copy of `path`, whose folder must exist; `None` if `path` is complete.
    pub(super) fn open(path: &Path, host: &str) -> Result<Option<Self>, ApiError> {
        Self::try_open(path, host).map_err(unusable(path))
    }

    fn try_open(path: &Path, host: &str) -> io::Result<Option<Self>> {
        if path.try_exists()? {
            return tidy(path).map(|()| None);
        }
        let (folder, prefix) = folder_and_prefix(path)?;
        let open = |path: &Path| {
            let mut options = private_options();
            options.read(true).custom_flags(libc::O_NOFOLLOW).open(path)
        };
        let temp = folder.join(format!("{prefix}{host}.transfer"));
        let checkpoint = open(&folder.join(format!("{prefix}{host}.checkpoint")))?;
        if !temp.try_exists()? {
            // Clear a stale checkpoint, which does not apply to the new file.
            checkpoint.set_len(0)?;
            checkpoint.sync_all()?;
        }
        let data = open(&temp)?;
        File::open(folder)?.sync_all()?;
        let bytes = data.metadata()?.len();
        Ok(Some(Self {
            resumes_at: read_checkpoint(&checkpoint)
                .filter(|at| *at <= bytes)
                .unwrap_or(0),
            path: path.to_owned(),
            data_to_sync: open(&temp)?,
            temp,
            data,
            writer: Mutex::default(),
            checkpoint,
        }))
    }
}

/// Reads the checkpoint offset. It is stored with its bitwise complement to detect torn writes.
fn read_checkpoint(file: &File) -> Option<u64> {
    let mut words = [[0; 8]; 2];
    file.read_exact_at(words.as_flattened_mut(), 0).ok()?;
    let [at, complement] = words.map(u64::from_le_bytes);
    (at == !complement).then_some(at)
}

impl Partial for PartialFile {
    fn resumes_at(&self) -> u64 {
        self.resumes_at
    }

    fn check_space(&self, needed_bytes: u64) -> Result<(), Shortage> {
        let rest = needed_bytes.saturating_sub(allocated_bytes(&self.data));
        Space::of_file(&self.data).map_or(Ok(()), |space| space.check(rest))
    }

    fn set_size(&self, bytes: u64) -> Result<(), ApiError> {
        self.data.set_len(bytes).map_err(unusable(&self.path))
    }

    fn write(&self, data: Vec<u8>, at: u64) -> Result<(), ApiError> {
        let writer = self.writer.lock().unwrap_or_else(PoisonError::into_inner);
        writer.write(&self.data, &data, at).map_err(unusable(&self.path))
    }

    fn checkpoint(&self, at: u64) -> Result<(), ApiError> {
        let words = [at, !at].map(u64::to_le_bytes);
        (self.data_to_sync.sync_data())
            .and_then(|()| self.checkpoint.write_all_at(words.as_flattened(), 0))
            .and_then(|()| self.checkpoint.sync_data())
            .map_err(unusable(&self.path))
    }

    fn finish(&self) -> Result<(), ApiError> {
        let linked = (self.data.sync_all()).and_then(|()| fs::hard_link(&self.temp, &self.path));
        // Ignore a link error if the file exists: a host that finished first removes this host's temporary files.
        match linked {
            Err(error) if !self.path.exists() => Err(error),
            _ => tidy(&self.path),
        }
        .map_err(unusable(&self.path))
    }
}

enum Order {
    Size(u64),
    Data(Vec<u8>, u64),
    Finish,
}

/// A [`Partial`] for storage that creates a file in one call. Dropping it makes that call fail.
pub(super) struct Piped {
    orders: SyncSender<Order>,
    /// The storage's free space before the copy began, if known.
    space: Option<Space>,
    thread: Mutex<Option<JoinHandle<Result<(), ApiError>>>>,
}

impl Piped {
    /// Runs `create` on a new thread, passing it the file size and a callback that supplies the data.
    pub(super) fn start(create: impl FnOnce(u64, Fill<'_>) -> Result<(), ApiError> + Send + 'static) -> Self {
        let (orders, inbox) = sync_channel::<Order>(QUEUED_PIECES_MAX);
        let thread = thread::spawn(move || {
            let Ok(Order::Size(bytes)) = inbox.recv() else {
                return Err(not_desired());
            };
            let fill = |sink: Sink<'_>| -> Result<(), ApiError> {
                loop {
                    match inbox.recv().map_err(|_| not_desired())? {
                        Order::Size(_) => {}
                        Order::Data(data, at) => sink(&data, at).map_err(|error| {
                            ApiError::new(Code::DiskUnusable, format!("the copy cannot be written: {error}"))
                        })?,
                        Order::Finish => return Ok(()),
                    }
                }
            };
            create(bytes, &fill)
        });
        Self {
            orders,
            space: None,
            thread: Mutex::new(Some(thread)),
        }
    }

    /// Makes the copy reject a file that does not fit into `space`.
    pub(super) fn within(self, space: Option<Space>) -> Self {
        Self { space, ..self }
    }

    /// Sends `order` to the writer thread, which may have exited after an error or because the file already exists.
    fn send(&self, order: Order) -> Result<(), ApiError> {
        self.orders.send(order).or_else(|_| self.join())
    }

    fn join(&self) -> Result<(), ApiError> {
        let thread = self.thread.lock().unwrap_or_else(PoisonError::into_inner).take();
        let panicked = |_| {
            Err(ApiError::new(
                Code::Internal,
                "the thread that writes the copy has failed",
            ))
        };
        thread.map_or(Ok(()), |thread| thread.join().unwrap_or_else(panicked))
    }
}

impl Partial for Piped {
    fn check_space(&self, needed_bytes: u64) -> Result<(), Shortage> {
        self.space.map_or(Ok(()), |space| space.check(needed_bytes))
    }

    fn set_size(&self, bytes: u64) -> Result<(), ApiError> {
        self.send(Order::Size(bytes))
    }

    fn write(&self, data: Vec<u8>, at: u64) -> Result<(), ApiError> {
        self.send(Order::Data(data, at))
    }

    fn finish(&self) -> Result<(), ApiError> {
        self.send(Order::Finish).and_then(|()| self.join())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_restarts_if_its_checkpoint_is_corrupt_or_stale() {
        let dir = tempfile::tempdir().unwrap();
        let open = || {
            PartialFile::open(&dir.path().join("memory"), "host1")
                .unwrap()
                .unwrap()
        };
        let begin = || {
            let partial = open();
            partial.set_size(8192).unwrap();
            partial.checkpoint(4096).unwrap();
            assert_eq!(open().resumes_at(), 4096);
            partial
        };
        begin().checkpoint.write_all_at(&[1], 0).unwrap();
        assert_eq!(open().resumes_at(), 0);
        fs::remove_file(begin().temp).unwrap();
        open().set_size(8192).unwrap();
        assert_eq!(open().resumes_at(), 0);
    }

    #[test]
    fn sync_failure_prevents_checkpoint_and_completion() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("memory");
        let mut partial = PartialFile::open(&path, "host1").unwrap().unwrap();
        // Syncing `/dev/null` always fails.
        partial.data = File::open("/dev/null").unwrap();
        partial.data_to_sync = File::open("/dev/null").unwrap();
        partial.checkpoint(4096).unwrap_err();
        assert_eq!(read_checkpoint(&partial.checkpoint), None);
        partial.finish().unwrap_err();
        assert!(!path.exists());
    }

    #[test]
    fn slower_host_does_not_overwrite_the_completed_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state");
        let [late, first] = ["host1", "host2"].map(|host| PartialFile::open(&path, host).unwrap().unwrap());
        for (partial, data) in [(first, b"first"), (late, b"later")] {
            partial.data.write_all_at(data, 0).unwrap();
            partial.finish().unwrap();
        }
        assert!(PartialFile::open(&path, "host1").unwrap().is_none());
        assert_eq!(fs::read(&path).unwrap(), b"first");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
