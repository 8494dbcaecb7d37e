//! Snapshots and clones of images.

use std::ffi::CString;
use std::io::{self, ErrorKind};
use std::mem::ManuallyDrop;
use std::ptr::{null, null_mut};

use super::{FEATURES, Image, Pool, check, ignore_progress, text, unless_missing};
use crate::library::{Handle, SnapshotInfo};

/// `RBD_SNAP_CREATE_SKIP_QUIESCE`: other clients are not asked to pause. They do not write, and a lost one would fail the call.
const SKIP_QUIESCE: u32 = 1;

impl Pool {
    /// Creates an image that shares the data of a snapshot; fails with `NotFound` if there is no such snapshot.
    pub fn clone_snapshot(&self, parent: &str, snapshot: &str, name: &str) -> io::Result<()> {
        let (parent, snapshot, name) = (
            CString::new(parent)?,
            CString::new(snapshot)?,
            CString::new(name)?,
        );
        let (parent, snapshot, mut default_order) = (parent.as_ptr(), snapshot.as_ptr(), 0);
        // SAFETY: the handle is valid, and the strings are terminated.
        check(unsafe {
            (self.ceph.rbd_clone)(
                self.io,
                parent,
                snapshot,
                self.io,
                name.as_ptr(),
                FEATURES,
                &mut default_order,
            )
        })
        .map(drop)
    }

    /// Takes a snapshot of an image that has no writer; succeeds if the snapshot exists.
    pub fn snapshot_idle_image(&self, image: &str, snapshot: &str) -> io::Result<()> {
        self.check_metadata_space()?;
        let image = self.open(image, true)?.ok_or(ErrorKind::NotFound)?;
        match image.create_snapshot(snapshot) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
            created => created,
        }
    }

    /// Removes a snapshot; succeeds if it does not exist. If the image has a writer, librbd forwards the request to it.
    pub fn remove_snapshot(&self, image: &str, snapshot: &str) -> io::Result<()> {
        self.fence_lost_owner(image)?;
        let Some(image) = self.open(image, true)? else {
            return Ok(());
        };
        image.remove_snapshot(snapshot)
    }

    /// Opens the first of these images that exists, at the given snapshot if any.
    pub fn into_reader(self, images: &[(&str, Option<&str>)]) -> io::Result<Option<Reader>> {
        for (name, snapshot) in images {
            let (name, snapshot) = (CString::new(*name)?, snapshot.map(CString::new).transpose()?);
            let snapshot = snapshot.as_ref().map_or(null(), |snapshot| snapshot.as_ptr());
            let mut handle = null_mut();
            // SAFETY: the handle is valid, and the strings are terminated or null.
            match check(unsafe {
                (self.ceph.rbd_open_read_only)(self.io, name.as_ptr(), &mut handle, snapshot)
            }) {
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                opened => return opened.map(|_| Some(Reader { pool: self, handle })),
            }
        }
        Ok(None)
    }
}

impl Image<'_> {
    /// Takes a snapshot. This takes the image's lock without fencing.
    pub fn create_snapshot(&self, name: &str) -> io::Result<()> {
        let name = CString::new(name)?;
        // SAFETY: the handle is valid, the string is terminated, and the callback uses no argument.
        check(unsafe {
            (self.pool.ceph.rbd_snap_create2)(
                self.handle,
                name.as_ptr(),
                SKIP_QUIESCE,
                ignore_progress,
                null_mut(),
            )
        })
        .map(drop)
    }

    /// Removes a snapshot; succeeds if it does not exist. This takes the image's lock without fencing.
    pub fn remove_snapshot(&self, name: &str) -> io::Result<()> {
        let name = CString::new(name)?;
        // SAFETY: the handle is valid, and the string is terminated.
        unless_missing(check(unsafe {
            (self.pool.ceph.rbd_snap_remove)(self.handle, name.as_ptr())
        }))
    }

    /// The names of the image's snapshots. A removed snapshot that still has clones has a random name.
    pub fn snapshots(&self) -> io::Result<Vec<String>> {
        let (ceph, mut room) = (self.pool.ceph, 16);
        let empty = SnapshotInfo {
            id: 0,
            size: 0,
            name: null(),
        };
        loop {
            let mut snapshots = vec![empty; check(room)?];
            // SAFETY: the buffer holds `room` entries, whose names are terminated strings until they are freed.
            unsafe {
                let result = (ceph.rbd_snap_list)(self.handle, snapshots.as_mut_ptr(), &mut room);
                // On `ERANGE`, `room` holds the required capacity.
                if result != -libc::ERANGE {
                    let names = snapshots[..check(result)?]
                        .iter()
                        .map(|snapshot| text(snapshot.name))
                        .collect();
                    (ceph.rbd_snap_list_end)(snapshots.as_mut_ptr());
                    return Ok(names);
                }
            }
        }
    }
}

/// An image or a snapshot that is open for reading, with a connection of its own.
pub struct Reader {
    pool: Pool,
    handle: Handle,
}

// SAFETY: Ceph's handles do not belong to a thread.
unsafe impl Send for Reader {}

impl Reader {
    /// Calls `read` with the image.
    pub fn with<T>(&self, read: impl FnOnce(&Image<'_>) -> T) -> T {
        read(&ManuallyDrop::new(Image {
            pool: &self.pool,
            handle: self.handle,
        }))
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        drop(Image {
            pool: &self.pool,
            handle: self.handle,
        });
    }
}
