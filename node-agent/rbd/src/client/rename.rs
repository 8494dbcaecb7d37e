//! Renames images, also after an interruption.
//!
//! librbd takes three steps: it copies the object `rbd_id.<old>` to `rbd_id.<new>`, changes the entry in `rbd_directory`, and
//! removes the old object. After the first step it refuses to start again, so the other two are repeated here. If the
//! image was removed in between, the new object is dangling and would block its name forever, so it is removed here.

use std::ffi::{CStr, CString};
use std::io::{self, ErrorKind};
use std::ptr::null_mut;

use super::{Pool, VALUE_BYTES_MAX, check, encode, unless_missing};

/// `MAX_ERRNO`. A failed RADOS comparison returns `-(MAX_ERRNO + offset)`, with the offset of the first difference.
const MISMATCH: i32 = 4095;

fn id_object(image: &str) -> String {
    format!("rbd_id.{image}")
}

impl Pool {
    /// Renames an image; fails with `AlreadyExists` if the name is taken.
    pub fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        // Fence first, because librbd may acquire the image's lock for the rename.
        self.fence_lost_owner(from)?;
        self.free_name(to)?;
        let (old, new) = (CString::new(from)?, CString::new(to)?);
        // SAFETY: the handle is valid, and the strings are terminated.
        check(unsafe { (self.ceph.rbd_rename)(self.io, old.as_ptr(), new.as_ptr()) }).map(drop)
    }

    /// Removes a name's ID object if it refers to no image.
    fn free_name(&self, name: &str) -> io::Result<()> {
        let Some(id) = self.encoded_id(name)? else {
            return Ok(());
        };
        // Also check the directory, because an image being created is listed there before it can be opened.
        let shorter = name.strip_suffix(|_: char| true).unwrap_or_default();
        let is_listed = self.find_images(shorter)?.iter().any(|(other, _)| other == name);
        if is_listed || self.open(name, false)?.is_some() {
            return Ok(());
        }
        let (ceph, object) = (self.ceph, CString::new(id_object(name))?);
        // SAFETY: the operation is released once, after its use; the name is terminated, and the id has the given length.
        let result = unsafe {
            let operation = (ceph.rados_create_write_op)();
            // Remove the object only if its ID is unchanged, because another host may have reused the name.
            (ceph.rados_write_op_cmpext)(operation, id.as_ptr().cast(), id.len(), 0, null_mut());
            (ceph.rados_write_op_remove)(operation);
            let result = (ceph.rados_write_op_operate)(operation, self.io, object.as_ptr(), null_mut(), 0);
            (ceph.rados_release_write_op)(operation);
            result
        };
        match result <= -MISMATCH {
            true => Ok(()),
            false => unless_missing(check(result)),
        }
    }

    /// Completes a rename if both names refer to the same image.
    pub fn finish_rename(&self, from: &str, to: &str) -> io::Result<()> {
        let (old_id, new_id) = (self.encoded_id(from)?, self.encoded_id(to)?);
        let Some(id) = old_id.filter(|id| Some(id) == new_id.as_ref()) else {
            return Ok(());
        };
        let input = [encode(from), encode(to), id].concat();
        unless_missing(self.change_directory(c"dir_rename_image", &input))?;
        self.remove_object(&id_object(from))
    }

    /// Calls a method of Ceph's object class `rbd` that writes to the directory.
    pub(super) fn change_directory(&self, method: &CStr, input: &[u8]) -> io::Result<usize> {
        let ceph = self.ceph;
        // SAFETY: the operation is released once, after its use; names are terminated, and the input has the given length.
        let result = unsafe {
            let operation = (ceph.rados_create_write_op)();
            let (class, method) = (c"rbd".as_ptr(), method.as_ptr());
            (ceph.rados_write_op_exec)(
                operation,
                class,
                method,
                input.as_ptr().cast(),
                input.len(),
                null_mut(),
            );
            let result =
                (ceph.rados_write_op_operate)(operation, self.io, c"rbd_directory".as_ptr(), null_mut(), 0);
            (ceph.rados_release_write_op)(operation);
            result
        };
        check(result)
    }

    pub(super) fn encoded_id(&self, image: &str) -> io::Result<Option<Vec<u8>>> {
        let (object, mut id) = (CString::new(id_object(image))?, [0_u8; VALUE_BYTES_MAX]);
        // SAFETY: the string is terminated, and the buffer has the given length.
        match check(unsafe {
            (self.ceph.rados_read)(self.io, object.as_ptr(), id.as_mut_ptr().cast(), id.len(), 0)
        }) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            read => Ok(Some(id[..read?].to_vec())),
        }
    }
}
