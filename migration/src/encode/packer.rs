//! Compresses one worker's batches as its [`Selector`] chooses, and measures that. Pages, moving disks and the files that
//! agents transfer all go through it.

use std::time::{Duration, Instant};

use drover_proto::ApiError;
use nix::time::{ClockId, clock_gettime};

use super::compress::{Compressor, Level, Method};
use super::selector::{CompressionMode, Selector, Work};
use crate::pages::PAGE_SIZE;

/// A batch must shrink to this size, in percent. A smaller gain is not worth the receiver's work.
const WORTHWHILE_PERCENT: usize = 95;
/// Unless the last batch has shrunk, this many pages of the next one are tried first.
const SAMPLE_PAGES: usize = 4;

/// The compressor of one worker.
#[derive(Default)]
pub struct Packer {
    compressor: Compressor,
    selector: Selector,
    /// Whether the last batch has shrunk.
    has_shrunk: bool,
}

/// The processor time of this thread.
fn running_time() -> Duration {
    clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).map_or(Duration::ZERO, Duration::from)
}

fn is_worthwhile(input_bytes: usize, output_bytes: usize) -> bool {
    output_bytes * 100 <= input_bytes * WORTHWHILE_PERCENT
}

impl Packer {
    /// See [`Selector::has_idle_processor`].
    pub fn has_idle_processor(&self) -> bool {
        self.selector.has_idle_processor()
    }

    /// The level for `bytes` of content, if it is to be compressed.
    pub fn choose(&mut self, mode: CompressionMode, bytes: usize, budget: Duration) -> Option<Level> {
        match mode {
            CompressionMode::Off => None,
            CompressionMode::Always(method) => Some(method.into()),
            CompressionMode::Auto => self.selector.choose(bytes, budget),
        }
    }

    /// Compresses `content` into `out`, which must have [`Compressor::max_output_size`] bytes. Returns the length, or
    /// `None` if the content is better sent as it is.
    pub fn pack(&mut self, level: Level, content: &[u8], out: &mut [u8]) -> Result<Option<usize>, ApiError> {
        if content.is_empty() || !(self.has_shrunk || self.sample_shrinks(level, content, out)?) {
            return Ok(None);
        }
        let (began, ran_before) = (Instant::now(), running_time());
        let length = self.compressor.compress(level, content, out)?;
        let length = length.filter(|length| is_worthwhile(content.len(), *length));
        self.has_shrunk = length.is_some();
        if length.is_some() {
            self.selector.record(&Work {
                level,
                bytes: content.len(),
                running: running_time().saturating_sub(ran_before),
                elapsed: began.elapsed(),
            });
        }
        Ok(length)
    }

    /// [`Packer::choose`] and [`Packer::pack`] in one step, into a new buffer.
    pub fn pack_within(
        &mut self,
        mode: CompressionMode,
        content: &[u8],
        budget: Duration,
    ) -> Result<Option<(Method, Vec<u8>)>, ApiError> {
        let Some(level) = self.choose(mode, content.len(), budget) else {
            return Ok(None);
        };
        let mut out = vec![0; Compressor::max_output_size(content.len())];
        Ok(self.pack(level, content, &mut out)?.map(|length| {
            out.truncate(length);
            (level.method(), out)
        }))
    }

    fn sample_shrinks(&mut self, level: Level, content: &[u8], out: &mut [u8]) -> Result<bool, ApiError> {
        let step = (content.len() / PAGE_SIZE / SAMPLE_PAGES).max(1);
        for page in content.chunks(PAGE_SIZE).step_by(step) {
            let length = self.compressor.compress(level.method().into(), page, out)?;
            if length.is_some_and(|length| is_worthwhile(page.len(), length)) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_with_some_compressible_pages_is_compressed_even_after_random_ones() {
        let mut noise = vec![0; 64 * PAGE_SIZE];
        blake3::Hasher::new().finalize_xof().fill(&mut noise);
        let mut mixed = noise.clone();
        mixed[32 * PAGE_SIZE..].fill(7);
        let mut packer = Packer::default();
        let mut length = |content: &[u8]| {
            let packed = packer.pack_within(CompressionMode::Auto, content, Duration::from_secs(1));
            packed.unwrap().map(|(_, packed)| packed.len() / PAGE_SIZE)
        };
        let lengths = [&mixed, &noise, &noise, &mixed].map(|content| length(content));
        assert_eq!(lengths, [Some(32), None, None, Some(32)]);
    }
}
