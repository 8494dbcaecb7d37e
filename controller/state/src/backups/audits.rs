//! Spreads the audits of change tracking over a policy's backups, so that no backup must read all of a large disk.

use drover_proto::v1::{AuditSlice, BackupRecord, TakeBackup};
use drover_proto::{ApiError, Code};

use crate::backups::health::{DAY_MS, HOUR_MS};
use crate::state::digest::digest;

/// Minimum time between two slices. It is less than a day, because nightly backups end at varying times.
const SLICE_INTERVAL_MS: u64 = 20 * HOUR_MS;
/// The full audits of a policy's VMs are spread over this many days.
const SPREAD_DAYS_MAX: u32 = 7;
/// Attempts with an audit. Later attempts have none, because a backup matters more than its audit.
pub(crate) const AUDIT_ATTEMPTS_MAX: u32 = 2;

/// Chooses the audit of a scheduled backup: a slice, or everything if no slice was read for `days` days.
pub(crate) fn choose_audit(take: &mut TakeBackup, record: &BackupRecord, days: u32, reads_slices: bool) {
    (take.audit, take.audit_slice, take.warnings) = (false, None, Vec::new());
    if days == 0 || record.audited_ms == 0 {
        return;
    }
    let age_ms = take.time_ms.abs_diff(record.audited_ms);
    let delay_days = digest(record.uuid.as_bytes()) % u64::from(days.min(SPREAD_DAYS_MAX));
    let is_recovering = reads_slices && record.audit_failure.is_some();
    take.audit = !is_recovering && age_ms >= (u64::from(days) + delay_days) * DAY_MS;
    if reads_slices && !take.audit && age_ms >= SLICE_INTERVAL_MS {
        let age_days = u32::try_from(age_ms.saturating_add(DAY_MS / 2) / DAY_MS).unwrap_or(days);
        take.audit_slice = Some(AuditSlice {
            first: record.next_audit_part % days,
            count: if is_recovering { 1 } else { age_days.min(days) },
            parts: days,
        });
    }
}

/// Replaces the backup's audit, if it has one, with a warning.
pub(crate) fn skip_audit(take: &mut TakeBackup) {
    if take.audit || take.audit_slice.is_some() {
        let message =
            format!("the audit of change tracking was skipped after {AUDIT_ATTEMPTS_MAX} failed attempts");
        (take.audit, take.audit_slice) = (false, None);
        take.warnings = vec![ApiError::new(Code::BackupDegraded, message).to_reason()];
    }
}

/// Records an audited slice. The untracked blocks add up until the next round begins.
pub(crate) fn note_slice(record: &mut BackupRecord, slice: AuditSlice, untracked: u64, now_ms: u64) {
    let end = slice.first.saturating_add(slice.count);
    if slice.first == 0 || end > slice.parts {
        record.untracked_blocks = 0;
    }
    record.untracked_blocks = record.untracked_blocks.saturating_add(untracked);
    record.next_audit_part = end.checked_rem(slice.parts).unwrap_or(0);
    (record.audited_ms, record.audit_failure) = (now_ms, None);
}
