//! Changes of a Ceph, and the recent attempts to make them.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use drover_proto::v1::{CallCephRequest, CephAction, CephCluster};
use drover_proto::{ApiError, Code};

/// Time after an agent's answer within which that agent may begin a change.
pub(super) const CHANGE_WINDOW: Duration = Duration::from_secs(10);
/// Time after which a change that any leader has sent can no longer take effect: twice the window plus the call's limit.
pub(super) const LATE_CHANGE_MAX: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The retry interval of a change that the key does not allow.
const DENIED_INTERVAL: Duration = Duration::from_secs(30);
/// How long the result of an attempt is kept.
const KEPT_FOR: Duration = Duration::from_secs(60);
/// Maximum number of OSDs in one change. A later change gets the rest.
const OSDS_MAX: usize = 1_024;

/// The fields of a [`CallCephRequest`] that describe a change.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Change {
    pub(super) action: CephAction,
    pub(super) osds: Vec<String>,
    pub(super) name: String,
}

impl Change {
    /// A change of the OSDs with these UUIDs. `None` if there are none.
    pub(super) fn for_osds<'a>(action: CephAction, osds: impl Iterator<Item = &'a String>) -> Option<Self> {
        let osds: Vec<String> = osds.take(OSDS_MAX).cloned().collect();
        (!osds.is_empty()).then_some(Self {
            action,
            osds,
            name: String::new(),
        })
    }

    pub(super) fn from_request(request: &CallCephRequest) -> Self {
        Self {
            action: request.action(),
            osds: request.osds.clone(),
            name: request.name.clone(),
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Attempts {
    /// The earliest time for each change's next attempt, and the error of its last one.
    recent: BTreeMap<Change, (Instant, Option<ApiError>)>,
    /// Whether the key may not change `noout`.
    pub(super) is_noout_denied: bool,
}

impl Attempts {
    pub(super) fn refresh(&mut self, record: &CephCluster, now: Instant) {
        // Only another attempt would show that the key has got the permission since.
        self.is_noout_denied &= !record.flagged_osds.is_empty();
        self.recent.retain(|_, (retry_at, _)| now < *retry_at + KEPT_FOR);
    }

    /// The due change that has waited longest, so that a failing change blocks no other.
    pub(super) fn select(&self, wanted: Vec<Change>, now: Instant) -> Option<Change> {
        let retry_at = |change: &Change| self.recent.get(change).map(|(retry_at, _)| *retry_at);
        wanted
            .into_iter()
            .filter(|change| retry_at(change) <= Some(now))
            .min_by_key(retry_at)
    }

    pub(super) fn on_result(&mut self, change: Change, fault: Option<ApiError>, now: Instant) {
        let is_denied = fault.as_ref().is_some_and(|fault| fault.code == Code::CephDenied);
        let is_flag = matches!(change.action, CephAction::SetNoout | CephAction::UnsetNoout);
        if is_flag && (is_denied || fault.is_none()) {
            self.is_noout_denied = is_denied;
        }
        let interval = if is_denied {
            DENIED_INTERVAL
        } else {
            RETRY_INTERVAL
        };
        self.recent.insert(change, (now + interval, fault));
    }

    pub(super) fn has_succeeded(&self, change: &Change) -> bool {
        matches!(self.recent.get(change), Some((_, None)))
    }

    /// The error of a recent change of the daemon with this ID.
    pub(super) fn failure_for(&self, id: &str) -> Option<&ApiError> {
        self.recent.iter().find_map(|(change, (_, fault))| {
            let concerns = match change.action {
                CephAction::RemoveMonitor => change.name == id,
                _ => change.osds.iter().any(|osd| osd == id),
            };
            fault
                .as_ref()
                .filter(|fault| concerns && fault.code != Code::Cancelled)
        })
    }
}
