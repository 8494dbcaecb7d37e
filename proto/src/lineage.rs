//! The metadata that tells a cluster from its predecessors with the same id, addresses and certificates.

use tonic::metadata::{AsciiMetadataValue, MetadataMap};

use crate::v1::Lineage;

/// Metadata of an agent's call: the lineage with which it has registered, as `formed_ms.restores`.
pub const LINEAGE_KEY: &str = "drover-lineage";
/// Metadata of every response of a controller, and of a forwarded call: the id of the controller's Raft group. Absent if
/// the group was formed without one, in which case it may have members that ignore [`LINEAGE_KEY`].
pub const FORMATION_KEY: &str = "drover-formation";
/// The field of errors that refuse a lineage.
pub const LINEAGE_FIELD: &str = "lineage";

impl Lineage {
    /// The value of [`LINEAGE_KEY`].
    pub fn to_metadata(self) -> AsciiMetadataValue {
        let text = format!("{}.{}", self.formed_ms, self.restores);
        text.parse().expect("digits and a dot are valid metadata")
    }

    /// The lineage that a call names, if any.
    pub fn from_metadata(metadata: &MetadataMap) -> Option<Self> {
        let (formed_ms, restores) = metadata.get(LINEAGE_KEY)?.to_str().ok()?.split_once('.')?;
        Some(Self {
            formed_ms: formed_ms.parse().ok()?,
            restores: restores.parse().ok()?,
        })
    }
}
