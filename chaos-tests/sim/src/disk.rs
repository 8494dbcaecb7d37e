//! A controller's disk: a write is readable at once and durable after the next sync. A crash keeps a prefix of the others.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use drover_storage::{Entry, LogStore, MemoryStore, OnDurable, RaftSnapshot, StorageError};

use crate::kernel::{self, lock, random};

/// The kinds of writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A vote.
    Vote,
    /// The committed position.
    Committed,
    /// New entries.
    Append,
    /// The removal of the newest entries.
    Truncate,
    /// The removal of the oldest entries.
    Purge,
    /// A snapshot.
    Snapshot,
}

type Change = Box<dyn Fn(&MemoryStore, OnDurable) + Send>;

struct Write {
    kind: Kind,
    change: Change,
    done: Option<OnDurable>,
}

/// What happens instead of the next sync of a write of this kind.
type Trap = (Kind, Box<dyn FnOnce() + Send>);

#[derive(Default)]
struct Medium {
    durable: MemoryStore,
    unsynced: VecDeque<Write>,
    is_syncing: bool,
    /// Rises with each crash, so that the sync of an earlier process does nothing.
    crashes: u64,
    /// How long a sync takes at most without a fault.
    usual: Duration,
    /// How long a sync takes during a fault.
    slow: Option<Range<Duration>>,
    /// How long the last sync that has begun takes.
    takes: Duration,
    /// Faults that keep syncs from returning.
    hangs: u32,
    is_full: bool,
    has_failed: bool,
    trap: Option<Trap>,
}

/// The disk. Cheap to clone.
#[derive(Clone)]
pub struct Disk(Arc<Mutex<Medium>>);

/// Lets a write of a [`MemoryStore`], which finishes at once, return its result.
fn result_of(write: impl FnOnce(OnDurable)) -> Result<(), StorageError> {
    let (done, result) = std::sync::mpsc::channel();
    write(Box::new(move |outcome| drop(done.send(outcome))));
    result.try_recv().unwrap_or(Ok(()))
}

impl Disk {
    /// An empty disk whose syncs take up to `usual`.
    pub fn new(usual: Duration) -> Self {
        Self(Arc::new(Mutex::new(Medium {
            usual,
            ..Medium::default()
        })))
    }

    /// Opens the store as a new process finds it.
    ///
    /// # Errors
    /// Those of the store.
    pub fn open(&self) -> Result<Arc<dyn LogStore>, StorageError> {
        self.crash();
        let mut medium = lock(&self.0);
        medium.has_failed = false;
        let (durable, copy) = (&medium.durable, MemoryStore::new());
        if let Some(vote) = durable.vote()? {
            result_of(|done| copy.save_vote(&vote, done))?;
        }
        if let Some(mark) = durable.purged()? {
            result_of(|done| copy.purge(0, &mark, done))?;
        }
        if let Some(snapshot) = durable.snapshot()? {
            result_of(|done| copy.save_snapshot(&snapshot, done))?;
        }
        let entries = durable.read(0..u64::MAX, usize::MAX)?;
        result_of(|done| copy.append(&entries, done))?;
        copy.save_committed(durable.committed()?.as_deref())?;
        Ok(Arc::new(Store {
            disk: self.clone(),
            crashes: medium.crashes,
            readable: copy,
        }))
    }

    /// The process has ended: some of the unsynced writes are lost.
    pub fn crash(&self) {
        let mut medium = lock(&self.0);
        let mut unsynced = std::mem::take(&mut medium.unsynced);
        (medium.crashes, medium.is_syncing) = (medium.crashes + 1, false);
        unsynced.truncate(usize::try_from(random::between(0, unsynced.len() as u64)).unwrap_or(0));
        for write in unsynced {
            (write.change)(&medium.durable, Box::new(drop));
        }
    }

    /// Sets how long each sync takes; `None`: as usual.
    pub fn set_slow(&self, slow: Option<Range<Duration>>) {
        lock(&self.0).slow = slow;
    }

    /// Begins or ends a fault in which no sync returns.
    pub fn set_hung(&self, is_hung: bool) {
        let mut medium = lock(&self.0);
        medium.hangs = if is_hung {
            medium.hangs + 1
        } else {
            medium.hangs - 1
        };
        self.begin_sync(&mut medium);
    }

    /// How long a sync takes at most now, unless the disk hangs.
    pub fn sync_time(&self) -> Duration {
        let medium = lock(&self.0);
        let next = medium.slow.as_ref().map_or(medium.usual, |slow| slow.end);
        if medium.is_syncing {
            next.max(medium.takes)
        } else {
            next
        }
    }

    /// Whether syncs fail.
    pub fn set_full(&self, is_full: bool) {
        lock(&self.0).is_full = is_full;
    }

    /// Whether it is full or hangs, or a sync has failed since the store was opened.
    pub fn is_broken(&self) -> bool {
        let medium = lock(&self.0);
        medium.has_failed || medium.is_full || medium.hangs > 0
    }

    /// Calls `crash` in the middle of the next sync of a write of this kind.
    pub fn set_trap(&self, trap: Option<Trap>) {
        let earlier = std::mem::replace(&mut lock(&self.0).trap, trap);
        drop(earlier);
    }

    /// Begins a sync of all writes, unless one is under way or nobody waits.
    fn begin_sync(&self, medium: &mut Medium) {
        if medium.is_syncing || medium.hangs > 0 || medium.unsynced.iter().all(|write| write.done.is_none()) {
            return;
        }
        medium.is_syncing = true;
        let (disk, crashes, count) = (self.clone(), medium.crashes, medium.unsynced.len());
        let Range { start, end } = medium.slow.clone().unwrap_or(Duration::ZERO..medium.usual);
        medium.takes = start + random::part_of(end - start);
        kernel::after(medium.takes, move || disk.end_sync(crashes, count));
    }

    fn end_sync(&self, crashes: u64, count: usize) {
        let mut guard = lock(&self.0);
        let medium = &mut *guard;
        if medium.crashes != crashes {
            return;
        }
        let is_sprung = |(kind, _): &mut Trap| medium.unsynced.iter().any(|write| write.kind == *kind);
        if let Some((_, crash)) = medium.trap.take_if(is_sprung) {
            drop(guard);
            return crash();
        }
        medium.has_failed |= medium.is_full;
        for write in medium.unsynced.drain(..count) {
            let done = write.done.unwrap_or_else(|| Box::new(drop));
            if medium.has_failed {
                done(Err(StorageError::Io {
                    doing: "syncing the log",
                    problem: "No space left on device".to_owned(),
                }));
            } else {
                (write.change)(&medium.durable, done);
            }
        }
        medium.is_syncing = false;
        self.begin_sync(medium);
    }
}

/// The store of one process.
struct Store {
    disk: Disk,
    crashes: u64,
    readable: MemoryStore,
}

impl Store {
    fn write(
        &self,
        kind: Kind,
        done: Option<OnDurable>,
        change: impl Fn(&MemoryStore, OnDurable) + Send + 'static,
    ) {
        if let Err(refused) = result_of(|done| change(&self.readable, done)) {
            return done.map_or((), |done| done(Err(refused)));
        }
        let mut medium = lock(&self.disk.0);
        if medium.crashes == self.crashes {
            let change = Box::new(change);
            medium.unsynced.push_back(Write { kind, change, done });
            self.disk.begin_sync(&mut medium);
        }
    }
}

impl LogStore for Store {
    fn vote(&self) -> Result<Option<Vec<u8>>, StorageError> {
        self.readable.vote()
    }

    fn save_vote(&self, vote: &[u8], done: OnDurable) {
        let vote = vote.to_vec();
        self.write(Kind::Vote, Some(done), move |store, done| {
            store.save_vote(&vote, done)
        });
    }

    fn save_vote_lazily(&self, vote: &[u8]) -> Result<(), StorageError> {
        let vote = vote.to_vec();
        self.write(Kind::Vote, None, move |store, done| store.save_vote(&vote, done));
        Ok(())
    }

    fn committed(&self) -> Result<Option<Vec<u8>>, StorageError> {
        self.readable.committed()
    }

    fn save_committed(&self, committed: Option<&[u8]>) -> Result<(), StorageError> {
        let committed = committed.map(<[u8]>::to_vec);
        self.write(Kind::Committed, None, move |store, done| {
            done(store.save_committed(committed.as_deref()))
        });
        Ok(())
    }

    fn append(&self, entries: &[Entry], done: OnDurable) {
        let entries = entries.to_vec();
        self.write(Kind::Append, Some(done), move |store, done| {
            store.append(&entries, done)
        });
    }

    fn read(&self, range: Range<u64>, bytes_max: usize) -> Result<Vec<Entry>, StorageError> {
        self.readable.read(range, bytes_max)
    }

    fn last(&self) -> Result<Option<Entry>, StorageError> {
        self.readable.last()
    }

    fn truncate(&self, from: u64, done: OnDurable) {
        self.write(Kind::Truncate, Some(done), move |store, done| {
            store.truncate(from, done)
        });
    }

    fn purge(&self, through: u64, mark: &[u8], done: OnDurable) {
        let mark = mark.to_vec();
        self.write(Kind::Purge, Some(done), move |store, done| {
            store.purge(through, &mark, done)
        });
    }

    fn purged(&self) -> Result<Option<Vec<u8>>, StorageError> {
        self.readable.purged()
    }

    fn save_snapshot(&self, snapshot: &RaftSnapshot, done: OnDurable) {
        let snapshot = snapshot.clone();
        self.write(Kind::Snapshot, Some(done), move |store, done| {
            store.save_snapshot(&snapshot, done)
        });
    }

    fn snapshot(&self) -> Result<Option<RaftSnapshot>, StorageError> {
        self.readable.snapshot()
    }
}
