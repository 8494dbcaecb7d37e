//! A virtio disk that is written only on command: see [`drover_probe::scatter`].
//!
//! Source: Virtual I/O Device 1.2, 5.2. One request is in progress at a time, and its answer is found by polling.
#![allow(unsafe_code, reason = "a driver shares memory with its device")]

use drover_probe::page::Page;
use drover_probe::rate_limiter::RateLimiter;
use drover_probe::scatter::{DONE, Scatter};

use super::console::say;
use super::disk::{self, HEADER_BYTES, NO_ANSWER, OUT, SECTORS_A_BLOCK};
use super::machine;
use super::virtio::{self, NEXT, PAGE, Registers, Ring, WRITE, get, put};

const QUEUE_SIZE: u16 = 32;
// The ring is followed by a page for the header and the answer, and by one for the data.
const HEADER: u64 = Ring::PAGES;
const DATA: u64 = HEADER + 1;
const _: () = assert!(DATA < disk::PAGES);

/// Most writes of one step.
const BATCH: u64 = 256;
/// Writes that a stopped guest catches up on.
const BURST_MS: u64 = 250;
/// A request without an answer after this time is lost.
const PATIENCE_S: u64 = 30;

/// A command in progress.
struct Work {
    command: Scatter,
    written: u64,
    limiter: RateLimiter,
}

/// The disk.
pub struct ScatterDisk {
    memory: u64,
    registers: Registers,
    ring: Ring,
    blocks: u64,
    ticks_per_s: u64,
    work: Option<Work>,
}

impl ScatterDisk {
    /// Finds the disk and sets it up. `memory`: [`disk::PAGES`] pages.
    pub fn open(memory: u64, ticks_per_s: u64) -> Result<ScatterDisk, &'static str> {
        let (registers, event_index) = disk::negotiate(0)?;
        virtio::clear(memory, DATA);
        let ring = Ring::new(0, memory, QUEUE_SIZE, event_index);
        virtio::start_polled(&registers, [&ring])?;
        let sectors = disk::sectors(&registers);
        Ok(ScatterDisk {
            memory,
            registers,
            ring,
            blocks: sectors / SECTORS_A_BLOCK,
            ticks_per_s,
            work: None,
        })
    }

    /// Begins a command, which replaces the one in progress.
    pub fn begin(&mut self, command: Scatter) {
        self.work = Some(Work {
            command,
            written: 0,
            limiter: RateLimiter::new(command.rate, self.ticks_per_s, BURST_MS, machine::counter()),
        });
    }

    /// Makes the writes that are due. A failed write ends the command.
    pub fn step(&mut self) {
        let Some(mut work) = self.work.take() else {
            return;
        };
        let left = work.command.count - work.written;
        for _ in 0..work.limiter.acquire(machine::counter(), left.min(BATCH)) {
            let block = work.command.block(work.written, self.blocks);
            if let Err(why) = self.write(work.command, block) {
                say!("probe DISK LOST block={block} why={why}");
                return;
            }
            work.written += 1;
        }
        if work.written == work.command.count {
            say!("{DONE}");
        } else {
            self.work = Some(work);
        }
    }

    fn write(&mut self, command: Scatter, block: u64) -> Result<(), &'static str> {
        if self.ring.in_progress() > 0 {
            return Err("no-answer");
        }
        let (header, data) = (self.memory + HEADER * PAGE, self.memory + DATA * PAGE);
        let (answer, table) = (header + HEADER_BYTES, self.ring.descriptors());
        // SAFETY: the page belongs to this driver, is aligned, and is mapped one to one. No request is in progress, so the
        // device does not use it, and `&mut self` makes the reference the only one.
        let page = unsafe { &mut *core::ptr::with_exposed_provenance_mut::<Page>(data as usize) };
        command.fill(block, page);
        put(header, u64::from(OUT));
        put(header + 8, SECTORS_A_BLOCK * block);
        put(answer, NO_ANSWER);
        virtio::describe(table, 0, header, HEADER_BYTES as u32, NEXT, 1);
        virtio::describe(table, 1, data, PAGE as u32, NEXT, 2);
        virtio::describe(table, 2, answer, 1, WRITE, 0);
        let (before, began) = (self.ring.offered, machine::counter());
        self.ring.offer(0);
        self.ring.notify_since(&self.registers, before);
        while self.ring.pop_used().is_none() {
            if machine::counter().saturating_sub(began) > PATIENCE_S * self.ticks_per_s {
                return Err("no-answer");
            }
            core::hint::spin_loop();
        }
        match get::<u8>(answer) {
            0 => Ok(()),
            _ => Err("write-failed"),
        }
    }
}
