//! Moves a snapshot to another pool. Only these log entries decide which copy is authoritative.
//!
//! ```text
//!   MoveSnapshot, or a ─ moving ─┬─ copied ────────────────────► the copy is used; the old files are removed
//!   restore that needs it        └─ failed, cancel, deletion ──► the old files stay; the copy is removed
//! ```
//!
//! Each copy is stored under a number of its own, so a late removal cannot hit a snapshot that has returned to its pool.
//! No restore starts while its snapshot moves, and no move starts while a restore reads it.
//!
//! A move in a backup is dropped without a removal, because it may have been committed since. The hosts report the copies
//! in their pools, and the newest complete copy is used.

use drover_proto::v1::{
    CommandResponse, EndSnapshotMove, MoveSnapshotRequest, Reason, Removal, Restore, SnapshotMove,
};
use drover_proto::{Code, text};

use crate::apply::{Applied, Tx, bounded, reason};
use crate::event_kind;
use crate::reasons::with_code;
use crate::state::snapshot_number;
use crate::storage::snapshot_moves::{check_not_read, check_snapshot_move};

impl Tx<'_> {
    pub(crate) fn move_snapshot(&mut self, request: &MoveSnapshotRequest) -> Applied {
        self.check_operation_fits()?;
        let snapshot = self.state.snapshot_of(&request.vm, &request.name, "name")?;
        let number = snapshot_number(&snapshot.id).expect("every snapshot is kept by its number");
        if (snapshot.moving.as_ref()).is_none_or(|moving| moving.pool != request.pool) {
            check_snapshot_move(self.state, snapshot, &request.pool)?;
            self.begin_snapshot_move(number, &request.pool, 0);
        }
        Ok(self.snapshot_response(number, true))
    }

    /// Starts a validated snapshot move. `restore` is the number of the restore that needs the move, or 0.
    pub(super) fn begin_snapshot_move(&mut self, number: u64, pool: &str, restore: u64) {
        let moving = SnapshotMove {
            pool: pool.to_owned(),
            number: self.state.next_snapshot,
            restore,
        };
        self.state.next_snapshot += 1;
        let caller = self.caller;
        let snapshot = self.snapshot_mut(number);
        (snapshot.moving, snapshot.move_failure) = (Some(moving), None);
        let message = format!(
            "{caller} is moving {} of {} from pool {} to pool {pool}",
            snapshot.name, snapshot.vm, snapshot.pool
        );
        self.snapshot_event(event_kind!("snapshot.moving"), number, message);
    }

    pub(crate) fn end_snapshot_move(&mut self, end: &EndSnapshotMove) -> Applied {
        let is_meant = |moving: &SnapshotMove| moving.number == end.number;
        let snapshot = self.state.snapshot(&end.snapshot);
        let snapshot = snapshot.filter(|snapshot| snapshot.moving.as_ref().is_some_and(is_meant));
        let Some((snapshot, number)) = snapshot.zip(snapshot_number(&end.snapshot)) else {
            return Ok(CommandResponse::default());
        };
        let route = self.state.snapshot_route(snapshot);
        let is_asked = end.host.is_empty() || route.is_some_and(|route| route.hosts()[1] == end.host);
        match (&end.failure, check_not_read(self.state, snapshot)) {
            // Ignore the failure, because the copy job has been reassigned to another host.
            (Some(_), _) if !is_asked => return Ok(CommandResponse::default()),
            (Some(why), _) => self.abort_snapshot_move(number, bounded(why)),
            (None, Err(fault)) => self.abort_snapshot_move(number, fault.into()),
            (None, Ok(())) => self.commit_snapshot_move(number, &end.host),
        }
        Ok(self.snapshot_response(number, true))
    }

    fn commit_snapshot_move(&mut self, number: u64, host: &str) {
        let snapshot = self.snapshot_mut(number);
        let Some(moving) = snapshot.moving.take() else {
            return;
        };
        let old_number = match snapshot.copy_number {
            0 => number,
            copy => copy,
        };
        let old = Removal::of_snapshot_copy(&snapshot.pool, &snapshot.id, old_number);
        let message = format!(
            "{host} moved {} of {} from pool {} to pool {}",
            snapshot.name, snapshot.vm, snapshot.pool, moving.pool
        );
        (snapshot.pool, snapshot.copy_number) = (moving.pool, moving.number);
        self.order_removal(old);
        self.snapshot_event(event_kind!("snapshot.moved"), number, message);
    }

    /// Ends the snapshot's move, if it has one, and orders the removal of the copy.
    pub(crate) fn abort_snapshot_move(&mut self, number: u64, why: Reason) {
        let snapshot = self.state.snapshots.get(&number);
        let Some(moving) = snapshot.and_then(|snapshot| snapshot.moving.clone()) else {
            return;
        };
        let why = self.stored(why);
        let snapshot = self.snapshot_mut(number);
        let copy = Removal::of_snapshot_copy(&moving.pool, &snapshot.id, moving.number);
        let message = text![
            format!(
                "the move of {} of {} to pool {} has ended: ",
                snapshot.name, snapshot.vm, moving.pool
            ),
            with_code(&why)
        ];
        (snapshot.moving, snapshot.move_failure) = (None, Some(why.clone()));
        let from = snapshot.pool.clone();
        self.order_removal(copy);
        self.yield_trash_to_drain(&from, &moving.pool, &why);
        self.snapshot_event(event_kind!("snapshot.move_failed"), number, message);
    }

    /// Ends the move that a withdrawn restore has started.
    pub(super) fn abort_move_for(&mut self, restore: &Restore) {
        let snapshot = self.state.snapshot(&restore.snapshot);
        let moving = snapshot.and_then(|snapshot| snapshot.moving.as_ref());
        if moving.is_some_and(|moving| moving.restore == restore.number)
            && let Some(number) = snapshot_number(&restore.snapshot)
        {
            self.abort_snapshot_move(number, reason(Code::Cancelled, "the restore was cancelled"));
        }
    }
}
