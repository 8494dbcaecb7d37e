//! The file of the guest's memory: shared, without a name, and with huge pages if the host allows it.
//!
//! With pages of 4 KiB each costs a fault, an allocation and an entry in four tables: filling the memory takes twice
//! as long as with pages of 2 MiB, freeing it forty times. A memfd has huge pages only if the host's administrator
//! has enabled them for all shared memory (`shmem_enabled`); a tmpfs of its own has them according to its mount
//! options (Linux, Documentation/admin-guide/mm/transhuge.rst). So the file is created in a tmpfs that is not mounted
//! anywhere and disappears with the file. Mounting needs `CAP_SYS_ADMIN`; without it a memfd is used.
//!
//! The kernel decides which parts are huge: a fault allocates 2 MiB, a write as much as it writes, and either falls
//! back to less if memory is fragmented. A single write to a hole may allocate 2 MiB of memory, mostly zeroes.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;

use drover_migration::vm::PAGE_SIZE;
use drover_proto::{ApiError, Code};
use nix::sys::memfd::{MFdFlags, memfd_create};
use rustix::fs::{AtFlags, Mode, OFlags, openat, unlinkat};
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsconfig_set_string, fsmount, fsopen,
};
use tracing::debug;
use vm_memory::bitmap::Bitmap;
use vm_memory::{GuestMemoryRegion, GuestRegionMmap, MemoryRegionAddress};

/// Bytes of a page, as a difference of addresses and offsets.
pub const PAGE: u64 = PAGE_SIZE as u64;

/// Bytes of a huge page.
pub const HUGE_PAGE: u64 = 2 << 20;

/// The file's name, shown in `/proc/PID/fd`, to identify guest memory.
const NAME: &std::ffi::CStr = c"drover-guest";

/// Creates a file of `bytes` zeroes, as a single hole. `huge_pages`: with huge pages, if the host allows it.
pub fn create(bytes: u64, huge_pages: bool) -> Result<File, ApiError> {
    let broken = |what: &str, error: io::Error| {
        ApiError::new(Code::VmmStartFailed, format!("guest memory: {what}: {error}"))
    };
    let limit = drover_failpoints::resource_limit("GUEST_MEMORY_BYTES");
    if let Some(limit) = limit {
        let huge = if huge_pages { "within_size" } else { "never" };
        let file = in_own_tmpfs(huge, limit).map_err(|error| broken("a limited tmpfs", error))?;
        file.set_len(bytes).map_err(|error| broken("size", error))?;
        return Ok(file);
    }
    let huge = huge_pages
        .then(|| in_own_tmpfs("within_size", 0))
        .and_then(|made| {
            made.inspect_err(|error| debug!(%error, "huge pages for guest memory depend on shmem_enabled"))
                .ok()
        });
    let file = match huge {
        Some(file) => file,
        None => memfd_create(NAME, MFdFlags::MFD_CLOEXEC)
            .map_err(|error| broken("memfd_create", error.into()))?
            .into(),
    };
    file.set_len(bytes).map_err(|error| broken("size", error))?;
    Ok(file)
}

/// Creates an unnamed file in its own tmpfs, mounted with this option for huge pages. `limit`: the size of the file
/// system in bytes; 0: unlimited, as for a memfd.
pub(crate) fn in_own_tmpfs(huge: &str, limit: u64) -> io::Result<File> {
    let context = fsopen(c"tmpfs", FsOpenFlags::FSOPEN_CLOEXEC)?;
    for (key, value) in [("huge", huge), ("size", &limit.to_string()), ("mode", "0700")] {
        fsconfig_set_string(&context, key, value)?;
    }
    fsconfig_create(&context)?;
    let attributes = MountAttrFlags::MOUNT_ATTR_NODEV
        | MountAttrFlags::MOUNT_ATTR_NOEXEC
        | MountAttrFlags::MOUNT_ATTR_NOSUID;
    let mount = fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, attributes)?;
    let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
    let file: OwnedFd = openat(&mount, NAME, flags, Mode::RUSR | Mode::WUSR)?;
    unlinkat(&mount, NAME, AtFlags::empty())?;
    Ok(file.into())
}

/// Requests huge pages for a mapping, for hosts that provide them to memfds only on request (`shmem_enabled` is
/// `advise`), or prevents the kernel from combining existing pages and holes into one.
#[allow(unsafe_code, reason = "advice on memory is given by address")]
pub fn advise<B: Bitmap>(region: &GuestRegionMmap<B>, huge_pages: bool) {
    let advice = if huge_pages {
        libc::MADV_HUGEPAGE
    } else {
        libc::MADV_NOHUGEPAGE
    };
    let length = usize::try_from(region.len()).expect("a mapped region fits the address space");
    // SAFETY: the range is the region's own mapping, which lives as long as the borrow; the advice changes neither
    // its content nor its protection. If the kernel has no huge pages, it refuses the call, which is harmless.
    unsafe { libc::madvise(region.as_ptr().cast(), length, advice) };
}

/// Whether the kernel gives `file` huge pages even without [`advise`]. A tmpfs then reports their size as its block size.
pub fn has_huge_pages(file: &File) -> bool {
    file.metadata().is_ok_and(|metadata| metadata.blksize() > PAGE)
}

/// Allocates and maps `len` bytes of `region` from `offset` on, both whole pages. Fails where an access would raise SIGBUS,
/// and before Linux 5.14.
#[allow(unsafe_code, reason = "advice on memory is given by address")]
pub fn populate<B: Bitmap>(region: &GuestRegionMmap<B>, offset: u64, len: usize) -> io::Result<()> {
    let range = region
        .get_slice(MemoryRegionAddress(offset), len)
        .map_err(io::Error::other)?;
    // SAFETY: the range lies in the region's own mapping, which lives as long as the borrow; the advice changes neither its
    // content nor its protection.
    match unsafe {
        libc::madvise(
            range.ptr_guard_mut().as_ptr().cast(),
            len,
            libc::MADV_POPULATE_WRITE,
        )
    } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Makes the kernel combine small pages to huge ones now, as khugepaged does eventually. Returns whether it succeeded
/// (Linux 6.1).
#[cfg(test)]
pub fn collapse<B: Bitmap>(region: &GuestRegionMmap<B>) -> bool {
    collapse_range(region, 0, region.len())
}

/// Makes the kernel combine `len` bytes of `region` from `offset` on to huge pages, which fills their holes with zeroes.
/// Returns whether it succeeded (Linux 6.1).
#[allow(unsafe_code, reason = "advice on memory is given by address")]
pub(crate) fn collapse_range<B: Bitmap>(region: &GuestRegionMmap<B>, offset: u64, len: u64) -> bool {
    const MADV_COLLAPSE: libc::c_int = 25;
    let length = usize::try_from(len).expect("a mapped range fits the address space");
    let Ok(range) = region.get_slice(MemoryRegionAddress(offset), length) else {
        return false;
    };
    // SAFETY: as in `populate`.
    unsafe { libc::madvise(range.ptr_guard_mut().as_ptr().cast(), length, MADV_COLLAPSE) == 0 }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;
    use std::os::unix::fs::FileExt;

    use super::*;

    #[test]
    fn new_memory_is_a_single_hole_in_an_unnamed_file() {
        for huge_pages in [false, true] {
            let file = create(8 << 20, huge_pages).unwrap();
            let metadata = file.metadata().unwrap();
            assert_eq!((metadata.len(), metadata.blocks()), (8 << 20, 0));
            file.write_all_at(&[1], 5 << 20).unwrap();
            let blocks = file.metadata().unwrap().blocks();
            assert!(blocks > 0 && blocks <= (2 << 20) / 512, "{blocks} blocks");
            let link = std::fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd())).unwrap();
            let name = link.to_string_lossy();
            assert!(
                name.contains("drover-guest") && name.ends_with("(deleted)"),
                "{name}"
            );
        }
    }
}
