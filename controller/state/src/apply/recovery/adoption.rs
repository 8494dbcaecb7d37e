//! Adopts the runs that a host reports after a restore of the cluster, with their specifications, volumes and networks.
//!
//! During the recovery a reported run is accepted unless a later one is known; every run has its own epoch. A host that
//! reports later keeps only the VMs that no user has acted on since. `conflicts` resolves competing claims of two VMs,
//! and `stray_runs` tracks the runs that must end.

use std::collections::{BTreeMap, BTreeSet};

use drover_proto::text::Text;
use drover_proto::v1::{
    AdoptHost, CloudInit, HostState, Migration, MigrationPhase, Network, Placement, VmDesired, VmDisk, VmNic,
    VmRef, VmRun, VmSpec, VmState, Volume,
};
use drover_proto::{ApiError, Code, text};

use super::conflicts::{has_not_resumed, is_unconfirmed, keeps_vms_apart};
use super::reported_terms::checked_terms;
use crate::apply::hosts::leases::{is_left_alone, never_fails_over};
use crate::apply::{Applied, Tx, reason};
use crate::event_kind;
use crate::fields::{self, invalid};
use crate::levels::{
    ADOPTED_REFERENCES, ADOPTED_STARTS, CLUSTER_CPUS, IDENTITIES, KVM_CPUS, REPORTED_RUNS, WITNESSES,
};
use crate::limits::{
    CPU_EXTENSIONS_MAX, EPOCH_MAX, HOSTS_MAX, NETWORKS_MAX, OPTIONAL_CPU_FEATURES_MAX, RESTORE_GAP,
    VOLUMES_MAX,
};
use crate::requests::validate;
use crate::state::{epoch_of, host_of, is_committed, is_ended, migration_number, occupies, spec_of};
use crate::vms::checks::shuts_down_with_cluster;
use crate::vms::copies::CopyFor;
use crate::vms::io_limits::with_limits_of;
use crate::vms::uuid::uuid_of;
use crate::vms::{cpu, run_cpu};

impl Tx<'_> {
    pub(crate) fn adopt_host(&mut self, report: &AdoptHost) -> Applied {
        let Some(spec) = &report.spec else {
            return Err(invalid("spec", "spec is missing".to_owned()));
        };
        let host = spec.name.clone();
        if let Some(known_boot_id) = &report.known_boot_id {
            self.check_not_overtaken(spec, known_boot_id)?;
        }
        if !self.state.awaits_report_of(&host) {
            // The host has already reported and may run other VMs by now.
            return self.register_host(spec);
        }
        let terms = match &report.runs {
            Some(runs) if self.state.feature_level >= WITNESSES => {
                checked_terms(&runs.terms, self.state.witnesses_max())?
            }
            _ => Vec::new(),
        };
        // Runs of an earlier boot are over. A new host stays down until its report is complete.
        let is_new = self.state.host(&host).is_none();
        self.register_host(spec)?;
        let restores = self.state.lineage.restores;
        let known = self.known_host("spec.name", &host)?;
        if is_new {
            (known.restores, known.state) = (restores.wrapping_sub(1), HostState::Down.into());
        }
        if report.last {
            // The host is up from this command on, so declaring it down must respect its reported keeper terms.
            known.terms = terms;
        }
        let runs = report.runs.clone().unwrap_or_default();
        if self.state.restored_backup.is_some() {
            self.adopt_pools(&runs);
            self.skip_reported_migrations(&runs.vms);
        }
        for run in &runs.vms {
            let run = self.state.run_from_agent(run);
            if self.follow_rename(&run) {
                self.adopt_run(&host, &run);
            }
            self.note_if_refused(&host, &run);
        }
        for run in &runs.ending {
            self.note_if_refused(&host, &self.state.run_from_agent(run));
        }
        self.record_highest_epochs(runs.highest);
        if report.last {
            let has_runs = !report.all.is_empty()
                || self.state.feature_level >= REPORTED_RUNS && self.state.has_stray_runs(&host);
            if self.state.feature_level >= WITNESSES && has_runs {
                // The lost controllers may have granted these runs a longer lease than the backup records.
                self.await_earlier_leases(self.state.host_timeout_ms_max());
            }
            self.complete_report(&host, &report.all);
            if self.state.recovery.is_none() {
                self.hold_unconfirmed();
            }
        }
        self.await_stray_runs();
        Ok(self.host_response(&host))
    }

    /// Ensures that no new migration reuses an id that a reported run refers to.
    fn skip_reported_migrations(&mut self, runs: &[VmRun]) {
        let migrations = runs
            .iter()
            .filter_map(|run| run.desired.as_ref()?.migration.as_ref());
        let ids = runs.iter().map(|run| &run.started_by_migration);
        let ids = ids.chain(migrations.map(|migration| &migration.id));
        for number in ids.filter_map(|id| migration_number(id)) {
            if (self.state.next_migration..=EPOCH_MAX).contains(&number) {
                self.state.next_migration = number + RESTORE_GAP;
            }
        }
    }

    fn record_highest_epochs(&mut self, mut reported: Vec<VmRef>) {
        reported.retain(|seen| seen.epoch <= EPOCH_MAX);
        if self.state.restored_backup.is_some() {
            for seen in &reported {
                self.state.skip_epochs(&seen.vm, seen.epoch);
            }
            return;
        }
        let Some(recovery) = self.state.recovery.as_mut() else {
            return;
        };
        let known = recovery.highest.drain(..).map(|seen| (seen.vm, seen.epoch));
        let mut highest: BTreeMap<String, u64> = known.collect();
        for seen in reported {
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

    /// Whether the run is the newest one that the cluster knows, and nobody has ended it.
    fn is_adoptable(&self, host: &str, run: &VmRun) -> bool {
        let state = &*self.state;
        // The guest has not run yet, and its snapshot restore may have been cancelled.
        let awaits_restore = run
            .desired
            .as_ref()
            .is_some_and(|desired| desired.restore.is_some());
        if run.epoch > EPOCH_MAX || awaits_restore && state.restored_backup.is_some() {
            return false;
        }
        if state.has_stray_run(host, &run.vm, run.epoch) {
            return false;
        }
        // A restore by an earlier version does not record which of two VMs used a volume last.
        let is_late_and_unchecked =
            state.restored_backup.is_none() && state.recovery.is_none() && keeps_vms_apart(state);
        let specs = run.desired.iter().filter_map(|desired| desired.spec.as_ref());
        let is_taken = |disk: &VmDisk| {
            state
                .find_user(&disk.volume, &run.vm, |writes| writes || !disk.read_only)
                .is_some()
        };
        if is_late_and_unchecked && specs.flat_map(|spec| &spec.disks).any(is_taken) {
            return false;
        }
        let Some(vm) = state.vm(&run.vm) else {
            let is_deleted = state.retired.get(&run.vm).is_some_and(|last| run.epoch <= *last);
            return !(is_deleted && keeps_vms_apart(state));
        };
        let is_same = (host_of(vm), epoch_of(vm)) == (host, run.epoch);
        let is_later = run.epoch > epoch_of(vm);
        if is_unconfirmed(vm) {
            return is_later || is_same && run.epoch >= vm.adoptable_epoch;
        }
        // After the recovery, the known run has a grant, unless it waits for the final confirmation.
        let may_replace = state.recovery.is_some() || has_not_resumed(vm) || !keeps_vms_apart(state);
        is_later && may_replace || is_same && occupies(vm)
    }

    /// Whether the agent's record describes a different VM that has the same name as a known VM.
    fn is_of_namesake(&self, name: &str, desired: &VmDesired) -> bool {
        let mut specs = desired.spec.iter();
        self.state.vm(name).is_some() && specs.any(|spec| self.is_unknown_uuid(&spec.uuid))
    }

    /// Adopts a reported run, unless a later one is known.
    fn adopt_run(&mut self, host: &str, run: &VmRun) {
        if !self.is_adoptable(host, run) {
            return;
        }
        let desired = run.desired.as_ref();
        let replaced = self
            .state
            .vm(&run.vm)
            .filter(|vm| epoch_of(vm) != run.epoch)
            .cloned();
        let mut epoch_floor = 0;
        if let Some(desired) = desired.filter(|desired| self.is_of_namesake(&run.vm, desired)) {
            if desired.epoch > run.epoch {
                // The run was ending, and may belong to either of the two VMs with this name.
                return;
            }
            let known = self.vm_mut(&run.vm);
            if desired.epoch > epoch_of(known) {
                // The known VM was deleted after the backup. Its restore may have begun, so the files stay.
                epoch_floor = known.epoch_floor;
                (known.deleting, known.restore) = (true, None);
                known.spec.iter_mut().for_each(VmSpec::clear_boot_devices);
                self.finish_run(&run.vm, "another VM has its name");
            }
        }
        if let Some(replaced) = &replaced {
            self.note_abandoned(replaced);
        }
        let known = self.state.vm(&run.vm);
        let is_same = known.is_some_and(|vm| epoch_of(vm) == run.epoch);
        let continues = is_same && known.is_some_and(occupies);
        let is_unknown = known.is_none();
        if is_unknown {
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
            // Older agents report no UUID.
            let uuid = match self.is_unknown_uuid(&spec.uuid) {
                true => spec.uuid.clone(),
                false => self.new_uuid(&run.vm),
            };
            self.insert_vm(spec, uuid.clone(), true);
            if self.state.feature_level >= ADOPTED_REFERENCES {
                // The VM may have been renamed, and its record removed because another VM was reported under the old name.
                self.regain_references(&uuid, &run.vm);
            }
            self.vm_mut(&run.vm).epoch_floor = epoch_floor;
        }
        if let Some(desired) = desired {
            self.adopt_desired(host, &run.vm, desired, !continues);
            if let Some(firewall) = &desired.firewall {
                self.adopt_firewall(&run.vm, firewall);
            }
        }
        // Only a valid run permission shows that the lost cluster has begun no later run.
        let awaits_confirmation = self.state.awaits_confirmation() && run.running != Some(true);
        let reported_expired =
            awaits_confirmation && self.state.recovery.is_some() && run.running == Some(false);
        let with_cluster = shuts_down_with_cluster(self.state, &run.vm);
        let vm = self.vm_mut(&run.vm);
        (vm.awaits_confirmation, vm.reported_expired) = (awaits_confirmation, reported_expired);
        let was_unconfirmed = std::mem::take(&mut vm.adoptable_epoch) != 0;
        if !continues || vm.state() != VmState::Stopping {
            let keeps_shutdown =
                continues && !was_unconfirmed && (!vm.desired_running || vm.restarting || with_cluster);
            self.place_reported(host, run, continues, keeps_shutdown);
            let since = if is_same { "" } else { ", started after the backup" };
            let message = format!("{} runs on {host}, reported by its agent{since}", run.vm);
            self.vm_event(event_kind!("vm.adopted"), &run.vm, message);
        }
        if self.state.restored_backup.is_some() && keeps_vms_apart(self.state) {
            self.check_adopted(host, run, is_unknown);
        }
    }

    /// Makes the reported run the VM's current run. `continues`: the state already records this run as current.
    /// `keeps_shutdown`: a user has asked for a shutdown or a restart since the restore.
    fn place_reported(&mut self, host: &str, run: &VmRun, continues: bool, keeps_shutdown: bool) {
        let desired = run.desired.as_ref();
        let shown = desired.map_or(&[][..], |desired| &desired.optional_cpu_features);
        let most = match self.state.feature_level() >= CLUSTER_CPUS {
            true => OPTIONAL_CPU_FEATURES_MAX + CPU_EXTENSIONS_MAX,
            false => OPTIONAL_CPU_FEATURES_MAX,
        };
        let shown = validate::sorted_names("runs", shown, most).unwrap_or_default();
        let tsc = desired.and_then(|desired| desired.run_cpu.as_ref());
        let tsc = tsc
            .filter(|_| self.state.feature_level() >= KVM_CPUS)
            .map(run_cpu::tsc_only);
        let backup = self.state.restored_backup;
        let is_late = self.state.recovery.is_none();
        if let Some(restore) = self.vm_mut(&run.vm).restore.take() {
            self.release_snapshot(&restore);
        }
        let vm = self.vm_mut(&run.vm);
        vm.placement = Some(Placement {
            host: host.to_owned(),
            epoch: run.epoch,
            started_by_migration: run.started_by_migration.clone(),
            installation: String::new(),
        });
        (vm.deleting, vm.spec_before_restore) = (false, None);
        vm.seen_epoch = run.epoch;
        if !keeps_shutdown || backup.is_none() {
            vm.desired_running = true;
            (vm.shutdown, vm.force_after_ms) = (desired.map_or(0, |desired| desired.shutdown), 0);
        }
        // Hosts that have not reported may have used later epochs. The end of the recovery skips them for all VMs.
        match backup {
            Some(backup) if is_late => vm.epoch_floor = vm.epoch_floor.max(run.epoch + backup.gap),
            Some(_) => {}
            None => vm.epoch_floor = 0,
        }
        if !continues {
            // The stored CPU features belong to an earlier run. The agent knows only optional features and the TSC.
            vm.cpu_features.clear();
            vm.optional_cpu_features = shown;
            vm.run_cpu = tsc;
        }
        self.adopt_guest(run, continues);
        self.assume_without_lease(&run.vm);
        self.set_vm_state(&run.vm, VmState::Running, None);
    }

    /// Holds the VM if its adopted run turns out to be outdated, and resolves its conflicts with other VMs.
    fn check_adopted(&mut self, host: &str, run: &VmRun, was_unknown: bool) {
        let name = &run.vm;
        let is_late = self.state.recovery.is_none();
        // Ignore a desired state that the agent stored for another epoch.
        if let Some(desired) = run.desired.as_ref().filter(|desired| desired.epoch == run.epoch) {
            let is_older = |volume: &&Volume| {
                let known = self.state.volume(&volume.name);
                known.is_some_and(|known| known.writer_generation > volume.writer_generation)
                    || self.state.has_missed_move(volume)
            };
            let older = desired.volumes.iter().filter(is_older);
            let older: BTreeSet<String> = older.map(|volume| volume.name.clone()).collect();
            self.supersede(name, &older);
            let is_open = |migration: &&Migration| !is_ended(migration) && !is_committed(migration);
            if let Some(migration) = desired.migration.as_ref().filter(is_open)
                && migration.to != host
                && self.state.awaits_report_of(&migration.to)
            {
                self.await_target(name, &migration.to);
            }
        }
        if is_late && was_unknown && run.running != Some(true) && !never_fails_over(self.vm_mut(name)) {
            let why = format!(
                "it is not in the backup, and may have been stopped, deleted or started elsewhere while {host} was cut off"
            );
            self.hold_reported(name, &why);
        }
        self.resolve_conflicts(name);
    }

    /// Makes a VM wait for the report of its migration `target`, the only host that knows whether the hand-over happened.
    fn await_target(&mut self, name: &str, target: &str) {
        let is_unknown = self.state.host(target).is_none() && fields::name("to", target).is_ok();
        let Some(recovery) = self.state.recovery.as_mut() else {
            let why = format!("it was migrating to {target}, which has not reported and may run it");
            return self.hold_reported(name, &why);
        };
        if let Err(at) = recovery.hosts.binary_search_by(|host| host.as_str().cmp(target))
            && is_unknown
            && recovery.hosts.len() < HOSTS_MAX
        {
            recovery.hosts.insert(at, target.to_owned());
        }
    }

    /// Adopts the VM's settings from the agent's desired state; all of them if the run is newer than the backup.
    fn adopt_desired(&mut self, host: &str, name: &str, desired: &VmDesired, is_new: bool) {
        let Some(spec) = desired.spec.as_ref() else {
            return;
        };
        // An older agent omits all I/O limits.
        let spec = &match spec.uses_io_limits() {
            true => spec.clone(),
            false => with_limits_of(spec_of(self.vm_mut(name)), spec.clone()),
        };
        let host_wins = self.state.restored_backup.is_some();
        // The agent may know the VM's profile under another name.
        let profile = spec_of(self.vm_mut(name)).cpu_profile.clone();
        let cpu_profile = match cpu::profile_for_agent(self.state, host, &profile) == spec.cpu_profile {
            true => profile,
            false => spec.cpu_profile.clone(),
        };
        let known = spec_of(self.vm_mut(name));
        // An older agent drops the field.
        let migration_policy = spec.migration_policy.or(known.migration_policy);
        // An agent that reports no UUID drops these counters too. Another instance id would make cloud-init run again.
        let counted = if spec.uuid.is_empty() { known } else { spec };
        let (cloud_init_revision, cloud_init_instance) =
            (counted.cloud_init_revision, counted.cloud_init_instance);
        let revisions = |spec: &VmSpec| {
            // During a run, the vCPU count can only increase, and only if `max_vcpus` is set.
            let vcpus = spec.vcpus.min(spec.max_vcpus);
            (
                spec.devices_revision,
                spec.memory_revision,
                spec.cdrom_revision,
                vcpus,
            )
        };
        let changed =
            is_new || revisions(spec) > revisions(known) || host_wins && revisions(spec) == revisions(known);
        // The agent knows only the generated cloud-init files, not the options they were made from.
        let user_data = |cloud: &CloudInit| cloud.user_data.clone();
        let reported = desired.seed.as_ref().map(|seed| CloudInit {
            user_data: seed.user_data.clone(),
            network_config: seed.network_config.clone(),
            ..CloudInit::default()
        });
        let is_same = known.cloud_init.as_ref().map(user_data) == reported.as_ref().map(user_data);
        let was_changed = spec.cloud_init_revision > known.cloud_init_revision;
        let cloud_init = if is_same || reported.is_none() && !was_changed {
            known.cloud_init.clone()
        } else {
            reported
        };
        let left_alone = is_left_alone(self.state, spec.restart());
        if host_wins {
            self.adopt_volumes(name, &desired.volumes);
        } else {
            self.overwrite_volumes(&desired.volumes, is_new);
        }
        self.adopt_networks(name, desired);
        if changed {
            let rules = self.copy_rules(CopyFor::Adoption);
            let vm = self.vm_mut(name);
            if spec_of(vm).disks != spec.disks {
                vm.disk_order = None;
            }
            vm.spec = Some(VmSpec {
                cloud_init,
                cloud_init_revision,
                cloud_init_instance,
                cpu_profile,
                ..rules.spec(spec, Some(vm))
            });
            self.forget_lost_volumes(name);
        }
        if let Some(migration) = &desired.migration {
            self.adopt_migration(name, migration);
        }
        let vm = self.vm_mut(name);
        if let Some(known) = vm.spec.as_mut() {
            (known.restart, known.priority) = (spec.restart, spec.priority);
            // An older agent drops the field.
            known.autostart |= spec.autostart;
            known.protected |= spec.protected;
            known.migration_policy = migration_policy;
            *known = with_limits_of(spec, std::mem::take(known));
        }
        vm.left_alone = left_alone;
        vm.seed = desired.seed.clone().or(vm.seed.take());
    }

    /// Adopts a migration that began after the backup. If the VM is still on the source when the recovery ends, the
    /// migration was not committed. The source continues only after it has read the abort.
    fn adopt_migration(&mut self, name: &str, reported: &Migration) {
        let Some(number) = migration_number(&reported.id).filter(|number| *number <= EPOCH_MAX) else {
            return;
        };
        if is_ended(reported) || is_committed(reported) || self.state.migrations.contains_key(&number) {
            return;
        }
        let mut aborted = Migration {
            vm: name.to_owned(),
            vm_uuid: uuid_of(self.vm_mut(name)).to_owned(),
            reason: Some(self.stored(reason(
                Code::Recovering,
                "all controllers were lost during the migration",
            ))),
            changed_ms: self.now_ms,
            ..reported.clone()
        };
        aborted.set_phase(MigrationPhase::Aborted);
        self.state.migrations.insert(number, aborted);
        self.state.next_migration = self.state.next_migration.max(number + 1);
        self.vm_mut(name).last_migration.clone_from(&reported.id);
    }

    /// Adopts the volumes of the VM's reported run, except those that have had a later writer or have moved since.
    fn adopt_volumes(&mut self, vm: &str, reported: &[Volume]) {
        let mut written = BTreeSet::new();
        let is_valid = |volume: &&Volume| is_name(&volume.name) && volume.writer_generation <= EPOCH_MAX;
        for volume in reported.iter().filter(is_valid) {
            let mut adopted = Volume {
                // The pool report and the VM report show whether a starting run has created the file.
                initialized: volume.initialized || self.state.feature_level < ADOPTED_STARTS,
                // The volume's migration ended when the controllers were lost.
                moving: None,
                ..volume.clone()
            };
            match self.state.volume(&volume.name) {
                Some(known) if known.writer_generation > volume.writer_generation => continue,
                Some(_) if self.state.has_missed_move(volume) => continue,
                Some(known) => {
                    let is_same = known.content_id == volume.content_id;
                    adopted.initialized |= is_same && known.initialized;
                    // Older agents do not report the exclusion.
                    if known.uuid == volume.uuid {
                        adopted.backup_excluded = known.backup_excluded;
                        adopted.protected |= known.protected;
                    }
                    // After the recovery, keep the record if another VM now uses the volume.
                    let is_taken = || {
                        let user = self.state.find_user(&volume.name, vm, |_| true);
                        user.is_some_and(|user| !is_unconfirmed(user) && !has_not_resumed(user))
                    };
                    if !is_same && self.state.recovery.is_none() && is_taken() {
                        continue;
                    }
                    if is_same && known.size_bytes > volume.size_bytes {
                        (adopted.size_bytes, adopted.initial_bytes) = (known.size_bytes, known.initial_bytes);
                    }
                    if known.writer_generation < volume.writer_generation {
                        written.insert(volume.name.clone());
                    }
                }
                None if self.state.volumes.len() >= VOLUMES_MAX => continue,
                None => {}
            }
            let user = Text::vm(vm, self.state.vm(vm).map_or("", uuid_of));
            let why = ApiError::typed(Code::VolumeInUse, text!["VM ", user, " runs with it"]);
            self.abort_move(&volume.name, why.into());
            self.state
                .removals
                .remove(&(volume.stored_as().to_owned(), volume.content_id));
            self.state.volumes.insert(volume.name.clone(), adopted);
        }
        self.supersede_users(&written, vm);
    }

    /// Adopts the volumes of a reported run in a cluster that was restored below [`crate::levels::SAFE_RESTORES`].
    fn overwrite_volumes(&mut self, reported: &[Volume], is_new: bool) {
        for volume in reported.iter().filter(|volume| is_name(&volume.name)) {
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
                moving: None,
                writer_generation: volume.writer_generation.max(writers.unwrap_or_default()),
                ..volume.clone()
            };
            self.state.volumes.insert(volume.name.clone(), adopted);
        }
    }

    /// Adopts the networks that were created after the backup.
    fn adopt_networks(&mut self, vm: &str, desired: &VmDesired) {
        for network in desired.networks.iter().filter(|network| is_name(&network.name)) {
            let mut network = network.clone();
            network.clear_gateway_options();
            let known_ms = self.state.network(&network.name).map(|known| known.created_ms);
            if known_ms.is_none() && self.state.networks.len() < NETWORKS_MAX {
                self.state.networks.insert(network.name.clone(), network);
            } else if self.state.feature_level >= IDENTITIES
                && known_ms.is_some_and(|ms| ms < network.created_ms)
            {
                self.replace_network(vm, &network);
            } else if network.isolate
                && self.state.recovery.is_some()
                && known_ms == Some(network.created_ms)
                && let Some(known) = self
                    .state
                    .networks
                    .get_mut(&network.name)
                    .filter(|known| !known.isolate)
            {
                // A restore must not open a network that was isolated after the backup.
                (known.isolate, known.reachable) = (true, network.reachable);
            }
        }
    }

    /// Replaces a network that was deleted and recreated after the backup; the backup's VMs lose their NICs in it. Does
    /// nothing if a VM other than `vm` has been reported or started in the network.
    fn replace_network(&mut self, vm: &str, network: &Network) {
        let name = &network.name;
        let nics = self
            .state
            .nics()
            .filter(|(user, nic)| *user != vm && nic.network == *name);
        let users: BTreeSet<String> = nics.map(|(user, _)| user.clone()).collect();
        if !users
            .iter()
            .filter_map(|user| self.state.vm(user))
            .all(is_unconfirmed)
        {
            return;
        }
        for user in users {
            let is_lost = |nic: &VmNic| nic.network == *name;
            self.remove_devices(
                &user,
                |_| false,
                is_lost,
                "the network was deleted after the backup",
            );
        }
        self.state.networks.insert(name.clone(), network.clone());
        let message = format!("{name} was deleted and created again after the backup");
        self.event(event_kind!("network.changed"), format!("network/{name}"), message);
    }

    /// The host's report is complete: VMs that it does not list are not running there.
    fn complete_report(&mut self, host: &str, all: &[VmRef]) {
        let (now_ms, restores) = (self.now_ms, self.state.lineage.restores);
        if let Ok(known) = self.known_host("host", host) {
            known.set_state(HostState::Up);
            (known.restores, known.changed_ms, known.confirmed_off) = (restores, now_ms, false);
        }
        let refuses_runs = self.state.restored_backup.is_some();
        for name in self.vms_on(host) {
            let vm = self.vm_mut(&name);
            let (epoch, state) = (epoch_of(vm), vm.state());
            let is_refused = is_unconfirmed(vm) || refuses_runs && state == VmState::Unknown;
            let runs = !is_refused && all.iter().any(|run| run.vm == name && run.epoch == epoch);
            let knows = self
                .state
                .vm(&name)
                .is_some_and(|vm| occupies(vm) && self.state.agent_has_run(vm));
            if runs || !knows {
                continue;
            }
            // An earlier attempt of the agent may have reported the run.
            self.note_unproven_end(&name);
            if state == VmState::Stopping {
                self.finish_run(&name, "its VMM has ended");
            } else {
                let message = format!("{name} ran on {host} when the backup was made, but does not any more");
                self.run_failed(&name, reason(Code::VmmDied, message));
            }
        }
        if let Some(recovery) = self.state.recovery.as_mut() {
            recovery.hosts.retain(|awaited| awaited != host);
        }
        self.host_event(
            event_kind!("host.adopted"),
            host,
            format!("{host} has reported its VMs"),
        );
    }
}

fn is_name(name: &str) -> bool {
    fields::name("name", name).is_ok()
}
