//! A VM's tracker, shared between threads, with a stop that the caller does not wait for.
//!
//! When the dirty log stops, KVM walks the guest's page tables to restore huge mappings. For a large guest that takes
//! longer than a lease, so a holder of the machine's lock must not wait for it.
//!
//! **Why a late stop never ends the next log.** A requested stop is done by the next thread that locks the tracker,
//! before that thread does anything else with it. The background thread only ensures that there is such a thread.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use kvm_ioctls::VmFd;
use tracing::warn;

use super::DirtyTracker;
use crate::memory::Memory;

/// A tracker with the VM that it tracks.
pub(crate) struct SharedTracker {
    vm: Arc<VmFd>,
    memory: Arc<Memory>,
    tracker: Mutex<Box<dyn DirtyTracker>>,
    stop_requested: AtomicBool,
}

impl SharedTracker {
    pub(crate) fn new(vm: Arc<VmFd>, memory: Arc<Memory>, tracker: Box<dyn DirtyTracker>) -> Arc<Self> {
        Arc::new(Self {
            vm,
            memory,
            tracker: Mutex::new(tracker),
            stop_requested: AtomicBool::new(false),
        })
    }

    /// Locks the tracker, and completes a requested stop first. That may take seconds.
    pub(crate) fn lock(&self) -> MutexGuard<'_, Box<dyn DirtyTracker>> {
        let mut tracker = self
            .tracker
            .lock()
            .expect("no holder of the tracker's lock panics");
        if self.stop_requested.swap(false, Ordering::SeqCst)
            && let Err(fault) = tracker.stop(&self.vm, &self.memory)
        {
            warn!(%fault, "the dirty log cannot be stopped; the guest runs a little slower");
        }
        tracker
    }

    /// Requests a stop, and returns immediately.
    pub(crate) fn stop_in_background(self: &Arc<Self>) {
        self.stop_requested.store(true, Ordering::SeqCst);
        let shared = self.clone();
        let thread = std::thread::Builder::new().name("dirty-log".to_owned());
        if let Err(error) = thread.spawn(move || drop(shared.lock())) {
            warn!(%error, "cannot start the thread that stops the dirty log; the guest runs a little slower");
        }
    }
}
