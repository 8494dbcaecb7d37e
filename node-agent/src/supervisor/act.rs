//! Runs the actions: calls to VMMs and controllers, and changes on the host.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use drover_proto::v1::{
    AddVcpusRequest, CancelDetachRequest, DestroyRequest, InjectNmiRequest, OutcomeRequest,
    PowerButtonRequest, Reason, ReportVmRequest, StartOutgoingRequest, SwitchToPostCopyRequest, VmState,
    VmmInfo, VmmState,
};
use drover_proto::{ApiError, Code, LOCAL_ADDR, LOCAL_PREFIX};
use tokio::time::timeout;

use crate::cluster::controllers::REPORT_TIMEOUT;
use crate::context::Context;
use crate::host::background::within;
use crate::host::store::{folder_of, has_host_left, was_forced_off};
use crate::reconcile::action::{Action, Detach, HotplugDevice, cd_change_name};
use crate::storage::jobs::{runner, snapshots};
use crate::supervisor::events::Effect;
use crate::util::pause::pause_point;
use crate::vmm::handle::{VMM_CALL_TIMEOUT, VmmHandle, call_vmm, with_timeout};
use crate::vmm::id::VmmId;
use crate::vmm::processes::Descriptors;
use crate::vmm::task;

/// The socket on which the target of a VMM upgrade listens, in the target's folder.
const HANDOVER_SOCKET: &str = "handover.sock";
/// Timeout for reading a VMM's marker files before reporting its exit; the disk is busy after a host boot.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for storing a closed epoch in the data folder.
const DATA_FOLDER_TIMEOUT: Duration = Duration::from_secs(1);

/// Sends a migration's outcome to the source VMM. `kill` is true if the VMM has ignored an earlier request to exit.
async fn report_outcome(
    context: &Context,
    vmm: &VmmHandle,
    migration: String,
    committed: bool,
    kill: bool,
) -> Result<(), ApiError> {
    pause_point("agent.before_outcome").await;
    if kill {
        force_kill(context, vmm).await;
    }
    let request = OutcomeRequest { migration, committed };
    with_timeout(VMM_CALL_TIMEOUT, vmm.client.clone().outcome(request))
        .await
        .map(drop)
}

/// Runs an action once, on `vmm` if it targets a VMM. `kill` is true if that VMM has ignored an earlier request to exit.
pub(super) async fn execute(
    context: &Arc<Context>,
    vmm: Option<&VmmHandle>,
    action: &Action,
    kill: bool,
) -> Result<Effect, ApiError> {
    match action.clone() {
        Action::RunJob { job } => {
            runner::run(context, &job).await?;
            Ok(Effect::Reported(job.id, 0))
        }
        Action::ReportMissing {
            vm,
            epoch,
            state,
            reason,
        } => {
            close_epoch(context, &vm, epoch).await;
            report_end(context, &vm, epoch, state, reason, false).await?;
            Ok(Effect::Reported(vm, epoch))
        }
        Action::Abort {
            migration,
            reason,
            phase,
        } => {
            if phase == drover_proto::v1::MigrationPhase::PostCopy {
                tracing::info!(migration, "reporting that {}", reason.message);
            } else {
                tracing::warn!(migration, "requesting the abort: {}", reason.message);
            }
            task::abort(context, migration, reason, phase.into()).await?;
            Ok(Effect::Nothing)
        }
        action => match vmm {
            Some(vmm) => execute_on_vmm(context, vmm, action, kill).await,
            None => Ok(Effect::Nothing),
        },
    }
}

async fn execute_on_vmm(
    context: &Arc<Context>,
    vmm: &VmmHandle,
    action: Action,
    kill: bool,
) -> Result<Effect, ApiError> {
    match action {
        Action::StartOutgoing { id, request } => {
            let migration = request.migration.clone();
            start_outgoing(context, vmm, request).await?;
            Ok(Effect::OutgoingStarted(id, migration))
        }
        Action::Outcome {
            id,
            migration,
            committed,
        } => {
            tracing::info!(vmm = %id, migration, committed, "reporting the migration's outcome");
            report_outcome(context, vmm, migration, committed, kill).await?;
            Ok(if committed {
                Effect::CommitDelivered(id)
            } else {
                Effect::Nothing
            })
        }
        Action::SwitchToPostCopy { id, migration } => {
            tracing::info!(vmm = %id, migration, "requesting the switch to post-copy");
            let request = SwitchToPostCopyRequest {
                migration: migration.clone(),
            };
            call_vmm(vmm.client.clone().switch_to_post_copy(request)).await?;
            Ok(Effect::SwitchRequested(id, migration))
        }
        Action::CommitPostCopy { id, migration } => {
            tracing::info!(vmm = %id, migration, "committed: the source now sends the remaining pages");
            // A post-copy source must not be killed: the target still needs its pages.
            report_outcome(context, vmm, migration, true, false).await?;
            Ok(Effect::CommitDelivered(id))
        }
        Action::Destroy { reason, .. } => {
            destroy(context, vmm, reason, kill).await?;
            Ok(Effect::Nothing)
        }
        Action::TakeSnapshot { id, snapshot, disks } => {
            let reported = snapshots::take(context, vmm, &snapshot, &disks).await?;
            Ok(match reported {
                true => Effect::SnapshotReported(id, snapshot.id),
                false => Effect::SnapshotStarted(id, snapshot.id),
            })
        }
        Action::CancelSnapshot { snapshot, .. } => {
            snapshots::cancel(vmm, snapshot).await?;
            Ok(Effect::Nothing)
        }
        Action::CompleteSnapshot { id, snapshot, report } => {
            snapshots::complete(context, vmm, &snapshot, *report).await?;
            Ok(Effect::SnapshotReported(id, snapshot.id))
        }
        Action::ReportSnapshot { id, report } => {
            tracing::info!(vmm = %vmm.id, snapshot = report.snapshot, news = report.news().as_str_name(), "reported");
            let snapshot = report.snapshot.clone();
            snapshots::report(context, *report, REPORT_TIMEOUT).await?;
            Ok(Effect::SnapshotReported(id, snapshot))
        }
        Action::BeginRestore { restore, .. } => {
            if !snapshots::begin(context, vmm, restore).await? {
                let message = format!("the VM of restore {restore} may not run yet");
                return Err(ApiError::new(Code::NoLeader, message));
            }
            vmm.epoch_confirmed.send_replace(true);
            // Send a heartbeat now, so that the VMM gets its first grant sooner.
            context.heartbeat_now.notify_one();
            Ok(Effect::Nothing)
        }
        Action::ReportEnd { id, state, reason } => {
            report_vmm_end(context, vmm, state, reason).await?;
            Ok(Effect::EndReported(id))
        }
        action => execute_on_devices(context, vmm, action).await,
    }
}

/// Runs an action on a VM's devices, vCPUs or memory.
async fn execute_on_devices(
    context: &Arc<Context>,
    vmm: &VmmHandle,
    action: Action,
) -> Result<Effect, ApiError> {
    match action {
        Action::Attach { id, revision, device } => {
            let name = device.name().to_owned();
            let attached = match device {
                HotplugDevice::Disk(disk, volume) => {
                    task::attach_disk(context, vmm, revision, disk, volume).await
                }
                HotplugDevice::Nic(nic, network) => {
                    task::attach_nic(context, vmm, revision, &nic, &network).await
                }
            };
            attach_result(id, name, attached)
        }
        Action::RemoveTap { id, tap } => {
            tracing::info!(vmm = %id, tap, "removing the TAP of a detached NIC");
            context.networks.remove(&id, &vmm.folder, &tap)?;
            Ok(Effect::Nothing)
        }
        Action::ResizeDisk {
            id,
            slot,
            volume,
            path,
        } => {
            let name = volume.name.clone();
            let grown = task::resize(context, vmm, slot, volume, path).await;
            attach_result(id, name, grown)
        }
        Action::Detach { id, name, request } => {
            tracing::info!(vmm = %id, name, ?request, "asking the guest to release a device");
            let mut client = vmm.client.clone();
            match request {
                Detach::Disk(request) => call_vmm(client.detach_disk(request)).await?,
                Detach::Nic(request) => call_vmm(client.detach_nic(request)).await?,
            };
            // Forget earlier attach errors: they do not apply to the next attach.
            Ok(Effect::Attached(id, name, None))
        }
        Action::CancelDetach { id, name, request } => {
            tracing::info!(vmm = %id, name, "withdrawing the request to release a device");
            attach_result(id, name, cancel_detach(vmm, request).await)
        }
        Action::SetCd { id, revision, image } => {
            let changed = task::set_cd(context, vmm, revision, &image).await;
            attach_result(id, cd_change_name(revision), changed)
        }
        Action::PressPowerButton { id, request } => {
            tracing::info!(vmm = %id, request, "pressing the power button");
            call_vmm(vmm.client.clone().power_button(PowerButtonRequest { request })).await?;
            Ok(Effect::Nothing)
        }
        Action::InjectNmi { id, request } => {
            tracing::info!(vmm = %id, request, "sending an NMI");
            call_vmm(vmm.client.clone().inject_nmi(InjectNmiRequest { request })).await?;
            Ok(Effect::Nothing)
        }
        Action::AddVcpus { id, vcpus } => {
            tracing::info!(vmm = %id, vcpus, "adding vCPUs");
            call_vmm(vmm.client.clone().add_vcpus(AddVcpusRequest { vcpus })).await?;
            Ok(Effect::Nothing)
        }
        Action::SetMemory { id, request } => {
            let target_mib = request.target_mib;
            tracing::info!(vmm = %id, target_mib, "setting the guest's memory target");
            call_vmm(vmm.client.clone().set_memory(request)).await?;
            Ok(Effect::Nothing)
        }
        Action::ReportDevices { id, devices } => {
            let _guard = vmm.reporting.lock().await;
            task::report_devices(context, vmm, devices.clone()).await?;
            Ok(Effect::DevicesReported(id, devices))
        }
        _ => Ok(Effect::Nothing),
    }
}

/// A permanent error is reported to the controllers and retried with a backoff; a temporary one is only retried.
fn attach_result(id: VmmId, name: String, outcome: Result<(), ApiError>) -> Result<Effect, ApiError> {
    let failed = match outcome {
        Ok(()) => None,
        Err(fault) => match fault.code {
            Code::MigrationActive
            | Code::SnapshotActive
            | Code::VmState
            | Code::DeviceBusy
            | Code::HostUnreachable
            | Code::NoLeader => {
                return Err(fault);
            }
            _ => {
                tracing::warn!(vmm = %id, name, "cannot attach the device: {fault}");
                Some(fault.into())
            }
        },
    };
    Ok(Effect::Attached(id, name, failed))
}

async fn cancel_detach(vmm: &VmmHandle, request: CancelDetachRequest) -> Result<(), ApiError> {
    let call = async {
        let answer = vmm.client.clone().cancel_detach(request).await;
        answer.map_err(|status| match status.code() {
            tonic::Code::Unimplemented => {
                let vm = &vmm.id.vm;
                let message = format!("the VMM is too old to withdraw a detach; run `ctl vm upgrade {vm}`");
                ApiError::new(Code::ProtocolVersion, message).into()
            }
            _ => status,
        })
    };
    call_vmm(call).await.map(drop)
}

async fn start_outgoing(
    context: &Context,
    vmm: &VmmHandle,
    mut request: StartOutgoingRequest,
) -> Result<(), ApiError> {
    let options = request.options.get_or_insert_default();
    if options.max_downtime_ms == 0 {
        // An agent that has just started may see the migration before it has registered; the action is retried.
        let settings = *context.settings.borrow();
        let unknown = || ApiError::new(Code::NoLeader, "the cluster's settings are not known yet");
        options.max_downtime_ms = settings.ok_or_else(unknown)?.max_downtime_ms;
    }
    if request.target_addr == LOCAL_ADDR {
        let target = VmmId::incoming(&vmm.id.vm, request.target_epoch, &request.migration);
        request.target_addr = handover_socket(context, &target)?;
    }
    tracing::info!(vmm = %vmm.id, migration = request.migration, to = request.target_addr, "migrates");
    pause_point("agent.before_outgoing").await;
    let tls = context.credentials.files();
    let descriptors = Descriptors::Migration(&tls, &request);
    context.processes.pass(&vmm.folder, descriptors).await?;
    call_vmm(vmm.client.clone().start_outgoing(request)).await?;
    Ok(())
}

/// The socket on which the target of a VMM upgrade listens. The agent computes the path itself, so that no controller can
/// name a socket of this host.
fn handover_socket(context: &Context, target: &VmmId) -> Result<String, ApiError> {
    let folder = folder_of(&context.config.data_dir, target);
    let path = folder.join(HANDOVER_SOCKET);
    match path.to_str() {
        Some(path) if target.is_well_formed() => Ok(format!("{LOCAL_PREFIX}{path}")),
        _ => Err(ApiError::new(
            Code::Internal,
            format!("{} is not a valid socket path", path.display()),
        )),
    }
}

/// Asks the VMM to exit. `kill` is true if the VMM has ignored an earlier request.
async fn destroy(context: &Context, vmm: &VmmHandle, reason: Reason, kill: bool) -> Result<(), ApiError> {
    let handed_over = |info: VmmInfo| info.state() == VmmState::HandedOver;
    if vmm.newest_info().is_some_and(handed_over) {
        pause_point("agent.before_outcome").await;
    }
    if kill {
        force_kill(context, vmm).await;
    }
    let request = DestroyRequest { reason: Some(reason) };
    let limit = vmm
        .newest_info()
        .filter(|_| !kill)
        .as_ref()
        .and_then(task::answer_timeout);
    let info = with_timeout(
        limit.unwrap_or(VMM_CALL_TIMEOUT),
        vmm.client.clone().destroy(request),
    )
    .await?;
    task::note_destroyed(vmm, info);
    Ok(())
}

/// Kills the process of a VMM that has ignored its request to end.
async fn force_kill(context: &Context, vmm: &VmmHandle) {
    match context.processes.kill(vmm).await {
        Ok(pid) => {
            tracing::error!(vmm = %vmm.id, pid, "killed, because it ignored the request to end");
            // If this report is lost, the next attempt to end the VMM sends it again.
            let _ = timeout(VMM_CALL_TIMEOUT, task::report_killed(context, vmm)).await;
        }
        Err(error) => {
            tracing::error!(vmm = %vmm.id, "it ignores the request to end and cannot be killed: {error}")
        }
    }
}

/// Refuses every later start for `epoch`, even if an outdated desired state asks for it.
///
/// If the disk is full or hangs, the epoch is closed only in memory. A later agent could start a VMM for it, but gets no
/// grant: the run is stopping, or cannot be booted here.
async fn close_epoch(context: &Arc<Context>, vm: &str, epoch: u64) {
    let Some(next) = epoch
        .checked_add(1)
        .filter(|_| VmmId::start(vm, epoch).is_well_formed())
    else {
        return; // Nothing can be started with an invalid id.
    };
    let is_closed = context.epochs.borrow().highest.get(vm) >= Some(&next);
    if is_closed {
        return;
    }
    context.epochs.send_modify(|epochs| epochs.raise(vm, next));
    let (context, vm) = (context.clone(), vm.to_owned());
    let stored = tokio::spawn(async move {
        if let Err(error) = context.change_store(|store| store.raise(&vm, next)).await {
            tracing::warn!(vm, epoch, "cannot store that the epoch has ended: {error}");
        }
    });
    // Ignore a timeout: the write continues in the background.
    let _ = timeout(DATA_FOLDER_TIMEOUT, stored).await;
}

/// Reports the end of a VMM's run. The marker files in its folder can override `state` and `reason`.
async fn report_vmm_end(
    context: &Arc<Context>,
    vmm: &VmmHandle,
    state: VmState,
    reason: Reason,
) -> Result<(), ApiError> {
    let _guard = vmm.reporting.lock().await;
    let folder = vmm.folder.clone();
    // Skip the marker files of a VMM that the cluster has stopped: reading them could delay cancelling a start.
    let marks = match vmm.cancelled.load(Ordering::SeqCst) {
        true => None,
        false => {
            within(LOOKUP_TIMEOUT, move || {
                (was_forced_off(&folder), has_host_left(&folder))
            })
            .await
        }
    };
    let (state, reason, host_left) = match marks.unwrap_or_default() {
        (true, _) => {
            let why = ApiError::new(Code::ForcedOff, "the VM was forced off on its host");
            (VmState::Stopped, why.into(), false)
        }
        (false, host_left) => (state, reason, host_left),
    };
    task::store_tracking(context, vmm).await;
    // Report a crash first: the controllers ignore it once the run has ended.
    task::report_crash(context, vmm).await?;
    report_end(context, &vmm.id.vm, vmm.id.epoch, state, reason, host_left).await
}

async fn report_end(
    context: &Context,
    vm: &str,
    epoch: u64,
    state: VmState,
    reason: Reason,
    host_left: bool,
) -> Result<(), ApiError> {
    tracing::info!(
        vm,
        epoch,
        state = state.as_str_name(),
        "reporting its end: {}",
        reason.message
    );
    let request = ReportVmRequest {
        vm: vm.to_owned(),
        epoch,
        state: state.into(),
        reason: Some(reason),
        host_left,
        ..Default::default()
    };
    task::report_vm(context, request).await
}
