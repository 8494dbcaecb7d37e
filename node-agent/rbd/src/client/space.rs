//! Reports the free space of a pool and the space used by an image.

use std::ffi::CStr;
use std::io;
use std::ptr::null_mut;
use std::time::Instant;

use serde::Deserialize;

use super::{Image, Pool, check};

/// Bytes of an image covered by one object query. Limits the memory of the result.
const OBJECTS_RANGE_BYTES: u64 = 64 << 30;

/// An object that exists only while a client checks whether its pool is full.
const PROBE: &CStr = c"drover-space-check";

/// Whether Ceph has refused a request because an OSD is full or a quota is reached.
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::ENOSPC | libc::EDQUOT))
}

/// The JSON output of `ceph df`.
#[derive(Deserialize)]
struct Usage {
    pools: Vec<PoolUsage>,
}

#[derive(Deserialize)]
struct PoolUsage {
    name: String,
    stats: Stats,
}

/// Usage of a pool in bytes, excluding replicas.
#[derive(Deserialize)]
struct Stats {
    stored: u64,
    max_avail: u64,
    /// 0: no quota.
    #[serde(default)]
    quota_bytes: u64,
}

impl Pool {
    /// Sends a command to a monitor, and returns its output.
    pub(super) fn command(&self, command: &serde_json::Value) -> io::Result<Vec<u8>> {
        let reply = self.monitors.command(command)?;
        check(-reply.errno).map(|_| reply.output)
    }

    /// Fails if the pool that has the images' metadata [is full](is_full).
    pub(crate) fn check_metadata_space(&self) -> io::Result<()> {
        // SAFETY: the handle is valid.
        self.check_space_in(unsafe { (self.ceph.rados_ioctx_get_id)(self.io) })
    }

    /// Detects a full pool by trying to add one byte, because librados has no query for that. Ignores other errors.
    fn check_space_in(&self, pool_id: i64) -> io::Result<()> {
        let (ceph, mut io) = (self.ceph, null_mut());
        // SAFETY: the context is destroyed once, after its use; the name is terminated, and the data has the given length.
        let added = unsafe {
            check((ceph.rados_ioctx_create2)(
                self.monitors.cluster,
                pool_id,
                &mut io,
            ))?;
            let added = self
                .prepare(io)
                .and_then(|()| check((ceph.rados_append)(io, PROBE.as_ptr(), c"x".as_ptr(), 1)));
            if added.is_ok() {
                (ceph.rados_remove)(io, PROBE.as_ptr());
            }
            (ceph.rados_ioctx_destroy)(io);
            added
        };
        added.err().filter(is_full).map_or(Ok(()), Err)
    }

    /// The size and the free space of the data pool, in bytes of data; `None` until a manager of Ceph has measured them.
    pub fn space(&self) -> io::Result<Option<(u64, u64)>> {
        let output =
            self.command(&serde_json::json!({"prefix": "df", "detail": "detail", "format": "json"}))?;
        let mut pools = serde_json::from_slice::<Usage>(&output)?.pools.into_iter();
        let data_pool = self.data_pool()?;
        let stats = pools.find(|pool| pool.name == data_pool).map(|pool| pool.stats);
        let space = stats.map(
            |Stats {
                 stored,
                 max_avail,
                 quota_bytes,
             }| {
                let free = match quota_bytes {
                    0 => max_avail,
                    quota => max_avail.min(quota.saturating_sub(stored)),
                };
                (stored.saturating_add(free), free)
            },
        );
        Ok(space.filter(|(size, _)| *size > 0))
    }
}

impl Image<'_> {
    /// Fails if the pool that holds the image's data [is full](is_full).
    pub(crate) fn check_data_space(&self) -> io::Result<()> {
        // SAFETY: the handle is valid.
        self.pool
            .check_space_in(unsafe { (self.pool.ceph.rbd_get_data_pool_id)(self.handle) })
    }

    /// Total size of the image's allocated objects, in bytes. An upper bound on its data.
    pub fn used_bytes(&self) -> io::Result<u64> {
        self.objects_bytes(true, None)
    }

    /// Like [`Self::used_bytes`], without the objects that stay in the pool when the image is removed. Fails at `deadline`.
    pub fn freeable_bytes(&self, deadline: Instant) -> io::Result<u64> {
        match self.snapshots()?.is_empty() {
            true => self.objects_bytes(false, Some(deadline)),
            false => Ok(0),
        }
    }

    fn objects_bytes(&self, with_ancestors: bool, deadline: Option<Instant>) -> io::Result<u64> {
        let (bytes, mut used) = (self.bytes()?, 0);
        for start in (0..bytes).step_by(OBJECTS_RANGE_BYTES as usize) {
            if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
                return Err(io::ErrorKind::TimedOut.into());
            }
            let objects = self.differences(
                start..bytes.min(start + OBJECTS_RANGE_BYTES),
                with_ancestors,
                true,
            )?;
            used += objects
                .iter()
                .map(|object| object.end - object.start)
                .sum::<u64>();
        }
        Ok(used)
    }
}
