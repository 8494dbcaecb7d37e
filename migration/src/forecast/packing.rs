//! Measures on a sample how well and how fast a guest's pages compress, and derives the rate at which they travel.

use std::time::{Duration, Instant};

use crate::bandwidth::rate;
use crate::encode::compress::{Compressor, Method};
use crate::encode::packer::Packer;
use crate::encode::selector::CompressionMode;
use crate::pages::PAGE_SIZE;
use crate::zero::is_zero;

/// One way to send a guest's memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Packing {
    /// Bytes on the wire for 1000 bytes of memory.
    pub per_mille: u64,
    /// The memory that the source can prepare, in bytes per second.
    pub speed: u64,
}

impl Packing {
    /// Every page is sent whole.
    pub const NONE: Self = Self {
        per_mille: 1000,
        speed: u64::MAX,
    };

    /// The fastest of `ways` on a link of `link` bytes per second. Without any, pages are sent whole.
    pub fn fastest(ways: &[Self], link: u64) -> Self {
        let fastest = ways.iter().copied().max_by_key(|way| way.rate(link));
        fastest.unwrap_or(Self::NONE)
    }

    /// The memory that travels over a link of `link` bytes per second, in bytes per second.
    pub fn rate(self, link: u64) -> u64 {
        let carried = u128::from(link) * 1000 / u128::from(self.per_mille.max(1));
        u64::try_from(carried).unwrap_or(u64::MAX).min(self.speed).max(1)
    }

    /// The bytes on the wire for `bytes` of memory.
    pub(super) fn size(self, bytes: u64) -> u64 {
        u64::try_from(u128::from(bytes) * u128::from(self.per_mille) / 1000).unwrap_or(u64::MAX)
    }

    /// The ways that `mode` allows, measured on `batches` of pages, for `workers` that each have a processor.
    pub fn measure(mode: CompressionMode, batches: &[Vec<u8>], workers: u32) -> Vec<Self> {
        // Zero pages would flatter the pages that the guest rewrites.
        let without_zeros = |batch: &Vec<u8>| -> Vec<u8> {
            let pages: Vec<&[u8]> = batch.chunks(PAGE_SIZE).filter(|page| !is_zero(page)).collect();
            pages.concat()
        };
        let contents: Vec<Vec<u8>> = batches.iter().map(without_zeros).collect();
        let all: usize = contents.iter().map(Vec::len).sum();
        let mut packer = Packer::default();
        let measure = |method: Option<Method>| {
            let (mut size, mut took) = (0, Duration::ZERO);
            for content in &contents {
                let mut out = vec![0; method.map_or(0, |_| Compressor::max_output_size(content.len()))];
                let began = Instant::now();
                let packed = method.and_then(|method| packer.pack(method.into(), content, &mut out).ok()?);
                took += began.elapsed();
                size += packed.unwrap_or(content.len());
            }
            Some(Self {
                per_mille: (size * 1000).checked_div(all)?.max(1) as u64,
                speed: method.map_or(u64::MAX, |_| rate(all as u64 * u64::from(workers), took)),
            })
        };
        let methods = match mode {
            CompressionMode::Off => vec![None],
            CompressionMode::Always(method) => vec![Some(method)],
            CompressionMode::Auto => vec![None, Some(Method::Lz4), Some(Method::Zstd)],
        };
        methods.into_iter().filter_map(measure).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sample_measures_the_compression_of_the_pages_that_are_not_zero() {
        let mut batch = vec![0; 64 * PAGE_SIZE];
        blake3::Hasher::new()
            .finalize_xof()
            .fill(&mut batch[..16 * PAGE_SIZE]);
        batch[32 * PAGE_SIZE..].fill(7);
        let percent = |mode, batches: &[Vec<u8>]| -> Vec<u64> {
            let ways = Packing::measure(mode, batches, 1);
            ways.iter().map(|way| way.per_mille / 10).collect()
        };
        let batches = [batch];
        assert_eq!(percent(CompressionMode::Off, &batches), [100]);
        assert_eq!(percent(CompressionMode::Auto, &batches), [100, 33, 33]);
        assert_eq!(percent(CompressionMode::Auto, &[]), [0_u64; 0]);
    }
}
