//! Records in the store that a prune is due.
//!
//! Once `restic forget` has run, the snapshots no longer show that space is left to free. The marker is outside the
//! repository, where restic does not see it. It is stored as a lock, because Object Lock does not cover lock files.

use drover_proto::{ApiError, Code};

use crate::store::{FileKind, Store, sha256_hex};

const MARKERS: &str = "unpruned";

/// The marker file that records a pending prune for the repositories in `folder`.
pub(super) struct Marker<'a> {
    pub(super) store: &'a dyn Store,
    pub(super) folder: &'a str,
}

impl Marker<'_> {
    fn name(&self) -> String {
        sha256_hex(self.folder.as_bytes())
    }

    pub(super) fn exists(&self) -> Result<bool, ApiError> {
        let content = self.store.get(MARKERS, FileKind::Lock, &self.name(), 0..1)?;
        Ok(content.is_some())
    }

    pub(super) fn set(&self) -> Result<(), ApiError> {
        if self.exists()? {
            return Ok(());
        }
        let content = self.folder.as_bytes().to_vec();
        let created = self.store.create(MARKERS);
        match created.and_then(|()| self.store.put(MARKERS, FileKind::Lock, &self.name(), content)) {
            // A failure to write the marker must not prevent freeing space.
            Err(error) if error.code == Code::StoreFull => Ok(()),
            stored => stored,
        }
    }

    pub(super) fn clear(&self) -> Result<(), ApiError> {
        self.store.delete(MARKERS, FileKind::Lock, &self.name())
    }
}
