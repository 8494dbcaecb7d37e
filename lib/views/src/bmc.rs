//! The comparison of a BMC with its host.

use drover_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

use crate::enums::view_enum;

view_enum! {
    /// Whether a BMC controls the host for which it is set.
    BmcIdentity from BmcIdentity {
        /// Nothing could be compared. The BMC is used.
        Unverified | Unspecified = "unverified",
        /// The BMC reports the host's UUID or serial number.
        Verified = "verified",
        /// An administrator has accepted the values that the BMC and the host report.
        Accepted = "accepted",
        /// The BMC may control another machine, and is not used.
        Mismatch = "mismatch",
    }
}

/// The comparison of a BMC with its host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct BmcIdentityView {
    /// Result of the comparison.
    pub result: BmcIdentity,
    /// Explanation of the result, with the compared values.
    pub message: String,
}

impl From<&v1::Bmc> for BmcIdentityView {
    fn from(bmc: &v1::Bmc) -> Self {
        let message = match bmc.identity_detail.as_str() {
            "" => "nothing could be compared: this needs feature level 4",
            detail => detail,
        };
        Self {
            result: bmc.identity().into(),
            message: message.to_owned(),
        }
    }
}
