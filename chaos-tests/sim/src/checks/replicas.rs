//! Rules for the controllers' states: replicas agree, every leader has every acknowledged command, and references hold.

use std::collections::BTreeSet;

use drover_proto::feature_hold;
use drover_proto::v1::{ListAuditRequest, Vm, VmDisk, VmPower, VmState};
use drover_state::access::list_audit;
use drover_state::levels::{FEATURE_LEVEL, OWN_HOST_RESTARTS};
use drover_state::{State, broken_references, epoch_of, host_of, occupies, power, uuid_of};

use super::room::spec_of;
use super::{Memory, Wanted, defaults, undo};
use crate::controller::Controller;
use crate::identities::{TEAM_LABEL, TEAM_USER};
use crate::kernel::{self, ProcessId};
use crate::pools;
use crate::shape::{has_ceph, has_maintenance};
use crate::timeline::{note, violation};

/// The feature level from which `apply` checks the caller of a command.
const RECHECKED_ACCESS: u32 = 3;
/// How the request ids of dry runs begin.
pub const DRY_RUN_PREFIX: &str = "dry-";

/// The state has an audit record or a stored answer for this request.
fn check_is_no_dry_run(request_id: &str, what: &str) {
    if request_id.starts_with(DRY_RUN_PREFIX) {
        violation(
            "dry-runs-change-nothing",
            format!("the dry run {request_id} has left {what}"),
        );
    }
}

impl Memory {
    /// Returns whether the controller has the newest state so far.
    pub(super) fn check_replica(&mut self, process: ProcessId, controller: &Controller) -> bool {
        let Some(consensus) = controller.consensus() else {
            return false;
        };
        let (name, term) = (controller.name, *consensus.leadership().borrow());
        consensus.read_at(|index, state| {
            if let Some(term) = term.filter(|term| *term > self.log.term) {
                self.log.term = term;
                note!("{name} leads in term {term}");
                self.check_acknowledged(name, state);
            }
            if self.log.applied.insert(process, index) == Some(index) || index == 0 {
                return false;
            }
            let digest = blake3::hash(&state.encode_essentials());
            let (first, by) = *self.log.digests.entry(index).or_insert((digest, name));
            if first != digest {
                violation(
                    "replicas-agree",
                    format!("{name} and {by} have different states after entry {index}"),
                );
            }
            let is_newest = index > self.log.index;
            if is_newest {
                self.log.index = index;
                self.log.first_applied.insert(index, kernel::now());
                defaults::follow(state);
                self.follow(state);
                self.follow_expired_runs(state);
                self.outages.follow(state);
                self.log.priorities.follow(state, &self.outages);
                self.log.temporaries.follow(state);
                self.log.protections.follow(state);
                undo::check_restores(state);
                self.log.backups.follow(state);
                if has_ceph() {
                    self.log.gate.follow(state);
                }
                if has_maintenance() {
                    self.log.maintenance.follow(state);
                }
                // A hold begins only below the newest level.
                if state.user(feature_hold::USER).is_some() && state.feature_level() == FEATURE_LEVEL {
                    violation(
                        "hold-keeps-level",
                        "the feature level has risen although it is held".to_owned(),
                    );
                }
                if let Some(broken) = broken_references(state).pop() {
                    violation("references-hold", broken);
                }
            }
            is_newest
        })
    }

    pub(super) fn check_acknowledged(&self, leader: &str, state: &State) {
        let answered: BTreeSet<&str> = state.answered_ids().collect();
        answered
            .iter()
            .for_each(|id| check_is_no_dry_run(id, "a stored answer"));
        let mut acknowledged = self.log.acknowledged.iter();
        if let Some((id, method)) = acknowledged.find(|(id, _)| !answered.contains(id.as_str())) {
            violation(
                "acknowledged-commands-stay",
                format!("{leader} has lost {method} with the id {id}"),
            );
        }
    }

    /// A renamed VM stays stopped, and inherits nothing from an earlier VM of its new name. Epochs rise for each name.
    fn follow_renames(&mut self, state: &State) {
        let before = std::mem::take(&mut self.log.names);
        for vm in state.vms().filter(|vm| !uuid_of(vm).is_empty()) {
            let (uuid, name) = (uuid_of(vm), &spec_of(vm).name);
            if let Some(old) = before.get(uuid).filter(|old| *old != name) {
                self.at_rest.remove(name);
                // The same entry may have started it under its new name.
                if self.log.stopped.contains(old) && !vm.desired_running {
                    self.log.stopped.insert(name.clone());
                } else {
                    self.log.stopped.remove(name);
                }
            }
            self.log.names.insert(uuid.to_owned(), name.clone());
        }
    }

    /// Learns from the newest state what users and the cluster want.
    fn follow(&mut self, state: &State) {
        let audit = |after_seq| {
            list_audit(
                state,
                &ListAuditRequest {
                    after_seq: Some(after_seq),
                    ..Default::default()
                },
            )
        };
        if std::mem::replace(&mut self.log.restores, state.lineage().restores) != state.lineage().restores {
            // Skip the backup's history.
            (self.log.event, self.log.audit) =
                (state.last_event().saturating_sub(1), audit(u64::MAX).last_seq);
        }
        for record in audit(self.log.audit).records {
            self.log.audit = record.seq;
            let refusal = record
                .error
                .as_ref()
                .map_or(String::new(), |why| format!(": {}", why.code));
            note!("{}: {} {}{refusal}", record.caller, record.action, record.subject);
            check_is_no_dry_run(&record.request_id, "an audit record");
            self.log.teams.check_command(&record);
            let Some(vm) = record
                .subject
                .strip_prefix("vm/")
                .filter(|_| record.error.is_none())
            else {
                continue;
            };
            // Any command may have changed the labels for the next one in the same entry.
            let is_foreign = self.log.foreign.remove(vm);
            if is_foreign
                && record.caller.strip_prefix("user/") == Some(TEAM_USER)
                && state.feature_level() >= RECHECKED_ACCESS
            {
                violation(
                    "teams-keep-apart",
                    format!(
                        "{vm} lacks the label {TEAM_LABEL}, but that team's {} was accepted",
                        record.action
                    ),
                );
            }
            match record.action.as_str() {
                "StopVm" | "ShutdownVm" | "DeleteVm" => {
                    self.log.stopped.insert(vm.to_owned());
                }
                // `RestartVm` is not among them: it must not start a stopped VM.
                "StartVm" | "CreateVm" | "RestoreVm" => {
                    self.log.stopped.remove(vm);
                    self.at_rest.remove(vm);
                }
                _ => {}
            }
        }
        for event in state.events_after(self.log.event, usize::MAX) {
            self.log.event = event.seq;
            note!("{} {}: {}", event.kind, event.subject, event.message);
            self.check_cause_of(event, state);
            let loses_data = ["with its content", "in the trash"]
                .iter()
                .any(|how| event.message.contains(how));
            if event.kind == "volume.deleted" && loses_data {
                let name = event.subject.strip_prefix("volume/");
                self.log.deleted_volumes.extend(name.map(str::to_owned));
            }
            // A clone has no audit record when it is created, and may get the name of a deleted VM.
            if let Some(name) = event
                .subject
                .strip_prefix("vm/")
                .filter(|_| event.kind == "vm.restore")
            {
                self.at_rest.remove(name);
                if state.vm(name).is_some_and(|vm| vm.desired_running) {
                    self.log.stopped.remove(name);
                }
            }
        }
        let is_down = |host: &String| state.host(host).is_some() && !state.host_is_up(host);
        self.log.down.retain(is_down);
        self.follow_renames(state);
        let specs = state.vms().filter_map(|vm| vm.spec.as_ref());
        let foreign = specs.filter(|spec| spec.labels.iter().all(|label| label != TEAM_LABEL));
        self.log.foreign = foreign.map(|spec| spec.name.clone()).collect();
        self.log.teams.check_state(state);
        check_local_writers(state);
        if let Some(vm) = self
            .log
            .stopped
            .iter()
            .find(|vm| state.vm(vm).is_some_and(|vm| vm.desired_running))
        {
            violation(
                "stopped-vms-stay-stopped",
                format!("{vm} is to run, although its user has stopped it"),
            );
        }
        self.is_recovering &= self.log.restores == 0 || state.recovery().is_some();
        if !self.is_recovering {
            let last = state.events_after(state.last_event().saturating_sub(1), 1).next();
            let now_ms = last.map_or(0, |event| event.time_ms);
            let off = state.vms().filter(|vm| power(state, vm, now_ms) == VmPower::Off);
            self.log.off = off
                .filter_map(|vm| Some(vm.spec.as_ref()?.name.clone()))
                .collect();
            let is_ending = |vm: &&Vm| {
                if vm.desired_running {
                    vm.state() == VmState::Stopping
                } else {
                    vm.shutdown == 0 && occupies(vm)
                }
            };
            let run_of = |vm: &Vm| Some((vm.spec.as_ref()?.name.clone(), epoch_of(vm)));
            self.ending
                .extend(state.vms().filter(is_ending).filter_map(run_of));
            self.wanted = state.vms().filter_map(wanted).collect();
            let runs = state.vms().filter(|vm| occupies(vm)).filter_map(run_of);
            self.with_run = runs.map(|(name, _)| name).collect();
        }
    }
}

/// A lease could only freeze a guest that writes to a local pool.
fn check_local_writers(state: &State) {
    let is_local = |disk: &VmDisk| {
        let volume = state.volume(&disk.volume).filter(|_| !disk.read_only);
        volume.is_some_and(|volume| pools::owner(&volume.pool).is_some_and(|host| state.host(host).is_some()))
    };
    let mut leased = state.vms().filter(|vm| occupies(vm) && !vm.left_alone);
    if state.feature_level() >= OWN_HOST_RESTARTS
        && state.recovery().is_none()
        && let Some(vm) = leased.find(|vm| spec_of(vm).disks.iter().any(is_local))
    {
        violation(
            "harm-has-a-cause",
            format!("{} writes to a local pool, but needs a lease", spec_of(vm).name),
        );
    }
}

fn wanted(vm: &Vm) -> Option<(String, Wanted)> {
    let name = &vm
        .spec
        .as_ref()
        .filter(|_| vm.desired_running && occupies(vm))?
        .name;
    let run = Wanted {
        host: host_of(vm).to_owned(),
        epoch: epoch_of(vm),
        without_lease: vm.without_lease,
        leased_revision: (!vm.left_alone).then_some(vm.lease_revision),
    };
    Some((name.clone(), run))
}
