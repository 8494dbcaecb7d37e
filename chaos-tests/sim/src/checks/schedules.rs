//! The rule `policy-runs-once`: a backup policy runs once at each of its times, and begins one backup of each of its VMs.

use std::collections::{BTreeMap, BTreeSet};

use drover_proto::v1::{BackupPolicy, OperationRecord, Vm};
use drover_state::levels::BACKUP_HEALTH;
use drover_state::{State, labels_of, uuid_of};

use super::operations::Unsettled;
use crate::timeline::violation;

/// The times of every policy, in minutes after midnight.
pub const POLICY_MINUTES: [u64; 3] = [1, 2, 3];
const RULE: &str = "policy-runs-once";
const MINUTE_MS: u64 = 60_000;
const DAY_MS: u64 = 24 * 60 * MINUTE_MS;

#[derive(Default)]
struct Schedule {
    /// The number and the scheduled time of each run.
    runs: Vec<(u64, u64)>,
    /// Later times must have their run. `None` while the policy is paused.
    due_after_ms: Option<u64>,
    /// The UUIDs of the VMs whose backups of the last run have not begun.
    owed: BTreeSet<String>,
    /// The number of backups that have begun, by UUID.
    begun: BTreeMap<String, usize>,
}

/// What the policies have done.
#[derive(Default)]
pub(super) struct Schedules {
    /// By name, store and time of creation.
    policies: BTreeMap<(String, String, u64), Schedule>,
    clock_offset_ms: i64,
}

fn selects(policy: &BackupPolicy, vm: &Vm) -> bool {
    !policy.paused && !vm.deleting && policy.labels.iter().all(|label| labels_of(vm).contains(label))
}

/// Whether the backup began just before the policy's store was changed.
fn uses_other_store(state: &State, backup: &OperationRecord, policy: &BackupPolicy) -> bool {
    let statuses = state.backup_statuses(|_, _| true);
    statuses
        .iter()
        .any(|status| status.operation == backup.id && status.store != policy.store)
}

impl Schedules {
    /// `begun`: the operations that are new in this state.
    pub(super) fn follow(&mut self, state: &State, begun: &[OperationRecord]) {
        let last = state.events_after(state.last_event().saturating_sub(1), 1).next();
        let now_ms = last.map_or(0, |event| event.time_ms);
        let back_ms =
            std::mem::replace(&mut self.clock_offset_ms, state.clock_offset_ms()) - state.clock_offset_ms();
        let mut before = std::mem::take(&mut self.policies);
        for stored in state.backup_policies() {
            let policy = stored.policy.clone().unwrap_or_default();
            let (name, run_ms) = (&policy.name, policy.last_run_ms);
            let key = (name.clone(), policy.store.clone(), policy.created_ms);
            let known = before.remove(&key);
            let (is_known, mut schedule) = (known.is_some(), known.unwrap_or_default());
            let mut due_after_ms = schedule.due_after_ms.unwrap_or(now_ms.max(run_ms));
            if back_ms > 0 {
                // Times that come again may be omitted.
                due_after_ms = due_after_ms.max(now_ms.saturating_add_signed(back_ms));
            }
            schedule.due_after_ms = (!policy.paused).then_some(due_after_ms);
            if stored.run != schedule.runs.last().map_or(0, |(run, _)| *run) {
                if schedule.runs.iter().rev().take(2).any(|(_, ms)| *ms == run_ms) {
                    violation(RULE, format!("{name} repeats its run of {run_ms} ms"));
                }
                schedule.runs.push((stored.run, run_ms));
                let old = state.vms().filter(|vm| is_known && vm.created_ms <= run_ms);
                schedule.owed = old.map(|vm| uuid_of(vm).to_owned()).collect();
            }
            // Released levels skip a VM whose creation a clock step has moved behind the run.
            let is_old = |vm: &Vm| state.feature_level() >= BACKUP_HEALTH || vm.created_ms <= run_ms;
            schedule.owed.retain(|uuid| {
                state
                    .vm_with_uuid(uuid)
                    .is_some_and(|vm| selects(&policy, vm) && is_old(vm))
            });
            let own = begun
                .iter()
                .filter(|one| one.title.ends_with(&format!(" for policy {name}")))
                .filter(|one| is_known || !uses_other_store(state, one, &policy));
            let vms = own
                .flat_map(|one| &one.subjects)
                .filter_map(|subject| subject.strip_prefix("vm/"));
            for (vm, uuid) in vms.filter_map(|vm| Some((vm, uuid_of(state.vm(vm)?)))) {
                schedule.owed.remove(uuid);
                let count = schedule.begun.entry(uuid.to_owned()).or_default();
                *count += 1;
                if *count > schedule.runs.len() {
                    violation(RULE, format!("{vm} gets more backups than {name} has had runs"));
                }
            }
            self.policies.insert(key, schedule);
        }
    }

    /// A run or a backup that is missing at the cluster's time `now_ms`.
    pub(super) fn unsettled(&self, state: &State, now_ms: u64) -> Option<Unsettled> {
        let latest = |minute: u64| now_ms - (now_ms - minute * MINUTE_MS) % DAY_MS;
        let due_ms = POLICY_MINUTES.into_iter().map(latest).max()?;
        let statuses = state.backup_statuses(|_, _| true);
        let is_idle = |uuid: &&String| {
            statuses
                .iter()
                .all(|status| status.uuid != **uuid || status.operation.is_empty())
        };
        self.policies.iter().find_map(|((name, ..), schedule)| {
            if schedule.due_after_ms? < due_ms && schedule.runs.iter().all(|(_, ms)| *ms != due_ms) {
                return Some((RULE, format!("{name} has skipped its run of {due_ms} ms")));
            }
            let uuid = schedule.owed.iter().find(is_idle)?;
            Some((
                RULE,
                format!(
                    "the last run of {name} has skipped {}",
                    state.backup_owner(uuid)?.0
                ),
            ))
        })
    }
}
