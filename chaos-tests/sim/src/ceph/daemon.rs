//! A monitor or an OSD: whether it works, and what Ceph believes about it.
//!
//! ```text
//!   fails ── grace ──► down in the map ──► missing in the managers' statistics
//!   starts, and is up in the map ── recovery ──► complete in the statistics
//! ```

use std::time::Duration;

use crate::kernel::{self, MachineId, random};
use crate::timeline::note;

/// Time after which Ceph's map shows a failure.
pub const GRACE: Duration = Duration::from_secs(4);
/// Time after which the managers' answers consider a failure, ms.
const STALE_MS: (u64, u64) = (7_000, 10_000);
/// Time after which Ceph has measured a wrong clock (`mon_timecheck_interval`).
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How far a wrong clock is ahead, ms. Such a monitor stays in the quorum, but holds all requests.
const CLOCK_SKEW_MS: i32 = 2_000;
const START_TIME: Duration = Duration::from_secs(2);
/// Time for an OSD to catch up, or to hand its data over, ms.
const RECOVERY_MS: (u64, u64) = (500, 5_000);

/// Who has set `noout` on an OSD.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Flag {
    /// Drover must leave it.
    Administrator,
    /// Drover, at this time.
    Drover(Duration),
}

/// A daemon in Ceph's maps. A monitor also stands for the manager on its host.
pub struct Daemon {
    /// The monitor's name, or the OSD's UUID.
    pub id: String,
    /// The OSD's number; `None` for a monitor.
    pub osd: Option<u32>,
    /// The name of its host.
    pub host: &'static str,
    /// Its `noout`.
    pub flag: Option<Flag>,
    pub(super) machine: MachineId,
    /// Number of faults that keep it from running.
    pub(super) faults: u32,
    /// Whether it really works, and since when that is so.
    pub(super) works: bool,
    pub(super) since: Duration,
    /// Since when the monitor's clock is wrong. Machines' clocks do not count, because they drift far more than real ones.
    pub(super) skewed_since: Option<Duration>,
    /// What the map says.
    pub(super) is_up: bool,
    pub(super) is_in: bool,
    pub(super) down_at: u64,
    /// Whether the managers count its copies.
    pub(super) is_complete: bool,
    /// Whether some data has its third copy only here.
    pub(super) has_data: bool,
    starts_at: Duration,
    /// When `is_complete` follows `works`.
    counted_at: Duration,
    /// When its data will have moved to other OSDs.
    empty_at: Option<Duration>,
}

fn after_recovery() -> Duration {
    kernel::now() + random::millis(RECOVERY_MS.0, RECOVERY_MS.1)
}

impl Daemon {
    pub(super) fn new(id: &str, osd: Option<u32>, host: &'static str, machine: MachineId) -> Self {
        let now = kernel::now();
        Self {
            id: id.to_owned(),
            osd,
            host,
            flag: None,
            machine,
            faults: 0,
            works: true,
            since: now,
            skewed_since: None,
            is_up: true,
            is_in: true,
            down_at: 0,
            is_complete: true,
            has_data: osd.is_some(),
            starts_at: now,
            counted_at: now,
            empty_at: None,
        }
    }

    /// Its name and host, for the timeline.
    pub fn describe(&self) -> String {
        match self.osd {
            Some(number) => format!("osd.{number} on {}", self.host),
            None => format!("the monitor on {}", self.host),
        }
    }

    /// Whether it works, and answers requests.
    pub(super) fn serves(&self) -> bool {
        self.works && self.skewed_since.is_none()
    }

    /// Since when it has been dead or has had a wrong clock.
    pub(super) fn failed_since(&self) -> Option<Duration> {
        let dead_since = (!self.works).then_some(self.since);
        dead_since.into_iter().chain(self.skewed_since).min()
    }

    /// How far its clock was ahead at Ceph's last measurement, ms.
    pub(super) fn measured_skew_ms(&self) -> i32 {
        let is_measured = |since: Duration| kernel::now() >= since + CLOCK_CHECK_INTERVAL;
        i32::from(self.skewed_since.is_some_and(is_measured)) * CLOCK_SKEW_MS
    }

    /// Follows its machine and its faults. `epoch` is that of the map.
    pub(super) fn advance(&mut self, epoch: &mut u64) {
        let now = kernel::now();
        if !self.machine.is_on() || self.machine.is_paused() || self.faults > 0 {
            self.starts_at = now + START_TIME;
            if std::mem::take(&mut self.works) {
                self.since = now;
                self.counted_at = now + random::millis(STALE_MS.0, STALE_MS.1);
            }
        }
        let starts = !self.works && now >= self.starts_at;
        if !self.works && self.is_up && (starts || now >= self.since + GRACE) {
            *epoch += 1;
            (self.is_up, self.down_at) = (false, *epoch);
            note!("ceph: {} is down", self.describe());
        }
        if starts {
            *epoch += 1;
            (self.works, self.since, self.is_up) = (true, now, true);
            (self.is_complete, self.counted_at) = (false, after_recovery());
            note!("ceph: {} is up", self.describe());
        }
        if now >= self.counted_at {
            self.is_complete = self.works;
        }
    }

    /// Fills an OSD that is in, and empties one that is out if the others `can_take` its data.
    pub(super) fn move_data(&mut self, can_take: bool) {
        if self.is_in || !can_take {
            self.empty_at = None;
            self.has_data |= self.osd.is_some() && self.is_in && self.works;
        } else if kernel::now() >= *self.empty_at.get_or_insert_with(after_recovery) {
            self.has_data = false;
        }
    }
}
