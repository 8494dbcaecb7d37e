//! The target's end of the disk connection.

use std::collections::BTreeSet;
use std::io;
use std::panic::resume_unwind;
use std::thread;
use std::time::Duration;

use drover_failpoints::pause_point;
use drover_proto::space::Guard;
use drover_proto::{ApiError, Code};

use super::buffer::{AlignedBuffer, Buffers};
use super::window::{Window, with_window};
use super::{BATCH_BYTES, Range, TargetDisk, body_of, fault_of, message};
use crate::codec::{DiskBody, DiskDone, DiskOffer, Extent, Message, bad_frame, truncated};
use crate::control::Control;
use crate::encode::compress::Decompressor;
use crate::transport::{FramedStream, Stream, StreamError};

/// Name of the target pool in out-of-space errors.
const POOL: &str = "the new pool";

type Writes<'scope, 'a> = Window<'scope, 'a, Result<AlignedBuffer, ApiError>>;

/// Receives disks and their changes.
pub struct DiskReceiver<'a, S> {
    stream: FramedStream<'a, S>,
    disks: &'a [(u32, &'a dyn TargetDisk)],
    /// The slots of the disks that have changed since their last flush.
    unflushed: BTreeSet<u32>,
    frame: Vec<u8>,
    buffers: Buffers,
    received_bytes: u64,
    guard: Guard,
}

fn unusable(slot: u32, error: &io::Error) -> ApiError {
    let message = format!("the copy of the disk in slot {slot} cannot be written: {error}; check its pool");
    ApiError::new(Code::DiskUnusable, message)
}

/// Flushes the disks in parallel, because the guest is paused during the last flush.
pub(super) fn flush_all(disks: &[(u32, &dyn TargetDisk)]) -> Result<(), ApiError> {
    let Some((&(slot, disk), others)) = disks.split_first() else {
        return Ok(());
    };
    let flush = || disk.flush().map_err(|error| unusable(slot, &error));
    if others.is_empty() {
        return flush();
    }
    thread::scope(|scope| {
        let helper = thread::Builder::new().name("disk-flush".to_owned());
        let helper = helper.spawn_scoped(scope, || flush_all(others));
        flush()?;
        match helper {
            Ok(helper) => helper.join().unwrap_or_else(|panic| resume_unwind(panic)),
            Err(_) => flush_all(others),
        }
    })
}

impl<'a, S: Stream> DiskReceiver<'a, S> {
    /// Receives the first pass of `migration` into `disks`, given as (slot, disk) pairs.
    pub fn copy(
        stream: S,
        disks: &'a [(u32, &'a dyn TargetDisk)],
        migration: &str,
        idle_timeout: Duration,
        control: &'a Control,
    ) -> Result<Self, ApiError> {
        let mut receiver = Self {
            stream: FramedStream::new(stream, idle_timeout, control)?,
            disks,
            unflushed: BTreeSet::new(),
            frame: Vec::new(),
            buffers: Buffers::default(),
            received_bytes: 0,
            guard: Guard::for_copy(),
        };
        with_window(|writes| {
            let copied = receiver.first_pass(writes, migration);
            copied.map_err(|error| receiver.refuse(error))
        })?;
        receiver.buffers = Buffers::default();
        Ok(receiver)
    }

    /// Receives changes until the last flush. `on_complete` gets the amount of data received, before the source learns that the
    /// disks are complete.
    pub fn follow(mut self, on_complete: impl FnOnce(u64)) -> Result<(), ApiError> {
        with_window(|writes| {
            let receive = || {
                while !self.receive_until_flush(writes)? {
                    self.answer()?;
                }
                pause_point("target.disks_flushed");
                on_complete(self.received_bytes);
                self.answer()
            };
            receive().map_err(|error| self.refuse(error))
        })
    }

    fn first_pass(&mut self, writes: &mut Writes<'_, 'a>, migration: &str) -> Result<(), StreamError> {
        match body_of(self.stream.receive(&mut self.frame)?.0)? {
            DiskBody::Offer(offer) => self.check(&offer, migration)?,
            _ => return Err(bad_frame("the disk connection does not begin with an offer").into()),
        }
        self.answer()?;
        if self.receive_until_flush(writes)? {
            return Err(bad_frame("the source marked its first flush of the disks as the final one").into());
        }
        self.answer()
    }

    fn check(&self, offer: &DiskOffer, migration: &str) -> Result<(), ApiError> {
        let offered: Vec<u32> = offer.disks.iter().map(|disk| disk.slot).collect();
        let expected: Vec<u32> = self.disks.iter().map(|(slot, _)| *slot).collect();
        let sorted = |slots: &[u32]| (slots.len(), slots.iter().copied().collect::<BTreeSet<_>>());
        if offer.migration != migration || sorted(&offered) != sorted(&expected) {
            return Err(bad_frame(truncated(&format!(
                "expected the disks in slots {expected:?} for {migration}, but the source offers {offered:?} for {:?}",
                offer.migration
            ))));
        }
        // Sum the sizes, because all disks are copied into the same pool.
        let needed = (offer.disks.iter()).fold(0, |sum, disk| disk.data_bytes.saturating_add(sum));
        for offered in &offer.disks {
            let disk = self.disk(offered.slot, offered.bytes)?;
            if let Some(space) = disk.space() {
                space.check(needed).map_err(|shortage| shortage.to_error(POOL))?;
            }
        }
        Ok(())
    }

    /// The disk in `slot`. Fails if there is none, or if it is shorter than `end` bytes.
    fn disk(&self, slot: u32, end: u64) -> Result<&'a dyn TargetDisk, ApiError> {
        let mut disks = self.disks.iter();
        let disk = disks.find(|(has, disk)| *has == slot && end <= disk.bytes());
        let missing = || bad_frame(format!("slot {slot} has no moving disk of at least {end} bytes"));
        disk.map(|(_, disk)| *disk).ok_or_else(missing)
    }

    /// Writes extents, and flushes them when the source asks for it. Returns whether that was the last flush.
    fn receive_until_flush(&mut self, writes: &mut Writes<'_, 'a>) -> Result<bool, StreamError> {
        loop {
            // No idle timeout: the source sends nothing while it reads zeros, and the controllers abort a stuck migration.
            match body_of(self.stream.receive_without_idle_timeout(&mut self.frame)?.0)? {
                DiskBody::Extents(batch) => batch
                    .extents
                    .iter()
                    .try_for_each(|extent| self.write(writes, extent))?,
                DiskBody::Flush(flush) => {
                    while let Some(written) = writes.take_oldest(true) {
                        self.buffers.put_back(written?);
                    }
                    let slots = std::mem::take(&mut self.unflushed);
                    let unflushed = self.disks.iter().filter(|(slot, _)| slots.contains(slot));
                    flush_all(&unflushed.copied().collect::<Vec<_>>())?;
                    return Ok(flush.last);
                }
                _ => return Err(bad_frame("a message of the disk connection is out of order").into()),
            }
        }
    }

    /// Starts to write an extent, once the writes that it overlaps have completed.
    fn write(&mut self, writes: &mut Writes<'_, 'a>, extent: &Extent) -> Result<(), StreamError> {
        let Extent {
            slot, at, len, zero, ..
        } = *extent;
        let end = at.saturating_add(len);
        let (disk, range) = (self.disk(slot, end)?, Range { slot, at, end });
        let data = if zero { 0 } else { len };
        if data > BATCH_BYTES as u64 {
            return Err(bad_frame(format!("a disk extent has an invalid length of {len} bytes")).into());
        }
        while let Some(written) =
            writes.take_oldest(!writes.has_room(data as usize) || writes.overlaps(range))
        {
            self.buffers.put_back(written?);
        }
        let mut buffer = self.buffers.take(data as usize);
        let mut packed = extent
            .packing()?
            .map(|(method, length)| (method, vec![0; length]));
        match &mut packed {
            Some((_, packed)) => self.stream.receive_content(packed)?,
            None => self.stream.receive_content(&mut buffer)?,
        }
        self.received_bytes += data;
        let admitted = self.guard.admit(data, || disk.space());
        admitted.map_err(|shortage| shortage.to_error(POOL))?;
        self.unflushed.insert(slot);
        Ok(writes.start(range, buffer.len(), move || {
            if let Some((method, packed)) = packed {
                Decompressor::default().decompress(method, &packed, &mut buffer)?;
            }
            let written = if zero {
                disk.zero(at, len)
            } else {
                disk.write_at(&buffer, at)
            };
            written.map(|()| buffer).map_err(|error| unusable(slot, &error))
        })?)
    }

    fn answer(&mut self) -> Result<(), StreamError> {
        self.stream
            .send(&message(DiskBody::Done(DiskDone { decompresses: true })))
    }

    fn refuse(&mut self, error: StreamError) -> ApiError {
        let fault = fault_of(error);
        self.stream.send_final(&Message::Refusal((&fault).into()));
        fault
    }
}
