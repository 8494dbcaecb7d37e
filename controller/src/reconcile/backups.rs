//! Starts the backup policy runs that are due, and the queued backup work that [`backup_planner`] selects.

use std::time::{Duration, Instant};

use drover_proto::v1::command::Kind;
use drover_state::levels::BACKUP_HEALTH;
use drover_state::{State, Topic, backup_planner};

use super::{Clock, Reconciler};
use crate::backup_schedule::advance;

/// How often all VMs are scanned while the cluster has no events.
const SCAN_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct Backups {
    /// The latest event sequence number and the time of the last scan that found no work.
    idle: Option<(u64, Instant)>,
}

impl Reconciler for Backups {
    const NAME: &'static str = "backups";
    const PERIOD: Duration = Duration::from_secs(1);
    const TOPIC: Option<Topic> = Some(Topic::Backups);

    fn plan(&mut self, state: &State, now: Clock) -> Vec<Kind> {
        // During a cluster shutdown only users' requests run, such as a cold backup.
        let is_shut_down = state.shutdown().is_some();
        if is_shut_down && state.feature_level() < BACKUP_HEALTH {
            return Vec::new();
        }
        let with_schedule = self.idle.is_none_or(|(event, since)| {
            event != state.last_event() || now.instant.saturating_duration_since(since) >= SCAN_INTERVAL
        });
        let mut commands = backup_planner::plan(state, now.unix_ms, with_schedule);
        if with_schedule {
            self.idle = commands.is_empty().then(|| (state.last_event(), now.instant));
        }
        let runs = state
            .backup_policies()
            .filter(|_| !is_shut_down)
            .filter_map(|stored| advance(stored, now.unix_ms));
        commands.extend(runs.map(Kind::AdvanceBackupPolicy));
        commands
    }
}
