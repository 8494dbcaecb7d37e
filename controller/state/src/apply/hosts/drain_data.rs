//! The log entries of a drain that moves its host's data. `scheduling::drain_data` makes the decisions.
//!
//! Each move is an ordinary operation, whose parent is the drain. The drain records only its attempts.

use drover_proto::v1::{
    DataObstacle, Drain, DrainData, DrainPhase, DrainedData, MoveGroup, MoveSnapshotRequest,
    NoteDataObstacle, Reason,
};
use drover_proto::{ApiError, Code, text};

use crate::apply::{Applied, Tx, bounded, reason};
use crate::event_kind;
use crate::fields::{invalid, quoted};
use crate::hosts::drain_phase;
use crate::levels::{ALL_CONFLICTS, HOST_DATA};
use crate::scheduling::cordons::drains_data;
use crate::state::snapshot_number;
use crate::storage::host_data::Item;
use crate::storage::volume_moves::check_drained_move;

/// Clears the data move progress of an earlier drain.
pub(super) fn forget_data(drain: &mut Drain) {
    (drain.with_data, drain.data_bytes, drain.data_obstacle) = (false, 0, None);
    drain.data.clear();
    drain.remaining_data.clear();
}

impl Tx<'_> {
    /// Checks the feature level, because the leader may propose a command shortly before it raises the level.
    pub(super) fn check_host_data_enabled(&self, field: &str) -> Result<(), ApiError> {
        let level = self.state.feature_level;
        if level >= HOST_DATA {
            return Ok(());
        }
        let message = format!(
            "{field} needs feature level {HOST_DATA}, but the cluster has {level}; upgrade all controllers"
        );
        Err(ApiError::new(Code::ProtocolVersion, message).field(field))
    }

    fn data_drain_mut(&mut self, name: &str) -> Result<&mut Drain, ApiError> {
        let host = self.known_host("host", name)?;
        if !drains_data(host) {
            let message = format!("{name} is not being drained with its data");
            return Err(ApiError::new(Code::VmState, message).field("host"));
        }
        Ok(host.drain.get_or_insert_default())
    }

    pub(crate) fn drain_data(&mut self, asked: &DrainData) -> Applied {
        let (host, subject, pool) = (&asked.host, &asked.subject, &asked.pool);
        let mut attempts = self.data_drain_mut(host)?.data.clone();
        self.check_operation_fits()?;
        let mut begun = vec![(subject.clone(), pool)];
        let response = match Item::find(self.state, subject) {
            Some(Item::Volume(volume)) => {
                let name = volume.name.clone();
                let mut moves = vec![(name.as_str(), pool.as_str())];
                for disk in &asked.companions {
                    moves.push((disk.volume.as_str(), disk.to_pool.as_str()));
                    begun.push((format!("volume/{}", disk.volume), &disk.to_pool));
                }
                for (name, pool) in &moves {
                    check_drained_move(self.state, self.known_volume(name)?, pool)?;
                }
                match asked.companions.is_empty() {
                    true => self.begin_move(&name, pool, ""),
                    false => self.begin_group(&moves, MoveGroup::default()),
                }
            }
            // Refuse a snapshot that is already moving, because a repeated request would count as another attempt.
            Some(Item::Snapshot(snapshot)) if snapshot.moving.is_none() => {
                let request = MoveSnapshotRequest {
                    vm: snapshot.vm.clone(),
                    name: snapshot.id.clone(),
                    pool: pool.clone(),
                    ..MoveSnapshotRequest::default()
                };
                self.move_snapshot(&request)?
            }
            _ => {
                let message = format!("{} was deleted, or is being moved", quoted(subject));
                return Err(invalid("subject", message));
            }
        };
        let state = &*self.state;
        attempts.retain(|entry| {
            Item::find(state, &entry.subject).is_some_and(|item| !item.was_moved_by(entry.number))
        });
        for (subject, pool) in begun {
            let earlier = attempts.iter().position(|entry| entry.subject == subject);
            let mut pools = earlier.map_or_else(Vec::new, |at| attempts.remove(at).pools);
            pools.push(pool.clone());
            let moving = Item::find(state, &subject).and_then(Item::moving);
            attempts.push(DrainedData {
                subject,
                pools,
                number: moving.map_or(0, |(_, number)| number),
                started_ms: self.now_ms,
            });
        }
        self.data_drain_mut(host)?.data = attempts;
        Ok(response)
    }

    pub(crate) fn note_data_obstacle(&mut self, note: &NoteDataObstacle) -> Applied {
        let (now_ms, name) = (self.now_ms, &note.host);
        let why = note.reason.as_ref().map(bounded);
        // A drain without data can wait for operations too. The wait does not count towards the timeout for stuck data.
        let can_wait = self.state.feature_level >= ALL_CONFLICTS;
        let is_wait = |why: &Reason| can_wait && why.code == Code::OperationConflict.as_str();
        let host = self.known_host("host", name)?;
        let drain = match why.as_ref().map_or(can_wait, is_wait) && drain_phase(host) == DrainPhase::Moving {
            true => host.drain.get_or_insert_default(),
            false => self.data_drain_mut(name)?,
        };
        let known =
            (drain.data_obstacle.as_ref()).filter(|known| !known.reason.as_ref().is_some_and(is_wait));
        let since_ms = known.map(|known| known.since_ms);
        drain.data_obstacle = why.clone().map(|why| DataObstacle {
            reason: Some(why),
            since_ms: since_ms.unwrap_or(now_ms),
        });
        if let Some(why) = why.filter(|why| since_ms.is_none() && !is_wait(why)) {
            let message = text!["data cannot leave ", name, ": ", &why];
            self.event(event_kind!("host.data_stuck"), format!("host/{name}"), message);
        }
        Ok(self.host_response(name))
    }

    /// Cancels the moves that the host's drain has begun.
    pub(super) fn abort_data_moves(&mut self, host: &str) {
        let drain = self
            .state
            .hosts
            .get_mut(host)
            .and_then(|host| host.drain.as_mut());
        let Some(drain) = drain else { return };
        drain.data_obstacle = None;
        let attempts = std::mem::take(&mut drain.data);
        let why = reason(
            Code::Cancelled,
            format!("{} aborted the drain of {host}", self.caller),
        );
        for entry in attempts {
            if Item::find(self.state, &entry.subject).is_some_and(|item| item.is_moved_by(entry.number)) {
                self.abort_move_of(&entry.subject, why.clone());
            }
        }
    }

    /// Ends the move of the volume or snapshot with this subject, if it has one. No migration may be copying it.
    pub(crate) fn abort_move_of(&mut self, subject: &str, why: Reason) {
        if let Some(name) = subject.strip_prefix("volume/") {
            self.abort_move(name, why);
        } else if let Some(number) = subject.strip_prefix("snapshot/").and_then(snapshot_number) {
            self.abort_snapshot_move(number, why);
        }
    }
}
