//! What an agent gets from Ceph for each action of the leader.

use drover_proto::v1::{
    CallCephRequest, CallCephResponse, CephAction, CephAnswer, CephMonitor, CephObservation, CephOsd,
    CephQuestion, CephUsage,
};
use drover_proto::{ApiError, Code};
use tokio::sync::oneshot;

use super::daemon::{Daemon, Flag, GRACE};
use super::model::{Ceph, ceph};
use crate::kernel::{self, random};
use crate::timeline::note;

/// Ceph's ID.
pub const FSID: &str = "00000000-0000-4000-8000-00000000ceff";
/// The key with which the leader reaches a managed Ceph.
pub const MAINTENANCE_KEY: &str = "MaintenanceMaintenanceMaintenanceMaint==";

/// How long a call takes, ms: usually, and while Ceph is slow or has no quorum. Both are within the agent's time limit.
const PROMPT_MS: (u64, u64) = (10, 150);
const SLOW_MS: (u64, u64) = (1_000, 18_000);
const DISK_BYTES: u64 = 1 << 40;
const USED_BYTES: u64 = 1 << 30;
const PLACEMENT_GROUPS: u32 = 32;

/// Executes the request for the calling agent. A change takes effect even if that agent dies meanwhile.
pub async fn call(mut request: CallCephRequest) -> Result<CallCephResponse, ApiError> {
    if request.action() == CephAction::Locate {
        let own = kernel::current_machine().ip().to_string();
        request.addresses.retain(|address| *address == own);
        return Ok(CallCephResponse {
            addresses: request.addresses,
            ..Default::default()
        });
    }
    let (low, high) = ceph().latency_ms();
    let (answer, answered) = oneshot::channel();
    kernel::after(random::millis(low, high), move || {
        let outcome = ceph().execute(&request);
        drop(answer.send(outcome));
    });
    answered.await.expect("the kernel drops no action")
}

impl Ceph {
    fn latency_ms(&self) -> (u64, u64) {
        // A client that knows no monitor fails at once.
        let is_prompt = self.daemons.is_empty() || (self.delays == 0 && self.has_quorum());
        if is_prompt { PROMPT_MS } else { SLOW_MS }
    }

    fn execute(&mut self, request: &CallCephRequest) -> Result<CallCephResponse, ApiError> {
        if !self.has_quorum() {
            return Err(ApiError::new(Code::CephUnavailable, "the monitors do not answer"));
        }
        if request.pool.is_empty() && request.maintenance_key != MAINTENANCE_KEY {
            return Err(ApiError::new(Code::CephUnavailable, "the key is wrong"));
        }
        if request.action().is_change() {
            self.check_change(request)?;
            self.change(request);
        }
        Ok(CallCephResponse {
            observation: (request.action() == CephAction::Observe).then(|| self.observe(request)),
            ..Default::default()
        })
    }

    fn check_change(&self, request: &CallCephRequest) -> Result<(), ApiError> {
        let is_flag = matches!(request.action(), CephAction::SetNoout | CephAction::UnsetNoout);
        let is_in_use = |osd: &Daemon| request.osds.contains(&osd.id) && osd.is_up && osd.is_in;
        let (code, message) = if request.fsid != FSID {
            (Code::CephConflict, "another Ceph answers")
        } else if !request.pool.is_empty() && !is_flag {
            (Code::CephConflict, "this action is only for the managed Ceph")
        } else if !request.pool.is_empty() && !self.allows_flags {
            (Code::CephDenied, "access denied")
        } else if request.action() == CephAction::Purge && self.osds().any(is_in_use) {
            (Code::CephUnsafe, "the OSD is up and in")
        } else {
            return Ok(());
        };
        Err(ApiError::new(code, message))
    }

    fn change(&mut self, request: &CallCephRequest) {
        let action = request.action();
        let is_meant = |daemon: &Daemon| match action {
            CephAction::RemoveMonitor => daemon.osd.is_none() && daemon.id == request.name,
            _ => daemon.osd.is_some() && request.osds.contains(&daemon.id),
        };
        self.epoch += 1;
        for daemon in self.daemons.iter_mut().filter(|daemon| is_meant(daemon)) {
            note!("ceph: {action:?} of {}", daemon.describe());
            match action {
                CephAction::SetNoout => daemon.flag = daemon.flag.or(Some(Flag::Drover(kernel::now()))),
                CephAction::UnsetNoout if daemon.flag == Some(Flag::Administrator) => {
                    self.wrongly_unflagged = Some(daemon.describe());
                }
                CephAction::UnsetNoout => daemon.flag = None,
                CephAction::MarkOut => daemon.is_in = false,
                CephAction::MarkIn => daemon.is_in = true,
                _ => {}
            }
        }
        if matches!(action, CephAction::Purge | CephAction::RemoveMonitor) {
            self.daemons.retain(|daemon| !is_meant(daemon));
        }
    }

    fn observe(&self, request: &CallCephRequest) -> CephObservation {
        let leading = self.monitors().find(|monitor| monitor.is_up);
        let leading_skew_ms = leading.map_or(0, Daemon::measured_skew_ms);
        let monitor = |monitor: &Daemon| CephMonitor {
            name: monitor.id.clone(),
            address: monitor.machine.ip().to_string(),
            in_quorum: monitor.is_up,
            clock_skew_ms: (monitor.is_up && request.pool.is_empty())
                .then(|| monitor.measured_skew_ms() - leading_skew_ms),
        };
        // A pool's key may not list the managers.
        let managers = self.monitors().filter(|one| one.is_up && request.pool.is_empty());
        CephObservation {
            fsid: FSID.to_owned(),
            osd_epoch: self.epoch,
            osds: self
                .osds()
                .map(|osd| map_entry(osd, request.with_disks))
                .collect(),
            monitors: self.monitors().map(monitor).collect(),
            has_manager: self.has_manager(),
            managers: managers.map(|manager| manager.id.clone()).collect(),
            usage: self.has_manager().then(|| self.usage()),
            answers: request
                .questions
                .iter()
                .map(|question| self.answer(question))
                .collect(),
            heartbeat_grace_ms: GRACE.as_secs() * 1_000,
            ..Default::default()
        }
    }

    /// A standby takes over only after the map shows the loss of the active manager.
    fn has_manager(&self) -> bool {
        let active = self.monitors().find(|manager| manager.is_up);
        active.is_some_and(|manager| manager.works)
    }

    fn usage(&self) -> CephUsage {
        let (disks, missing) = (self.osds().count() as u64, self.missing_copies(|_| false));
        let groups_if = |holds: bool| u32::from(holds) * PLACEMENT_GROUPS;
        CephUsage {
            size_bytes: disks * DISK_BYTES,
            used_bytes: disks * USED_BYTES,
            placement_groups: PLACEMENT_GROUPS,
            inactive_groups: groups_if(missing > 1),
            degraded_groups: groups_if(missing > 0),
            recovering_groups: groups_if(self.osds().any(|osd| osd.is_up && !osd.is_complete)),
            unfound_objects: 0,
        }
    }

    fn answer(&self, question: &CephQuestion) -> CephAnswer {
        let is_asked = |osd: &Daemon| question.osds.contains(&osd.id);
        let stops = |osd: &Daemon| is_asked(osd) && osd.is_up;
        let objection = if !self
            .osds()
            .any(|osd| is_asked(osd) && (question.destroy || osd.is_up))
        {
            None
        } else if !self.has_manager() {
            Some("the manager does not answer")
        } else if question.destroy {
            let has_data = self.osds().any(|osd| is_asked(osd) && osd.has_data);
            has_data.then_some("the OSD still has placement groups")
        } else {
            (self.missing_copies(stops) > 1).then_some("placement groups would become inactive")
        };
        CephAnswer {
            yes: objection.is_none(),
            message: objection.unwrap_or_default().to_owned(),
        }
    }
}

fn map_entry(osd: &Daemon, with_disks: bool) -> CephOsd {
    let is_measured = with_disks && osd.is_up;
    CephOsd {
        number: osd.osd.unwrap_or_default(),
        uuid: osd.id.clone(),
        address: osd.machine.ip().to_string(),
        up: osd.is_up,
        is_in: osd.is_in,
        noout: osd.flag.is_some(),
        down_at: osd.down_at,
        size_bytes: u64::from(is_measured) * DISK_BYTES,
        used_bytes: u64::from(is_measured && osd.has_data) * USED_BYTES,
        placement_groups: u32::from(is_measured && osd.has_data) * PLACEMENT_GROUPS,
        ..Default::default()
    }
}
