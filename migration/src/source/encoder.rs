//! Encodes the pages of a batch. One encoder is shared by all page streams.
//!
//! Deltas are enabled or disabled only between rounds ([`Encoder::begin_round`], called while no worker has a job),
//! because the cache is only valid if it sees every page that is sent.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use drover_proto::ApiError;
use drover_proto::v1::Compression;

use crate::codec::Batch;
use crate::encode::cache::Cache;
use crate::encode::compress::{Compressor, Method};
use crate::encode::selector::{
    BatchStats, CompressionMode, CompressionSelector, DeltaStats, Plan, use_deltas,
};
use crate::handshake::feature;
use crate::pages::PAGE_SIZE;

/// Memory limit for encoding (cache and buffers together), in bytes. `STREAM_BYTES` is the share of each stream, for
/// the compressed frame, zstd's working memory and deltas.
const BYTES_MAX: usize = 44 << 20;
const STREAM_BYTES: usize = 3 << 20;
/// Maximum memory for the cache, in bytes.
const CACHE_BYTES_MAX: usize = 32 << 20;
/// One in this many pages of a batch is compressed as a sample first.
const SAMPLE_SHARE: usize = 64;
/// Number of pages of a batch on which both compression methods are measured.
const TRIAL_PAGES: usize = 8;
/// A batch whose sample does not shrink below this, per mille, is sent uncompressed.
const INCOMPRESSIBLE_PER_MILLE: usize = 900;

/// Converts the user's `compression` option to a mode.
pub(super) fn compression_mode(option: i32) -> CompressionMode {
    match Compression::try_from(option) {
        Ok(Compression::Off) => CompressionMode::Off,
        Ok(Compression::Lz4) => CompressionMode::Always(Method::Lz4),
        Ok(Compression::Zstd) => CompressionMode::Always(Method::Zstd),
        Ok(Compression::Auto) | Err(_) => CompressionMode::Auto,
    }
}

/// The feature bits to offer the target in this mode.
pub(super) fn offered_features(mode: CompressionMode) -> u32 {
    match mode {
        CompressionMode::Off => feature::ALL & !feature::ENCODED,
        _ => feature::ALL,
    }
}

/// Compresses pages and computes deltas, as far as the target supports it and it saves time.
pub(super) struct Encoder {
    mode: CompressionMode,
    features: u32,
    origin: Instant,
    selector: Mutex<CompressionSelector>,
    cache: Cache,
    deltas: AtomicBool,
    known: AtomicU64,
    delta_pages: AtomicU64,
}

impl Encoder {
    /// Creates an encoder for the negotiated features and the initial number of page streams.
    pub fn new(mode: CompressionMode, features: u32, streams: u32, origin: Instant) -> Self {
        let workers = streams.max(1);
        let readable = [feature::LZ4, feature::ZSTD].map(|method| features & method != 0);
        let stream_bytes = (workers as usize).saturating_mul(STREAM_BYTES);
        Self {
            mode,
            features,
            origin,
            selector: Mutex::new(CompressionSelector::new(mode, readable, workers)),
            cache: Cache::new(BYTES_MAX.saturating_sub(stream_bytes).min(CACHE_BYTES_MAX)),
            deltas: AtomicBool::new(false),
            known: AtomicU64::new(0),
            delta_pages: AtomicU64::new(0),
        }
    }

    /// Creates an encoder that uses neither compression nor deltas.
    pub fn uncompressed(origin: Instant) -> Self {
        Self::new(CompressionMode::Off, 0, 1, origin)
    }

    /// Enables or disables deltas for the round. No job of another round may be in progress.
    pub fn begin_round(&self, round: u32) {
        let delta_stats = DeltaStats {
            known: self.known.load(Ordering::Relaxed),
            deltas: self.delta_pages.load(Ordering::Relaxed),
        };
        let on = self.features & feature::DELTAS != 0
            && round > 1
            && use_deltas(self.mode, self.selector().bandwidth(), delta_stats);
        if self.deltas.swap(on, Ordering::AcqRel) && !on {
            self.cache.clear();
        }
    }

    /// Changes the number of streams that send. The cache keeps its size.
    pub fn set_streams(&self, streams: u32) {
        self.selector().set_workers(streams);
    }

    fn selector(&self) -> MutexGuard<'_, CompressionSelector> {
        self.selector.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The plan for the next batch; `None` if its pages are sent unencoded and are not sampled.
    pub fn plan(&self) -> Option<Plan> {
        if self.mode == CompressionMode::Off || self.features & feature::ENCODED == 0 {
            return None;
        }
        let plan = self.selector().plan();
        (plan.method.is_some() || plan.sample || self.deltas.load(Ordering::Acquire)).then_some(plan)
    }

    /// Encodes the pages of `batch`, all of which were added. The caller completes the result with what was sent and
    /// passes it to [`Encoder::record`].
    pub fn encode(
        &self,
        Plan { method, sample }: Plan,
        batch: &mut Batch,
        compressor: &mut Compressor,
    ) -> Result<BatchStats, ApiError> {
        if self.deltas.load(Ordering::Acquire) {
            let (known, deltas) = batch.encode_deltas(&self.cache);
            self.known.fetch_add(known, Ordering::Relaxed);
            self.delta_pages.fetch_add(deltas, Ordering::Relaxed);
        }
        let mut stats = BatchStats {
            content: batch.content().len() as u64,
            ..BatchStats::default()
        };
        if stats.content == 0 {
            return Ok(stats);
        }
        if sample {
            for (index, method) in Method::ALL.into_iter().enumerate() {
                stats.samples[index] = Some(compress_sample(batch, compressor, method, TRIAL_PAGES)?);
            }
        }
        let Some(method) = method else { return Ok(stats) };
        let pages = batch.content().len() / PAGE_SIZE;
        let (from, to, _) = compress_sample(batch, compressor, method, pages.div_ceil(SAMPLE_SHARE))?;
        if to.saturating_mul(1000) >= from.saturating_mul(INCOMPRESSIBLE_PER_MILLE as u64) {
            return Ok(stats);
        }
        let began = Instant::now();
        if let Some(length) = batch.compress(method, compressor)? {
            stats.compressed = Some((method, stats.content, length as u64, began.elapsed()));
        }
        Ok(stats)
    }

    /// Records the measurements of a sent batch.
    pub fn record(&self, stats: &BatchStats) {
        if self.mode == CompressionMode::Auto && self.features & feature::ENCODED != 0 {
            self.selector().record(self.origin.elapsed(), stats);
        }
    }
}

/// Compresses about `pages` pages, spread over the batch. Returns input bytes, output bytes and duration.
fn compress_sample(
    batch: &Batch,
    compressor: &mut Compressor,
    method: Method,
    pages: usize,
) -> Result<(u64, u64, std::time::Duration), ApiError> {
    let content = batch.content();
    let all = content.len() / PAGE_SIZE;
    let pages = pages.clamp(1, all.max(1));
    let mut sample = Vec::with_capacity(pages * PAGE_SIZE);
    for index in 0..pages.min(all) {
        let at = index * all / pages * PAGE_SIZE;
        sample.extend_from_slice(&content[at..at + PAGE_SIZE]);
    }
    let mut out = vec![0; Compressor::max_output_size(sample.len())];
    let began = Instant::now();
    let length = compressor.compress(method, &sample, &mut out)?;
    let took = began.elapsed();
    let from = sample.len() as u64;
    Ok((from, length.map_or(from, |length| length as u64), took))
}
