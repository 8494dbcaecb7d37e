//! Reads a Ceph's health and daemons, and asks whether OSDs may stop or be destroyed.
//!
//! Only the monitors' maps are required. After the loss of the active manager's host, the monitors keep reporting that manager
//! and its last statistics, and its commands hang. So a manager that lets one command time out counts as unavailable.

use std::cell::Cell;
use std::io;
use std::time::Instant;

use drover_proto::v1::{CallCephRequest, CephAnswer, CephObservation, CephQuestion};
use drover_rbd::Reply;
use serde_json::{Value, json};

use super::commands::{Commands, Failure, ids};
use super::formats::{
    Clocks, DestroyReport, DiskUsages, ManagerMap, Metadata, MonitorMap, OsdMap, RunningSettings, Status,
    printable,
};

/// Sends commands that an observation can do without, until one of them times out or the time is over.
struct Optional<'a, C> {
    ceph: &'a C,
    /// The kind of daemon that executes the commands.
    daemon: &'static str,
    is_available: Cell<bool>,
    until: Instant,
}

impl<C: Commands> Commands for Optional<'_, C> {
    fn send(&self, command: &Value) -> io::Result<Reply> {
        if !self.is_available.get() {
            return Err(io::Error::other(format!("no {} answers", self.daemon)));
        }
        if Instant::now() >= self.until {
            return Err(io::Error::other("Ceph answers too slowly"));
        }
        let reply = self.ceph.send(command)?;
        self.is_available.set(reply.errno != libc::ETIMEDOUT);
        Ok(reply)
    }
}

/// Returns everything but `heartbeat_grace_ms`. Sends no optional command after `optional_until`.
pub(super) fn observe(
    ceph: &impl Commands,
    request: &CallCephRequest,
    optional_until: Instant,
) -> Result<CephObservation, Failure> {
    let status: Status = ceph.read("status", json!({}))?;
    let monitor_map: MonitorMap = ceph.read("mon dump", json!({}))?;
    let map: OsdMap = ceph.read("osd dump", json!({}))?;
    let optional = |daemon: &'static str, is_available: bool| Optional {
        ceph,
        daemon,
        is_available: Cell::new(is_available),
        until: optional_until,
    };
    let (monitor, manager) = (
        optional("monitor", true),
        optional("manager", status.has_manager()),
    );
    // A pool's key may not list the managers, and Ceph would log each attempt. Another Ceph also has its own timers.
    let is_managed = request.pool.is_empty();
    let (clocks, managers): (Clocks, ManagerMap) = match is_managed {
        true => (
            monitor.read("time-sync-status", json!({})).unwrap_or_default(),
            monitor.read("mgr dump", json!({})).unwrap_or_default(),
        ),
        false => Default::default(),
    };
    let answer = |question: &CephQuestion| {
        let refusal = ask(&manager, &map, question).err();
        CephAnswer {
            yes: refusal.is_none(),
            message: refusal.map(|refusal| refusal.message).unwrap_or_default(),
        }
    };
    let answers = request.questions.iter().map(answer).collect();
    let mut osds = map.describe();
    if request.with_disks {
        let metadata: Vec<Metadata> = monitor.read("osd metadata", json!({})).unwrap_or_default();
        metadata.iter().for_each(|entry| entry.add_to(&mut osds));
        let usages: DiskUsages = manager.read("osd df", json!({})).unwrap_or_default();
        usages.add_to(&mut osds);
        for osd in osds.values_mut() {
            if is_managed && osd.up && !request.encrypting_osds.contains(&osd.uuid) {
                let who = json!({"who": format!("osd.{}", osd.number)});
                let settings: RunningSettings = manager.read("config show", who).unwrap_or_default();
                osd.encrypts = settings.encrypts();
            }
        }
    }
    let has_manager = manager.is_available.get();
    Ok(CephObservation {
        fsid: printable(&map.fsid),
        osd_epoch: map.epoch,
        flags: map.flags(),
        nodown: map.nodown(),
        osds: osds.into_values().collect(),
        monitors: monitor_map.monitors(&status, &clocks),
        has_manager,
        managers: managers.names(),
        usage: has_manager.then(|| status.usage()),
        checks: status.checks(),
        answers,
        heartbeat_grace_ms: 0,
    })
}

/// Succeeds if the answer is yes.
fn ask(manager: &impl Commands, map: &OsdMap, question: &CephQuestion) -> Result<(), Failure> {
    let mut osds = map.select(&question.osds);
    osds.retain(|osd| question.destroy || osd.is_up());
    if osds.is_empty() {
        return Ok(());
    }
    if !question.destroy {
        return manager.run("osd ok-to-stop", ids(&osds)).map(drop);
    }
    let report: DestroyReport = manager.read("osd safe-to-destroy", ids(&osds))?;
    let Some(needed) = osds
        .iter()
        .find(|osd| !report.safe_to_destroy.contains(&osd.number))
    else {
        return Ok(());
    };
    let why = match report.active.contains(&needed.number) {
        true => "still has placement groups",
        false => "may have data that Ceph has not copied elsewhere",
    };
    Err(Failure::new(libc::EBUSY, &format!("osd.{} {why}", needed.number)))
}
