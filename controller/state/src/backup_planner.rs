//! Decides which backup work begins next. It runs on the leader, because it reads all VMs, which `apply` must not do.
//!
//! Restores come first, then the other requests of users, then retries, and then the scheduled work that has waited
//! longest. Scheduled work becomes an operation only when the concurrency limits allow it to start.

use drover_proto::v1::command::Kind;
use drover_proto::v1::{BackupTask, Command, ScheduleBackup, StartBackupTask, Vm};

use crate::apply::apply;
use crate::backups::due::{due_since, maintenance, scheduled_task};
use crate::backups::tasks::{has_room, host_for, is_fatal};
use crate::state::State;
use crate::state::backups::{TaskBy, is_read, policy_of};
use crate::state::index::VmBy;
use crate::vms::uuid::uuid_of;

/// Maximum number of commands in one plan. The remaining work goes into the next plan.
const COMMANDS_MAX: usize = 64;

/// Each command is applied to a copy of the state, so that later commands see which concurrency slots are in use.
struct Plan {
    state: State,
    now_ms: u64,
    commands: Vec<Kind>,
}

impl Plan {
    fn add(&mut self, kind: Kind) {
        let command = Command {
            now_ms: self.state.stamp_at(self.now_ms),
            caller: "leader".to_owned(),
            kind: Some(kind.clone()),
            ..Command::default()
        };
        if apply(&mut self.state, &command).0.error.is_none() {
            self.commands.push(kind);
        }
    }

    fn is_full(&self) -> bool {
        self.commands.len() >= COMMANDS_MAX
    }
}

/// The commands to propose at cluster time `now_ms`, in order. If `with_schedule` is false, only waiting operations are
/// planned, and no scheduled work starts.
pub fn plan(state: &State, now_ms: u64, with_schedule: bool) -> Vec<Kind> {
    let mut plan = Plan {
        state: state.clone(),
        now_ms,
        commands: Vec::new(),
    };
    let waiting = state.backups.tasks.find(TaskBy::Waiting, "");
    let mut waiting: Vec<&BackupTask> = waiting.filter(|task| task.retry_ms <= now_ms).collect();
    waiting.sort_by_key(|task| (task.scheduled, !is_read(task)));
    for task in waiting {
        if !plan.is_full()
            && host_for(&plan.state, task)
                .err()
                .is_none_or(|fault| is_fatal(&fault))
        {
            plan.add(Kind::StartBackupTask(StartBackupTask {
                task: task.number,
                attempts: task.attempts,
            }));
        }
    }
    if !with_schedule {
        return plan.commands;
    }
    for (_, mut asked) in due_work(&plan.state, now_ms) {
        if !plan.is_full() && scheduled_task(&plan.state, &asked, now_ms).is_some() {
            let owner = state.backup_owner(&asked.uuid);
            asked.vm = owner.map_or(asked.uuid.as_str(), |(name, _)| name).to_owned();
            plan.add(Kind::ScheduleBackup(asked));
        }
    }
    plan.commands
}

/// The due work in stores below their concurrency limit, longest waiting first (by event number).
fn due_work(state: &State, now_ms: u64) -> Vec<(u64, ScheduleBackup)> {
    let work = |uuid: &str, store: &str, policy: &str| ScheduleBackup {
        uuid: uuid.to_owned(),
        store: store.to_owned(),
        policy: policy.to_owned(),
        vm: String::new(),
    };
    let mut due = Vec::new();
    for stored in state.backup_policies() {
        let policy = policy_of(stored);
        if stored.run == 0 || !has_room(state, &policy.store, &policy.name) {
            continue;
        }
        let vms: Vec<&Vm> = match policy.labels.first() {
            Some(label) => state.vms.find(VmBy::Label, label).collect(),
            None => state.vms().collect(),
        };
        for vm in vms {
            if let Some(since) = due_since(state, stored, vm) {
                due.push((since, work(uuid_of(vm), &policy.store, &policy.name)));
            }
        }
    }
    let stores = state.backups.stores.keys();
    let open: Vec<&String> = stores.filter(|store| has_room(state, store, "")).collect();
    for record in state.backups.records.values() {
        if open.contains(&&record.store) && maintenance(state, record, now_ms).is_some() {
            due.push((record.maintained_event, work(&record.uuid, &record.store, "")));
        }
    }
    due.sort_by_key(|(since, _)| *since);
    due
}
