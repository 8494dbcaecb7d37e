//! The state machine for openraft: applies entries with [`drover_state`].
//!
//! The state is in memory; the log and the newest snapshot are durable. At the start the snapshot is loaded, and
//! openraft applies the committed entries after it.

use std::io::Cursor;
use std::sync::Arc;
use std::time::{Duration, Instant};

use drover_failpoints::{pause_point, seeded_bug};
use drover_proto::v1;
use drover_proto::v1::command::Kind;
use drover_state::{Effect, State, Topic};
use drover_storage::LogStore;
use openraft::storage::{RaftStateMachine, Snapshot};
use openraft::{
    AnyError, EntryPayload, OptionalSend, RaftSnapshotBuilder, RaftTypeConfig, StorageError, StorageIOError,
};
use parking_lot::RwLock;
use prost::Message;
use tokio::sync::{Mutex, watch};
use tokio::time::sleep;

use super::compare::Digests;
use super::disk::Disk;
use super::freshness::Freshness;
use super::highest_vote::HighestVote;
use super::log::{SavedSnapshot, any_error};
use super::log_time::LogTime;
use super::types::{Answer, Entry, LogId, Proposal, SnapshotMeta, StoredMembership, TypeConfig, is_of_user};
use super::unapplied::Unapplied;
use super::wakeups::Wakeups;
use super::wire;
use crate::threads::{Threads, compute};

/// After a hand-over, watchers are notified with this delay: the target waits for its response during the blackout, and
/// the work that follows (desired states, reconcilers, the end of the source) would compete for the CPUs.
const HAND_OVER_QUIET: Duration = Duration::from_millis(5);

type Stored<T> = Result<T, StorageError<u64>>;
type IoError = StorageIOError<u64>;

/// The result of the applied entries.
#[derive(Clone, Default)]
struct Applied {
    state: State,
    last: Option<LogId>,
    membership: StoredMembership,
}

/// The applied state and this member's progress: openraft writes them, everyone else reads them.
pub(crate) struct Shared {
    /// The latest applied state. The lock is held only to copy or replace the pointer.
    applied: RwLock<Arc<Applied>>,
    pub(super) wakeups: Wakeups,
    index: watch::Sender<u64>,
    /// Digests of the state, for the other members.
    pub(crate) digests: Arc<Digests>,
    /// The clock that timestamps new entries.
    pub(crate) time: Arc<LogTime>,
    pub(crate) freshness: Freshness,
    pub(crate) disk: Arc<Disk>,
    pub(crate) vote: Arc<HighestVote>,
    pub(super) unapplied: Arc<Unapplied>,
}

impl Shared {
    pub(crate) fn read<R>(&self, look: impl FnOnce(&State) -> R) -> R {
        look(&self.applied().state)
    }

    pub(crate) fn read_at<R>(&self, look: impl FnOnce(u64, &State) -> R) -> R {
        let applied = self.applied();
        look(applied.last.map_or(0, |last| last.index), &applied.state)
    }

    pub(crate) fn applied_index(&self) -> u64 {
        self.read_at(|index, _| index)
    }

    /// Waits until the entry `index` is applied.
    pub(crate) async fn reach(&self, index: u64) {
        // Check the applied index itself, because the announced index may lag. Cannot fail: `self` owns the sender.
        let _ = self.index().wait_for(|_| self.applied_index() >= index).await;
    }

    /// Waits for a state in which no entry up to `committed` can still change a grant of `host`, and reads that state.
    pub(super) async fn read_for_host<R>(
        &self,
        host: &str,
        committed: u64,
        look: impl FnOnce(&State) -> R,
    ) -> R {
        let mut index = self.index();
        loop {
            let applied = self.applied();
            let next = applied.last.map_or(0, |last| last.index) + 1;
            if !self.unapplied.may_affect(next..=committed, &applied.state, host)
                || seeded_bug("grant-before-apply")
            {
                return look(&applied.state);
            }
            drop(applied);
            // Cannot fail, because `self` owns the channel's sender.
            let _ = index.changed().await;
        }
    }

    /// Subscribes to the applied index, which changes with every applied batch of entries.
    pub(crate) fn index(&self) -> watch::Receiver<u64> {
        self.index.subscribe()
    }

    fn applied(&self) -> Arc<Applied> {
        self.applied.read().clone()
    }

    fn publish(&self, applied: Applied) {
        let mut version = Arc::new(applied);
        // Swap instead of assigning, so that the old state is freed after the lock is released.
        std::mem::swap(&mut *self.applied.write(), &mut version);
        self.unapplied.on_applied(self.applied_index());
    }

    fn announce(&self, topics: &[Topic]) {
        self.index
            .send_modify(|index| *index = self.read_at(|index, _| index));
        self.wakeups.wake(topics);
        self.read(|state| self.wakeups.check_conditions(state));
    }

    /// Notifies watchers after [`HAND_OVER_QUIET`].
    fn announce_later(self: &Arc<Self>, topics: Vec<Topic>) {
        let shared = self.clone();
        tokio::spawn(async move {
            sleep(HAND_OVER_QUIET).await;
            shared.announce(&topics);
        });
    }
}

/// The state machine for openraft.
pub(crate) struct StateMachine {
    shared: Arc<Shared>,
    snapshots: Snapshots,
    /// Entries between two snapshots, and between two comparisons of the members' states.
    compare_every: u64,
}

/// The durable snapshot. Only one writer at a time, so that a slowly built snapshot does not replace a newer one that
/// was received in the meantime.
#[derive(Clone)]
struct Snapshots {
    store: Arc<dyn LogStore>,
    disk: Arc<Disk>,
    newest: Arc<Mutex<Option<LogId>>>,
    /// Notifies the log of durable snapshots, because the log may purge only entries that a snapshot covers.
    saved: watch::Sender<SavedSnapshot>,
}

impl StateMachine {
    /// Loads the newest snapshot, if there is one.
    pub(crate) fn open(store: Arc<dyn LogStore>, digests: Arc<Digests>, compare_every: u64) -> Stored<Self> {
        let mut applied = Applied::default();
        if let Some((meta, data)) = load(&*store)? {
            applied = install(&meta, &data)?;
        }
        let last = applied.last;
        let shared = Shared {
            applied: RwLock::new(Arc::new(applied)),
            wakeups: Wakeups::default(),
            index: watch::Sender::new(last.map_or(0, |last| last.index)),
            digests,
            time: Arc::default(),
            freshness: Freshness::new(Instant::now()),
            disk: Arc::default(),
            vote: Arc::default(),
            unapplied: Arc::default(),
        };
        let snapshots = Snapshots {
            store,
            disk: shared.disk.clone(),
            newest: Arc::new(Mutex::new(last)),
            saved: watch::Sender::new(Ok(last)),
        };
        Ok(Self {
            shared: Arc::new(shared),
            snapshots,
            compare_every: compare_every.max(1),
        })
    }

    pub(crate) fn shared(&self) -> Arc<Shared> {
        self.shared.clone()
    }

    /// Changes when a snapshot has become durable.
    pub(crate) fn saved_snapshot(&self) -> watch::Receiver<SavedSnapshot> {
        self.snapshots.saved.subscribe()
    }
}

fn load(store: &dyn LogStore) -> Stored<Option<(SnapshotMeta, Vec<u8>)>> {
    let broken = |error: AnyError| IoError::read_snapshot(None, error);
    let Some(stored) = store.snapshot().map_err(|error| broken(any_error(error)))? else {
        return Ok(None);
    };
    let meta = v1::SnapshotMeta::decode(stored.meta.as_slice()).map_err(|error| broken(any_error(error)))?;
    let meta = wire::snapshot_meta_from_proto(meta).map_err(|error| broken(any_error(error)))?;
    Ok(Some((meta, stored.data)))
}

fn install(meta: &SnapshotMeta, data: &[u8]) -> Stored<Applied> {
    let state = State::decode(data)
        .map_err(|error| IoError::read_snapshot(Some(meta.signature()), AnyError::error(error)))?;
    Ok(Applied {
        state,
        last: meta.last_log_id,
        membership: meta.last_membership.clone(),
    })
}

impl Snapshots {
    /// Saves the snapshot, unless a newer one exists.
    async fn save(&self, meta: &SnapshotMeta, data: &[u8]) -> Stored<()> {
        let mut newest = self.newest.lock().await;
        if meta.last_log_id < *newest {
            return Ok(());
        }
        let snapshot = || drover_storage::RaftSnapshot {
            meta: wire::snapshot_meta_to_proto(meta).encode_to_vec(),
            data: data.to_vec(),
        };
        self.disk
            .durable_in_background(|done| compute(|| self.store.save_snapshot(&snapshot(), done)))
            .await
            .map_err(|error| IoError::write_snapshot(Some(meta.signature()), any_error(error)))?;
        *newest = meta.last_log_id;
        self.saved.send_modify(|saved| *saved = Ok(meta.last_log_id));
        Ok(())
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> Stored<(Option<LogId>, StoredMembership)> {
        let applied = self.shared.applied();
        Ok((applied.last, applied.membership.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> Stored<Vec<Answer>>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut applied = Applied::clone(&self.shared.applied());
        let (mut answers, mut topics) = (Vec::new(), Vec::new());
        let mut hands_over = false;
        for entry in entries {
            applied.last = Some(entry.log_id);
            let answer = match entry.payload {
                EntryPayload::Blank => Answer::default(),
                EntryPayload::Membership(membership) => {
                    applied.membership = StoredMembership::new(Some(entry.log_id), membership);
                    topics.push(Topic::Cluster);
                    Answer::default()
                }
                EntryPayload::Normal(Proposal(command)) => {
                    self.shared.time.on_entry(command.now_ms);
                    hands_over |= holds(&command, |one| matches!(one.kind, Some(Kind::CommitHandover(_))));
                    if cfg!(feature = "chaos") && holds(&command, is_of_user) {
                        // Blocks this thread, as a slow command does.
                        pause_point("controller.before_user_command");
                    }
                    let (answer, effects) = drover_state::apply(&mut applied.state, &command);
                    handle_effects(effects, &mut topics);
                    Answer(Box::new(answer))
                }
            };
            answers.push(answer);
            if entry.log_id.index.is_multiple_of(self.compare_every) {
                let (shared, state) = (self.shared.clone(), applied.state.clone());
                let members = applied.membership.voter_ids().count();
                Threads::Idle.handle().spawn_blocking(move || {
                    shared
                        .digests
                        .note(entry.log_id.index, &state.encode_essentials(), members)
                });
            }
        }
        self.shared.publish(applied);
        if hands_over {
            self.shared.announce_later(topics);
        } else {
            self.shared.announce(&topics);
        }
        Ok(answers)
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        let applied = self.shared.applied();
        let last = applied
            .last
            .map_or_else(|| "start".to_owned(), |last| last.to_string());
        let meta = SnapshotMeta {
            last_log_id: applied.last,
            last_membership: applied.membership.clone(),
            snapshot_id: last,
        };
        Builder {
            meta,
            state: applied.state.clone(),
            snapshots: self.snapshots.clone(),
            shared: self.shared.clone(),
            next_due: self.shared.applied_index().saturating_add(self.compare_every),
        }
    }

    async fn begin_receiving_snapshot(
        &mut self,
    ) -> Stored<Box<<TypeConfig as RaftTypeConfig>::SnapshotData>> {
        Ok(Box::new(Cursor::new(Vec::new())))
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: Box<Cursor<Vec<u8>>>) -> Stored<()> {
        let data = snapshot.into_inner();
        // Decode the snapshot, then make it durable, and only then publish it.
        let failed = |error: &StorageError<u64>| {
            self.snapshots
                .saved
                .send_modify(|saved| *saved = Err(error.clone()))
        };
        let received = compute(|| install(meta, &data)).inspect_err(failed)?;
        self.snapshots.save(meta, &data).await.inspect_err(failed)?;
        compute(|| self.shared.publish(received));
        self.shared.announce(&[Topic::Everything]);
        tracing::info!(last = %meta.snapshot_id, bytes = data.len(), "installed the leader's snapshot");
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Stored<Option<Snapshot<TypeConfig>>> {
        let found = compute(|| load(&*self.snapshots.store))?;
        Ok(found.map(|(meta, data)| Snapshot {
            meta,
            snapshot: Box::new(Cursor::new(data)),
        }))
    }
}

/// Whether the entry has a command that `fits`.
fn holds(entry: &v1::Command, fits: fn(&v1::Command) -> bool) -> bool {
    match &entry.kind {
        Some(Kind::Batch(batch)) => batch.commands.iter().any(fits),
        _ => fits(entry),
    }
}

/// Logs events and audit records, and collects the touched topics.
fn handle_effects(effects: Vec<Effect>, topics: &mut Vec<Topic>) {
    for effect in effects {
        match effect {
            Effect::Event(event) => {
                tracing::debug!(kind = event.kind, subject = event.subject, "{}", event.message);
            }
            // Log replay after a restart prints a record again, with the same sequence number.
            Effect::Audit(record) => tracing::info!(
                seq = record.seq,
                from = record.from,
                token = record.token,
                subject = record.subject,
                request_id = record.request_id,
                error = record.error.as_ref().map(|error| error.code.as_str()),
                "{} asked for {}",
                record.caller,
                record.action
            ),
            Effect::MigrationEnded(_) => {}
            Effect::Touched(topic) => topics.push(topic),
        }
    }
}

/// Builds a snapshot from a point-in-time copy of the state, while further entries are applied.
pub(crate) struct Builder {
    meta: SnapshotMeta,
    state: State,
    snapshots: Snapshots,
    shared: Arc<Shared>,
    /// The index at which the next snapshot is due.
    next_due: u64,
}

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    async fn build_snapshot(&mut self) -> Stored<Snapshot<TypeConfig>> {
        let state = std::mem::take(&mut self.state);
        let encode_on = |threads: Threads| {
            let state = state.clone();
            threads.run(async move { state.encode() })
        };
        // The idle-priority thread may starve. Use the planning threads once the next snapshot is due, to bound the log.
        let data = tokio::select! {
            biased;
            data = encode_on(Threads::Idle) => data,
            () = self.shared.reach(self.next_due) => encode_on(Threads::Planning).await,
        };
        self.snapshots.save(&self.meta, &data).await?;
        tracing::debug!(last = %self.meta.snapshot_id, bytes = data.len(), "built a snapshot");
        Ok(Snapshot {
            meta: self.meta.clone(),
            snapshot: Box::new(Cursor::new(data)),
        })
    }
}

#[cfg(test)]
mod tests {
    use drover_storage::{MemoryStore, RocksStore};
    use openraft::testing::{StoreBuilder, Suite};
    use tempfile::TempDir;

    use super::super::fatal_error::FatalError;
    use super::super::formation::Formation;
    use super::super::log::Log;
    use super::*;

    fn open(store: Arc<dyn LogStore>) -> Stored<StateMachine> {
        StateMachine::open(store, Arc::new(Digests::new(0, FatalError::default())), 10)
    }

    /// Creates a log that assumes a snapshot covers all entries, because openraft's test suite purges without snapshots.
    fn log(store: Arc<dyn LogStore>) -> Log {
        let all = LogId::new(openraft::CommittedLeaderId::default(), u64::MAX);
        // A member id that openraft's test suite does not use.
        let me = u64::MAX;
        Log {
            me,
            store,
            formation: Formation::default(),
            snapshot: watch::channel(Ok(Some(all))).1,
            disk: Arc::default(),
            highest: Arc::default(),
            unapplied: Arc::default(),
        }
    }

    struct InMemory;

    impl StoreBuilder<TypeConfig, Log, StateMachine> for InMemory {
        async fn build(&self) -> Stored<((), Log, StateMachine)> {
            let store: Arc<dyn LogStore> = Arc::new(MemoryStore::new());
            Ok(((), log(store.clone()), open(store)?))
        }
    }

    struct OnDisk;

    impl StoreBuilder<TypeConfig, Log, StateMachine, TempDir> for OnDisk {
        async fn build(&self) -> Stored<(TempDir, Log, StateMachine)> {
            let folder = TempDir::new().expect("a temporary folder can be made");
            let store: Arc<dyn LogStore> = Arc::new(RocksStore::open(folder.path()).expect("it is empty"));
            Ok((folder, log(store.clone()), open(store)?))
        }
    }

    #[test]
    fn openrafts_own_suite_passes_in_memory() {
        Suite::test_all(InMemory).unwrap();
    }

    #[test]
    fn openrafts_own_suite_passes_on_disk() {
        Suite::test_all(OnDisk).unwrap();
    }
}
