//! Restores a cluster that has lost all controllers from a backup. The hosts know what has happened since, so each
//! reports its VMs before any VM is started, moved or stopped.
//!
//! ```text
//!   new cluster ── upload of the backup ──> recovery ── each host reports its VMs ──> VMs are adopted where they run
//!                                               └── all have reported, or a user gives up on the others ──> normal operation
//! ```
//!
//! A reported run is accepted unless a later one is known; every run has its own epoch. Later starts get epochs above
//! all that may have been used after the backup, also on hosts that are gone.

use std::collections::BTreeMap;

use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    AdoptHost, CloudInit, CommandResponse, DrainPhase, EndRecoveryRequest, HostState, Lineage, Migration,
    MigrationPhase, Placement, Recovery, RestoreClusterRequest, SnapshotPhase, Vm, VmDesired, VmRef, VmRun,
    VmSpec, VmState, Volume,
};
use drover_proto::{ApiError, Code};

use super::leases::is_left_alone;
use super::{Applied, Tx, reason};
use crate::fields::{self, invalid};
use crate::limits::{BACKUP_BYTES_MAX, EPOCH_MAX, NETWORKS_MAX, RESTORE_GAP, VOLUMES_MAX};
use crate::state::{State, epoch_of, host_of, is_committed, is_ended, migration_number, occupies, spec_of};
use crate::validate;

impl State {
    /// Identifies the cluster.
    pub fn lineage(&self) -> Lineage {
        self.lineage
    }

    /// The recovery in progress, if there is one.
    pub fn recovery(&self) -> Option<&Recovery> {
        self.recovery.as_ref()
    }

    /// Whether the host must still report its VMs after the restore.
    pub fn awaits_report_of(&self, host: &str) -> bool {
        let restores = self.lineage.restores;
        restores > 0 && self.host(host).is_none_or(|host| host.restores != restores)
    }
}

/// Whether the command is allowed during a recovery: it neither starts, moves nor stops a VM.
fn is_allowed_in_recovery(kind: &Kind) -> bool {
    matches!(
        kind,
        Kind::InitCluster(_)
            | Kind::RegisterHost(_)
            | Kind::HostDown(_)
            | Kind::HostUp(_)
            | Kind::RaiseFeatureLevel(_)
            | Kind::ConfirmHostOff(_)
            | Kind::SetAuthority(_)
            | Kind::CordonHost(_)
            | Kind::UncordonHost(_)
            | Kind::SetHostLabels(_)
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
            | Kind::CreateToken(_)
            | Kind::RevokeToken(_)
            | Kind::CreateJoinToken(_)
            | Kind::UseJoinToken(_)
    )
}

impl Tx<'_> {
    pub(super) fn refuse_in_recovery(&self, kind: Option<&Kind>) -> Result<(), ApiError> {
        let (Some(recovery), Some(kind)) = (&self.state.recovery, kind) else {
            return Ok(());
        };
        if is_allowed_in_recovery(kind) {
            return Ok(());
        }
        let message = format!(
            "the cluster is being restored and waits for reports of its hosts: {}. Give up on lost hosts with `ctl cluster restore --end`",
            recovery.hosts.join(", ")
        );
        Err(ApiError::new(Code::Recovering, message))
    }

    pub(super) fn restore_cluster(&mut self, piece: &RestoreClusterRequest) -> Applied {
        let state = &mut *self.state;
        let is_new = state.vms.is_empty() && state.volumes.is_empty() && state.snapshots.is_empty();
        if !is_new || state.recovery.is_some() {
            let message =
                "this cluster has VMs, volumes or snapshots: a backup can only be restored in a new cluster";
            return Err(ApiError::new(Code::ClusterInUse, message));
        }
        let total = usize::try_from(piece.total).unwrap_or(usize::MAX);
        if total == 0 || total > BACKUP_BYTES_MAX {
            let message = format!(
                "total is {}, a backup has 1 to {BACKUP_BYTES_MAX} bytes",
                piece.total
            );
            return Err(invalid("total", message));
        }
        if piece.offset == 0 {
            state.restoring.clear();
        }
        let there = state.restoring.len();
        if piece.offset != there as u64 || there + piece.data.len() > total {
            let message = format!(
                "offset is {}, but {there} bytes of the backup were received: start again at 0",
                piece.offset
            );
            return Err(invalid("offset", message));
        }
        state.restoring.extend_from_slice(&piece.data);
        if state.restoring.len() < total {
            return Ok(CommandResponse::default());
        }
        let backup = std::mem::take(&mut state.restoring);
        let backup = State::decode(&backup)
            .map_err(|error| invalid("data", format!("not a valid backup: {error}")))?;
        self.install_backup(backup)?;
        Ok(CommandResponse {
            current: true,
            ..CommandResponse::default()
        })
    }

    fn install_backup(&mut self, mut backup: State) -> Result<(), ApiError> {
        if backup.cluster_id != self.state.cluster_id {
            let message = format!(
                "the backup belongs to cluster {:?}, this is {:?}",
                backup.cluster_id, self.state.cluster_id
            );
            return Err(invalid("data", message));
        }
        if backup.feature_level > self.state.feature_level {
            let message = "the backup is from a newer version than some controllers: upgrade them first";
            return Err(ApiError::new(Code::ProtocolVersion, message));
        }
        // The controllers and their requests belong to the new cluster.
        backup.feature_level = self.state.feature_level;
        backup.requests = std::mem::take(&mut self.state.requests);
        backup.awaited_controllers = std::mem::take(&mut self.state.awaited_controllers);
        backup.last_controller = self.state.last_controller;
        // An authority that was set in the new cluster is newer than the backup's.
        backup.authority = self.state.authority.take().or(backup.authority);
        // What ended after the backup must not become valid again where that costs nobody more than a new login.
        backup.tokens.retain(|_, token| !token.session);
        backup.join_tokens.clear();
        // Derived from the time, so that a later restore always has a higher number, whichever backup it uses.
        let now_s = u32::try_from(self.now_ms / 1_000).unwrap_or(u32::MAX);
        backup.lineage.restores = now_s.max(backup.lineage.restores.saturating_add(1));
        backup.next_migration += RESTORE_GAP;
        backup.next_snapshot += RESTORE_GAP;
        for volume in backup.volumes.values_mut() {
            volume.writer_generation += RESTORE_GAP;
        }
        for vm in backup.vms.values_mut() {
            vm.lease_revision += RESTORE_GAP;
        }
        for host in backup.hosts.values_mut() {
            host.set_state(HostState::Down);
            if let Some(bmc) = &mut host.bmc {
                (bmc.switching_off_ms, bmc.ordered) = (0, false);
            }
            // These drains were interrupted together with the controllers.
            if let Some(drain) = host
                .drain
                .as_mut()
                .filter(|drain| drain.phase() == DrainPhase::Moving)
            {
                drain.set_phase(DrainPhase::Aborted);
            }
        }
        for snapshot in backup.snapshots.values_mut() {
            // The snapshot may have completed after the backup, so keep its folder.
            snapshot.cleared |= snapshot.phase() == SnapshotPhase::Creating;
        }
        backup.recovery = Some(Recovery {
            since_ms: self.now_ms,
            hosts: backup.hosts.keys().cloned().collect(),
            highest: Vec::new(),
        });
        *self.state = backup;
        let names: Vec<String> = self.state.vms.keys().cloned().collect();
        for name in names {
            self.mark_unknown(&name);
        }
        let caller = self.caller;
        self.event(
            "cluster.restored",
            format!("cluster/{}", self.state.cluster_id),
            format!("{caller} restored the cluster from a backup: waiting for reports of the hosts"),
        );
        Ok(())
    }

    /// The state of a VM that ran at the time of the backup is unknown until its host reports.
    fn mark_unknown(&mut self, name: &str) {
        if !occupies(self.vm_mut(name)) {
            return;
        }
        let host = host_of(self.vm_mut(name)).to_owned();
        let why = || reason(Code::Recovering, format!("{host} has not reported its VMs yet"));
        self.abort_uncommitted(name, why());
        self.finish_committed(name, why());
        self.fail_snapshot_of(name, why());
        if self.vm_mut(name).state() != VmState::Stopping {
            self.set_vm_state(name, VmState::Unknown, Some(why()));
        }
    }

    pub(super) fn adopt_host(&mut self, report: &AdoptHost) -> Applied {
        let Some(spec) = &report.spec else {
            return Err(invalid("spec", "spec is missing".to_owned()));
        };
        let host = spec.name.clone();
        if !self.state.awaits_report_of(&host) {
            // The host has already reported and may run other VMs by now.
            return self.register_host(spec);
        }
        // Runs of an earlier boot are over. A new host stays down until its report is complete.
        let is_new = self.state.host(&host).is_none();
        self.register_host(spec)?;
        let restores = self.state.lineage.restores;
        let known = self.known_host("spec.name", &host)?;
        if is_new {
            (known.restores, known.state) = (restores.wrapping_sub(1), HostState::Down.into());
        }
        let runs = report.runs.clone().unwrap_or_default();
        for run in &runs.vms {
            self.adopt_run(&host, run);
        }
        self.record_highest_epochs(runs.highest);
        if report.last {
            self.complete_report(&host, &report.all);
        }
        Ok(self.host_response(&host))
    }

    fn record_highest_epochs(&mut self, reported: Vec<VmRef>) {
        let Some(recovery) = &mut self.state.recovery else {
            return;
        };
        let known = recovery.highest.drain(..).map(|seen| (seen.vm, seen.epoch));
        let mut highest: BTreeMap<String, u64> = known.collect();
        for seen in reported.into_iter().filter(|seen| seen.epoch <= EPOCH_MAX) {
            let known = highest.entry(seen.vm).or_default();
            *known = seen.epoch.max(*known);
        }
        let seen = |(vm, epoch)| VmRef {
            vm,
            epoch,
            ..VmRef::default()
        };
        recovery.highest = highest.into_iter().map(seen).collect();
    }

    /// Adopts a reported run, unless a later one is known.
    fn adopt_run(&mut self, host: &str, run: &VmRun) {
        let desired = run.desired.as_ref();
        let before = self.state.vm(&run.vm).map(epoch_of);
        if run.epoch > EPOCH_MAX
            || self
                .state
                .vm(&run.vm)
                .is_some_and(|vm| !is_newest(vm, host, run.epoch))
        {
            return;
        }
        if before.is_none() {
            let Some(spec) = desired.and_then(|desired| desired.spec.as_ref()) else {
                return;
            };
            if self.check_new_name("vm", &run.vm).is_err() {
                return;
            }
            let spec = VmSpec {
                name: run.vm.clone(),
                ..spec.clone()
            };
            self.insert_vm(spec, true);
        }
        if let Some(desired) = desired {
            self.adopt_desired(&run.vm, desired, before != Some(run.epoch));
        }
        let shown = desired.map_or(&[][..], |desired| &desired.optional_cpu_features);
        let shown = validate::optional_cpu_features("runs", shown).unwrap_or_default();
        let vm = self.vm_mut(&run.vm);
        let is_same = before == Some(run.epoch);
        if is_same && vm.state() == VmState::Stopping {
            return;
        }
        vm.placement = Some(Placement {
            host: host.to_owned(),
            epoch: run.epoch,
            started_by_migration: run.started_by_migration.clone(),
            installation: String::new(),
        });
        (vm.desired_running, vm.deleting, vm.restore) = (true, false, None);
        (vm.seen_epoch, vm.epoch_floor) = (run.epoch, 0);
        if !is_same {
            // Of an earlier run. The agent was told only the optional features.
            vm.cpu_features.clear();
            vm.optional_cpu_features = shown;
        }
        (vm.shutdown, vm.force_after_ms) = (desired.map_or(0, |desired| desired.shutdown), 0);
        self.assume_without_lease(&run.vm);
        self.set_vm_state(&run.vm, VmState::Running, None);
        let since = if is_same { "" } else { ", started after the backup" };
        let message = format!("{} runs on {host}, reported by its agent{since}", run.vm);
        self.vm_event("vm.adopted", &run.vm, message);
    }

    /// Adopts what the agent knows about the VM; everything, if the run is newer than the backup.
    fn adopt_desired(&mut self, name: &str, desired: &VmDesired, is_new: bool) {
        let Some(spec) = desired.spec.as_ref() else {
            return;
        };
        let known = spec_of(self.vm_mut(name));
        let revisions = |spec: &VmSpec| (spec.devices_revision, spec.memory_revision);
        let changed = is_new || revisions(spec) > revisions(known);
        // The agent knows only the generated cloud-init files, not the options they were made from.
        let user_data = |cloud: &CloudInit| cloud.user_data.clone();
        let reported = desired.seed.as_ref().map(|seed| CloudInit {
            user_data: seed.user_data.clone(),
            network_config: seed.network_config.clone(),
            ..CloudInit::default()
        });
        let is_same = known.cloud_init.as_ref().map(user_data) == reported.as_ref().map(user_data);
        let cloud_init = if is_same || reported.is_none() {
            known.cloud_init.clone()
        } else {
            reported
        };
        let left_alone = is_left_alone(self.state, spec.restart());
        self.adopt_volumes_and_networks(desired, is_new);
        if changed {
            self.vm_mut(name).spec = Some(VmSpec {
                name: name.to_owned(),
                cloud_init,
                ..spec.clone()
            });
        }
        if let Some(migration) = &desired.migration {
            self.adopt_migration(name, migration);
        }
        let vm = self.vm_mut(name);
        if let Some(known) = vm.spec.as_mut() {
            (known.restart, known.priority) = (spec.restart, spec.priority);
        }
        vm.left_alone = left_alone;
        vm.seed = desired.seed.clone().or(vm.seed.take());
    }

    /// A migration that is newer than the backup. If the VM is still on the source at the end of the recovery, it was
    /// not committed. The source continues only after it has read the abort.
    fn adopt_migration(&mut self, name: &str, reported: &Migration) {
        let Some(number) = migration_number(&reported.id).filter(|number| *number <= EPOCH_MAX) else {
            return;
        };
        if is_ended(reported) || is_committed(reported) || self.state.migrations.contains_key(&number) {
            return;
        }
        let mut aborted = Migration {
            vm: name.to_owned(),
            reason: Some(reason(
                Code::Recovering,
                "all controllers were lost during the migration",
            )),
            changed_ms: self.now_ms,
            ..reported.clone()
        };
        aborted.set_phase(MigrationPhase::Aborted);
        self.state.migrations.insert(number, aborted);
        self.state.next_migration = self.state.next_migration.max(number + 1);
        self.vm_mut(name).last_migration.clone_from(&reported.id);
    }

    /// Adopts volumes and networks that are new or have changed since the backup.
    fn adopt_volumes_and_networks(&mut self, desired: &VmDesired, is_new: bool) {
        let fits = |name: &str| fields::name("name", name).is_ok();
        for volume in desired.volumes.iter().filter(|volume| fits(&volume.name)) {
            let known = self.state.volumes.get_mut(&volume.name);
            let writers = known.as_ref().map(|known| known.writer_generation);
            if let Some(known) = known.filter(|known| !is_new && known.content_id == volume.content_id) {
                if volume.size_bytes > known.size_bytes {
                    (known.size_bytes, known.initial_bytes) = (volume.size_bytes, volume.initial_bytes);
                }
                continue;
            }
            if writers.is_none() && self.state.volumes.len() >= VOLUMES_MAX {
                continue;
            }
            let adopted = Volume {
                initialized: true,
                writer_generation: volume.writer_generation.max(writers.unwrap_or_default()),
                ..volume.clone()
            };
            self.state.volumes.insert(volume.name.clone(), adopted);
        }
        for network in desired.networks.iter().filter(|network| fits(&network.name)) {
            if self.state.networks.len() < NETWORKS_MAX {
                let known = self.state.networks.entry(network.name.clone());
                known.or_insert_with(|| network.clone());
            }
        }
    }

    /// The host's report is complete: VMs that it does not list are not running there.
    fn complete_report(&mut self, host: &str, all: &[VmRef]) {
        let (now_ms, restores) = (self.now_ms, self.state.lineage.restores);
        if let Ok(known) = self.known_host("host", host) {
            known.set_state(HostState::Up);
            (known.restores, known.changed_ms) = (restores, now_ms);
        }
        for name in self.vms_on(host) {
            let vm = self.vm_mut(&name);
            let (epoch, state) = (epoch_of(vm), vm.state());
            let runs = all.iter().any(|run| run.vm == name && run.epoch == epoch);
            let knows = self
                .state
                .vm(&name)
                .is_some_and(|vm| occupies(vm) && self.state.agent_has_run(vm));
            if runs || !knows {
                continue;
            }
            if state == VmState::Stopping {
                self.finish_run(&name, "its VMM has ended");
            } else {
                let message = format!("{name} ran on {host} when the backup was made, but does not any more");
                self.run_failed(&name, reason(Code::VmmDied, message));
            }
        }
        if let Some(recovery) = &mut self.state.recovery {
            recovery.hosts.retain(|awaited| awaited != host);
        }
        self.host_event("host.adopted", host, format!("{host} has reported its VMs"));
    }

    /// An administrator confirmed that the host is off: do not wait for its report.
    pub(super) fn stop_awaiting_host(&mut self, host: &str) {
        if let Some(recovery) = &mut self.state.recovery {
            recovery.hosts.retain(|awaited| awaited != host);
        }
    }

    pub(super) fn end_recovery(&mut self, _asked: &EndRecoveryRequest) -> Applied {
        let Some(recovery) = self.state.recovery.take() else {
            return Ok(CommandResponse {
                current: true,
                ..CommandResponse::default()
            });
        };
        let highest: BTreeMap<String, u64> = recovery
            .highest
            .into_iter()
            .map(|seen| (seen.vm, seen.epoch))
            .collect();
        for (name, vm) in &mut self.state.vms {
            let seen = highest.get(name).copied().unwrap_or_default();
            vm.epoch_floor = epoch_of(vm).max(seen).saturating_add(RESTORE_GAP);
        }
        for epoch in self.state.retired.values_mut() {
            *epoch = epoch.saturating_add(RESTORE_GAP);
        }
        let unknown = highest
            .iter()
            .filter(|(name, _)| !self.state.vms.contains_key(*name));
        let seen = unknown.map(|(_, epoch)| *epoch).max().unwrap_or_default();
        self.state.epoch_floor = self.state.epoch_floor.max(seen).saturating_add(RESTORE_GAP);
        let message = match recovery.hosts.as_slice() {
            [] => "all hosts have reported their VMs: the recovery is complete".to_owned(),
            hosts => format!(
                "{} ended the recovery without {}, which count as lost",
                self.caller,
                hosts.join(", ")
            ),
        };
        self.event(
            "cluster.recovered",
            format!("cluster/{}", self.state.cluster_id),
            message,
        );
        Ok(CommandResponse {
            current: true,
            ..CommandResponse::default()
        })
    }
}

/// Whether neither a later run nor another one of the same epoch is known. Runs that started after the recovery have
/// much higher epochs.
fn is_newest(vm: &Vm, host: &str, epoch: u64) -> bool {
    epoch > epoch_of(vm) || (epoch == epoch_of(vm) && host == host_of(vm) && occupies(vm))
}
