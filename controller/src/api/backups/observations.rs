//! Lists repositories, and records where they differ from the state: backups that are unknown, missing or unreadable.
//!
//! A listing takes no lock. So a difference counts only if no operation has used the repository meanwhile, and a loss is
//! only a suspicion, which a verification then settles.

use std::collections::BTreeSet;

use drover_proto::backups::id_text;
use drover_proto::levels::Leveled;
use drover_proto::v1::command::Kind;
use drover_proto::v1::worker_request::Work;
use drover_proto::v1::{
    BackupRecord, NoteBackupStore, StoredBackupStore, SuspectedDamage, VmBackup, WorkerList,
};
use drover_proto::{ApiError, Code};
use drover_state::State;
use drover_state::backups::checked_backup;
use drover_state::levels::BACKUP_HEALTH;
use drover_state::limits::NOTED_BACKUPS_MAX;
use tokio::time::Instant;

use super::listing::Listing;
use super::stores::{code_of, failure_of, name_of, repository_of, shown, unchanged};
use crate::api::Shared;

/// Lists the backups of these VMs with one worker.
pub(super) async fn list_vms(
    api: &Shared,
    stored: &StoredBackupStore,
    uuids: &[String],
    newest_only: bool,
    until: Instant,
) -> Result<Listing, ApiError> {
    let list = WorkerList {
        repositories: uuids.iter().map(|uuid| repository_of(stored, uuid)).collect(),
        newest_only,
        with_vm: String::new(),
    };
    let before = api.consensus.read(State::clone);
    let result = api.stores.ask(stored, Work::List(list), until).await?;
    let mut listing = Listing::default();
    for why in result.problems {
        listing.problems.push(shown(stored, code_of(&why), &why.message));
    }
    for backup in result.backups {
        let own = uuids
            .iter()
            .find(|uuid| uuids.len() == 1 || **uuid == backup.uuid);
        match checked_backup(backup, name_of(stored), own.map_or("", String::as_str)) {
            Ok(backup) => listing.backups.push(backup),
            Err(fault) => listing.problems.push(fault),
        }
    }
    let observation = Observation {
        stored,
        before,
        listing: &listing,
        newest_only,
    };
    for uuids in uuids.chunks(NOTED_BACKUPS_MAX) {
        if let Some(note) = api.consensus.read(|state| observation.news(state, uuids)) {
            record(api, note).await;
        }
    }
    Ok(listing)
}

/// Proposes the note. If that fails, the next look at the store finds the same news.
pub(super) async fn record(api: &Shared, note: NoteBackupStore) {
    if let Err(fault) = api.consensus.propose_as_leader(Kind::NoteBackupStore(note)).await {
        tracing::info!(%fault, "the state of a backup store was not recorded");
    }
}

pub(super) fn can_record(state: &State) -> bool {
    state.feature_level() >= BACKUP_HEALTH && state.recovery().is_none()
}

pub(super) fn has_damage(record: &BackupRecord) -> bool {
    let mut health = record.health.iter();
    record.suspected_damage.is_some()
        || health.any(|health| !health.damaged.is_empty() || !health.missing.is_empty())
}

struct Observation<'a> {
    stored: &'a StoredBackupStore,
    /// The state when the listing began.
    before: State,
    listing: &'a Listing,
    /// If false, the listing is that of a single VM.
    newest_only: bool,
}

impl Observation<'_> {
    fn news(&self, state: &State, uuids: &[String]) -> Option<NoteBackupStore> {
        let current = unchanged(state, self.stored).filter(|_| can_record(state))?;
        let store = name_of(current);
        let mut note = NoteBackupStore {
            store: store.to_owned(),
            failure: failure_of(current).cloned(),
            ..NoteBackupStore::default()
        };
        for uuid in uuids {
            let record = state.backup_record(uuid, store);
            if record != self.before.backup_record(uuid, store) || record.is_some_and(has_damage) {
                continue;
            }
            if let Some(record) = record
                && let Some(last_good) = &record.last_good
            {
                if let Some(fault) = self.damage(record, last_good) {
                    note.suspected.push(SuspectedDamage {
                        uuid: uuid.clone(),
                        reason: Some(fault.into()),
                    });
                }
            } else if state.vm_with_uuid(uuid).is_some()
                && let Some(newest) = self.listing.backups.iter().find(|backup| backup.uuid == *uuid)
            {
                note.found.push(newest.clone());
            }
        }
        if note.found.is_empty() && note.suspected.is_empty() {
            return None;
        }
        let busy = self.busy_vms(state, uuids);
        note.suspected.retain(|damage| !busy.contains(&damage.uuid));
        note.found.retain(|backup| !busy.contains(&backup.uuid));
        note.strip_to(state.feature_level());
        (!note.found.is_empty() || !note.suspected.is_empty()).then_some(note)
    }

    fn damage(&self, record: &BackupRecord, last_good: &VmBackup) -> Option<ApiError> {
        let Listing {
            backups, problems, ..
        } = self.listing;
        if !problems.is_empty() {
            // A problem can hide backups that exist, and does not say to which of several VMs it belongs.
            let is_damaged =
                !self.newest_only && problems.iter().any(|fault| fault.code == Code::BackupDamaged);
            return is_damaged
                .then(|| ApiError::new(Code::BackupDamaged, "a listing has found an unreadable file"));
        }
        let store = self.stored.store.as_ref()?;
        // Another cluster may have taken newer backups, and pruned those that this one knows.
        let accepts_newer = self.newest_only || record.adopted || store.read_only();
        let own = || backups.iter().filter(|backup| backup.uuid == record.uuid);
        if accepts_newer && own().any(|backup| backup.time_ms >= last_good.time_ms) {
            return None;
        }
        let listed: BTreeSet<&str> = own().map(|backup| backup.id.as_str()).collect();
        let health = record
            .health
            .iter()
            .filter(|_| !accepts_newer && !store.append_only);
        let known = health.flat_map(|health| &health.known).copied().map(id_text);
        let gone = known
            .chain([last_good.id.clone()])
            .find(|id| !listed.contains(id.as_str()))?;
        let message = format!("backup {gone} has disappeared from store {}", store.name);
        Some(ApiError::new(Code::BackupDamaged, message))
    }

    /// Those of `uuids` whose repository an operation used when the listing began or ended.
    fn busy_vms(&self, after: &State, uuids: &[String]) -> BTreeSet<String> {
        let uuids: BTreeSet<&str> = uuids.iter().map(String::as_str).collect();
        [&self.before, after]
            .into_iter()
            .flat_map(|state| state.backup_statuses(|uuid, _| uuids.contains(uuid)))
            .filter(|status| status.store == name_of(self.stored) && !status.operation.is_empty())
            .map(|status| status.uuid)
            .collect()
    }
}
