//! Chooses how strongly a batch is compressed. No clock is read here.
//!
//! Compressing and sending overlap, so compression costs no time while the link still has earlier data to send. That
//! time is a batch's *budget* ([`super::budget`]), and the batch gets the strongest level that fits into it:
//!
//! ```text
//!  a level is faster than the link ──▶ the queue grows ──▶ a stronger level
//!  a level is slower than the link ──▶ the queue shrinks ──▶ a weaker level, in the end none
//! ```
//!
//! So neighbouring levels mix in the proportion that keeps the link and the worker busy, which sends the most pages per
//! second. Nothing is sent uncompressed only to measure the link, and a change of the link, the content or the host's
//! load takes effect within a few batches.
//!
//! The levels above [`Level::ZSTD`] save a few percent for several times the work. They are used only while the worker
//! does not wait for a processor, because guests come first, and only if no recent batch had to do with a weaker level,
//! where the same work would have saved more.

use std::time::Duration;

use drover_proto::v1::Compression;

use super::compress::{Level, Method};

/// The encoding requested by the user.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CompressionMode {
    /// Select the encoding from measurements.
    #[default]
    Auto,
    /// Use neither compression nor deltas.
    Off,
    /// Always compress with this method, unless the batch does not shrink.
    Always(Method),
}

impl CompressionMode {
    /// The mode of the user's option `compression`.
    pub fn of_option(option: i32) -> Self {
        match Compression::try_from(option) {
            Ok(Compression::Off) => Self::Off,
            Ok(Compression::Lz4) => Self::Always(Method::Lz4),
            Ok(Compression::Zstd) => Self::Always(Method::Zstd),
            Ok(Compression::Auto) | Err(_) => Self::Auto,
        }
    }
}

/// The levels from the weakest to the strongest, each with its time in percent of that of [`Level::ZSTD`]. The
/// proportions were measured on the memory of Debian guests, and vary far less than the times themselves.
const LEVELS: [(Level, u64); 5] = [
    (Level::Lz4, 60),
    (Level::Zstd(-1), 80),
    (Level::ZSTD, 100),
    (Level::Zstd(3), 150),
    (Level::Zstd(6), 420),
];
/// The assumed time of [`Level::ZSTD`] before the first measurement, in ns per KiB: about 400 MiB/s.
const ASSUMED_NS_PER_KIB: u64 = 2_500;
/// The least share of its time, in percent, in which a worker must have a processor to use the strong levels.
const IDLE_PERCENT_MIN: u64 = 80;
/// The number of batches for which the strong levels are not used after one that had no time for [`Level::ZSTD`].
const FRUGAL_BATCHES: u32 = 16;

/// Measurements of one compression.
#[derive(Clone, Copy, Debug)]
pub struct Work {
    /// The level that was used.
    pub level: Level,
    /// Size of the input, in bytes.
    pub bytes: usize,
    /// The time that has passed.
    pub elapsed: Duration,
    /// The part of that time in which the worker had a processor.
    pub running: Duration,
}

/// The speed of one worker.
#[derive(Clone, Debug)]
pub struct Selector {
    /// Recent time of [`Level::ZSTD`] in ns per KiB, with the waits for a processor.
    elapsed: u64,
    /// The same without the waits.
    running: u64,
    /// The number of batches that must still do without the strong levels.
    frugal_batches: u32,
}

impl Default for Selector {
    fn default() -> Self {
        Self {
            elapsed: ASSUMED_NS_PER_KIB,
            running: ASSUMED_NS_PER_KIB,
            frugal_batches: 0,
        }
    }
}

impl Selector {
    /// Whether the worker has hardly waited for a processor in its recent compressions.
    pub fn has_idle_processor(&self) -> bool {
        self.running * 100 >= self.elapsed * IDLE_PERCENT_MIN
    }

    /// The strongest level that compresses `bytes` within `budget`.
    pub fn choose(&mut self, bytes: usize, budget: Duration) -> Option<Level> {
        let usual_ns = u128::from(self.running) * bytes.div_ceil(1024) as u128;
        let fits = |percent: u64| usual_ns * u128::from(percent) / 100 < budget.as_nanos();
        self.frugal_batches = match fits(100) {
            true => self.frugal_batches.saturating_sub(1),
            false => FRUGAL_BATCHES,
        };
        let may_be_strong = self.has_idle_processor() && self.frugal_batches == 0;
        let mut strongest_first = LEVELS.into_iter().rev();
        let found = strongest_first.find(|&(_, percent)| (percent <= 100 || may_be_strong) && fits(percent));
        if found.is_none() && !budget.is_zero() {
            // The worker may have become faster, which only a compression can show.
            self.elapsed -= self.elapsed / 512;
            self.running -= self.running / 512;
        }
        found.map(|(level, _)| level)
    }

    /// Records a compression whose input has shrunk. Other input says nothing, because all levels skip it quickly.
    pub fn record(&mut self, work: &Work) {
        let Some((_, percent)) = LEVELS.into_iter().find(|(level, _)| *level == work.level) else {
            return;
        };
        let per_kib = |time: Duration| {
            let ns = time.as_nanos() * 100 / u128::from(percent) / work.bytes.div_ceil(1024).max(1) as u128;
            u64::from(u32::try_from(ns).unwrap_or(u32::MAX))
        };
        // Averages, so that a single unusual batch decides nothing. An estimate that is far too low costs time, and is
        // corrected sooner.
        let weight = if per_kib(work.running) > 2 * self.running {
            2
        } else {
            16
        };
        self.elapsed = (self.elapsed * (weight - 1) + per_kib(work.elapsed)) / weight;
        self.running = (self.running * (weight - 1) + per_kib(work.running)) / weight;
    }
}

#[cfg(test)]
mod tests;
