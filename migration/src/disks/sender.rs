//! The source's end of the disk connection.

use std::time::{Duration, Instant};

use drover_failpoints::pause_point;
use drover_proto::v1::{MigrationPhase, Progress, SnapshotProgress};
use drover_proto::{ApiError, Code};

use super::mirror::{Mirror, Range};
use super::{BATCH_BYTES, BLOCK, EXTENTS_MAX, SourceDisk, body_of, fault_of, message};
use crate::bandwidth;
use crate::codec::{DiskBody, DiskFlush, DiskOffer, Extent, Extents, Message, OfferedDisk, bad_frame};
use crate::control::Control;
use crate::convergence::Intent;
use crate::meter;
use crate::rate_limiter::RateLimiter;
use crate::source::Params;
use crate::transport::{FramedStream, Stream, StreamError};
use crate::zero::is_zero;

/// Time between two reports of progress.
const REPORT_INTERVAL: Duration = Duration::from_millis(100);
/// How long the source listens for the reason when the target has closed the connection.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(1);

/// Sends disks and their changes.
pub struct DiskSender<'a, S> {
    stream: FramedStream<'a, S>,
    disks: &'a [(u32, &'a dyn SourceDisk)],
    mirror: &'a Mirror,
    control: &'a Control,
    rate_limiter: &'a RateLimiter,
    /// The batch that is being filled, and its data in the first `filled` bytes.
    extents: Vec<Extent>,
    data: Vec<u8>,
    filled: usize,
    sent_bytes: u64,
}

impl<'a, S: Stream> DiskSender<'a, S> {
    /// Copies `disks`, which come with their slots, once. `mirror` must be told of all their changes that complete from now on.
    /// `memory_bytes` is for the estimate of the remaining time.
    pub fn copy(
        stream: S,
        disks: &'a [(u32, &'a dyn SourceDisk)],
        (mirror, control): (&'a Mirror, &'a Control),
        params: &Params,
        memory_bytes: u64,
    ) -> Result<Self, ApiError> {
        let mut sender = Self {
            stream: FramedStream::new(stream, params.idle_timeout, control)?,
            disks,
            mirror,
            control,
            rate_limiter: control.rate_limiter(Intent::from_options(&params.options).bandwidth),
            extents: Vec::new(),
            data: vec![0; BATCH_BYTES],
            filled: 0,
            sent_bytes: 0,
        };
        match sender.first_pass(&params.migration, memory_bytes) {
            Ok(()) => Ok(sender),
            Err(error) => Err(sender.fail(error)),
        }
    }

    /// Sends changes until the mirror is finished or fails.
    pub fn follow(mut self) -> Result<(), ApiError> {
        self.send_until_last().map_err(|error| self.fail(error))?;
        self.mirror.end(Ok(()));
        Ok(())
    }

    fn first_pass(&mut self, migration: &str, memory_bytes: u64) -> Result<(), StreamError> {
        let offered = |(slot, disk): &(u32, &dyn SourceDisk)| OfferedDisk {
            slot: *slot,
            bytes: disk.bytes(),
            data_bytes: disk.data_bytes(),
        };
        let offered: Vec<OfferedDisk> = self.disks.iter().map(offered).collect();
        let total = offered.iter().map(|disk| disk.data_bytes).sum();
        self.ask(DiskBody::Offer(DiskOffer {
            migration: migration.to_owned(),
            disks: offered.clone(),
        }))?;
        let (began, mut done) = (Instant::now(), 0);
        let mut next_report = began;
        for (&(slot, disk), OfferedDisk { bytes, .. }) in self.disks.iter().zip(offered) {
            let mut at = 0;
            while at < bytes {
                let hole = disk.hole_length(at).min(bytes - at) / BLOCK * BLOCK;
                let end = (at + hole + BATCH_BYTES as u64).min(bytes);
                // Writes into the hole are noted only from here on, so it is looked up again when it is copied.
                self.mirror.advance(slot, end);
                done += self.send_range(Range { slot, at, end }, true)?;
                at = end;
                self.send_changes()?;
                if Instant::now() >= next_report {
                    self.report((done, total), began.elapsed(), memory_bytes);
                    next_report = Instant::now() + REPORT_INTERVAL;
                    pause_point("source.copying_disks");
                }
            }
        }
        self.flush(false)?;
        self.mirror.flushed(0);
        self.report((done.max(total), total), began.elapsed(), memory_bytes);
        pause_point("source.disks_copied");
        Ok(())
    }

    fn report(&self, (done, total): (u64, u64), took: Duration, memory_bytes: u64) {
        let left = total.saturating_sub(done) + memory_bytes;
        let eta = (done > 0).then(|| bandwidth::time(left, bandwidth::rate(done, took)));
        self.control.report(Progress {
            phase: MigrationPhase::PreCopy.into(),
            bytes_total: memory_bytes,
            bytes_remaining: memory_bytes,
            bandwidth_bytes_per_s: meter::reported_rate(self.sent_bytes, took),
            eta_ms: eta.map_or(0, |eta| u64::try_from(eta.as_millis()).unwrap_or(u64::MAX)),
            disks: Some(SnapshotProgress {
                bytes_done: done,
                bytes_total: total.max(done),
            }),
            ..Progress::default()
        });
    }

    fn send_until_last(&mut self) -> Result<(), StreamError> {
        loop {
            self.mirror.await_work();
            if let Some((number, last)) = self.send_changes()? {
                self.flush(last)?;
                self.mirror.flushed(number);
                if last {
                    return Ok(());
                }
            }
        }
    }

    /// Sends the changes so far. Returns the flush that is due after them, and whether it is the last.
    fn send_changes(&mut self) -> Result<Option<(u64, bool)>, StreamError> {
        self.check_wanted()?;
        let work = self.mirror.take();
        for range in work.ranges {
            self.send_range(range, false)?;
        }
        self.send_batch()?;
        Ok(work.flush.map(|number| (number, work.last)))
    }

    /// Adds a range to the batch, and returns how much of it was no hole. `is_first`: the target has only zeros there.
    fn send_range(&mut self, Range { slot, mut at, end }: Range, is_first: bool) -> Result<u64, StreamError> {
        let disk = self.disks.iter().find(|(has, _)| *has == slot);
        let (_, disk) = disk.expect("only the pass sets cursors, for these slots");
        let mut data_bytes = 0;
        while at < end {
            if self.extents.len() == EXTENTS_MAX || self.filled as u64 + BLOCK > BATCH_BYTES as u64 {
                self.send_batch()?;
            }
            // NFS writes a file back before it looks for holes.
            let is_long = is_first || end - at > BATCH_BYTES as u64;
            let hole = if is_long { disk.hole_length(at) } else { 0 };
            let mut len = hole.min(end - at) / BLOCK * BLOCK;
            if len == 0 {
                len = self.read(*disk, Range { slot, at, end }, is_first)?;
                data_bytes += len;
            } else if !is_first {
                self.push(slot, at, len, true);
            }
            if !is_first {
                self.mirror.read(len);
            }
            at += len;
        }
        Ok(data_bytes)
    }

    /// Reads as much of the range as fits into the batch, without its zero blocks; returns how much that was.
    fn read(&mut self, disk: &dyn SourceDisk, range: Range, is_first: bool) -> Result<u64, ApiError> {
        let (block, Range { slot, at, end }) = (BLOCK as usize, range);
        let blocks = ((BATCH_BYTES - self.filled) / block).min(EXTENTS_MAX - self.extents.len());
        let len = usize::try_from(end - at).map_or(blocks * block, |left| left.min(blocks * block));
        let start = self.filled;
        disk.read_at(&mut self.data[start..start + len], at)
            .map_err(|error| {
                let message = format!("the disk in slot {slot} cannot be read at byte {at}: {error}");
                ApiError::new(Code::DiskUnusable, message)
            })?;
        for offset in (0..len).step_by(block) {
            let part = start + offset..start + len.min(offset + block);
            let zero = is_zero(&self.data[part.clone()]);
            if !(zero && is_first) {
                self.push(slot, at + offset as u64, part.len() as u64, zero);
            }
            if !zero {
                if part.start != self.filled {
                    self.data.copy_within(part.clone(), self.filled);
                }
                self.filled += part.len();
            }
        }
        Ok(len as u64)
    }

    fn push(&mut self, slot: u32, at: u64, len: u64, zero: bool) {
        match self.extents.last_mut() {
            Some(last) if (last.slot, last.at + last.len, last.zero) == (slot, at, zero) => last.len += len,
            _ => self.extents.push(Extent { slot, at, len, zero }),
        }
    }

    fn send_batch(&mut self) -> Result<(), StreamError> {
        if self.extents.is_empty() {
            return Ok(());
        }
        let mut until = Instant::now();
        // Bytes that are charged without waiting would be a debt that holds up the pages, and later the guest's writes.
        if !self.mirror.is_uncapped() {
            until += self.rate_limiter.charge(self.filled);
        }
        while self.mirror.delay(until) {
            self.check_wanted()?;
        }
        let extents = std::mem::take(&mut self.extents);
        self.stream
            .send(&message(DiskBody::Extents(Extents { extents })))?;
        self.stream.send_content(&self.data[..self.filled])?;
        self.sent_bytes += std::mem::take(&mut self.filled) as u64;
        Ok(())
    }

    fn flush(&mut self, last: bool) -> Result<(), StreamError> {
        self.ask(DiskBody::Flush(DiskFlush { last }))
    }

    fn ask(&mut self, body: DiskBody) -> Result<(), StreamError> {
        self.stream.send(&message(body))?;
        match body_of(self.stream.receive(&mut Vec::new())?.0)? {
            DiskBody::Done(()) => Ok(()),
            _ => Err(bad_frame(
                "the target sent a message on the disk connection that only the source may send",
            )
            .into()),
        }
    }

    fn check_wanted(&self) -> Result<(), StreamError> {
        if self.control.is_cancelled() {
            return Err(StreamError::Cancelled);
        }
        self.mirror.failure().map_or(Ok(()), |fault| Err(fault.into()))
    }

    /// Ends the mirror, and exchanges the reason with the target.
    fn fail(&mut self, error: StreamError) -> ApiError {
        let mut fault = self.mirror.failure().unwrap_or_else(|| fault_of(error));
        self.mirror.fail(fault.clone());
        if fault.code == Code::LinkLost
            && let Some(Message::Refusal(refusal)) = self.stream.receive_final(REFUSAL_TIMEOUT)
        {
            fault = refusal.fault();
        }
        self.stream.send_final(&Message::Cancel((&fault).into()));
        fault
    }
}
