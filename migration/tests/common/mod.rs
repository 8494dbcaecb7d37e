//! A fake VM backed by a byte array. Its dirty log is exact: a page is written and marked atomically.

#![allow(dead_code, reason = "each test binary uses its part")]

pub mod cluster;

use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use drover_migration::Control;
use drover_migration::codec::Run;
use drover_migration::convergence::{Costs, Flush};
use drover_migration::post_copy::PostCopyVm;
use drover_migration::source::ConnectionKind;
use drover_migration::target::{Received, StreamAuth};
use drover_migration::vm::{Layout, PAGE_SIZE, PageSet, Region, SourceVm, TargetVm};
use drover_proto::{ApiError, Code};

/// Timeout for waits in tests.
const PATIENCE: Duration = Duration::from_secs(60);

/// The operation of the fake VM that fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flaw {
    StartLog,
    TakeDirty,
    Pause,
    Save,
    Write,
    /// Writes succeed, but flip a bit.
    WriteWrong,
    PrepareCpu,
    Restore,
    Place,
}

pub struct Inner {
    pub memory: Vec<u8>,
    pub dirty: Option<PageSet>,
    pub paused: bool,
    pub pauses: u32,
    pub restored: Option<Vec<u8>>,
    /// Pages that memory holds; the others are holes.
    pub present: Vec<bool>,
    /// Whether an access to a hole blocks until the page is placed.
    pub armed: bool,
    /// Pages that will never arrive because the post-copy failed.
    pub lost: Option<PageSet>,
    pub faulted: Vec<u64>,
    /// A page that restoring the state reads, and waits for.
    pub restore_reads: Option<usize>,
    pub stood: Option<Received>,
    /// Pages that the guest writes in the moment of the pause, however busy the machine is.
    pub writes_at_pause: std::ops::Range<usize>,
    /// Pages in which the guest changes one byte before each fetch of the dirty log. Such a guest has no writer thread.
    pub pokes_at_fetch: std::ops::Range<usize>,
    /// Whether the VM has a disk. Its flush adds a round before the switchover, whatever the measured rates are.
    pub has_disk: bool,
    /// Number of flushes until the disk mirror has caught up.
    pub flushes_behind: u32,
    /// Whether page placement is blocked from Ready until the guest's first page fault.
    pub holds_pages: bool,
    pub flaw: Option<Flaw>,
    pub look: Look,
    /// Whether `known_zero_pages` reports all zero pages instead of only the even-numbered ones.
    pub sparse: bool,
    /// The expected size of the saved state. A source sends as much padding when the round trip is long, as it can be
    /// on a busy machine.
    pub state_bytes: u64,
    /// Pages that were filled in place. `None`: the VM does not allow that.
    pub filled_pages: Option<u64>,
    /// For a VM that can describe its CPU: the estimated time of its state if it does not.
    pub whole_state_time: Option<Duration>,
    /// The descriptions of the CPU that this VM has given or got.
    pub descriptions: Vec<Vec<u8>>,
    /// The first updates of its disks' changed blocks.
    pub changed_blocks: Vec<Vec<u8>>,
}

/// The behaviour of `peek_dirty`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Look {
    Nothing,
    /// Reports all dirty pages and leaves them in the log.
    All,
    /// Reports all dirty pages and removes them from the log.
    AllTaken,
}

/// A shared handle to the fake VM. The guest's writer thread holds a clone.
#[derive(Clone)]
pub struct FakeVm {
    pub inner: Arc<Mutex<Inner>>,
    changed: Arc<Condvar>,
    layout: Layout,
}

/// A layout of three regions with gaps between them, or of one region for fewer than 3 pages.
pub fn layout(pages: u64) -> Layout {
    let page = PAGE_SIZE as u64;
    let parts = if pages >= 3 {
        vec![pages / 3, 1, pages - pages / 3 - 1]
    } else {
        vec![pages]
    };
    let mut gpa = 0;
    parts
        .into_iter()
        .map(|count| {
            let region = Region {
                gpa,
                len: count * page,
            };
            gpa += region.len + 16 * page;
            region
        })
        .collect()
}

impl FakeVm {
    pub fn new(pages: u64) -> Self {
        let bytes = usize::try_from(pages).unwrap() * PAGE_SIZE;
        let inner = Inner {
            memory: vec![0; bytes],
            dirty: None,
            paused: false,
            pauses: 0,
            restored: None,
            present: vec![false; usize::try_from(pages).unwrap()],
            armed: false,
            lost: None,
            faulted: Vec::new(),
            restore_reads: None,
            stood: None,
            writes_at_pause: 0..0,
            pokes_at_fetch: 0..0,
            has_disk: false,
            flushes_behind: 0,
            holds_pages: false,
            flaw: None,
            look: Look::Nothing,
            sparse: false,
            state_bytes: 4096,
            filled_pages: None,
            whole_state_time: None,
            descriptions: Vec::new(),
            changed_blocks: Vec::new(),
        };
        Self {
            inner: Arc::new(Mutex::new(inner)),
            changed: Arc::default(),
            layout: layout(pages),
        }
    }

    /// Number of guest pages.
    pub fn pages(&self) -> usize {
        self.lock().memory.len() / PAGE_SIZE
    }

    pub fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap()
    }

    /// The guest writes a page, unless it is paused. Returns whether the write happened.
    pub fn guest_writes(&self, page: usize, value: u8) -> bool {
        let mut inner = self.lock();
        if inner.paused {
            return false;
        }
        inner.memory[page * PAGE_SIZE..][..PAGE_SIZE].fill(value);
        if let Some(dirty) = &mut inner.dirty {
            dirty.insert(Run {
                first: page as u64,
                count: 1,
            });
        }
        true
    }

    /// The guest writes a byte of a page, unless it is paused. Returns whether the write happened.
    pub fn guest_pokes(&self, page: usize, at: usize, value: u8) -> bool {
        let mut inner = self.lock();
        if inner.paused {
            return false;
        }
        inner.memory[page * PAGE_SIZE + at % PAGE_SIZE] = value;
        if let Some(dirty) = &mut inner.dirty {
            dirty.insert(Run {
                first: page as u64,
                count: 1,
            });
        }
        true
    }

    fn flawed(&self, flaw: Flaw) -> Result<(), ApiError> {
        match self.lock().flaw {
            Some(found) if found == flaw => Err(ApiError::new(Code::BadState, format!("{flaw:?} fails"))),
            _ => Ok(()),
        }
    }

    /// Asserts that the pages lie in one region.
    fn in_one_region(&self, first: u64, count: u64) {
        let mut end = 0;
        let inside = self.layout.iter().any(|region| {
            let begin = end;
            end += region.len / PAGE_SIZE as u64;
            first >= begin && first + count <= end
        });
        assert!(inside, "pages {first}..{} are not in one region", first + count);
    }
}

impl SourceVm for FakeVm {
    fn layout(&self) -> Layout {
        self.layout.clone()
    }

    fn start_dirty_log(&self) -> Result<(), ApiError> {
        self.flawed(Flaw::StartLog)?;
        let pages = (self.lock().memory.len() / PAGE_SIZE) as u64;
        self.lock().dirty = Some(PageSet::empty(pages));
        Ok(())
    }

    fn stop_dirty_log(&self) {
        self.lock().dirty = None;
    }

    fn fetch_dirty(&self, into: &mut PageSet) -> Result<(), ApiError> {
        self.flawed(Flaw::TakeDirty)?;
        let poked = self.lock().pokes_at_fetch.clone();
        for page in poked {
            let was = self.lock().memory[page * PAGE_SIZE];
            self.guest_pokes(page, 0, was.wrapping_add(1));
        }
        let mut inner = self.lock();
        let dirty = inner.dirty.as_mut().expect("the log is on");
        into.merge(dirty);
        dirty.words.fill(0);
        Ok(())
    }

    fn peek_dirty(&self, into: &mut PageSet) -> Result<(), ApiError> {
        let mut inner = self.lock();
        let look = inner.look;
        let dirty = inner.dirty.as_mut().expect("the log is on");
        if look != Look::Nothing {
            into.merge(dirty);
        }
        if look == Look::AllTaken {
            dirty.words.fill(0);
        }
        Ok(())
    }

    fn read_pages(&self, first: u64, out: &mut [u8]) {
        self.in_one_region(first, (out.len() / PAGE_SIZE) as u64);
        out.copy_from_slice(&self.lock().memory[usize::try_from(first).unwrap() * PAGE_SIZE..][..out.len()]);
    }

    /// Reports only even-numbered zero pages, unless `sparse` is set.
    fn known_zero_pages(&self, first: u64, count: u64) -> u64 {
        self.in_one_region(first, count);
        let inner = self.lock();
        let known = (first..first + count).take_while(|page| {
            (inner.sparse || page % 2 == 0)
                && inner.memory[usize::try_from(*page).unwrap() * PAGE_SIZE..][..PAGE_SIZE]
                    .iter()
                    .all(|byte| *byte == 0)
        });
        known.count() as u64
    }

    fn costs(&self) -> Costs {
        let flush = if self.lock().has_disk {
            Flush::Unknown
        } else {
            Flush::Never
        };
        let inner = self.lock();
        Costs {
            flush,
            state: inner.whole_state_time.unwrap_or(Costs::default().state),
            state_bytes: inner.state_bytes,
            ..Costs::default()
        }
    }

    fn costs_with_described_cpu(&self) -> Option<Costs> {
        let costs = Costs {
            state: Duration::ZERO,
            ..self.costs()
        };
        self.lock().whole_state_time.map(|_| costs)
    }

    fn describe_cpu(&self) -> Result<Vec<u8>, ApiError> {
        let mut inner = self.lock();
        assert_eq!(inner.pauses, 0, "the CPU is described before the pause");
        inner.descriptions.push(b"cpuid".to_vec());
        Ok(b"cpuid".to_vec())
    }

    fn sends_changed_blocks(&self) -> bool {
        !self.lock().changed_blocks.is_empty()
    }

    fn changed_blocks(&self, _is_first: bool) -> Vec<Vec<u8>> {
        std::mem::take(&mut self.lock().changed_blocks)
    }

    fn flush_disks(&self) -> Option<Duration> {
        let mut inner = self.lock();
        inner.flushes_behind = inner.flushes_behind.saturating_sub(1);
        Some(Duration::ZERO)
    }

    fn disks_are_behind(&self) -> bool {
        self.lock().flushes_behind > 0
    }

    fn pause(&self) -> Result<(), ApiError> {
        self.lock().pauses += 1;
        self.flawed(Flaw::Pause)?;
        let last = self.lock().writes_at_pause.clone();
        for page in last {
            self.guest_writes(page, 0x5a);
        }
        self.lock().paused = true;
        Ok(())
    }

    fn save(&self) -> Result<Vec<u8>, ApiError> {
        assert!(self.lock().paused, "only a paused VM is saved");
        self.flawed(Flaw::Save)?;
        Ok(b"registers and devices".to_vec())
    }
}

impl TargetVm for FakeVm {
    fn layout(&self) -> Layout {
        self.layout.clone()
    }

    fn write_pages(&self, first: u64, data: &[u8]) -> Result<(), ApiError> {
        self.flawed(Flaw::Write)?;
        self.in_one_region(first, (data.len() / PAGE_SIZE) as u64);
        let mut inner = self.lock();
        let wrong = inner.flaw == Some(Flaw::WriteWrong);
        for (page, bytes) in (usize::try_from(first).unwrap()..).zip(data.chunks_exact(PAGE_SIZE)) {
            inner.memory[page * PAGE_SIZE..][..PAGE_SIZE].copy_from_slice(bytes);
            inner.memory[page * PAGE_SIZE + 77] ^= u8::from(wrong);
            inner.present[page] = true;
        }
        Ok(())
    }

    fn fill_pages(&self, first: u64, count: u64, fill: &mut dyn FnMut(&mut [u8])) -> bool {
        match &mut self.lock().filled_pages {
            Some(filled) => *filled += count,
            None => return false,
        }
        // Call `fill` without holding the lock, because it blocks on its stream.
        let mut content = vec![0; usize::try_from(count).unwrap() * PAGE_SIZE];
        content.chunks_mut(5 * PAGE_SIZE).for_each(fill);
        self.write_pages(first, &content).unwrap();
        true
    }

    fn read_back(&self, first: u64, out: &mut [u8]) -> Result<(), ApiError> {
        self.read_pages(first, out);
        Ok(())
    }

    fn zero_pages(&self, first: u64, count: u64) -> Result<(), ApiError> {
        self.in_one_region(first, count);
        let (first, count) = (usize::try_from(first).unwrap(), usize::try_from(count).unwrap());
        let mut inner = self.lock();
        inner.memory[first * PAGE_SIZE..][..count * PAGE_SIZE].fill(0);
        inner.present[first..first + count].fill(false);
        Ok(())
    }

    fn post_copy(&self) -> Result<&dyn PostCopyVm, ApiError> {
        Ok(self)
    }

    fn prepare_cpu(&self, description: &[u8]) -> Result<(), ApiError> {
        self.flawed(Flaw::PrepareCpu)?;
        self.lock().descriptions.push(description.to_vec());
        Ok(())
    }

    fn restore(&self, state: &[u8], _: Instant, _: Instant) -> Result<(), ApiError> {
        self.flawed(Flaw::Restore)?;
        let reads = self.lock().restore_reads;
        if let Some(page) = reads {
            let lost = || ApiError::new(Code::PostCopyLost, "the state's own page is lost");
            let was = self.touch_and_wait(page, 0).ok_or_else(lost)?;
            self.touch(page, was);
        }
        self.lock().restored = Some(state.to_vec());
        Ok(())
    }
}

impl FakeVm {
    /// Reads and then writes a page as the guest at the target. `None` if the page is lost, or missing (raises a fault).
    pub fn touch(&self, page: usize, value: u8) -> Option<u8> {
        let mut inner = self.lock();
        if inner.lost.as_ref().is_some_and(|lost| lost.contains(page as u64)) {
            return None;
        }
        if inner.armed && !inner.present[page] {
            inner.faulted.push(page as u64);
            inner.holds_pages &= inner.stood.is_none();
            self.changed.notify_all();
            return None;
        }
        let was = inner.memory[page * PAGE_SIZE];
        inner.memory[page * PAGE_SIZE..][..PAGE_SIZE].fill(value);
        inner.present[page] = true;
        Some(was)
    }

    /// Like `touch`, but waits for a missing page. `None` if the page is lost.
    pub fn touch_and_wait(&self, page: usize, value: u8) -> Option<u8> {
        loop {
            if let Some(was) = self.touch(page, value) {
                return Some(was);
            }
            let inner = self.lock();
            if inner.lost.as_ref().is_some_and(|lost| lost.contains(page as u64)) {
                return None;
            }
            if !inner.present[page] {
                drop(
                    self.changed
                        .wait_timeout(inner, Duration::from_millis(5))
                        .unwrap(),
                );
            }
        }
    }
}

impl PostCopyVm for FakeVm {
    fn discard(&self, runs: &[Run]) -> Result<(), ApiError> {
        let mut inner = self.lock();
        inner.armed = true;
        let last = runs.last().map(|run| run.end() - 1);
        inner.restore_reads = last
            .map(|page| usize::try_from(page).unwrap())
            .or(inner.restore_reads);
        for page in runs.iter().flat_map(|run| run.first..run.end()) {
            let page = usize::try_from(page).unwrap();
            inner.present[page] = false;
            // Poison the page, so that a test notices if it is never placed.
            inner.memory[page * PAGE_SIZE..][..PAGE_SIZE].fill(0xee);
        }
        Ok(())
    }

    fn faults(&self, wait: Duration, pages: &mut Vec<u64>) -> Result<(), ApiError> {
        let inner = self.lock();
        let waited = self
            .changed
            .wait_timeout_while(inner, wait, |inner| inner.faulted.is_empty());
        pages.append(&mut waited.unwrap().0.faulted);
        Ok(())
    }

    fn place_pages(&self, first: u64, data: &[u8]) -> Result<(), ApiError> {
        let is_held = |inner: &mut Inner| inner.holds_pages && inner.stood.is_some();
        drop(
            self.changed
                .wait_timeout_while(self.lock(), PATIENCE, is_held)
                .unwrap(),
        );
        self.flawed(Flaw::Place)?;
        self.in_one_region(first, (data.len() / PAGE_SIZE) as u64);
        let mut inner = self.lock();
        for (page, bytes) in (usize::try_from(first).unwrap()..).zip(data.chunks_exact(PAGE_SIZE)) {
            if !inner.present[page] {
                inner.memory[page * PAGE_SIZE..][..PAGE_SIZE].copy_from_slice(bytes);
                inner.present[page] = true;
            }
        }
        self.changed.notify_all();
        Ok(())
    }

    fn place_zeros(&self, first: u64, count: u64) -> Result<(), ApiError> {
        (first..first + count).try_for_each(|page| self.place_pages(page, &[0; PAGE_SIZE]))
    }

    fn ready_to_run(&self, received: Received) -> Result<(), ApiError> {
        self.lock().stood = Some(received);
        Ok(())
    }

    fn unregister(&self) -> Result<(), ApiError> {
        self.lock().armed = false;
        Ok(())
    }

    fn fail_missing(&self, missing: &PageSet, _why: &ApiError) {
        let mut inner = self.lock();
        inner.lost = Some(missing.clone());
        inner.holds_pages = false;
        inner.armed = false;
        drop(inner);
        self.changed.notify_all();
    }
}

/// SplitMix64: the tests' only randomness, so that a seed replays a run.
pub struct Rng(pub u64);

impl Rng {
    pub fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    pub fn below(&mut self, bound: usize) -> usize {
        usize::try_from(self.next() % bound as u64).unwrap()
    }

    pub fn byte(&mut self) -> u8 {
        self.next().to_le_bytes()[0]
    }
}

/// A dial function that makes its connections one after another.
pub fn in_turn<S>(
    dial: impl FnMut(ConnectionKind) -> Result<S, ApiError> + Send,
) -> impl Fn(ConnectionKind) -> Result<S, ApiError> + Sync {
    let dial = Mutex::new(dial);
    move |kind| dial.lock().unwrap()(kind)
}

/// A dial function for a source whose only connection is `stream`.
pub fn once<S: Send>(stream: S) -> impl Fn(ConnectionKind) -> Result<S, ApiError> + Sync {
    let mut stream = Some(stream);
    in_turn(move |kind| {
        assert_eq!(kind, ConnectionKind::Control);
        Ok(stream.take().expect("one connection is made"))
    })
}

/// An accept function for a target that gets its page streams from `accept`, and never a new control channel.
pub fn first_only<S>(
    accept: impl FnOnce(&StreamAuth) -> Result<Vec<S>, ApiError> + Send,
) -> impl Fn(&StreamAuth, &Control) -> Result<Vec<S>, ApiError> + Sync {
    let accept = Mutex::new(Some(accept));
    move |auth, control| {
        let first = accept.lock().unwrap().take();
        if let Some(accept) = first {
            return accept(auth);
        }
        while !control.is_cancelled() {
            std::thread::sleep(Duration::from_millis(1));
        }
        Err(ApiError::new(Code::LinkLost, "no new control channel"))
    }
}
