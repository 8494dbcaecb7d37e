//! What a check of a host has found.

use drover_proto::v1::{self, CheckResult};
use serde::Serialize;
use utoipa::ToSchema;

/// The checks of one host.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct HostChecksView {
    /// The host's name.
    pub host: String,
    /// Failed checks first, then warnings.
    pub checks: Vec<HostCheckView>,
}

/// One check.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct HostCheckView {
    /// What was checked, such as `huge-pages`; a name may occur several times.
    pub check: String,
    /// `ok`; `warning`: VMs run, but slowly, with less protection or without a feature; `failed`: something that is
    /// configured does not work.
    pub result: &'static str,
    /// What was found.
    pub message: String,
    /// How to fix it; null if nothing is wrong, or if the message says so.
    pub remedy: Option<String>,
}

impl From<v1::HostChecks> for HostChecksView {
    fn from(mut found: v1::HostChecks) -> Self {
        found.checks.sort_by_key(|check| std::cmp::Reverse(check.result));
        let view = |check: v1::HostCheck| HostCheckView {
            result: match check.result() {
                CheckResult::Ok => "ok",
                CheckResult::Failed => "failed",
                CheckResult::Warning | CheckResult::Unspecified => "warning",
            },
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
