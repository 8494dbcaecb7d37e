//! Delays Ethernet frames between two TAP devices, because not every kernel has netem.
//!
//! ```text
//!   TAP ──▶ thread: queue of frames, each with the time at which it is due ──▶ TAP      and the same in reverse
//! ```
//!
//! Frames keep their virtio-net header, so the kernel neither cuts TCP segments of 64 KiB nor computes checksums. They
//! leave in the order in which they came. While a queue is full its TAP is not read, and drops frames as a switch would.
#![allow(unsafe_code, reason = "a TAP is configured with ioctl")]

use std::collections::VecDeque;
use std::fs::File;
use std::io::{ErrorKind, Read, Write};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::OpenOptionsExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, ppoll};
use nix::sys::time::TimeSpec;

/// Room for a segment of 64 KiB with all headers.
const FRAME_BYTES_MAX: usize = 65 << 10;

/// Frames in each direction. With a delay of 10 ms this allows 200,000 frames a second.
const FRAMES_MAX: usize = 2048;

/// An idle thread notices the end of the line within this time.
const IDLE_WAIT: Duration = Duration::from_millis(100);

/// Two TAP devices and the threads between them. Dropping it removes all of these.
pub(crate) struct DelayLine {
    ended: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl DelayLine {
    /// Creates the devices `names` in the calling thread's network namespace. `delay` applies to each direction.
    pub fn start(names: [&str; 2], delay: Duration) -> Result<Self> {
        let (one, other) = (Arc::new(open_tap(names[0])?), Arc::new(open_tap(names[1])?));
        let ended = Arc::new(AtomicBool::new(false));
        let spawn = |from: &Arc<File>, to: &Arc<File>| {
            let (from, to, ended) = (Arc::clone(from), Arc::clone(to), Arc::clone(&ended));
            std::thread::spawn(move || carry(&from, &to, delay, &ended))
        };
        let threads = vec![spawn(&one, &other), spawn(&other, &one)];
        Ok(Self { ended, threads })
    }
}

impl Drop for DelayLine {
    fn drop(&mut self) {
        self.ended.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            // A panic has been printed already.
            let _ = thread.join();
        }
    }
}

fn open_tap(name: &str) -> Result<File> {
    let tap = File::options()
        .read(true)
        .write(true)
        .custom_flags(libc::O_NONBLOCK)
        .open("/dev/net/tun")
        .context("opening /dev/net/tun")?;
    // SAFETY: all zeroes are a valid ifreq.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (to, from) in request.ifr_name[..libc::IFNAMSIZ - 1]
        .iter_mut()
        .zip(name.bytes())
    {
        *to = libc::c_char::from_ne_bytes([from]);
    }
    request.ifr_ifru.ifru_flags =
        libc::c_short::try_from(libc::IFF_TAP | libc::IFF_NO_PI | libc::IFF_VNET_HDR)?;
    // SAFETY: reads and writes one ifreq.
    let created = unsafe { libc::ioctl(tap.as_raw_fd(), libc::TUNSETIFF, &raw mut request) };
    Errno::result(created).with_context(|| format!("creating the TAP {name}"))?;
    let offloads = libc::TUN_F_CSUM | libc::TUN_F_TSO4 | libc::TUN_F_TSO6 | libc::TUN_F_TSO_ECN;
    // SAFETY: takes a number.
    let enabled = unsafe {
        libc::ioctl(
            tap.as_raw_fd(),
            libc::TUNSETOFFLOAD,
            libc::c_ulong::from(offloads),
        )
    };
    Errno::result(enabled).with_context(|| format!("enabling offloads of {name}"))?;
    Ok(tap)
}

struct Frame {
    due: Instant,
    buffer: Vec<u8>,
    length: usize,
}

/// Carries the frames of one direction until `ended` is set.
fn carry(mut from: &File, mut to: &File, delay: Duration, ended: &AtomicBool) {
    prefer_this_thread();
    let mut queue: VecDeque<Frame> = VecDeque::new();
    let mut spare: Vec<Vec<u8>> = Vec::new();
    while !ended.load(Ordering::Relaxed) {
        while queue.front().is_some_and(|frame| frame.due <= Instant::now()) {
            let frame = queue.pop_front().expect("it has a first frame");
            // A device that is down loses the frame.
            let _ = to.write_all(&frame.buffer[..frame.length]);
            spare.push(frame.buffer);
        }
        let wait = queue.front().map_or(IDLE_WAIT, |frame| {
            frame.due.saturating_duration_since(Instant::now())
        });
        if queue.len() == FRAMES_MAX {
            std::thread::sleep(wait);
            continue;
        }
        let mut buffer = spare.pop().unwrap_or_else(|| vec![0; FRAME_BYTES_MAX]);
        match from.read(&mut buffer) {
            Ok(length) => queue.push_back(Frame {
                due: Instant::now() + delay,
                buffer,
                length,
            }),
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                spare.push(buffer);
                let mut readable = [PollFd::new(from.as_fd(), PollFlags::POLLIN)];
                // A signal only shortens the wait.
                let _ = ppoll(&mut readable, Some(TimeSpec::from_duration(wait)), None);
            }
            Err(error) => panic!("reading a TAP: {error}"),
        }
    }
}

/// Gives the calling thread real-time priority, if allowed. Otherwise busy processors add milliseconds to the delay.
fn prefer_this_thread() {
    // SAFETY: all zeroes are a valid sched_param.
    let mut parameters: libc::sched_param = unsafe { std::mem::zeroed() };
    parameters.sched_priority = 1;
    // SAFETY: reads one sched_param.
    unsafe { libc::sched_setscheduler(0, libc::SCHED_FIFO, &raw const parameters) };
}
