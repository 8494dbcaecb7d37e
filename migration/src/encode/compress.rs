//! Compresses batches of pages with LZ4 or Zstandard. Both sides know the uncompressed length, so the output is bounded
//! before decompression and must have exactly that length.
//!
//! The formats are the LZ4 block format (lz4.org, "LZ4 Block Format") and Zstandard (RFC 8878).

use drover_proto::{ApiError, Code};
use zstd_safe::{CCtx, DCtx};

/// How a batch is compressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Method {
    /// LZ4.
    Lz4 = 1,
    /// Zstandard.
    Zstd = 2,
}

impl Method {
    /// All methods, fastest first.
    pub const ALL: [Self; 2] = [Self::Lz4, Self::Zstd];

    /// The method with this wire number, if any.
    pub fn from_wire(number: u32) -> Option<Self> {
        Self::ALL.into_iter().find(|method| *method as u32 == number)
    }

    /// The method's name in receipts.
    pub fn name(self) -> &'static str {
        match self {
            Self::Lz4 => "lz4",
            Self::Zstd => "zstd",
        }
    }
}

/// A method with its strength, which the receiver need not know.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Level {
    /// LZ4.
    Lz4,
    /// Zstandard at this level.
    Zstd(i32),
}

impl Level {
    /// The quickest level of Zstandard that has full entropy coding.
    pub const ZSTD: Self = Self::Zstd(1);

    /// The method that decompresses it.
    pub fn method(self) -> Method {
        match self {
            Self::Lz4 => Method::Lz4,
            Self::Zstd(_) => Method::Zstd,
        }
    }
}

impl From<Method> for Level {
    fn from(method: Method) -> Self {
        match method {
            Method::Lz4 => Self::Lz4,
            Method::Zstd => Self::ZSTD,
        }
    }
}

fn no_memory(what: &str) -> ApiError {
    ApiError::new(
        Code::Internal,
        format!("zstd cannot allocate memory to {what} data"),
    )
}

/// Compresses batches. The working memory of zstd, 1 to 3 MiB, is allocated when it is first used.
#[derive(Default)]
pub struct Compressor {
    zstd: Option<CCtx<'static>>,
}

impl Compressor {
    /// Maximum compressed size of an input of `bytes` bytes, with either method.
    pub fn max_output_size(bytes: usize) -> usize {
        lz4_flex::block::get_maximum_output_size(bytes).max(zstd_safe::compress_bound(bytes))
    }

    /// Compresses `content` into `out`, which must have [`Compressor::max_output_size`] bytes; returns the length, or
    /// `None` if the result is not smaller.
    pub fn compress(
        &mut self,
        level: Level,
        content: &[u8],
        out: &mut [u8],
    ) -> Result<Option<usize>, ApiError> {
        let length = match level {
            Level::Lz4 => lz4_flex::block::compress_into(content, out).ok(),
            Level::Zstd(level) => {
                if self.zstd.is_none() {
                    self.zstd = Some(CCtx::try_create().ok_or_else(|| no_memory("compress"))?);
                }
                let zstd = self.zstd.as_mut().ok_or_else(|| no_memory("compress"))?;
                zstd.compress(out, content, level).ok()
            }
        };
        Ok(length.filter(|length| *length < content.len()))
    }
}

/// Decompresses the output of [`Compressor`].
#[derive(Default)]
pub struct Decompressor {
    zstd: Option<DCtx<'static>>,
}

impl Decompressor {
    /// Decompresses `packed` into `out`. Fails with `bad_frame` unless the result has exactly the length of `out`.
    pub fn decompress(&mut self, method: Method, packed: &[u8], out: &mut [u8]) -> Result<(), ApiError> {
        let length = match method {
            Method::Lz4 => lz4_flex::block::decompress_into(packed, out).map_err(|error| error.to_string()),
            Method::Zstd => {
                if self.zstd.is_none() {
                    self.zstd = Some(DCtx::try_create().ok_or_else(|| no_memory("decompress"))?);
                }
                let zstd = self.zstd.as_mut().ok_or_else(|| no_memory("decompress"))?;
                zstd.decompress(out, packed)
                    .map_err(|code| zstd_safe::get_error_name(code).to_owned())
            }
        };
        match length {
            Ok(length) if length == out.len() => Ok(()),
            Ok(length) => Err(ApiError::new(
                Code::BadFrame,
                format!(
                    "{} data should decompress to {} bytes, but has {length}",
                    method.name(),
                    out.len()
                ),
            )),
            Err(error) => Err(ApiError::new(
                Code::BadFrame,
                format!(
                    "cannot decompress {} bytes to {} bytes with {}: {error}",
                    packed.len(),
                    out.len(),
                    method.name()
                ),
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const LENGTH: usize = 16 * 4096;

    fn packed(method: Method, content: &[u8]) -> Option<Vec<u8>> {
        let mut out = vec![0; Compressor::max_output_size(content.len())];
        let length = Compressor::default()
            .compress(method.into(), content, &mut out)
            .unwrap()?;
        out.truncate(length);
        Some(out)
    }

    fn text() -> Vec<u8> {
        (0..LENGTH).map(|at| (at / 7 % 41) as u8).collect()
    }

    #[test]
    fn decompression_restores_content_and_rejects_a_wrong_length() {
        for method in Method::ALL {
            let mut decompressor = Decompressor::default();
            let small = packed(method, &text()).unwrap();
            assert!(small.len() < LENGTH / 10, "{method:?}: {}", small.len());
            let mut back = vec![9; LENGTH];
            decompressor.decompress(method, &small, &mut back).unwrap();
            assert!(back == text());
            for length in [0, 1, LENGTH - 1, LENGTH + 1] {
                let fault = decompressor
                    .decompress(method, &small, &mut vec![0; length])
                    .unwrap_err();
                assert_eq!(fault.code, Code::BadFrame, "{fault}");
            }
        }
    }

    #[test]
    fn random_content_is_not_compressed() {
        let mut state = 1_u64;
        let noise: Vec<u8> = std::iter::repeat_with(|| {
            state = state.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
            (state >> 56) as u8
        })
        .take(LENGTH)
        .collect();
        for method in Method::ALL {
            assert_eq!(packed(method, &noise), None, "{method:?}");
        }
    }

    proptest! {
        #[test]
        fn decompressing_any_input_neither_panics_nor_exceeds_the_output(bytes in prop::collection::vec(any::<u8>(), 0..200), cut in 0_usize..200, flip in any::<usize>()) {
            for method in Method::ALL {
                let mut decompressor = Decompressor::default();
                let mut out = vec![0; 4096];
                let _ = decompressor.decompress(method, &bytes, &mut out);
                let mut small = packed(method, &text()).unwrap();
                small.truncate(small.len().saturating_sub(cut));
                if !small.is_empty() {
                    let at = flip % small.len();
                    small[at] ^= 1 << (flip % 8);
                }
                let _ = decompressor.decompress(method, &small, &mut out);
                prop_assert_eq!(out.len(), 4096);
            }
        }
    }
}
