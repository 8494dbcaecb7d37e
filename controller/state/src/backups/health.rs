//! Reads from a record which backups are damaged, missing, protected or expired.
//!
//! A maintenance job gets the backups that the store must have, and reports what it has found. Any other sign of
//! damage is only a suspicion, which lasts until a verification of all data has named the affected backups.

use drover_proto::Code;
use drover_proto::backups::{HEALTH_IDS_MAX, id_number};
use drover_proto::v1::{BackupHealth, BackupRecord, BackupStore, Host, PolicyOutcome, Reason};

use crate::levels::BACKUP_HEALTH;
use crate::state::State;
use crate::state::backups::{TaskBy, is_read};

pub(crate) const HOUR_MS: u64 = 3_600_000;
pub(crate) const DAY_MS: u64 = 24 * HOUR_MS;

/// Whether the host's agent knows the job options of [`BACKUP_HEALTH`].
pub(crate) fn knows_options(state: &State, host: &Host) -> bool {
    state.feature_level >= BACKUP_HEALTH
        && host
            .spec
            .as_ref()
            .is_some_and(|spec| spec.supports_backup_options)
}

/// Whether any host can report the health of backups.
pub(crate) fn can_survey(state: &State) -> bool {
    state.feature_level >= BACKUP_HEALTH && state.hosts().any(|host| knows_options(state, host))
}

pub(crate) fn is_damage(why: &Reason) -> bool {
    why.code == Code::BackupDamaged.as_str()
}

/// Whether a list of a [`BackupHealth`] has the backup.
pub(crate) fn has_id(list: &[u32], id: &str) -> bool {
    id_number(id).is_some_and(|number| list.contains(&number))
}

/// Adds the backup to a list of a [`BackupHealth`] as its newest entry.
pub(crate) fn add_id(list: &mut Vec<u32>, id: &str) {
    if let Some(number) = id_number(id).filter(|number| !list.contains(number)) {
        list.insert(0, number);
        list.truncate(HEALTH_IDS_MAX);
    }
}

/// Whether the backup is known to be damaged or missing.
pub(crate) fn is_lost(record: &BackupRecord, id: &str) -> bool {
    (record.health.as_ref()).is_some_and(|health| has_id(&health.damaged, id) || has_id(&health.missing, id))
}

/// The missing backups that are newer than all that the store has. A record marks them by keeping them in `known`.
pub(crate) fn newest_missing(health: &BackupHealth) -> impl Iterator<Item = u32> {
    health
        .missing
        .iter()
        .copied()
        .filter(|id| health.known.contains(id))
}

/// Whether any backup is known to be damaged or missing.
pub(crate) fn has_losses(record: &BackupRecord) -> bool {
    (record.health.as_ref()).is_some_and(|health| !health.damaged.is_empty() || !health.missing.is_empty())
}

/// Whether any backup is, or may be, damaged or missing.
pub(crate) fn is_in_doubt(record: &BackupRecord) -> bool {
    record.suspected_damage.is_some() || has_losses(record)
}

pub(crate) fn protected(record: &BackupRecord) -> &[u32] {
    record
        .health
        .as_ref()
        .map(|health| health.protected.as_slice())
        .unwrap_or_default()
}

/// Whether the store may have protection marks, which an older worker would ignore.
pub(crate) fn may_have_protected(record: &BackupRecord) -> bool {
    record.adopted || !protected(record).is_empty()
}

/// Whether the VM has never been in this cluster.
pub(crate) fn is_foreign(record: &BackupRecord) -> bool {
    record.deleted_event > 0 && record.vm.is_empty()
}

pub(crate) fn outcome<'a>(record: &'a BackupRecord, policy: &str) -> Option<&'a PolicyOutcome> {
    record.outcomes.iter().find(|outcome| outcome.policy == policy)
}

/// The health that a maintenance job starts from. Its `known` has only backups that nobody else may have pruned.
pub(crate) fn expected_health(store: &BackupStore, record: &BackupRecord) -> BackupHealth {
    let mut health = record.health.clone().unwrap_or_default();
    health.known.retain(|id| !health.missing.contains(id));
    let has_other_writer = store.read_only() || record.adopted || is_foreign(record);
    if has_other_writer || store.append_only {
        health.known.clear();
    }
    if let Some(last) = record.last_good.as_ref().filter(|_| !has_other_writer) {
        add_id(&mut health.known, &last.id);
    }
    health
}

/// When the backups of a deleted VM expire, in Unix milliseconds.
pub(crate) fn expires_ms(store: &BackupStore, record: &BackupRecord) -> Option<u64> {
    let days = u64::from(store.expire_deleted_days());
    (days > 0 && record.deleted_ms > 0).then(|| record.deleted_ms.saturating_add(days * DAY_MS))
}

/// Whether the backups have expired, and neither a VM nor a restore needs them.
pub(crate) fn has_expired(state: &State, record: &BackupRecord, now_ms: u64) -> bool {
    let end_ms = state
        .backups
        .store(&record.store)
        .and_then(|store| expires_ms(store, record));
    end_ms.is_some_and(|end_ms| end_ms <= now_ms)
        && state.vm_with_uuid(&record.uuid).is_none()
        && !state.backups.tasks.find(TaskBy::Vm, &record.uuid).any(is_read)
}
