//! The space guard, which keeps copies and guests from filling their storage.
//!
//! ```text
//!   0           half the reserve       the reserve                      free space
//!   ├─────────────────┼─────────────────────┼───────────────────────────────►
//!      the daemons'   guests that allocate  copies fail
//!      own files      wait below this       below this
//! ```
//!
//! Writers are in different processes and on different hosts, so the only state that they share is the storage's free
//! space. Each writer measures it again after a step, a small part of the space above its limit, so concurrent writers stay
//! within the limit. Only a writer that was idle while others filled the storage can overshoot, by the rest of its step.

use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::{fmt, io};

use rustix::fs::{StatVfs, fstatvfs, statvfs};

use crate::text::Text;
use crate::v1::PoolStatus;
use crate::{ApiError, Code, POOL_RESERVE_BYTES};

const MIB: u64 = 1 << 20;
/// The maximum reserve, used for file systems of 1 TiB and more.
const RESERVE_BYTES_MAX: u64 = 8 << 30;
/// Maximum bytes that a writer writes between two measurements.
const STEP_BYTES_MAX: u64 = 16 * MIB;
/// Number of copies, and of guest disks, that can safely write one step each at the same time.
const COPIES: u64 = 16;
const GUEST_DISKS: u64 = 64;
/// The text after the free space figure. Controllers use it to recognize shortage messages with any error code.
pub(crate) const AFTER_FREE_SPACE: &str = " MiB free, but the copy needs ";

/// A measurement of a storage's free space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Space {
    free_bytes: u64,
    reserve_bytes: u64,
}

impl Space {
    /// Describes a file system's space. The reserve is 1/128 of its size, from 512 MiB to 8 GiB, but at most 1/16.
    pub fn new(size_bytes: u64, free_bytes: u64) -> Self {
        let reserve_bytes = (size_bytes / 128).clamp(POOL_RESERVE_BYTES, RESERVE_BYTES_MAX);
        Self {
            free_bytes,
            reserve_bytes: reserve_bytes.min(size_bytes / 16),
        }
    }

    /// Storage that is not a file system, such as a pool on Ceph. Its reserve is [`POOL_RESERVE_BYTES`].
    pub fn with_fixed_reserve(free_bytes: u64) -> Self {
        Self {
            free_bytes,
            reserve_bytes: POOL_RESERVE_BYTES,
        }
    }

    /// Measures the file system that contains `file`; `None` if it does not report its space. Blocks on storage.
    pub fn of_file(file: &File) -> Option<Self> {
        Self::measured(&fstatvfs(file).ok()?)
    }

    /// Like [`Space::of_file`], for a folder.
    pub fn of_folder(folder: &Path) -> Option<Self> {
        Self::measured(&statvfs(folder).ok()?)
    }

    /// The space that a host has reported for a pool, if any.
    pub fn of_pool(pool: &PoolStatus) -> Option<Self> {
        (pool.size_bytes > 0).then(|| match pool.kind.as_str() {
            "ceph" => Self::with_fixed_reserve(pool.free_bytes),
            _ => Self::new(pool.size_bytes, pool.free_bytes),
        })
    }

    fn measured(stat: &StatVfs) -> Option<Self> {
        let bytes = |blocks: u64| blocks.saturating_mul(stat.f_frsize);
        (bytes(stat.f_blocks) > 0).then(|| Self::new(bytes(stat.f_blocks), bytes(stat.f_bavail)))
    }

    /// The free space, including the reserve.
    pub fn free_bytes(self) -> u64 {
        self.free_bytes
    }

    /// The free space that copies must leave.
    pub fn reserve_bytes(self) -> u64 {
        self.reserve_bytes
    }

    /// The free space above the reserve.
    pub fn spare_bytes(self) -> u64 {
        self.free_bytes.saturating_sub(self.reserve_bytes)
    }

    /// Checks that a whole copy of `needed_bytes` leaves the reserve.
    pub fn check(self, needed_bytes: u64) -> Result<(), Shortage> {
        if self.free_bytes >= needed_bytes.saturating_add(self.reserve_bytes) {
            return Ok(());
        }
        Err(Shortage {
            space: self,
            needed_bytes,
            may_need_more: false,
        })
    }
}

/// The space that `file` takes, which is about the most that a thin copy of it needs; 0 if that is unknown.
pub fn allocated_bytes(file: &File) -> u64 {
    (file.metadata()).map_or(0, |metadata| metadata.blocks().saturating_mul(512))
}

/// Checks the writes of one copy or guest disk against the free space reserve. Thread-safe.
#[derive(Debug, Default)]
pub struct Guard {
    is_guest: bool,
    /// Bytes that may be written before the next measurement.
    credit: AtomicU64,
}

impl Guard {
    /// Creates a guard that keeps the whole reserve free. This is the default.
    pub fn for_copy() -> Self {
        Self::default()
    }

    /// A guard that leaves half of the reserve, so that copies fail before guests wait.
    pub fn for_guest() -> Self {
        Self {
            is_guest: true,
            ..Self::default()
        }
    }

    /// Checks that `bytes` may be written. Calls `measure` when the credit runs out. Unknown free space allows all writes.
    pub fn admit(&self, bytes: u64, measure: impl FnOnce() -> Option<Space>) -> Result<(), Shortage> {
        if self.spend(bytes) {
            return Ok(());
        }
        self.renew(bytes, measure())
    }

    /// The first half of [`Guard::admit`]: whether the last measurement still covers `bytes`.
    pub fn spend(&self, bytes: u64) -> bool {
        let spend = |credit: u64| credit.checked_sub(bytes);
        (self.credit)
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, spend)
            .is_ok()
    }

    /// The second half of [`Guard::admit`]: begins the next step with `bytes`, if `space` has room for it.
    pub fn renew(&self, bytes: u64, space: Option<Space>) -> Result<(), Shortage> {
        let mut space = space.unwrap_or(Space::with_fixed_reserve(u64::MAX));
        let writers = if self.is_guest { GUEST_DISKS } else { COPIES };
        if self.is_guest {
            space.reserve_bytes /= 2;
        }
        // Cap the step so that the unused credit of idle writers totals at most half of the reserve.
        let step_max = (space.reserve_bytes / 2 / writers).min(STEP_BYTES_MAX);
        let checked = space.check(step_max.max(bytes));
        let step = step_max.min(space.free_bytes.saturating_sub(space.reserve_bytes) / writers);
        let credit = checked.map_or(0, |()| step.saturating_sub(bytes));
        self.credit.store(credit, Ordering::Relaxed);
        checked.map_err(|shortage| Shortage {
            may_need_more: true,
            ..shortage
        })
    }
}

/// Error: a copy would use the reserved space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shortage {
    space: Space,
    needed_bytes: u64,
    /// Whether `needed_bytes` covers only the next step instead of the whole copy.
    may_need_more: bool,
}

impl Shortage {
    /// The message, with `storage` as its subject, such as "pool fast".
    pub fn text(&self, storage: &str) -> Text {
        let more = if self.may_need_more {
            "at least another "
        } else {
            ""
        };
        Text::from(format!("{storage} has "))
            .and(Text::capacity(self.space.free_bytes / MIB))
            .and(AFTER_FREE_SPACE)
            .and(more)
            .and(Text::capacity(self.needed_bytes.div_ceil(MIB)))
            .and(" MiB and ")
            .and(Text::capacity(self.space.reserve_bytes.div_ceil(MIB)))
            .and(" MiB must remain; free some space there, or use other storage")
    }

    /// The bytes that a copy lacks, if `message` quotes [`Shortage::text`].
    pub fn missing_bytes(message: &str) -> Option<u64> {
        let (before, after) = message.split_once(AFTER_FREE_SPACE)?;
        let free_mib: u64 = before.rsplit(' ').next()?.parse().ok()?;
        let mut figures = after.split(' ').filter_map(|word| word.parse::<u64>().ok());
        let wanted_mib = figures.next()?.saturating_add(figures.next()?);
        Some(wanted_mib.saturating_sub(free_mib).saturating_mul(MIB))
    }

    /// The error `disk_unusable` with [`Shortage::text`].
    pub fn to_error(&self, storage: &str) -> ApiError {
        ApiError::typed(Code::DiskUnusable, self.text(storage))
    }
}

impl fmt::Display for Shortage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.text("the destination").full())
    }
}

impl std::error::Error for Shortage {}

impl From<Shortage> for io::Error {
    fn from(shortage: Shortage) -> Self {
        Self::new(io::ErrorKind::StorageFull, shortage)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn the_reserve_grows_with_the_file_system() {
        let sizes = [16 * MIB, GIB, 20 * GIB, 256 * GIB, 100 << 40];
        assert_eq!(
            sizes.map(|size| Space::new(size, 0).reserve_bytes),
            [MIB, 64 * MIB, 512 * MIB, 2 * GIB, 8 * GIB]
        );
    }

    #[test]
    fn space_check_accepts_a_copy_that_leaves_exactly_the_reserve() {
        let space = Space::new(20 * GIB, 600 * MIB);
        assert_eq!(space.check(88 * MIB), Ok(()));
        assert_eq!(
            space.check(88 * MIB + 1).unwrap_err().to_error("pool a").message,
            "pool a has 600 MiB free, but the copy needs 89 MiB and 512 MiB must remain; free some space there, or use other storage"
        );
    }

    /// Lets the guards write in turn until all are refused. Returns the number of measurements.
    fn fill(guards: &[Guard], free: &Cell<u64>) -> u64 {
        const WRITE: u64 = 64 << 10;
        let measurements = Cell::new(0);
        let measure = || {
            measurements.set(measurements.get() + 1);
            Some(Space::new(20 * GIB, free.get()))
        };
        loop {
            let before = free.get();
            for guard in guards {
                if guard.admit(WRITE, measure).is_ok() {
                    free.set(free.get() - WRITE);
                }
            }
            if free.get() == before {
                return measurements.get();
            }
        }
    }

    #[test]
    fn space_guard_stops_a_copy_just_above_the_reserve() {
        let free = Cell::new(GIB);
        let measurements = fill(&[Guard::for_copy()], &free);
        assert!(measurements < 100, "{measurements}");
        assert!((526 * MIB..528 * MIB).contains(&free.get()), "{free:?}");
    }

    #[test]
    fn space_guard_stops_copies_at_the_reserve_and_guests_at_half_of_it() {
        let free = Cell::new(GIB + 20 * MIB);
        fill(&[(); 16].map(|()| Guard::for_copy()), &free);
        assert!((512 * MIB..528 * MIB).contains(&free.get()), "{free:?}");
        fill(&[(); 32].map(|()| Guard::for_guest()), &free);
        assert!((256 * MIB..258 * MIB).contains(&free.get()), "{free:?}");
    }

    #[test]
    fn unknown_free_space_allows_all_writes() {
        assert_eq!(Guard::for_copy().admit(1 << 40, || None), Ok(()));
    }
}
