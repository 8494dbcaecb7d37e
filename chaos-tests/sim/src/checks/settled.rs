//! Rules for a cluster whose faults have healed.

use std::time::Duration;

use drover_proto::ApiError;
use drover_proto::v1::{DrainPhase, HostState, OperationRecord, SnapshotPhase, Vm, VmState};
use drover_state::placement::select_host;
use drover_state::terms::has_keeper;
use drover_state::{State, content_to_fill, drain_phase, epoch_of, host_of, is_permanent, start_purpose};
use tokio::time::sleep;

use super::defaults::has_former_witnesses;
use super::operations::Unsettled;
use super::{await_all_clear, lacks_deleted_volume, with};
use crate::backups::store;
use crate::cluster::{cluster, until};
use crate::host::has_rules;
use crate::kernel;
use crate::kernel::net::{Effect, impair};
use crate::shape::{has_backups, has_firewall};
use crate::timeline::{note, violation};
use crate::vmm::{self, Observed};

/// Longer than the longest pause between two starts of a VM, and than a drain that waits for guests to shut down.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(400);
/// Several elections.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(8);
/// A controller cannot be elected if the others have got an entry that it lacks.
const ELECTIONS_MAX: u32 = 4;
/// Pause before the operations are listed again.
const LIST_INTERVAL: Duration = Duration::from_secs(1);

/// The answer to `ListOperations`.
type Listed = Result<Vec<OperationRecord>, ApiError>;

/// Waits until the cluster is at rest, lets each controller lead, and checks what it has done on the way.
pub async fn settle<F: Future<Output = Listed>>(list_operations: fn() -> F) {
    await_rest(list_operations).await;
    // An election would clear the leader's memory, and the problems that come from it.
    await_all_clear().await;
    for controller in cluster().controllers() {
        let leads = || {
            cluster()
                .leader()
                .is_some_and(|(leader, _)| leader.machine == controller.machine)
        };
        let mut others = cluster().controller_machines();
        others.retain(|machine| *machine != controller.machine);
        for _ in 0..ELECTIONS_MAX {
            let _muted =
                (!leads()).then(|| impair(&others, &cluster().controller_machines(), Effect::CutCalls));
            if until(ELECTION_TIMEOUT, leads).await {
                break;
            }
            drop(_muted);
            until(ELECTION_TIMEOUT, || unsettled().is_none()).await;
        }
        if !leads() {
            violation(
                "each-controller-can-lead",
                format!("{} does not become the leader", controller.name),
            );
        }
    }
    await_rest(list_operations).await;
    with(|memory| {
        if let Some(newest) = cluster().newest() {
            newest.read(|state| memory.check_acknowledged(&newest.me().name, state));
        }
    });
    note!("settled");
}

/// Waits until the cluster is at rest.
pub async fn await_rest<F: Future<Output = Listed>>(list_operations: fn() -> F) {
    let end = kernel::now() + SETTLE_TIMEOUT;
    loop {
        let is_at_rest = until(end.saturating_sub(kernel::now()), || unsettled().is_none()).await;
        let found = match is_at_rest {
            true => unsettled_operations(list_operations().await)
                .or_else(unsettled)
                .or_else(unsettled_backups),
            false => unsettled(),
        };
        let Some((rule, what)) = found else { return };
        if kernel::now() >= end {
            violation(
                rule,
                format!("{what}, {} s after the last fault", SETTLE_TIMEOUT.as_secs()),
            );
        }
        sleep(LIST_INTERVAL).await;
    }
}

fn unsettled_operations(listed: Listed) -> Option<Unsettled> {
    match listed {
        Ok(operations) => {
            with(|memory| cluster().look(|state| memory.log.temporaries.unsettled(state, &operations)))
        }
        Err(fault) => Some((
            "operation-ends",
            format!("the operations cannot be listed: {fault}"),
        )),
    }
}

fn unsettled_backups() -> Option<Unsettled> {
    let (leader, _) = cluster().leader().filter(|_| has_backups())?;
    let (process, consensus) = (leader.process()?, leader.consensus()?);
    consensus.read(|state| {
        let now_ms = process.enter(|| consensus.now_ms(state));
        with(|memory| memory.log.backups.unsettled(state, now_ms))
    })
}

fn unsettled() -> Option<Unsettled> {
    cluster().switch_on_forgotten_hosts();
    store::remove_dead_locks();
    let Some(leader) = cluster().leader().and_then(|(leader, _)| leader.consensus()) else {
        return Some(("each-controller-can-lead", "there is no leader".to_owned()));
    };
    let vmms = vmm::observe();
    let in_state = leader.read(|state| {
        if let Some(shutdown) = state.shutdown() {
            return Some((
                "operation-ends",
                format!("the cluster shutdown is {:?}", shutdown.phase()),
            ));
        }
        let of_vm = |vm| unsettled_vm(state, vm, &vmms);
        let of_operations = || unended_operation(state).map(|what| ("operation-ends", what));
        state
            .vms()
            .find_map(of_vm)
            .or_else(of_operations)
            .or_else(|| stray_vmm(state, &vmms))
            .or_else(|| vmms.iter().find_map(|vmm| missing_rules(state, vmm)))
    });
    in_state.or_else(|| {
        let state = leader.read(State::encode);
        let controllers = cluster().controllers();
        let differs = |one: &&std::sync::Arc<crate::controller::Controller>| {
            one.consensus().is_none_or(|one| one.read(State::encode) != state)
        };
        let name = controllers.iter().find(differs)?.name;
        Some((
            "replicas-agree",
            format!("{name} does not have the leader's state"),
        ))
    })
}

fn unsettled_vm(state: &State, vm: &Vm, vmms: &[Observed]) -> Option<Unsettled> {
    let spec = vm.spec.as_ref()?;
    let reason = vm.reason.clone().unwrap_or_default();
    let runs = vmms.iter().any(|vmm| {
        vmm.runs && vmm.vm == spec.name && vmm.epoch == epoch_of(vm) && vmm.machine.name() == host_of(vm)
    });
    let lacks_cd = vmms.iter().any(|vmm| {
        vmm.runs && vmm.vm == spec.name && vmm.cd_revision.is_some_and(|has| has < spec.cdrom_revision)
    });
    let lacks_vcpus = vmms
        .iter()
        .any(|vmm| vmm.runs && vmm.vm == spec.name && vmm.vcpus.is_some_and(|has| has < spec.vcpus));
    let is_settled = match vm.state() {
        _ if vm.deleting => false,
        VmState::Stopped => !vm.desired_running,
        // A guest may ignore its power button.
        VmState::Running | VmState::Stopping if !vm.desired_running => {
            runs && vm.shutdown != 0 && vm.force_after_ms == 0
        }
        VmState::Running if vm.restarting => runs && vm.shutdowns != 0 && vm.force_after_ms == 0,
        VmState::Running => runs && !lacks_cd && !lacks_vcpus,
        VmState::Pending => select_host(state, spec, start_purpose(state, vm)).is_err(),

        VmState::Failed => {
            !vm.desired_running
                || !spec.restart().restarts()
                || is_permanent(&reason)
                || lacks_deleted_volume(vm)
        }
        _ => false,
    };
    let what = || {
        format!(
            "{} is {:?} on {:?} ({}), its guest runs: {runs}, it lacks its CD: {lacks_cd}",
            spec.name,
            vm.state(),
            host_of(vm),
            reason.message
        )
    };
    (!is_settled).then(|| ("wanted-vms-run", what()))
}

fn missing_rules(state: &State, vmm: &Observed) -> Option<Unsettled> {
    let host = (has_firewall() && vmm.runs).then(|| vmm.machine.name())?;
    let runs = drover_state::desired(state, &host).vms;
    let run = runs
        .iter()
        .find(|run| run.vm == vmm.vm && run.epoch == vmm.epoch)?;
    (!has_rules(vmm.machine, run)).then(|| {
        (
            "rules-in-force",
            format!("{} runs on {host} without its current firewall rules", vmm.vm),
        )
    })
}

fn unended_operation(state: &State) -> Option<String> {
    let migrations = state.active_migrations().map(|migration| {
        format!(
            "{} migrates: {} is {:?}",
            migration.vm,
            migration.id,
            migration.phase()
        )
    });
    let snapshots = state.snapshots().filter(|snapshot| {
        snapshot.moving.is_some()
            || matches!(
                snapshot.phase(),
                SnapshotPhase::Creating | SnapshotPhase::Deleting
            )
    });
    let snapshots = snapshots.map(|snapshot| {
        format!(
            "snapshot {} of {} is {:?}, or moves",
            snapshot.id,
            snapshot.vm,
            snapshot.phase()
        )
    });
    let imports = state
        .volumes_with_users()
        .into_iter()
        .filter(|volume| content_to_fill(volume).is_some() || volume.growth.is_some());
    let hosts = state.hosts().filter_map(|host| {
        let name = &host.spec.as_ref()?.name;
        match drain_phase(host) {
            phase @ (DrainPhase::Moving | DrainPhase::Returning) => {
                Some(format!("the drain of {name} is {phase:?}"))
            }
            _ if host.unreachable.is_some() || host.fenced_ms != 0 => Some(format!("{name} is unreachable")),
            _ if host.terms.len() > 1 && has_keeper(host) => {
                Some(format!("the terms of {name} are changing"))
            }
            _ if has_keeper(host) && has_former_witnesses(state, name) => {
                Some(format!("{name} still has former witnesses"))
            }
            _ => (host.state() != HostState::Up).then(|| format!("{name} is down")),
        }
    });
    let off = cluster()
        .servers
        .iter()
        .filter(|server| !server.is_on() && state.host(server.name).is_some());
    let mut all = migrations
        .chain(snapshots)
        .chain(imports.map(|volume| format!("{} is being imported, moved or resized", volume.name)))
        .chain(off.map(|server| format!("{} is switched off", server.name)))
        .chain(hosts);
    all.next()
}

/// A VMM that the cluster does not know of. Nobody tells a host that was removed to end its VMMs.
fn stray_vmm(state: &State, vmms: &[Observed]) -> Option<Unsettled> {
    let is_known = |vmm: &&Observed| {
        let host = vmm.machine.name();
        let is_its = |vm: &Vm| epoch_of(vm) == vmm.epoch && host_of(vm) == host;
        state.vm(&vmm.vm).is_some_and(is_its) || (state.host(&host).is_none() && !vmm.runs)
    };
    let stray = vmms.iter().find(|vmm| !is_known(vmm))?;
    let what = format!(
        "{} has a VMM of epoch {} on {}",
        stray.vm,
        stray.epoch,
        stray.machine.name()
    );
    Some(("operation-ends", what))
}
