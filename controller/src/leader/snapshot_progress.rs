//! The progress of snapshots, restores and image imports. Like that of migrations it is only in the leader's memory; a
//! new leader gets the next report within a fraction of a second.

use std::collections::BTreeMap;

use drover_proto::v1::{Snapshot, SnapshotPhase, SnapshotProgress, Vm, Volume};
use drover_state::content_to_fill;
use parking_lot::Mutex;

/// Maximum number of table entries, more than a cluster ever runs at the same time. If it is full, it is cleared, and
/// the next reports fill it again.
const ENTRIES_MAX: usize = 4_096;

/// Table key: the ID of a snapshot or backup job, a restore number, or an import's content ID (never a restore number).
pub(crate) type Entry = (String, u64);

/// Progress of snapshots, restores and image imports.
#[derive(Debug, Default)]
pub struct SnapshotTable {
    entries: Mutex<BTreeMap<Entry, SnapshotProgress>>,
}

impl SnapshotTable {
    /// Stores the progress that an agent has reported.
    pub(crate) fn note(&self, entry: Entry, progress: SnapshotProgress) {
        let mut entries = self.entries.lock();
        if entries.len() >= ENTRIES_MAX && !entries.contains_key(&entry) {
            entries.clear();
        }
        entries.insert(entry, progress);
    }

    pub(crate) fn get(&self, entry: &Entry) -> Option<SnapshotProgress> {
        self.entries.lock().get(entry).copied()
    }

    /// The snapshot with its progress, while it is being taken.
    pub(crate) fn merge(&self, snapshot: Snapshot) -> Snapshot {
        let entry = (snapshot.id.clone(), 0);
        if snapshot.phase() != SnapshotPhase::Creating {
            self.entries.lock().remove(&entry);
            return snapshot;
        }
        let progress = self.get(&entry);
        Snapshot { progress, ..snapshot }
    }

    /// The VM with the progress of its restore.
    pub(crate) fn merge_vm(&self, mut vm: Vm) -> Vm {
        if let Some(restore) = &mut vm.restore {
            restore.progress = self.get(&(String::new(), restore.number));
        }
        vm
    }

    /// The volume with the progress of its image import or its move.
    pub(crate) fn merge_volume(&self, volume: Volume) -> Volume {
        let Some(content) = content_to_fill(&volume) else {
            return volume;
        };
        let progress = self.get(&(String::new(), content));
        Volume { progress, ..volume }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_progress_is_shown_only_during_creation() {
        let table = SnapshotTable::default();
        let snapshot = |phase: SnapshotPhase| Snapshot {
            id: "s1".into(),
            phase: phase.into(),
            ..Snapshot::default()
        };
        let progress = SnapshotProgress {
            bytes_done: 1,
            bytes_total: 2,
        };
        table.note(("s1".into(), 0), progress);
        assert_eq!(
            table.merge(snapshot(SnapshotPhase::Creating)).progress,
            Some(progress)
        );
        assert_eq!(table.merge(snapshot(SnapshotPhase::Ready)).progress, None);
        assert_eq!(
            table.merge(snapshot(SnapshotPhase::Creating)).progress,
            None,
            "it was forgotten"
        );
    }

    #[test]
    fn snapshot_progress_table_is_cleared_when_full() {
        let table = SnapshotTable::default();
        for number in 0..=ENTRIES_MAX as u64 {
            table.note((String::new(), number), SnapshotProgress::default());
        }
        assert_eq!(table.entries.lock().len(), 1);
    }
}
