//! Exposes an RBD image as the disk of one VMM. The image is changed only while this process holds its lock.
//!
//! In a full pool Ceph refuses only requests that enlarge an object. Other writes can take space too, in holes or beside
//! snapshots, until an OSD fails. So the disk checks at intervals whether its pool is full, and then refuses all writes.

use std::io;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, RwLock, RwLockWriteGuard};
use std::thread::sleep;
use std::time::Duration;

use crate::client::{Holes, Image, Transfer};
use crate::fencing::{self, Token};

const NOT_POISONED: &str = "a panic ends the process";
/// No transfer starts while this many bytes are in flight.
const IN_FLIGHT_BYTES_MAX: usize = 32 << 20;
/// Minimum size charged per transfer. It allows 512 transfers in flight; librados blocks at 1024 requests.
const TRANSFER_BYTES_MIN: usize = 64 << 10;
/// Polling interval while draining transfers. A VMM normally has none in flight when the lock owner changes.
const DRAIN_INTERVAL: Duration = Duration::from_millis(1);
/// Bytes written between two checks for a full pool.
const SPACE_CHECK_BYTES: u64 = 64 << 20;

/// Counts a transfer as in flight until it is dropped.
struct InFlight {
    total: Arc<AtomicUsize>,
    bytes: usize,
}

impl InFlight {
    fn new(total: Arc<AtomicUsize>, transfer: &Transfer) -> Self {
        let bytes = transfer.data.len().max(TRANSFER_BYTES_MIN);
        total.fetch_add(bytes, Ordering::SeqCst);
        Self { total, bytes }
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Ordering::SeqCst);
    }
}

/// An open image.
pub struct Disk<'a> {
    image: Image<'a>,
    name: &'a str,
    /// Whether this process has the image's lock. Requests read-lock this field, so none runs while the owner changes.
    owned: RwLock<bool>,
    in_flight_bytes: Arc<AtomicUsize>,
    /// Cached lower bound on the image size. Querying librbd may block.
    known_bytes: AtomicU64,
    /// Bytes that may be written before the next check for a full pool.
    allowed_bytes: AtomicU64,
    holes: Holes,
    /// Held while a snapshot is taken, and while the image is separated from its parent.
    layers: Mutex<()>,
    /// Number of requests that wait for `owned` or `layers`. They interrupt flattening.
    waiting: AtomicUsize,
}

impl<'a> Disk<'a> {
    pub fn new(image: Image<'a>, name: &'a str) -> Self {
        Self {
            image,
            name,
            owned: RwLock::default(),
            in_flight_bytes: Arc::default(),
            known_bytes: AtomicU64::default(),
            allowed_bytes: SPACE_CHECK_BYTES.into(),
            holes: Holes::default(),
            layers: Mutex::default(),
            waiting: AtomicUsize::default(),
        }
    }

    /// Runs `lock`, and interrupts any flattening by [`Self::separate`] so that `lock` does not wait for it.
    fn urgently<T>(&self, lock: impl FnOnce() -> T) -> T {
        self.waiting.fetch_add(1, Ordering::SeqCst);
        let guard = lock();
        self.waiting.fetch_sub(1, Ordering::SeqCst);
        guard
    }

    /// Charges `bytes` to the write allowance. Returns false if the pool's free space must be checked first.
    fn allow(&self, bytes: usize) -> bool {
        let spend = |allowed: u64| allowed.checked_sub(bytes as u64);
        let counted = self
            .allowed_bytes
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, spend);
        counted.is_ok()
    }

    fn write(&self, image: &Image<'_>, data: &[u8], at: u64) -> io::Result<()> {
        if !self.allow(data.len()) {
            self.allowed_bytes.store(0, Ordering::Relaxed);
            image.check_data_space()?;
            self.allowed_bytes.store(SPACE_CHECK_BYTES, Ordering::Relaxed);
        }
        image.write(data, at)
    }

    /// Waits until no request is in progress, and blocks new requests.
    fn exclusive(&self) -> RwLockWriteGuard<'_, bool> {
        let owned = self.urgently(|| self.owned.write().expect(NOT_POISONED));
        while self.in_flight_bytes.load(Ordering::SeqCst) > 0 {
            sleep(DRAIN_INTERVAL);
        }
        owned
    }

    /// Starts a transfer if it would not block. Otherwise returns the transfer, to be passed to [`Self::transfer`].
    pub fn try_start(
        &self,
        transfer: Transfer,
        done: impl FnOnce(io::Result<Vec<u8>>) + Send + 'static,
    ) -> io::Result<Option<Transfer>> {
        let fits = transfer.at + transfer.data.len() as u64 <= self.known_bytes.load(Ordering::Relaxed)
            && !transfer.data.is_empty()
            && self.in_flight_bytes.load(Ordering::SeqCst) < IN_FLIGHT_BYTES_MAX;
        match self.owned.try_read() {
            Ok(owned) if fits && (!transfer.is_write || *owned && self.allow(transfer.data.len())) => {
                let in_flight = InFlight::new(self.in_flight_bytes.clone(), &transfer);
                let done = move |result| {
                    done(result);
                    drop(in_flight);
                };
                self.image.start(transfer, done).map(|()| None)
            }
            _ => Ok(Some(transfer)),
        }
    }

    /// Executes a transfer, and returns the data of a read.
    pub fn transfer(
        &self,
        Transfer {
            is_write,
            at,
            mut data,
        }: Transfer,
    ) -> io::Result<Vec<u8>> {
        self.known_bytes
            .store(self.read(|image| image.bytes())?, Ordering::Relaxed);
        match is_write {
            true => self
                .change(|image| self.write(image, &data, at))
                .map(|()| Vec::new()),
            false => self.read(|image| image.read(&mut data, at)).map(|()| data),
        }
    }

    /// Takes the disk over, unless a higher token is stored. `answer` gets the stored token and its predecessor before
    /// the lock is taken, so a hand-over does not wait for the lock. Reads and writes do wait, because until then the
    /// previous writer can change the data.
    pub fn acquire(
        &self,
        token: Token,
        answer: impl FnOnce(Token, Token) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut owned = self.exclusive();
        let (claim, replaced) = fencing::raise(self.image.pool, self.name, token)?;
        answer(claim.token, replaced)?;
        let was_owned = std::mem::take(&mut *owned);
        if claim.token != token {
            return if was_owned { self.image.unlock() } else { Ok(()) };
        }
        if !was_owned {
            fencing::take_over(&self.image, self.name, claim)?;
        }
        *owned = true;
        Ok(())
    }

    /// Releases the lock once no request is in progress.
    pub fn release(&self) -> io::Result<()> {
        let mut owned = self.exclusive();
        match std::mem::take(&mut *owned) {
            true => self.image.unlock(),
            false => Ok(()),
        }
    }

    /// The image, for reading its properties. Its data is read by [`Self::read`].
    pub fn image(&self) -> &Image<'a> {
        &self.image
    }

    /// Whether this process has the lock.
    pub fn is_owned(&self) -> bool {
        *self.owned.read().expect(NOT_POISONED)
    }

    /// How many bytes from `at` on are known to be zero.
    pub fn hole_length(&self, at: u64) -> io::Result<u64> {
        let owned = self.owned.read().expect(NOT_POISONED);
        self.image.hole_length(at, |at| match *owned {
            true => self.holes.skip(&self.image, at),
            false => {
                let read_only = self.image.pool.open(self.name, false).ok().flatten();
                read_only.map_or(at, |image| self.holes.skip(&image, at))
            }
        })
    }

    /// Grows the image to at least this size.
    pub fn grow(&self, bytes: u64) -> io::Result<()> {
        self.change(|image| {
            if image.bytes()? < bytes {
                // Check for space first: in a full pool the resize would succeed, but permanently invalidate the object map.
                image.pool.check_metadata_space()?;
            }
            image.grow(bytes)
        })
    }

    /// Takes a snapshot. An existing one is of another instant, so it is removed if `replaces` is set, and otherwise an error.
    pub fn snapshot(&self, name: &str, replaces: bool) -> io::Result<()> {
        self.change(|image| {
            let _layers = self.urgently(|| self.layers.lock().expect(NOT_POISONED));
            image.pool.check_metadata_space()?;
            if replaces {
                image.remove_snapshot(name)?;
            }
            image.create_snapshot(name)
        })
    }

    /// Separates the image from its parent. Returns false if it has a snapshot, or if a request interrupted the flattening.
    pub fn separate(&self) -> io::Result<bool> {
        self.change(|image| {
            let _layers = self.layers.lock().expect(NOT_POISONED);
            Ok(image.snapshots()?.is_empty() && image.flatten(&self.waiting)?)
        })
    }

    /// Runs `read`, which must not change the image.
    pub fn read<T>(&self, read: impl FnOnce(&Image<'_>) -> io::Result<T>) -> io::Result<T> {
        let _owned = self.owned.read().expect(NOT_POISONED);
        read(&self.image)
    }

    /// Runs `change` only if this process holds the lock, because librbd would otherwise take the lock without fencing.
    pub fn change<T>(&self, change: impl FnOnce(&Image<'_>) -> io::Result<T>) -> io::Result<T> {
        let owned = self.owned.read().expect(NOT_POISONED);
        if !*owned {
            return Err(io::Error::from_raw_os_error(libc::EROFS));
        }
        change(&self.image)
    }
}
