//! openraft's log on top of [`drover_storage`]: encodes entries as protobuf, because the store handles only bytes.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;

use drover_proto::v1;
use drover_storage::LogStore;
use openraft::storage::{LogFlushed, RaftLogStorage};
use openraft::{
    AnyError, LogIdOptionExt, LogState, OptionalSend, RaftLogReader, StorageError, StorageIOError,
};
use prost::Message;
use tokio::sync::watch;

use super::disk::Disk;
use super::formation::Formation;
use super::highest_vote::HighestVote;
use super::types::{Entry, LogId, TypeConfig, Vote};
use super::unapplied::Unapplied;
use super::wire;

/// Maximum bytes of the entries in one message to a follower; well below [`super::wire::MESSAGE_BYTES_MAX`].
const REPLICATION_BYTES_MAX: usize = 512 << 10;

type Stored<T> = Result<T, StorageError<u64>>;
type IoError = StorageIOError<u64>;
/// The last log id in the durable snapshot, or the error from installing a received snapshot.
pub(crate) type SavedSnapshot = Stored<Option<LogId>>;

/// The log for openraft and its readers.
#[derive(Clone)]
pub(crate) struct Log {
    /// This member's id.
    pub(super) me: u64,
    pub(super) store: Arc<dyn LogStore>,
    pub(super) formation: Formation,
    pub(super) snapshot: watch::Receiver<SavedSnapshot>,
    pub(super) disk: Arc<Disk>,
    pub(super) highest: Arc<HighestVote>,
    pub(super) unapplied: Arc<Unapplied>,
}

pub(crate) fn any_error(error: impl std::error::Error + 'static) -> AnyError {
    AnyError::new(&error)
}

impl Log {
    /// Loads the Raft group id and aligns the log with the snapshot. Must run before openraft starts.
    pub(crate) async fn recover(&mut self) -> Stored<()> {
        let (vote, log) = (
            self.stored_vote()?.unwrap_or_default(),
            self.get_log_state().await?,
        );
        self.highest.note(wire::vote_from_proto(&vote));
        if vote.term != 0 || log.last_log_id.is_some() {
            self.formation.settle(vote.formation);
        }
        let snapshot = self.snapshot.borrow().clone()?;
        if log.last_purged_log_id.index() > snapshot.index() {
            let message = "entries were deleted before the snapshot that replaces them was saved. The other controllers have them: empty data_dir, start this controller again, and use `ctl controller replace`";
            return Err(IoError::read_logs(AnyError::error(message)).into());
        }
        // Finish a purge that a crash interrupted after a snapshot. openraft skips the purge if the last entry has a higher term.
        match snapshot {
            Some(snapshot) if log.last_log_id.index() < Some(snapshot.index) => self.purge(snapshot).await,
            _ => Ok(()),
        }
    }

    /// Reads the vote, reporting a vote for this member as uncommitted. Otherwise openraft would resume leading after a
    /// restart, and a crash-looping leader would keep the others from electing a healthy member.
    fn stored_vote(&self) -> Stored<Option<v1::RaftVote>> {
        let read = |error| IoError::read_vote(error);
        let bytes = self.store.vote().map_err(|error| read(any_error(error)))?;
        let vote = bytes
            .map(|bytes| v1::RaftVote::decode(bytes.as_slice()))
            .transpose();
        let vote = vote.map_err(|error| read(any_error(error)))?;
        Ok(vote.map(|vote| v1::RaftVote {
            committed: vote.committed && vote.node != self.me,
            ..vote
        }))
    }

    /// Waits until the durable snapshot contains the entry `index`.
    async fn covered(&mut self, index: u64) -> Stored<()> {
        let is_decided = |saved: &SavedSnapshot| !matches!(saved, Ok(last) if last.index() < Some(index));
        match self.snapshot.wait_for(is_decided).await {
            Ok(saved) => saved.clone().map(drop),
            Err(_) => Err(IoError::write_logs(AnyError::error("the state machine has stopped")).into()),
        }
    }

    fn read(&self, range: (Bound<&u64>, Bound<&u64>), bytes_max: usize) -> Stored<Vec<Entry>> {
        let start = match range.0 {
            Bound::Included(&start) => start,
            Bound::Excluded(&start) => start.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let end = match range.1 {
            Bound::Included(&end) => end.saturating_add(1),
            Bound::Excluded(&end) => end,
            Bound::Unbounded => u64::MAX,
        };
        let found = self
            .store
            .read(start..end, bytes_max)
            .map_err(|error| IoError::read_logs(any_error(error)))?;
        found.iter().map(decode_entry).collect()
    }
}

fn decode_entry(stored: &drover_storage::Entry) -> Stored<Entry> {
    let broken = |error: AnyError| IoError::read_log_at_index(stored.index, error);
    let entry = v1::LogEntry::decode(stored.bytes.as_slice()).map_err(|error| broken(any_error(error)))?;
    let entry = wire::entry_from_proto(entry).map_err(|error| broken(any_error(error)))?;
    if entry.log_id.index != stored.index {
        return Err(broken(AnyError::error(format!("the entry has the id {}", entry.log_id))).into());
    }
    Ok(entry)
}

fn decode_log_id(bytes: Option<Vec<u8>>) -> Stored<Option<LogId>> {
    let Some(bytes) = bytes else { return Ok(None) };
    let id = v1::LogId::decode(bytes.as_slice()).map_err(|error| IoError::read_logs(any_error(error)))?;
    Ok(Some(wire::log_id_from_proto(&id)))
}

/// The id of the last entry, or of the last purged one.
pub(crate) fn last_log_id(store: &dyn LogStore) -> Stored<Option<LogId>> {
    let read = |error| IoError::read_logs(any_error(error));
    let purged = decode_log_id(store.purged().map_err(read)?)?;
    let last = store.last().map_err(read)?;
    let last = last.as_ref().map(decode_entry).transpose()?;
    Ok(last.map(|entry| entry.log_id).or(purged))
}

impl RaftLogReader<TypeConfig> for Log {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Stored<Vec<Entry>> {
        self.read((range.start_bound(), range.end_bound()), usize::MAX)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Stored<Vec<Entry>> {
        self.read(
            (Bound::Included(&start), Bound::Excluded(&end)),
            REPLICATION_BYTES_MAX,
        )
    }
}

impl RaftLogStorage<TypeConfig> for Log {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Stored<LogState<TypeConfig>> {
        let read = |error| IoError::read_logs(any_error(error));
        Ok(LogState {
            last_purged_log_id: decode_log_id(self.store.purged().map_err(read)?)?,
            last_log_id: last_log_id(&*self.store)?,
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Stored<()> {
        self.highest.note(*vote);
        // Marking the stored vote as committed is not needed for safety, so it is written without a sync.
        let stored = self.read_vote().await?;
        let only_commits = vote.committed && stored.is_some_and(|stored| stored.leader_id == vote.leader_id);
        let vote = v1::RaftVote {
            formation: self.formation.id(),
            ..wire::vote_to_proto(vote)
        };
        let bytes = vote.encode_to_vec();
        let saved = match only_commits {
            true => self.store.save_vote_lazily(&bytes),
            false => self.disk.durable(|done| self.store.save_vote(&bytes, done)).await,
        };
        saved.map_err(|error| IoError::write_vote(any_error(error)).into())
    }

    async fn read_vote(&mut self) -> Stored<Option<Vote>> {
        Ok(self.stored_vote()?.as_ref().map(wire::vote_from_proto))
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Stored<()> {
        self.disk.on_committed(committed.index().unwrap_or(0));
        let bytes = committed.map(|id| wire::log_id_to_proto(&id).encode_to_vec());
        let saved = self.store.save_committed(bytes.as_deref());
        saved.map_err(|error| IoError::write(any_error(error)).into())
    }

    async fn read_committed(&mut self) -> Stored<Option<LogId>> {
        decode_log_id(
            self.store
                .committed()
                .map_err(|error| IoError::read(any_error(error)))?,
        )
    }

    async fn append<I>(&mut self, entries: I, callback: LogFlushed<TypeConfig>) -> Stored<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let encode = |entry: Entry| drover_storage::Entry {
            index: entry.log_id.index,
            bytes: wire::entry_to_proto(&entry).encode_to_vec(),
        };
        let entries: Vec<_> = entries
            .into_iter()
            .inspect(|entry| self.unapplied.on_append(entry))
            .map(encode)
            .collect();
        // Awaiting the sync here adds no delay, because openraft blocks until the callback anyway.
        let flushed = self.disk.durable(|done| self.store.append(&entries, done)).await;
        callback.log_io_completed(flushed.map_err(io::Error::other));
        Ok(())
    }

    async fn truncate(&mut self, log_id: LogId) -> Stored<()> {
        let done = self
            .disk
            .durable(|done| self.store.truncate(log_id.index, done))
            .await;
        done.map_err(|error| IoError::write_logs(any_error(error)).into())
    }

    async fn purge(&mut self, log_id: LogId) -> Stored<()> {
        // Wait until the snapshot is durable, because openraft requests the purge before a received snapshot is saved.
        if !drover_failpoints::seeded_bug("purge-before-snapshot") {
            self.covered(log_id.index).await?;
        }
        let mark = wire::log_id_to_proto(&log_id).encode_to_vec();
        let done = self
            .disk
            .durable(|done| self.store.purge(log_id.index, &mark, done))
            .await;
        done.map_err(|error| IoError::write_logs(any_error(error)).into())
    }
}
