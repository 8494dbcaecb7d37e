//! Creates and deletes snapshots. `crate::storage::snapshots` describes a snapshot's phases.

use drover_proto::text::Text;
use drover_proto::v1::{
    CommandResponse, CreateSnapshot, DeleteSnapshot, FreezePolicy, Reason, Removal, ReportSnapshotRequest,
    Snapshot, SnapshotPhase, SnapshotUpdate, Vm, VmState, Volume,
};
use drover_proto::{ApiError, Code, text};

use crate::apply::{Applied, Tx, applied, bounded, reason};
use crate::conflicts::{Intent, check_free};
use crate::dependents::check_snapshot_unused;
use crate::event_kind;
use crate::fields::{self, quoted};
use crate::hosts::has_pool;
use crate::levels::DISK_SNAPSHOTS;
use crate::limits::{POOL_DEFAULT, SNAPSHOTS_MAX, SNAPSHOTS_OF_VM_MAX};
use crate::notifications::EventKind;
use crate::reasons::with_code;
use crate::state::index::By;
use crate::state::{State, epoch_of, host_of, snapshot_number, spec_of};
use crate::storage::disk_snapshots::{check_agent, is_at_rest, place_snapshot, written_volumes};
use crate::storage::snapshots::files_id;
use crate::vms::checks::wrong_vm_state;
use crate::vms::slots::assign_slots;
use crate::vms::{cloud, cpu};

fn check_freeze(freeze: i32, disks_only: bool) -> Result<(), ApiError> {
    let message = match FreezePolicy::try_from(freeze) {
        Ok(FreezePolicy::Require) if !disks_only => {
            "freeze is require, but only a snapshot without memory freezes the guest; set disks_only too"
                .to_owned()
        }
        Ok(_) => return Ok(()),
        Err(_) => format!("freeze is {freeze}, must be auto, require or never"),
    };
    Err(ApiError::new(Code::InvalidArgument, message).field("freeze"))
}

impl Tx<'_> {
    pub(crate) fn create_snapshot(&mut self, create: &CreateSnapshot) -> Applied {
        let vm = self.known_vm("vm", &create.vm)?;
        let of_stopped_vm = is_at_rest(self.state, vm);
        let (pool, host) = match of_stopped_vm {
            true => check_no_exports(self.state, vm).and_then(|()| place_snapshot(self.state, vm))?,
            false => (snapshot_pool(self.state, vm)?, host_of(vm).to_owned()),
        };
        (self.state.check_not_unreachable(&host)).map_err(|fault| fault.field("vm"))?;
        let disks_only = create.disks_only || of_stopped_vm;
        check_freeze(create.freeze, disks_only)?;
        if let Some(host) = self.state.host(&host).filter(|_| disks_only) {
            check_agent(host).map_err(|fault| fault.field("vm"))?;
        }
        let number = self.state.next_snapshot;
        let id = format!("s{number}");
        let name = self.free_name(create, &id)?;
        let vm = self.known_vm("vm", &create.vm)?;
        let mut spec = spec_of(vm).clone();
        spec.note.clear();
        assign_slots(&mut spec);
        for disk in &mut spec.disks {
            (disk.attach_revision, disk.detach_revision) = (0, 0);
        }
        for nic in &mut spec.nics {
            (nic.attach_revision, nic.detach_revision) = (0, 0);
        }
        cloud::check_total_bytes(self.state, &spec, "vm")?;
        let volumes = spec.disks.iter();
        let volumes = volumes.filter_map(|disk| self.state.volume(&disk.volume).cloned());
        let mut volumes: Vec<Volume> = volumes.collect();
        // An unplaced volume has no file yet, and the host may lack the volume's nominal pool.
        for volume in volumes
            .iter_mut()
            .filter(|volume| of_stopped_vm && volume.unplaced)
        {
            volume.pool.clone_from(&pool);
        }
        let mut snapshot = Snapshot {
            id: id.clone(),
            vm: create.vm.clone(),
            name: name.clone(),
            pool,
            volumes,
            host,
            epoch: if of_stopped_vm { 0 } else { epoch_of(vm) },
            created_ms: self.now_ms,
            changed_ms: self.now_ms,
            requested_by: self.caller.to_owned(),
            spec: Some(spec),
            disks_only,
            of_stopped_vm,
            freeze: create.freeze,
            ..Snapshot::default()
        };
        if !disks_only {
            record_run(self.state, vm, &mut snapshot);
        }
        snapshot.set_phase(SnapshotPhase::Creating);
        self.state.next_snapshot += 1;
        self.state.snapshots.insert(number, snapshot);
        // Only a running VM records the snapshot id, because a stopped VM can have several snapshots in progress.
        if !of_stopped_vm {
            self.vm_mut(&create.vm).snapshot.clone_from(&id);
        }
        let message = format!("{name} of {}, requested by {}", create.vm, self.caller);
        self.snapshot_event(event_kind!("snapshot.creating"), number, message);
        Ok(self.snapshot_response(number, true))
    }

    fn free_name(&self, create: &CreateSnapshot, id: &str) -> Result<String, ApiError> {
        let (state, vm) = (&*self.state, &create.vm);
        let of_vm = state.snapshots_of(vm).count();
        let full = [
            (of_vm, SNAPSHOTS_OF_VM_MAX, vm.as_str()),
            (state.snapshots.len(), SNAPSHOTS_MAX, "the cluster"),
        ];
        if let Some((_, max, whose)) = full.into_iter().find(|(has, max, _)| has >= max) {
            let message = format!("{whose} has {max} snapshots, the maximum: delete some first");
            return Err(ApiError::new(Code::InvalidArgument, message).field("vm"));
        }
        if create.name.is_empty() {
            return Ok(id.to_owned());
        }
        fields::name("name", &create.name)?;
        if snapshot_number(&create.name).is_some() {
            let message = format!(
                "{} is reserved for automatic names: choose another name",
                create.name
            );
            return Err(ApiError::new(Code::InvalidArgument, message).field("name"));
        }
        if let Ok(other) = state.snapshot_of(vm, &create.name, "name") {
            let message = format!("{vm} already has a snapshot {0} ({1})", create.name, other.id);
            return Err(ApiError::new(Code::SnapshotExists, message).field("name"));
        }
        Ok(create.name.clone())
    }

    pub(crate) fn delete_snapshot(&mut self, delete: &DeleteSnapshot) -> Applied {
        let snapshot = self.state.snapshot_of(&delete.vm, &delete.name, "name")?;
        let (number, id, was) = (number_of(snapshot), snapshot.id.clone(), snapshot.phase());
        check_snapshot_unused(self.state, snapshot)?;
        let cleared = snapshot.cleared;
        let message = format!(
            "{2} is deleting {0} of {1}",
            snapshot.name, snapshot.vm, self.caller
        );
        if was == SnapshotPhase::Creating {
            let vm = snapshot.vm.clone();
            self.clear_active_snapshot(&vm, &id);
        }
        self.abort_snapshot_move(number, reason(Code::Cancelled, "the snapshot was deleted"));
        if was != SnapshotPhase::Deleting {
            self.set_phase(number, SnapshotPhase::Deleting, None);
            self.snapshot_event(event_kind!("snapshot.deleting"), number, message);
        }
        let response = self.snapshot_response(number, true);
        if was == SnapshotPhase::Failed && cleared {
            self.state.snapshots.remove(&number);
        }
        Ok(response)
    }

    pub(crate) fn report_snapshot(&mut self, report: &ReportSnapshotRequest) -> Applied {
        if report.news() == SnapshotUpdate::Removed {
            return self.on_removed(report.removal.as_ref());
        }
        if report.snapshot.is_empty() {
            return self.report_disk_restore(report);
        }
        let Some(snapshot) = self.state.snapshot(&report.snapshot) else {
            return Ok(CommandResponse::default());
        };
        let (number, phase) = (number_of(snapshot), snapshot.phase());
        let of_run = snapshot.host == report.host && snapshot.epoch == report.epoch;
        if !of_run || phase != SnapshotPhase::Creating {
            let said = phase == SnapshotPhase::Ready && report.news() == SnapshotUpdate::Done;
            return Ok(self.snapshot_response(number, of_run && said));
        }
        let (vm, id, name) = (snapshot.vm.clone(), snapshot.id.clone(), snapshot.name.clone());
        let needs_freeze = snapshot.freeze() == FreezePolicy::Require && !snapshot.of_stopped_vm;
        match report.news() {
            // Fail the snapshot if the required freeze is missing: an older agent does not forward the freeze policy.
            SnapshotUpdate::Done if needs_freeze && !report.quiesced => {
                let why = "its host did not freeze the guest's file systems; upgrade the host";
                self.fail_snapshot(number, reason(Code::SnapshotFailed, why));
            }
            SnapshotUpdate::Done => {
                // The memory target may have changed between the request and the snapshot's instant.
                let reached = self.state.vm(&vm).map_or(0, |vm| spec_of(vm).memory_revision);
                let snapshot = self.snapshot_mut(number);
                if let Some(spec) = &mut snapshot.spec {
                    spec.memory_revision = spec.memory_revision.max(reached);
                }
                snapshot.bytes_total = report.progress.map_or(0, |progress| progress.bytes_total);
                snapshot.bytes_stored = report.bytes_stored;
                snapshot.paused_us = report.paused_us;
                snapshot.quiesced = report.quiesced;
                let had_run = !snapshot.of_stopped_vm;
                self.clear_active_snapshot(&vm, &id);
                self.set_phase(number, SnapshotPhase::Ready, None);
                let mut message = format!("{name} of {vm} is complete");
                if had_run {
                    message += &format!("; it paused the guest for {} us", report.paused_us);
                }
                self.snapshot_event(event_kind!("snapshot.ready"), number, message);
            }
            SnapshotUpdate::Failed => {
                let unsaid = || reason(Code::SnapshotFailed, "its host gave no reason");
                let why = report.reason.as_ref().map_or_else(unsaid, bounded);
                self.fail_snapshot(number, why);
            }
            other => {
                let message = format!(
                    "news is {}, expected DONE, FAILED or REMOVED",
                    other.as_str_name()
                );
                return Err(ApiError::new(Code::InvalidArgument, message).field("news"));
            }
        }
        Ok(self.snapshot_response(number, true))
    }

    /// Handles a host's report that it has removed a snapshot or a volume's old content.
    fn on_removed(&mut self, removal: Option<&Removal>) -> Applied {
        let removal = removal.cloned().unwrap_or_default();
        let done = applied();
        if removal.snapshot.is_empty() || removal.volume.starts_with("snapshot/") {
            self.state.removals.remove(&(removal.volume, removal.content_id));
            return Ok(done);
        }
        let is_meant = |snapshot: &&Snapshot| files_id(snapshot) == removal.snapshot;
        let Some(snapshot) = self.state.snapshots.find(By::Task, "").find(is_meant) else {
            return Ok(done);
        };
        let number = number_of(snapshot);
        match snapshot.phase() {
            SnapshotPhase::Failed => self.snapshot_mut(number).cleared = true,
            SnapshotPhase::Deleting => {
                let message = format!("{} of {} was deleted", snapshot.name, snapshot.vm);
                self.snapshot_event(event_kind!("snapshot.deleted"), number, message);
                self.state.snapshots.remove(&number);
            }
            _ => {}
        }
        Ok(done)
    }

    /// Fails the VM's snapshot in progress, because the VM's run has ended or its state is unknown.
    pub(crate) fn fail_snapshot_of(&mut self, vm: &str, why: Reason) {
        let id = self.vm_mut(vm).snapshot.clone();
        if let Some(number) = snapshot_number(&id) {
            self.fail_snapshot(number, why);
        }
    }

    pub(super) fn fail_snapshot(&mut self, number: u64, why: Reason) {
        let Some(snapshot) = self.state.snapshots.get(&number) else {
            return;
        };
        let (vm, id) = (snapshot.vm.clone(), snapshot.id.clone());
        let why = self.stored(why);
        let message = text![format!("{} of {vm} failed: ", snapshot.name), with_code(&why)];
        self.clear_active_snapshot(&vm, &id);
        self.set_phase(number, SnapshotPhase::Failed, Some(why));
        self.snapshot_event(event_kind!("snapshot.failed"), number, message);
    }

    fn clear_active_snapshot(&mut self, vm: &str, id: &str) {
        if let Some(vm) = self.state.vms.get_mut(vm)
            && vm.snapshot == id
        {
            vm.snapshot.clear();
        }
    }

    pub(crate) fn snapshot_mut(&mut self, number: u64) -> &mut Snapshot {
        self.state
            .snapshots
            .get_mut(&number)
            .expect("the snapshot was looked up in this command")
    }

    fn set_phase(&mut self, number: u64, phase: SnapshotPhase, why: Option<Reason>) {
        let now_ms = self.now_ms;
        let snapshot = self.snapshot_mut(number);
        snapshot.set_phase(phase);
        snapshot.reason = why;
        snapshot.changed_ms = now_ms;
    }

    pub(crate) fn snapshot_event(&mut self, kind: EventKind, number: u64, message: impl Into<Text>) {
        self.event(kind, format!("snapshot/s{number}"), message);
    }

    pub(super) fn snapshot_response(&self, number: u64, current: bool) -> CommandResponse {
        let snapshot = self.state.snapshots.get(&number);
        CommandResponse {
            snapshot: snapshot.map(|snapshot| Box::new(self.state.snapshot_for_client(snapshot))),
            current,
            ..CommandResponse::default()
        }
    }
}

pub(super) fn number_of(snapshot: &Snapshot) -> u64 {
    snapshot_number(&snapshot.id).expect("every snapshot is kept by its number")
}

/// Records in the snapshot the host requirements for resuming the VM, such as device model and CPU features.
fn record_run(state: &State, vm: &Vm, snapshot: &mut Snapshot) {
    let host = state.host(host_of(vm)).and_then(|host| host.spec.as_ref());
    let needs = crate::vms::device_model::of_run(vm);
    let seen = cpu::of_run(state, vm);
    snapshot.device_model = needs.unwrap_or_else(|| host.map_or(0, |host| host.device_model));
    snapshot.cpu_features = seen.features;
    snapshot.optional_cpu_features = seen.optional;
    snapshot.run_cpu = seen.run;
    snapshot.seed.clone_from(&vm.seed);
}

fn check_no_exports(state: &State, vm: &Vm) -> Result<(), ApiError> {
    let Some(volume) = written_volumes(state, vm).find(|volume| volume.is_on_export()) else {
        return Ok(());
    };
    let message = format!(
        "{} writes to volume {} on {}: snapshots support only volumes in pools; create one on the server",
        spec_of(vm).name,
        volume.name,
        volume.export
    );
    Err(ApiError::new(Code::SnapshotUnavailable, message).field("vm"))
}

/// The pool for a new snapshot of the running VM, or why none can be taken now.
fn snapshot_pool(state: &State, vm: &Vm) -> Result<String, ApiError> {
    let spec = spec_of(vm);
    let name = &spec.name;
    let refused = |code, message: String| Err(ApiError::new(code, message).field("vm"));
    check_free(Intent::Snapshot, "vm", vm)?;
    if vm.state() != VmState::Running || !vm.desired_running || vm.deleting {
        let needs = match state.feature_level >= DISK_SNAPSHOTS {
            true => "a snapshot needs a running or a stopped VM",
            false => "a snapshot needs a running VM",
        };
        return Err(wrong_vm_state(name, vm, needs));
    }
    check_free(Intent::SnapshotDevices, "vm", vm)?;
    check_no_exports(state, vm)?;
    let writes: Vec<&Volume> = written_volumes(state, vm).collect();
    let host = host_of(vm);
    let without_default = state.host(host).filter(|host| !has_pool(host, POOL_DEFAULT));
    let default = without_default.and_then(crate::storage::local_pools::local_pool);
    // Prefer the Ceph pool of a writable volume, because volumes in the snapshot's own pool need no data copy.
    let on_ceph = writes
        .iter()
        .find(|volume| state.ceph_pools.contains_key(&volume.pool));
    let pool =
        (on_ceph.or(writes.first())).map_or(default.unwrap_or(POOL_DEFAULT), |volume| volume.pool.as_str());
    if state.host(host).is_some_and(|host| has_pool(host, pool)) {
        return Ok(pool.to_owned());
    }
    let message = format!(
        "{host} has no pool {}, which a snapshot of {name} needs; make the pool available there, or attach a writable volume in a pool if the VM has none",
        quoted(pool)
    );
    refused(Code::PoolNotFound, message)
}
