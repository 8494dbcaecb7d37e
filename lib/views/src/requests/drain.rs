//! The request that drains a host.

use drover_proto::v1;
use serde::Deserialize;
use utoipa::ToSchema;

use crate::OnStuck;

/// The options of a drain.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"reason": "new disks", "on_stuck": "wait"}))]
pub struct Drain {
    /// Reason for the drain, shown as the reason of the host's cordon.
    pub reason: Option<String>,
    /// Duration after which the drain fails, in milliseconds; at most a week. Default: 30 minutes, plus the time that local
    /// disks and the host's bandwidth limit need.
    pub deadline_ms: Option<u64>,
    /// Action for a VM that cannot be migrated. Default: `fail`.
    pub on_stuck: Option<OnStuck>,
    /// Also move the volumes and snapshots in pools that only this host has. Default: `false`, or unchanged for a drain
    /// in progress.
    pub with_data: Option<bool>,
    /// End the drain even if Ceph needs the host. A reboot may then stop all writes to Ceph. Default: `false`, or
    /// unchanged for a drain in progress.
    pub ignore_ceph: Option<bool>,
}

impl Drain {
    /// The request that drains the host `name`.
    pub fn request(self, name: String) -> v1::DrainHostRequest {
        let Self {
            reason,
            deadline_ms,
            on_stuck,
            with_data,
            ignore_ceph,
        } = self;
        v1::DrainHostRequest {
            request_id: String::new(),
            name,
            reason: reason.unwrap_or_default(),
            within_ms: deadline_ms.unwrap_or_default(),
            on_stuck: on_stuck.map(v1::OnStuck::from).unwrap_or_default().into(),
            with_data: with_data.unwrap_or_default(),
            ignore_ceph: ignore_ceph.unwrap_or_default(),
        }
    }
}
