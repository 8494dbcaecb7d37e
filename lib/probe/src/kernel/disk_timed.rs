//! A virtio disk under a timed load: see [`drover_probe::timed`].
//!
//! Source: Virtual I/O Device 1.2, 5.2. A slot holds one request, in three descriptors. The processor does nothing but poll the
//! queues in turn and refill their slots, because a line on the console would add milliseconds to every request in flight.

use drover_probe::clock::microseconds;
use drover_probe::load::DEPTH_MAX;
use drover_probe::pattern::Random;
use drover_probe::timed::{BEGINS, Latencies, PAUSE_MS, QUEUES_MAX, Timed, Timing};

use super::console::say;
use super::disk::{self, FLUSH, HEADER_BYTES, IN, NO_ANSWER, OUT, SECTORS_A_BLOCK};
use super::machine;
use super::time::Clock;
use super::virtio::{self, NEXT, PAGE, Registers, Ring, WRITE, get, put};

const F_MULTI_QUEUE: u32 = 1 << 12;
const QUEUE_SIZE: u16 = 256;
// The pages of a queue: the ring, the slots, and their data.
const SLOTS: u64 = Ring::PAGES;
const DATA: u64 = SLOTS + 1;
// The bytes of a slot: the header, the answer, and the counter at the request's start.
const ANSWER: u64 = HEADER_BYTES;
const STARTED: u64 = ANSWER + 8;
const SLOT_BYTES: u64 = PAGE / DEPTH_MAX as u64;

/// The time in which the VMM starts its threads and maps the buffers.
const WARM_UP_MS: u64 = 150;
/// The longest wait for the last requests.
const PATIENCE_MS: u64 = 30_000;

/// The memory that `load` needs.
pub fn pages(load: Timed) -> u64 {
    u64::from(load.queues) * queue_pages(load)
}

fn queue_pages(load: Timed) -> u64 {
    DATA + u64::from(load.depth * load.blocks)
}

/// Finds the disk, measures it, and prints the result. `memory`: [`pages`] pages.
#[inline(never)]
pub fn measure(memory: u64, load: Timed, clock: &Clock) -> Result<(), &'static str> {
    let (registers, event_index) = disk::negotiate(if load.queues > 1 { F_MULTI_QUEUE } else { 0 })?;
    let mut random = Random::new(machine::counter());
    for word in 0..pages(load) * PAGE / 8 {
        put(memory + 8 * word, random.number());
    }
    let mut rings: [Ring; QUEUES_MAX as usize] = core::array::from_fn(|index| {
        let memory = memory + index as u64 * queue_pages(load) * PAGE;
        Ring::new(index as u16, memory, QUEUE_SIZE, event_index)
    });
    let rings = &mut rings[..load.queues as usize];
    rings.iter().for_each(|ring| virtio::clear(ring.memory, DATA));
    virtio::start_polled(&registers, &*rings)?;
    let places = disk::sectors(&registers) / SECTORS_A_BLOCK / u64::from(load.blocks);
    if places == 0 {
        return Err("it is smaller than a request");
    }
    let mut driver = Driver {
        load,
        registers,
        places,
        random,
        tsc_khz: clock.tsc_khz,
    };
    driver.run(rings, WARM_UP_MS)?;
    say!("{BEGINS}");
    clock.wait_ms(PAUSE_MS);
    let timing = driver.run(rings, load.ms.into())?;
    say!("{timing}");
    Ok(())
}

struct Driver {
    load: Timed,
    registers: Registers,
    /// The size of the disk, in requests.
    places: u64,
    random: Random,
    tsc_khz: u64,
}

fn header(ring: &Ring, slot: u16) -> u64 {
    ring.memory + SLOTS * PAGE + SLOT_BYTES * u64::from(slot)
}

/// Offers the request in `slot`, whose data is described already.
fn offer(ring: &mut Ring, slot: u16, kind: u32, block: u64) {
    let (header, first, table) = (header(ring, slot), 3 * slot, ring.descriptors());
    put(header, kind);
    put(header + 8, SECTORS_A_BLOCK * block);
    put(header + ANSWER, NO_ANSWER);
    let next = if kind == FLUSH { first + 2 } else { first + 1 };
    virtio::describe(table, first, header, HEADER_BYTES as u32, NEXT, next);
    virtio::describe(table, first + 2, header + ANSWER, 1, WRITE, 0);
    ring.offer(first);
}

impl Driver {
    /// Keeps all slots busy for `ms`, and waits for the last requests.
    #[inline(never)]
    fn run(&mut self, rings: &mut [Ring], ms: u64) -> Result<Timing, &'static str> {
        let (mut latencies, began) = (Latencies::EMPTY, machine::counter());
        let (depth, end) = (self.load.depth as u16, began + ms * self.tsc_khz);
        for ring in &mut *rings {
            let before = ring.offered;
            (0..depth).for_each(|slot| self.begin(ring, slot));
            ring.notify_since(&self.registers, before);
        }
        while rings.iter().any(|ring| ring.in_progress() > 0) {
            for ring in &mut *rings {
                let before = ring.offered;
                for _ in 0..depth {
                    let Some((head, _)) = ring.pop_used() else { break };
                    let now = machine::counter();
                    if let Some(started) = self.complete(ring, head)? {
                        latencies.add(microseconds(1000 * now.saturating_sub(started), self.tsc_khz));
                        if now < end {
                            self.begin(ring, head / 3);
                        }
                    }
                }
                if ring.offered != before {
                    ring.notify_since(&self.registers, before);
                }
            }
            if machine::counter() > end + PATIENCE_MS * self.tsc_khz {
                return Err("it does not answer");
            }
        }
        Ok(latencies.timing(microseconds(machine::counter() - began, self.tsc_khz)))
    }

    fn data(&self, ring: &Ring, slot: u16) -> u64 {
        ring.memory + (DATA + u64::from(slot) * u64::from(self.load.blocks)) * PAGE
    }

    fn begin(&mut self, ring: &mut Ring, slot: u16) {
        let (data, blocks) = (self.data(ring, slot), u64::from(self.load.blocks));
        let block = self.random.below(self.places) * blocks;
        let (kind, flags) = if self.random.below(100) < self.load.writes_percent.into() {
            (0..blocks).for_each(|index| put(data + index * PAGE, block + index));
            (OUT, NEXT)
        } else {
            (IN, NEXT | WRITE)
        };
        let bytes = (blocks * PAGE) as u32;
        virtio::describe(ring.descriptors(), 3 * slot + 1, data, bytes, flags, 3 * slot + 2);
        put(header(ring, slot) + STARTED, machine::counter());
        offer(ring, slot, kind, block);
    }

    /// Checks a returned chain. Returns the counter at the start of its request, unless that continues with a flush.
    fn complete(&self, ring: &mut Ring, head: u16) -> Result<Option<u64>, &'static str> {
        let slot = head / 3;
        if head != 3 * slot || u32::from(slot) >= self.load.depth {
            return Err("it returned an unknown request");
        }
        let (header, data) = (header(ring, slot), self.data(ring, slot));
        if get::<u8>(header + ANSWER) != 0 {
            return Err("a request failed");
        }
        let block = get::<u64>(header + 8) / SECTORS_A_BLOCK;
        let is_numbered = |index: u64| get::<u64>(data + index * PAGE) == block + index;
        match get::<u32>(header) {
            IN if !(0..self.load.blocks.into()).all(is_numbered) => {
                Err("a block does not begin with its number")
            }
            OUT if self.load.flush => {
                offer(ring, slot, FLUSH, 0);
                Ok(None)
            }
            _ => Ok(Some(get(header + STARTED))),
        }
    }
}
