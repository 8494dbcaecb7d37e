//! Decides which batches are compressed, and by which method, from measured values only. No clock is read here.
//!
//! With `L` the bandwidth of all streams together for uncompressed pages, `K` the number of streams, and for each
//! method `m` the speed `v` of one worker and the compression ratio `r`, both measured on this guest's pages and under
//! the current load of this host, a byte of the guest costs
//!
//! ```text
//!  uncompressed  1 / L
//!  method m      5/4 / (K v) + r / L          5/4 includes decompression at the target
//! ```
//!
//! The times for compressing and sending are added although they overlap on a slow network, and `L` excludes the time
//! to read memory, which both need. So the estimate favours uncompressed pages, and more so the faster the network:
//! above `4/5 K v` nothing is ever compressed. A method is chosen if it needs at most 4/5 of the uncompressed time,
//! and dropped at 19/20, so that noise does not make it oscillate.
//!
//! `L` is measured in windows in which nothing was compressed: the first ones, and another one every
//! [`PROBE_INTERVAL`]. While batches are compressed, the streams may be waiting for the processors, so their speed is
//! only a lower limit of the bandwidth.

use std::time::Duration;

use super::compress::Method;
use crate::bandwidth::rate;

/// The page encoding requested by the user.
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

/// Measured performance of a compression method on this guest's pages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MethodStats {
    /// Input bytes per second of one worker.
    pub speed: u64,
    /// Compressed size per 1000 input bytes.
    pub per_mille: u64,
}

/// Nanoseconds to send a MiB of guest memory uncompressed, with this bandwidth in bytes per second.
pub fn uncompressed_ns(bandwidth: u64) -> u64 {
    NS_MIB / bandwidth.max(1)
}

/// Nanoseconds to compress and send a MiB of guest memory with `workers` streams.
pub fn compressed_ns(bandwidth: u64, workers: u32, method_stats: &MethodStats) -> u64 {
    let work = NS_MIB / method_stats.speed.max(1).saturating_mul(workers.max(1).into());
    (work + work / 4).saturating_add(uncompressed_ns(bandwidth).saturating_mul(method_stats.per_mille) / 1000)
}

const NS_MIB: u64 = 1_000_000_000 << 20;

/// Selects the compression. `bandwidth`: bytes/s; `method_stats`: ordered as [`Method::ALL`]; `now`: the method in use.
pub fn select_method(
    bandwidth: Option<u64>,
    workers: u32,
    method_stats: [Option<MethodStats>; 2],
    now: Option<Method>,
) -> Option<Method> {
    let bandwidth = bandwidth?;
    let plain = uncompressed_ns(bandwidth);
    let cost = |method: Method| {
        let known = method_stats[method as usize - 1]?;
        let ns = compressed_ns(bandwidth, workers, &known);
        let bound = if Some(method) == now {
            plain / 20 * 19
        } else {
            plain / 5 * 4
        };
        (ns <= bound).then_some((method, ns))
    };
    let best = Method::ALL.into_iter().filter_map(cost).min_by_key(|(_, ns)| *ns);
    match (best, now.and_then(cost)) {
        // Keep the current method unless another is at least 10 % faster.
        (Some((_, ns)), Some((current, current_ns))) if ns > current_ns / 10 * 9 => Some(current),
        (best, _) => best.map(|(method, _)| method),
    }
}

/// Delta encoding statistics so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DeltaStats {
    /// Number of resent pages that were found in the cache.
    pub known: u64,
    /// Number of cache hits that were sent as deltas.
    pub deltas: u64,
}

/// Bandwidth, in bytes per second, above which deltas cost more time than they save.
const DELTAS_LINK_MAX: u64 = 400 << 20;
/// Number of cache hits needed to judge whether the guest's changes are small enough for deltas.
const DELTAS_SAMPLE_MIN: u64 = 1024;

/// Whether to encode resent pages as deltas. `bandwidth` is in bytes per second.
pub fn use_deltas(mode: CompressionMode, bandwidth: Option<u64>, delta_stats: DeltaStats) -> bool {
    let link_waits = match mode {
        CompressionMode::Off => false,
        CompressionMode::Always(_) => true,
        CompressionMode::Auto => bandwidth.is_some_and(|bandwidth| bandwidth <= DELTAS_LINK_MAX),
    };
    link_waits && (delta_stats.known < DELTAS_SAMPLE_MIN || delta_stats.deltas >= delta_stats.known / 8)
}

/// A measuring window ends after this much guest memory, or after [`WINDOW_TIME`]: large enough that socket buffers
/// do not make a slow network look fast for long.
const WINDOW_BYTES: u64 = 16 << 20;
const WINDOW_TIME: Duration = Duration::from_millis(250);
/// Minimum size of a measuring window, in bytes.
const WINDOW_BYTES_MIN: u64 = 1 << 20;
/// Interval at which the bandwidth is measured again while pages are compressed.
pub const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// Pages are sampled once in this many batches, if compression could save time at all.
const SAMPLE_BATCHES: u32 = 32;
/// Sampling takes at most this fraction (1/n) of the sending time, since it would be noticeable on a fast network.
const SAMPLE_SHARE: u32 = 100;

/// The compression plan for one batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Plan {
    /// Compress the batch with this method, if a sample of it gets smaller.
    pub method: Option<Method>,
    /// Whether to measure both methods on a few pages of the batch.
    pub sample: bool,
}

/// Measurements of a sent batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BatchStats {
    /// Bytes of guest memory in the batch, excluding zero pages and deltas.
    pub content: u64,
    /// Bytes written to the stream for all frames of the batch.
    pub wire: u64,
    /// Time spent writing, including rate-limit delays.
    pub sending: Duration,
    /// Method, input bytes, output bytes and duration, if the batch was compressed.
    pub compressed: Option<(Method, u64, u64, Duration)>,
    /// Input bytes, output bytes and duration of each method's sample, if taken.
    pub samples: [Option<(u64, u64, Duration)>; 2],
}

/// Collects measurements and selects the compression method. Shared by all streams.
#[derive(Clone, Debug)]
pub struct CompressionSelector {
    mode: CompressionMode,
    /// Whether the peer supports each method in [`Method::ALL`].
    readable: [bool; 2],
    workers: u32,
    method_stats: [Option<MethodStats>; 2],
    bandwidth: Option<u64>,
    now: Option<Method>,
    batches: u32,
    window: Window,
    probing: bool,
    probed_at: Duration,
    /// Total time spent sampling. `sent` is the total time spent sending.
    sampled: Duration,
    sent: Duration,
}

#[derive(Clone, Copy, Debug, Default)]
struct Window {
    began: Option<Duration>,
    content: u64,
    wire: u64,
    compressed: u64,
    sending: Duration,
}

impl CompressionSelector {
    /// Creates a selector for `workers` streams. `readable` marks the methods that the peer supports.
    pub fn new(mode: CompressionMode, readable: [bool; 2], workers: u32) -> Self {
        Self {
            mode,
            readable,
            workers: workers.max(1),
            method_stats: [None; 2],
            bandwidth: None,
            now: None,
            batches: 0,
            window: Window::default(),
            probing: false,
            probed_at: Duration::ZERO,
            sampled: Duration::ZERO,
            sent: Duration::ZERO,
        }
    }

    /// Changes the number of streams that send.
    pub(crate) fn set_workers(&mut self, workers: u32) {
        self.workers = workers.max(1);
    }

    /// Returns the plan for the next batch.
    pub fn plan(&mut self) -> Plan {
        match self.mode {
            CompressionMode::Off => Plan {
                method: None,
                sample: false,
            },
            CompressionMode::Always(method) => Plan {
                method: Some(method).filter(|method| self.can_read(*method)),
                sample: false,
            },
            CompressionMode::Auto => {
                self.batches = self.batches.wrapping_add(1);
                Plan {
                    method: self.now.filter(|_| !self.probing),
                    sample: self.batches % SAMPLE_BATCHES == 1
                        && self.sampled.saturating_mul(SAMPLE_SHARE) <= self.sent
                        && self.may_save_time(),
                }
            }
        }
    }

    /// Measured bandwidth of all streams for uncompressed pages, in bytes per second, if known.
    pub fn bandwidth(&self) -> Option<u64> {
        self.bandwidth
    }

    /// The currently selected method; `None` means no compression.
    pub fn now(&self) -> Option<Method> {
        match self.mode {
            CompressionMode::Always(method) => Some(method).filter(|method| self.can_read(*method)),
            _ => self.now,
        }
    }

    fn can_read(&self, method: Method) -> bool {
        self.readable[method as usize - 1]
    }

    /// Whether any method is still unmeasured, or would save time at a perfect compression ratio.
    fn may_save_time(&self) -> bool {
        let Some(bandwidth) = self.bandwidth else {
            return self.readable != [false; 2];
        };
        Method::ALL.into_iter().any(|method| {
            self.can_read(method)
                && self.method_stats[method as usize - 1].is_none_or(|method_stats| {
                    let free = MethodStats {
                        per_mille: 0,
                        ..method_stats
                    };
                    compressed_ns(bandwidth, self.workers, &free) <= uncompressed_ns(bandwidth) / 5 * 4
                })
        })
    }

    /// Records a sent batch. `now` is the time since a fixed instant that all workers share.
    pub fn record(&mut self, now: Duration, batch_stats: &BatchStats) {
        for (method, sample) in Method::ALL.into_iter().zip(batch_stats.samples) {
            if let Some((from, to, took)) = sample {
                self.update_stats(method, from, to, took);
                self.sampled = self.sampled.saturating_add(took);
            }
        }
        if let Some((method, from, to, took)) = batch_stats.compressed {
            self.update_stats(method, from, to, took);
            self.window.compressed += from;
        }
        self.window.content += batch_stats.content;
        self.window.wire += batch_stats.wire;
        self.window.sending += batch_stats.sending;
        self.sent = self.sent.saturating_add(batch_stats.sending);
        let began = *self.window.began.get_or_insert(now);
        let enough = self.window.content >= WINDOW_BYTES
            || (self.window.content >= WINDOW_BYTES_MIN && now.saturating_sub(began) >= WINDOW_TIME);
        if enough {
            self.close_window(now);
        }
    }

    fn close_window(&mut self, now: Duration) {
        let window = std::mem::take(&mut self.window);
        // `sending` is summed over all streams, so scale by their number to get the combined bandwidth.
        let carried = rate(window.wire.saturating_mul(self.workers.into()), window.sending);
        if window.compressed < window.content / 8 {
            self.bandwidth = Some(carried);
            self.probed_at = now;
            self.probing = false;
        } else if now.saturating_sub(self.probed_at) >= PROBE_INTERVAL {
            self.probing = true;
        }
        if !self.probing {
            let method_stats = [Method::Lz4, Method::Zstd]
                .map(|method| self.method_stats[method as usize - 1].filter(|_| self.can_read(method)));
            self.now = select_method(self.bandwidth, self.workers, method_stats, self.now);
        }
    }

    /// Averages the known and the new values, so that a single unusual batch decides nothing.
    fn update_stats(&mut self, method: Method, from: u64, to: u64, took: Duration) {
        let seen = MethodStats {
            speed: rate(from, took),
            per_mille: to.saturating_mul(1000) / from.max(1),
        };
        let known = &mut self.method_stats[method as usize - 1];
        *known = Some(match *known {
            None => seen,
            Some(old) => MethodStats {
                speed: (old.speed.saturating_mul(3).saturating_add(seen.speed)) / 4,
                per_mille: (old.per_mille * 3 + seen.per_mille) / 4,
            },
        });
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MIB: u64 = 1 << 20;

    /// The actual performance of a simulated host and guest, from which measurements are derived.
    #[derive(Clone, Copy, Debug)]
    struct Scenario {
        bandwidth: u64,
        workers: u32,
        method_stats: [MethodStats; 2],
    }

    impl Scenario {
        fn ns(&self, method: Option<Method>) -> u64 {
            match method {
                None => uncompressed_ns(self.bandwidth),
                Some(method) => compressed_ns(
                    self.bandwidth,
                    self.workers,
                    &self.method_stats[method as usize - 1],
                ),
            }
        }
    }

    fn scenarios() -> impl Strategy<Value = Scenario> {
        let method_stats = |speed: std::ops::Range<u64>| {
            (speed, 5_u64..1010).prop_map(|(speed, per_mille)| MethodStats {
                speed: speed * MIB,
                per_mille,
            })
        };
        (
            1_u64..4000,
            1_u32..16,
            method_stats(100..3000),
            method_stats(40..800),
        )
            .prop_map(|(bandwidth, workers, lz4, zstd)| Scenario {
                bandwidth: bandwidth * MIB,
                workers,
                method_stats: [lz4, zstd],
            })
    }

    /// Simulates batches of 1 MiB, one after the other; returns the total time and the final method.
    fn simulate(scenario: &Scenario, batches: u32) -> (Duration, Option<Method>) {
        let mut selector = CompressionSelector::new(CompressionMode::Auto, [true; 2], scenario.workers);
        let mut now = Duration::ZERO;
        for _ in 0..batches {
            let plan = selector.plan();
            let mut batch_stats = BatchStats {
                content: MIB,
                ..BatchStats::default()
            };
            let work = |method: Method, bytes: u64| {
                let method_stats = scenario.method_stats[method as usize - 1];
                (
                    bytes * method_stats.per_mille / 1000,
                    crate::bandwidth::time(bytes, method_stats.speed),
                )
            };
            if plan.sample {
                for method in Method::ALL {
                    let (to, took) = work(method, MIB / 32);
                    batch_stats.samples[method as usize - 1] = Some((MIB / 32, to, took));
                    now += took / scenario.workers;
                }
            }
            batch_stats.wire = MIB;
            if let Some(method) = plan.method {
                let (to, took) = work(method, MIB);
                batch_stats.compressed = Some((method, MIB, to, took));
                batch_stats.wire = to.min(MIB);
                now += (took + took / 4) / scenario.workers;
            }
            let sending = crate::bandwidth::time(batch_stats.wire, scenario.bandwidth);
            batch_stats.sending = sending * scenario.workers;
            now += sending;
            selector.record(now, &batch_stats);
        }
        (now, selector.now())
    }

    proptest! {
        #[test]
        fn select_method_is_within_25_percent_of_the_fastest_method(scenario in scenarios(), now in 0_usize..3) {
            let now = [None, Some(Method::Lz4), Some(Method::Zstd)][now];
            let chosen = select_method(Some(scenario.bandwidth), scenario.workers, scenario.method_stats.map(Some), now);
            let best = [None, Some(Method::Lz4), Some(Method::Zstd)].map(|method| scenario.ns(method)).into_iter().min().unwrap();
            prop_assert!(scenario.ns(chosen) <= scenario.ns(None));
            prop_assert!(scenario.ns(chosen) <= best * 5 / 4 + 1000, "{chosen:?}: {} ns, {best} ns would do", scenario.ns(chosen));
        }

        #[test]
        fn a_faster_network_never_makes_compression_worthwhile(scenario in scenarios(), faster in 1_u64..20) {
            let method_stats = scenario.method_stats.map(Some);
            if select_method(Some(scenario.bandwidth), scenario.workers, method_stats, None).is_none() {
                prop_assert_eq!(select_method(Some(scenario.bandwidth * faster), scenario.workers, method_stats, None), None);
            }
        }

        #[test]
        fn automatic_compression_slows_a_migration_by_at_most_5_percent(scenario in scenarios()) {
            let (took, chosen) = simulate(&scenario, 2000);
            let plain = Duration::from_nanos(scenario.ns(None) * 2000);
            // The margin covers sampling: both methods compress 1/32 of every 32nd batch.
            prop_assert!(took <= plain + plain / 20, "{took:?} instead of {plain:?} with {chosen:?}");
            let best = select_method(Some(scenario.bandwidth), scenario.workers, scenario.method_stats.map(Some), chosen);
            prop_assert_eq!(chosen, best, "it would not stay where it is");
        }
    }

    #[test]
    fn a_gigabit_link_compresses_text_but_not_random_data() {
        let (lz4, zstd) = (600 * MIB, 250 * MIB);
        let scenario = |per_mille: [u64; 2], bandwidth| Scenario {
            bandwidth,
            workers: 2,
            method_stats: [
                MethodStats {
                    speed: lz4,
                    per_mille: per_mille[0],
                },
                MethodStats {
                    speed: zstd,
                    per_mille: per_mille[1],
                },
            ],
        };
        let gigabit = 112 * MIB;
        assert_eq!(simulate(&scenario([1004, 1000], gigabit), 500).1, None);
        assert_eq!(simulate(&scenario([400, 300], gigabit), 500).1, Some(Method::Lz4));
        assert_eq!(
            simulate(&scenario([900, 300], gigabit), 500).1,
            Some(Method::Zstd)
        );
        assert_eq!(
            simulate(&scenario([500, 300], gigabit / 10), 500).1,
            Some(Method::Zstd)
        );
        assert_eq!(simulate(&scenario([500, 300], 2000 * MIB), 500).1, None);
    }

    /// Number of samples in 2000 batches, each of which takes `sending` to send.
    fn samples(sending: Duration) -> u32 {
        let mut selector = CompressionSelector::new(CompressionMode::Auto, [true; 2], 4);
        let (content, delta_stats) = (256 << 10, 32 << 10);
        let sample = [10, 300].map(|us| Some((delta_stats, delta_stats, Duration::from_micros(us))));
        let (mut now, mut taken) = (Duration::ZERO, 0);
        for _ in 0..2000 {
            let plan = selector.plan();
            assert_eq!(plan.method, None, "nothing shrinks");
            taken += u32::from(plan.sample);
            now += sending;
            let samples = if plan.sample { sample } else { [None; 2] };
            selector.record(
                now,
                &BatchStats {
                    content,
                    wire: content,
                    sending,
                    compressed: None,
                    samples,
                },
            );
        }
        taken
    }

    #[test]
    fn sampling_takes_at_most_one_percent_of_the_send_time() {
        let quick = Duration::from_micros(200);
        let (taken, sent) = (samples(quick), 2000 * quick);
        let each = Duration::from_micros(310);
        assert!(taken > 3 && (taken - 1) * each <= sent / SAMPLE_SHARE, "{taken}");
        assert_eq!(
            samples(Duration::from_millis(20)),
            2000_u32.div_ceil(SAMPLE_BATCHES)
        );
    }

    #[test]
    fn a_faster_network_is_detected_while_everything_is_compressed() {
        let method_stats = MethodStats {
            speed: 500 * MIB,
            per_mille: 400,
        };
        let mut selector = CompressionSelector::new(CompressionMode::Auto, [true, false], 1);
        let (mut now, mut bandwidth) = (Duration::ZERO, 100 * MIB);
        let mut seen = Vec::new();
        for batch in 0..4000 {
            if batch == 1000 {
                bandwidth = 5000 * MIB;
            }
            let plan = selector.plan();
            let took = crate::bandwidth::time(MIB, method_stats.speed);
            let wire = plan.method.map_or(MIB, |_| MIB * 400 / 1000);
            let sending = crate::bandwidth::time(wire, bandwidth);
            now += sending + plan.method.map_or(Duration::ZERO, |_| took);
            selector.record(
                now,
                &BatchStats {
                    content: MIB,
                    wire,
                    sending,
                    compressed: plan.method.map(|method| (method, MIB, wire, took)),
                    samples: [plan.sample.then_some((MIB, MIB * 400 / 1000, took)), None],
                },
            );
            seen.push(selector.now());
        }
        assert_eq!(seen[900], Some(Method::Lz4));
        assert_eq!(seen[3999], None);
        let from = seen.iter().rposition(|now| now.is_some()).unwrap();
        assert!(from < 3000, "noticed after {from} batches");
    }

    #[test]
    fn auto_mode_uses_deltas_only_on_slow_links_with_a_good_hit_rate() {
        let slow = Some(100 * MIB);
        let delta_stats = |known, deltas| DeltaStats { known, deltas };
        assert!(use_deltas(CompressionMode::Auto, slow, delta_stats(0, 0)));
        assert!(use_deltas(CompressionMode::Auto, slow, delta_stats(10_000, 2000)));
        assert!(!use_deltas(
            CompressionMode::Auto,
            slow,
            delta_stats(10_000, 1000)
        ));
        assert!(!use_deltas(
            CompressionMode::Auto,
            Some(1000 * MIB),
            delta_stats(0, 0)
        ));
        assert!(!use_deltas(CompressionMode::Auto, None, delta_stats(0, 0)));
        assert!(use_deltas(
            CompressionMode::Always(Method::Lz4),
            None,
            delta_stats(0, 0)
        ));
        assert!(!use_deltas(CompressionMode::Off, slow, delta_stats(0, 0)));
    }

    #[test]
    fn the_requested_mode_is_used_if_the_peer_supports_it() {
        let plan = |mode, readable| CompressionSelector::new(mode, readable, 2).plan();
        assert_eq!(
            plan(CompressionMode::Off, [true; 2]),
            Plan {
                method: None,
                sample: false
            }
        );
        assert_eq!(
            plan(CompressionMode::Always(Method::Zstd), [true; 2]).method,
            Some(Method::Zstd)
        );
        assert_eq!(
            plan(CompressionMode::Always(Method::Zstd), [true, false]).method,
            None
        );
        assert!(!plan(CompressionMode::Auto, [false; 2]).sample);
    }
}
