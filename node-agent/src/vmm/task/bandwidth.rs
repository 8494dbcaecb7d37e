//! Keeps the bandwidth limit of an outgoing migration at the value in the desired state.
//!
//! The limit changes whenever other migrations of the two hosts begin or end. It is not an action of the reconciler, because
//! a VMM's actions run one at a time, and one of them may be blocked by a hung disk.

use drover_proto::v1::{SetBandwidthRequest, VmDesired, VmRole, VmmInfo};

use crate::vmm::handle::{VmmHandle, call_vmm};

/// The desired bandwidth limit of the VMM's outgoing migration.
pub(crate) fn desired_bandwidth(vms: &[VmDesired], vmm: &VmmHandle) -> Option<SetBandwidthRequest> {
    let is_source =
        |vm: &&VmDesired| vm.vm == vmm.id.vm && vm.epoch == vmm.id.epoch && vm.role() != VmRole::Incoming;
    let migration = vms.iter().find(is_source)?.migration.as_ref()?;
    Some(SetBandwidthRequest {
        migration: migration.id.clone(),
        bandwidth_mib_s: migration.options.unwrap_or_default().bandwidth_mib_s,
    })
}

/// Whether the VMM's limit for this migration differs from `desired`.
fn differs(desired: &SetBandwidthRequest, info: &VmmInfo) -> bool {
    let migration = info.migration.as_ref();
    migration
        .filter(|migration| migration.outgoing && migration.id == desired.migration)
        .and_then(|migration| migration.bandwidth_mib_s)
        .is_some_and(|mib_s| mib_s != desired.bandwidth_mib_s)
}

/// Corrects the VMM's limit whenever it differs. Never returns.
pub(super) async fn follow_bandwidth(vmm: &VmmHandle) {
    let correct = || async move {
        let desired = vmm.desired_bandwidth.borrow().clone();
        let due = desired.filter(|request| vmm.newest_info().is_some_and(|info| differs(request, &info)));
        if let Some(request) = due {
            call_vmm(vmm.client.clone().set_bandwidth(request)).await?;
        }
        Ok(())
    };
    vmm.follow("bandwidth", &vmm.desired_bandwidth, correct).await;
}
