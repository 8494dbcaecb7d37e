//! Checks and metadata for adopting an existing image as a volume.

use std::io;

use super::{FEATURES, Image, Pool, check};

/// Required RBD features: layering for clones, and the exclusive lock for fencing.
const NEEDED_FEATURES: u64 = 0x5;
/// Tolerated RBD features: a separate data pool, and `RBD_FEATURE_OPERATIONS`, which Ceph sets by itself.
const HARMLESS_FEATURES: u64 = 0x180;

fn identity_object(image: &str) -> String {
    format!("{image}.identity")
}

impl Pool {
    /// Reads the identity text of the image's volume. It is stored in a separate object, because librbd takes an
    /// image's lock to change image metadata.
    pub fn identity(&self, image: &str) -> io::Result<Option<String>> {
        self.value(&identity_object(image))
    }

    /// Stores the identity text, of at most 256 bytes, or removes it.
    pub fn set_identity(&self, image: &str, text: Option<&str>) -> io::Result<()> {
        let object = identity_object(image);
        let Some(text) = text else {
            return self.remove_object(&object);
        };
        match self.value(&object)? {
            Some(old) if old == text => Ok(()),
            old => self.swap_value(&object, old.as_deref(), text).map(drop),
        }
    }
}

impl Image<'_> {
    /// Fails if a client has the image open for writing.
    pub fn check_unwatched(&self) -> io::Result<()> {
        match self.watchers()?.first() {
            None => Ok(()),
            Some(client) => Err(io::Error::new(
                io::ErrorKind::ResourceBusy,
                format!("the Ceph client {client} uses it; end that client, and try again after 30 s"),
            )),
        }
    }

    /// Fails unless the image has features compatible with [`Pool::create`] and depends on no other image.
    pub fn check_standalone(&self) -> io::Result<()> {
        let mut features = 0;
        // SAFETY: the handle is valid, and there is room for the result.
        check(unsafe { (self.pool.ceph.rbd_get_features)(self.handle, &mut features) })?;
        let problem = if features & NEEDED_FEATURES != NEEDED_FEATURES {
            "it lacks the feature layering or exclusive-lock; use `rbd feature enable`, or copy it with `rbd cp`"
        } else if features & !(FEATURES | HARMLESS_FEATURES) != 0 {
            "it is striped, journaled or being migrated; use `rbd feature disable`, or copy it with `rbd cp`"
        } else if !self.snapshots()?.is_empty() {
            "it has snapshots; remove them with `ctl vm snapshot delete` or `rbd snap purge`"
        } else if self.parent_name()?.is_some() {
            "it is a clone; run `rbd flatten` first"
        } else {
            return self.check_options();
        };
        Err(io::Error::other(problem))
    }
}
