//! What the dry run of a change reports beside the change's own result.

use drover_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

use crate::change::ChangeView;

/// What a request would change. Only the result of a dry run has it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct DryRunResultView {
    /// Values that the request would change, as far as the caller may read them. Empty before feature level 5.
    pub changes: Vec<ChangeView>,
    /// Minimum number of further changes, which did not fit into the list.
    pub omitted_changes: u32,
    /// Whether the request would change nothing. Always false before feature level 5.
    pub unchanged: bool,
    /// Capacity for VMs like a new one; null for other requests, for a VM on a local disk, and for teams.
    pub headroom: Option<HeadroomView>,
}

/// How many VMs of one kind can start while hosts may still fail. Quotas, the space in pools and free addresses are not counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct HeadroomView {
    /// Number of such VMs, including the requested one.
    pub vms: u32,
    /// Whether the count has stopped at its limit, so that more VMs may fit.
    pub at_least: bool,
    /// Number of hosts that may fail: that of the cluster's policy, but at least 1.
    pub host_failures: u32,
}

impl From<v1::DryRunResponse> for DryRunResultView {
    fn from(report: v1::DryRunResponse) -> Self {
        let changes = report.changes.unwrap_or_default();
        Self {
            changes: changes.fields.into_iter().map(ChangeView::from).collect(),
            omitted_changes: changes.omitted,
            unchanged: changes.unchanged,
            headroom: report.headroom.map(|headroom| HeadroomView {
                vms: headroom.vms,
                at_least: headroom.at_least,
                host_failures: headroom.host_failures,
            }),
        }
    }
}
