//! Revoked certificates.

use drover_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

use crate::wire::some;

/// Certificates that the cluster refuses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct RevocationView {
    /// `user/NAME`, `monitor/NAME`, `controller/NAME`, `key/HASH` for one certificate, or `ca` for all replaced CAs.
    pub subject: String,
    /// Owner of the certificate, such as `user/ada`; null unless the subject is a key.
    pub owner: Option<String>,
    /// Certificates that were issued up to this time are refused, in Unix seconds; null for a key and for CAs.
    pub issued_until_s: Option<u64>,
    /// Time of the revocation, in Unix milliseconds.
    pub revoked_ms: u64,
    /// Caller who revoked the certificates; `leader` for a removed controller.
    pub revoked_by: String,
}

impl From<v1::Revocation> for RevocationView {
    fn from(entry: v1::Revocation) -> Self {
        Self {
            subject: entry.subject,
            owner: some(entry.owner),
            issued_until_s: some(entry.issued_until_s),
            revoked_ms: entry.revoked_ms,
            revoked_by: entry.revoked_by,
        }
    }
}
