//! What a check of a host has found.

use drover_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

use crate::enums::view_enum;

/// The results of the checks of one host.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct HostChecksView {
    /// Name of the host.
    pub host: String,
    /// Results of the checks: failures first, then warnings, then passed checks.
    pub checks: Vec<HostCheckView>,
}

/// The result of one check of a host.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct HostCheckView {
    /// Name of the check, such as `huge-pages`. A name may occur several times.
    pub check: String,
    /// Result of the check.
    pub result: CheckResult,
    /// Human-readable finding.
    pub message: String,
    /// Instructions to fix the problem; null if there is no problem, or `message` contains them.
    pub remedy: Option<String>,
}

view_enum! {
    /// Result of a host check.
    CheckResult from CheckResult {
        /// The check passed.
        Ok = "ok",
        /// VMs run, but slowly, with less protection, or without a feature.
        Warning | Unspecified = "warning",
        /// A configured feature does not work.
        Failed = "failed",
    }
}

impl From<v1::HostChecks> for HostChecksView {
    fn from(mut found: v1::HostChecks) -> Self {
        found.checks.sort_by_key(|check| std::cmp::Reverse(check.result));
        let view = |check: v1::HostCheck| HostCheckView {
            result: check.result().into(),
            check: check.check,
            message: check.message,
            remedy: Some(check.remedy).filter(|remedy| !remedy.is_empty()),
        };
        Self {
            host: found.host,
            checks: found.checks.into_iter().map(view).collect(),
        }
    }
}
