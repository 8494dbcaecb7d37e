//! Why something is as it is.

use drover_proto::{Code, v1};
use serde::Serialize;
use utoipa::ToSchema;

/// The reason for a state, a failure or a refusal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct ReasonView {
    /// Stable error code, such as `vmm_died`.
    pub code: String,
    /// Human-readable explanation. Its wording may change.
    pub message: String,
}

/// Whether a VM whose reason has this code does not work, even if its state is `running`.
pub fn impairs_guest(code: &str) -> bool {
    matches!(
        Code::parse(code),
        Some(Code::VmmUnresponsive | Code::PoolLost | Code::NetworkLost)
    )
}

impl ReasonView {
    /// `None` where the wire has none, or an empty one.
    pub(crate) fn from_proto(reason: Option<v1::Reason>) -> Option<Self> {
        reason
            .filter(|reason| !reason.code.is_empty() || !reason.message.is_empty())
            .map(|reason| Self {
                code: reason.code,
                message: reason.message,
            })
    }

    pub(crate) fn list(reasons: Vec<v1::Reason>) -> Vec<Self> {
        reasons
            .into_iter()
            .map(Some)
            .filter_map(Self::from_proto)
            .collect()
    }

    /// One line for people.
    pub fn line(&self) -> String {
        format!("{} [{}]", drover_text::one_line(&self.message), self.code)
    }
}
