//! How much space a pool has, and how much an image uses.

use std::ffi::{CString, c_char};
use std::io;
use std::ptr::null_mut;

use serde::Deserialize;

use super::{Image, Pool, check};

/// The first and the longest range in which data is searched at once, bytes. The search takes about 70 ms per GiB.
const SEARCH_BYTES: (u64, u64) = (4 << 20, 1 << 30);
/// The range whose objects are listed at once, bytes; it bounds their memory.
const OBJECTS_RANGE_BYTES: u64 = 64 << 30;

/// The answer to `ceph df`.
#[derive(Deserialize)]
struct Usage {
    pools: Vec<PoolUsage>,
}

#[derive(Deserialize)]
struct PoolUsage {
    name: String,
    stats: Stats,
}

/// Bytes of data, without replicas.
#[derive(Deserialize)]
struct Stats {
    stored: u64,
    max_avail: u64,
    /// 0: none.
    #[serde(default)]
    quota_bytes: u64,
}

impl Pool {
    /// Sends a command to a monitor, and returns its output.
    pub(super) fn command(&self, command: &serde_json::Value) -> io::Result<Vec<u8>> {
        let command = CString::new(command.to_string())?;
        let (mut output, mut length): (*mut c_char, usize) = (null_mut(), 0);
        // SAFETY: one terminated command with an empty input; null pointers discard the status text. The output has the
        // returned length until it is freed.
        unsafe {
            let result = (self.ceph.rados_mon_command)(
                self.cluster,
                &command.as_ptr(),
                1,
                c"".as_ptr(),
                0,
                &mut output,
                &mut length,
                null_mut(),
                null_mut(),
            );
            let mut bytes = Vec::new();
            if !output.is_null() {
                bytes.extend_from_slice(std::slice::from_raw_parts(output.cast(), length));
                (self.ceph.rados_buffer_free)(output);
            }
            check(result).map(|_| bytes)
        }
    }

    /// The size and the free space, in bytes of data; `None` until a manager of Ceph has measured them.
    pub fn space(&self) -> io::Result<Option<(u64, u64)>> {
        let output =
            self.command(&serde_json::json!({"prefix": "df", "detail": "detail", "format": "json"}))?;
        let mut pools = serde_json::from_slice::<Usage>(&output)?.pools.into_iter();
        let stats = pools
            .find(|pool| pool.name == self.settings.rbd_pool)
            .map(|pool| pool.stats);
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
    /// How many bytes from `at` on are known to be zero; at most a few GiB.
    pub(crate) fn hole_length(&self, at: u64) -> io::Result<u64> {
        let (bytes, (mut window, most)) = (self.bytes()?, SEARCH_BYTES);
        let mut start = at;
        while window <= most {
            if start < bytes
                && let Some(data) = self.extents(start..bytes.min(start + window))?.first()
            {
                return Ok(data.start.saturating_sub(at));
            }
            start += window;
            window *= 2;
        }
        Ok(start - at)
    }

    /// The size of its objects that exist, bytes: at least that of its data.
    pub fn used_bytes(&self) -> io::Result<u64> {
        let (bytes, mut used) = (self.bytes()?, 0);
        for start in (0..bytes).step_by(OBJECTS_RANGE_BYTES as usize) {
            let objects = self.differences(start..bytes.min(start + OBJECTS_RANGE_BYTES), true)?;
            used += objects
                .iter()
                .map(|object| object.end - object.start)
                .sum::<u64>();
        }
        Ok(used)
    }
}
