//! A timed load on a disk: its parameters, its latencies and its result.
//!
//! The host prepares the disk, so that the first word of every 4 KiB is their block number. Writes keep it so, and reads check it.
//! The guest warms up, prints [`BEGINS`], pauses, measures, and prints a [`Timing`]. No request is in flight while it prints.

use core::fmt;

use crate::report::number;

/// The line before the measurement.
pub const BEGINS: &str = "probe timing";
/// The pause after that line, in which the host reads its own counters.
pub const PAUSE_MS: u64 = 50;
/// Most queues.
pub const QUEUES_MAX: u32 = 4;
/// Most blocks of 4 KiB in a request.
pub const REQUEST_BLOCKS_MAX: u32 = 256;
/// Longest measurement.
pub const MS_MAX: u32 = 600_000;

/// Each doubling of the latency has 64 buckets, so a percentile is at most 1.6 % too high.
const BUCKET_BITS: u32 = 6;
/// Longer latencies count as this one, 69 s.
const LATENCY_NS_MAX: u64 = (1 << 36) - 1;

/// The parameters of `disk=timed`. They are displayed as words of the command line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timed {
    /// Queues in use. Processor 0 drives them all.
    pub queues: u32,
    /// Requests in flight in each queue.
    pub depth: u32,
    /// Blocks of 4 KiB in each request.
    pub blocks: u32,
    /// The share of writes; the other requests read.
    pub writes_percent: u32,
    /// Whether a flush follows each write. The two count as one request.
    pub flush: bool,
    /// The time for which requests are started.
    pub ms: u32,
}

impl fmt::Display for Timed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "disk=timed queues={} depth={} ", self.queues, self.depth)?;
        write!(f, "blocks={} writes={} ", self.blocks, self.writes_percent)?;
        write!(f, "flush={} ms={}", u8::from(self.flush), self.ms)
    }
}

/// The result of a measurement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// Completed requests.
    pub requests: u64,
    /// The time from the first request to the last completion.
    pub us: u64,
    /// The median latency.
    pub p50_ns: u64,
    /// The 99th percentile of the latency.
    pub p99_ns: u64,
}

impl fmt::Display for Timing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "probe timed requests={} us={} ", self.requests, self.us)?;
        write!(f, "p50_ns={} p99_ns={}", self.p50_ns, self.p99_ns)
    }
}

impl Timing {
    /// Reads the line back; `None` for any other line.
    #[must_use]
    pub fn parse(line: &str) -> Option<Timing> {
        let fields = line.trim_end().strip_prefix("probe timed ")?;
        Some(Timing {
            requests: number(fields, "requests")?,
            us: number(fields, "us")?,
            p50_ns: number(fields, "p50_ns")?,
            p99_ns: number(fields, "p99_ns")?,
        })
    }
}

/// A histogram of latencies.
pub struct Latencies([u32; bucket(LATENCY_NS_MAX) + 1]);

const fn bucket(ns: u64) -> usize {
    let shift = (ns | 1).ilog2().saturating_sub(BUCKET_BITS);
    (shift << BUCKET_BITS) as usize + (ns >> shift) as usize
}

fn highest_ns(bucket: usize) -> u64 {
    let shift = (bucket >> BUCKET_BITS).saturating_sub(1);
    (((bucket - (shift << BUCKET_BITS)) as u64 + 1) << shift) - 1
}

impl Latencies {
    /// The histogram without any request.
    pub const EMPTY: Latencies = Latencies([0; _]);

    /// Counts a request.
    pub fn add(&mut self, ns: u64) {
        self.0[bucket(ns.min(LATENCY_NS_MAX))] += 1;
    }

    /// The result, if these requests took `us` microseconds.
    #[must_use]
    pub fn timing(&self, us: u64) -> Timing {
        let requests: u64 = self.0.iter().copied().map(u64::from).sum();
        let percentile = |percent: u64| {
            let mut seen = 0;
            let found = self.0.iter().position(|&count| {
                seen += u64::from(count);
                100 * seen >= percent * requests
            });
            found.map_or(0, highest_ns)
        };
        Timing {
            requests,
            us,
            p50_ns: percentile(50),
            p99_ns: percentile(99),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::string::ToString;

    use super::*;

    #[test]
    fn percentiles_are_close_at_every_scale() {
        for unit_ns in [1, 7, 1000, 123_456, 50_000_000] {
            let mut latencies = Latencies::EMPTY;
            (0..999).for_each(|step| latencies.add(step * unit_ns));
            latencies.add(u64::MAX);
            let timing = latencies.timing(5);
            assert_eq!(timing.requests, 1000);
            for (found, exact) in [(timing.p50_ns, 499 * unit_ns), (timing.p99_ns, 989 * unit_ns)] {
                assert!(
                    (exact..=exact + exact / 64).contains(&found),
                    "{found} for {exact}"
                );
            }
            assert_eq!(Timing::parse(&timing.to_string()), Some(timing));
        }
    }
}
