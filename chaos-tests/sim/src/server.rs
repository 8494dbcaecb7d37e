//! The machine of a host as faults and the BMC see it: who keeps it off, and what has happened to it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use crate::host::Host;
use crate::kernel::{MachineId, lock};

/// A host's machine.
pub struct Server {
    /// The host's name.
    pub name: &'static str,
    /// Its machine.
    pub machine: MachineId,
    /// Its agent and VMMs.
    pub host: Mutex<Host>,
    /// Set while its BMC keeps it off.
    pub switched_off: Mutex<Option<Off>>,
    /// Set while its BMC reports "off" whatever the power is.
    pub bmc_has_lost_track: Mutex<bool>,
    kept_off: Mutex<u32>,
    was_troubled: AtomicBool,
    was_copied: AtomicBool,
}

/// Keeps a machine off until it is dropped.
#[must_use]
pub struct Off(Arc<Server>);

impl Drop for Off {
    fn drop(&mut self) {
        let mut kept_off = lock(&self.0.kept_off);
        *kept_off -= 1;
        if *kept_off == 0 {
            lock(&self.0.host).power_on();
        }
    }
}

impl Server {
    /// Switches a new machine on.
    pub fn new(name: &'static str, machine: MachineId, mut host: Host) -> Arc<Self> {
        host.power_on();
        Arc::new(Self {
            name,
            machine,
            host: Mutex::new(host),
            switched_off: Mutex::default(),
            bmc_has_lost_track: Mutex::default(),
            kept_off: Mutex::default(),
            was_troubled: AtomicBool::new(false),
            was_copied: AtomicBool::new(false),
        })
    }

    /// Cuts its power.
    pub fn power_off(self: &Arc<Self>) -> Off {
        let mut kept_off = lock(&self.kept_off);
        if *kept_off == 0 {
            lock(&self.host).power_off();
        }
        *kept_off += 1;
        Off(self.clone())
    }

    /// Whether it has power.
    pub fn is_on(&self) -> bool {
        *lock(&self.kept_off) == 0
    }

    /// A fault gives the cluster a reason to give this host up.
    pub fn note_trouble(&self) {
        self.was_troubled.store(true, Ordering::Relaxed);
    }

    /// Whether any fault of the run has.
    pub fn was_troubled(&self) -> bool {
        self.was_troubled.load(Ordering::Relaxed)
    }

    /// Two machines have this host's name and disk.
    pub fn note_copy(&self) {
        self.note_trouble();
        self.was_copied.store(true, Ordering::Relaxed);
    }

    /// Whether that has happened in the run.
    pub fn was_copied(&self) -> bool {
        self.was_copied.load(Ordering::Relaxed)
    }
}
