//! Resolves VM names to their backups, and reports the backup status without querying a store.
//!
//! Backups belong to a VM's UUID. Team access depends on the VM's labels, now or at its deletion, and never on data
//! from a repository. So the backups of a VM unknown to this cluster need a cluster-wide role.

use std::collections::BTreeSet;

use drover_proto::backups::{id_text, problem};
use drover_proto::v1::{
    BackupPolicy, BackupRecord, BackupStatus, BackupUsage, StoredBackupPolicy, Vm, VmBackup,
};
use drover_proto::{ApiError, Code};

use crate::backups::health::{expires_ms, has_id, is_foreign, is_in_doubt, newest_missing, outcome};
use crate::backups::problems::{VmBackups, add_uncovered, with_damage};
use crate::fields::{non_empty_or, quoted};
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

fn mark(record: Option<&BackupRecord>, backup: &mut VmBackup) {
    let health = record.and_then(|record| record.health.as_ref());
    backup.protected = health.is_some_and(|health| has_id(&health.protected, &backup.id));
    backup.damage = health
        .filter(|health| has_id(&health.damaged, &backup.id))
        .map(|health| {
            with_damage(format!("backup {} is damaged", backup.id), health)
                .into_reason(Code::BackupDamaged.as_str())
        });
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

    /// UUIDs of other VMs, deleted or renamed, that have backups under this name. It reads all records.
    pub fn backup_namesakes(&self, name: &str) -> Vec<String> {
        let own = self.vm(name).map(uuid_of);
        let records = self.backups.records.values().filter(|record| {
            let has_name = match &record.last_good {
                Some(last) => last.vm == name || record.vm == name,
                None => record.vm == name && is_in_doubt(record),
            };
            has_name && !name.is_empty() && own != Some(record.uuid.as_str())
        });
        let mut uuids: Vec<String> = records.map(|record| record.uuid.clone()).collect();
        uuids.dedup();
        uuids
    }

    /// The record of a VM's backups in a store.
    pub fn backup_record(&self, uuid: &str, store: &str) -> Option<&BackupRecord> {
        self.backups.record(uuid, store)
    }

    /// The ID of a recorded backup in `store` that is newer than `found`, or may be. A missing backup's time is unknown.
    pub fn backup_after(&self, found: &VmBackup, store: &str) -> Option<String> {
        let record = self.backups.record(&found.uuid, store)?;
        let missing = record.health.iter().flat_map(newest_missing).next();
        let last_good = record.last_good.as_ref().filter(|last| {
            // The order in `known` holds even if the clock was set back.
            let known = record
                .health
                .iter()
                .flat_map(|health| &health.known)
                .copied()
                .map(id_text);
            last.time_ms >= found.time_ms || known.skip_while(|id| *id != last.id).any(|id| id == found.id)
        });
        let newest = missing
            .map(id_text)
            .or_else(|| last_good.map(|last| last.id.clone()));
        newest.filter(|id| *id != found.id)
    }

    /// Whether a host is reading a backup from the store.
    pub fn is_restoring_from(&self, store: &str) -> bool {
        self.backups.tasks.find(TaskBy::Store, store).any(is_read)
    }

    /// Sets the backup's `protected` and `damage` from its record.
    pub fn mark_backup(&self, backup: &mut VmBackup) {
        mark(self.backups.record(&backup.uuid, &backup.store), backup);
    }

    /// The space that the backups of all recorded VMs take in the store. `None` until a job has measured any.
    pub fn backup_usage(&self, store: &str) -> Option<BackupUsage> {
        let records = self
            .backups
            .records
            .values()
            .filter(|record| record.store == store);
        let usages = records.filter_map(|record| record.health.as_ref()?.usage);
        usages.reduce(|sum, usage| BackupUsage {
            stored_bytes: sum.stored_bytes.saturating_add(usage.stored_bytes),
            unused_bytes: sum.unused_bytes.saturating_add(usage.unused_bytes),
        })
    }

    /// The policies of all stores that select the VM.
    pub(crate) fn policies_selecting(&self, vm: &Vm) -> Vec<&StoredBackupPolicy> {
        let all = self.backup_policies();
        all.filter(|stored| selects(policy_of(stored), vm)).collect()
    }

    /// The VMs that the policy selects, even if it is paused.
    pub fn vms_of_backup_policy(&self, policy: &BackupPolicy) -> Vec<&Vm> {
        let mut vms = match policy.labels.is_empty() {
            true => self.vms().collect(),
            false => self.selected_vms(&policy.labels.join(","), None),
        };
        vms.retain(|vm| selects(policy, vm));
        vms
    }

    /// The backup status of each VM in each store, deleted VMs last. `wanted` filters VMs by UUID and labels.
    pub fn backup_statuses(&self, wanted: impl Fn(&str, &[String]) -> bool) -> Vec<BackupStatus> {
        let mut statuses = Vec::new();
        for vm in self.vms().filter(|vm| wanted(uuid_of(vm), &spec_of(vm).labels)) {
            let before = statuses.len();
            let selecting = self.policies_selecting(vm);
            for store in self.backup_stores() {
                let backups = VmBackups {
                    store,
                    vm: Some(vm),
                    record: self.backups.record(uuid_of(vm), &store.name),
                    selecting: &selecting,
                };
                if backups.record.is_some() || backups.policies().next().is_some() {
                    statuses.push(self.status_of(&backups));
                }
            }
            if statuses.len() == before {
                statuses.push(BackupStatus {
                    vm: spec_of(vm).name.clone(),
                    uuid: uuid_of(vm).to_owned(),
                    excluded: self.excluded_volumes(vm),
                    ..BackupStatus::default()
                });
            }
            for status in &mut statuses[before..] {
                add_uncovered(self, vm, &selecting, &mut status.problems);
            }
        }
        for record in self.backups.records.find(RecordBy::Deleted, "") {
            let is_listed = is_in_doubt(record) || !is_foreign(record) && record.last_good.is_some();
            // The record may say "deleted" for a VM that a restored cluster has since found running.
            if is_listed
                && wanted(&record.uuid, &record.labels)
                && self.vm_with_uuid(&record.uuid).is_none()
                && let Some(store) = self.backups.store(&record.store)
            {
                statuses.push(self.status_of(&VmBackups {
                    store,
                    vm: None,
                    record: Some(record),
                    selecting: &[],
                }));
            }
        }
        statuses
    }

    /// Number of changed blocks that change tracking missed, per the last audits of the store's existing VMs.
    pub fn untracked_blocks(&self, store: &str) -> u64 {
        let records = self.backups.records.values();
        let own = records.filter(|record| record.store == store && record.deleted_event == 0);
        own.map(|record| record.untracked_blocks)
            .fold(0, u64::saturating_add)
    }

    /// Names of the VM's volumes that its backups leave out.
    pub(crate) fn excluded_volumes(&self, vm: &Vm) -> Vec<String> {
        let volumes = spec_of(vm)
            .disks
            .iter()
            .filter_map(|disk| self.volume(&disk.volume));
        volumes
            .filter(|volume| volume.backup_excluded)
            .map(|volume| volume.name.clone())
            .collect()
    }

    fn status_of(&self, backups: &VmBackups<'_>) -> BackupStatus {
        let problems = backups.problems();
        let mut status = BackupStatus {
            store: backups.store.name.clone(),
            policies: backups
                .policies()
                .map(|stored| policy_of(stored).name.clone())
                .collect(),
            vm_deleted: backups.vm.is_none(),
            overdue: problems.iter().any(|found| found.kind == problem::OVERDUE),
            ..backups
                .record
                .map(|record| self.recorded_status(backups, record))
                .unwrap_or_default()
        };
        if let Some(vm) = backups.vm {
            (status.vm, status.uuid) = (spec_of(vm).name.clone(), uuid_of(vm).to_owned());
            (status.excluded, status.expires_ms) = (self.excluded_volumes(vm), 0);
        }
        // Older clients do not read `problems`, of which damage and loss are the first.
        if backups.record.is_some_and(is_in_doubt) {
            status.maintenance_failure = problems.first().and_then(|worst| worst.reason.clone());
        }
        BackupStatus { problems, ..status }
    }

    fn recorded_status(&self, backups: &VmBackups<'_>, record: &BackupRecord) -> BackupStatus {
        let tasks = self.backups.tasks.find(TaskBy::Vm, &record.uuid);
        let own = tasks.filter(|task| task.uuid == record.uuid && task.store == record.store);
        let task = own.min_by_key(|task| (task.host.is_empty(), is_read(task)));
        let outcomes = backups
            .policies()
            .filter_map(|stored| outcome(record, &policy_of(stored).name));
        let failure = (outcomes.filter_map(|of| Some((of.failed_ms, of.failure.as_ref()?))))
            .chain(record.failure.as_ref().map(|why| (record.failed_ms, why)))
            .max_by_key(|(failed_ms, _)| *failed_ms);
        let mut last_good = record.last_good.clone();
        if let Some(last) = &mut last_good {
            mark(Some(record), last);
        }
        BackupStatus {
            vm: non_empty_or(&record.vm, &record.uuid).to_owned(),
            uuid: record.uuid.clone(),
            last_good,
            failure: failure.map(|(_, why)| why.clone()),
            failed_ms: failure.map_or(0, |(failed_ms, _)| failed_ms),
            verified_ms: record.verified_ms,
            maintenance_failure: record.maintenance_failure.clone(),
            operation: task.map(|task| format!("o{}", task.number)).unwrap_or_default(),
            usage: record.health.as_ref().and_then(|health| health.usage),
            expires_ms: expires_ms(backups.store, record).unwrap_or(0),
            ..BackupStatus::default()
        }
    }
}
