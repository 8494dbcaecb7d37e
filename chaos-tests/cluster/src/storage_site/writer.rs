//! A stand-in for a guest. It writes numbered blocks through the disk process of a host's agent, where every answered write
//! is durable. Like a VMM, it repeats a write after a lost connection and in a full pool.

use std::io;
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use drover_vmm_config::served::{ACQUIRE, DiskName, HOLDS_WRITES};

use super::shell::{TIMEOUT, await_state, log};
use crate::lab::Lab;
use crate::served_disk::{call, connect, handshake, request};

/// The size of a writer's volume. After 54 minutes it overwrites its oldest blocks.
pub(super) const VOLUME_MIB: u64 = 64;
/// Alternates with the block's number in each block.
pub(super) const MARKER: &str = "written through a volume";
const BLOCK_BYTES: usize = 4096;
const BLOCKS: u64 = (VOLUME_MIB << 20) / BLOCK_BYTES as u64;
/// The longest read that the disk process accepts.
const READ_BYTES: usize = 1 << 20;
const WRITE_INTERVAL: Duration = Duration::from_millis(200);
/// Longer waits are logged, so that they can be compared with Ceph's log.
const LOGGED_STALL: Duration = Duration::from_millis(700);
const DATA_DIR: &str = "/var/lib/drover/agent";
const READ: (u16, u16) = (0, 0);
const WRITE: (u16, u16) = (1, 0);

/// What a writer has achieved.
#[derive(Clone, Debug, Default)]
pub struct Progress {
    /// Number of answered writes on all hosts.
    pub flushed: u64,
    /// Time of the first answer on the current host.
    pub first_write: Option<Instant>,
    /// The longest wait for an answer, except for the first one on each host.
    pub longest_stall: Duration,
    /// Number of errors that a VMM would have passed to its guest.
    pub io_errors: u64,
    /// Why the last connection has ended.
    pub last_error: String,
}

#[derive(Default)]
struct State {
    progress: Progress,
    should_run: bool,
    /// The thread's connection, whose shutdown wakes the thread.
    stream: Option<UnixStream>,
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The writer of one volume.
pub struct Writer {
    disk: DiskName,
    host: String,
    epoch: u64,
    state: Arc<Mutex<State>>,
    thread: Option<JoinHandle<()>>,
}

impl Writer {
    pub(super) fn new(disk: DiskName) -> Self {
        Self {
            disk,
            host: String::new(),
            epoch: 0,
            state: Arc::default(),
            thread: None,
        }
    }

    /// The host through which it writes; empty while it is stopped.
    pub fn host(&self) -> &str {
        &self.host
    }

    /// Its figures so far.
    pub fn progress(&self) -> Progress {
        lock(&self.state).progress.clone()
    }

    pub(super) fn take_longest_stall(&self) -> Duration {
        std::mem::take(&mut lock(&self.state).progress.longest_stall)
    }

    /// Continues on `host` with a higher token, which fences a process that has not released the disk.
    pub(super) fn run_on(&mut self, lab: &Lab, host: &str) {
        self.stop();
        host.clone_into(&mut self.host);
        self.epoch += 1;
        lock(&self.state).should_run = true;
        lock(&self.state).progress.first_write = None;
        let (state, disk, epoch) = (self.state.clone(), self.disk.clone(), self.epoch);
        let data_dir = lab.path(host, DATA_DIR);
        self.thread = Some(thread::spawn(move || {
            let mut asked = Instant::now();
            while let Err(error) = write(&state, &data_dir, &disk, epoch, &mut asked) {
                let mut state = lock(&state);
                state.stream = None;
                state.progress.io_errors += u64::from(error.raw_os_error() == Some(libc::EIO));
                if !state.should_run {
                    break;
                }
                state.progress.last_error = error.to_string();
                drop(state);
                thread::sleep(WRITE_INTERVAL);
            }
        }));
    }

    pub(super) fn stop(&mut self) {
        self.host.clear();
        lock(&self.state).should_run = false;
        if let Some(stream) = lock(&self.state).stream.take() {
            let _ = stream.shutdown(Shutdown::Both);
        }
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }

    /// Waits for the answer to a write that begins after this call.
    pub(super) fn await_write(&self) {
        let wanted = self.progress().flushed + 2;
        await_state(&format!("a write to {} on {}", self.disk, self.host), || {
            let progress = self.progress();
            assert_eq!(progress.io_errors, 0, "{} has had I/O errors", self.disk);
            (progress.flushed >= wanted)
                .then_some(())
                .ok_or(progress.last_error)
        });
    }

    /// Reads the answered writes back through a new process on `host`, and counts those that differ. It must be stopped.
    pub(super) fn count_lost(&self, lab: &Lab, host: &str) -> io::Result<u64> {
        let disk = DiskName {
            writable: false,
            ..self.disk.clone()
        };
        let mut stream = connect(&lab.path(host, DATA_DIR), disk)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        handshake(&mut stream)?;
        let flushed = self.progress().flushed;
        let mut content = vec![0_u8; flushed.min(BLOCKS) as usize * BLOCK_BYTES];
        for (at, part) in (0..).step_by(READ_BYTES).zip(content.chunks_mut(READ_BYTES)) {
            call(&mut stream, &request(READ, at, part.len(), &[]), part)?;
        }
        let is_lost = |number: &u64| !content[offset(*number) as usize..].starts_with(&block(*number));
        // An unanswered write may have replaced the oldest block.
        let kept = flushed.saturating_sub(BLOCKS - 1)..flushed;
        Ok(kept.filter(is_lost).count() as u64)
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.stop();
    }
}

fn offset(number: u64) -> u64 {
    number % BLOCKS * BLOCK_BYTES as u64
}

fn block(number: u64) -> Vec<u8> {
    let pattern = [MARKER.as_bytes(), &number.to_be_bytes()[..]].concat();
    pattern.into_iter().cycle().take(BLOCK_BYTES).collect()
}

/// Writes until the connection ends. `asked` is the time of the first attempt at the next write.
fn write(
    state: &Mutex<State>,
    data_dir: &Path,
    disk: &DiskName,
    epoch: u64,
    asked: &mut Instant,
) -> io::Result<()> {
    let mut stream = connect(data_dir, disk.clone())?;
    {
        let mut state = lock(state);
        if !state.should_run {
            return Ok(());
        }
        state.stream = Some(stream.try_clone()?);
    }
    handshake(&mut stream)?;
    let (token, mut highest) = ([1, epoch].map(u64::to_be_bytes).concat(), [0_u8; 16]);
    call(
        &mut stream,
        &request((ACQUIRE, HOLDS_WRITES), 0, token.len(), &token),
        &mut highest,
    )?;
    if token != highest {
        return Err(io::Error::other(format!(
            "the disk has the higher token {highest:?}"
        )));
    }
    loop {
        let number = lock(state).progress.flushed;
        match call(
            &mut stream,
            &request(WRITE, offset(number), BLOCK_BYTES, &block(number)),
            &mut [],
        ) {
            Err(error) if error.raw_os_error() == Some(libc::ENOSPC) => {
                thread::sleep(WRITE_INTERVAL);
                continue;
            }
            answer => answer?,
        }
        let waited = asked.elapsed();
        if waited > LOGGED_STALL {
            log(&format!("a write to {disk} has waited {waited:.1?}"));
        }
        {
            let progress = &mut lock(state).progress;
            progress.flushed += 1;
            match progress.first_write {
                Some(_) => progress.longest_stall = progress.longest_stall.max(waited),
                None => progress.first_write = Some(Instant::now()),
            }
        }
        thread::sleep(WRITE_INTERVAL.saturating_sub(waited));
        *asked = Instant::now();
    }
}
