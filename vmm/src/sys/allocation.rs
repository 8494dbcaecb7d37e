//! Whether a range of a file can be overwritten without new space.
//!
//! Only the extent map (Linux, Documentation/filesystems/fiemap.rst) tells which blocks are shared with a reflink, and are
//! copied by a write. NFS, ZFS and tmpfs have none; there the holes decide.
#![allow(unsafe_code, reason = "no dependency wraps FS_IOC_FIEMAP")]

use std::fs::File;
use std::os::fd::AsRawFd;

use drover_proto::space::allocated_bytes;
use rustix::fs::{SeekFrom, seek};

/// The request that reads the extent map.
pub const FS_IOC_FIEMAP: u64 = 0xc020_660b;
/// `FIEMAP_EXTENT_SHARED`
const SHARED: u32 = 0x2000;
/// Extents that are read in one call.
const EXTENTS: usize = 32;

/// `struct fiemap_extent`
#[repr(C)]
#[derive(Clone, Copy, Default)]
struct Extent {
    logical: u64,
    _physical: u64,
    length: u64,
    _reserved64: [u64; 2],
    flags: u32,
    _reserved: [u32; 3],
}

/// `struct fiemap`, with room for its extents.
#[repr(C)]
#[derive(Default)]
struct ExtentMap {
    _start: u64,
    _length: u64,
    _flags: u32,
    mapped: u32,
    _capacity: u32,
    _reserved: u32,
    extents: [Extent; EXTENTS],
}

/// Whether all `len` bytes at offset `at` have blocks that belong to this file alone. False if that is unknown.
pub fn is_allocated(file: &File, at: u64, len: u64) -> bool {
    by_extents(file, at, at + len).unwrap_or_else(|| by_holes(file, at, at + len))
}

/// The number of the file's extents; `None` if the file system has no extent map.
pub fn extent_count(file: &File) -> Option<u32> {
    let mut map = ExtentMap {
        _length: u64::MAX,
        ..ExtentMap::default()
    };
    // SAFETY: `map` has the kernel's layout. With a capacity of 0 the kernel only counts.
    let result = unsafe { libc::ioctl(file.as_raw_fd(), FS_IOC_FIEMAP, &raw mut map) };
    (result == 0).then_some(map.mapped)
}

/// `None`: the file system has no extent map.
fn by_extents(file: &File, mut at: u64, end: u64) -> Option<bool> {
    while at < end {
        let mut map = ExtentMap {
            _start: at,
            _length: end - at,
            _capacity: EXTENTS as u32,
            ..ExtentMap::default()
        };
        // SAFETY: `map` has the kernel's layout, and room for the number of extents that it states.
        if unsafe { libc::ioctl(file.as_raw_fd(), FS_IOC_FIEMAP, &raw mut map) } != 0 {
            return None;
        }
        let before = at;
        for extent in map.extents.iter().take(map.mapped as usize) {
            if extent.logical > at || extent.flags & SHARED != 0 {
                return Some(false);
            }
            at = at.max(extent.logical.saturating_add(extent.length));
        }
        if at == before {
            return Some(false);
        }
    }
    Some(true)
}

fn by_holes(file: &File, at: u64, end: u64) -> bool {
    // The file's own position is not used otherwise.
    let next_hole = |from: u64| seek(file, SeekFrom::Hole(from)).unwrap_or(0);
    let Ok(bytes) = file.metadata().map(|metadata| metadata.len()) else {
        return false;
    };
    // NFS before 4.2 and CephFS report a thin file as all data.
    let reports_holes = || allocated_bytes(file) >= bytes || next_hole(0) < bytes;
    let hole = next_hole(at);
    hole >= end && (hole < bytes || reports_holes())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;

    #[test]
    fn only_a_range_without_a_hole_is_allocated() {
        const MIB: u64 = 1 << 20;
        let file = tempfile::tempfile().unwrap();
        file.set_len(64 * MIB).unwrap();
        for at in [8 * MIB, 63 * MIB] {
            file.write_all_at(&vec![1; 1 << 20], at).unwrap();
        }
        for (at, len, expected) in [
            (8 * MIB, MIB, true),
            (8 * MIB + 512, 512, true),
            (63 * MIB, MIB, true),
            (0, 512, false),
            (4 * MIB, 5 * MIB, false),
            (8 * MIB, 8 * MIB, false),
            (8 * MIB, 56 * MIB, false),
        ] {
            assert_eq!(is_allocated(&file, at, len), expected, "{len} bytes at {at}");
            assert_eq!(by_holes(&file, at, at + len), expected, "{len} bytes at {at}");
        }
    }
}
