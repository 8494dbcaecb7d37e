//! Ticks: the local APIC's timer, measured once and then started on each processor.

use core::sync::atomic::Ordering;

use super::machine::{self, lapic};
use super::plan::Plan;
use super::time::Clock;

/// The timer's counts a second, undivided, measured against the counter; `None` if it stands still.
pub fn measure_timer(clock: &Clock) -> Option<u64> {
    const ONE_SHOT_MASKED: u32 = 0x1_0000;
    const UNDIVIDED: u32 = 0xb;
    machine::lapic_write(lapic::TIMER_DIVIDE, UNDIVIDED);
    machine::lapic_write(lapic::TIMER, ONE_SHOT_MASKED);
    let start = machine::counter();
    machine::lapic_write(lapic::TIMER_INITIAL, u32::MAX);
    clock.wait_ms(20);
    let counts = u64::from(u32::MAX - machine::lapic_read(lapic::TIMER_CURRENT));
    let ticks = machine::counter().wrapping_sub(start);
    machine::lapic_write(lapic::TIMER_INITIAL, 0);
    (counts > 0).then(|| {
        u64::try_from(u128::from(counts) * u128::from(clock.ticks_per_s()) / u128::from(ticks)).unwrap_or(0)
    })
}

/// Starts the calling processor's ticks.
pub fn start_ticks(plan: &Plan, processor: usize) {
    const PERIODIC: u32 = 0x2_0000;
    const UNDIVIDED: u32 = 0xb;
    const VECTOR: u32 = 0x20;
    let period = (plan.timer_hz / u64::from(plan.params.hz)).clamp(1, u64::from(u32::MAX));
    machine::area(processor)
        .last_tick
        .store(machine::counter(), Ordering::Relaxed);
    machine::lapic_write(lapic::TIMER_DIVIDE, UNDIVIDED);
    machine::lapic_write(lapic::TIMER, PERIODIC | VECTOR);
    machine::lapic_write(lapic::TIMER_INITIAL, period as u32);
}
