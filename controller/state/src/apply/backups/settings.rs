//! Adds, changes and removes backup stores and backup policies.

use drover_proto::v1::backup_job::Work;
use drover_proto::v1::{
    AddBackupStoreRequest, AdvanceBackupPolicy, BackupPolicy, BackupStore, CommandResponse,
    DeleteBackupPolicyRequest, NoteClusterBackup, RemoveBackupStoreRequest, SetBackupPolicyRequest,
    StoredBackupPolicy,
};
use drover_proto::{ApiError, Code, text};

use crate::apply::{Applied, Tx, applied};
use crate::backups::settings::{check_enabled, checked_policy, checked_store};
use crate::event_kind;
use crate::fields::{self, invalid, quoted};
use crate::levels::BACKUP_HEALTH;
use crate::limits::BACKUP_POLICIES_MAX;
use crate::notifications::EventKind;
use crate::reasons::with_code;
use crate::state::backups::{policy_of, store_of, work_of};

fn store_response(store: BackupStore) -> CommandResponse {
    CommandResponse {
        backup_store: Some(store),
        ..applied()
    }
}

fn policy_response(policy: BackupPolicy) -> CommandResponse {
    CommandResponse {
        backup_policy: Some(policy),
        ..applied()
    }
}

fn in_use(name: &str, user: String) -> ApiError {
    let message = format!("backup store {name} is used by {user}");
    ApiError::new(Code::StoreInUse, message).field("name")
}

impl Tx<'_> {
    fn store_event(&mut self, kind: EventKind, name: &str, done: &str) {
        let message = format!("{} {done} the backup store {name}", self.caller);
        self.event(kind, format!("backup-store/{name}"), message);
    }

    fn policy_event(&mut self, kind: EventKind, name: &str, done: &str) {
        let message = format!("{} {done} the backup policy {name}", self.caller);
        self.event(kind, format!("backup-policy/{name}"), message);
    }

    /// Adds or replaces a backup store. The leader has already verified that the key opens the store.
    pub(crate) fn add_backup_store(&mut self, request: &AddBackupStoreRequest) -> Applied {
        let mut stored = checked_store(self.state, request)?;
        let name = store_of(&stored).name.clone();
        let known = self.state.backups.stores.get(&name);
        match known.map(|known| known.recovery_key == stored.recovery_key) {
            None => stored.store.get_or_insert_default().created_ms = self.now_ms,
            Some(true) => {}
            // Forget the store's recorded backups, because the new key cannot decrypt them.
            Some(false) => {
                self.forget_backups_in(&name)?;
                stored.store.get_or_insert_default().cluster_backup_ms = 0;
            }
        }
        let store = store_of(&stored).clone();
        if self.state.feature_level >= BACKUP_HEALTH {
            self.prepare_store_change(&store);
        }
        self.state.backups.stores.insert(name.clone(), stored);
        match request.replace {
            true => self.store_event(event_kind!("backup.store_changed"), &name, "changed"),
            false => self.store_event(event_kind!("backup.store_added"), &name, "added"),
        }
        Ok(store_response(store))
    }

    /// Drops what was known only under the store's previous settings, and has its tasks checked again.
    fn prepare_store_change(&mut self, store: &BackupStore) {
        let Some(before) = self.state.backups.store(&store.name) else {
            return;
        };
        let needs_check = before.url != store.url || before.object_lock_days != store.object_lock_days;
        self.set_store_failure(&store.name, None);
        let tasks = self.state.backups.tasks.clone();
        for task in tasks.values().filter(|task| task.store == store.name) {
            self.state.backups.tasks.touch(task.number);
            if needs_check && matches!(work_of(task), Work::Maintain(_)) {
                self.postpone_attempt(task.clone());
            }
        }
        if needs_check {
            self.change_records(
                |record| record.store == store.name,
                |record| {
                    record.checked_ms = 0;
                    if let Some(health) = &mut record.health {
                        health.locks_renewed_ms = 0;
                    }
                },
            );
        }
    }

    pub(crate) fn remove_backup_store(&mut self, request: &RemoveBackupStoreRequest) -> Applied {
        let name = request.name.as_str();
        fields::name("name", name)?;
        let store = store_of(self.state.backup_store("name", name)?).clone();
        let user = (self.state.backup_policies().map(policy_of)).find(|policy| policy.store == name);
        if let Some(policy) = user {
            return Err(in_use(name, format!("policy {}; delete that first", policy.name)));
        }
        self.forget_backups_in(name)?;
        self.state.backups.stores.remove(name);
        self.store_event(event_kind!("backup.store_removed"), name, "removed");
        Ok(store_response(store))
    }

    fn forget_backups_in(&mut self, name: &str) -> Result<(), ApiError> {
        let backups = &mut self.state.backups;
        let user = backups.tasks.values().find(|task| task.store == name);
        if let Some(number) = user.map(|task| task.number) {
            return Err(in_use(
                name,
                format!("operation o{number}; wait until it has ended, or cancel it"),
            ));
        }
        backups.records.retain(|_, record| record.store != name);
        Ok(())
    }

    fn known_policy(&self, field: &str, name: &str) -> Result<StoredBackupPolicy, ApiError> {
        self.state.backups.policies.get(name).cloned().ok_or_else(|| {
            let message = format!(
                "backup policy {} not found; see `ctl backup policy list`",
                quoted(name)
            );
            ApiError::new(Code::BackupNotFound, message).field(field)
        })
    }

    pub(crate) fn set_backup_policy(&mut self, request: &SetBackupPolicyRequest) -> Applied {
        check_enabled(self.state)?;
        let mut policy = checked_policy(self.state, request.policy.as_ref())?;
        let (name, policies) = (policy.name.clone(), &self.state.backups.policies);
        let mut stored = match request.replace {
            true => self.known_policy("policy.name", &name)?,
            false if policies.contains_key(&name) => {
                let message =
                    format!("backup policy {name} already exists; choose another name, or change it");
                return Err(ApiError::new(Code::BackupNameTaken, message).field("policy.name"));
            }
            false if policies.len() >= BACKUP_POLICIES_MAX => {
                let message = format!(
                    "the cluster has {BACKUP_POLICIES_MAX} backup policies, the maximum: delete one first"
                );
                return Err(invalid("policy.name", message));
            }
            false => StoredBackupPolicy::default(),
        };
        let before = stored.policy.take().unwrap_or_default();
        policy.created_ms = if request.replace {
            before.created_ms
        } else {
            self.now_ms
        };
        policy.last_run_ms = before.last_run_ms;
        let has_same_times = (&before.times, &before.days, &before.time_zone)
            == (&policy.times, &policy.days, &policy.time_zone);
        // Reset the schedule, so that runs missed during a pause or under the previous schedule are not made up.
        if !has_same_times || before.paused {
            stored.since_ms = self.now_ms;
        }
        if before.store != policy.store {
            (stored.previous_run, stored.previous_run_ms) = (0, 0);
        }
        if self.state.feature_level >= BACKUP_HEALTH && request.replace && before.keep != policy.keep {
            self.change_records(
                |record| {
                    record.store == policy.store
                        && record.deleted_event == 0
                        && record.last_good.is_some()
                        && record.runs.iter().any(|served| served.policy == name)
                },
                |record| record.needs_pruning = true,
            );
        }
        stored.policy = Some(policy.clone());
        self.state.backups.policies.insert(name.clone(), stored);
        match request.replace {
            true => self.policy_event(event_kind!("backup.policy_changed"), &name, "changed"),
            false => self.policy_event(event_kind!("backup.policy_created"), &name, "created"),
        }
        Ok(policy_response(policy))
    }

    pub(crate) fn delete_backup_policy(&mut self, request: &DeleteBackupPolicyRequest) -> Applied {
        let stored = self.known_policy("name", &request.name)?;
        self.state.backups.policies.remove(&request.name);
        // A later policy of this name must not inherit the results.
        self.change_records(
            |record| record.outcomes.iter().any(|of| of.policy == request.name),
            |record| record.outcomes.retain(|of| of.policy != request.name),
        );
        self.policy_event(event_kind!("backup.policy_deleted"), &request.name, "deleted");
        Ok(policy_response(policy_of(&stored).clone()))
    }

    pub(crate) fn advance_backup_policy(&mut self, advance: &AdvanceBackupPolicy) -> Applied {
        let name = &advance.name;
        let mut stored = self.known_policy("name", name)?;
        if stored.since_ms != advance.since_ms || policy_of(&stored).paused {
            let message = format!("backup policy {name} was changed, or has had this run");
            return Err(ApiError::new(Code::Changed, message));
        }
        stored.since_ms = advance.to_ms;
        if advance.runs {
            let last_run_ms = &mut stored.policy.get_or_insert_default().last_run_ms;
            stored.previous_run_ms = std::mem::replace(last_run_ms, advance.to_ms);
            stored.previous_run = std::mem::replace(&mut stored.run, self.take_id());
            self.policy_event(event_kind!("backup.policy_run"), name, "began a run of");
        }
        self.state.backups.policies.insert(name.clone(), stored);
        Ok(applied())
    }

    pub(crate) fn note_cluster_backup(&mut self, note: &NoteClusterBackup) -> Applied {
        let failure = note
            .failure
            .as_ref()
            .map(|why| self.proposed(&self.worker_failure(why)));
        let Some(stored) = self.state.backups.stores.get_mut(&note.store) else {
            return Ok(CommandResponse::default());
        };
        let store = stored.store.get_or_insert_default();
        if note.saved_ms > 0 {
            store.cluster_backup_ms = note.saved_ms;
        }
        let before = std::mem::replace(&mut store.cluster_backup_failure, failure.clone());
        if let Some(why) = failure.filter(|_| before.is_none()) {
            let message = text!["the backup of the cluster's state has failed: ", with_code(&why)];
            self.event(
                event_kind!("backup.cluster_failed"),
                format!("backup-store/{}", note.store),
                message,
            );
        }
        Ok(applied())
    }
}
