//! The request that sets a quota.

use drover_proto::{ApiError, v1};
use serde::Deserialize;
use utoipa::ToSchema;

use super::{invalid, present};

/// The limits of a team. A missing limit stays as it is, and null removes it.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"label": "team=web", "vcpus": 32, "memory_mib": 65_536}))]
pub struct QuotaChange {
    /// Label of the team, such as `team=web`.
    pub label: String,
    /// Maximum number of vCPUs of the team's VMs, including stopped ones.
    #[serde(default, deserialize_with = "present")]
    #[schema(value_type = Option<u64>)]
    pub vcpus: Option<Option<u64>>,
    /// Maximum memory of the team's VMs, including stopped ones, in MiB.
    #[serde(default, deserialize_with = "present")]
    #[schema(value_type = Option<u64>)]
    pub memory_mib: Option<Option<u64>>,
    /// Maximum provisioned size of the team's volumes and snapshots, in MiB.
    #[serde(default, deserialize_with = "present")]
    #[schema(value_type = Option<u64>)]
    pub storage_mib: Option<Option<u64>>,
}

impl QuotaChange {
    /// The request for the cluster.
    ///
    /// # Errors
    /// `invalid_argument` for a limit of 0, which the cluster would take for no limit.
    pub fn into_request(self) -> Result<v1::SetQuotaRequest, ApiError> {
        let Self {
            label,
            vcpus,
            memory_mib,
            storage_mib,
        } = self;
        let limit = |field: &str, asked: Option<Option<u64>>| match asked {
            Some(Some(0)) => Err(invalid(
                field,
                format!("{field} is 0, expected at least 1, or null for no limit"),
            )),
            _ => Ok(asked.map(Option::unwrap_or_default)),
        };
        Ok(v1::SetQuotaRequest {
            request_id: String::new(),
            label,
            vcpus: limit("vcpus", vcpus)?,
            memory_mib: limit("memory_mib", memory_mib)?,
            storage_mib: limit("storage_mib", storage_mib)?,
        })
    }
}
