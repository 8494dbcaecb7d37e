//! Advances the maintenance run, and starts the scheduled ones. [`drover_state::maintenance`] makes the decisions.

use std::sync::Arc;
use std::time::{Duration, Instant};

use drover_proto::v1::command::Kind;
use drover_proto::v1::{MaintenanceRun, MaintenanceSchedule, StartMaintenance};
use drover_state::maintenance::{self, Facts};
use drover_state::{State, Topic};
use drover_views::MemberRole;

use super::{Clock, Reconciler};
use crate::calendar::Calendar;
use crate::consensus::Consensus;
use crate::leader::availability::{availability, controller_machines};
use crate::leader::memory::LeaderMemory;

pub(super) struct Maintenance {
    consensus: Consensus,
    memory: Arc<LeaderMemory>,
    leading_since: Instant,
}

impl Maintenance {
    pub(super) fn new(consensus: Consensus, memory: Arc<LeaderMemory>) -> Self {
        Self {
            consensus,
            memory,
            leading_since: Instant::now(),
        }
    }

    fn advance(&self, state: &State, run: &MaintenanceRun, now: Clock) -> Option<Kind> {
        let (members, clients) = (self.consensus.status().members, &self.memory.maintenance_clients);
        clients.retain(|client| client == run.client);
        let (controller_hosts, _) = controller_machines(state, &members);
        let found = availability(state, &members, Some(&self.memory));
        let mut vital_hosts = found.pauses_guests;
        if found.hosts_with_witnesses < found.hosts_up {
            // A host without witnesses needs the controllers' majority.
            vital_hosts.extend(
                found
                    .blocks_failover
                    .into_iter()
                    .filter(|loss| controller_hosts.contains(loss)),
            );
        }
        let missing = members
            .into_iter()
            .filter(|member| member.role == MemberRole::Unreachable.as_str());
        let has_heard =
            |host: &str, ms| (self.memory.leases).is_responsive(host, Duration::from_millis(ms), now.instant);
        let facts = Facts {
            now_ms: now.unix_ms,
            leading_ms: millis(now.instant.saturating_duration_since(self.leading_since)),
            missing_controllers: missing.map(|member| member.name).collect(),
            controller_hosts,
            vital_hosts,
            client_silence_ms: millis(clients.silence(&run.client, now.instant)),
            has_heard: &has_heard,
        };
        maintenance::plan(state, &facts)
    }

    fn start_scheduled(&self, state: &State, now_ms: u64) -> Option<Kind> {
        let scheduled_ms = due_ms(state.maintenance_schedule()?, now_ms)?;
        let (controller_hosts, unpatched_controllers) =
            controller_machines(state, &self.consensus.status().members);
        Some(Kind::StartMaintenance(StartMaintenance {
            controller_hosts,
            unpatched_controllers,
            scheduled_ms,
            ..StartMaintenance::default()
        }))
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// The scheduled time whose window is open, and whose run has not started.
fn due_ms(schedule: &MaintenanceSchedule, now_ms: u64) -> Option<u64> {
    let latest_ms = Calendar::of_maintenance(schedule).latest_ms(now_ms)?;
    (latest_ms > schedule.since_ms && now_ms - latest_ms < schedule.window_ms).then_some(latest_ms)
}

impl Reconciler for Maintenance {
    const NAME: &'static str = "maintenance";
    const IN_SHUTDOWN: bool = false;
    const PERIOD: Duration = Duration::from_millis(500);
    const TOPIC: Option<Topic> = Some(Topic::Maintenance);

    fn begin(&mut self, _term: u64) {
        self.leading_since = Instant::now();
        self.memory.maintenance_clients.retain(|_| false);
    }

    fn is_idle(&self, state: &State) -> bool {
        state.unfinished_maintenance().is_none() && state.maintenance_schedule().is_none()
    }

    fn plan(&mut self, state: &State, now: Clock) -> Vec<Kind> {
        Vec::from_iter(match state.unfinished_maintenance() {
            Some(run) => self.advance(state, run, now),
            None if state.awaits_maintenance_reboot(now.unix_ms) => None,
            None => self.start_scheduled(state, now.unix_ms),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 3_600_000;

    #[test]
    fn scheduled_run_starts_once_and_only_within_its_window() {
        let schedule = |since_ms| MaintenanceSchedule {
            time: "03:00".into(),
            window_ms: 2 * HOUR_MS,
            since_ms,
            ..MaintenanceSchedule::default()
        };
        let (set_ms, at_ms) = (25 * HOUR_MS, 27 * HOUR_MS);
        let due = [at_ms - 1, at_ms, at_ms + 2 * HOUR_MS - 1, at_ms + 2 * HOUR_MS];
        assert_eq!(
            due.map(|now_ms| due_ms(&schedule(set_ms), now_ms)),
            [None, Some(at_ms), Some(at_ms), None]
        );
        assert_eq!(due_ms(&schedule(at_ms), at_ms + HOUR_MS), None);
    }
}
