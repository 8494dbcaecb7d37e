//! A stream that carries pages. Several workers may share it, each holding it while it writes the frames of one batch.

use std::io::IoSlice;
use std::time::Duration;

use super::stream_stats::StreamStats;
use crate::bandwidth;
use crate::codec::{Message, StreamEnd};
use crate::transport::{FramedStream, Stream, StreamError};

/// A stream with its measurements.
pub(super) struct PageStream<'c, S> {
    pub framed: FramedStream<'c, S>,
    pub stats: &'c StreamStats<'c>,
    /// Whether pages may be sent without a checksum.
    pub without_crc: bool,
    /// Whether the stream may carry `PageList` frames.
    pub page_lists: bool,
    /// The number of its workers, and of those that have ended the round.
    workers: u32,
    ended: u32,
}

impl<'c, S: Stream> PageStream<'c, S> {
    /// Wraps the control channel.
    pub fn for_control_channel(framed: FramedStream<'c, S>, stats: &'c StreamStats<'c>) -> Self {
        Self {
            framed,
            stats,
            without_crc: false,
            page_lists: false,
            workers: 1,
            ended: 0,
        }
    }

    /// Wraps a stream that only `workers` use.
    pub fn for_workers(framed: FramedStream<'c, S>, stats: &'c StreamStats<'c>, workers: u32) -> Self {
        Self {
            without_crc: framed.has_integrity(),
            page_lists: true,
            workers,
            ..Self::for_control_channel(framed, stats)
        }
    }

    /// For how long a batch of `bytes` may be compressed. The stream's rate is `assumed` until it has been measured.
    pub fn budget(&mut self, bytes: usize, assumed: u64) -> Duration {
        let gauge = self.framed.observe_queue();
        gauge.assume(assumed);
        gauge.budget(bytes)
    }

    /// The time that the link needs for `bytes`; 0 if it has never been the limit.
    pub fn link_time(&self, bytes: u64) -> Duration {
        (self.framed.link_rate()).map_or(Duration::ZERO, |rate| bandwidth::time(bytes, rate))
    }

    /// Writes a frame with `pages` pages.
    pub fn write(&mut self, parts: &mut [IoSlice<'_>], pages: u64) -> Result<(), StreamError> {
        let bytes: usize = parts.iter().map(|part| part.len()).sum();
        self.stats.begin_frame();
        self.framed.send_frame_parts(parts)?;
        self.stats.end_frame(bytes as u64, pages);
        Ok(())
    }

    /// Ends the round for one worker. The last one ends it on the stream.
    pub fn end_round(&mut self, end: StreamEnd) -> Result<(), StreamError> {
        self.ended = (self.ended + 1) % self.workers;
        match self.ended {
            0 => self.framed.send(&Message::StreamEnd(end)),
            _ => Ok(()),
        }
    }

    /// Whether the kernel still has unsent data of this stream; `last_unacknowledged`: as in
    /// [`FramedStream::unacknowledged`]. If that number does not change, the stream is stalled.
    pub fn has_unacknowledged(&self, last_unacknowledged: &mut Option<u64>) -> bool {
        let pending = self.framed.unacknowledged(last_unacknowledged).0 > 0;
        self.stats.set_kernel_pending(pending);
        pending
    }
}
