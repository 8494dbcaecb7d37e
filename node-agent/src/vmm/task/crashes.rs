//! Reports a guest's panic or hang with its last console output.

use std::time::Duration;

use drover_proto::v1::ReportVmRequest;
use drover_proto::{ApiError, Code};
use tokio::time::sleep;

use super::reporting::report_vm;
use crate::context::Context;
use crate::vmm::handle::{VmmHandle, wait_for_info};

/// Pause after a report that no controller accepted.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Reports the guest's crash, if any. The controllers ignore duplicates.
pub(crate) async fn report_crash(context: &Context, vmm: &VmmHandle) -> Result<(), ApiError> {
    let crash = vmm.newest_info().and_then(|info| info.crash);
    if crash.is_none() {
        return Ok(());
    }
    let request = ReportVmRequest {
        vm: vmm.id.vm.clone(),
        epoch: vmm.id.epoch,
        crash,
        ..ReportVmRequest::default()
    };
    match report_vm(context, request).await {
        // No retry would be accepted, and the end of the run must still be reported.
        Err(fault) if fault.code == Code::InvalidArgument => Ok(()),
        outcome => outcome,
    }
}

/// Reports each crash at once, because a crash may not end the run and can recur after a guest reboot. Never returns.
pub(super) async fn watch_for_crash(context: &Context, vmm: &VmmHandle) {
    let mut reported = None;
    loop {
        wait_for_info(vmm, |info| info.crash != reported).await;
        reported = vmm.newest_info().and_then(|info| info.crash);
        while report_crash(context, vmm).await.is_err() {
            sleep(RETRY_INTERVAL).await;
        }
    }
}
