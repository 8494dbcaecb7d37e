//! Compresses the pieces of a transfer between two hosts while the link is its limit, as a migration does with pages.

use std::time::{Duration, Instant};

use drover_migration::encode::budget::TurnGauge;
use drover_migration::encode::compress::{Decompressor, Method};
use drover_migration::encode::packer::Packer;
use drover_migration::encode::selector::CompressionMode;
use drover_proto::v1::TransferPiece;
use drover_proto::{ApiError, Code};

use super::parts::PIECE_BYTES_MAX;

/// Compresses the pieces of one file, each while the link sends the one before.
#[derive(Default)]
pub(super) struct PiecePacker {
    packer: Packer,
    gauge: TurnGauge,
    /// How long the last piece was compressed, and when that ended.
    prepared: Option<(Duration, Instant)>,
}

impl PiecePacker {
    /// Compresses the next piece, if there is time for that.
    pub(super) fn pack(&mut self, piece: &mut TransferPiece) -> Result<(), ApiError> {
        let (began, budget) = (Instant::now(), self.gauge.budget());
        if let Some((method, packed)) = self
            .packer
            .pack_within(CompressionMode::Auto, &piece.data, budget)?
        {
            (piece.method, piece.unpacked_bytes) = (method as u32, piece.data.len() as u64);
            piece.data = packed;
        }
        // The link needs no time for a piece without data.
        self.prepared = (!piece.data.is_empty()).then(|| (began.elapsed(), Instant::now()));
        Ok(())
    }

    /// Records that the link has asked for the last piece at the time `asked`.
    pub(super) fn taken(&mut self, asked: Instant) {
        if let Some((compressing, ready)) = self.prepared.take() {
            self.gauge
                .record(compressing, asked.saturating_duration_since(ready));
        }
    }
}

/// Decompresses a piece whose `method` is not 0.
pub(crate) fn unpack(piece: TransferPiece) -> Result<TransferPiece, ApiError> {
    let length = usize::try_from(piece.unpacked_bytes).unwrap_or(usize::MAX);
    let Some(method) = Method::from_wire(piece.method).filter(|_| length <= PIECE_BYTES_MAX) else {
        let message = format!(
            "a piece has {length} bytes that are compressed by method {}, expected at most {PIECE_BYTES_MAX} and a known method",
            piece.method
        );
        return Err(ApiError::new(Code::BadFrame, message));
    };
    let mut data = vec![0; length];
    Decompressor::default().decompress(method, &piece.data, &mut data)?;
    Ok(TransferPiece {
        data,
        method: 0,
        unpacked_bytes: 0,
        ..piece
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn text() -> TransferPiece {
        TransferPiece {
            offset: 4096,
            data: (0..PIECE_BYTES_MAX).map(|at| (at / 7 % 41) as u8).collect(),
            ..TransferPiece::default()
        }
    }

    /// The second piece of a file whose first one has waited for the link.
    fn piece_after(waited: Duration) -> TransferPiece {
        let (mut packer, mut piece) = (PiecePacker::default(), text());
        packer.prepared = Some((Duration::ZERO, Instant::now()));
        packer.taken(packer.prepared.unwrap().1 + waited);
        packer.pack(&mut piece).unwrap();
        piece
    }

    #[test]
    fn piece_is_compressed_only_if_the_link_has_kept_the_last_one_waiting() {
        assert_eq!(piece_after(Duration::ZERO), text());
        let packed = piece_after(Duration::from_millis(50));
        assert!(packed.data.len() < PIECE_BYTES_MAX / 10);
        assert_eq!(unpack(packed), Ok(text()));
    }

    proptest! {
        #[test]
        fn any_piece_is_refused_or_has_its_announced_length(
            method in 1_u32..4,
            unpacked_bytes in prop_oneof![0_u64..64, any::<u64>()],
            data in prop::collection::vec(any::<u8>(), 0..40),
        ) {
            let piece = TransferPiece { data, method, unpacked_bytes, ..TransferPiece::default() };
            if let Ok(piece) = unpack(piece) {
                prop_assert_eq!(piece.data.len() as u64, unpacked_bytes);
            }
        }
    }
}
