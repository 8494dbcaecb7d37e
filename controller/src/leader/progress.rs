//! Progress of running migrations, as both hosts report it. Only in the leader's memory, so that the blackout contains
//! no disk write. A new leader gets the next report within a fraction of a second.
//!
//! This module decides no outcome. `reconcile::migrations` reads from here how long a migration has been stalled.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use drover_proto::v1::{Migration, MigrationPhase, Progress, StreamProgress};
use drover_state::limits::VMS_MAX;
use parking_lot::Mutex;
use tokio::sync::watch;

/// Maximum number of streams in a report. A source can choose more streams than a user can request.
const REPORTED_STREAMS_MAX: usize = 32;

/// Progress of all running migrations.
#[derive(Debug, Default)]
pub struct ProgressTable {
    migrations: Mutex<BTreeMap<String, Entry>>,
    changes: watch::Sender<u64>,
}

#[derive(Debug)]
struct Entry {
    source: Option<Progress>,
    target: Option<Progress>,
    /// The replicated phase that began at `phase_since`.
    phase: MigrationPhase,
    phase_since: Instant,
    advanced: Instant,
    paused_since: Option<Instant>,
}

/// How long a migration has been in its current state, as seen by this leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PhaseTimes {
    /// Time since the last change of the replicated phase.
    pub in_phase: Duration,
    /// Time since the last progress on either side.
    pub without_progress: Duration,
    /// Time since the source reported the pause; `None` if it has not paused yet.
    pub paused: Option<Duration>,
}

/// A side of a migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// The source.
    Source,
    /// The target.
    Target,
}

impl ProgressTable {
    /// Stores a report. Ignored after the hand-over, except for the target's reports during post-copy.
    pub fn report(&self, migration: &Migration, side: Side, progress: &Progress, now: Instant) {
        let lacks = migration.phase() == MigrationPhase::PostCopy && side == Side::Target;
        if !lacks && drover_state::is_committed(migration) || drover_state::is_ended(migration) {
            return;
        }
        let mut table = self.migrations.lock();
        let Some(entry) = entry(&mut table, migration, now) else {
            return;
        };
        let slot = match side {
            Side::Source => &mut entry.source,
            Side::Target => &mut entry.target,
        };
        // Reports can arrive out of order: never go back to an earlier phase.
        let mut progress = progress.clone();
        if let Some(known) = slot {
            progress.set_phase(progress.phase().max(known.phase()));
        }
        if progress.phase() > MigrationPhase::Ready {
            progress.set_phase(MigrationPhase::Ready);
        }
        // Limit the size of a report.
        progress.by_stream.truncate(REPORTED_STREAMS_MAX);
        if progress.phase() >= MigrationPhase::Switchover {
            entry.paused_since.get_or_insert(now);
        }
        if slot.as_ref().map(advance) != Some(advance(&progress)) {
            entry.advanced = entry.advanced.max(now);
        }
        if slot.as_ref() != Some(&progress) {
            *slot = Some(progress);
            drop(table);
            self.changes.send_modify(|count| *count = count.wrapping_add(1));
        }
    }

    /// Subscribes to progress changes.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    /// How long the migration has been in its current state; begins with the first call.
    pub fn phase_times(&self, migration: &Migration, now: Instant) -> PhaseTimes {
        let mut table = self.migrations.lock();
        let Some(entry) = entry(&mut table, migration, now) else {
            return PhaseTimes::default();
        };
        PhaseTimes {
            in_phase: now.saturating_duration_since(entry.phase_since),
            without_progress: now.saturating_duration_since(entry.advanced),
            paused: entry
                .paused_since
                .map(|since| now.saturating_duration_since(since)),
        }
    }

    /// Whether the target has begun to discard outdated pages for post-copy. Only then does it report remaining bytes.
    pub fn target_discards(&self, migration: &Migration) -> bool {
        let table = self.migrations.lock();
        let reported = table.get(&migration.id).and_then(|entry| entry.target.as_ref());
        reported.is_some_and(|progress| progress.bytes_remaining > 0)
    }

    /// Removes all migrations for which `keep` is false.
    pub fn retain(&self, keep: impl Fn(&str) -> bool) {
        self.migrations.lock().retain(|id, _| keep(id));
    }

    /// Removes everything when this controller gains or loses the leadership.
    pub fn clear(&self) {
        self.migrations.lock().clear();
    }

    /// The most advanced phase, replicated or reported.
    pub fn phase(&self, migration: &Migration) -> MigrationPhase {
        let reported = |progress: &Option<Progress>| {
            progress
                .as_ref()
                .map_or(MigrationPhase::Unspecified, Progress::phase)
        };
        match self.migrations.lock().get(&migration.id) {
            Some(entry) if migration.phase() == MigrationPhase::PreCopy => migration
                .phase()
                .max(reported(&entry.source))
                .max(reported(&entry.target)),
            _ => migration.phase(),
        }
    }

    /// The migration for clients: with the most advanced phase, and the progress of the source. From the switchover on,
    /// the target's progress stands in if the source has not reported any since. Figures of an earlier phase are left out.
    pub fn merge(&self, mut migration: Migration) -> Migration {
        let phase = self.phase(&migration);
        if drover_state::is_ended(&migration) {
            return migration;
        }
        let shown = |entry: &Entry| match phase {
            // During post-copy, only the target knows which pages are missing.
            MigrationPhase::PostCopy => entry
                .target
                .clone()
                .filter(|progress| progress.bytes_remaining > 0),
            // Before the switchover use the source's progress, because the target does not know how much is left to send.
            _ if phase < MigrationPhase::Switchover => entry.source.clone(),
            _ => (entry.source.iter().chain(&entry.target))
                .find(|progress| progress.phase() >= MigrationPhase::Switchover)
                .cloned(),
        };
        let figures = self.migrations.lock().get(&migration.id).and_then(shown);
        if let Some(mut progress) = figures {
            progress.set_phase(phase);
            migration.progress = Some(progress);
        }
        migration.set_phase(phase);
        migration
    }
}

/// The parts of a report that change only with real progress, unlike the time that a stream has been stalled.
fn advance(progress: &Progress) -> Progress {
    let still = |stream: &StreamProgress| StreamProgress {
        number: stream.number,
        bytes: stream.bytes,
        ..StreamProgress::default()
    };
    Progress {
        by_stream: progress.by_stream.iter().map(still).collect(),
        ..*progress
    }
}

/// The migration's entry, created or updated to the replicated phase. `None` if the table is full.
fn entry<'a>(
    table: &'a mut BTreeMap<String, Entry>,
    migration: &Migration,
    now: Instant,
) -> Option<&'a mut Entry> {
    let phase = migration.phase();
    if !table.contains_key(&migration.id) && table.len() >= VMS_MAX {
        return None;
    }
    let entry = table.entry(migration.id.clone()).or_insert_with(|| Entry {
        source: None,
        target: None,
        phase,
        phase_since: now,
        advanced: now,
        paused_since: None,
    });
    if entry.phase != phase {
        entry.phase = phase;
        entry.phase_since = now;
        entry.advanced = entry.advanced.max(now);
    }
    Some(entry)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn migration(phase: MigrationPhase) -> Migration {
        let mut migration = Migration {
            id: "m1".into(),
            ..Migration::default()
        };
        migration.set_phase(phase);
        migration
    }

    fn progress(phase: MigrationPhase, bytes_sent: u64) -> Progress {
        let mut progress = Progress {
            bytes_sent,
            ..Progress::default()
        };
        progress.set_phase(phase);
        progress
    }

    #[test]
    fn merge_shows_the_later_phase_with_the_source_progress() {
        let (table, now) = (ProgressTable::default(), Instant::now());
        let copying = migration(MigrationPhase::PreCopy);
        table.report(&copying, Side::Target, &progress(MigrationPhase::Ready, 1), now);
        table.report(
            &copying,
            Side::Source,
            &progress(MigrationPhase::Switchover, 7),
            now,
        );
        let shown = table.merge(copying);
        assert_eq!(
            (shown.phase(), shown.progress.unwrap().bytes_sent),
            (MigrationPhase::Ready, 7)
        );
        let done = migration(MigrationPhase::Done);
        assert_eq!(table.merge(done.clone()), done);
    }

    #[test]
    fn target_progress_is_hidden_during_pre_copy() {
        let (table, now) = (ProgressTable::default(), Instant::now());
        let copying = migration(MigrationPhase::PreCopy);
        let shown_after = |phase, bytes_sent| {
            table.report(&copying, Side::Target, &progress(phase, bytes_sent), now);
            table
                .merge(copying.clone())
                .progress
                .map(|shown| shown.bytes_sent)
        };
        assert_eq!(shown_after(MigrationPhase::PreCopy, 90), None);
        assert_eq!(shown_after(MigrationPhase::Ready, 4096), Some(4096));
    }

    #[test]
    fn figures_of_the_pre_copy_are_not_shown_after_the_commit() {
        let (table, now) = (ProgressTable::default(), Instant::now());
        let copying = migration(MigrationPhase::PreCopy);
        for side in [Side::Source, Side::Target] {
            table.report(&copying, side, &progress(MigrationPhase::PreCopy, 6), now);
        }
        for phase in [MigrationPhase::Committed, MigrationPhase::PostCopy] {
            assert_eq!(table.merge(migration(phase)).progress, None, "{phase:?}");
        }
    }

    #[test]
    fn late_report_does_not_revert_the_phase() {
        let (table, now) = (ProgressTable::default(), Instant::now());
        let copying = migration(MigrationPhase::PreCopy);
        table.report(
            &copying,
            Side::Source,
            &progress(MigrationPhase::Switchover, 7),
            now,
        );
        table.report(&copying, Side::Source, &progress(MigrationPhase::PreCopy, 6), now);
        assert_eq!(table.phase(&copying), MigrationPhase::Switchover);
    }

    #[test]
    fn stall_time_counts_from_the_last_progress_of_either_side() {
        let (table, start) = (ProgressTable::default(), Instant::now());
        let at = |ms| start + Duration::from_millis(ms);
        let copying = migration(MigrationPhase::PreCopy);
        table.report(
            &copying,
            Side::Source,
            &progress(MigrationPhase::PreCopy, 1),
            at(0),
        );
        table.report(
            &copying,
            Side::Target,
            &progress(MigrationPhase::PreCopy, 1),
            at(100),
        );
        table.report(
            &copying,
            Side::Source,
            &progress(MigrationPhase::PreCopy, 1),
            at(900),
        );
        let standing = table.phase_times(&copying, at(1_000));
        assert_eq!(standing.without_progress, Duration::from_millis(900));
        assert_eq!(
            (standing.in_phase, standing.paused),
            (Duration::from_millis(1_000), None)
        );
        table.report(
            &copying,
            Side::Source,
            &progress(MigrationPhase::Switchover, 1),
            at(1_000),
        );
        assert_eq!(
            table.phase_times(&copying, at(1_250)).paused,
            Some(Duration::from_millis(250))
        );
    }

    #[test]
    fn growing_stream_stall_time_does_not_count_as_progress() {
        let (table, start) = (ProgressTable::default(), Instant::now());
        let at = |ms| start + Duration::from_millis(ms);
        let copying = migration(MigrationPhase::PreCopy);
        let stalled = |bytes, stalled_ms| Progress {
            by_stream: vec![StreamProgress {
                bytes,
                bytes_per_s: 10_000 - stalled_ms,
                stalled_ms,
                ..StreamProgress::default()
            }],
            ..progress(MigrationPhase::PreCopy, 1)
        };
        for ms in [0, 1_000, 2_000] {
            table.report(&copying, Side::Source, &stalled(7, ms), at(ms));
        }
        let shown = table.merge(copying.clone()).progress.unwrap();
        assert_eq!(shown.by_stream[0].stalled_ms, 2_000, "it is shown all the same");
        assert_eq!(
            table.phase_times(&copying, at(3_000)).without_progress,
            Duration::from_millis(3_000)
        );
        table.report(&copying, Side::Source, &stalled(8, 0), at(3_000));
        assert_eq!(
            table.phase_times(&copying, at(3_000)).without_progress,
            Duration::ZERO
        );
    }

    #[test]
    fn watchers_are_notified_only_of_changes_and_streams_are_capped() {
        let (table, now) = (ProgressTable::default(), Instant::now());
        let mut changes = table.changes();
        let copying = migration(MigrationPhase::PreCopy);
        let mut reported = progress(MigrationPhase::PreCopy, 1);
        reported.by_stream = vec![StreamProgress::default(); 1_000];
        table.report(&copying, Side::Source, &reported, now);
        assert!(changes.has_changed().unwrap());
        changes.mark_unchanged();
        table.report(&copying, Side::Source, &reported, now);
        assert!(!changes.has_changed().unwrap());
        assert_eq!(table.merge(copying).progress.unwrap().by_stream.len(), 32);
    }
}
