//! The tables of VM backups, and their indexes. `crate::backups` has the rules.

use std::collections::BTreeMap;

use drover_proto::v1::backup_job::Work;
use drover_proto::v1::{
    BackupPolicy, BackupRecord, BackupStore, BackupTask, StoredBackupPolicy, StoredBackupStore,
    StoredBackups, Volume,
};

use crate::state::collections::{CopyOnWrite, Row, Table, Tag};

/// Name of the step that takes a backup. It refers to its VM by UUID, so it does not block renames.
pub(crate) const TAKE_STEP: &str = "take-backup";
/// Name of the step that prunes, verifies or deletes backups. It does not block renames either.
pub(crate) const MAINTAIN_STEP: &str = "maintain-backups";

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Backups {
    pub(crate) stores: CopyOnWrite<BTreeMap<String, StoredBackupStore>>,
    pub(crate) policies: CopyOnWrite<BTreeMap<String, StoredBackupPolicy>>,
    /// Backup records, by VM UUID and store name.
    pub(crate) records: Table<(String, String), BackupRecord>,
    pub(crate) tasks: Table<u64, BackupTask>,
}

impl Backups {
    /// The stored form. `None` without a backup store, so that the state encodes as in earlier versions.
    pub(super) fn stored(&self) -> Option<StoredBackups> {
        (!self.stores.is_empty()).then(|| StoredBackups {
            stores: self.stores.values().cloned().collect(),
            policies: self.policies.values().cloned().collect(),
            records: self.records.values().cloned().collect(),
            tasks: self.tasks.values().cloned().collect(),
        })
    }

    pub(crate) fn store(&self, name: &str) -> Option<&BackupStore> {
        self.stores.get(name).map(store_of)
    }

    pub(crate) fn record(&self, uuid: &str, store: &str) -> Option<&BackupRecord> {
        self.records.get(&(uuid.to_owned(), store.to_owned()))
    }

    /// The VM's records in all stores.
    pub(crate) fn records_of(&self, uuid: &str) -> Vec<&BackupRecord> {
        let later = self.records.starting_at((uuid.to_owned(), String::new()));
        let own = later.take_while(|(key, _)| key.0 == uuid);
        own.map(|(_, record)| record).collect()
    }

    pub(crate) fn count(&self, by: TaskBy, name: &str) -> usize {
        match self.tasks.is_empty() {
            true => 0,
            false => self.tasks.tagged(by, name).len(),
        }
    }
}

pub(crate) fn store_of(stored: &StoredBackupStore) -> &BackupStore {
    stored.store.as_ref().expect("every store has settings")
}

pub(crate) fn policy_of(stored: &StoredBackupPolicy) -> &BackupPolicy {
    stored.policy.as_ref().expect("every policy has settings")
}

pub(crate) fn work_of(task: &BackupTask) -> &Work {
    let work = task.job.as_ref().and_then(|job| job.work.as_ref());
    work.expect("every task has work")
}

pub(crate) fn work_mut(task: &mut BackupTask) -> &mut Work {
    let work = task.job.as_mut().and_then(|job| job.work.as_mut());
    work.expect("every task has work")
}

/// The ID of the task's last attempt.
pub(crate) fn job_id(task: &BackupTask) -> &str {
    task.job.as_ref().map_or("", |job| job.id.as_str())
}

pub(crate) fn is_read(task: &BackupTask) -> bool {
    matches!(work_of(task), Work::Read(_))
}

/// Whether the task needs another attempt.
pub(crate) fn is_waiting(task: &BackupTask) -> bool {
    task.host.is_empty() && !awaits_commit(task) && task.failure.is_none()
}

/// Whether a task that restores or attaches a backup has finished all its jobs and waits for the commit.
pub(crate) fn awaits_commit(task: &BackupTask) -> bool {
    task.filled && task.host.is_empty() && task.image_hosts.is_empty()
}

/// Names of the kernel and initrd images that the task restores on hosts that lack them.
pub(crate) fn restored_images(task: &BackupTask) -> Vec<&str> {
    let Work::Read(read) = work_of(task) else {
        return Vec::new();
    };
    let names = read.disks.iter().map(|disk| disk.image.as_str());
    names.filter(|name| !name.is_empty()).collect()
}

/// The volumes that the task restores, with their backup slots. They are added to the state when all are complete.
pub(crate) fn staged(task: &BackupTask) -> Vec<(u32, &Volume)> {
    let Work::Read(read) = work_of(task) else {
        return Vec::new();
    };
    let disks = read.disks.iter();
    disks
        .filter_map(|disk| Some((disk.slot, disk.volume.as_ref()?)))
        .collect()
}

/// Index keys of the backup tasks table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum TaskBy {
    /// The UUIDs of the backed-up VM and of the VM that receives the restored disks.
    Vm,
    /// The name of the VM that the task restores.
    Restores,
    /// A volume that the task restores, or reads from a stopped VM.
    Volume,
    /// The stored name of a volume that the task restores.
    StoredName,
    Waiting,
    Scheduled,
    /// The host of a running attempt. `Store` and `Policy` also index only running attempts.
    Host,
    Store,
    Policy,
}

impl Row for BackupTask {
    type By = TaskBy;
    type Totals = ();

    fn tags(&self) -> Vec<Tag<'_, TaskBy>> {
        let mut named = vec![
            (TaskBy::Vm, self.uuid.as_str()),
            (TaskBy::Vm, self.target.as_str()),
            (TaskBy::Restores, self.restored_vm.as_str()),
        ];
        if !self.host.is_empty() {
            named.push((TaskBy::Host, self.host.as_str()));
            named.push((TaskBy::Store, self.store.as_str()));
            named.push((TaskBy::Policy, self.policy.as_str()));
        }
        for (_, volume) in staged(self) {
            named.push((TaskBy::Volume, volume.name.as_str()));
            named.push((TaskBy::StoredName, volume.stored_as()));
        }
        if let Work::Take(take) = work_of(self)
            && take.epoch == 0
        {
            let names = take.volumes.iter().map(|volume| volume.name.as_str());
            named.extend(names.map(|name| (TaskBy::Volume, name)));
        }
        named.retain(|(_, name)| !name.is_empty());
        named.extend(is_waiting(self).then_some((TaskBy::Waiting, "")));
        named.extend(self.scheduled.then_some((TaskBy::Scheduled, "")));
        named.into_iter().map(|(by, name)| (by, name, 0)).collect()
    }
}

/// Index keys of the backup records table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RecordBy {
    /// Records of deleted VMs, in order of deletion.
    Deleted,
    /// The last name of a deleted VM.
    Name,
    PruningHost,
    /// The store of an existing VM's backups that await no pruning, in order of their last scheduled maintenance.
    Pruned,
}

impl Row for BackupRecord {
    type By = RecordBy;
    type Totals = ();

    fn tags(&self) -> Vec<Tag<'_, RecordBy>> {
        let (vm, host) = (self.vm.as_str(), self.pruning_host.as_str());
        let is_pruned = !self.needs_pruning && self.deleted_event == 0 && self.last_good.is_some();
        let tags = [
            (self.deleted_event > 0).then_some((RecordBy::Deleted, "", self.deleted_event)),
            (!vm.is_empty()).then_some((RecordBy::Name, vm, 0)),
            (!host.is_empty()).then_some((RecordBy::PruningHost, host, 0)),
            is_pruned.then_some((RecordBy::Pruned, self.store.as_str(), self.maintained_event)),
        ];
        tags.into_iter().flatten().collect()
    }
}
