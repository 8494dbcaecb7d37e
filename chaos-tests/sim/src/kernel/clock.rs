//! True time, and the clocks of machines. Lock-free, because every `clock_gettime` of the process ends here.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

/// The wall clock at the start of every run: 2020-01-01. The agent compares it with the real times of its files, so it is
/// before all of them.
const EPOCH_NS: u64 = 1_577_836_800 * 1_000_000_000;
/// How long a kernel has run when its first process starts.
const BOOT_NS: u64 = 20 * 1_000_000_000;
/// Least time that an event takes.
const EVENT_NS: u64 = 2_000;
/// Within an event each read of a clock adds 1 ns, as on real machines no two reads are equal. Less than [`EVENT_NS`] on
/// the slowest clock, so that no clock goes back.
const READS_MAX: u64 = 1_800;

static IS_SIMULATED: AtomicBool = AtomicBool::new(false);
static NOW_NS: AtomicU64 = AtomicU64::new(0);
static START_NS: AtomicU64 = AtomicU64::new(EPOCH_NS);
static READS: AtomicU64 = AtomicU64::new(0);
/// The clocks of the machine that runs.
static BOOTTIME_NS: AtomicU64 = AtomicU64::new(BOOT_NS);
static WALL_NS: AtomicU64 = AtomicU64::new(EPOCH_NS);

/// The clocks of one machine. The default is true time.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Clock {
    pub(super) drift_ppm: i64,
    pub(super) wall_offset_ns: i64,
    booted_ns: u64,
}

impl Clock {
    pub(super) fn boot(&mut self) {
        self.booted_ns = now_ns();
    }

    fn drifted(self, true_ns: u64) -> u64 {
        true_ns.saturating_add_signed(true_ns.cast_signed() / 1_000 * self.drift_ppm / 1_000)
    }

    pub(super) fn boottime_ns(self) -> u64 {
        BOOT_NS + self.drifted(now_ns() - self.booted_ns)
    }

    /// After how much true time `local` has passed on this clock.
    pub(super) fn true_ns(self, local: Duration) -> u64 {
        (nanos(local) / 1_000 + 1).saturating_mul(1_000_000) / (1_000_000 + self.drift_ppm).unsigned_abs()
            * 1_000
            + 1_000
    }

    /// Makes it the clock that the process reads, until the next event.
    pub(super) fn use_now(self) {
        BOOTTIME_NS.store(self.boottime_ns(), Relaxed);
        let wall_ns = START_NS.load(Relaxed) + self.drifted(now_ns());
        WALL_NS.store(wall_ns.saturating_add_signed(self.wall_offset_ns), Relaxed);
    }
}

/// Lets the run begin so long after midnight.
pub fn set_time_of_day(time: Duration) {
    START_NS.store(EPOCH_NS + nanos(time), Relaxed);
}

/// Whether the process reads simulated clocks from now on, or the real ones.
pub fn simulate_clocks(on: bool) {
    IS_SIMULATED.store(on, Relaxed);
    READS.store(0, Relaxed);
}

/// Reads a clock of the machine that runs; `None` if clocks are not simulated.
pub(super) fn read(is_wall_clock: bool) -> Option<u64> {
    if !IS_SIMULATED.load(Relaxed) {
        return None;
    }
    let reads = READS.load(Relaxed);
    READS.store(READS_MAX.min(reads + 1), Relaxed);
    let clock = if is_wall_clock { &WALL_NS } else { &BOOTTIME_NS };
    Some(clock.load(Relaxed) + reads)
}

/// Begins the next event.
pub(super) fn advance_to(at_ns: u64) {
    NOW_NS.store(at_ns.max(now_ns() + EVENT_NS), Relaxed);
    READS.store(0, Relaxed);
}

pub(super) fn now_ns() -> u64 {
    NOW_NS.load(Relaxed)
}

/// True time since the start of the run.
pub fn now() -> Duration {
    Duration::from_nanos(now_ns())
}

pub(super) fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}
