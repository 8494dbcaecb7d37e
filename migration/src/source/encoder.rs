//! The encodings of a migration's pages, and the cache for deltas. One encoder is shared by all workers.
//!
//! Deltas are enabled or disabled only between rounds ([`Encoder::begin_round`], called while no worker has a job),
//! because the cache is only valid if it sees every page that is sent.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use crate::bandwidth::rate;
use crate::codec::Batch;
use crate::encode::cache::Cache;
use crate::encode::selector::CompressionMode;
use crate::handshake::feature;

/// Memory limit for encoding (cache and buffers together), in bytes. `STREAM_BYTES` is the share of each stream, for
/// the compressed frame, zstd's working memory and deltas.
const BYTES_MAX: usize = 44 << 20;
const STREAM_BYTES: usize = 3 << 20;
/// Maximum memory for the cache, in bytes.
const CACHE_BYTES_MAX: usize = 32 << 20;
/// Bandwidth, in bytes per second, above which deltas cost more time than they save.
const DELTAS_LINK_MAX: u64 = 400 << 20;
/// Number of cache hits needed to judge whether the guest's changes are small enough for deltas.
const DELTAS_SAMPLE_MIN: u64 = 1024;
/// Minimum number of bytes from which the bandwidth is computed.
const MEASURED_BYTES_MIN: u64 = 1 << 20;

/// The feature bits to offer the target in this mode.
pub(super) fn offered_features(mode: CompressionMode) -> u32 {
    match mode {
        CompressionMode::Off => feature::ALL & !feature::ENCODED,
        _ => feature::ALL,
    }
}

/// Computes deltas, as far as the target supports it and it saves time.
pub(super) struct Encoder {
    mode: CompressionMode,
    streams: u32,
    /// The rate of the last migration over this link, in bytes per second; 0 if unknown.
    earlier_rate: u64,
    cache: Cache,
    deltas: AtomicBool,
    /// Number of resent pages that were found in the cache, and of those that became deltas.
    known: AtomicU64,
    delta_pages: AtomicU64,
    /// The bytes that all streams have sent, and the sum of the times that the link needed for them, in ns.
    sent_bytes: AtomicU64,
    link_ns: AtomicU64,
}

impl Encoder {
    /// Creates an encoder for the negotiated features and the initial number of page streams.
    pub fn new(mode: CompressionMode, features: u32, streams: u32) -> Self {
        let streams = streams.max(1);
        let stream_bytes = (streams as usize).saturating_mul(STREAM_BYTES);
        // Every supported VMM accepts all encodings that it is offered.
        let is_readable = features & feature::ENCODED == feature::ENCODED;
        Self {
            mode: if is_readable { mode } else { CompressionMode::Off },
            streams,
            earlier_rate: 0,
            cache: Cache::new(BYTES_MAX.saturating_sub(stream_bytes).min(CACHE_BYTES_MAX)),
            deltas: AtomicBool::new(false),
            known: AtomicU64::new(0),
            delta_pages: AtomicU64::new(0),
            sent_bytes: AtomicU64::new(0),
            link_ns: AtomicU64::new(0),
        }
    }

    /// Creates an encoder that uses neither compression nor deltas.
    pub fn uncompressed() -> Self {
        Self::new(CompressionMode::Off, 0, 1)
    }

    /// Begins with the `rate` of the last migration over this link, in bytes per second; 0 if unknown.
    pub fn with_earlier_rate(self, rate: u64) -> Self {
        Self {
            earlier_rate: rate,
            ..self
        }
    }

    /// The rate that a stream assumes until it has measured its own, in bytes per second; 0 if unknown.
    pub fn assumed_rate(&self) -> u64 {
        self.earlier_rate / u64::from(self.streams)
    }

    /// The requested mode, as far as the target supports it.
    pub fn mode(&self) -> CompressionMode {
        self.mode
    }

    /// Enables or disables deltas for the round. No job of another round may be in progress.
    pub fn begin_round(&self, round: u32) {
        let [known, deltas, bytes, link_ns] =
            [&self.known, &self.delta_pages, &self.sent_bytes, &self.link_ns]
                .map(|counter| counter.load(Ordering::Relaxed));
        let is_link_slow = match self.mode {
            CompressionMode::Off => false,
            CompressionMode::Always(_) => true,
            CompressionMode::Auto => {
                let of_stream = rate(bytes, Duration::from_nanos(link_ns));
                bytes >= MEASURED_BYTES_MIN && of_stream <= DELTAS_LINK_MAX / u64::from(self.streams)
            }
        };
        let on = round > 1 && is_link_slow && (known < DELTAS_SAMPLE_MIN || deltas >= known / 8);
        if self.deltas.swap(on, Ordering::AcqRel) && !on {
            self.cache.clear();
        }
    }

    /// Whether this round has deltas.
    pub fn uses_deltas(&self) -> bool {
        self.deltas.load(Ordering::Acquire)
    }

    /// Encodes the pages of `batch` as deltas where possible. All pages must have been added.
    pub fn encode_deltas(&self, batch: &mut Batch) {
        let (known, deltas) = batch.encode_deltas(&self.cache);
        self.known.fetch_add(known, Ordering::Relaxed);
        self.delta_pages.fetch_add(deltas, Ordering::Relaxed);
    }

    /// Records that the link of one stream needed `took` for `bytes`.
    pub fn record(&self, bytes: u64, took: Duration) {
        self.sent_bytes.fetch_add(bytes, Ordering::Relaxed);
        let ns = u64::try_from(took.as_nanos()).unwrap_or_default();
        self.link_ns.fetch_add(ns, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::encode::compress::Method;

    /// Whether the second round has deltas if each of two streams carried `mib_s` in the first, and `deltas` of 10,000
    /// cached pages were small changes.
    fn has_deltas(mode: CompressionMode, mib_s: u64, deltas: u64) -> bool {
        let encoder = Encoder::new(mode, feature::ALL, 2);
        encoder.record(mib_s << 20, Duration::from_secs(1));
        encoder.known.store(10_000, Ordering::Relaxed);
        encoder.delta_pages.store(deltas, Ordering::Relaxed);
        encoder.begin_round(2);
        encoder.uses_deltas()
    }

    #[test]
    fn auto_mode_uses_deltas_only_on_slow_links_with_a_good_hit_rate() {
        assert!(has_deltas(CompressionMode::Auto, 100, 2000));
        assert!(!has_deltas(CompressionMode::Auto, 100, 1000));
        assert!(!has_deltas(CompressionMode::Auto, 300, 2000));
        assert!(!has_deltas(CompressionMode::Auto, 0, 2000));
        assert!(has_deltas(CompressionMode::Always(Method::Lz4), 300, 2000));
        assert!(!has_deltas(CompressionMode::Off, 100, 2000));
    }

    #[test]
    fn nothing_is_encoded_for_a_target_that_lacks_an_encoding() {
        let encoder = Encoder::new(
            CompressionMode::Always(Method::Zstd),
            feature::ALL & !feature::ZSTD,
            2,
        );
        assert_eq!(encoder.mode(), CompressionMode::Off);
    }
}
