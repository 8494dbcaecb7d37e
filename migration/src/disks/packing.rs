//! Compresses the data of disks on the threads that read it.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use drover_proto::ApiError;

use super::piece::Piece;
use crate::codec::Extent;
use crate::encode::packer::Packer;
use crate::encode::selector::CompressionMode;

/// Minimum length of a compressed extent, in bytes. The guest may wait for a short write, which gains little.
const EXTENT_BYTES_MIN: usize = 16 << 10;
/// Maximum number of pieces that are compressed at a time. Each takes up to 4 MiB.
const PACKERS_MAX: u32 = 4;

/// The compressors of one disk connection.
pub(super) struct Packers {
    mode: CompressionMode,
    packers: Vec<Mutex<Packer>>,
    /// Counts the pieces that had to wait, so that they spread over the packers.
    waits: AtomicUsize,
}

impl Packers {
    /// Half of the `processors` are left to the guests.
    pub fn new(mode: CompressionMode, processors: u32) -> Self {
        let count = (processors / 2).clamp(1, PACKERS_MAX);
        Self {
            mode,
            packers: (0..count).map(|_| Mutex::default()).collect(),
            waits: AtomicUsize::new(0),
        }
    }

    /// A free compressor. If all are busy, waits only for a method that the user has chosen.
    fn take(&self) -> Option<MutexGuard<'_, Packer>> {
        let free = self.packers.iter().find_map(|packer| packer.try_lock().ok());
        if free.is_some() || self.mode == CompressionMode::Auto {
            return free;
        }
        let next = &self.packers[self.waits.fetch_add(1, Ordering::Relaxed) % self.packers.len()];
        Some(next.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Compresses the extents of `piece` within `budget`.
    pub fn pack(&self, piece: &mut Piece, budget: Duration) -> Result<(), ApiError> {
        let is_long = |extent: &Extent| !extent.zero && extent.len >= EXTENT_BYTES_MIN as u64;
        let Some(mut packer) = piece.extents.iter().any(is_long).then(|| self.take()).flatten() else {
            return Ok(());
        };
        let (mut from, mut filled) = (0, 0);
        for extent in piece.extents.iter_mut().filter(|extent| !extent.zero) {
            let data = from..from + usize::try_from(extent.len).expect("it lies in the buffer");
            from = data.end;
            let share = budget.mul_f64(data.len() as f64 / piece.filled as f64);
            let packed = match is_long(extent) {
                true => packer.pack_within(self.mode, &piece.buffer[data.clone()], share)?,
                false => None,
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
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::encode::compress::Method;

    #[test]
    fn only_a_chosen_method_waits_for_a_busy_compressor() {
        let automatic = Packers::new(CompressionMode::Auto, 2);
        let busy = automatic.take();
        assert!(busy.is_some() && automatic.take().is_none());

        let chosen = Packers::new(CompressionMode::Always(Method::Lz4), 2);
        let busy = chosen.take();
        std::thread::scope(|scope| {
            let second = scope.spawn(|| chosen.take().is_some());
            while chosen.waits.load(Ordering::Relaxed) == 0 && !second.is_finished() {
                std::thread::yield_now();
            }
            drop(busy);
            assert!(second.join().unwrap());
        });
    }
}
