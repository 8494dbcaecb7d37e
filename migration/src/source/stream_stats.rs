//! Statistics of each page stream, for progress reports. The worker threads only count, without a lock; the engine's
//! thread reads the counters a few times a second, until the VM is paused.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use drover_proto::v1::StreamProgress;

use crate::bandwidth::rate;
use crate::control::Control;
use crate::handshake::STREAMS_MAX;
use crate::transport::{IoMonitor, StreamError};

/// Measuring interval for stream rates. Until the first interval is complete, the elapsed time is used.
const RATE_SPAN: Duration = Duration::from_secs(1);
/// Time without progress after which a stream is reported as stalled.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);

/// The counters of one stream. They are updated during I/O, so they also show progress within a frame.
#[derive(Debug)]
pub(super) struct StreamStats<'c> {
    control: &'c Control,
    origin: Instant,
    bytes: AtomicU64,
    pages_queued: AtomicU64,
    writing: AtomicBool,
    /// Time of the last transferred byte or started frame, in milliseconds since `origin`.
    progress_ms: AtomicU64,
    /// Incremented whenever bytes have moved.
    progress_count: AtomicU64,
}

impl<'c> StreamStats<'c> {
    fn new(control: &'c Control, origin: Instant) -> Self {
        Self {
            control,
            origin,
            bytes: AtomicU64::new(0),
            pages_queued: AtomicU64::new(0),
            writing: AtomicBool::new(false),
            progress_ms: AtomicU64::new(0),
            progress_count: AtomicU64::new(0),
        }
    }

    /// Records that the stream has started a job of `pages` pages.
    pub fn set_queued(&self, pages: u64) {
        self.pages_queued.store(pages, Ordering::Relaxed);
    }

    /// Records that a frame is about to be written.
    pub fn begin_frame(&self) {
        self.on_progress();
        self.writing.store(true, Ordering::Relaxed);
    }

    /// Records a written frame of `bytes` bytes with `pages` pages.
    pub fn end_frame(&self, bytes: u64, pages: u64) {
        self.writing.store(false, Ordering::Relaxed);
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        // Load and store do not race: only the stream's own thread changes this counter.
        let queued = self.pages_queued.load(Ordering::Relaxed);
        self.pages_queued
            .store(queued.saturating_sub(pages), Ordering::Relaxed);
    }

    /// Records whether the kernel still has unsent data. If so, the stream counts as writing until the peer accepts the
    /// data.
    pub fn set_kernel_pending(&self, some: bool) {
        self.writing.store(some, Ordering::Relaxed);
    }

    fn stalled_for(&self, now: Duration) -> Duration {
        if !self.writing.load(Ordering::Relaxed) {
            return Duration::ZERO;
        }
        let moved = Duration::from_millis(self.progress_ms.load(Ordering::Relaxed));
        let silent = now.saturating_sub(moved);
        if silent < STALL_TIMEOUT {
            Duration::ZERO
        } else {
            silent
        }
    }
}

impl IoMonitor for StreamStats<'_> {
    fn stop_reason(&self) -> Option<StreamError> {
        self.control.stop_reason()
    }

    fn on_progress(&self) {
        self.progress_ms
            .store(millis(self.origin.elapsed()), Ordering::Relaxed);
        self.progress_count.fetch_add(1, Ordering::Relaxed);
    }
}

/// The statistics of all streams that an attempt may use.
#[derive(Debug)]
pub(super) struct AllStreamStats<'c> {
    origin: Instant,
    streams: Vec<StreamStats<'c>>,
}

impl<'c> AllStreamStats<'c> {
    /// Creates the counters for an attempt that began at `origin`.
    pub fn new(control: &'c Control, origin: Instant) -> Self {
        Self {
            origin,
            streams: (0..STREAMS_MAX)
                .map(|_| StreamStats::new(control, origin))
                .collect(),
        }
    }

    /// A counter that changes whenever a stream makes progress, if only in the kernel.
    pub fn progress_count(&self) -> u64 {
        let counts = self
            .streams
            .iter()
            .map(|stats| stats.progress_count.load(Ordering::Relaxed));
        counts.fold(0, u64::wrapping_add)
    }

    /// Time since the attempt began.
    pub fn now(&self) -> Duration {
        self.origin.elapsed()
    }

    /// The statistics of a page stream, or of the control channel if that carries the pages (0). `stream`: below
    /// [`STREAMS_MAX`], as the handshake ensures.
    pub fn get(&self, stream: u32) -> &StreamStats<'c> {
        &self.streams[stream as usize % self.streams.len()]
    }
}

/// Computes transfer rates from the stream counters.
#[derive(Debug, Default)]
pub(super) struct RateMeter {
    spans: Vec<Span>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Span {
    began: Duration,
    bytes: u64,
    /// Rate of the previous span, in bytes per second.
    rate: Option<u64>,
}

impl RateMeter {
    /// The progress of the first `count` streams. `now` is the monotonic time since the attempt began.
    pub fn read(&mut self, streams: &AllStreamStats<'_>, count: u32, now: Duration) -> Vec<StreamProgress> {
        let count = count.min(STREAMS_MAX) as usize;
        self.spans.resize_with(count, || Span {
            began: now,
            ..Span::default()
        });
        let numbered = (0_u32..).zip(self.spans.iter_mut().zip(&streams.streams));
        numbered
            .map(|(number, (span, stats))| {
                let bytes = stats.bytes.load(Ordering::Relaxed);
                StreamProgress {
                    number,
                    bytes,
                    bytes_per_s: span.rate_at(now, bytes),
                    pages_queued: stats.pages_queued.load(Ordering::Relaxed),
                    stalled_ms: millis(stats.stalled_for(now)),
                }
            })
            .collect()
    }
}

impl Span {
    fn rate_at(&mut self, now: Duration, bytes: u64) -> u64 {
        let (length, carried) = (now.saturating_sub(self.began), bytes.saturating_sub(self.bytes));
        if length >= RATE_SPAN {
            *self = Self {
                began: now,
                bytes,
                rate: Some(rate(carried, length)),
            };
        }
        match self.rate {
            Some(rate) => rate,
            None if length.is_zero() => 0,
            None => rate(carried, length),
        }
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn each_stream_shows_its_own_bytes_rate_and_pages() {
        let control = Control::new(|_| {});
        let streams = AllStreamStats::new(&control, Instant::now());
        let mut meter = RateMeter::default();
        assert_eq!(
            meter.read(&streams, 2, ms(0)),
            [
                StreamProgress::default(),
                StreamProgress {
                    number: 1,
                    ..StreamProgress::default()
                }
            ]
        );
        streams.get(1).set_queued(256);
        streams.get(1).end_frame(MIB, 200);
        let early = meter.read(&streams, 2, ms(500));
        assert_eq!(
            (early[1].bytes, early[1].bytes_per_s, early[1].pages_queued),
            (MIB, 2 * MIB, 56)
        );
        assert_eq!((early[0].bytes, early[0].bytes_per_s), (0, 0));
        streams.get(1).end_frame(3 * MIB, 56);
        assert_eq!(meter.read(&streams, 2, ms(2_000))[1].bytes_per_s, 2 * MIB);
        assert_eq!(
            meter.read(&streams, 2, ms(2_500))[1].bytes_per_s,
            2 * MIB,
            "until the next span is whole"
        );
        assert_eq!(meter.read(&streams, 2, ms(3_000))[1].bytes_per_s, 0);
        assert_eq!(meter.read(&streams, 2, ms(3_000))[1].pages_queued, 0);
    }

    #[test]
    fn a_stream_is_stalled_only_while_it_has_bytes_to_send_and_makes_no_progress() {
        let control = Control::new(|_| {});
        let origin = Instant::now();
        let streams = AllStreamStats::new(&control, origin);
        let stalled_for = |now| RateMeter::default().read(&streams, 1, now)[0].stalled_ms;
        let long = origin.elapsed() + Duration::from_secs(60);
        assert_eq!(stalled_for(long), 0, "it has nothing to write");
        let begun = origin.elapsed();
        streams.get(0).begin_frame();
        assert_eq!(stalled_for(begun), 0, "it has only begun");
        assert!(stalled_for(long) > 30_000, "{}", stalled_for(long));
        streams.get(0).end_frame(1, 0);
        assert_eq!(stalled_for(long), 0);
        streams.get(0).set_kernel_pending(true);
        assert!(stalled_for(long) > 30_000, "{}", stalled_for(long));
        streams.get(0).set_kernel_pending(false);
        assert_eq!(stalled_for(long), 0);
    }

    #[test]
    fn no_more_streams_than_the_maximum_are_reported() {
        let control = Control::new(|_| {});
        let streams = AllStreamStats::new(&control, Instant::now());
        assert_eq!(
            RateMeter::default().read(&streams, u32::MAX, ms(1)).len(),
            STREAMS_MAX as usize
        );
    }
}
