//! Removes images, also from a full pool.
//!
//! librbd first enters an image in the object `rbd_trash`. A full pool refuses to create that object, and librbd then answers
//! `ENOENT` as if there were no image (<https://tracker.ceph.com/issues/64800>). So the object is created with the first
//! image. Where it is missing anyway, the image is taken out of the directory: librbd removes such an image without the trash.

use std::ffi::CString;
use std::io::{self, ErrorKind};
use std::ptr::{null, null_mut};
use std::sync::{Mutex, PoisonError};

use super::{CREATE_EXCLUSIVE, Pool, check, encode, unless_missing};

impl Pool {
    /// Creates the trash unless it exists. A failure is ignored: [`Self::remove`] can do without it.
    pub(super) fn create_trash(&self) {
        let ceph = self.ceph;
        // SAFETY: the operation is released once, after its use, and the name is terminated.
        unsafe {
            let operation = (ceph.rados_create_write_op)();
            (ceph.rados_write_op_create)(operation, CREATE_EXCLUSIVE, null());
            (ceph.rados_write_op_operate)(operation, self.io, c"rbd_trash".as_ptr(), null_mut(), 0);
            (ceph.rados_release_write_op)(operation);
        }
    }

    /// Removes an image; succeeds if it does not exist, and fails while a client has it open for writing. Fails with
    /// `DirectoryNotEmpty` if it has snapshots or clones.
    pub fn remove(&self, name: &str) -> io::Result<()> {
        // Two removals of one image at once can fail with `ESTALE`, and leave orphaned objects.
        static REMOVING: Mutex<()> = Mutex::new(());
        let _removing = REMOVING.lock().unwrap_or_else(PoisonError::into_inner);
        self.fence_lost_owner(name)?;
        let (id, image) = (self.encoded_id(name)?, CString::new(name)?);
        // SAFETY: the handle is valid, and the string is terminated.
        let remove = || check(unsafe { (self.ceph.rbd_remove)(self.io, image.as_ptr()) });
        // Compare IDs, because a new image may have reused the name.
        let is_left =
            || -> io::Result<bool> { Ok(self.open(name, false)?.is_some() && self.encoded_id(name)? == id) };
        let entry = match (remove(), id.as_deref()) {
            (Err(error), Some(id)) if error.kind() == ErrorKind::NotFound && is_left()? => {
                [encode(name).as_slice(), id].concat()
            }
            (removed, _) => return unless_missing(removed),
        };
        unless_missing(self.change_directory(c"dir_remove_image", &entry))?;
        // The removal returns `ENOENT` even on success, because the directory entry is gone.
        let removed = unless_missing(remove());
        if !is_left()? {
            return removed;
        }
        self.change_directory(c"dir_add_image", &entry)?;
        removed?;
        Err(io::Error::other(
            "Ceph has not removed it; if the pool is full, raise its quota or add space",
        ))
    }
}
