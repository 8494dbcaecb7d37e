//! Sends batches of pages: reads them from the VM, encodes them as frames and writes these to a stream, within the
//! rate limit.

use std::io::IoSlice;
use std::time::{Duration, Instant};

use super::encoder::Encoder;
use super::events::Sent;
use super::stream_stats::StreamStats;
use crate::codec::Batch;
use crate::control::Control;
use crate::encode::compress::Compressor;
use crate::encode::selector::BatchStats;
use crate::pages::{PAGE_SIZE, RegionEnds, Run};
use crate::rate_limiter::RateLimiter;
use crate::transport::{FramedStream, Stream, StreamError};
use crate::vm::SourceVm;

/// Interval of hole queries in partly allocated memory in the first round, in pages. In later rounds the VM is queried
/// once for each run of at least this length.
pub(super) const HOLE_QUERY_PAGES: u64 = 16;

/// Pages to be sent.
#[derive(Clone, Debug)]
pub(super) struct Job {
    pub round: u32,
    pub runs: Vec<Run>,
    pub capped: bool,
    /// Send the pages unencoded: the guest may be waiting for them, and the base for deltas is gone.
    pub uncompressed: bool,
    pub content: Content,
}

/// What is known about the pages of a job before they are read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Content {
    /// Any page may be a hole.
    Unknown,
    /// All pages are zero. They are not read, and their number is unlimited.
    Hole,
    /// No page is a hole.
    Allocated,
}

/// Waits until the rate limiter allows `bytes`, or until the migration is cancelled.
fn wait_for_budget(rate_limiter: &RateLimiter, bytes: usize, control: &Control) -> Result<(), StreamError> {
    const POLL_INTERVAL: Duration = Duration::from_millis(20);
    let wait = rate_limiter.charge(bytes);
    let until = Instant::now() + wait;
    loop {
        let left = until.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Ok(());
        }
        if control.is_cancelled() {
            return Err(StreamError::Cancelled);
        }
        std::thread::sleep(left.min(POLL_INTERVAL));
    }
}

/// A stream with its send buffer.
pub(super) struct PageSender<'c, S> {
    pub stream: FramedStream<'c, S>,
    stats: &'c StreamStats<'c>,
    batch: Batch,
    compressor: Compressor,
    /// Whether pages may be sent without a checksum.
    without_crc: bool,
    /// Whether the stream may carry `PageList` frames.
    page_lists: bool,
}

impl<'c, S: Stream> PageSender<'c, S> {
    /// Creates a sender for the control channel.
    pub fn for_control_channel(stream: FramedStream<'c, S>, stats: &'c StreamStats<'c>) -> Self {
        Self {
            stream,
            stats,
            batch: Batch::default(),
            compressor: Compressor::default(),
            without_crc: false,
            page_lists: false,
        }
    }

    /// Creates a sender for a page stream.
    pub fn for_page_stream(stream: FramedStream<'c, S>, stats: &'c StreamStats<'c>) -> Self {
        Self {
            without_crc: stream.has_integrity(),
            page_lists: true,
            stream,
            stats,
            batch: Batch::default(),
            compressor: Compressor::default(),
        }
    }

    /// Whether the kernel still has unsent data of this stream; `last_unacknowledged`: as in
    /// [`FramedStream::unacknowledged`]. If that number does not change, the stream is stalled.
    pub fn has_unacknowledged(&self, last_unacknowledged: &mut Option<u64>) -> bool {
        let pending = self.stream.unacknowledged(last_unacknowledged).0 > 0;
        self.stats.set_kernel_pending(pending);
        pending
    }

    /// Sends the pages of `job`.
    pub fn send(
        &mut self,
        job: &Job,
        vm: &dyn SourceVm,
        regions: &RegionEnds,
        encoder: &Encoder,
        rate_limiter: &RateLimiter,
        control: &Control,
    ) -> Result<Sent, StreamError> {
        let Self {
            stream,
            stats,
            batch,
            compressor,
            without_crc,
            page_lists,
        } = self;
        stats.set_queued(job.runs.iter().map(|run| run.count).sum());
        batch.begin(job.round);
        let plan = (!job.uncompressed).then(|| encoder.plan()).flatten();
        // No page lists in a post-copy: the guest is running, so each page must be verified before it is placed.
        let allows_list = *page_lists && !job.uncompressed;
        // Pages can be borrowed because TLS reads them once. Checksums and encodings need a stable copy instead.
        let is_borrowed = allows_list && *without_crc && plan.is_none() && vm.lends_pages();
        let mut borrowed = Vec::new();
        let mut add = |batch: &mut Batch, run: Run| match is_borrowed {
            true => add_borrowed(batch, run, vm, &mut borrowed),
            false => batch.add(run, |first, out| vm.read_pages(first, out)),
        };
        for run in job.runs.iter().flat_map(|run| regions.split(*run)) {
            match job.content {
                Content::Hole => batch.add_zeros(run),
                Content::Unknown if job.round == 1 => {
                    add_with_holes(batch, run, HOLE_QUERY_PAGES, vm, &mut add)
                }
                // Later rounds contain only pages that were written; but a long run may be memory that the guest has
                // freed since, and reading it would allocate it again.
                Content::Unknown if run.count >= HOLE_QUERY_PAGES => {
                    add_with_holes(batch, run, run.count, vm, &mut add)
                }
                Content::Unknown | Content::Allocated => add(batch, run),
            }
        }
        let mut batch_stats = match plan {
            Some(plan) => encoder.encode(plan, batch, compressor)?,
            None => BatchStats {
                content: batch.pages() * PAGE_SIZE as u64,
                ..BatchStats::default()
            },
        };
        let mut sent = Sent {
            pages: batch.pages(),
            zero_pages: batch.zero_pages(),
            bytes: 0,
        };
        let as_list = allows_list && batch.has_long_runs();
        for kind in FrameKind::ALL {
            let sequence = stream.next_sequence();
            let pages = match kind {
                FrameKind::Deltas => batch.delta_pages(),
                FrameKind::CompressedPages | FrameKind::Uncompressed => sent.pages - batch.delta_pages(),
                FrameKind::Zeros => sent.zero_pages,
            };
            let frame = match kind {
                FrameKind::Deltas => batch.seal_deltas(sequence)?,
                FrameKind::CompressedPages => batch.seal_compressed(sequence)?,
                FrameKind::Uncompressed if is_borrowed => batch.seal_page_list_only(sequence)?,
                FrameKind::Uncompressed if as_list => batch.seal_page_list(sequence, !*without_crc)?,
                FrameKind::Uncompressed if *without_crc => batch.seal_pages_without_crc(sequence)?,
                FrameKind::Uncompressed => batch.seal_pages(sequence)?,
                FrameKind::Zeros => batch.seal_zeros(sequence)?,
            };
            let Some(frame) = frame else { continue };
            let mut parts = vec![IoSlice::new(frame)];
            if matches!(kind, FrameKind::Uncompressed) {
                parts.extend(borrowed.drain(..).map(IoSlice::new));
            }
            let length = parts.iter().map(|part| part.len()).sum();
            let began = Instant::now();
            if job.capped {
                wait_for_budget(rate_limiter, length, control)?;
            }
            stats.begin_frame();
            stream.send_frame_parts(&mut parts)?;
            let bytes = length as u64;
            stats.end_frame(bytes, pages);
            sent.bytes += bytes;
            batch_stats.sending += began.elapsed();
        }
        batch_stats.wire = sent.bytes;
        if !job.uncompressed {
            encoder.record(&batch_stats);
        }
        Ok(sent)
    }
}

/// The kinds of frames that a batch can produce.
#[derive(Clone, Copy)]
enum FrameKind {
    Deltas,
    CompressedPages,
    Uncompressed,
    Zeros,
}

impl FrameKind {
    const ALL: [Self; 4] = [
        Self::Deltas,
        Self::CompressedPages,
        Self::Uncompressed,
        Self::Zeros,
    ];
}

/// Adds pages to the batch without copying them, and appends their memory ranges to `parts`.
fn add_borrowed<'vm>(batch: &mut Batch, run: Run, vm: &'vm dyn SourceVm, parts: &mut Vec<&'vm [u8]>) {
    let mut first = run.first;
    while first < run.end() {
        let content = vm.borrow_pages(first, run.end() - first);
        assert!(
            content.len() >= PAGE_SIZE,
            "a VM that lends pages lends at least one"
        );
        batch.add_borrowed(first, content, parts);
        first += (content.len() / PAGE_SIZE) as u64;
    }
}

/// Adds pages that may be holes, which are not read. The VM is queried again after `step` pages with content.
fn add_with_holes(
    batch: &mut Batch,
    run: Run,
    step: u64,
    vm: &dyn SourceVm,
    add: &mut impl FnMut(&mut Batch, Run),
) {
    let mut rest = run;
    while rest.count > 0 {
        let zeros = vm.known_zero_pages(rest.first, rest.count).min(rest.count);
        batch.add_zeros(Run {
            first: rest.first,
            count: zeros,
        });
        let part = Run {
            first: rest.first + zeros,
            count: (rest.count - zeros).min(step),
        };
        add(batch, part);
        rest = Run {
            first: part.end(),
            count: rest.count - zeros - part.count,
        };
    }
}
