//! Restores a cluster that has lost all controllers from a backup. The hosts know what has happened since, so each
//! reports its VMs before any VM is started, moved or stopped.
//!
//! ```text
//!   new cluster ── upload of the backup ──> recovery ── each host reports its VMs ──> VMs are adopted where they run
//!                                               └── all have reported, or a user gives up on the others ──> normal operation
//! ```
//!
//! `adoption` takes the reported runs, `pool_reports` the volumes, and `conflicts` holds the VMs that no host reports.
//! From [`WITNESSES`] on, a user gives up on hosts only by the final confirmation that all machines without a report are off.
//! VMs that may run on such a machine wait for it, also after the recovery: see `vms::restore_waits`.
//! Epochs and ids continue above all that may have been used after the backup, also on hosts that are gone.

use std::collections::BTreeMap;

use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    CommandResponse, DrainPhase, EndRecoveryRequest, HostState, Recovery, RestoreClusterRequest,
    RestoredBackup, SnapshotPhase, VmState,
};
use drover_proto::{ApiError, Code, feature_hold};

use crate::apply::migrations::own_copies;
use crate::apply::storage::restore_specs::undo_restored_spec;
use crate::apply::storage::volume_moves::forget_move;
use crate::apply::{Applied, Tx, applied, reason};
use crate::event_kind;
use crate::fields::invalid;
use crate::levels::{ADOPTED_REFERENCES, ENDED_HOLDS, ID_COUNTER, OPERATIONS, SAFE_RESTORES, WITNESSES};
use crate::limits::{RESTORE_GAP, RESTORE_GAP_MAX, RESTORE_GAP_STEP_MS, SMALL_BACKUP_BYTES_MAX};
use crate::state::{State, epoch_of, host_of, occupies, spec_of};
use crate::vms::copies::CopyFor;
use crate::vms::restore_waits::CONFIRM;

impl State {
    /// Whether the host must still report its VMs after the restore.
    pub fn awaits_report_of(&self, host: &str) -> bool {
        let restores = self.lineage.restores;
        restores > 0 && self.host(host).is_none_or(|host| host.restores != restores)
    }

    /// Raises the epoch floor far above an epoch that a host has reported. The VM may be deleted or unknown.
    pub(super) fn skip_epochs(&mut self, vm: &str, seen: u64) {
        let floor = self
            .vms
            .get_mut(vm)
            .map_or(&mut self.epoch_floor, |vm| &mut vm.epoch_floor);
        if seen > *floor {
            *floor = seen + RESTORE_GAP;
        }
    }

    /// Describes this state as a backup that is restored at `now_ms`. The gap grows with the backup's age, so it also
    /// covers the values that an earlier restore of the same backup has used.
    fn as_restored_at(&self, now_ms: u64) -> RestoredBackup {
        let made_ms = self.events.last().map_or(0, |event| event.time_ms);
        let pending = self.vms().filter_map(|vm| Some(vm.restore.as_ref()?.number));
        // Snapshot moves are numbered from the same counter as restores.
        let moves = self
            .snapshots()
            .filter_map(|snapshot| Some(snapshot.moving.as_ref()?.number));
        let gap = RESTORE_GAP + now_ms.saturating_sub(made_ms) / RESTORE_GAP_STEP_MS;
        RestoredBackup {
            // Uses the same monotonic time as content ids.
            made_ms: made_ms.saturating_add(self.clock.set_back_ms),
            first_restore: pending.chain(moves).fold(self.next_snapshot, u64::min),
            gap: gap.min(RESTORE_GAP_MAX),
            ..self.restored_backup.unwrap_or_default()
        }
    }

    /// Drops the backup's stale witnesses and keeper terms. Its VMs then wait for a report or the final confirmation.
    fn forget_keepers(&mut self) {
        if let Some(backup) = &mut self.restored_backup {
            backup.confirmed = Some(false);
        }
        self.witnesses.clear();
        self.hosts.update_all(|host| {
            host.terms.clear();
            host.stray_runs.clear();
        });
        self.vms.update_all(|vm| {
            (vm.awaits_confirmation, vm.reported_expired) = (true, false);
            vm.awaited_hosts.clear();
        });
    }

    /// Makes the counters of a backup skip the values that were used after it. Epochs follow when the recovery ends.
    fn skip_ids(&mut self) {
        let gap = self.restored_backup.map_or(RESTORE_GAP, |backup| backup.gap);
        self.next_migration += gap;
        self.next_snapshot += gap;
        if self.feature_level >= OPERATIONS {
            self.last_operation += gap;
        }
        if self.feature_level >= ID_COUNTER {
            self.last_id += gap;
        }
        self.vms.update_all(|vm| {
            vm.lease_revision += gap;
        });
        if self.restored_backup.is_some() {
            self.next_event += gap;
            // Writer generations are unchanged until the next writer, so that they can be compared with host reports.
            return;
        }
        self.volumes.update_all(|volume| {
            volume.writer_generation += gap;
        });
    }

    /// Makes later starts skip the epochs and writer generations that hosts which have not reported may have used.
    fn skip_unreported_epochs(&mut self, now_ms: u64) {
        let Some(backup) = &mut self.restored_backup else {
            return;
        };
        // The writer generation of a volume created after the backup starts at its creation time.
        let generations = self.volumes.values().map(|volume| volume.writer_generation);
        let highest = generations.fold(backup.generation_floor.max(now_ms), u64::max);
        backup.generation_floor = highest.saturating_add(backup.gap);
        // A name that is in the backup may have been deleted and created again since.
        let skip = |epoch: u64| epoch.max(self.epoch_floor).saturating_add(backup.gap);
        self.vms.update_all(|vm| {
            vm.epoch_floor = skip(epoch_of(vm).max(vm.epoch_floor));
        });
        // `retired` stays as it is: a late host's run with a higher epoch belongs to a VM that was created again.
        self.epoch_floor = skip(self.retired.values().copied().max().unwrap_or(0));
    }

    /// Like [`State::skip_unreported_epochs`], for a restore below [`SAFE_RESTORES`].
    fn skip_epochs_by_fixed_gap(&mut self, highest: &BTreeMap<String, u64>) {
        self.vms.update_all(|vm| {
            let seen = highest
                .get(&crate::state::spec_of(vm).name)
                .copied()
                .unwrap_or_default();
            vm.epoch_floor = epoch_of(vm).max(seen).saturating_add(RESTORE_GAP);
        });
        self.retired.update_all(|epoch| {
            *epoch = epoch.saturating_add(RESTORE_GAP);
        });
        let unknown = highest.iter().filter(|(name, _)| !self.vms.contains_key(*name));
        let seen = unknown.map(|(_, epoch)| *epoch).max().unwrap_or_default();
        self.epoch_floor = self.epoch_floor.max(seen).saturating_add(RESTORE_GAP);
    }
}

/// Whether the command is allowed during a recovery: it neither starts, moves nor stops a VM.
fn is_allowed_in_recovery(kind: &Kind) -> bool {
    matches!(
        kind,
        Kind::InitCluster(_)
            | Kind::SetClock(_)
            | Kind::RegisterHost(_)
            | Kind::UpdateHost(_)
            | Kind::HostDown(_)
            | Kind::HostUp(_)
            | Kind::NoteUnreachable(_)
            | Kind::RecordNotice(_)
            | Kind::RecordDelivery(_)
            | Kind::FenceHost(_)
            | Kind::BeginGracePeriod(_)
            | Kind::EndGracePeriod(_)
            | Kind::RaiseFeatureLevel(_)
            | Kind::ConfirmHostOff(_)
            | Kind::SetAuthority(_)
            | Kind::RevokeCertificates(_)
            | Kind::RevokeController(_)
            | Kind::CordonHost(_)
            | Kind::UncordonHost(_)
            | Kind::SetHostLabels(_)
            | Kind::SetHostBandwidth(_)
            | Kind::SetPolicy(_)
            | Kind::AddController(_)
            | Kind::AdmitController(_)
            | Kind::ForgetController(_)
            | Kind::RestoreCluster(_)
            | Kind::AdoptHost(_)
            | Kind::EndRecovery(_)
            | Kind::NoteAction(_)
            | Kind::CreateUser(_)
            | Kind::ChangeUser(_)
            | Kind::DeleteUser(_)
            | Kind::SetQuota(_)
            | Kind::DeleteQuota(_)
            | Kind::WithdrawPublication(_)
            | Kind::SetNotifyTarget(_)
            | Kind::RemoveNotifyTarget(_)
            | Kind::SetSilence(_)
            | Kind::DeleteSilences(_)
            | Kind::CreateFirewallPolicy(_)
            | Kind::SetFirewallPolicy(_)
            | Kind::DeleteFirewallPolicy(_)
            | Kind::CreateToken(_)
            | Kind::RevokeToken(_)
            | Kind::CreateJoinToken(_)
            | Kind::UseJoinToken(_)
    )
}

fn missing_hosts_message(hosts: &str) -> String {
    format!(
        "the cluster is being restored and waits for reports of its hosts: {hosts}. If they are lost, power them off. {CONFIRM}"
    )
}

impl Tx<'_> {
    pub(crate) fn refuse_in_recovery(&self, kind: Option<&Kind>) -> Result<(), ApiError> {
        if matches!(kind, Some(Kind::AdoptVolume(_))) && self.state.awaits_confirmation() {
            let message = format!(
                "the data may be in use on a machine that the restored cluster has not heard from. {CONFIRM}"
            );
            return Err(ApiError::new(Code::Recovering, message));
        }
        let (Some(recovery), Some(kind)) = (self.state.recovery(), kind) else {
            return Ok(());
        };
        // A host that has not reported counts as down, but its old witnesses may still extend its leases.
        let fences_awaited_host =
            matches!(kind, Kind::FenceHost(fence) if recovery.hosts.contains(&fence.name));
        if is_allowed_in_recovery(kind) && !fences_awaited_host {
            return Ok(());
        }
        let message = match recovery.hosts.join(", ") {
            none if none.is_empty() && self.state.awaits_confirmation() => {
                "the cluster is being restored and waits a few seconds for hosts that its backup does not know".to_owned()
            }
            hosts if self.state.awaits_confirmation() => missing_hosts_message(&hosts),
            none if none.is_empty() => {
                "the cluster is being restored and waits for hosts that its backup does not know, and until earlier leases have expired"
                    .to_owned()
            }
            hosts => format!(
                "the cluster is being restored and waits for reports of its hosts: {hosts}. Give up on lost hosts with `ctl cluster restore --end`"
            ),
        };
        Err(ApiError::new(Code::Recovering, message))
    }

    pub(crate) fn restore_cluster(&mut self, piece: &RestoreClusterRequest) -> Applied {
        let state = &mut *self.state;
        let is_new = state.vms.is_empty() && state.volumes.is_empty() && state.snapshots.is_empty();
        if !is_new || state.recovery.is_some() {
            let message =
                "this cluster has VMs, volumes or snapshots: a backup can only be restored in a new cluster";
            return Err(ApiError::new(Code::ClusterInUse, message));
        }
        let total = usize::try_from(piece.total).unwrap_or(usize::MAX);
        let bytes_max = if state.feature_level >= crate::levels::LARGE_BACKUPS {
            drover_proto::BACKUP_BYTES_MAX
        } else {
            SMALL_BACKUP_BYTES_MAX
        };
        if total == 0 || total > bytes_max {
            let message = format!("total is {}, a backup has 1 to {bytes_max} bytes", piece.total);
            return Err(invalid("total", message));
        }
        if piece.offset == 0 {
            state.restoring = Default::default();
        }
        let there = state.restoring.len();
        if piece.offset != there as u64 || there + piece.data.len() > total {
            let message = format!(
                "offset is {}, but {there} bytes of the backup were received: start again at 0",
                piece.offset
            );
            return Err(invalid("offset", message));
        }
        state.restoring.push(piece.data.clone());
        if state.restoring.len() < total {
            return Ok(CommandResponse::default());
        }
        let backup = std::mem::take(&mut state.restoring);
        let backup = State::decode(&backup.concat())
            .map_err(|error| invalid("data", format!("not a valid backup: {error}")))?;
        self.install_backup(backup)?;
        Ok(applied())
    }

    fn install_backup(&mut self, mut backup: State) -> Result<(), ApiError> {
        if backup.cluster_id != self.state.cluster_id {
            let message = format!(
                "the backup belongs to cluster {:?}, this is {:?}; restore it on controllers with that cluster_id",
                backup.cluster_id, self.state.cluster_id
            );
            return Err(invalid("data", message));
        }
        if backup.feature_level > self.state.feature_level {
            let message = "the backup is from a newer version than some controllers: upgrade them first";
            return Err(ApiError::new(Code::ProtocolVersion, message));
        }
        self.check_backup_trusts_members(&backup)?;
        if self.state.feature_level >= SAFE_RESTORES {
            backup.restored_backup = Some(backup.as_restored_at(self.now_ms));
        }
        if self.state.feature_level >= WITNESSES {
            // Regardless of the backup's feature level, the lost cluster may have used lease keepers since.
            backup.inherit_witnesses(self.state.feature_level);
            backup.forget_keepers();
        }
        self.adjust_times_of(&mut backup);
        // Drop the feature level hold: the new log allows no rollback, and the hold would block the next upgrade.
        if self.state.feature_level >= ENDED_HOLDS && backup.feature_level < self.state.feature_level {
            backup.users.remove(feature_hold::USER);
            if self.state.feature_level >= ADOPTED_REFERENCES {
                backup.tokens.retain(|_, token| token.user != feature_hold::USER);
            }
        }
        // The controllers and their requests belong to the new cluster.
        let former_level = std::mem::replace(&mut backup.feature_level, self.state.feature_level);
        backup.requests = std::mem::take(&mut self.state.requests);
        backup.awaited_controllers = std::mem::take(&mut self.state.awaited_controllers);
        backup.leaving_controllers = std::mem::take(&mut self.state.leaving_controllers);
        backup.last_controller = self.state.last_controller;
        backup.last_operation = backup.last_operation.max(self.state.last_operation);
        // A certificate authority that was set in the new cluster is newer than the backup's.
        backup.authority = self.state.authority.take().or(backup.authority);
        // Drop sessions and join tokens: they may have been revoked after the backup, and are cheap to replace.
        backup.tokens.retain(|_, token| !token.session);
        backup.join_tokens.clear();
        // The targets have received later notices than the backup knows, so they start again with the current problems.
        backup.forget_notices();
        backup.mass_loss = None;
        *backup.shutdown = None;
        // Derived from the time, so that a later restore always has a higher number, whichever backup it uses.
        let now_s = u32::try_from(self.now_ms / 1_000).unwrap_or(u32::MAX);
        backup.lineage.restores = now_s.max(backup.lineage.restores.saturating_add(1));
        backup.begin_ids(former_level);
        backup.skip_ids();
        // An unfinished copy may have no file. If its migration was committed, a host report or a pool scan finds it.
        backup
            .volumes
            .retain(|_, volume| !own_copies::is_unfinished(volume));
        backup.volumes.update_all(forget_move);
        // The volumes may have passed to another team since the backup.
        backup.volumes.update_all(|volume| volume.kept_for.clear());
        backup.hosts.update_all(|host| {
            host.set_state(HostState::Down);
            if let Some(bmc) = &mut host.bmc {
                (bmc.switching_off_ms, bmc.ordered, bmc.switching_on) = (0, false, false);
                bmc.found_off = false;
            }
            (host.unreachable, host.fenced_ms, host.confirmed_off) = (None, 0, false);
            if let Some(drain) = &mut host.drain {
                (drain.ceph_cleared, drain.ceph_obstacle) = (false, None);
            }
            // Drains in progress were interrupted when the controllers were lost.
            if let Some(drain) = host
                .drain
                .as_mut()
                .filter(|drain| drain.phase() == DrainPhase::Moving)
            {
                drain.set_phase(DrainPhase::Aborted);
            }
        });
        backup.snapshots.update_all(|snapshot| {
            // The snapshot may have completed after the backup, so keep its folder.
            snapshot.cleared |= snapshot.phase() == SnapshotPhase::Creating;
            // The move may have been committed since, and then its abort would remove the only copy.
            snapshot.moving = None;
        });
        *backup.recovery = Some(Recovery {
            since_ms: self.now_ms,
            hosts: backup.hosts.keys().cloned().collect(),
            highest: Vec::new(),
        });
        let revocations = self.state.revocations().clone();
        *self.state = backup;
        self.merge_revocations(revocations);
        self.assign_uuids();
        self.publish_images_in_use(former_level);
        self.end_restored_operations();
        self.forget_restored_trash();
        self.end_restored_backup_tasks();
        self.end_restored_ceph_removals();
        self.withdraw_restored_clearance();
        self.end_restored_maintenance();
        let names: Vec<String> = self.state.vms.keys().cloned().collect();
        for name in names {
            if self.state.restored_backup.is_some() {
                self.mark_unconfirmed(&name);
            }
            self.mark_unknown(&name);
        }
        let caller = self.caller;
        self.cluster_event(
            event_kind!("cluster.restored"),
            format!("{caller} restored the cluster from a backup: waiting for reports of the hosts"),
        );
        Ok(())
    }

    /// Records that the VM is known only from the backup, and forgets its pending snapshot restore. The restore may have begun
    /// since, so none of its files are removed.
    fn mark_unconfirmed(&mut self, name: &str) {
        let rules = self.copy_rules(CopyFor::Undo);
        let vm = self.vm_mut(name);
        if vm.adoptable_epoch == 0 {
            vm.adoptable_epoch = epoch_of(vm) + u64::from(!occupies(vm));
        }
        let Some(restore) = vm.restore.take() else { return };
        undo_restored_spec(rules, vm);
        if !restore.clone {
            return;
        }
        for disk in spec_of(vm).disks.clone() {
            if let Some(volume) = self.state.volumes.get_mut(&disk.volume) {
                // An agent must not create an empty file in place of the copy.
                volume.initialized |= volume.content_id == restore.number;
            }
        }
        self.remove_detached(name, |_, _| true);
    }

    /// Marks a VM that ran at the time of the backup as unknown until its host reports.
    fn mark_unknown(&mut self, name: &str) {
        if !occupies(self.vm_mut(name)) {
            return;
        }
        // A user may have stopped the VM since.
        self.vm_mut(name).restarting = false;
        let host = host_of(self.vm_mut(name)).to_owned();
        let why = || reason(Code::Recovering, format!("{host} has not reported its VMs yet"));
        self.abort_uncommitted(name, why());
        self.finish_committed(name, why());
        self.fail_snapshot_of(name, why());
        if self.vm_mut(name).state() != VmState::Stopping {
            self.set_vm_state(name, VmState::Unknown, Some(why()));
        }
    }

    /// An administrator confirmed that the host is off: do not wait for its report.
    pub(crate) fn stop_awaiting_host(&mut self, host: &str) {
        if let Some(recovery) = self.state.recovery.as_mut() {
            recovery.hosts.retain(|awaited| awaited != host);
        }
    }

    pub(crate) fn end_recovery(&mut self, asked: &EndRecoveryRequest) -> Applied {
        let is_unconfirmed = self.state.awaits_confirmation();
        let missing = self
            .state
            .recovery()
            .filter(|recovery| !recovery.hosts.is_empty());
        // Old controllers may be alive, and fail a reported VM over to a missing host once its keeper has new witnesses.
        if let Some(recovery) = missing.filter(|_| is_unconfirmed && !asked.machines_off) {
            let message = format!(
                "{} (this request has no confirmation: update ctl, or set machines_off)",
                missing_hosts_message(&recovery.hosts.join(", "))
            );
            return Err(ApiError::new(Code::Recovering, message).field("machines_off"));
        }
        self.finish_recovery();
        if is_unconfirmed && asked.machines_off {
            self.confirm_machines_off();
        }
        Ok(applied())
    }

    /// Applies the user's final confirmation that no VM runs on a machine that has not reported.
    fn confirm_machines_off(&mut self) {
        if let Some(backup) = &mut self.state.restored_backup {
            backup.confirmed = Some(true);
        }
        self.state.vms.update_all(|vm| vm.awaits_confirmation = false);
        let caller = self.caller;
        let message =
            format!("{caller} confirmed that all machines that have not reported their VMs are off");
        self.cluster_event(event_kind!("cluster.restore_confirmed"), message);
        let hosts = self.state.hosts.keys();
        let missing: Vec<String> = hosts
            .filter(|host| self.state.awaits_report_of(host))
            .cloned()
            .collect();
        for host in missing {
            self.on_host_off(&host, caller);
            for name in self.unreachable_vms_on(&host) {
                self.release_lost_run(&name, &host, caller);
            }
        }
        self.hold_unconfirmed();
    }

    fn finish_recovery(&mut self) {
        let Some(recovery) = self.state.recovery.take() else {
            return;
        };
        self.state.vms.update_all(|vm| vm.reported_expired = false);
        if self.state.restored_backup.is_some() {
            let now_ms = self.rising_ms();
            self.state.skip_unreported_epochs(now_ms);
            self.hold_unconfirmed();
        } else {
            let highest = recovery.highest.into_iter().map(|seen| (seen.vm, seen.epoch));
            self.state.skip_epochs_by_fixed_gap(&highest.collect());
        }
        let has_unreported = self.state.feature_level >= WITNESSES
            && self
                .state
                .hosts
                .keys()
                .any(|host| self.state.awaits_report_of(host));
        let message = match recovery.hosts.as_slice() {
            [] if has_unreported => {
                "every host has reported its VMs or is confirmed to be off: the recovery is complete"
                    .to_owned()
            }
            [] => "all hosts have reported their VMs: the recovery is complete".to_owned(),
            hosts => format!(
                "{} ended the recovery without {}, which count as lost",
                self.caller,
                hosts.join(", ")
            ),
        };
        self.cluster_event(event_kind!("cluster.recovered"), message);
    }
}
