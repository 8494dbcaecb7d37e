//! Finds the ancestors of a cloned image, and flattens the clone.

use std::ffi::{CString, c_int, c_void};
use std::io::{self, ErrorKind};
use std::ptr::{null, null_mut};
use std::sync::atomic::{AtomicUsize, Ordering};

use super::{Image, Pool, check, text};
use crate::library::{ImageInfo, LinkedImage, LinkedSnapshot};

/// Maximum length of a compare-and-write request in Ceph 16, in bytes.
const SECTOR_BYTES: usize = 512;

/// The snapshot of which an image is a clone.
struct Parent {
    name: String,
    id: String,
    snapshot_id: u64,
    /// Whether the parent is in the clone's pool and namespace.
    is_local: bool,
}

impl Pool {
    /// Opens an image for reading, also one in the trash.
    pub(super) fn open_by_id(&self, id: &str) -> io::Result<Image<'_>> {
        let (id, mut handle) = (CString::new(id)?, null_mut());
        // SAFETY: the handle is valid, the string is terminated, and null selects no snapshot.
        check(unsafe { (self.ceph.rbd_open_by_id_read_only)(self.io, id.as_ptr(), &mut handle, null()) })?;
        Ok(Image { pool: self, handle })
    }
}

impl<'a> Image<'a> {
    fn parent(&self) -> io::Result<Option<Parent>> {
        let ceph = self.pool.ceph;
        let mut image = LinkedImage {
            pool_id: 0,
            pool_name: null(),
            namespace: null(),
            id: null(),
            name: null(),
            is_in_trash: false,
        };
        let mut snapshot = LinkedSnapshot {
            id: 0,
            namespace_type: 0,
            name: null(),
        };
        // SAFETY: the handles are valid. After a success the strings are terminated until they are freed.
        unsafe {
            match check((ceph.rbd_get_parent)(self.handle, &mut image, &mut snapshot)) {
                Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
                found => found?,
            };
            let parent = Parent {
                name: text(image.name),
                id: text(image.id),
                snapshot_id: snapshot.id,
                is_local: image.pool_id == (ceph.rados_ioctx_get_id)(self.pool.io)
                    && text(image.namespace) == self.pool.layout.namespace,
            };
            (ceph.rbd_linked_image_spec_cleanup)(&mut image);
            (ceph.rbd_snap_spec_cleanup)(&mut snapshot);
            Ok(Some(parent))
        }
    }

    /// The name of the parent image, if this image is a clone.
    pub fn parent_name(&self) -> io::Result<Option<String>> {
        Ok(self.parent()?.map(|parent| parent.name))
    }

    /// Opens the ancestor snapshots, the nearest first. Fails with `Unsupported` if one is in another pool or
    /// namespace.
    pub fn ancestors(&self) -> io::Result<Vec<Image<'a>>> {
        let (pool, mut ancestors, mut next) = (self.pool, Vec::new(), self.parent()?);
        while let Some(parent) = next {
            if !parent.is_local {
                return Err(ErrorKind::Unsupported.into());
            }
            let image = pool.open_by_id(&parent.id)?;
            // A removed snapshot has only its id.
            // SAFETY: the handle is valid.
            check(unsafe { (pool.ceph.rbd_snap_set_by_id)(image.handle, parent.snapshot_id) })?;
            next = image.parent()?;
            ancestors.push(image);
        }
        Ok(ancestors)
    }

    /// The image's object size in bytes. Fails with `Unsupported` for a striped image, whose objects are not contiguous.
    pub(crate) fn object_bytes(&self) -> io::Result<u64> {
        let (ceph, mut stripes) = (self.pool.ceph, 0);
        let mut info = ImageInfo {
            size: 0,
            object_size: 0,
            rest: [0; 18],
        };
        // SAFETY: the handle is valid, and the structure has the given size.
        unsafe {
            check((ceph.rbd_get_stripe_count)(self.handle, &mut stripes))?;
            check((ceph.rbd_stat)(self.handle, &mut info, size_of::<ImageInfo>()))?;
        }
        match stripes {
            1 => Ok(info.object_size),
            _ => Err(ErrorKind::Unsupported.into()),
        }
    }

    /// Copies the object at `at` from the ancestors into this image. Changes no content, even with concurrent writes.
    pub(crate) fn copy_up(&self, at: u64) -> io::Result<()> {
        let (mut sector, mut mismatch_at) = ([0_u8; SECTOR_BYTES], 0);
        self.read(&mut sector, at)?;
        let data = sector.as_ptr().cast();
        // SAFETY: the buffer has the given length.
        let result = check(unsafe {
            (self.pool.ceph.rbd_compare_and_write)(
                self.handle,
                at,
                SECTOR_BYTES,
                data,
                data,
                &mut mismatch_at,
                0,
            )
        });
        match result {
            // A mismatch counts as success: another request has changed the sector, and so created the object.
            Err(error) if error.raw_os_error() == Some(libc::EILSEQ) => Ok(()),
            result => result.map(drop),
        }
    }

    /// Detaches the image from its parent. Returns false if cancelled because `interruptions` was above 0.
    pub(crate) fn flatten(&self, interruptions: &AtomicUsize) -> io::Result<bool> {
        extern "C" fn progress(_: u64, _: u64, interruptions: *mut c_void) -> c_int {
            // SAFETY: the pointer comes from the reference below, which outlives the call.
            match unsafe { &*interruptions.cast::<AtomicUsize>() }.load(Ordering::SeqCst) {
                0 => 0,
                _ => -libc::ECANCELED,
            }
        }
        let argument = std::ptr::from_ref(interruptions).cast_mut().cast();
        // SAFETY: the handle is valid, and the callback only reads its argument.
        match check(unsafe { (self.pool.ceph.rbd_flatten_with_progress)(self.handle, progress, argument) }) {
            Err(error) if error.raw_os_error() == Some(libc::ECANCELED) => Ok(false),
            result => result.map(|_| true),
        }
    }
}
