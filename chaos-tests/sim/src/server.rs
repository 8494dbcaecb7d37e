//! The machine of a host as faults and the BMC see it: who keeps it off, and what has happened to it.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex};

use crate::controller::{Controller, Down};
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
    power: Mutex<Power>,
    was_copied: AtomicBool,
    copies_on: AtomicU32,
}

#[derive(Default)]
struct Power {
    /// Number of [`Off`] guards, and of those that include the BMC.
    kept_off: u32,
    unplugged: u32,
    /// The controller that shares the machine, and its guard while the machine is off.
    controller: Option<Arc<Controller>>,
    down: Option<Down>,
}

/// Keeps a machine off until it is dropped.
#[must_use]
pub struct Off {
    server: Arc<Server>,
    includes_bmc: bool,
}

impl Drop for Off {
    fn drop(&mut self) {
        let mut power = lock(&self.server.power);
        power.kept_off -= 1;
        power.unplugged -= u32::from(self.includes_bmc);
        if power.kept_off == 0 {
            lock(&self.server.host).power_on();
            power.down = None;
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
            power: Mutex::default(),
            was_copied: AtomicBool::new(false),
            copies_on: AtomicU32::new(0),
        })
    }

    /// Lets the controller run whenever this machine has power.
    pub fn install(&self, controller: Down) {
        let mut power = lock(&self.power);
        power.controller = Some(controller.controller());
        power.down = (power.kept_off > 0).then_some(controller);
    }

    /// Cuts its power; its BMC continues.
    pub fn power_off(self: &Arc<Self>) -> Off {
        self.keep_off(false)
    }

    /// Cuts its power and that of its BMC.
    pub fn unplug(self: &Arc<Self>) -> Off {
        self.keep_off(true)
    }

    fn keep_off(self: &Arc<Self>, includes_bmc: bool) -> Off {
        let mut power = lock(&self.power);
        if power.kept_off == 0 {
            lock(&self.host).power_off();
            power.down = power.controller.as_ref().map(Controller::kill);
        }
        power.kept_off += 1;
        power.unplugged += u32::from(includes_bmc);
        Off {
            server: self.clone(),
            includes_bmc,
        }
    }

    /// Whether it has power.
    pub fn is_on(&self) -> bool {
        lock(&self.power).kept_off == 0
    }

    /// Whether its BMC has power.
    pub fn is_plugged_in(&self) -> bool {
        lock(&self.power).unplugged == 0
    }

    /// Two machines have this host's name and disk.
    pub fn note_copy(&self) {
        self.was_copied.store(true, Ordering::Relaxed);
        self.copies_on.fetch_add(1, Ordering::Relaxed);
    }

    /// A copy was switched off for good.
    pub fn note_copy_off(&self) {
        self.copies_on.fetch_sub(1, Ordering::Relaxed);
    }

    /// Whether a copy has power.
    pub fn has_copy_on(&self) -> bool {
        self.copies_on.load(Ordering::Relaxed) > 0
    }

    /// Whether that has happened in the run.
    pub fn was_copied(&self) -> bool {
        self.was_copied.load(Ordering::Relaxed)
    }
}
