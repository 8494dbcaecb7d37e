//! Moves a volume to another pool. Only these log entries decide which copy is authoritative.
//!
//! ```text
//!                        ┌─ FILLED ──────────────────────────────────► the copy is used; the old file is removed
//!   MoveVolume ─ moving ─┤
//!                        └─ FAILED, cancel, a VM is placed with it ──► the old file stays; the copy is removed
//! ```
//!
//! The move names its copy before the file exists, so every outcome can order a removal. No VM runs with a volume that a host
//! copies: so any host's complete copy is as good as the original.
//!
//! The volume of a running VM moves with a migration instead, whose commit or abort ends the move. If the VM stays on its host,
//! that migration is a VMM upgrade: the new VMM takes over the memory and opens the copy.
//!
//! `move_groups` commits several moves together, and `own_copies` fills a new volume in a migration.

use drover_proto::text::Text;
use drover_proto::v1::{
    CancelVolumeMoveRequest, CommandResponse, MoveGroup, MoveVolumeRequest, PlanMigration, Reason,
    ReportVolumeRequest, VmSpec, Volume, VolumeMove, VolumeUpdate,
};
use drover_proto::{ApiError, Code, text};

use super::volumes::{answer, unknown_news};
use crate::apply::migrations::own_copies;
use crate::apply::{Applied, Tx, bounded, reason};
use crate::event_kind;
use crate::levels::TRANSFERS;
use crate::migrations::moving_disks::Selection;
use crate::reasons::with_code;
use crate::state::{host_of, spec_of};
use crate::storage::snapshots::is_unchanged;
use crate::storage::variables::following_variables;
use crate::storage::volume_moves::{check_move, group_of};

impl Tx<'_> {
    pub(crate) fn move_volume(&mut self, request: &MoveVolumeRequest) -> Applied {
        let MoveVolumeRequest { name, pool, .. } = request;
        let volume = self.known_volume(name)?;
        let Some(vm) = check_move(self.state, volume, pool)? else {
            let moved = (name.as_str(), pool.as_str());
            let Some(variables) = following_variables(self.state, name, pool) else {
                return Ok(self.begin_move(name, pool, ""));
            };
            check_move(self.state, variables, pool)?;
            let variables = variables.name.clone();
            return Ok(self.begin_group(
                &[moved, (variables.as_str(), pool.as_str())],
                MoveGroup::default(),
            ));
        };
        let plan = PlanMigration {
            vm: spec_of(vm).name.clone(),
            to: host_of(vm).to_owned(),
            upgrade: true,
            ..PlanMigration::default()
        };
        let planned = self.plan_migration_with(&plan, Selection::Volume(name, pool));
        planned.map_err(|fault| match fault.code {
            Code::PoolNotFound => fault.field("pool"),
            _ => fault.field("name"),
        })?;
        Ok(answer(self.known_volume(name)?.clone()))
    }

    /// Starts a validated move. `migration` is the id of the migration that copies the volume, or empty.
    pub(crate) fn begin_move(&mut self, name: &str, pool: &str, migration: &str) -> CommandResponse {
        let volume = self
            .state
            .volume(name)
            .expect("the volume was looked up in this command");
        let moving = VolumeMove {
            pool: pool.to_owned(),
            content_id: self.new_content_id(),
            migration: migration.to_owned(),
            writer_generation: self.next_writer_generation(volume),
            ..VolumeMove::default()
        };
        let message = format!(
            "{} is moving {name} from pool {} to pool {pool}",
            self.caller, volume.pool
        );
        let volume = Volume {
            moving: Some(moving),
            move_failure: None,
            unplaced: false,
            ..volume.clone()
        };
        self.record_volume(event_kind!("volume.moving"), volume, message)
    }

    pub(crate) fn cancel_volume_move(&mut self, request: &CancelVolumeMoveRequest) -> Applied {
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
        let before = volume.clone();
        self.end_move(name, why);
        // Fall back to the old record, because aborting the move of a VM's private copy deletes that volume.
        Ok(answer(self.state.volume(name).cloned().unwrap_or(before)))
    }

    /// Applies a host's report that the copy for a volume move has succeeded or failed.
    pub(super) fn report_move(&mut self, report: &ReportVolumeRequest) -> Applied {
        let volume = self.known_volume(&report.volume)?;
        match report.news() {
            VolumeUpdate::Filled if group_of(volume).is_some() => {
                self.note_copied(&report.volume, &report.host)
            }
            VolumeUpdate::Filled => {
                let moved = self.commit_move(&report.volume, &report.host);
                self.note_moved_volume(&report.volume);
                Ok(moved)
            }
            VolumeUpdate::Failed if self.state.move_host(volume) == Some(&report.host) => {
                let unsaid = || reason(Code::Internal, "its host gave no reason");
                let why = report.reason.as_ref().map_or_else(unsaid, bounded);
                Ok(self.abort_move(&report.volume, why))
            }
            // Ignore the failure, because the copy job has been reassigned to another host.
            VolumeUpdate::Failed => Ok(CommandResponse::default()),
            other => Err(unknown_news(other)),
        }
    }

    /// The moving volume's current record, and its record after the move.
    fn move_of(&self, name: &str) -> Option<(Volume, Volume)> {
        let volume = self.state.volume(name)?;
        let target = volume.move_target()?;
        Some((volume.clone(), target))
    }

    /// Commits the move: the volume now uses the copy.
    pub(crate) fn commit_move(&mut self, name: &str, host: &str) -> CommandResponse {
        let Some((old, new)) = self.move_of(name) else {
            return CommandResponse::default();
        };
        if !drover_failpoints::seeded_bug("move-keeps-original") {
            self.remove_content(&old, old.content_id);
        }
        if self.state.feature_level >= TRANSFERS {
            self.follow_in_snapshots(&old, &new);
        }
        let message = format!("{host} moved {name} from pool {} to pool {}", old.pool, new.pool);
        self.record_volume(event_kind!("volume.moved"), new, message)
    }

    /// Points the snapshots that only read the volume at its copy, which has the same data.
    fn follow_in_snapshots(&mut self, old: &Volume, new: &Volume) {
        let mut readers = Vec::new();
        for (number, snapshot) in self.state.snapshots.iter() {
            let disks = snapshot.spec.iter().flat_map(|spec| &spec.disks);
            for (at, (disk, then)) in disks.zip(&snapshot.volumes).enumerate() {
                if disk.read_only && then.name == old.name && is_unchanged(old, then) {
                    readers.push((*number, at));
                }
            }
        }
        for (number, at) in readers {
            self.snapshot_mut(number).volumes[at].clone_from(new);
        }
    }

    /// Like [`Self::abort_move`], but also aborts the migration that copies the volume.
    fn end_move(&mut self, name: &str, why: Reason) {
        let moving = self.state.volume(name).and_then(|volume| volume.moving.as_ref());
        match moving.map(|moving| moving.migration.clone()) {
            Some(migration) if !migration.is_empty() => self.end_aborted(&migration, why, None),
            _ => drop(self.abort_move(name, why)),
        }
    }

    /// Aborts the volume's move, if any, and the other moves in its group. Schedules the removal of the copies.
    pub(crate) fn abort_move(&mut self, name: &str, why: Reason) -> CommandResponse {
        let members = self.members_of_group(name);
        let response = self.abort_single_move(name, why.clone());
        for member in members {
            self.abort_single_move(&member, why.clone());
        }
        response
    }

    fn abort_single_move(&mut self, name: &str, why: Reason) -> CommandResponse {
        let Some((volume, target)) = self.move_of(name) else {
            return CommandResponse::default();
        };
        self.remove_content(&target, target.content_id);
        self.yield_trash_to_drain(&volume.pool, &target.pool, &why);
        if own_copies::is_unfinished(&volume) {
            self.delete_own_copy(name);
            return CommandResponse::default();
        }
        let why = self.stored(why);
        let message = text![
            format!(
                "{name} stays in pool {}, its move to pool {} has ended: ",
                volume.pool, target.pool
            ),
            with_code(&why)
        ];
        let volume = Volume {
            moving: None,
            move_failure: Some(why),
            ..volume
        };
        self.record_volume(event_kind!("volume.move_failed"), volume, message)
    }

    /// Aborts the moves of a starting VM's volumes, because the copies would miss the VM's writes.
    pub(crate) fn abort_moves_of(&mut self, spec: &VmSpec) {
        if drover_failpoints::seeded_bug("move-survives-start") {
            return;
        }
        for disk in &spec.disks {
            let message = text!["VM ", Text::vm(&spec.name, &spec.uuid), " was started"];
            self.end_move(&disk.volume, ApiError::typed(Code::VolumeInUse, message).into());
        }
    }
}

/// Drops a move recorded in a cluster backup. Keeps the files: pool reports show if the move was committed since.
pub(crate) fn forget_move(volume: &mut Volume) {
    (volume.move_in_backup, volume.provisional_copy) = (0, false);
    // Treat the volume as placed, because its file may have been created since the backup.
    volume.unplaced = false;
    if let Some(moving) = volume.moving.take() {
        volume.move_in_backup = moving.content_id;
        let message = format!(
            "the cluster was restored from a backup; pool {} may keep an unused copy, {}/data-{}.raw",
            moving.pool, volume.name, moving.content_id
        );
        volume.move_failure = Some(reason(Code::Recovering, message));
    }
}
