//! The rate of an emulated host's time-stamp counter (TSC).
//!
//! Linux measures the rate against the PIT while it boots. If a busy machine preempts QEMU then, the result can be wrong many
//! times over. KVM passes it on to guests, whose clocks race ahead and are set back. So the kernel is told the rate.

#![allow(unsafe_code)]

use std::time::{Duration, Instant};

/// A host that counts instructions has one tick for each nanosecond.
const COUNTED_KHZ: u128 = 1_000_000;
/// Readings are exact to about 0.1 µs, which is 2 ppm of this time.
const SAMPLE: Duration = Duration::from_millis(50);
/// Enough that the scheduler does not interrupt all of them.
const READINGS: usize = 32;

/// The kernel parameters that state the rate, and switch off the watchdog that mistakes a preempted QEMU for an unstable TSC.
pub(crate) fn kernel_parameters(counts_instructions: bool) -> String {
    let khz = if counts_instructions {
        COUNTED_KHZ
    } else {
        measure_khz()
    };
    format!("tsc_early_khz={khz} tsc=reliable")
}

/// The rate of this machine's TSC, which QEMU passes through.
fn measure_khz() -> u128 {
    let first = Reading::best();
    std::thread::sleep(SAMPLE);
    let last = Reading::best();
    u128::from(last.ticks.wrapping_sub(first.ticks)) * 1_000_000 / (last.time - first.time).as_nanos()
}

/// The TSC and the monotonic clock at one moment.
struct Reading {
    ticks: u64,
    time: Instant,
    uncertainty: Duration,
}

impl Reading {
    fn take() -> Self {
        let time = Instant::now();
        // SAFETY: every x86-64 processor has the instruction, and it touches no memory.
        let ticks = unsafe { std::arch::x86_64::_rdtsc() };
        Self {
            ticks,
            time,
            uncertainty: time.elapsed(),
        }
    }

    fn best() -> Self {
        (1..READINGS).fold(Self::take(), |best, _| {
            std::cmp::min_by_key(best, Self::take(), |reading| reading.uncertainty)
        })
    }
}
