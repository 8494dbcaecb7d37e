//! A tap: a network interface of the host whose frames are read and written here.
//!
//! The agent or the administrator has created it, persistent and with headers (`ip tuntap add NAME mode tap
//! vnet_hdr`); it is opened by its name and never created. It is open exactly while the VM may run (see
//! [`crate::run::gate`]), but the target of a migration opens it earlier, so that an unusable tap is found before
//! the commit, and its carrier is up in time; frames that arrived in the meantime are dropped when the state is
//! restored. While no process has it open, the host drops what is sent to it.
//!
//! **With one queue** (as above) only one process can open it at a time, like a locked disk. The next VMM of the same
//! host may get the same tap, and opens it once the previous one has closed it.
//!
//! **With several queues** (`… vnet_hdr multi_queue`) each pair of the guest's has one, and the kernel sends a flow's
//! frames to the queue that its last one came from. Any number of processes can open such a tap, so it must be
//! assigned to one VMM only.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use drover_proto::{ApiError, Code};
use nix::net::if_::if_nametoindex;
use vmm_sys_util::epoll::{ControlOperation, Epoll, EpollEvent, EventSet};

use super::backend::{FRAME_BYTES_MAX, NetBackend};
use super::header::HEADER_BYTES;
use crate::run::gate::LeasedResource;
use crate::run::guest_log::log_guest_error;
use crate::sandbox;

const DEVICE: &str = "/dev/net/tun";
/// A VMM that ends, or hands over, closes its tap a little later than its agent notices, and seconds later on an
/// overloaded host.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
const OPEN_RETRY_INTERVAL: Duration = Duration::from_millis(5);
/// More frames than a tap queues (its `txqueuelen`, 1000 by default), unless they arrive faster than they are
/// dropped.
const DROPPED_FRAMES_MAX: usize = 10_000;

/// How the queues are opened.
#[derive(Debug)]
struct Setup {
    offloads: u32,
    /// Number of pairs in use.
    pairs: usize,
}

/// One queue of the tap.
struct TapQueue {
    /// Shared, so that a worker never waits for a page of guest memory under the lock: a sender that has checked the
    /// lease would wait behind it.
    file: Mutex<Option<Arc<File>>>,
    /// The file, while the driver does not use this pair: its queue is detached and receives nothing. It is kept
    /// open, since the number of descriptors for opening another one is limited inside the sandbox, and a driver may
    /// change its pairs as often as it likes.
    detached: Mutex<Option<Arc<File>>>,
    /// Contains the file while it is open: a worker may wait here while the tap is closed.
    source: Epoll,
}

impl TapQueue {
    fn file(&self) -> MutexGuard<'_, Option<Arc<File>>> {
        self.file.lock().expect("no holder of a tap's lock panics")
    }

    fn detached(&self) -> MutexGuard<'_, Option<Arc<File>>> {
        self.detached.lock().expect("no holder of a tap's lock panics")
    }

    fn add_to_epoll(&self, file: &File) -> io::Result<()> {
        let event = EpollEvent::new(EventSet::IN, 0);
        self.source.ctl(ControlOperation::Add, file.as_raw_fd(), event)
    }

    /// Detaches the queue. Frames in it are lost, as in a queue that is not read.
    fn detach_queue(&self) {
        let Some(file) = self.file().take() else { return };
        let event = EpollEvent::default();
        let unwatched = self.source.ctl(ControlOperation::Delete, file.as_raw_fd(), event);
        // A queue that cannot be detached is closed.
        if unwatched.and_then(|()| raw::use_queue(&file, false)).is_ok() {
            *self.detached() = Some(file);
        }
    }

    /// Attaches the queue again, if it was detached.
    fn attach_queue(&self) -> Option<Arc<File>> {
        let file = self.detached().take()?;
        raw::use_queue(&file, true)
            .and_then(|()| self.add_to_epoll(&file))
            .ok()?;
        Some(file)
    }

    fn close(&self) {
        *self.file() = None;
        *self.detached() = None;
    }
}

/// Whether a tap is opened before the VM may run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EarlyOpen {
    /// It is not.
    No,
    /// If it is not in use when the VM is built: in an upgrade the previous VMM has it open, and closes it at the
    /// hand-over.
    IfFree,
    /// It has to succeed.
    Yes,
}

/// A tap.
pub struct Tap {
    name: String,
    early: EarlyOpen,
    /// Locked while queues are opened and closed; before a queue's lock.
    setup: Mutex<Setup>,
    /// By pair. The first is open whenever the tap is; a pair without a queue sends through the first, and receives
    /// nothing.
    queues: Vec<TapQueue>,
}

impl std::fmt::Debug for Tap {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Tap").field("name", &self.name).finish()
    }
}

fn is_busy(error: &io::Error) -> bool {
    error.raw_os_error() == Some(libc::EBUSY)
}

fn unusable(name: &str, what: &str) -> ApiError {
    ApiError::new(Code::NicUnusable, format!("tap {name} {what}")).field("nics")
}

impl Tap {
    /// The tap `name`, which must exist, for a NIC with at most this many pairs of queues.
    pub fn find(name: &str, early: EarlyOpen, pairs: usize) -> Result<Self, ApiError> {
        let fault = |what: &str| unusable(name, what);
        // Inside the sandbox the host's interfaces are not visible: a tap that does not exist cannot be opened, and
        // is not created.
        if !sandbox::entered() && if_nametoindex(name).is_err() {
            return Err(fault(&format!(
                "does not exist: create it with `ip tuntap add {name} mode tap vnet_hdr`"
            )));
        }
        let queue = |_| {
            Epoll::new().map(|source| TapQueue {
                file: Mutex::default(),
                detached: Mutex::default(),
                source,
            })
        };
        let queues = (0..pairs.max(1)).map(queue).collect::<Result<_, _>>();
        let tap = Self {
            early,
            name: name.to_owned(),
            setup: Mutex::new(Setup {
                offloads: 0,
                pairs: 1,
            }),
            queues: queues.map_err(|error| fault(&format!("cannot be polled: {error}")))?,
        };
        if early == EarlyOpen::Yes {
            tap.acquire()?;
        }
        Ok(tap)
    }

    /// Opens a tap early if it is not in use.
    pub fn open_if_free(&self) -> Result<(), ApiError> {
        if self.early != EarlyOpen::IfFree {
            return Ok(());
        }
        match self.open(&self.setup()) {
            Err(error) if !is_busy(&error) => Err(self.open_error(&error)),
            _ => Ok(()),
        }
    }

    /// Its name.
    pub fn name(&self) -> &str {
        &self.name
    }

    fn setup(&self) -> MutexGuard<'_, Setup> {
        self.setup.lock().expect("no holder of a tap's lock panics")
    }

    /// Opens the closed queues that are in use. A missing one other than the first costs speed, but no frame.
    fn open(&self, setup: &Setup) -> io::Result<()> {
        for (pair, queue) in self.queues[..setup.pairs].iter().enumerate() {
            let mut file = queue.file();
            if file.is_none() {
                *file = queue.attach_queue();
            }
            if file.is_some() {
                continue;
            }
            match self.open_queue(queue, setup.offloads) {
                Ok(opened) => *file = Some(Arc::new(opened)),
                Err(error) if pair == 0 => return Err(error),
                Err(error) => {
                    if !is_busy(&error) {
                        log_guest_error(|| {
                            format!(
                                "the NIC of tap {} cannot use queue pair {pair}: {error}",
                                self.name
                            )
                        });
                    }
                    break;
                }
            }
        }
        Ok(())
    }

    fn open_queue(&self, queue: &TapQueue, offloads: u32) -> io::Result<File> {
        let file = sandbox::tun()?;
        if let Err(error) = self.attach(&file) {
            sandbox::return_tun(file);
            return Err(error);
        }
        raw::set_header(&file, HEADER_BYTES)?;
        raw::set_offloads(&file, offloads)?;
        queue.add_to_epoll(&file)?;
        Ok(file)
    }

    /// Whether a tap has several queues is found by trying to attach it as one.
    fn attach(&self, file: &File) -> io::Result<()> {
        let mergeable = self.queues.len() > 1;
        match raw::attach(file, &self.name, mergeable) {
            Err(error) if error.raw_os_error() == Some(libc::EINVAL) => {
                raw::attach(file, &self.name, !mergeable)
            }
            done => done,
        }
    }

    fn open_error(&self, error: &io::Error) -> ApiError {
        let why = match error.raw_os_error() {
            _ if is_busy(error) => "is open in another process".to_owned(),
            Some(libc::EINVAL) => "is not a tap device".to_owned(),
            _ => format!("cannot be opened through {DEVICE}: {error}"),
        };
        unusable(&self.name, &why)
    }

    /// Drops all frames received so far.
    pub fn drop_pending(&self) {
        let mut frame = [0; FRAME_BYTES_MAX];
        for pair in 0..self.queues.len() {
            for _ in 0..DROPPED_FRAMES_MAX {
                match self.receive(pair, &mut frame) {
                    Ok(_) => {}
                    Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                    Err(_) => break,
                }
            }
        }
    }
}

impl LeasedResource for Tap {
    fn acquire(&self) -> Result<(), ApiError> {
        let setup = self.setup();
        let until = Instant::now() + OPEN_TIMEOUT;
        loop {
            match self.open(&setup) {
                Ok(()) => return Ok(()),
                Err(error) if is_busy(&error) && Instant::now() < until => {
                    std::thread::sleep(OPEN_RETRY_INTERVAL)
                }
                Err(error) => return Err(self.open_error(&error)),
            }
        }
    }

    fn sync(&self) -> Result<(), ApiError> {
        Ok(())
    }

    fn release(&self) {
        let _setup = self.setup();
        self.queues.iter().for_each(TapQueue::close);
    }
}

impl NetBackend for Tap {
    fn pairs(&self) -> usize {
        self.queues.len()
    }

    fn receive(&self, pair: usize, into: &mut [u8]) -> io::Result<usize> {
        let mut queue = self.queues[pair].file();
        let file = queue.as_mut().ok_or(io::ErrorKind::WouldBlock)?;
        let read = file.read(into);
        if let Err(error) = &read
            && error.raw_os_error() == Some(libc::EBADFD)
        {
            // The interface was deleted: its file would be readable forever.
            *queue = None;
        }
        read
    }

    fn send(&self, pair: usize, frame: &[u8]) -> io::Result<()> {
        for queue in [&self.queues[pair], &self.queues[0]] {
            if let Some(file) = queue.file().as_mut() {
                return file.write(frame).map(drop);
            }
        }
        Err(io::ErrorKind::NotConnected.into())
    }

    fn file(&self, pair: usize) -> Option<Arc<File>> {
        self.queues[pair].file().clone()
    }

    fn set_offloads(&self, offloads: u32) -> io::Result<()> {
        let mut setup = self.setup();
        setup.offloads = offloads;
        // Offloads apply to the whole tap.
        match &*self.queues[0].file() {
            Some(file) => raw::set_offloads(file, offloads),
            None => Ok(()),
        }
    }

    fn use_pairs(&self, pairs: usize) -> io::Result<()> {
        let mut setup = self.setup();
        setup.pairs = pairs;
        self.queues[pairs..].iter().for_each(TapQueue::detach_queue);
        let is_open = self.queues[0].file().is_some();
        if is_open { self.open(&setup) } else { Ok(()) }
    }

    fn source(&self, pair: usize) -> &Epoll {
        &self.queues[pair].source
    }
}

/// Linux, include/uapi/linux/if_tun.h.
#[allow(unsafe_code, reason = "ioctls that no crate in use wraps")]
mod raw {
    use std::fs::File;
    use std::io;

    use vmm_sys_util::ioctl::{ioctl_with_ref, ioctl_with_val};

    /// `_IOW('T', 217, int)`, which the libc crate does not have.
    const TUNSETQUEUE: libc::c_ulong = 0x4004_54d9;

    fn check(result: i32) -> io::Result<()> {
        if result < 0 {
            return Err(io::Error::last_os_error());
        }
        Ok(())
    }

    pub fn attach(file: &File, name: &str, mergeable: bool) -> io::Result<()> {
        // SAFETY: integers and arrays of them, for which zero is a value.
        let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
        let room = request.ifr_name.len() - 1;
        for (to, from) in request.ifr_name[..room].iter_mut().zip(name.bytes()) {
            *to = libc::c_char::from_ne_bytes([from]);
        }
        let queues = if mergeable { libc::IFF_MULTI_QUEUE } else { 0 };
        let flags = libc::IFF_TAP | libc::IFF_NO_PI | libc::IFF_VNET_HDR | queues;
        request.ifr_ifru.ifru_flags = i16::try_from(flags).map_err(io::Error::other)?;
        // SAFETY: reads and writes one ifreq.
        check(unsafe { ioctl_with_ref(file, libc::TUNSETIFF, &request) })
    }

    /// Attaches or detaches this file's queue of the tap.
    pub fn use_queue(file: &File, used: bool) -> io::Result<()> {
        let flags = if used {
            libc::IFF_ATTACH_QUEUE
        } else {
            libc::IFF_DETACH_QUEUE
        };
        // SAFETY: integers and arrays of them, for which zero is a value.
        let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
        request.ifr_ifru.ifru_flags = i16::try_from(flags).map_err(io::Error::other)?;
        // SAFETY: reads one ifreq.
        check(unsafe { ioctl_with_ref(file, TUNSETQUEUE, &request) })
    }

    pub fn set_header(file: &File, bytes: usize) -> io::Result<()> {
        let bytes = libc::c_int::try_from(bytes).map_err(io::Error::other)?;
        // SAFETY: reads one int.
        check(unsafe { ioctl_with_ref(file, libc::TUNSETVNETHDRSZ, &bytes) })
    }

    pub fn set_offloads(file: &File, offloads: u32) -> io::Result<()> {
        // SAFETY: takes its argument by value.
        check(unsafe { ioctl_with_val(file, libc::TUNSETOFFLOAD, offloads.into()) })
    }
}
