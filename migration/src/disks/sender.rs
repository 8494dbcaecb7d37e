//! The source's end of the disk connection.

use std::io::IoSlice;
use std::sync::Arc;
use std::time::{Duration, Instant};

use drover_failpoints::pause_point;
use drover_proto::v1::{MigrationPhase, Progress, SnapshotProgress};
use drover_proto::{ApiError, Code};

use super::buffer::Buffers;
use super::mirror::{Mirror, Work};
use super::packing::Packers;
use super::piece::{Origin, Piece};
use super::window::{Window, with_window};
use super::{BATCH_BYTES, BLOCK, EXTENTS_MAX, Range, SourceDisk, body_of, fault_of, message};
use crate::bandwidth;
use crate::codec::{
    self, DiskBody, DiskDone, DiskFlush, DiskOffer, Extent, Extents, Message, OfferedDisk, bad_frame,
};
use crate::control::Control;
use crate::convergence::Intent;
use crate::encode::selector::CompressionMode;
use crate::meter;
use crate::rate_limiter::RateLimiter;
use crate::source::{Params, processors};
use crate::transport::{FramedStream, Stream, StreamError};

/// Time between two reports of progress.
const REPORT_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout for reading the target's `Refusal` after a connection was closed.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(1);
/// Cost added to each request, in bytes, when dividing the sender between backlog and deferred writes. Without it,
/// small writes would take nearly all of the target's time.
const REQUEST_COST: u64 = 32 << 10;
/// Weight of deferred writes relative to the backlog. Sending them sooner leaves the guest less time to add more.
const DEFERRED_SHARES: u64 = 4;

type Reads<'scope, 'a> = Window<'scope, 'a, Result<Piece, ApiError>>;

/// The size of the guest's memory, which follows the disks, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct MemorySize {
    /// All of it.
    pub total: u64,
    /// The part without holes, which takes time to send.
    pub populated: u64,
}

/// The progress of the copy until its first flush.
struct Meter {
    began: Instant,
    next_report: Instant,
    memory: MemorySize,
    /// Initial size of all disks without holes, in bytes.
    data_bytes: u64,
    /// Bytes read by the initial pass. `copied_again` counts the bytes read for deferred writes.
    copied: u64,
    copied_again: u64,
}

/// Sends disks and their changes.
pub struct DiskSender<'a, S> {
    stream: FramedStream<'a, S>,
    disks: &'a [(u32, &'a dyn SourceDisk)],
    mirror: &'a Mirror,
    control: &'a Control,
    rate_limiter: &'a RateLimiter,
    buffers: Buffers,
    /// `None`: nothing is compressed.
    packers: Option<Arc<Packers>>,
    /// The batch that is being filled: its extents, their data, and the size of its buffers.
    extents: Vec<Extent>,
    pieces: Vec<Piece>,
    batch_bytes: usize,
    /// The rest of a range that was taken from the bitmap.
    deferred: Option<Range>,
    /// Remaining budget for deferred writes, in bytes of cost, before the backlog is served again.
    credit: i64,
    meter: Option<Meter>,
    sent_bytes: u64,
}

impl<'a, S: Stream> DiskSender<'a, S> {
    /// Copies `disks`, given as (slot, disk) pairs, and then the ranges written meanwhile. From now on, every completed
    /// write must be reported to `mirror`. `memory` is used to estimate the remaining time.
    pub fn copy(
        stream: S,
        disks: &'a [(u32, &'a dyn SourceDisk)],
        (mirror, control): (&'a Mirror, &'a Control),
        params: &Params,
        memory: MemorySize,
    ) -> Result<Self, ApiError> {
        let mode = CompressionMode::of_option(params.options.compression);
        let compresses = mode != CompressionMode::Off && !params.local;
        let mut sender = Self {
            stream: FramedStream::new(stream, params.idle_timeout, control)?,
            disks,
            mirror,
            control,
            rate_limiter: control.rate_limiter(Intent::from_options(&params.options).bandwidth),
            buffers: Buffers::default(),
            packers: compresses.then(|| Arc::new(Packers::new(mode, processors()))),
            extents: Vec::new(),
            pieces: Vec::new(),
            batch_bytes: 0,
            deferred: None,
            credit: 0,
            meter: None,
            sent_bytes: 0,
        };
        sender
            .stream
            .observe_queue()
            .assume(params.options.link_bytes_per_s);
        with_window(|reads| {
            let copied = sender.send_until_first(reads, &params.migration, memory);
            copied.map_err(|error| sender.fail(error))
        })?;
        sender.buffers = Buffers::default();
        Ok(sender)
    }

    /// Sends changes until the mirror is finished or fails.
    pub fn follow(mut self) -> Result<(), ApiError> {
        with_window(|reads| {
            self.send_until_last(reads).map_err(|error| self.fail(error))?;
            self.mirror.end(Ok(()));
            Ok(())
        })
    }

    fn send_until_first(
        &mut self,
        reads: &mut Reads<'_, 'a>,
        migration: &str,
        memory: MemorySize,
    ) -> Result<(), StreamError> {
        let offered = |(slot, disk): &(u32, &dyn SourceDisk)| OfferedDisk {
            slot: *slot,
            bytes: disk.bytes(),
            data_bytes: disk.data_bytes(),
        };
        let offered: Vec<OfferedDisk> = self.disks.iter().map(offered).collect();
        let reply = self.ask(DiskBody::Offer(DiskOffer {
            migration: migration.to_owned(),
            disks: offered.clone(),
        }))?;
        self.packers.take_if(|_| !reply.decompresses);
        self.meter = Some(Meter {
            began: Instant::now(),
            next_report: Instant::now(),
            memory,
            data_bytes: offered.iter().map(|disk| disk.data_bytes).sum(),
            copied: 0,
            copied_again: 0,
        });
        self.mirror.begin_pass(&offered);
        offered.iter().try_for_each(|disk| self.pass(reads, disk))?;
        self.mirror.end_pass();
        while self.send_changes(reads)?.has_deferred {}
        self.flush(false)?;
        self.mirror.flushed(0);
        if let Some(mut meter) = self.meter.take() {
            meter.copied = meter.copied.max(meter.data_bytes);
            self.report(&meter, 0);
        }
        pause_point("source.disks_copied");
        Ok(())
    }

    fn pass(
        &mut self,
        reads: &mut Reads<'_, 'a>,
        &OfferedDisk { slot, bytes, .. }: &OfferedDisk,
    ) -> Result<(), StreamError> {
        let mut at = 0;
        while at < bytes {
            let hole = self.disk(slot).hole_length(at).min(bytes - at) / BLOCK * BLOCK;
            let end = (at + hole + BATCH_BYTES as u64).min(bytes);
            self.mirror.advance(slot, end);
            while at < end {
                // Writes into the hole are tracked only from now on, so query the hole again.
                (at, _) = self.start_read(reads, Range { slot, at, end }, Origin::Pass)?;
            }
        }
        Ok(())
    }

    /// Adds a piece to the progress counters, and sends a report if one is due.
    fn count(&mut self, piece: &Piece) {
        let Some(mut meter) = self.meter.take() else {
            return;
        };
        match piece.origin {
            Origin::Pass => meter.copied += piece.buffer.len() as u64,
            Origin::Deferred => meter.copied_again += piece.buffer.len() as u64,
            Origin::Backlog => {}
        }
        if Instant::now() >= meter.next_report {
            let taken = self.deferred.map_or(0, |range| range.end - range.at);
            // Cap at the data size, because discards can mark far more bytes than need reading.
            self.report(&meter, meter.data_bytes.min(self.mirror.deferred_bytes() + taken));
            meter.next_report = Instant::now() + REPORT_INTERVAL;
            pause_point("source.copying_disks");
        }
        self.meter = Some(meter);
    }

    fn report(&self, meter: &Meter, deferred_bytes: u64) {
        let (took, memory) = (meter.began.elapsed(), meter.memory);
        let done = meter.copied + meter.copied_again;
        let total = done + meter.data_bytes.saturating_sub(meter.copied) + deferred_bytes;
        let left = total - done + memory.populated;
        let eta = (done > 0).then(|| bandwidth::time(left, bandwidth::rate(done, took)));
        self.control.report(Progress {
            phase: MigrationPhase::PreCopy.into(),
            bytes_total: memory.total,
            bytes_remaining: memory.total,
            bandwidth_bytes_per_s: meter::reported_rate(self.sent_bytes, took),
            eta_ms: eta.map_or(0, |eta| u64::try_from(eta.as_millis()).unwrap_or(u64::MAX)),
            disks: Some(SnapshotProgress {
                bytes_done: done,
                bytes_total: total,
            }),
            ..Progress::default()
        });
    }

    fn send_until_last(&mut self, reads: &mut Reads<'_, 'a>) -> Result<(), StreamError> {
        loop {
            self.mirror.await_work();
            let work = self.send_changes(reads)?;
            if let Some(number) = work.flush {
                self.flush(work.last)?;
                self.mirror.flushed(number);
                if work.last {
                    return Ok(());
                }
            }
        }
    }

    /// Sends the backlog, alternating with deferred writes. Reads stay in flight only if deferred writes remain.
    fn send_changes(&mut self, reads: &mut Reads<'_, 'a>) -> Result<Work, StreamError> {
        self.check_wanted()?;
        let work = self.mirror.take();
        for &Range { slot, mut at, end } in &work.ranges {
            while at < end {
                let (next, cost) = self.start_read(reads, Range { slot, at, end }, Origin::Backlog)?;
                self.mirror.read(next - at);
                at = next;
                if work.has_deferred {
                    self.catch_up(reads, DEFERRED_SHARES * cost)?;
                }
            }
        }
        if work.has_deferred {
            self.catch_up(reads, BATCH_BYTES as u64)?;
        } else {
            while let Some(piece) = reads.take_oldest(true) {
                self.add_to_batch(piece?)?;
            }
            self.send_batch()?;
        }
        Ok(work)
    }

    /// Starts reads of deferred writes, with a budget of `share` bytes of cost per call on average.
    fn catch_up(&mut self, reads: &mut Reads<'_, 'a>, share: u64) -> Result<(), StreamError> {
        self.credit = self.credit.min(0).saturating_add_unsigned(share);
        while self.credit > 0
            && let Some(range) = self.deferred.or_else(|| self.mirror.take_deferred())
        {
            let (at, cost) = self.start_read(reads, range, Origin::Deferred)?;
            self.deferred = (at < range.end).then_some(Range { at, ..range });
            self.credit = self.credit.saturating_sub_unsigned(cost);
        }
        Ok(())
    }

    fn disk(&self, slot: u32) -> &'a dyn SourceDisk {
        let disk = self.disks.iter().find(|(has, _)| *has == slot);
        disk.expect("the mirror notes only writes to these slots").1
    }

    /// Starts to read the first piece of a range, and sends earlier ones. Returns the piece's end and its cost.
    fn start_read(
        &mut self,
        reads: &mut Reads<'_, 'a>,
        mut range: Range,
        origin: Origin,
    ) -> Result<(u64, u64), StreamError> {
        self.check_wanted()?;
        let (disk, len) = (self.disk(range.slot), range.end - range.at);
        // Query holes only in long ranges, because NFS writes back the file before each query.
        let is_long = len > BATCH_BYTES as u64;
        let hole = if is_long { disk.hole_length(range.at) } else { 0 };
        let hole = hole.min(len) / BLOCK * BLOCK;
        let data = if hole > 0 { 0 } else { len.min(BATCH_BYTES as u64) };
        range.end = range.at + hole + data;
        while let Some(piece) = reads.take_oldest(!reads.has_room(data as usize)) {
            self.add_to_batch(piece?)?;
            // Start the next read as soon as possible: sending all finished pieces first would idle the disk.
            if reads.has_room(data as usize) {
                break;
            }
        }
        let buffer = self.buffers.take(data as usize);
        let packing = (self.packers.clone()).map(|packers| (packers, self.budget(buffer.len())));
        reads.start(range, buffer.len(), move || {
            let mut piece = Piece::read(disk, range, origin, buffer)?;
            if let Some((packers, budget)) = packing {
                packers.pack(&mut piece, budget)?;
            }
            Ok(piece)
        })?;
        Ok((range.end, data + REQUEST_COST))
    }

    /// For how long a piece of `bytes` may be compressed.
    fn budget(&mut self, bytes: usize) -> Duration {
        (self.stream.observe_queue().budget(bytes)).max(self.rate_limiter.backlog())
    }

    fn add_to_batch(&mut self, mut piece: Piece) -> Result<(), StreamError> {
        if self.extents.len() + piece.extents.len() > EXTENTS_MAX
            || self.batch_bytes + piece.buffer.len() > BATCH_BYTES
        {
            self.send_batch()?;
        }
        self.count(&piece);
        self.extents.append(&mut piece.extents);
        if piece.filled == 0 {
            self.buffers.put_back(piece.buffer);
        } else {
            self.batch_bytes += piece.buffer.len();
            self.pieces.push(piece);
        }
        Ok(())
    }

    fn send_batch(&mut self) -> Result<(), StreamError> {
        if self.extents.is_empty() {
            return Ok(());
        }
        let filled: usize = self.pieces.iter().map(|piece| piece.filled).sum();
        let mut until = Instant::now();
        // Do not charge exempt bytes to the rate limiter: that would delay pages, and later the guest's writes.
        if !self.mirror.is_uncapped() {
            until += self.rate_limiter.charge(filled);
        }
        while self.mirror.delay(until) {
            self.check_wanted()?;
        }
        if self.packers.is_some() {
            self.stream.observe_queue();
        }
        let extents = std::mem::take(&mut self.extents);
        let (batch, mut frame) = (message(DiskBody::Extents(Extents { extents })), Vec::new());
        codec::encode(&batch, self.stream.next_sequence(), &mut frame)?;
        let data = self.pieces.iter().map(|piece| &piece.buffer[..piece.filled]);
        let mut parts: Vec<_> = [&frame[..]].into_iter().chain(data).map(IoSlice::new).collect();
        self.stream.send_frame_parts(&mut parts)?;
        for piece in self.pieces.drain(..) {
            self.buffers.put_back(piece.buffer);
        }
        self.batch_bytes = 0;
        self.sent_bytes += filled as u64;
        Ok(())
    }

    fn flush(&mut self, last: bool) -> Result<(), StreamError> {
        self.ask(DiskBody::Flush(DiskFlush { last })).map(drop)
    }

    fn ask(&mut self, body: DiskBody) -> Result<DiskDone, StreamError> {
        self.stream.send(&message(body))?;
        match body_of(self.stream.receive(&mut Vec::new())?.0)? {
            DiskBody::Done(reply) => Ok(reply),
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

    /// Fails the mirror, reads the target's error if the link was lost, and sends `Cancel`.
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
