//! The daemons of a run, and which hosts Ceph really needs.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use drover_proto::ceph::{COPIES, MONITORS};

use super::daemon::{Daemon, Flag};
use crate::kernel::{self, MachineId, lock};

const TICK_INTERVAL: Duration = Duration::from_millis(100);

/// The state of Ceph.
pub struct Ceph {
    pub(super) daemons: Vec<Daemon>,
    pub(super) epoch: u64,
    /// Number of faults that delay answers and changes.
    pub(super) delays: u32,
    /// Whether the pool's key may set and clear flags.
    pub allows_flags: bool,
    /// The OSD whose flag Drover has cleared, although it was the administrator's.
    pub wrongly_unflagged: Option<String>,
}

/// Locks the run's Ceph. Without one it has no daemons.
pub fn ceph() -> MutexGuard<'static, Ceph> {
    static CEPH: Mutex<Ceph> = Mutex::new(Ceph {
        daemons: Vec::new(),
        epoch: 1,
        delays: 0,
        allows_flags: false,
        wrongly_unflagged: None,
    });
    lock(&CEPH)
}

/// Lets time pass for Ceph from now on.
pub fn run() {
    ceph().advance();
    kernel::after(TICK_INTERVAL, run);
}

impl Ceph {
    fn advance(&mut self) {
        let can_take = self.has_quorum() && self.hosts_with(|osd| osd.works && osd.is_in) >= COPIES;
        for daemon in &mut self.daemons {
            daemon.advance(&mut self.epoch);
            daemon.move_data(can_take);
        }
    }

    /// Starts a monitor with the name of its host.
    pub fn add_monitor(&mut self, host: &'static str, machine: MachineId) {
        self.daemons.push(Daemon::new(host, None, host, machine));
    }

    /// Starts an OSD with the lowest free number, and returns that.
    pub fn add_osd(&mut self, uuid: &str, host: &'static str, machine: MachineId) -> u32 {
        let mut number = 0;
        while self.osds().any(|osd| osd.osd == Some(number)) {
            number += 1;
        }
        self.epoch += 1;
        self.daemons.push(Daemon::new(uuid, Some(number), host, machine));
        self.daemons.sort_by_key(|daemon| (daemon.osd, daemon.host));
        number
    }

    /// The administrator sets `noout` on an OSD.
    pub fn flag_by_hand(&mut self, uuid: &str) {
        if let Some(osd) = self.daemon_mut(uuid) {
            osd.flag = Some(Flag::Administrator);
        }
    }

    fn daemon_mut(&mut self, id: &str) -> Option<&mut Daemon> {
        self.daemons.iter_mut().find(|daemon| daemon.id == id)
    }

    /// The OSDs, by number.
    pub fn osds(&self) -> impl Iterator<Item = &Daemon> {
        self.daemons.iter().filter(|daemon| daemon.osd.is_some())
    }

    /// The monitors, by name.
    pub fn monitors(&self) -> impl Iterator<Item = &Daemon> {
        self.daemons.iter().filter(|daemon| daemon.osd.is_none())
    }

    /// Whether the maps have a daemon of this host.
    pub fn runs_on(&self, host: &str) -> bool {
        self.daemons.iter().any(|daemon| daemon.host == host)
    }

    /// The number of hosts with an OSD that fits.
    pub(super) fn hosts_with(&self, fits: impl Fn(&Daemon) -> bool) -> usize {
        let hosts = self.osds().filter(|osd| fits(osd)).map(|osd| osd.host);
        hosts.collect::<BTreeSet<_>>().len()
    }

    fn is_majority(&self, fits: impl Fn(&Daemon) -> bool) -> bool {
        self.monitors().filter(|monitor| fits(monitor)).count() * 2 > self.monitors().count()
    }

    pub(super) fn has_quorum(&self) -> bool {
        self.is_majority(|monitor| monitor.works)
    }

    /// How many copies of some data the managers would miss without the OSDs that `stop`.
    pub(super) fn missing_copies(&self, stops: impl Fn(&Daemon) -> bool) -> usize {
        let unplaced = COPIES.saturating_sub(self.hosts_with(|osd| osd.has_data));
        unplaced + self.hosts_with(|osd| stops(osd) || (osd.has_data && !osd.is_complete))
    }

    /// Whether all daemons work and are in use, and no monitor or copy is missing.
    pub fn is_healthy(&self) -> bool {
        (self.daemons.iter()).all(|daemon| daemon.serves() && daemon.is_complete && daemon.is_in)
            && self.monitors().count() >= MONITORS
            && self.missing_copies(|_| false) == 0
    }

    /// Whether Ceph answers promptly, and is healthy and sufficient without this host.
    pub fn can_spare(&self, host: &str) -> bool {
        let mut others = self.daemons.iter().filter(|daemon| daemon.host != host);
        self.delays == 0
            && others.all(|daemon| daemon.serves() && daemon.is_complete)
            && self.is_majority(|monitor| monitor.host != host)
            && self.missing_copies(|osd| osd.host == host) <= 1
    }

    /// The failed daemon because of which writes have depended on `host` from `time` until now, whatever Ceph has noticed.
    pub fn need_for(&self, host: &str, time: Duration) -> Option<String> {
        let is_own = |daemon: &Daemon| daemon.host == host && daemon.works && daemon.since <= time;
        let has_failed =
            |daemon: &Daemon| daemon.host != host && daemon.failed_since().is_some_and(|since| since <= time);
        let has_copies = self.osds().any(is_own);
        let decides_quorum = self.monitors().any(is_own)
            && !self.is_majority(|monitor| monitor.host != host && !has_failed(monitor));
        let matters = |daemon: &Daemon| match daemon.osd {
            Some(_) => has_copies && daemon.has_data,
            None => decides_quorum,
        };
        let failed = self
            .daemons
            .iter()
            .find(|daemon| has_failed(daemon) && matters(daemon))?;
        Some(format!(
            "{} has been out of service since {:.1?}",
            failed.describe(),
            failed.failed_since()?
        ))
    }
}

/// A fault of Ceph, which lasts until it is dropped.
#[must_use]
pub struct Trouble {
    /// `None`: all of Ceph is slow.
    daemon: Option<String>,
}

impl Trouble {
    /// Answers and changes take seconds.
    pub fn delay() -> Self {
        ceph().delays += 1;
        Self { daemon: None }
    }

    /// The daemon with this ID loses its disk.
    pub fn dead_daemon(id: &str) -> Self {
        let mut model = ceph();
        if let Some(daemon) = model.daemon_mut(id) {
            daemon.faults += 1;
        }
        model.advance();
        Self {
            daemon: Some(id.to_owned()),
        }
    }
}

impl Drop for Trouble {
    fn drop(&mut self) {
        let mut model = ceph();
        let Some(id) = &self.daemon else {
            model.delays -= 1;
            return;
        };
        if let Some(daemon) = model.daemon_mut(id) {
            daemon.faults -= 1;
        }
    }
}

/// A monitor's wrong clock, which lasts until this is dropped.
#[must_use]
pub struct WrongClock(String);

impl WrongClock {
    /// `None` if the monitor does not exist, or a clock is wrong already: two equally wrong clocks would agree.
    pub fn begin(monitor: &str) -> Option<Self> {
        let mut model = ceph();
        if model.monitors().any(|monitor| monitor.skewed_since.is_some()) {
            return None;
        }
        model.daemon_mut(monitor)?.skewed_since = Some(kernel::now());
        Some(Self(monitor.to_owned()))
    }
}

impl Drop for WrongClock {
    fn drop(&mut self) {
        let mut model = ceph();
        if let Some(monitor) = model.daemon_mut(&self.0) {
            monitor.skewed_since = None;
        }
    }
}
