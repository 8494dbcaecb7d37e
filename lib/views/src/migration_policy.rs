//! The migration policy of a VM or of the cluster.

use std::fmt;

use drover_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

/// A migration policy. The options of a migration win over the policy of its VM, which wins over that of the cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, ToSchema)]
pub struct MigrationPolicyView {
    /// Limit of the blackout, in milliseconds; null if it is inherited.
    pub max_downtime_ms: Option<u32>,
    /// Maximum throttle, in percent of each vCPU's time; 0 forbids throttling; null if it is inherited. By default only
    /// drains and evacuations throttle.
    pub max_throttle_percent: Option<u32>,
    /// Whether a migration that does not converge may switch to post-copy; null if it is inherited. By default it may
    /// not.
    pub allow_postcopy: Option<bool>,
    /// Bandwidth limit of each migration, in MiB per second; 0 means no limit; null if it is inherited.
    pub bandwidth_mib_s: Option<u64>,
}

impl From<v1::MigrationPolicy> for MigrationPolicyView {
    fn from(policy: v1::MigrationPolicy) -> Self {
        Self {
            max_downtime_ms: policy.max_downtime_ms,
            max_throttle_percent: policy.max_throttle_percent,
            allow_postcopy: policy.allow_postcopy,
            bandwidth_mib_s: policy.bandwidth_mib_s,
        }
    }
}

impl MigrationPolicyView {
    /// The row of `ctl vm show` and `ctl cluster status`; `None` if all fields are inherited.
    pub fn row(self) -> Option<(&'static str, String)> {
        (self != Self::default()).then(|| ("migration policy", self.to_string()))
    }
}

impl fmt::Display for MigrationPolicyView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let policy = v1::MigrationPolicy {
            max_downtime_ms: self.max_downtime_ms,
            max_throttle_percent: self.max_throttle_percent,
            allow_postcopy: self.allow_postcopy,
            bandwidth_mib_s: self.bandwidth_mib_s,
        };
        write!(f, "{policy}")
    }
}
