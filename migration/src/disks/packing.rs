//! Compresses the data of disks on the threads that read it.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use drover_proto::ApiError;

use super::piece::Piece;
use crate::encode::packer::Packer;
use crate::encode::selector::CompressionMode;

/// Minimum length of a compressed extent, in bytes. The guest may wait for a short write, which gains little.
const EXTENT_BYTES_MIN: usize = 16 << 10;
/// Maximum number of pieces that are compressed at a time. Each takes up to 4 MiB.
const PACKERS_MAX: u32 = 4;

/// The compressors of one disk connection.
pub(super) struct Packers {
    mode: CompressionMode,
    free: Mutex<Vec<Packer>>,
}

impl Packers {
    /// Half of the `processors` are left to the guests.
    pub fn new(mode: CompressionMode, processors: u32) -> Self {
        let count = (processors / 2).clamp(1, PACKERS_MAX);
        Self {
            mode,
            free: Mutex::new((0..count).map(|_| Packer::default()).collect()),
        }
    }

    fn free(&self) -> MutexGuard<'_, Vec<Packer>> {
        self.free.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Compresses the extents of `piece` within `budget`. It stays as it is if all compressors are busy.
    pub fn pack(&self, piece: &mut Piece, budget: Duration) -> Result<(), ApiError> {
        let Some(mut packer) = self.free().pop() else {
            return Ok(());
        };
        let (mut from, mut filled) = (0, 0);
        for extent in piece.extents.iter_mut().filter(|extent| !extent.zero) {
            let data = from..from + usize::try_from(extent.len).expect("it lies in the buffer");
            from = data.end;
            let share = budget.mul_f64(data.len() as f64 / piece.filled as f64);
            let packed = match data.len() {
                EXTENT_BYTES_MIN.. => packer.pack_within(self.mode, &piece.buffer[data.clone()], share)?,
                _ => None,
            };
            match packed {
                Some((method, packed)) => {
                    (extent.method, extent.packed_len) = (method as u32, packed.len() as u64);
                    piece.buffer[filled..][..packed.len()].copy_from_slice(&packed);
                    filled += packed.len();
                }
                None => {
                    if data.start != filled {
                        piece.buffer.copy_within(data.clone(), filled);
                    }
                    filled += data.len();
                }
            }
        }
        piece.filled = filled;
        self.free().push(packer);
        Ok(())
    }
}
