//! Reports a VMM's state and the results of its migrations to the controllers.

use std::sync::atomic::Ordering;
use std::time::Duration;

use drover_proto::v1::{
    AbortMigrationRequest, Reason, ReportMigrationRequest, ReportVmRequest, VmDevices, VmState, VmmBuild,
};
use drover_proto::{ApiError, Code};
use tokio::time::sleep;

use super::watchdog::Watchdog;
use crate::cluster::connections;
use crate::cluster::controllers::REPORT_TIMEOUT;
use crate::context::Context;
use crate::vmm::handle::VmmHandle;
use crate::vmm::reports::{Report, Reported, add_commit_parts};

/// Pause after a report that no controller accepted.
pub(super) const REPORT_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Pause after a liveness report, so that the desired state has time to reflect it.
const LIVENESS_REPORT_INTERVAL: Duration = Duration::from_secs(2);
/// Interval at which a frozen guest is reported again, because a new leader does not know of it. Shorter than the 10 s after
/// which an absent problem counts as ended.
const PAUSED_REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// Reports whether the VMM hangs, whenever the desired state's `unresponsive` flag disagrees with the watchdog.
pub(super) async fn report_liveness(context: &Context, vmm: &VmmHandle, watchdog: &Watchdog) {
    let (mut hangs, mut shown) = (watchdog.hangs.subscribe(), vmm.shown_unresponsive.subscribe());
    loop {
        let unresponsive = *hangs.borrow_and_update();
        let is_current = unresponsive
            .zip(*shown.borrow_and_update())
            .is_none_or(|(hangs, shown)| hangs == shown);
        if is_current {
            tokio::select! {
                _ = hangs.changed() => continue,
                _ = shown.changed() => continue,
            }
        }
        let request = ReportVmRequest {
            vm: vmm.id.vm.clone(),
            epoch: vmm.id.epoch,
            unresponsive,
            ..ReportVmRequest::default()
        };
        if let Err(fault) = report_vm(context, request).await {
            tracing::debug!(vmm = %vmm.id, "no controller accepted the report: {fault}");
        }
        sleep(LIVENESS_REPORT_INTERVAL).await;
    }
}

/// Reports that the VMM was sent SIGKILL. An evacuation can then give up on a process that is stuck in the kernel.
pub(crate) async fn report_killed(context: &Context, vmm: &VmmHandle) -> Result<(), ApiError> {
    // Report only for a confirmed epoch, because the target of an aborted migration may share its epoch with a later run.
    let is_run = *vmm.epoch_confirmed.borrow();
    if !is_run {
        return Ok(());
    }
    let request = ReportVmRequest {
        vm: vmm.id.vm.clone(),
        epoch: vmm.id.epoch,
        killed: true,
        ..ReportVmRequest::default()
    };
    report_vm(context, request).await
}

/// Reports the devices of a running VMM.
pub async fn report_devices(context: &Context, vmm: &VmmHandle, devices: VmDevices) -> Result<(), ApiError> {
    let request = ReportVmRequest {
        vm: vmm.id.vm.clone(),
        epoch: vmm.id.epoch,
        state: VmState::Running.into(),
        vmm: build_of(vmm),
        devices: Some(devices),
        ..ReportVmRequest::default()
    };
    report_vm(context, request).await
}

pub(super) fn build_of(vmm: &VmmHandle) -> Option<VmmBuild> {
    vmm.newest_info().and_then(|info| info.build)
}

pub(super) async fn report(context: &Context, vmm: &VmmHandle) {
    let mut reported = Reported::default();
    let mut info = vmm.info.subscribe();
    let mut epoch_confirmed = vmm.epoch_confirmed.subscribe();
    let mut lease_revision = vmm.lease_revision.subscribe();
    loop {
        let due = {
            let (right, lease_revision) = (
                *epoch_confirmed.borrow_and_update(),
                *lease_revision.borrow_and_update(),
            );
            info.borrow_and_update()
                .as_ref()
                .and_then(|info| reported.due(&vmm.id, info, right, lease_revision))
        };
        if let Some(report) = due {
            match send(context, vmm, &report).await {
                Ok(()) => reported.answered(&report),
                Err(fault) => {
                    tracing::debug!(vmm = %vmm.id, "no controller accepted the report: {fault}");
                    reported.unanswered(&report);
                    sleep(REPORT_RETRY_INTERVAL).await;
                }
            }
            continue;
        }
        tokio::select! {
            changed = info.changed() => if changed.is_err() { std::future::pending::<()>().await },
            _ = epoch_confirmed.changed() => {}
            _ = lease_revision.changed() => {}
            () = sleep(PAUSED_REPORT_INTERVAL), if reported.is_paused() => reported.repeat_state(),
        }
    }
}

async fn send(context: &Context, vmm: &VmmHandle, report: &Report) -> Result<(), ApiError> {
    match report.clone() {
        Report::Abort {
            migration,
            reason,
            phase,
        } => {
            tracing::warn!(vmm = %vmm.id, migration, "cannot continue the migration: {}", reason.message);
            abort(context, migration, reason, phase as i32).await
        }
        Report::Target { migration, addr } => {
            connections::await_first_pull(context, &migration).await;
            let request = ReportMigrationRequest {
                migration,
                epoch: vmm.id.epoch,
                target_addr: addr,
                ..Default::default()
            };
            report_migration(context, request, REPORT_TIMEOUT).await
        }
        Report::Receipt {
            migration,
            mut receipt,
        } => {
            if let Some(parts) = vmm.commit_parts.get() {
                add_commit_parts(&mut receipt, *parts);
            }
            let request = ReportMigrationRequest {
                migration,
                epoch: vmm.id.epoch,
                receipt: Some(receipt),
                ..Default::default()
            };
            report_migration(context, request, REPORT_TIMEOUT).await
        }
        Report::Vm {
            state,
            reason,
            lease_revision,
            seq,
        } => {
            let _guard = vmm.reporting.lock().await;
            let request = ReportVmRequest {
                vm: vmm.id.vm.clone(),
                epoch: vmm.id.epoch,
                state: state.into(),
                reason,
                vmm: build_of(vmm),
                lease_revision,
                seq,
                ..ReportVmRequest::default()
            };
            report_vm(context, request).await
        }
    }
}

/// Asks the controllers to abort a migration. Any answer is enough: the desired state shows the outcome.
pub async fn abort(context: &Context, migration: String, reason: Reason, phase: i32) -> Result<(), ApiError> {
    let host = context.config.name.clone();
    let request = AbortMigrationRequest {
        host,
        migration,
        reason: Some(reason),
        phase,
    };
    let call = context.controllers.call("abort", REPORT_TIMEOUT, |mut client| {
        let request = request.clone();
        async move { client.abort_migration(request).await }
    });
    ignore_ended(call.await.map(drop))
}

/// Reports a VM's state for this host.
pub async fn report_vm(context: &Context, mut request: ReportVmRequest) -> Result<(), ApiError> {
    request.host = context.config.name.clone();
    let call = context.controllers.call("report", REPORT_TIMEOUT, |mut client| {
        // Check before each attempt. This machine may be a copy, and the cluster would apply its reports to the original's runs.
        let (request, awaits_adoption) = (request.clone(), context.awaits_adoption.load(Ordering::SeqCst));
        async move {
            if awaits_adoption {
                let message = "the restored cluster has not accepted this host yet";
                return Err(ApiError::new(Code::HostNotFound, message).into());
            }
            client.report_vm(request).await
        }
    });
    ignore_ended(call.await.map(drop))
}

pub(super) async fn report_migration(
    context: &Context,
    mut request: ReportMigrationRequest,
    attempt: Duration,
) -> Result<(), ApiError> {
    request.host = context.config.name.clone();
    let call = context.controllers.call("report", attempt, |mut client| {
        let request = request.clone();
        async move { client.report_migration(request).await }
    });
    ignore_ended(call.await.map(drop))
}

/// Treats errors for a migration or run that has ended as success: there is nothing left to report.
fn ignore_ended(outcome: Result<(), ApiError>) -> Result<(), ApiError> {
    match outcome {
        Err(fault)
            if matches!(
                fault.code,
                Code::MigrationEnded | Code::MigrationNotFound | Code::VmNotFound | Code::StaleEpoch
            ) =>
        {
            tracing::debug!("a report came too late: {fault}");
            Ok(())
        }
        other => other,
    }
}
