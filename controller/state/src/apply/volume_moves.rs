//! Moves a volume to another pool. Only these entries decide which copy counts.
//!
//! ```text
//!                        ┌─ FILLED ──────────────────────────────────► the copy counts; the old file is removed
//!   MoveVolume ─ moving ─┤
//!                        └─ FAILED, cancel, a VM is placed with it ──► the old file counts; the copy is removed
//! ```
//!
//! The move names its copy before the file exists, so every outcome can order a removal. No VM runs with a moving volume:
//! so any host's complete copy is as good as the original.

use drover_proto::v1::{
    CancelVolumeMoveRequest, CommandResponse, MoveVolumeRequest, Reason, ReportVolumeRequest, VmSpec, Volume,
    VolumeMove, VolumeUpdate,
};
use drover_proto::{ApiError, Code};

use super::volumes::{answer, unknown_news};
use super::{Applied, Tx, bounded, reason};
use crate::volume_moves::check_move;

impl Tx<'_> {
    pub(super) fn move_volume(&mut self, request: &MoveVolumeRequest) -> Applied {
        let MoveVolumeRequest { name, pool, .. } = request;
        let volume = self.known_volume(name)?;
        check_move(self.state, volume, pool)?;
        let moving = VolumeMove {
            pool: pool.clone(),
            content_id: self.new_content_id(),
        };
        let volume = Volume {
            moving: Some(moving),
            move_failure: None,
            ..volume.clone()
        };
        let message = format!(
            "{} is moving {name} from pool {} to pool {pool}",
            self.caller, volume.pool
        );
        Ok(self.record_move("volume.moving", volume, message))
    }

    pub(super) fn cancel_volume_move(&mut self, request: &CancelVolumeMoveRequest) -> Applied {
        let name = &request.name;
        let volume = self.known_volume(name)?;
        let is_meant = |moving: &VolumeMove| [0, moving.content_id].contains(&request.content_id);
        if !volume.moving.as_ref().is_some_and(is_meant) {
            let message = format!(
                "volume {name} has no such move in progress; it is in pool {}",
                volume.pool
            );
            return Err(ApiError::new(Code::InvalidArgument, message).field("name"));
        }
        let why = reason(Code::Cancelled, format!("cancelled by {}", self.caller));
        Ok(self.abort_move(name, why))
    }

    /// A host has made the copy `target` of the volume, or failed to.
    pub(super) fn report_move(&mut self, report: &ReportVolumeRequest, target: Volume) -> Applied {
        let volume = self.known_volume(&report.volume)?.clone();
        match report.news() {
            VolumeUpdate::Filled => Ok(self.commit_move(&volume, target, &report.host)),
            VolumeUpdate::Failed if self.state.move_host(&volume) == Some(&report.host) => {
                let unsaid = || reason(Code::Internal, "its host gave no reason");
                let why = report.reason.as_ref().map_or_else(unsaid, bounded);
                Ok(self.abort_move(&volume.name, why))
            }
            // Another host has taken over.
            VolumeUpdate::Failed => Ok(CommandResponse::default()),
            other => Err(unknown_news(other)),
        }
    }

    fn commit_move(&mut self, old: &Volume, mut new: Volume, host: &str) -> CommandResponse {
        new.writer_generation = self.next_writer_generation(old);
        self.remove_content(old, old.content_id);
        let message = format!(
            "{host} moved {} from pool {} to pool {}",
            old.name, old.pool, new.pool
        );
        self.record_move("volume.moved", new, message)
    }

    /// Ends the volume's move, if it has one, and orders the removal of the copy.
    pub(super) fn abort_move(&mut self, name: &str, why: Reason) -> CommandResponse {
        let Some((volume, target)) =
            (self.state.volume(name)).and_then(|volume| Some((volume.clone(), volume.move_target()?)))
        else {
            return CommandResponse::default();
        };
        self.remove_content(&target, target.content_id);
        let message = format!(
            "{name} stays in pool {}, its move to pool {} has ended: {} [{}]",
            volume.pool, target.pool, why.message, why.code
        );
        let volume = Volume {
            moving: None,
            move_failure: Some(why),
            ..volume
        };
        self.record_move("volume.move_failed", volume, message)
    }

    /// A VM begins a run: a copy of its volumes would miss its writes.
    pub(super) fn abort_moves_of(&mut self, spec: &VmSpec) {
        if drover_failpoints::seeded_bug("move-survives-start") {
            return;
        }
        for disk in &spec.disks {
            let why = reason(Code::VolumeInUse, format!("VM {} was started", spec.name));
            self.abort_move(&disk.volume, why);
        }
    }

    fn record_move(&mut self, kind: &str, volume: Volume, message: String) -> CommandResponse {
        self.event(kind, format!("volume/{}", volume.name), message);
        self.state.volumes.insert(volume.name.clone(), volume.clone());
        answer(volume)
    }
}

/// Drops a move of a backup. Nothing is removed: the move may have been committed since, which the pools will show.
pub(super) fn forget_move(volume: &mut Volume) {
    (volume.move_in_backup, volume.provisional_copy) = (0, false);
    if let Some(moving) = volume.moving.take() {
        volume.move_in_backup = moving.content_id;
        let message = format!(
            "the cluster was restored from a backup; pool {} may keep an unused copy, {}/data-{}.raw",
            moving.pool, volume.name, moving.content_id
        );
        volume.move_failure = Some(reason(Code::Recovering, message));
    }
}
