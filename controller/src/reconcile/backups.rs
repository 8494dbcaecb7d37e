//! Begins the runs of backup policies, and the backup work whose turn has come. [`backup_planner`] chooses that.

use std::time::{Duration, Instant};

use drover_proto::v1::command::Kind;
use drover_state::{State, Topic, backup_planner};

use super::{Clock, Reconciler};
use crate::backup_schedule::advance;

/// How often all VMs are looked at while the cluster has no events.
const SCAN_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct Backups {
    /// The last event at the last look that found nothing to do, and the time of that look.
    idle: Option<(u64, Instant)>,
}

impl Reconciler for Backups {
    const NAME: &'static str = "backups";
    const PERIOD: Duration = Duration::from_secs(1);
    const IN_SHUTDOWN: bool = false;
    const TOPIC: Option<Topic> = Some(Topic::Backups);

    fn plan(&mut self, state: &State, now: Clock) -> Vec<Kind> {
        let with_schedule = self.idle.is_none_or(|(event, since)| {
            event != state.last_event() || now.instant.saturating_duration_since(since) >= SCAN_INTERVAL
        });
        let mut commands = backup_planner::plan(state, now.unix_ms, with_schedule);
        if with_schedule {
            self.idle = commands.is_empty().then(|| (state.last_event(), now.instant));
        }
        let runs = state
            .backup_policies()
            .filter_map(|stored| advance(stored, now.unix_ms));
        commands.extend(runs.map(Kind::AdvanceBackupPolicy));
        commands
    }
}
