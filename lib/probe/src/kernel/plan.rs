//! What all processors agree on, made by processor 0 and published once.
#![allow(unsafe_code, reason = "published once by one processor, then only read")]

use core::cell::UnsafeCell;
use core::sync::atomic::{AtomicBool, Ordering};

use drover_probe::layout::Layout;
use drover_probe::params::Params;
use drover_probe::report::Up;

use super::time::Clock;

/// Parameters, where the memory for them lies, and the machine as it was found.
pub struct Plan {
    /// The command line's.
    pub params: Params,
    /// Owned pages are the layout's first `params.own_pages`.
    pub layout: Layout,
    /// Address of the record of what was last written: a 64-bit sequence a page.
    pub record: u64,
    /// Time.
    pub clock: Clock,
    /// The timer's counts a second.
    pub timer_hz: u64,
    /// Processors that work.
    pub cpus: usize,
}

impl Plan {
    /// Pages that no processor owns.
    pub fn spare(&self) -> u64 {
        self.layout.pages() - self.params.own_pages
    }

    /// The address of the `index`-th of them.
    pub fn spare_page(&self, index: u64) -> u64 {
        let found = self.layout.address(self.params.own_pages + index);
        found.expect("spare pages lie within the layout")
    }

    /// What the guest says when it is up.
    pub fn up(&self) -> Up {
        Up {
            cpus: self.cpus as u32,
            own_pages: self.params.own_pages,
            hot_pages: self.params.hot_pages,
            tsc_khz: self.clock.tsc_khz,
            clock: self.clock.source,
        }
    }
}

/// The place of the one plan.
pub static PLAN: Published = Published {
    plan: UnsafeCell::new(None),
    ready: AtomicBool::new(false),
};

/// A plan that is written once and then only read.
pub struct Published {
    plan: UnsafeCell<Option<Plan>>,
    ready: AtomicBool,
}

// SAFETY: the cell is written before `ready` is set and read only after; see `publish` and `wait`.
unsafe impl Sync for Published {}

impl Published {
    /// Publishes the plan. Called by processor 0, once.
    pub fn publish(&'static self, plan: Plan) -> &'static Plan {
        assert!(!self.ready.load(Ordering::Relaxed), "the plan is published once");
        // SAFETY: no processor reads the cell before `ready`, and only processor 0 comes here, once.
        unsafe { *self.plan.get() = Some(plan) };
        self.ready.store(true, Ordering::Release);
        self.wait()
    }

    /// Waits for the plan.
    pub fn wait(&'static self) -> &'static Plan {
        while !self.ready.load(Ordering::Acquire) {
            core::hint::spin_loop();
        }
        // SAFETY: `ready` is set, so the cell was written and is never written again.
        unsafe { (*self.plan.get()).as_ref() }.expect("the plan was written before it was made ready")
    }
}
