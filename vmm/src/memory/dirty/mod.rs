//! The dirty pages: KVM's dirty log, together with the VMM's own writes.
//!
//! Behind a trait, so that KVM's dirty ring can be added beside the bitmap. With manual protection a round takes two
//! steps, reading the log and protecting exactly those pages again, and the second does not block the guest for long
//! (Linux, Documentation/virt/kvm/api.rst, 4.117 KVM_CLEAR_DIRTY_LOG and 7.18). Without it the first step does both.
//!
//! A page is protected again *before* it is read for sending, so a write during the read is found in the next round.
//!
//! With manual protection the log starts lazily: KVM reports every page as dirty and leaves its mapping alone
//! (`KVM_DIRTY_LOG_INITIALLY_SET`) until the page is *armed*, that is, protected for the first time. Pages are armed in
//! ascending order, and the bits of the others are ignored. So a large guest keeps its huge mappings, and writes without
//! faults, wherever the first round has not arrived yet.
//!
//! The logs of untouched slots are not read; `memory/written.rs` explains why that loses no write. Nor are such slots
//! armed, which would take seconds for a TiB. If one is touched later, its allocated huge pages stand in for its log, because
//! it was a hole when its turn came. A fetch arms it before it looks for those.
//!
//! KVM's dirty rings are not used: on hosts with kvm_pvm (Linux 6.18) a ring overflows, and pages are missing. Whoever adds them must also repeat
//! `KVM_RESET_DIRTY_RINGS` until all entries are reset, since a signal can end it early.

use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};
use std::thread;

use drover_migration::codec::Run;
use drover_migration::source::processors;
use drover_migration::vm::{HUGE_PAGE_PAGES, PageSet};
use drover_proto::{ApiError, Code};
use kvm_ioctls::VmFd;
use tracing::warn;

use super::backing::PAGE;
use crate::memory::Memory;
use crate::memory::slots::set_slots;
use crate::sys::caps::Caps;

mod kvm_log;
pub(crate) mod shared_tracker;

/// Tracks the pages that were written.
pub trait DirtyTracker: Send {
    /// The name shown in receipts.
    fn name(&self) -> &'static str;
    /// Whether tracking is on.
    fn is_on(&self) -> bool;
    /// Starts tracking: from the return on every write is found.
    fn start(&mut self, vm: &VmFd, memory: &Memory) -> Result<(), ApiError>;
    /// Starts tracking, but writes to a page may be found only after [`DirtyTracker::arm`].
    fn start_lazily(&mut self, vm: &VmFd, memory: &Memory) -> Result<(), ApiError> {
        self.start(vm, memory)
    }
    /// From the return on, every write to a page below `end` is found.
    fn arm(&mut self, vm: &VmFd, memory: &Memory, end: u64) {
        let _ = (vm, memory, end);
    }
    /// Ends tracking, if it was on.
    fn stop(&mut self, vm: &VmFd, memory: &Memory) -> Result<(), ApiError>;
    /// Adds to `into` the pages written since the last call, and protects them again.
    fn fetch(&mut self, vm: &VmFd, memory: &Memory, into: &mut PageSet) -> Result<(), ApiError>;
    /// The last fetch, for a VM whose vCPUs are paused for a hand-over: no page has to be protected again.
    fn fetch_final(&mut self, vm: &VmFd, memory: &Memory, into: &mut PageSet) -> Result<(), ApiError> {
        self.fetch(vm, memory, into)
    }
    /// Adds to `into` pages written since the last `fetch`. A tracker may also remove them from the log, as the
    /// default does: the caller remembers them.
    fn peek(&mut self, vm: &VmFd, memory: &Memory, into: &mut PageSet) -> Result<(), ApiError> {
        self.fetch(vm, memory, into)
    }
}

/// Pages that are protected in one call, a multiple of 64: 256 MiB. KVM holds its lock on the guest's page tables for the
/// duration of a call, and a vCPU that takes a fault in the meantime waits for it.
const STEP_PAGES: u64 = 1 << 16;
const STEP_WORDS: usize = STEP_PAGES as usize / 64;
/// Most threads that read bitmaps during the blackout. Each holds up to 1 MiB.
const THREADS_MAX: usize = 4;
/// Pages for each of these threads, 16 GiB: reading the bitmaps of fewer takes no longer than starting a thread.
const PAGES_PER_THREAD: u64 = 1 << 22;

/// The dirty bitmap of every memory slot.
#[derive(Debug)]
pub struct Bitmap {
    manual_protect: bool,
    on: bool,
    /// Most threads of the final fetch.
    threads: usize,
    /// Pages below this one are armed.
    armed: u64,
    /// The slots below `armed` that were left out, because they were untouched.
    unarmed: BTreeSet<u32>,
    /// The log of one slot. It is kept while tracking is on, because faulting in a new one takes longer than reading it.
    words: Vec<u64>,
}

/// A memory slot, and the numbers of its pages.
#[derive(Clone, Copy)]
struct Slot {
    number: u32,
    first: u64,
    pages: u64,
}

fn slots(memory: &Memory) -> impl Iterator<Item = Slot> {
    (0..).zip(memory.pieces()).scan(0, |next, (number, piece)| {
        let (first, pages) = (*next, piece.len / PAGE);
        *next += pages;
        Some(Slot { number, first, pages })
    })
}

/// The slots that may have dirty pages.
fn touched_slots(memory: &Memory) -> Vec<Slot> {
    let slots = memory.touched_pieces().map(|(piece, pages)| Slot {
        number: u32::try_from(piece).expect("every piece has a slot"),
        first: pages.first,
        pages: pages.count,
    });
    slots.collect()
}

fn log_fault(what: &str, error: impl std::fmt::Display) -> ApiError {
    ApiError::new(Code::GuestKvmFailure, format!("dirty log: {what}: {error}"))
}

/// Protects one step of `slot` from its page `first` on, and returns the number of pages. If KVM refuses, they stay dirty in
/// the log, so no write is lost.
fn arm_step(vm: &VmFd, slot: Slot, first: u64) -> u64 {
    let pages = (slot.pages - first).min(STEP_PAGES);
    if let Err(error) = kvm_log::clear(vm, slot.number, first, pages, &[u64::MAX; STEP_WORDS]) {
        warn!(%error, page = slot.first + first, "pages cannot be protected; they are sent again");
    }
    pages
}

/// Fills `words` with a bitmap of the huge pages of `slot` that are not a hole.
fn mark_allocated(memory: &Memory, slot: Slot, words: &mut Vec<u64>) {
    let index = |page: u64| usize::try_from(page.div_ceil(64)).expect("a slot's bitmap fits into memory");
    words.clear();
    words.resize(index(slot.pages), 0);
    let mut page = 0;
    loop {
        page += memory.hole_length(slot.first + page, slot.pages - page);
        if page >= slot.pages {
            return;
        }
        let first = page - page % HUGE_PAGE_PAGES;
        page = (first + HUGE_PAGE_PAGES).min(slot.pages);
        words[index(first)..index(page)].fill(u64::MAX);
    }
}

impl Bitmap {
    /// A tracker that uses what `caps` offers; manual protection must have been enabled on the VM.
    pub fn new(caps: &Caps) -> Self {
        Self {
            manual_protect: caps.manual_dirty_protect,
            on: false,
            threads: THREADS_MAX.min(processors() as usize),
            armed: 0,
            unarmed: BTreeSet::new(),
            words: Vec::new(),
        }
    }

    /// Reads the log of `slot` into `self.words`. Returns the number of its armed pages, whose bits are valid.
    fn read(&mut self, vm: &VmFd, memory: &Memory, slot: Slot) -> Result<u64, ApiError> {
        let armed = self.armed.saturating_sub(slot.first).min(slot.pages);
        if self.unarmed.contains(&slot.number) {
            mark_allocated(memory, slot, &mut self.words);
        } else if armed > 0 {
            let read = kvm_log::read(vm, slot.number, slot.pages, &mut self.words);
            read.map_err(|error| log_fault("read", error))?;
        }
        Ok(armed)
    }

    /// Protects those of the first `pages` pages of `slot` again that are set in `self.words`.
    fn protect(&self, vm: &VmFd, slot: Slot, pages: u64) -> Result<(), ApiError> {
        let steps = (0..pages)
            .step_by(STEP_WORDS * 64)
            .zip(self.words.chunks(STEP_WORDS));
        steps
            .filter(|(_, words)| words.iter().fold(0, |all, word| all | word) != 0)
            .try_for_each(|(first, words)| {
                kvm_log::clear(vm, slot.number, first, (pages - first).min(STEP_PAGES), words)
            })
            .map_err(|error| log_fault("protect", error))
    }

    /// Reads KVM's log of `slots` without protecting pages again, and passes each slot's valid part to `merge`.
    fn read_all(
        &mut self,
        vm: &VmFd,
        memory: &Memory,
        slots: &[Slot],
        mut merge: impl FnMut(u64, &[u64], u64),
    ) -> Result<(), ApiError> {
        slots.iter().try_for_each(|&slot| {
            let armed = self.read(vm, memory, slot)?;
            merge(slot.first, &self.words, armed);
            Ok(())
        })
    }
}

impl DirtyTracker for Bitmap {
    fn name(&self) -> &'static str {
        "bitmap"
    }

    fn is_on(&self) -> bool {
        self.on
    }

    fn start(&mut self, vm: &VmFd, memory: &Memory) -> Result<(), ApiError> {
        self.start_lazily(vm, memory)?;
        self.arm(vm, memory, memory.pages());
        Ok(())
    }

    fn start_lazily(&mut self, vm: &VmFd, memory: &Memory) -> Result<(), ApiError> {
        memory.forget_written();
        set_slots(vm, memory, true)?;
        self.on = true;
        self.unarmed.clear();
        self.armed = if self.manual_protect { 0 } else { memory.pages() };
        Ok(())
    }

    /// Arms whole steps.
    fn arm(&mut self, vm: &VmFd, memory: &Memory, end: u64) {
        for slot in slots(memory) {
            while self.on && self.armed < end.min(slot.first + slot.pages) {
                let whole = Run {
                    first: slot.first,
                    count: slot.pages,
                };
                if self.armed == slot.first && !memory.is_touched(slot.number as usize, whole) {
                    self.unarmed.insert(slot.number);
                    self.armed += slot.pages;
                } else {
                    self.armed += arm_step(vm, slot, self.armed - slot.first);
                }
            }
        }
    }

    fn stop(&mut self, vm: &VmFd, memory: &Memory) -> Result<(), ApiError> {
        if self.on {
            set_slots(vm, memory, false)?;
            self.on = false;
            self.words = Vec::new();
        }
        Ok(())
    }

    fn fetch(&mut self, vm: &VmFd, memory: &Memory, into: &mut PageSet) -> Result<(), ApiError> {
        for slot in touched_slots(memory) {
            if self.unarmed.contains(&slot.number) {
                for first in (0..slot.pages).step_by(STEP_WORDS * 64) {
                    arm_step(vm, slot, first);
                }
            }
            let armed = self.read(vm, memory, slot)?;
            if !self.unarmed.remove(&slot.number) && self.manual_protect {
                self.protect(vm, slot, armed)?;
            }
            into.merge_at(slot.first, &self.words, armed);
        }
        memory.fetch_written(into);
        Ok(())
    }

    /// Omits the second step of manual protection. The marks of the VMM's own writes take an atomic operation for each
    /// word, so those of a large guest are read by several threads, on the processors that its vCPUs have just left.
    fn fetch_final(&mut self, vm: &VmFd, memory: &Memory, into: &mut PageSet) -> Result<(), ApiError> {
        let touched = touched_slots(memory);
        let touched_pages: u64 = touched.iter().map(|slot| slot.pages).sum();
        let useful = usize::try_from(touched_pages / PAGES_PER_THREAD).unwrap_or(usize::MAX);
        let helpers = useful.min(self.threads).saturating_sub(1);
        let into = Mutex::new(into);
        let merge = |first, words: &[u64], pages| {
            let mut into = into.lock().unwrap_or_else(PoisonError::into_inner);
            into.merge_at(first, words, pages);
        };
        let unread = Mutex::new(touched.iter());
        let read_marks = || {
            let next = || unread.lock().unwrap_or_else(PoisonError::into_inner).next();
            while let Some(slot) = next() {
                merge(slot.first, &memory.take_written(slot.number as usize), slot.pages);
            }
        };
        thread::scope(|scope| {
            for _ in 0..helpers {
                // Without a helper this thread reads its share too.
                let _ = thread::Builder::new()
                    .name("dirty-log".to_owned())
                    .spawn_scoped(scope, read_marks);
            }
            let read = self.read_all(vm, memory, &touched, merge);
            read_marks();
            read
        })
    }

    /// With manual protection the log is only read: the pages stay in it, and the guest can write to them without a
    /// fault.
    fn peek(&mut self, vm: &VmFd, memory: &Memory, into: &mut PageSet) -> Result<(), ApiError> {
        self.read_all(vm, memory, &touched_slots(memory), |first, words, pages| {
            into.merge_at(first, words, pages)
        })
    }
}
