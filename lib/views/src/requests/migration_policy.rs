//! Changes to the migration policy of a VM or of the cluster.

use drover_proto::v1;
use serde::{Deserialize, Deserializer};
use utoipa::ToSchema;

use super::present;

/// Changes to a migration policy. Absent fields stay unchanged. Null resets a field: a VM then inherits it from the
/// cluster, and the cluster uses the default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"max_downtime_ms": 500, "allow_postcopy": null}))]
pub struct MigrationPolicyChange {
    /// Limit of the blackout, in milliseconds; 1 to 600000.
    #[serde(default, deserialize_with = "present")]
    #[schema(value_type = Option<u32>)]
    pub max_downtime_ms: Option<Option<u32>>,
    /// Maximum throttle if a migration does not converge, in percent of each vCPU's time; at most 99. 0 forbids
    /// throttling, also in drains and evacuations.
    #[serde(default, deserialize_with = "present")]
    #[schema(value_type = Option<u32>)]
    pub max_throttle_percent: Option<Option<u32>>,
    /// Whether a migration that does not converge may switch to post-copy. The VM fails if either host fails
    /// during post-copy, or the network for 15 minutes.
    #[serde(default, deserialize_with = "present")]
    #[schema(value_type = Option<bool>)]
    pub allow_postcopy: Option<Option<bool>>,
    /// Bandwidth limit of each migration, in MiB per second; 0 means no limit.
    #[serde(default, deserialize_with = "present")]
    #[schema(value_type = Option<u64>)]
    pub bandwidth_mib_s: Option<Option<u64>>,
}

impl MigrationPolicyChange {
    /// For `#[serde(default, deserialize_with = …)]`: reads `null` as the change that resets all fields.
    pub fn null_as_reset<'de, D: Deserializer<'de>>(input: D) -> Result<Option<Self>, D::Error> {
        let reset = Self {
            max_downtime_ms: Some(None),
            max_throttle_percent: Some(None),
            allow_postcopy: Some(None),
            bandwidth_mib_s: Some(None),
        };
        Ok(Option::<Self>::deserialize(input)?.or(Some(reset)))
    }
}

impl From<MigrationPolicyChange> for v1::MigrationPolicyChange {
    fn from(change: MigrationPolicyChange) -> Self {
        Self {
            set: Some(v1::MigrationPolicy {
                max_downtime_ms: change.max_downtime_ms.flatten(),
                max_throttle_percent: change.max_throttle_percent.flatten(),
                allow_postcopy: change.allow_postcopy.flatten(),
                bandwidth_mib_s: change.bandwidth_mib_s.flatten(),
            }),
            reset_downtime: change.max_downtime_ms == Some(None),
            reset_throttle: change.max_throttle_percent == Some(None),
            reset_postcopy: change.allow_postcopy == Some(None),
            reset_bandwidth: change.bandwidth_mib_s == Some(None),
        }
    }
}
