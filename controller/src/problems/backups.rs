//! Problems of backup stores, and those that `drover_state` finds in the backups of each VM.

use drover_proto::backups::problem;
use drover_proto::text;
use drover_proto::v1::{BackupProblem, BackupStatus, BackupStore};
use drover_state::{State, host_of, occupies};

use super::finding::{Finding, Origin, reference};
use super::kinds;

/// Number of missed backups of the cluster's state that are a problem.
const MISSED_CLUSTER_BACKUPS: u64 = 3;

/// The time of the last backup of the cluster's state, or else of the store's creation, and the interval, both in
/// milliseconds. `None` if the store gets no such backups.
pub(crate) fn cluster_backup_times(store: &BackupStore) -> Option<(u64, u64)> {
    let interval_ms = u64::from(store.cluster_backup_minutes) * 60_000;
    (interval_ms > 0 && !store.read_only())
        .then(|| (store.cluster_backup_ms.max(store.created_ms), interval_ms))
}

fn subject(store: &str) -> String {
    format!("store/{store}")
}

/// The store's failure, if it has one.
fn origin_in(store: &BackupStore) -> Origin {
    match store.failure {
        Some(_) => Origin::Problem(reference(&kinds::BACKUP_STORE_FAILED, &subject(&store.name))),
        None => Origin::Own,
    }
}

pub(super) fn find(state: &State, now_ms: u64) -> Vec<Finding> {
    let mut found = Vec::new();
    for store in state.backup_stores() {
        let name = &store.name;
        if let Some(why) = &store.failure {
            let title = format!("Backup store {name} cannot be opened");
            found.push(Finding::new(&kinds::BACKUP_STORE_FAILED, &subject(name), title).reason(Some(why)));
        }
        let due_ms = cluster_backup_times(store)
            .map(|(last_ms, interval_ms)| last_ms.saturating_add(MISSED_CLUSTER_BACKUPS * interval_ms));
        if let Some(due_ms) = due_ms.filter(|due_ms| *due_ms < now_ms) {
            let title = format!("Store {name} lacks the last three backups of the cluster's state");
            let finding = Finding::new(&kinds::CLUSTER_BACKUP_OLD, &subject(name), title).since(due_ms);
            found.push(
                finding
                    .reason(store.cluster_backup_failure.as_ref())
                    .origin(origin_in(store)),
            );
        }
    }
    found
}

/// The problems of the VMs' backups. In a cluster with a store, this examines every VM.
pub(super) fn scan(state: &State) -> Vec<Finding> {
    let mut found = Vec::new();
    if state.backup_stores().next().is_none() {
        return found;
    }
    for status in state.backup_statuses(|_, _| true) {
        found.extend((status.problems.iter()).filter_map(|problem| of_vm(state, &status, problem)));
    }
    for store in state.backup_stores() {
        let blocks = state.untracked_blocks(&store.name);
        if blocks > 0 {
            let title = format!("Earlier backups in store {} may lack changes", store.name);
            let finding = Finding::new(&kinds::BACKUP_UNTRACKED_BLOCKS, &subject(&store.name), title);
            found.push(finding.detail(format!("changed blocks that only an audit has found: {blocks}")));
        }
    }
    found
}

/// `None` for a store's failure, which is listed once.
fn of_vm(state: &State, status: &BackupStatus, found: &BackupProblem) -> Option<Finding> {
    let (kind, predicate) = match found.kind.as_str() {
        problem::DAMAGED | problem::MISSING => (&kinds::BACKUP_DAMAGED, "has damaged or missing backups"),
        problem::FAILED => (&kinds::BACKUP_FAILED, "could not be backed up"),
        problem::OVERDUE => (&kinds::BACKUP_OVERDUE, "has overdue backups"),
        problem::UNSCHEDULED => (&kinds::BACKUP_UNSCHEDULED, "has no scheduled backups"),
        problem::DEGRADED => (&kinds::BACKUP_DEGRADED, "has a degraded backup"),
        problem::MAINTENANCE_FAILED => (
            &kinds::BACKUP_MAINTENANCE_FAILED,
            "has backups that could not be pruned or verified",
        ),
        _ => return None,
    };
    let vm = state.vm(&status.vm).filter(|_| !status.vm_deleted);
    let mut finding = match vm {
        Some(vm) => Finding::of_vm(kind, vm, predicate),
        None => Finding::new(
            kind,
            &format!("backups/{}", status.uuid),
            format!("The deleted VM {} {predicate}", status.vm),
        ),
    };
    if matches!(found.kind.as_str(), problem::FAILED | problem::OVERDUE) {
        finding = match vm.filter(|vm| occupies(vm) && !state.host_is_reachable(host_of(vm))) {
            Some(vm) => finding.on_host(host_of(vm)),
            None => finding.origin(origin_in(
                state.backup_stores().find(|store| store.name == status.store)?,
            )),
        };
    }
    if found.kind == problem::FAILED {
        finding = finding.since(status.failed_ms);
    }
    finding = finding.reason(found.reason.as_ref());
    if found.kind == problem::UNSCHEDULED {
        return Some(finding);
    }
    let detail = text!["store ", &status.store, ": ", &finding.detail];
    Some(finding.detail(detail))
}
