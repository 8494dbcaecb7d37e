//! Derives what is wrong with a VM's backups. The status, its events and the alerts all come from here. A VM that never
//! had scheduled backups is `unscheduled` without an event, because no record of it could remember the announcement.
//!
//! The leader examines every VM, so finding the problems formats no text, and allocates nothing if there are none.

use drover_proto::backups::{id_text, problem};
use drover_proto::text::Text;
use drover_proto::v1::{
    BackupHealth, BackupProblem, BackupRecord, BackupStore, Reason, StoredBackupPolicy, Vm,
};
use drover_proto::{Code, text};

use crate::backups::health::{is_damage, outcome};
use crate::fields::listed;
use crate::state::backups::policy_of;
use crate::state::{State, spec_of};

/// The label of a VM that is meant to have no scheduled backups.
const NO_BACKUPS_LABEL: &str = "backup=none";

/// One VM's backups in one store.
pub(crate) struct VmBackups<'a> {
    pub(crate) store: &'a BackupStore,
    /// `None` if the VM does not exist.
    pub(crate) vm: Option<&'a Vm>,
    pub(crate) record: Option<&'a BackupRecord>,
    /// The policies of all stores that select the VM.
    pub(crate) selecting: &'a [&'a StoredBackupPolicy],
}

/// A problem's cause. Each `&str` is the name of a policy, or empty.
#[derive(Clone, Copy)]
enum Problem<'a> {
    Damaged(&'a BackupHealth),
    Suspected(&'a Reason),
    Missing(&'a BackupHealth),
    StoreFailed(&'a Reason),
    Failed(&'a str, &'a Reason),
    Overdue(&'a str),
    Unscheduled,
    Degraded(&'a str, &'a Reason),
    Unaudited(&'a Reason),
    MaintenanceFailed(&'a Reason),
}

impl<'a> VmBackups<'a> {
    /// The store's policies that select the VM.
    pub(crate) fn policies(&self) -> impl Iterator<Item = &'a StoredBackupPolicy> + use<'a> {
        let store = self.store;
        (self.selecting.iter().copied()).filter(move |stored| policy_of(stored).store == store.name)
    }

    /// All problems, the worst first.
    pub(crate) fn problems(&self) -> Vec<BackupProblem> {
        self.causes()
            .into_iter()
            .map(|cause| cause.described(self.store))
            .collect()
    }

    /// The kinds of the problems, if events have announced other ones. A store's failure has an event of its own.
    pub(crate) fn changed_kinds(&self) -> Option<Vec<&'static str>> {
        let kinds = self.causes().into_iter().map(Problem::kind);
        let mut kinds: Vec<&'static str> = kinds.filter(|kind| *kind != problem::STORE_FAILED).collect();
        kinds.dedup();
        let announced = self.record.into_iter().flat_map(|record| &record.announced);
        let has_changed = announced.map(String::as_str).ne(kinds.iter().copied());
        has_changed.then_some(kinds)
    }

    fn causes(&self) -> Vec<Problem<'a>> {
        let health = self.record.and_then(|record| record.health.as_ref());
        let suspected = self.record.and_then(|record| record.suspected_damage.as_ref());
        let maintenance = self.record.and_then(|record| record.maintenance_failure.as_ref());
        let mut all = Vec::new();
        all.extend(
            health
                .filter(|health| !health.damaged.is_empty())
                .map(Problem::Damaged),
        );
        all.extend(
            suspected
                .or(maintenance.filter(|why| is_damage(why)))
                .map(Problem::Suspected),
        );
        all.extend(
            health
                .filter(|health| !health.missing.is_empty())
                .map(Problem::Missing),
        );
        all.extend(self.store.failure.as_ref().map(Problem::StoreFailed));
        // Only another backup mends these problems, and a deleted VM gets none.
        if let Some(vm) = self.vm {
            self.add_failures(&mut all);
            self.add_staleness(vm, &mut all);
            self.add_warnings(&mut all);
        }
        all.extend(
            maintenance
                .filter(|why| !is_damage(why))
                .map(Problem::MaintenanceFailed),
        );
        all
    }

    fn add_failures(&self, all: &mut Vec<Problem<'a>>) {
        let Some(record) = self.record else { return };
        for of in self
            .policies()
            .filter_map(|stored| outcome(record, &policy_of(stored).name))
        {
            all.extend(of.failure.as_ref().map(|why| Problem::Failed(&of.policy, why)));
        }
        all.extend(record.failure.as_ref().map(|why| Problem::Failed("", why)));
    }

    fn add_staleness(&self, vm: &Vm, all: &mut Vec<Problem<'a>>) {
        for stored in self.policies() {
            let policy = policy_of(stored);
            let good_event = self.record.map_or(0, |record| {
                outcome(record, &policy.name).map_or(record.good_event, |own| own.good_event)
            });
            if good_event < stored.previous_run && vm.created_ms <= stored.previous_run_ms && !policy.paused {
                all.push(Problem::Overdue(&policy.name));
            }
        }
        if self.record.is_some_and(|record| !record.runs.is_empty()) && lacks_policy(vm, self.selecting) {
            all.push(Problem::Unscheduled);
        }
    }

    fn add_warnings(&self, all: &mut Vec<Problem<'a>>) {
        let Some(record) = self.record else { return };
        for of in self
            .policies()
            .filter_map(|stored| outcome(record, &policy_of(stored).name))
        {
            all.extend(of.warnings.iter().map(|why| Problem::Degraded(&of.policy, why)));
        }
        for why in record.last_good.iter().flat_map(|last| &last.warnings) {
            if !all
                .iter()
                .any(|known| matches!(known, Problem::Degraded(_, same) if *same == why))
            {
                all.push(Problem::Degraded("", why));
            }
        }
        if self.policies().any(|stored| policy_of(stored).audit_days > 0) {
            all.extend(record.audit_failure.as_ref().map(Problem::Unaudited));
        }
    }
}

/// Whether no active policy selects the VM, and it has not opted out.
fn lacks_policy(vm: &Vm, selecting: &[&StoredBackupPolicy]) -> bool {
    selecting.iter().all(|stored| policy_of(stored).paused)
        && !vm.deleting
        && spec_of(vm).labels.iter().all(|label| label != NO_BACKUPS_LABEL)
}

/// Adds `unscheduled` to the VM's `problems` if the cluster has a store, and no policy covers a disk that is not excluded.
pub(crate) fn add_uncovered(
    state: &State,
    vm: &Vm,
    selecting: &[&StoredBackupPolicy],
    problems: &mut Vec<BackupProblem>,
) {
    let mut volumes = spec_of(vm)
        .guest_disks()
        .filter_map(|disk| state.volume(&disk.volume));
    if state.backups.stores.is_empty()
        || !lacks_policy(vm, selecting)
        || volumes.all(|volume| volume.backup_excluded)
        || problems.iter().any(|found| found.kind == problem::UNSCHEDULED)
    {
        return;
    }
    let message = text![
        "no active policy selects the VM; change its labels or a policy, or opt out with the label ",
        NO_BACKUPS_LABEL
    ];
    let is_milder = |found: &BackupProblem| {
        matches!(
            found.kind.as_str(),
            problem::DEGRADED | problem::MAINTENANCE_FAILED
        )
    };
    let place = problems.iter().position(is_milder).unwrap_or(problems.len());
    let uncovered = BackupProblem {
        kind: problem::UNSCHEDULED.to_owned(),
        policy: String::new(),
        reason: Some(message.into_reason(Code::BackupStale.as_str())),
    };
    problems.insert(place, uncovered);
}

impl State {
    /// Why no store holds a backup of the cluster's state that is being renewed; `None` if one does.
    pub fn missing_cluster_backup(&self) -> Option<Reason> {
        let receives = |store: &&BackupStore| store.cluster_backup_minutes > 0 && !store.read_only();
        let mut stores = self.backup_stores().filter(receives).peekable();
        let message = if self.backups.stores.is_empty() {
            "the cluster's state is saved in no backup store; add one with `ctl backup store add`"
        } else if stores.peek().is_none() {
            "no backup store receives the cluster's state; run `ctl backup store set STORE --cluster-backup-minutes 60` for a writable store"
        } else if stores.all(|store| store.cluster_backup_ms == 0) {
            "no backup store has received the cluster's state yet; see `ctl backup store list`"
        } else {
            return None;
        };
        Some(text![message].into_reason(Code::BackupNotFound.as_str()))
    }
}

/// A worker's words, which teams must not see, because they may name a server or a folder.
fn worker_words(why: &Reason) -> Text {
    Text::by_administrator(&why.message)
}

/// `summary`, followed by the cause of the damage if that is known.
pub(crate) fn with_damage(summary: String, health: &BackupHealth) -> Text {
    match &health.damage {
        Some(why) => text![summary, " (", worker_words(why), ")"],
        None => summary.into(),
    }
}

pub(crate) fn store_failure(store: &str, why: &Reason) -> Reason {
    text!["backup store ", store, " cannot be opened: ", worker_words(why)].into_reason(&why.code)
}

fn listed_ids(ids: &[u32]) -> String {
    listed(&ids.iter().copied().map(id_text).collect::<Vec<_>>())
}

const LOSS_REMEDY: &str =
    "; repair the store and run `ctl backup verify`, or give them up with `ctl backup prune --damaged`";

fn damage_remedy(store: &BackupStore) -> &'static str {
    match store.read_only() || store.append_only {
        true => "; ask the store's owner to repair or delete them, then run `ctl backup verify`",
        false => LOSS_REMEDY,
    }
}

impl Problem<'_> {
    fn kind(self) -> &'static str {
        match self {
            Self::Damaged(_) | Self::Suspected(_) => problem::DAMAGED,
            Self::Missing(_) => problem::MISSING,
            Self::StoreFailed(_) => problem::STORE_FAILED,
            Self::Failed(..) => problem::FAILED,
            Self::Overdue(_) => problem::OVERDUE,
            Self::Unscheduled => problem::UNSCHEDULED,
            Self::Degraded(..) | Self::Unaudited(_) => problem::DEGRADED,
            Self::MaintenanceFailed(_) => problem::MAINTENANCE_FAILED,
        }
    }

    fn reason(self, store: &BackupStore) -> Reason {
        let (code, message) = match self {
            Self::Failed(_, why) | Self::Degraded(_, why) | Self::MaintenanceFailed(why) => {
                return why.clone();
            }
            Self::StoreFailed(why) => return store_failure(&store.name, why),
            Self::Damaged(health) => {
                let summary = format!("these backups are damaged: {}", listed_ids(&health.damaged));
                (
                    Code::BackupDamaged,
                    with_damage(summary, health).and(damage_remedy(store)),
                )
            }
            Self::Suspected(why) => (
                Code::BackupDamaged,
                text![
                    "backups may be damaged (",
                    worker_words(why),
                    "); `ctl backup verify` finds out which"
                ],
            ),
            Self::Missing(health) => (
                Code::BackupNotFound,
                text![
                    "these backups are missing from the store: ",
                    listed_ids(&health.missing),
                    LOSS_REMEDY
                ],
            ),
            Self::Overdue(policy) => (
                Code::BackupStale,
                text![
                    "the last two runs of policy ",
                    policy,
                    " have produced no backup; see `ctl events`"
                ],
            ),
            Self::Unscheduled => (
                Code::BackupStale,
                text![
                    "no active policy selects the VM any more; change its labels or a policy, or confirm this with the label ",
                    NO_BACKUPS_LABEL
                ],
            ),
            Self::Unaudited(why) => (Code::BackupDegraded, text!["the last audit was given up: ", why]),
        };
        message.into_reason(code.as_str())
    }

    fn described(self, store: &BackupStore) -> BackupProblem {
        let policy = match self {
            Self::Failed(policy, _) | Self::Overdue(policy) | Self::Degraded(policy, _) => policy,
            _ => "",
        };
        BackupProblem {
            kind: self.kind().to_owned(),
            policy: policy.to_owned(),
            reason: Some(self.reason(store)),
        }
    }
}
