//! The other processors: processor 0 prepares their task states and wakes them.
//!
//! Layouts and the order of the steps: Intel SDM volume 3, chapters 7 (task state, I/O permission bitmap) and 11 (start-up of application
//! processors).
#![allow(
    unsafe_code,
    reason = "boot.s has the tables and the code that a processor starts with"
)]

use core::sync::atomic::{AtomicU32, AtomicU64, Ordering, fence};

use drover_probe::CPUS_MAX;

use super::console::say;
use super::machine::{self, CpuArea, lapic};
use super::time::Clock;

const CPUS: usize = CPUS_MAX as usize;
const TSS_BYTES: usize = 512;
const TSS_LIMIT: u64 = 104 + 256;
const FIRST_TSS_ENTRY: usize = 6;
const TRAMPOLINE: usize = 0x8000;

unsafe extern "C" {
    static gdt: [AtomicU64; FIRST_TSS_ENTRY + 2 * CPUS];
    static tss: [[AtomicU32; TSS_BYTES / 4]; CPUS];
    static next_cpu: AtomicU32;
    static cpu_limit: AtomicU32;
    static trampoline_start: u8;
    static trampoline_end: u8;
}

/// Wakes the other processors and returns how many work, this one included. With a number given, waits until so many do or two seconds
/// have passed; without, until none has come for half a second.
pub fn wake_others(wanted: Option<u32>, clock: &Clock) -> usize {
    let limit = wanted.unwrap_or(CPUS_MAX);
    if limit == 1 {
        return 1;
    }
    for processor in 1..CPUS {
        prepare(processor);
    }
    // SAFETY: boot.s's counters, atomic.
    let (next, most) = unsafe { (&next_cpu, &cpu_limit) };
    most.store(limit, Ordering::SeqCst);
    broadcast_start(clock);
    let patience_ms = if wanted.is_some() { 2000 } else { 500 };
    let mut seen = 1;
    let mut waited_ms = 0;
    while seen < limit && waited_ms < patience_ms {
        clock.wait_ms(1);
        waited_ms += 1;
        let now = next.load(Ordering::SeqCst);
        if now != seen && wanted.is_none() {
            waited_ms = 0;
        }
        seen = now;
    }
    // A processor that comes later finds the door closed, here in boot.s or by its number in the plan.
    let working = seen.min(limit);
    most.store(working, Ordering::SeqCst);
    working as usize
}

/// Sends INIT and SIPI to all other processors.
fn broadcast_start(clock: &Clock) {
    const ALL_BUT_SELF: u32 = 0xc_0000;
    const INIT: u32 = 0x4500;
    const START: u32 = 0x4600 | (TRAMPOLINE >> 12) as u32;
    copy_trampoline();
    machine::lapic_write(lapic::COMMAND, ALL_BUT_SELF | INIT);
    clock.wait_ms(10);
    machine::lapic_write(lapic::COMMAND, ALL_BUT_SELF | START);
    clock.wait_ms(1);
    machine::lapic_write(lapic::COMMAND, ALL_BUT_SELF | START);
}

/// Executes `line`; returns whether it is a command for added vCPUs. Only for a guest that works on one processor: the
/// others count themselves in boot.s, and halt.
pub fn answer(line: &str, clock: &Clock) -> bool {
    const PRESENT: u16 = 0x650;
    const ACCEPTED: u16 = 0x651;
    const GPE_STATUS: u16 = 0x620;
    const VCPUS_EVENT: u8 = 1 << 3;
    const PATIENCE_MS: u64 = 20_000;
    /// Time for processors to start that should not.
    const AFTERWARDS_MS: u64 = 100;
    // SAFETY: boot.s's counter, atomic.
    let next = unsafe { &next_cpu };
    let before = next.load(Ordering::SeqCst);
    let started = || next.load(Ordering::SeqCst) - before;
    if line == "accept" {
        let notified = machine::port_read(GPE_STATUS) & VCPUS_EVENT != 0;
        machine::port_write(ACCEPTED, machine::port_read(PRESENT));
        clock.wait_ms(AFTERWARDS_MS);
        let accepted = machine::port_read(ACCEPTED);
        say!(
            "probe accepted={accepted} notified={notified} started={}",
            started()
        );
    } else if let Some(Ok(expected)) = line.strip_prefix("wake ").map(str::parse::<u32>) {
        broadcast_start(clock);
        for _ in (0..PATIENCE_MS).take_while(|_| started() < expected) {
            clock.wait_ms(1);
        }
        clock.wait_ms(AFTERWARDS_MS);
        say!("probe woke={}", started());
    } else {
        return false;
    }
    true
}

/// Fills a processor's task state and its descriptor.
fn prepare(processor: usize) {
    // SAFETY: boot.s's tables, atomic.
    let (state, descriptors) = unsafe { (&tss[processor], &gdt) };
    let stack_top = (machine::area(processor) as *const CpuArea).addr() as u64 + size_of::<CpuArea>() as u64;
    state[1].store((stack_top & 0xffff_ffff) as u32, Ordering::Relaxed);
    state[2].store((stack_top >> 32) as u32, Ordering::Relaxed);
    state[25].store(104 << 16, Ordering::Relaxed); // the bitmap's offset
    state[90].store(0xff, Ordering::Relaxed); // the byte after the bitmap
    let base = state.as_ptr().addr() as u64;
    let entry = FIRST_TSS_ENTRY + 2 * processor;
    let low = TSS_LIMIT | (base & 0xff_ffff) << 16 | 0x89 << 40 | (base >> 24 & 0xff) << 56;
    descriptors[entry].store(low, Ordering::Relaxed);
    descriptors[entry + 1].store(base >> 32, Ordering::Relaxed);
}

fn copy_trampoline() {
    let start = &raw const trampoline_start;
    let length = (&raw const trampoline_end).addr() - start.addr();
    let target = core::ptr::with_exposed_provenance_mut::<u8>(TRAMPOLINE);
    // SAFETY: the symbols bound code inside the image; the target is conventional memory below 640 KiB, of which nothing is used any
    // more once the boot information has been read, and which is never owned.
    unsafe { core::ptr::copy_nonoverlapping(start, target, length) };
    fence(Ordering::SeqCst);
}
