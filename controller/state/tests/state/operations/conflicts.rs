//! Sends every command of a user at every step of every kind of operation.
//!
//! The command is refused with the operation's ID, or has its effect when all work has ended. The operation ends too, and
//! succeeds unless [`may_interrupt`] allows otherwise. No host is declared free while it copies data.

use std::cell::LazyCell;
use std::collections::{BTreeSet, VecDeque};

use drover_proto::ApiError;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    Command, CommandResponse, DrainPhase, MigrationPhase, OperationState, ShutdownPhase, StateSnapshot, Vm,
    VmDeviceState, VmDisk, VmState, backup_job, job,
};
use drover_state::cluster_shutdown::step_at;
use drover_state::placement::select_host;
use drover_state::{
    HostView, State, apply, backup_planner, drain_phase, drain_steps, epoch_of, host_of, into_result,
    occupies, start_purpose,
};

use crate::backups::support::{add_store, backed_up, operation};
use crate::common::*;
use crate::hosts::drains::drain_host;
use crate::operations::conflict_samples::{
    ELSEWHERE, Effect, INTERNAL, Sample, able_host, cluster, message, samples,
};
use crate::operations::steps::{Case, cases, end_operation, next_report};

/// Whether the command may make an operation of this kind fail, or cancel it.
fn may_interrupt(command: &str, kind: &str) -> bool {
    match command {
        "CancelOperation" | "EndOperation" | "AbortMigration" | "AbortDrain" | "CancelVolumeMove" => true,
        "DeleteVm" | "DeleteVolume" | "DeleteSnapshot" => true,
        "StopVm" | "ShutdownVm" | "RestartVm" | "ShutdownCluster" => matches!(
            kind,
            "snapshot" | "clone" | "restore" | "migration" | "drain" | "validation"
        ),
        // A start never waits for a copy of the stopped VM's disks.
        "StartVm" => matches!(kind, "snapshot" | "clone" | "vm-move"),
        // An unfinished backup would save the restored disks.
        "RestoreVm" => matches!(kind, "restore" | "backup"),
        "RestoreVmBackup" => kind == "backup",
        // If two new objects have the same name, the creation of the second fails.
        "CreateVm" | "CreateVolume" => matches!(kind, "clone" | "vm-import" | "vm-creation" | "validation"),
        _ => false,
    }
}

/// A cluster with an operation in progress.
#[derive(Clone)]
struct Run {
    c: Cluster,
    id: String,
    /// The calls that the operation's client has not made yet.
    calls: VecDeque<Kind>,
}

impl Run {
    fn begin(base: &Cluster, case: &Case) -> Self {
        let mut run = Self {
            c: base.clone(),
            id: String::new(),
            calls: VecDeque::new(),
        };
        for kind in &case.prepare {
            run.c.ok(match kind {
                Kind::RegisterHost(spec) => {
                    let mut able = able_host(&spec.name);
                    able.pools.clone_from(&spec.pools);
                    Kind::RegisterHost(able)
                }
                other => other.clone(),
            });
            run.finish().unwrap();
        }
        if run.c.state.backup_stores().next().is_none() {
            run.c.ok(add_store(|_, _| ()));
        }
        run
    }

    fn send(&mut self, operation: &str, kind: Kind) -> Result<CommandResponse, ApiError> {
        self.c.now_ms += 1;
        let command = Command {
            now_ms: self.c.now_ms,
            caller: "user/test".into(),
            operation: operation.into(),
            kind: Some(kind),
            ..Command::default()
        };
        into_result(apply(&mut self.c.state, &command).0)
    }

    /// Does the next step of the leader, a host or the client. Returns whether there was one.
    fn step(&mut self) -> Result<bool, String> {
        let state = &self.c.state;
        let next = of_leader(state, self.c.now_ms)
            .or_else(|| of_guests(state))
            .or_else(|| (!state.operations(true).is_empty()).then(|| Some(next_report(state)?.0))?)
            .or_else(|| {
                state
                    .shutdown()
                    .map(|_| Kind::StartCluster(message!(StartClusterRequest)))
            });
        if let Some(kind) = next {
            let (name, subject) = (kind.name(), kind.subject());
            self.send("", kind)
                .map_err(|fault| format!("{name} is refused: {fault}"))?;
            let state = &self.c.state;
            let is_off = name == "AdvanceShutdown"
                && state
                    .shutdown()
                    .is_some_and(|it| it.phase() == ShutdownPhase::Stopped);
            for host in state.hosts() {
                let own = &host.spec.as_ref().unwrap().name;
                let is_drained =
                    name == "EndDrain" && subject.ends_with(own) && drain_phase(host) == DrainPhase::Empty;
                if (is_off || is_drained) && copies_data(state, own) {
                    return Err(format!("{name} releases {own}, which copies data"));
                }
            }
            return Ok(true);
        }
        let id = self.id.clone();
        let sent = match self.calls.pop_front() {
            None => return Ok(false),
            Some(Kind::EndOperation(_)) => self.send("", end_operation(&id, None)),
            Some(call) => self.send(&id, call),
        };
        if let Err(fault) = sent {
            self.calls.clear();
            self.send("", end_operation(&id, Some(fault.code))).unwrap();
        }
        Ok(true)
    }

    fn finish(&mut self) -> Result<(), String> {
        for _ in 0..100 {
            if !self.step()? {
                return Ok(());
            }
        }
        Err("the work does not end".to_owned())
    }

    /// Whether the refusal says which operation causes it.
    fn is_named_in(&self, fault: &ApiError) -> bool {
        let active = self.c.state.operations(true).into_iter();
        let mut ids = active.map(|found| found.record(&self.c.state, &|_| None).id);
        ids.any(|id| fault.message.contains(&id.replace('-', " ")))
    }

    /// Sends the samples, and finishes all work. Returns the names of the accepted commands.
    fn check(mut self, samples: &[Sample], idle: [&Self; 2]) -> Result<Vec<&'static str>, String> {
        let mut accepted = Vec::new();
        for (kind, effect) in samples {
            let removes_worker = matches!(kind, Kind::RemoveHost(of) if copies_data(&self.c.state, &of.name));
            match self.send("", kind.clone()) {
                Ok(_) if removes_worker => return Err("the host copies data".to_owned()),
                Ok(response) => accepted.push((kind, effect, response)),
                Err(fault) if is_about_a_name(&fault) || self.is_named_in(&fault) => {}
                Err(_) if matches!(kind, Kind::RemoveHost(of) if self.c.state.vms_on(&of.name).any(occupies)) =>
                    {}
                Err(fault) => {
                    // The operation is not the cause if the command is also refused before or after it.
                    let usual =
                        idle.map(|idle| idle.clone().send("", kind.clone()).err().map(|fault| fault.code));
                    if usual.contains(&None) && !usual.contains(&Some(fault.code)) {
                        return Err(format!("refused without the operation's ID: {fault}"));
                    }
                }
            }
        }
        let names: Vec<_> = accepted.iter().map(|(kind, ..)| kind.name()).collect();
        if names.is_empty() {
            return Ok(names);
        }
        let configured = self.c.state.clone();
        self.finish()?;
        let state = &self.c.state;
        // The record of a drain is removed with its host.
        if state.operation(&self.id).is_none() && names == ["RemoveHost"] {
            return Ok(names);
        }
        let ended = operation(&self.c, &self.id);
        match ended.state() {
            OperationState::Succeeded => {}
            OperationState::Failed | OperationState::Cancelled if may_interrupt(names[0], &ended.kind) => {}
            other => {
                return Err(format!(
                    "the operation is {other:?}: {}",
                    ended.reason.unwrap_or_default().message
                ));
            }
        }
        let is_configured = LazyCell::new(|| configuration(&configured) == configuration(state));
        for (kind, effect, response) in accepted {
            let own = state
                .operation(&started(response))
                .map(|own| own.record(state, &|_| None));
            let has_effect = match effect {
                Effect::Holds(check) => check(state),
                Effect::Configures => *is_configured,
                Effect::Succeeds => own
                    .as_ref()
                    .is_some_and(|own| own.state() == OperationState::Succeeded),
                Effect::Signals => true,
            };
            // A validation deletes its own objects, with all changes to them.
            let is_temporary = ended.kind == "validation"
                && (format!("{kind:?}").contains("vm2") || kind.subject() == "volume/new");
            // A move fails with a reason if its VM was about to start.
            let is_overtaken = matches!(kind, Kind::MoveVm(_) | Kind::MoveVolume(_))
                && configured.waiting_vms().next().is_some()
                && own
                    .as_ref()
                    .is_some_and(|own| own.state() == OperationState::Failed);
            if !has_effect && !is_overtaken && !is_temporary {
                let why = own.and_then(|own| own.reason).unwrap_or_default().message;
                return Err(format!("{} is accepted without effect: {why}", kind.name()));
            }
        }
        Ok(names)
    }
}

/// Whether the refusal says that an object is missing, or that its name is taken.
fn is_about_a_name(fault: &ApiError) -> bool {
    let code = fault.code.as_str();
    code.ends_with("_not_found") || code.ends_with("_exists")
}

/// Whether the sample is independent of all other samples, so that they can share a test run to save time.
fn is_independent((kind, effect): &Sample) -> bool {
    let names = "SendNmi SetVmAvailability UncordonHost RestoreHost ReleaseHost StartCluster BeginOperation AdoptVolume";
    matches!(effect, Effect::Configures) || names.split(' ').any(|name| name == kind.name())
}

/// The ID of the operation that a command has started.
fn started(response: CommandResponse) -> String {
    let drain = response
        .host
        .map(|host| format!("drain-{}", host.spec.unwrap().name));
    response
        .migration
        .map(|migration| migration.id)
        .or(drain)
        .unwrap_or(response.operation)
}

/// The leader's next command. It is applied before any host report, to detect a drain or shutdown that fails to wait.
fn of_leader(state: &State, now_ms: u64) -> Option<Kind> {
    if step_at(state, false, now_ms).is_some() {
        return Some(Kind::AdvanceShutdown(message!(AdvanceShutdown)));
    }
    let mut retries = backup_planner::plan(state, now_ms + 3_600_000, true).into_iter();
    let retry = retries.find(|kind| matches!(kind, Kind::StartBackupTask(_)));
    drain_steps::plan(state, now_ms).pop().or(retry)
}

/// The next step of a migration, a start or a guest's shutdown.
fn of_guests(state: &State) -> Option<Kind> {
    if let Some(of) = state.active_migrations().next() {
        return Some(match of.phase() {
            MigrationPhase::Planned => advance(&of.id, MigrationPhase::Preparing, ""),
            MigrationPhase::Preparing if of.is_upgrade() => advance(&of.id, MigrationPhase::PreCopy, "local"),
            MigrationPhase::Preparing => advance(&of.id, MigrationPhase::PreCopy, "127.0.0.1:9000"),
            MigrationPhase::PreCopy => Kind::CommitHandover(message!(CommitHandoverRequest,
                migration: &of.id, host: &of.to, vm: &of.vm, epoch: of.epoch, stored_disks: u32::try_from(of.disks.len()).unwrap())),
            _ => finish(&of.id, 1),
        });
    }
    state.vms().find_map(|vm| {
        let spec = vm.spec.as_ref()?;
        match vm.state() {
            VmState::Running if vm.shutdown != 0 => Some(Kind::ForceOffVm(
                message!(ForceOffVm, vm: &spec.name, epoch: epoch_of(vm), shutdown: vm.shutdown),
            )),
            VmState::Starting if vm.restore.is_none() => {
                Some(report(host_of(vm), &spec.name, epoch_of(vm), VmState::Running))
            }
            VmState::Running => hot_plug(state, vm),
            VmState::Stopping => Some(report(host_of(vm), &spec.name, epoch_of(vm), VmState::Stopped)),
            VmState::Pending
                if state.shutdown().is_none() && !vm.restore.as_ref().is_some_and(|of| of.disks_only) =>
            {
                let host = select_host(state, spec, start_purpose(state, vm)).ok()?;
                Some(place(&spec.name, &host, epoch_of(vm)))
            }
            _ => None,
        }
    })
}

/// The report that a running VM has the disks that were attached to it, if that report is due.
fn hot_plug(state: &State, vm: &Vm) -> Option<Kind> {
    let spec = vm.spec.as_ref()?;
    let known = vm.devices.as_ref().map_or(0, |devices| devices.revision);
    spec.disks.iter().find(|disk| disk.attach_revision > known)?;
    let device = |disk: &VmDisk| {
        let volume = state.volume(&disk.volume).unwrap().stored_as();
        message!(VmDevice, slot: disk.slot, volume: volume, state: VmDeviceState::Attached)
    };
    let devices: Vec<_> = spec.disks.iter().map(device).collect();
    let devices = message!(VmDevices, devices: devices, revision: spec.devices_revision);
    Some(Kind::ReportVm(message!(ReportVmRequest,
        host: host_of(vm), vm: &spec.name, epoch: epoch_of(vm), state: VmState::Running, devices: devices)))
}

/// Whether the host has a job whose progress would be lost with it. Backups continue elsewhere or later.
fn copies_data(state: &State, host: &str) -> bool {
    let desired = HostView::new(state, host).answer(&message!(WatchDesiredRequest, knows_jobs: true));
    desired
        .jobs
        .iter()
        .flat_map(|one| &one.work)
        .any(|work| match work {
            job::Work::Backup(backup) => matches!(backup.work, Some(backup_job::Work::Read(_))),
            job::Work::Removal(_) => false,
            _ => true,
        })
}

/// The parts of the state that no operation of these tests changes.
fn configuration(state: &State) -> StateSnapshot {
    let mut all = without_audit(state);
    (
        all.vms,
        all.volumes,
        all.snapshots,
        all.removals,
        all.migrations,
        all.operations,
        all.events,
    ) = Default::default();
    (
        all.retired,
        all.next_event,
        all.last_id,
        all.next_snapshot,
        all.next_migration,
        all.last_operation,
    ) = Default::default();
    (all.trash, all.last_trash_entry) = Default::default();
    all.networks.retain(|network| network.name != "net");
    for network in &mut all.networks {
        network.gateway_host.clear();
        network.forget_gateway_return();
    }
    for host in &mut all.hosts {
        host.drain = None;
    }
    if let Some(backups) = &mut all.backups {
        (backups.tasks, backups.records) = Default::default();
    }
    all
}

#[test]
fn every_command_has_an_answer_at_every_step_of_every_operation() {
    let base = cluster();
    let mut with_store = base.clone();
    with_store.ok(add_store(|_, _| ()));
    let source = backed_up(&mut with_store, "vm1");
    let options = message!(MigrationOptions, allow_postcopy: true);
    let migrate = Kind::PlanMigration(message!(PlanMigration, vm: "vm1", to: "host2", options: options));
    let derived = [("migration", migrate), ("drain", drain_host("host1"))];
    let derived = derived.map(|(kind, start)| Case {
        kind,
        start,
        prepare: Vec::new(),
        calls: Vec::new(),
        adds: 0,
    });
    let (mut accepted, mut faults) = (BTreeSet::new(), Vec::new());
    for (number, case) in cases(cluster).into_iter().chain(derived).enumerate() {
        let before = Run::begin(&base, &case);
        let mut run = before.clone();
        run.id = started(run.send("", case.start).unwrap());
        run.calls = case.calls.into();
        // All client-driven operations have the same steps, so only the import is tested with all of its calls.
        run.calls.retain(|call| {
            case.kind == "vm-import"
                || call.name() == "EndOperation"
                || call.name() == "CreateVm"
                || call.subject() == "volume/new"
        });
        let mut steps = Vec::new();
        while run.c.state.operation(&run.id).unwrap().is_active() {
            steps.push(run.clone());
            assert!(
                run.step().unwrap() && steps.len() < 100,
                "{} does not end",
                case.kind
            );
        }
        let all = samples(&run.c.state, &run.id, &source).into_iter();
        let (together, alone): (Vec<_>, Vec<_>) = all.partition(is_independent);
        for group in alone.chunks(1).chain([together.as_slice()]) {
            let kind = &group[0].0;
            for (at, step) in steps.iter().enumerate() {
                match step.clone().check(group, [&before, &run]) {
                    Ok(names) => accepted.extend(names),
                    Err(fault) => {
                        faults.push(format!(
                            "{} {} in {} (case {number}, step {at}): {fault}",
                            kind.name(),
                            kind.subject(),
                            case.kind
                        ));
                        break;
                    }
                }
            }
        }
    }
    macro_rules! names {
        ($($variant:ident $method:ident,)*) => { [$(stringify!($variant)),*] };
    }
    accepted.extend(INTERNAL.split_whitespace().chain(ELSEWHERE.split_whitespace()));
    let untried = drover_proto::command_kinds!(names)
        .into_iter()
        .filter(|name| !accepted.contains(name));
    faults.extend(untried.map(|name| format!("{name} has no sample that is ever accepted")));
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}
