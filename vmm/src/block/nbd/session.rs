//! The state of a probed disk, which its blocking methods and its submitters share.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::reconnecting_client::ReconnectingClient;
use super::write_ownership::WriteOwnership;

/// Most bytes of one request: longer ones are split.
const REQUEST_BYTES_MAX: u32 = 1 << 20;

/// See the [module](self).
pub struct Session {
    pub client: ReconnectingClient,
    pub ownership: Arc<WriteOwnership>,
    pub bytes: AtomicU64,
    /// A size that the storage is known to have. Only that of a served disk grows.
    pub grown_bytes: AtomicU64,
}

impl Session {
    /// Most data of one read or write.
    pub fn request_bytes_max(&self) -> u32 {
        self.ownership.export_info().payload_max.min(REQUEST_BYTES_MAX)
    }

    /// The size to which the storage must grow before a change, if any.
    pub fn needed_growth(&self) -> Option<u64> {
        let bytes = self.bytes.load(Ordering::SeqCst);
        (self.grown_bytes.load(Ordering::SeqCst) < bytes).then_some(bytes)
    }

    /// Whether a write is allowed, and needs no other request before or after it.
    pub fn can_write_at_once(&self) -> bool {
        self.ownership.is_owned()
            && !self.ownership.needs_sync()
            && self.needed_growth().is_none()
            && !self.ownership.unflushed().is_full()
    }
}
