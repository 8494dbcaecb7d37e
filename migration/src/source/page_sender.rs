//! Sends batches of pages: reads them from the VM, encodes them as frames and writes these to a stream, within the
//! rate limit.

use std::io::IoSlice;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use super::encoder::Encoder;
use super::events::Sent;
use super::page_stream::PageStream;
use crate::codec::Batch;
use crate::control::Control;
use crate::encode::packer::Packer;
use crate::encode::selector::CompressionMode;
use crate::pages::{PAGE_SIZE, RegionEnds, Run};
use crate::rate_limiter::RateLimiter;
use crate::transport::{Stream, StreamError};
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
fn wait_for_rate_limit(
    rate_limiter: &RateLimiter,
    bytes: usize,
    control: &Control,
) -> Result<(), StreamError> {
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

/// What all workers of a migration use.
pub(super) struct Sending<'a> {
    pub vm: &'a dyn SourceVm,
    pub regions: &'a RegionEnds,
    pub encoder: &'a Encoder,
    pub rate_limiter: &'a RateLimiter,
    pub control: &'a Control,
}

/// Locks a stream that several workers may share.
pub(super) fn lock<'s, 'c, S>(stream: &'s Mutex<PageStream<'c, S>>) -> MutexGuard<'s, PageStream<'c, S>> {
    stream.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The buffers of one worker.
#[derive(Default)]
pub(super) struct PageSender {
    batch: Batch,
    packer: Packer,
}

impl PageSender {
    /// See [`Packer::has_idle_processor`].
    pub fn has_idle_processor(&self) -> bool {
        self.packer.has_idle_processor()
    }

    /// Sends the pages of `job`. The stream is free for other workers while they are read and compressed.
    pub fn send<S: Stream>(
        &mut self,
        job: &Job,
        stream: &Mutex<PageStream<'_, S>>,
        sending: &Sending<'_>,
    ) -> Result<Sent, StreamError> {
        let pages: u64 = job.runs.iter().map(|run| run.count).sum();
        let bytes = usize::try_from(pages).map_or(usize::MAX, |pages| pages.saturating_mul(PAGE_SIZE));
        let mode = match job.uncompressed {
            true => CompressionMode::Off,
            false => sending.encoder.mode(),
        };
        let mut locked = lock(stream);
        locked.stats.set_queued(pages);
        let budget = match mode {
            CompressionMode::Auto => {
                let budget = locked.budget(bytes, sending.encoder.assumed_rate());
                match job.capped {
                    true => budget.max(sending.rate_limiter.backlog()),
                    false => budget,
                }
            }
            CompressionMode::Off | CompressionMode::Always(_) => Duration::ZERO,
        };
        // No page lists in a post-copy: the guest is running, so each page must be verified before it is placed.
        let (allows_list, without_crc) = (locked.page_lists && !job.uncompressed, locked.without_crc);
        drop(locked);
        let level = self.packer.choose(mode, bytes, budget);
        let uses_deltas = !job.uncompressed && sending.encoder.uses_deltas();
        // Pages can be borrowed because TLS reads them once. Checksums and encodings need a stable copy instead.
        let borrows =
            allows_list && without_crc && level.is_none() && !uses_deltas && sending.vm.lends_pages();
        let mut borrowed = borrows.then(Vec::new);
        self.read(job, sending, borrowed.as_mut());
        if uses_deltas {
            sending.encoder.encode_deltas(&mut self.batch);
        }
        if let Some(level) = level {
            self.batch.compress(level, &mut self.packer)?;
        }
        let mut locked = lock(stream);
        if mode == CompressionMode::Auto {
            locked.framed.observe_queue();
        }
        self.write(job, &mut locked, sending, allows_list, borrowed)
    }

    /// Fills the batch. With `borrowed`, the content goes there instead of being copied.
    fn read<'vm>(&mut self, job: &Job, sending: &Sending<'vm>, mut borrowed: Option<&mut Vec<&'vm [u8]>>) {
        let (batch, vm) = (&mut self.batch, sending.vm);
        batch.begin(job.round);
        let mut add = |batch: &mut Batch, run: Run| match &mut borrowed {
            Some(parts) => add_borrowed(batch, run, vm, parts),
            None => batch.add(run, |first, out| vm.read_pages(first, out)),
        };
        for run in job.runs.iter().flat_map(|run| sending.regions.split(*run)) {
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
    }

    /// Writes the frames of the batch.
    fn write<S: Stream>(
        &mut self,
        job: &Job,
        stream: &mut PageStream<'_, S>,
        sending: &Sending<'_>,
        allows_list: bool,
        borrowed: Option<Vec<&[u8]>>,
    ) -> Result<Sent, StreamError> {
        let batch = &mut self.batch;
        let mut sent = Sent {
            pages: batch.pages(),
            zero_pages: batch.zero_pages(),
            bytes: 0,
        };
        let (as_list, mut writing) = (allows_list && batch.has_long_runs(), Duration::ZERO);
        for kind in FrameKind::ALL {
            let sequence = stream.framed.next_sequence();
            let pages = match kind {
                FrameKind::Deltas => batch.delta_pages(),
                FrameKind::CompressedPages | FrameKind::Uncompressed => sent.pages - batch.delta_pages(),
                FrameKind::Zeros => sent.zero_pages,
            };
            let frame = match kind {
                FrameKind::Deltas => batch.seal_deltas(sequence)?,
                FrameKind::CompressedPages => batch.seal_compressed(sequence)?,
                FrameKind::Uncompressed if borrowed.is_some() => batch.seal_page_list_only(sequence)?,
                FrameKind::Uncompressed if as_list => batch.seal_page_list(sequence, !stream.without_crc)?,
                FrameKind::Uncompressed if stream.without_crc => batch.seal_pages_without_crc(sequence)?,
                FrameKind::Uncompressed => batch.seal_pages(sequence)?,
                FrameKind::Zeros => batch.seal_zeros(sequence)?,
            };
            let Some(frame) = frame else { continue };
            let mut parts = vec![IoSlice::new(frame)];
            if matches!(kind, FrameKind::Uncompressed) {
                parts.extend(borrowed.iter().flatten().map(|part| IoSlice::new(part)));
            }
            let length = parts.iter().map(|part| part.len()).sum();
            let began = Instant::now();
            if job.capped {
                wait_for_rate_limit(sending.rate_limiter, length, sending.control)?;
            }
            stream.write(&mut parts, pages)?;
            sent.bytes += length as u64;
            writing += began.elapsed();
        }
        // A write waits only for a full queue, so the link may need longer.
        (sending.encoder).record(sent.bytes, writing.max(stream.link_time(sent.bytes)));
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
