//! Resolves VM names to their backups, and reports the backup status without querying a store.
//!
//! Backups belong to a VM's UUID. Team access depends on the VM's labels, now or at its deletion, and never on data
//! from a repository. So the backups of a VM unknown to this cluster need a cluster-wide role.

use std::collections::BTreeSet;

use drover_proto::v1::{BackupPolicy, BackupRecord, BackupStatus, StoredBackupPolicy, Vm};
use drover_proto::{ApiError, Code};

use crate::fields::quoted;
use crate::state::backups::{RecordBy, TaskBy, is_read, policy_of};
use crate::state::index::VmBy;
use crate::state::{State, spec_of};
use crate::vms::uuid::{self, uuid_of};

/// The error for an unknown VM, and for one whose backups the caller may not see.
pub fn backups_not_found(vm: &str) -> ApiError {
    let message = format!(
        "no backups of a VM {} were found; for a deleted VM, specify its UUID from `ctl backup list`",
        quoted(vm)
    );
    ApiError::new(Code::VmNotFound, message).field("vm")
}

pub(crate) fn selects(policy: &BackupPolicy, vm: &Vm) -> bool {
    let labels = &spec_of(vm).labels;
    !vm.deleting && policy.labels.iter().all(|label| labels.contains(label))
}

impl State {
    /// The VM that has this UUID.
    pub fn vm_with_uuid(&self, uuid: &str) -> Option<&Vm> {
        self.vms.find(VmBy::Uuid, uuid).next()
    }

    /// Resolves a VM name or UUID to UUIDs: that of the existing VM, or else those of deleted VMs with this name.
    pub fn backed_up_uuids(&self, vm: &str) -> Vec<String> {
        if let Some(vm) = self.vm(vm) {
            return vec![uuid_of(vm).to_owned()];
        }
        if uuid::is_valid(vm) {
            return vec![vm.to_owned()];
        }
        let deleted = self.backups.records.find(RecordBy::Name, vm);
        let uuids: BTreeSet<String> = deleted.map(|record| record.uuid.clone()).collect();
        uuids.into_iter().collect()
    }

    /// The current or last known name and labels of the VM with this UUID. `None` if the VM is unknown.
    pub fn backup_owner(&self, uuid: &str) -> Option<(&str, &[String])> {
        if let Some(spec) = self.vm_with_uuid(uuid).map(spec_of) {
            return Some((spec.name.as_str(), spec.labels.as_slice()));
        }
        let mut records = self.backups.records_of(uuid).into_iter();
        let record = records.find(|record| !record.vm.is_empty())?;
        Some((record.vm.as_str(), record.labels.as_slice()))
    }

    /// The store's policies that select the VM.
    pub(crate) fn policies_for(&self, store: &str, vm: &Vm) -> Vec<&StoredBackupPolicy> {
        let all = self.backup_policies();
        all.filter(|stored| policy_of(stored).store == store && selects(policy_of(stored), vm))
            .collect()
    }

    /// The backup status of each VM in each store, deleted VMs last. `wanted` filters VMs by UUID and labels.
    pub fn backup_statuses(&self, wanted: impl Fn(&str, &[String]) -> bool) -> Vec<BackupStatus> {
        let mut statuses = Vec::new();
        for vm in self.vms().filter(|vm| wanted(uuid_of(vm), &spec_of(vm).labels)) {
            let before = statuses.len();
            let stores = self.backups.stores.keys();
            statuses.extend(stores.filter_map(|store| self.status_in(store, vm)));
            if statuses.len() == before {
                statuses.push(BackupStatus {
                    vm: spec_of(vm).name.clone(),
                    uuid: uuid_of(vm).to_owned(),
                    ..BackupStatus::default()
                });
            }
        }
        let deleted = self.backups.records.find(RecordBy::Deleted, "");
        let deleted = deleted.filter(|record| {
            !record.vm.is_empty() && record.last_good.is_some() && wanted(&record.uuid, &record.labels)
        });
        statuses.extend(deleted.map(|record| self.status_of(record)));
        statuses
    }

    /// Number of changed blocks that change tracking missed, per the last audits of the store's existing VMs.
    pub fn untracked_blocks(&self, store: &str) -> u64 {
        let records = self.backups.records.values();
        let own = records.filter(|record| record.store == store && record.deleted_event == 0);
        own.map(|record| record.untracked_blocks)
            .fold(0, u64::saturating_add)
    }

    fn status_in(&self, store: &str, vm: &Vm) -> Option<BackupStatus> {
        let policies = self.policies_for(store, vm);
        let record = self.backups.record(uuid_of(vm), store);
        if record.is_none() && policies.is_empty() {
            return None;
        }
        let good_event = record.map_or(0, |record| record.good_event);
        let is_overdue = |stored: &&StoredBackupPolicy| {
            let has_missed = good_event < stored.previous_run && vm.created_ms <= stored.previous_run_ms;
            has_missed && !policy_of(stored).paused
        };
        Some(BackupStatus {
            vm: spec_of(vm).name.clone(),
            uuid: uuid_of(vm).to_owned(),
            store: store.to_owned(),
            policies: (policies.iter())
                .map(|stored| policy_of(stored).name.clone())
                .collect(),
            // The record may say "deleted" for a VM that a restored cluster has since found running.
            vm_deleted: false,
            overdue: policies.iter().any(is_overdue),
            ..record.map(|record| self.status_of(record)).unwrap_or_default()
        })
    }

    fn status_of(&self, record: &BackupRecord) -> BackupStatus {
        let tasks = self.backups.tasks.find(TaskBy::Vm, &record.uuid);
        let own = tasks.filter(|task| task.uuid == record.uuid && task.store == record.store);
        let task = own.min_by_key(|task| (task.host.is_empty(), is_read(task)));
        BackupStatus {
            vm: record.vm.clone(),
            uuid: record.uuid.clone(),
            store: record.store.clone(),
            last_good: record.last_good.clone(),
            failure: record.failure.clone(),
            failed_ms: record.failed_ms,
            verified_ms: record.verified_ms,
            maintenance_failure: record.maintenance_failure.clone(),
            operation: task.map(|task| format!("o{}", task.number)).unwrap_or_default(),
            vm_deleted: record.deleted_event > 0,
            ..BackupStatus::default()
        }
    }
}
