//! A guest: a clock that advances while it runs, and what follows from that clock.
//!
//! It writes its hot pages in turn at a fixed rate. So the content of a page is the number of writes to it, and both
//! memory and dirty log are computed when a migration asks for them.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use drover_migration::codec::Run;
use drover_migration::forecast::{Window, WorkingSet};
use drover_migration::vm::{Layout, PAGE_SIZE, PageSet, Region};
use serde::{Deserialize, Serialize};

use super::fates;
use crate::kernel::random;

/// Pages of every guest, whatever its VM's size: four batches of a migration.
pub const PAGES: u64 = 256;
/// The same in bytes.
pub const MEMORY_BYTES: u64 = PAGES * PAGE_SIZE as u64;
const NS_PER_MS: u64 = 1_000_000;

static ALLOWS_BUSY_GUESTS: AtomicBool = AtomicBool::new(true);

/// Sets whether a guest that boots from now on may write too fast for its migrations.
pub fn allow_busy_guests(are_allowed: bool) {
    ALLOWS_BUSY_GUESTS.store(are_allowed, Ordering::Relaxed);
}

/// The memory of every guest.
pub fn layout() -> Layout {
    vec![Region {
        gpa: 0,
        len: MEMORY_BYTES,
    }]
}

/// The state of a guest.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Guest {
    /// Unique per boot or restore.
    pub id: u64,
    /// How often it has started or continued to run.
    pub resumes: u64,
    /// Its clock: how long it has run.
    ran_ns: u64,
    hot_pages: u64,
    write_interval_ns: u64,
    /// Whether it has a driver for the power button. It may ignore the button all the same.
    pub has_button_driver: bool,
    /// Whether it powers off when it is asked to.
    pub obeys_button: bool,
    /// When it powers off, by its clock.
    pub power_off_at_ns: Option<u64>,
    /// The device model with which it booted.
    pub device_model: u32,
    /// The highest number of an NMI request that it has got. It ignores NMIs.
    pub nmi_seq: u64,
    /// The number of its vCPUs, if its VM has a maximum.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub vcpus: Option<u32>,
    /// The `CrashKind` of its first crash.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub crash: Option<i32>,
    /// Whether it runs a guest agent, which shuts it down and freezes its file systems.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_agent: bool,
}

impl Guest {
    /// A guest that has not run. Most are idle; some write too fast for pre-copy without a throttle.
    pub fn boot(device_model: u32) -> Self {
        let (hot_pages, write_interval_ns) = match random::below(10) {
            0 | 1 if ALLOWS_BUSY_GUESTS.load(Ordering::Relaxed) => (192, NS_PER_MS / 2),
            2 | 3 => (32, 50 * NS_PER_MS),
            _ => (1, 1000 * NS_PER_MS),
        };
        let has_button_driver = random::chance(95);
        Self {
            id: fates::new_guest(),
            resumes: 0,
            ran_ns: 0,
            hot_pages,
            write_interval_ns,
            has_button_driver,
            obeys_button: has_button_driver && random::chance(90),
            power_off_at_ns: None,
            device_model,
            nmi_seq: 0,
            vcpus: None,
            crash: None,
            has_agent: false,
        }
    }

    /// A new guest that begins with the state of this one.
    pub fn restored(self) -> Self {
        Self {
            id: fates::new_guest(),
            resumes: 0,
            nmi_seq: 0,
            ..self
        }
    }

    /// Advances its clock.
    pub fn run_for(&mut self, ns: u64) {
        self.ran_ns += ns;
    }

    /// When it will have reacted to a request that it gets now, by its clock.
    pub fn reaction_time_ns(&self) -> u64 {
        self.ran_ns + random::between(10, 3000) * NS_PER_MS
    }

    /// How long it has to run until its clock shows `at_ns`.
    pub fn time_until_ns(&self, at_ns: u64) -> u64 {
        at_ns.saturating_sub(self.ran_ns)
    }

    /// Whether its clock has reached `at_ns`.
    pub fn has_reached(&self, at_ns: Option<u64>) -> bool {
        at_ns.is_some_and(|at_ns| at_ns <= self.ran_ns)
    }

    /// Presses its power button.
    pub fn press_button(&mut self) {
        if self.obeys_button && self.power_off_at_ns.is_none() {
            self.power_off_at_ns = Some(self.reaction_time_ns());
        }
    }

    /// Number of its writes to memory so far.
    pub fn writes(&self) -> u64 {
        self.ran_ns / self.write_interval_ns
    }

    /// The content of a page.
    pub fn content(&self, page: u64) -> u64 {
        if page >= self.hot_pages {
            return 0;
        }
        self.writes().saturating_sub(page).div_ceil(self.hot_pages)
    }

    /// The pages that it has written since [`Guest::writes`] was `since`.
    pub fn dirty_since(&self, since: u64) -> PageSet {
        let mut dirty = PageSet::empty(PAGES);
        for write in since..self.writes().min(since + self.hot_pages) {
            dirty.insert(Run {
                first: write % self.hot_pages,
                count: 1,
            });
        }
        dirty
    }

    /// What a dry run would measure.
    pub fn working_set(&self) -> WorkingSet {
        let window = |ms: u64| Window {
            length: Duration::from_millis(ms),
            bytes: (ms * NS_PER_MS / self.write_interval_ns).min(self.hot_pages) * PAGE_SIZE as u64,
        };
        WorkingSet::new(&[20, 200, 1000].map(window), MEMORY_BYTES)
    }
}
