//! A virtio disk and the journal on it, driven from ring 3 by one queue.
//!
//! Source: Virtual I/O Device 1.2, 5.2. Each request is three descriptors of its own: header, data,
//! answer. Answers are seen by polling, a step at a time between the worker's; interrupts are only counted, which shows that they arrive.
//!
//! ```text
//!   idle ─► 8 writes ─► flush: acknowledged ─► one block is read back and compared ─► idle
//! ```
//!
//! A request that is not answered for ten seconds of the timer's ticks, which stand while the guest does, is lost.

use core::sync::atomic::Ordering;

use drover_probe::journal::{BATCH, BLOCKS_MAX, Journal, TORN, blocks_on};
use drover_probe::page::{Content, Page};
use drover_probe::report::{DiskFound, DiskSecond, FIRST_FLUSH};

use super::console::say;
use super::machine;
use super::slots::{self, SlotEvents};
use super::time::Clock;
use super::virtio::{self, NEXT, PAGE, Registers, Ring, WRITE, get, put};

/// Pages that the driver and the device share.
pub const PAGES: u64 = DATA + SLOTS as u64;

/// One request for each block of a batch, and one for flushes and reads.
const SLOTS: usize = BATCH as usize + 1;
const OTHER: usize = BATCH as usize;
const QUEUE_SIZE: u16 = 32;
// Which page holds what: the ring, headers and answers, data by slot.
const HEADERS: u64 = Ring::PAGES;
const DATA: u64 = HEADERS + 1;
/// Bytes of a request's header.
pub const HEADER_BYTES: u64 = 16;
const ANSWERS_OFFSET: u64 = 2048;

/// A request that reads.
pub const IN: u32 = 0;
/// A request that writes.
pub const OUT: u32 = 1;
/// A request that flushes.
pub const FLUSH: u32 = 4;
/// Sectors of a block.
pub const SECTORS_A_BLOCK: u64 = PAGE / 512;
/// What stands in the place of an answer that is not there yet.
pub const NO_ANSWER: u8 = 0xff;

/// Virtio's vendor, and a disk that follows the standard.
const DISK_ID: u32 = 0x1042_1af4;
/// It knows flushes, and what was not flushed need not be on the medium.
const F_FLUSH: u32 = 1 << 9;

/// Between two batches.
const PAUSE_MS: u64 = 5;
/// Ticks, at the default rate, without an answer: see the module's head.
const PATIENCE_TICKS: u64 = 10_000;
/// While it boots the guest waits by the counter.
const BOOT_PATIENCE_S: u64 = 30;
/// Losses that are said one by one.
const LOSSES_SAID_MAX: u64 = 16;

/// Why there is no disk.
const NO_DISK: &str = "no virtio disk on PCI's root bus";

/// Finds the first disk, and accepts flushes and `features`. Returns whether it has event indexes, too.
pub fn negotiate(features: u32) -> Result<(Registers, bool), &'static str> {
    negotiate_in(virtio::find(DISK_ID).ok_or(NO_DISK)?, features)
}

fn negotiate_in(slot: u32, features: u32) -> Result<(Registers, bool), &'static str> {
    let registers = virtio::open(slot, machine::DISK_VECTOR)?;
    let event_index = virtio::offers_event_index(&registers);
    // A driver that does not know flushes has each write on the medium before it is answered.
    if !virtio::agree(
        &registers,
        features | F_FLUSH | virtio::event_index_if(event_index),
    ) {
        return Err("it does not know flushes, or has too few queues");
    }
    Ok((registers, event_index))
}

/// The size of a disk.
pub fn sectors(registers: &Registers) -> u64 {
    u64::from(get::<u32>(registers.device)) | u64::from(get::<u32>(registers.device + 4)) << 32
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Doing {
    Nothing,
    Writing,
    Flushing,
    Reading { block: u64 },
}

/// The place of the one disk: always the same, or one that may come and go.
pub struct Bay {
    memory: u64,
    clock_khz: u64,
    disk: Option<Disk>,
}

impl Bay {
    /// Opens the disk that is there; without hot-plug there must be one. `memory`: [`PAGES`] pages.
    pub fn open(memory: u64, hot_plug: bool, clock: &Clock) -> Result<Bay, &'static str> {
        let clock_khz = clock.tsc_khz;
        let disk = match virtio::find(DISK_ID) {
            Some(slot) => Some(Disk::open(memory, clock_khz, slot)?),
            None if hot_plug => None,
            None => return Err(NO_DISK),
        };
        Ok(Bay {
            memory,
            clock_khz,
            disk,
        })
    }

    /// Does what is due of the journal, and says how it stands, where there is a disk.
    pub fn step(&mut self) -> Option<DiskSecond> {
        self.disk.as_mut().map(Disk::step)
    }

    /// Gives the disk up that is to be, and takes the next.
    // Pages on the stack are large: the ways down are kept apart.
    #[inline(never)]
    pub fn change(&mut self, slots: &SlotEvents) {
        let leaves = |disk: &mut Disk| {
            // Nothing more is begun: else it could be busy at each poll.
            disk.leaving = slots.asks(disk.registers.slot);
            disk.leaving && disk.rests()
        };
        if let Some(disk) = self.disk.take_if(leaves) {
            disk.give_up();
        }
        if self.disk.is_none()
            && let Some(slot) = slots.acquire(DISK_ID)
        {
            match Disk::open(self.memory, self.clock_khz, slot) {
                Ok(disk) => self.disk = Some(disk),
                Err(why) => say!("probe no disk: {why}"),
            }
        }
    }
}

/// The disk with its journal.
struct Disk {
    memory: u64,
    registers: Registers,
    clock_khz: u64,
    journal: Journal,
    doing: Doing,
    next_batch: u64,
    ring: Ring,
    /// How many of the offered chains the device was notified of.
    notified: u16,
    asked_at_tick: u64,
    given_up: bool,
    /// It is to be given up as soon as nothing is under way.
    leaving: bool,
    has_flushed: bool,
    next_read: u64,
    lost: u64,
}

impl Disk {
    /// Sets the disk in `slot` up, and reads the journal on it. `memory`: [`PAGES`] pages.
    #[inline(never)]
    fn open(memory: u64, clock_khz: u64, slot: u32) -> Result<Disk, &'static str> {
        let (registers, event_index) = negotiate_in(slot, 0)?;
        virtio::clear(memory, PAGES);
        let ring = Ring::new(0, memory, QUEUE_SIZE, event_index).interrupting(1);
        virtio::set_up(&registers, &ring.queue())?;
        virtio::start(&registers);
        let mut disk = Disk {
            memory,
            registers,
            clock_khz,
            journal: Journal::recover(&[0; BLOCKS_MAX as usize]).0,
            doing: Doing::Nothing,
            next_batch: 0,
            ring,
            notified: 0,
            asked_at_tick: 0,
            given_up: false,
            leaving: false,
            has_flushed: false,
            next_read: 0,
            lost: 0,
        };
        disk.recover()?;
        Ok(disk)
    }

    fn page(&self, index: u64) -> u64 {
        self.memory + PAGE * index
    }

    fn answer(&self, slot: usize) -> u64 {
        self.page(HEADERS) + ANSWERS_OFFSET + slot as u64
    }

    /// Offers a request in its slot; the device is notified later.
    fn offer(&mut self, slot: usize, kind: u32, block: u64) {
        let header = self.page(HEADERS) + HEADER_BYTES * slot as u64;
        put(header, u64::from(kind));
        put(header + 8, SECTORS_A_BLOCK * block);
        put(self.answer(slot), NO_ANSWER);
        let first = 3 * slot as u16;
        let data_flags = if kind == IN { NEXT | WRITE } else { NEXT };
        let answer_at = if kind == FLUSH { first + 1 } else { first + 2 };
        self.describe(first, header, HEADER_BYTES as u32, NEXT, first + 1);
        if kind != FLUSH {
            let data = self.page(DATA + slot as u64);
            self.describe(first + 1, data, PAGE as u32, data_flags, answer_at);
        }
        self.describe(answer_at, self.answer(slot), 1, WRITE, 0);
        self.ring.offer(first);
    }

    fn describe(&self, index: u16, at: u64, len: u32, flags: u16, next: u16) {
        virtio::describe(self.ring.descriptors(), index, at, len, flags, next);
    }

    fn notify(&mut self) {
        self.ring.notify_since(&self.registers, self.notified);
        self.notified = self.ring.offered;
        self.asked_at_tick = machine::area(0).ticks.load(Ordering::Relaxed);
    }

    /// Whether everything that was offered has been given back.
    fn all_answered(&mut self) -> bool {
        while self.ring.pop_used().is_some() {}
        self.ring.in_progress() == 0
    }

    fn succeeded(&self, slot: usize) -> bool {
        get::<u8>(self.answer(slot)) == 0
    }

    fn data(&self, slot: usize) -> Page {
        let mut page = Page::zero();
        for (at, word) in (0..).zip(&mut page.0) {
            *word = get(self.page(DATA + slot as u64) + 8 * at);
        }
        page
    }

    fn set_data(&self, slot: usize, page: &Page) {
        for (at, &word) in (0..).zip(&page.0) {
            put(self.page(DATA + slot as u64) + 8 * at, word);
        }
    }

    #[inline(never)]
    fn read_now(&mut self, block: u64) -> Result<Page, &'static str> {
        self.offer(OTHER, IN, block);
        self.notify();
        let began = machine::counter();
        while !self.all_answered() {
            if machine::counter().wrapping_sub(began) > BOOT_PATIENCE_S * 1000 * self.clock_khz {
                return Err("it does not answer");
            }
            core::hint::spin_loop();
        }
        if !self.succeeded(OTHER) {
            return Err("it cannot be read");
        }
        Ok(self.data(OTHER))
    }

    fn recover(&mut self) -> Result<(), &'static str> {
        let sectors = sectors(&self.registers);
        let blocks = blocks_on(sectors.saturating_mul(512)).ok_or("it is too small for a journal")?;
        let mut found = [0; BLOCKS_MAX as usize];
        let found = &mut found[..blocks as usize];
        for (block, found) in (0..).zip(found.iter_mut()) {
            let page = self.read_now(block)?;
            let sequence = page.sequence();
            *found = match page.verify(block, sequence) {
                Ok(()) => sequence,
                Err(_) => TORN,
            };
        }
        let (journal, lost, first) = Journal::recover(found);
        if let Some((block, due, at)) = first {
            say!("probe DISK LOST block={block} expected_seq={due} found_seq={at} why=boot");
        }
        self.journal = journal;
        self.lost = lost;
        let found = DiskFound {
            sectors,
            blocks,
            sequence: journal.acknowledged(),
            lost,
        };
        say!("{found}");
        Ok(())
    }

    fn lose(&mut self, block: u64, found: u64, why: &str) {
        self.lost += 1;
        if self.lost <= LOSSES_SAID_MAX {
            let due = self.journal.due(block);
            say!("probe DISK LOST block={block} expected_seq={due} found_seq={found} why={why}");
        }
    }

    /// Does what is due, and says how the journal stands.
    fn step(&mut self) -> DiskSecond {
        if !self.given_up && !(self.leaving && self.rests()) {
            self.advance();
        }
        DiskSecond {
            sequence: self.journal.acknowledged(),
            lost: self.lost,
            interrupts: machine::area(0).disk.load(Ordering::Relaxed),
        }
    }

    /// Whether nothing is under way, so that it can be given up.
    fn rests(&self) -> bool {
        self.doing == Doing::Nothing || self.given_up
    }

    /// Ends the device's work, and gives its slot up.
    fn give_up(self) {
        virtio::reset(&self.registers);
        slots::give_up(self.registers.slot);
        let sequence = self.journal.acknowledged();
        say!("probe disk gone seq={sequence} lost={}", self.lost);
    }

    #[inline(never)]
    fn advance(&mut self) {
        if self.doing != Doing::Nothing && !self.all_answered() {
            let ticks = machine::area(0).ticks.load(Ordering::Relaxed);
            if ticks.wrapping_sub(self.asked_at_tick) > PATIENCE_TICKS {
                self.given_up = true;
                self.lose(0, 0, "no-answer");
            }
            return;
        }
        self.doing = match self.doing {
            Doing::Nothing => self.begin_batch(),
            Doing::Writing => {
                if !(0..OTHER).all(|slot| self.succeeded(slot)) {
                    self.lose(0, 0, "write-failed");
                }
                self.offer(OTHER, FLUSH, 0);
                self.notify();
                Doing::Flushing
            }
            Doing::Flushing => {
                if !self.succeeded(OTHER) {
                    self.lose(0, 0, "flush-failed");
                }
                self.journal.acknowledge();
                if !core::mem::replace(&mut self.has_flushed, true) {
                    say!("{FIRST_FLUSH}");
                }
                let block = self.next_read % self.journal.blocks();
                // A step that no number of blocks has as a factor: all are read in turn.
                self.next_read += 37;
                self.offer(OTHER, IN, block);
                self.notify();
                Doing::Reading { block }
            }
            Doing::Reading { block } => {
                let page = self.data(OTHER);
                if !self.succeeded(OTHER) || page.verify(block, self.journal.due(block)).is_err() {
                    self.lose(block, page.sequence(), "read");
                }
                Doing::Nothing
            }
        };
    }

    fn begin_batch(&mut self) -> Doing {
        let now = machine::counter();
        if now < self.next_batch {
            return Doing::Nothing;
        }
        self.next_batch = now + PAUSE_MS * self.clock_khz;
        let mut page = Page::zero();
        for (slot, ahead) in (1..=BATCH).enumerate() {
            let sequence = self.journal.acknowledged() + ahead;
            let block = self.journal.block_of(sequence);
            page.write(block, sequence, Content::Random);
            self.set_data(slot, &page);
            self.offer(slot, OUT, block);
        }
        self.notify();
        Doing::Writing
    }
}
