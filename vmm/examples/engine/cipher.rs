//! The cipher alone: AES-128-GCM on full TLS records that stay in the processor's cache.

use std::time::Instant;

use anyhow::{Context, Result};

use crate::clock::CpuTime;
use crate::row::Sample;

const RECORD_BYTES: usize = 16 << 10;

/// A function that encrypts and decrypts a number of records. The two libraries have the same interface, but no common trait.
macro_rules! seal_and_open {
    ($library:ident) => {
        |records| {
            use $library::aead::{AES_128_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
            let key = LessSafeKey::new(UnboundKey::new(&AES_128_GCM, &[1; 16]).ok()?);
            // The records are not secret, and never leave this function.
            let nonce = || Nonce::assume_unique_for_key([2; 12]);
            let (header, mut record) = ([3_u8; 5], vec![4_u8; RECORD_BYTES]);
            for _ in 0..records {
                key.seal_in_place_append_tag(nonce(), Aad::from(header), &mut record)
                    .ok()?;
                key.open_in_place(nonce(), Aad::from(header), &mut record).ok()?;
                record.truncate(RECORD_BYTES);
            }
            Some(())
        }
    };
}

/// Encrypts and decrypts `bytes` with each library, and returns the faster one's time as the source's.
pub fn measure(bytes: u64) -> Result<Sample> {
    let ring = time(seal_and_open!(ring), bytes)?;
    let aws_lc = time(seal_and_open!(aws_lc_rs), bytes)?;
    Ok(if ring.cpu_ms() < aws_lc.cpu_ms() {
        ring
    } else {
        aws_lc
    })
}

fn time(seal_and_open: fn(u64) -> Option<()>, bytes: u64) -> Result<Sample> {
    let began = Instant::now();
    let (result, source) = CpuTime::of(|| seal_and_open(bytes / RECORD_BYTES as u64));
    result.context("the cipher rejected its own record")?;
    Ok(Sample {
        elapsed_ms: began.elapsed().as_secs_f64() * 1e3,
        source,
        ..Sample::default()
    })
}
