//! A pair of a NIC's queues: received and transmitted frames. Each pair has its own worker and its own queue of the
//! tap.

use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use vmm_sys_util::epoll::Epoll;

use super::backend::{FRAME_BYTES_MAX, NetBackend};
use super::direct::{Body, LARGE_FRAME_BYTES};
use super::header::{self, HEADER_BYTES};
use super::{F_GUEST_CSUM, F_GUEST_TSO4, F_GUEST_TSO6, F_MQ, F_MRG_RXBUF};
use crate::devices::traffic;
use crate::devices::virtio::buffers::Cursor;
use crate::devices::virtio::queue::{Buffer, Chain, DriverError, total};
use crate::devices::virtio::{Placed, RxItem, RxSource};
use crate::memory::Mapped;
use crate::run::gate::IoPermit;
use crate::run::guest_log::log_guest_error;

/// Most frames in a row that are dropped because the driver cannot accept them, before others are served.
const FILTERED_MAX: usize = 64;

struct State {
    /// A frame that was read from the backend and is in no chain yet.
    pending_frame: PendingFrame,
    /// The pending frame's body is already in the chains that are served next.
    is_placed: bool,
    /// Buffer for the frame being sent.
    buffer: Box<[u8; FRAME_BYTES_MAX]>,
    /// The features for which the backend's offloads were set.
    applied_features: Option<u64>,
}

/// A frame with its header, or none, in its own buffer.
struct PendingFrame {
    buffer: Box<[u8; FRAME_BYTES_MAX]>,
    bytes: usize,
}

impl PendingFrame {
    fn frame(&mut self) -> &mut [u8] {
        &mut self.buffer[..self.bytes]
    }

    /// Drops it if the driver cannot accept it.
    fn filter(&mut self, features: u64) {
        let header = self.frame().first_chunk_mut();
        if !header.is_some_and(|header| header::receive(header, features)) {
            self.bytes = 0;
        }
    }
}

/// A pair of a NIC's queues.
pub struct QueuePair {
    backend: Arc<dyn NetBackend>,
    /// Its number, from 0.
    number: usize,
    /// Number of pairs used by the driver.
    used: Arc<AtomicUsize>,
    /// Length of the last received frame, which predicts the next one.
    last_bytes: AtomicUsize,
    /// Locked by the worker while it accesses guest memory, where it may have to wait for a page.
    state: Mutex<State>,
}

impl QueuePair {
    /// Pair `number`; the driver uses the first `used` pairs.
    pub fn new(backend: Arc<dyn NetBackend>, number: usize, used: Arc<AtomicUsize>) -> Self {
        Self {
            backend,
            number,
            used,
            last_bytes: AtomicUsize::new(0),
            state: Mutex::new(State {
                pending_frame: PendingFrame {
                    buffer: Box::new([0; FRAME_BYTES_MAX]),
                    bytes: 0,
                },
                buffer: Box::new([0; FRAME_BYTES_MAX]),
                is_placed: false,
                applied_features: None,
            }),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no holder of a NIC's lock panics")
    }

    /// The pending frame with its header, or nothing.
    pub fn pending_frame(&self) -> Vec<u8> {
        self.state().pending_frame.frame().to_vec()
    }

    /// Sets the pending frame, which must not exceed the maximum length.
    pub fn set_pending(&self, frame: &[u8]) {
        let mut state = self.state();
        state.is_placed = false;
        let pending_frame = &mut state.pending_frame;
        pending_frame.bytes = frame.len();
        pending_frame.frame().copy_from_slice(frame);
    }

    /// Sets the backend's offloads for the accepted features. A pending frame that the driver cannot accept is
    /// dropped.
    fn apply_features(&self, state: &mut State, features: u64) {
        if state.applied_features == Some(features) {
            return;
        }
        state.applied_features = Some(features);
        let mut offloads = 0;
        if features & F_GUEST_CSUM != 0 {
            offloads |= libc::TUN_F_CSUM;
            for (feature, offload) in [(F_GUEST_TSO4, libc::TUN_F_TSO4), (F_GUEST_TSO6, libc::TUN_F_TSO6)] {
                offloads |= if features & feature != 0 { offload } else { 0 };
            }
        }
        // They apply to the whole backend, and every driver uses the first pair.
        if self.number == 0
            && let Err(error) = self.backend.set_offloads(offloads)
        {
            log_guest_error(|| format!("a tap's offloads cannot be set: {error}"));
        }
        state.pending_frame.filter(features);
    }

    /// Writes the pending frame to `chain`, which is large enough. Returns its length.
    pub fn receive(&self, chain: &Chain, memory: &Mapped, features: u64) -> Result<u32, DriverError> {
        let mut state = self.state();
        let chains = if features & F_MRG_RXBUF != 0 {
            u16::try_from(chain.heads.len()).expect("no more than the queue has")
        } else {
            1
        };
        let frame = if std::mem::take(&mut state.is_placed) {
            &mut state.pending_frame.buffer[..HEADER_BYTES]
        } else {
            state.pending_frame.frame()
        };
        header::set_chains(frame, chains);
        Cursor::new(memory, &chain.writable).write(frame)?;
        let written = std::mem::take(&mut state.pending_frame.bytes);
        self.last_bytes.store(written, Ordering::Relaxed);
        traffic::NETWORK_RECEIVED.add(written.saturating_sub(HEADER_BYTES) as u64);
        Ok(u32::try_from(written).expect("a frame"))
    }

    /// Sends the frame in `chain`, or drops it.
    pub fn transmit(
        &self,
        chain: &Chain,
        memory: &Mapped,
        features: u64,
        permit: &IoPermit<'_>,
    ) -> Result<(), DriverError> {
        let len = total(&chain.readable);
        if !chain.writable.is_empty() || len < HEADER_BYTES as u64 {
            return Err(DriverError(format!(
                "an outgoing frame has an invalid length of {len} bytes, including its header"
            )));
        }
        let mut state = self.state();
        let frame = usize::try_from(len)
            .ok()
            .and_then(|len| state.buffer.get_mut(..len));
        let Some(frame) = frame else {
            log_guest_error(|| format!("the guest's frame of {len} bytes is too large"));
            return Ok(());
        };
        let direct =
            Body::of(memory, &chain.readable).and_then(|body| Some((body, self.backend.file(self.number)?)));
        let frame = match &direct {
            Some((body, _)) => {
                body.await_pages();
                &mut frame[..HEADER_BYTES]
            }
            None => frame,
        };
        Cursor::new(memory, &chain.readable).read(frame)?;
        let header = frame.first_chunk_mut().expect("a header at least");
        if !header::transmit(header, features) {
            log_guest_error(|| {
                format!("the guest's frame requests an offload that was not negotiated: {header:?}")
            });
            return Ok(());
        }
        traffic::NETWORK_SENT.add(len - HEADER_BYTES as u64);
        // Reading it may have taken long: a page may have come from another host.
        if !permit.before_deadline() {
            return Ok(());
        }
        let sent = match direct {
            Some((body, tap)) => body.send(&tap, frame),
            None => self.backend.send(self.number, frame),
        };
        if let Err(error) = sent {
            log_guest_error(|| format!("cannot send a frame of the guest: {error}"));
        }
        Ok(())
    }
}

impl RxSource for QueuePair {
    fn queue(&self) -> usize {
        2 * self.number
    }

    fn is_enabled(&self, features: u64) -> bool {
        self.number == 0 || features & F_MQ != 0
    }

    fn next(&self, features: u64) -> Option<RxItem> {
        let mut state = self.state();
        let state = &mut *state;
        self.apply_features(state, features);
        if self.number >= self.used.load(Ordering::Acquire) {
            state.pending_frame.bytes = 0;
            return None;
        }
        for _ in 0..FILTERED_MAX {
            if state.pending_frame.bytes > 0 {
                break;
            }
            match self
                .backend
                .receive(self.number, &mut *state.pending_frame.buffer)
            {
                Ok(bytes) => {
                    state.pending_frame.bytes = bytes;
                    state.pending_frame.filter(features);
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => {
                    if error.kind() != io::ErrorKind::WouldBlock {
                        log_guest_error(|| format!("a tap cannot be read: {error}"));
                    }
                    return None;
                }
            }
        }
        (state.pending_frame.bytes > 0).then_some(RxItem {
            bytes: state.pending_frame.bytes as u64,
            mergeable: features & F_MRG_RXBUF != 0,
        })
    }

    fn expected(&self, features: u64) -> Option<RxItem> {
        let last_bytes = self.last_bytes.load(Ordering::Relaxed);
        (last_bytes >= LARGE_FRAME_BYTES).then_some(RxItem {
            bytes: FRAME_BYTES_MAX as u64,
            mergeable: features & F_MRG_RXBUF != 0,
        })
    }

    fn place_next(&self, memory: &Mapped, buffers: &[Buffer], features: u64) -> Placed {
        let mut state = self.state();
        self.apply_features(&mut state, features);
        let frame = &mut state.pending_frame;
        if frame.bytes > 0 || self.number >= self.used.load(Ordering::Acquire) {
            return Placed::Declined;
        }
        let (Some(body), Some(tap)) = (Body::of(memory, buffers), self.backend.file(self.number)) else {
            return Placed::Declined;
        };
        frame.bytes = match body.receive(&tap, &mut frame.buffer) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Placed::NoInput,
            // The backend finds a lasting error again, and handles it.
            Err(_) => return Placed::Declined,
        };
        frame.filter(features);
        let bytes = frame.bytes as u64;
        state.is_placed = (1..=total(buffers)).contains(&bytes);
        if state.is_placed {
            Placed::Bytes(bytes)
        } else {
            Placed::Declined
        }
    }

    fn drop_item(&self) {
        let bytes = std::mem::take(&mut self.state().pending_frame.bytes);
        log_guest_error(|| format!("the guest has no room for a frame of {bytes} bytes with its header"));
    }

    fn source(&self) -> &Epoll {
        self.backend.source(self.number)
    }
}
