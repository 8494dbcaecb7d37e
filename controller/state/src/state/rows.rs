//! Helpers that read a single table row. They depend on no other row, so the indexes can use them.

use drover_proto::v1::{
    Blackout, CloudInit, Migration, MigrationPhase, Snapshot, SnapshotPhase, Vm, VmSpec, VmState, Volume,
};

/// The VM's run epoch.
pub fn epoch_of(vm: &Vm) -> u64 {
    vm.placement.as_ref().map_or(0, |placement| placement.epoch)
}

/// The VM's host; empty if it never started.
pub fn host_of(vm: &Vm) -> &str {
    vm.placement
        .as_ref()
        .map_or("", |placement| placement.host.as_str())
}

/// The migration that started the current run, or empty if the VM booted.
pub(crate) fn arrival_migration(vm: &Vm) -> &str {
    vm.placement
        .as_ref()
        .map_or("", |placement| placement.started_by_migration.as_str())
}

pub(crate) fn spec_of(vm: &Vm) -> &VmSpec {
    vm.spec
        .as_ref()
        .expect("every VM in the state was created with a spec")
}

/// The VM's specification, plus the previous one that cancelling a pending restore would bring back. The VM owns the
/// volumes and addresses of both.
pub(crate) fn specs_of(vm: &Vm) -> impl Iterator<Item = &VmSpec> {
    vm.spec.iter().chain(&vm.spec_before_restore)
}

/// Whether the VM uses capacity on its host: a VMM may exist there.
pub fn occupies(vm: &Vm) -> bool {
    matches!(
        vm.state(),
        VmState::Starting | VmState::Running | VmState::Paused | VmState::Stopping | VmState::Unknown
    )
}

/// The number in a migration's id, `None` when it is not of the form "m7".
pub fn migration_number(id: &str) -> Option<u64> {
    let digits = id.strip_prefix('m')?;
    let canonical = !digits.starts_with('0') && digits.bytes().all(|byte| byte.is_ascii_digit());
    if canonical { digits.parse().ok() } else { None }
}

/// Whether balancing must not move the VM back to this migration's source.
pub(crate) fn forbids_return(migration: &Migration, now_ms: u64) -> bool {
    /// How long balancing may not move a VM back, in ms. Longer than a daily load cycle.
    const WEEK_MS: u64 = 7 * 24 * 3_600_000;
    is_committed(migration)
        && !migration.is_upgrade()
        && !migration.source_cordoned
        && now_ms.saturating_sub(migration.changed_ms) < WEEK_MS
}

/// Whether the hand-over is in the log and cannot be undone.
pub fn is_committed(migration: &Migration) -> bool {
    matches!(
        migration.phase(),
        MigrationPhase::Committed | MigrationPhase::PostCopy | MigrationPhase::Done
    )
}

/// Whether the migration is done or aborted.
pub fn is_ended(migration: &Migration) -> bool {
    matches!(migration.phase(), MigrationPhase::Done | MigrationPhase::Aborted)
}

/// The host of the migration's non-running VMM: the prepared target, or the source of a post-copy.
pub(crate) fn second_host(migration: &Migration) -> Option<&str> {
    match migration.phase() {
        MigrationPhase::PostCopy => Some(&migration.from),
        phase if phase < MigrationPhase::Preparing || is_committed(migration) || is_ended(migration) => None,
        _ => Some(&migration.to),
    }
}

pub(crate) fn blackout_of(migration: &Migration) -> Option<&Blackout> {
    migration.receipt.as_ref()?.blackout_us.as_ref()
}

/// Whether the image is being imported, and has not failed.
pub fn is_importing(volume: &Volume) -> bool {
    volume.importing && volume.reason.is_none()
}

/// The ID of the content that a host must write for the volume: an image import, or the copy of a move.
pub fn content_to_fill(volume: &Volume) -> Option<u64> {
    let moving = volume.moving.as_ref().filter(|moving| moving.awaits_copy());
    let moving = moving.map(|moving| moving.content_id);
    moving.or(is_importing(volume).then_some(volume.content_id))
}

/// The number in a snapshot's id, `None` when it is not of the form "s7".
pub fn snapshot_number(id: &str) -> Option<u64> {
    let digits = id.strip_prefix('s')?;
    let canonical = !digits.starts_with('0') && digits.bytes().all(|byte| byte.is_ascii_digit());
    if canonical { digits.parse().ok() } else { None }
}

/// Whether a host must remove the snapshot's data.
pub(crate) fn awaits_removal(snapshot: &Snapshot) -> bool {
    match snapshot.phase() {
        SnapshotPhase::Failed => !snapshot.cleared,
        phase => phase == SnapshotPhase::Deleting,
    }
}

/// Bytes of the cloud-init data in a specification.
pub(crate) fn spec_bytes(spec: &VmSpec) -> usize {
    spec.cloud_init.as_ref().map_or(0, cloud_init_bytes)
}

pub(crate) fn cloud_init_bytes(cloud: &CloudInit) -> usize {
    let keys: usize = cloud.ssh_keys.iter().map(String::len).sum();
    cloud.user_data.len() + keys + cloud.network_config.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_id_parser_accepts_only_canonical_form() {
        assert_eq!(snapshot_number("s7"), Some(7));
        for bad in [
            "",
            "s",
            "s07",
            "7",
            "s7x",
            "m7",
            "s-7",
            "s+7",
            "s99999999999999999999999",
        ] {
            assert_eq!(snapshot_number(bad), None, "{bad}");
        }
    }
}
