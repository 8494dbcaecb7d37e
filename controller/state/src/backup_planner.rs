//! Decides which backup work begins next. It runs on the leader, because it reads all VMs, which `apply` must not do.
//!
//! Restores come first, then the other requests of users, then retries, and then the scheduled work that has waited
//! longest. Scheduled work becomes an operation only when the concurrency limits allow it to start. Last come the
//! events for problems that have begun or ended.

use std::collections::{BTreeMap, HashMap};

use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    AnnounceBackupProblems, BackupRecord, BackupTask, Command, ScheduleBackup, StartBackupTask,
    StoredBackupPolicy,
};

use crate::apply::apply;
use crate::backups::catalog::selects;
use crate::backups::due::{due_since, maintenance, scheduled_task};
use crate::backups::health::can_survey;
use crate::backups::problems::VmBackups;
use crate::backups::tasks::{has_room, host_for, is_fatal};
use crate::levels::BACKUP_HEALTH;
use crate::state::backups::{TaskBy, is_read, policy_of};
use crate::state::{State, spec_of};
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
    if !with_schedule || state.backups.records.is_empty() && state.backups.policies.is_empty() {
        return plan.commands;
    }
    let (due, news) = scan(&plan.state, now_ms);
    for (_, mut asked) in due {
        if !plan.is_full() && scheduled_task(&plan.state, &asked, now_ms).is_some() {
            let owner = state.backup_owner(&asked.uuid);
            asked.vm = owner.map_or(asked.uuid.as_str(), |(name, _)| name).to_owned();
            plan.add(Kind::ScheduleBackup(asked));
        }
    }
    let room = COMMANDS_MAX.saturating_sub(plan.commands.len());
    plan.commands
        .extend(news.into_iter().take(room).map(Kind::AnnounceBackupProblems));
    plan.commands
}

/// Visits the backups of each VM in each store, with the VM's UUID. An idle leader does this regularly, so it reads each
/// table once, and neither searches a table nor allocates for a VM.
fn visit_backups(state: &State, mut visit: impl FnMut(&str, &VmBackups<'_>)) {
    let mut by_label: BTreeMap<&str, Vec<&StoredBackupPolicy>> = BTreeMap::new();
    for stored in state.backup_policies() {
        let label = policy_of(stored).labels.first().map_or("", String::as_str);
        by_label.entry(label).or_default().push(stored);
    }
    let mut records: HashMap<(&str, &str), &BackupRecord> =
        HashMap::with_capacity(state.backups.records.len());
    let mut deleted = Vec::new();
    for record in state.backups.records.values() {
        let key = (record.uuid.as_str(), record.store.as_str());
        records.insert(key, record);
        deleted.extend((record.deleted_event > 0).then_some(key));
    }
    let mut selecting: Vec<&StoredBackupPolicy> = Vec::new();
    for vm in state.vms() {
        let labels = spec_of(vm).labels.iter().map(String::as_str).chain([""]);
        let candidates = labels.filter_map(|label| by_label.get(label)).flatten().copied();
        selecting.clear();
        selecting.extend(candidates.filter(|stored| selects(policy_of(stored), vm)));
        for store in state.backup_stores() {
            let record = records.remove(&(uuid_of(vm), store.name.as_str()));
            visit(
                uuid_of(vm),
                &VmBackups {
                    store,
                    vm: Some(vm),
                    record,
                    selecting: &selecting,
                },
            );
        }
    }
    for record in deleted.iter().filter_map(|key| records.get(key).copied()) {
        if let Some(store) = state.backups.store(&record.store) {
            visit(
                &record.uuid,
                &VmBackups {
                    store,
                    vm: None,
                    record: Some(record),
                    selecting: &[],
                },
            );
        }
    }
}

/// The due work within the concurrency limits, longest waiting first (by the id counter), and the problems to announce.
fn scan(state: &State, now_ms: u64) -> (Vec<(u64, ScheduleBackup)>, Vec<AnnounceBackupProblems>) {
    let of_stores = state.backup_stores().map(|store| (store.name.as_str(), ""));
    let of_policies = state
        .backup_policies()
        .map(policy_of)
        .map(|policy| (policy.store.as_str(), policy.name.as_str()));
    let mut open: Vec<(&str, &str)> = of_stores.chain(of_policies).collect();
    open.retain(|(store, policy)| state.shutdown().is_none() && has_room(state, store, policy));
    let (surveys, announces) = (can_survey(state), state.feature_level >= BACKUP_HEALTH);
    let mut due: Vec<(u64, ScheduleBackup)> = Vec::new();
    let mut news = Vec::new();
    visit_backups(state, |uuid, backups| {
        let store = backups.store.name.as_str();
        if announces && news.len() < COMMANDS_MAX && backups.changed_kinds().is_some() {
            news.push(AnnounceBackupProblems {
                uuid: uuid.to_owned(),
                store: store.to_owned(),
            });
        }
        if !open.contains(&(store, "")) {
            return;
        }
        let work = |policy: &str| ScheduleBackup {
            uuid: uuid.to_owned(),
            store: store.to_owned(),
            policy: policy.to_owned(),
            vm: String::new(),
        };
        for stored in backups.policies() {
            let policy = policy_of(stored).name.as_str();
            if let Some(since) = backups
                .vm
                .and_then(|vm| due_since(stored, vm, backups.record, now_ms))
                && open.contains(&(store, policy))
            {
                due.push((since, work(policy)));
            }
        }
        if let Some(record) = backups.record
            && maintenance(state, record, now_ms, surveys).is_some()
        {
            due.push((record.maintained_event, work("")));
        }
    });
    due.sort_by_key(|(since, work)| (*since, work.policy.is_empty()));
    (due, news)
}
