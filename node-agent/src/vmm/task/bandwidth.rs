//! Keeps the bandwidth limit of an outgoing migration at the value in the desired state.
//!
//! The limit changes whenever other migrations of the two hosts begin or end. It is not an action of the reconciler, because
//! those wait for each other, and one may wait for a hung disk.

use drover_proto::v1::{SetBandwidthRequest, VmDesired, VmRole, VmmInfo};
use tokio::time::sleep;

use super::REPORT_RETRY_INTERVAL;
use crate::vmm::handle::{VmmHandle, call_vmm};

/// The limit of the migration whose source the VMM is, according to the desired state.
pub(crate) fn desired_bandwidth(vms: &[VmDesired], vmm: &VmmHandle) -> Option<SetBandwidthRequest> {
    let is_source =
        |vm: &&VmDesired| vm.vm == vmm.id.vm && vm.epoch == vmm.id.epoch && vm.role() != VmRole::Incoming;
    let migration = vms.iter().find(is_source)?.migration.as_ref()?;
    Some(SetBandwidthRequest {
        migration: migration.id.clone(),
        bandwidth_mib_s: migration.options.unwrap_or_default().bandwidth_mib_s,
    })
}

/// Whether the VMM sends that migration with another limit. An older VMM reports none, and keeps the one that it began with.
fn differs(desired: &SetBandwidthRequest, info: &VmmInfo) -> bool {
    let migration = info.migration.as_ref();
    migration
        .filter(|migration| migration.outgoing && migration.id == desired.migration)
        .and_then(|migration| migration.bandwidth_mib_s)
        .is_some_and(|mib_s| mib_s != desired.bandwidth_mib_s)
}

/// Corrects the VMM's limit whenever it differs. Never returns.
pub(super) async fn follow_bandwidth(vmm: &VmmHandle) {
    let (mut desired, mut info) = (vmm.desired_bandwidth.subscribe(), vmm.info.subscribe());
    loop {
        let due = {
            let request = desired.borrow_and_update().clone();
            let info = info.borrow_and_update();
            request.filter(|request| info.as_ref().is_some_and(|info| differs(request, info)))
        };
        if let Some(request) = due
            && let Err(fault) = call_vmm(vmm.client.clone().set_bandwidth(request)).await
        {
            tracing::debug!(vmm = %vmm.id, "the VMM did not accept the bandwidth limit: {fault}");
            sleep(REPORT_RETRY_INTERVAL).await;
            continue;
        }
        tokio::select! {
            _ = desired.changed() => {}
            _ = info.changed() => {}
        }
    }
}
