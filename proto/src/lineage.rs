//! gRPC metadata that distinguishes a cluster from earlier clusters with the same id, addresses and certificates.

use tonic::metadata::{AsciiMetadataValue, MetadataMap};

use crate::v1::Lineage;

/// Metadata key in an agent's calls: the lineage with which the agent registered, as `formed_ms.restores`.
pub const LINEAGE_KEY: &str = "drover-lineage";
/// Metadata of every response of a controller, and of a forwarded call: the id of the controller's Raft group. Absent
/// if the group was formed without one, in which case it may have members that ignore [`LINEAGE_KEY`].
pub const FORMATION_KEY: &str = "drover-formation";
/// The field name in errors that reject a lineage.
pub const LINEAGE_FIELD: &str = "lineage";

impl Lineage {
    /// The value of [`LINEAGE_KEY`].
    pub fn to_metadata(self) -> AsciiMetadataValue {
        let text = format!("{}.{}", self.formed_ms, self.restores);
        text.parse().expect("digits and a dot are valid metadata")
    }

    /// The lineage in a call's metadata, if any.
    pub fn from_metadata(metadata: &MetadataMap) -> Option<Self> {
        let (formed_ms, restores) = metadata.get(LINEAGE_KEY)?.to_str().ok()?.split_once('.')?;
        Some(Self {
            formed_ms: formed_ms.parse().ok()?,
            restores: restores.parse().ok()?,
        })
    }
}
