//! A split virtqueue from the device's side: pops chains of buffers from the available ring and returns them in the
//! used ring.
//!
//! Source: Virtual I/O Device 1.2, 2.7. Everything the driver writes is untrusted: each index, address and length is
//! checked before use, no chain is longer than the queue, and a violation is a [`DriverError`] that names it. The
//! rings are accessed through `vm-memory`, so that writes are recorded as dirty (see [`crate::memory`]).

use std::sync::atomic::{Ordering, fence};

use vm_memory::{Bytes, GuestAddress, GuestMemoryBackend};

use super::notify::{Word, Words};
use crate::memory::Mapped;

/// Largest queue, except for those of a NIC.
pub const QUEUE_SIZE_MAX: u16 = 256;
/// Bytes of a descriptor.
const DESCRIPTOR_BYTES: u64 = 16;
const NEXT: u16 = 1;
const WRITE: u16 = 2;
const INDIRECT: u16 = 4;

/// A protocol violation by the driver. The device requests a reset.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DriverError(pub String);

fn driver_error<T>(what: impl Into<String>) -> Result<T, DriverError> {
    Err(DriverError(what.into()))
}

/// A range of guest memory, checked to exist.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Buffer {
    /// Guest address.
    pub gpa: u64,
    /// Bytes, at least 1.
    pub len: u32,
}

/// A request: first the buffers that the device reads, then those that it writes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Chain {
    /// For each chain its first descriptor, by which it is returned, and its writable length. Several if chains are
    /// filled as one: see [`Queue::pop_fitting`].
    pub heads: Vec<(u16, u64)>,
    /// Device-readable buffers.
    pub readable: Vec<Buffer>,
    /// Device-writable buffers.
    pub writable: Vec<Buffer>,
}

impl Chain {
    /// Clears it, but keeps the allocated memory.
    pub fn clear(&mut self) {
        self.heads.clear();
        self.readable.clear();
        self.writable.clear();
    }
}

/// Whether the available chains are large enough for the data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fit {
    /// They are.
    Fits,
    /// Not the chains that are available now; they were not popped.
    NotYet,
    /// Never, even if the driver makes as many available as it can.
    Never,
}

/// Total length of `buffers`.
pub fn total(buffers: &[Buffer]) -> u64 {
    buffers.iter().map(|buffer| u64::from(buffer.len)).sum()
}

/// A queue: its configuration by the driver, and the device's position.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Queue {
    /// The largest size, a power of two.
    pub size_max: u16,
    /// The size that the driver has chosen.
    pub size: u16,
    /// The driver has enabled it.
    pub enabled: bool,
    /// Address of the descriptor table.
    pub descriptors: u64,
    /// Address of the available ring.
    pub available: u64,
    /// Address of the used ring.
    pub used: u64,
    /// The MSI-X vector of its interrupt, or none.
    pub vector: u16,
    /// The next entry of the available ring, as a wrapping counter.
    pub next_available: u16,
    /// The next entry of the used ring, as a wrapping counter.
    pub next_used: u16,
}

struct Descriptor {
    gpa: u64,
    len: u32,
    flags: u16,
    next: u16,
}

impl Queue {
    /// A queue after a reset.
    pub fn new(size_max: u16) -> Self {
        Self {
            size_max,
            size: size_max,
            vector: super::NO_VECTOR,
            ..Self::default()
        }
    }

    /// Checks its size and its addresses.
    pub fn check(&self, memory: &Mapped) -> Result<(), DriverError> {
        let size = u64::from(self.size);
        if !self.size.is_power_of_two() || self.size > self.size_max {
            return driver_error(format!(
                "the queue size is {size}, must be a power of two up to {}",
                self.size_max
            ));
        }
        for (what, at, align, bytes) in [
            ("descriptors", self.descriptors, 16, DESCRIPTOR_BYTES * size),
            ("available ring", self.available, 2, 6 + 2 * size),
            ("used ring", self.used, 4, 6 + 8 * size),
        ] {
            let fits = usize::try_from(bytes).is_ok_and(|len| memory.check_range(GuestAddress(at), len));
            if !at.is_multiple_of(align) || !fits {
                return driver_error(format!(
                    "the {what} at {at:#x} must be {bytes} bytes of guest memory, aligned to {align} bytes"
                ));
            }
        }
        Ok(())
    }

    /// Access to the rings' indices, flags and events.
    pub fn words<'a>(&'a self, memory: &'a Mapped) -> RingWords<'a> {
        RingWords { queue: self, memory }
    }

    /// The driver's index of the available ring.
    pub fn available_index(&self, memory: &Mapped) -> Result<u16, DriverError> {
        let index = self.words(memory).load(Word::AvailableIndex)?;
        let ahead = index.wrapping_sub(self.next_available);
        if ahead > self.size {
            return driver_error(format!(
                "{ahead} chains are available in a queue of {}",
                self.size
            ));
        }
        Ok(index)
    }

    /// Adds the next chain to `chain`; it must be available.
    pub fn pop(&mut self, memory: &Mapped, chain: &mut Chain) -> Result<(), DriverError> {
        let slot = self.available + 4 + 2 * u64::from(self.next_available % self.size);
        let head: u16 = load(memory, slot)?;
        self.chain(memory, head, chain)?;
        self.next_available = self.next_available.wrapping_add(1);
        Ok(())
    }

    /// Fills `chain` with device-writable chains for `bytes` bytes, as one request; from `several` chains before
    /// index `end`, or from the next one alone.
    pub fn pop_fitting(
        &mut self,
        memory: &Mapped,
        end: u16,
        (bytes, mergeable): (u64, bool),
        chain: &mut Chain,
    ) -> Result<Fit, DriverError> {
        let (before, most) = (self.next_available, if mergeable { self.size } else { 1 });
        let mut room = 0;
        while chain.heads.len() < usize::from(most) && self.next_available != end {
            self.pop(memory, chain)?;
            if !chain.readable.is_empty() {
                return driver_error("a receive buffer is read-only");
            }
            room += chain.heads.last().map_or(0, |(_, room)| *room);
            if room >= bytes {
                return Ok(Fit::Fits);
            }
        }
        self.next_available = before;
        Ok(if chain.heads.len() == usize::from(most) {
            Fit::Never
        } else {
            Fit::NotYet
        })
    }

    /// Pops those chains of `chain` that hold its first `bytes` bytes, and removes the others from its heads. A copy of
    /// this queue has filled `chain`.
    pub(super) fn pop_filled(&mut self, chain: &mut Chain, mut bytes: u64) {
        chain.heads.retain(|&(_, room)| {
            let is_filled = bytes > 0;
            bytes = bytes.saturating_sub(room);
            self.next_available = self.next_available.wrapping_add(is_filled.into());
            is_filled
        });
    }

    fn chain(&self, memory: &Mapped, head: u16, chain: &mut Chain) -> Result<(), DriverError> {
        let (earlier, mut room) = (chain.writable.len(), 0);
        let (mut table, mut entries) = (self.descriptors, self.size);
        let (mut index, mut left, mut indirect) = (head, self.size, false);
        loop {
            if index >= entries {
                return driver_error(format!("descriptor {index} is outside a table of {entries}"));
            }
            let descriptor = self.descriptor(memory, table + DESCRIPTOR_BYTES * u64::from(index))?;
            if descriptor.flags & INDIRECT != 0 {
                let count = u64::from(descriptor.len) / DESCRIPTOR_BYTES;
                let whole = u64::from(descriptor.len).is_multiple_of(DESCRIPTOR_BYTES);
                if indirect || descriptor.flags & NEXT != 0 {
                    return driver_error("an indirect descriptor is nested or chained with others");
                }
                if !whole || !(1..=u64::from(self.size)).contains(&count) {
                    return driver_error(format!(
                        "an indirect table of {} bytes is invalid for a queue of {}",
                        descriptor.len, self.size
                    ));
                }
                entries = u16::try_from(count).expect("at most the queue's size");
                (table, index, indirect) = (descriptor.gpa, 0, true);
                self.check_range(memory, table, descriptor.len)?;
                continue;
            }
            if left == 0 {
                return driver_error(format!(
                    "a descriptor chain is longer than its queue of {}",
                    self.size
                ));
            }
            left -= 1;
            self.check_range(memory, descriptor.gpa, descriptor.len)?;
            let buffer = Buffer {
                gpa: descriptor.gpa,
                len: descriptor.len,
            };
            if descriptor.flags & WRITE != 0 {
                room += u64::from(buffer.len);
                chain.writable.push(buffer);
            } else if chain.writable.len() == earlier {
                chain.readable.push(buffer);
            } else {
                return driver_error("a readable buffer follows a writable one");
            }
            if descriptor.flags & NEXT == 0 {
                chain.heads.push((head, room));
                return Ok(());
            }
            index = descriptor.next;
        }
    }

    fn check_range(&self, memory: &Mapped, gpa: u64, len: u32) -> Result<(), DriverError> {
        let is_memory = usize::try_from(len).is_ok_and(|len| memory.check_range(GuestAddress(gpa), len));
        if len == 0 || !is_memory {
            return driver_error(format!("{len} bytes at {gpa:#x} are outside guest memory"));
        }
        Ok(())
    }

    fn descriptor(&self, memory: &Mapped, at: u64) -> Result<Descriptor, DriverError> {
        let mut bytes = [0; 16];
        memory
            .read_slice(&mut bytes, GuestAddress(at))
            .map_err(|error| DriverError(format!("cannot read the descriptor at {at:#x}: {error}")))?;
        let half = |at: usize| u16::from_le_bytes([bytes[at], bytes[at + 1]]);
        let word = |at: usize| u32::from(half(at)) | u32::from(half(at + 2)) << 16;
        Ok(Descriptor {
            gpa: u64::from(word(0)) | u64::from(word(4)) << 32,
            len: word(8),
            flags: half(12),
            next: half(14),
        })
    }

    /// Makes a popped chain available again, as the next one. Chains after it may be done already, so its head is written
    /// over the entry that was popped last, which nobody needs any more: drivers do not read the available ring, and
    /// have at most as many chains out as it has entries.
    pub fn put_back(&mut self, memory: &Mapped, chain: &Chain) -> Result<(), DriverError> {
        for &(head, _) in chain.heads.iter().rev() {
            self.next_available = self.next_available.wrapping_sub(1);
            let slot = self.available + 4 + 2 * u64::from(self.next_available % self.size);
            let written = memory.store(head.to_le(), GuestAddress(slot), Ordering::Release);
            written.map_err(|error| DriverError(format!("cannot access the ring at {slot:#x}: {error}")))?;
        }
        Ok(())
    }

    /// Adds a request to the used ring, with `written` bytes written. The driver sees it after [`Self::publish`].
    pub fn push(&mut self, memory: &Mapped, chain: &Chain, written: u32) -> Result<(), DriverError> {
        let (mut next, mut left) = (self.next_used, written);
        for &(head, room) in &chain.heads {
            let slot = self.used + 4 + 8 * u64::from(next % self.size);
            let here = u32::try_from(room).map_or(left, |room| room.min(left));
            let mut entry = [0; 8];
            entry[..4].copy_from_slice(&u32::from(head).to_le_bytes());
            entry[4..].copy_from_slice(&here.to_le_bytes());
            let written = memory.write_slice(&entry, GuestAddress(slot));
            written
                .map_err(|error| DriverError(format!("cannot write the used ring at {slot:#x}: {error}")))?;
            (next, left) = (next.wrapping_add(1), left - here);
        }
        self.next_used = next;
        Ok(())
    }

    /// Makes all entries of the used ring visible to the driver.
    pub fn publish(&self, memory: &Mapped) -> Result<(), DriverError> {
        self.words(memory).store(Word::UsedIndex, self.next_used)
    }
}

fn load(memory: &Mapped, at: u64) -> Result<u16, DriverError> {
    memory
        .load::<u16>(GuestAddress(at), Ordering::Acquire)
        .map(u16::from_le)
        .map_err(|error| DriverError(format!("cannot access the ring at {at:#x}: {error}")))
}

/// The words of a queue's rings in guest memory.
pub struct RingWords<'a> {
    queue: &'a Queue,
    memory: &'a Mapped,
}

impl RingWords<'_> {
    fn place(&self, word: Word) -> u64 {
        let Queue {
            available,
            used,
            size,
            ..
        } = *self.queue;
        match word {
            Word::AvailableFlags => available,
            Word::AvailableIndex => available + 2,
            Word::UsedEvent => available + 4 + 2 * u64::from(size),
            Word::UsedFlags => used,
            Word::UsedIndex => used + 2,
            Word::AvailableEvent => used + 4 + 8 * u64::from(size),
        }
    }
}

impl Words for RingWords<'_> {
    type Error = DriverError;

    fn load(&self, word: Word) -> Result<u16, DriverError> {
        load(self.memory, self.place(word))
    }

    fn store(&self, word: Word, value: u16) -> Result<(), DriverError> {
        let at = self.place(word);
        self.memory
            .store(value.to_le(), GuestAddress(at), Ordering::Release)
            .map_err(|error| DriverError(format!("cannot access the ring at {at:#x}: {error}")))
    }

    fn memory_barrier(&self) -> Result<(), DriverError> {
        fence(Ordering::SeqCst);
        Ok(())
    }
}
