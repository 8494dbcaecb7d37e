//! Guest memory: a shared file ([`backing`]), mapped in two regions around the 32-bit hole; large regions are split.
//!
//! ```text
//!   0 ............ 3 GiB | hole: PCI, I/O APIC, local APIC | 4 GiB ............
//!   region 0              no memory                        region 1
//! ```
//!
//! A VM with firmware has another region, the last 4 MiB of the hole, in addition to its memory.
//!
//! It is a shared file, so that another process can map the same pages. Every write of the VMM through `vm-memory`
//! marks its page in a bitmap, because KVM's dirty log contains only writes of vCPUs and of the kernel. A page that
//! was never written is a hole in the file, unless another page of the same huge page was written: then it is zero.
//! Reading a hole through the mapping fills it with zeroes; zeroing a page punches a hole again.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::ptr::NonNull;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError, RwLock, RwLockReadGuard};

use drover_migration::vm::{Layout, PAGE_SIZE, Region};
use drover_proto::{ApiError, Code};
use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, FcntlArg, OFlag, fallocate, fcntl};
use nix::sys::mman::{ProtFlags, mprotect};
use vm_memory::bitmap::{AtomicBitmap, Bitmap};
use vm_memory::mmap::MmapRegionBuilder;
use vm_memory::{
    Bytes, FileOffset, GuestAddress, GuestMemoryBackend, GuestMemoryMmap, GuestMemoryRegion, GuestRegionMmap,
    MemoryRegionAddress,
};

use self::backing::PAGE;

pub mod backing;
mod collapse;
pub mod dirty;
pub mod holes;
pub mod reclaim;
pub mod sigbus;
pub mod slots;
pub mod uffd;
mod userfault;
mod written;

/// End of the memory below 4 GiB, and start of the hole.
pub const HOLE_START: u64 = 3 << 30;
/// End of the hole, and start of the remaining memory.
pub const HOLE_END: u64 = 4 << 30;
/// Addresses to which PCI registers may be mapped: from above the highest memory below 4 GiB to well below the I/O APIC.
pub const PCI_MMIO: Range<u64> = 0xc000_0000..0xe000_0000;
/// The address of the I/O APIC. A firmware maps registers up to it: see [`Memory::pci_window`].
pub const IO_APIC: u64 = 0xfec0_0000;
/// The region of a firmware, which vCPUs can only read.
pub const FIRMWARE: Range<u64> = HOLE_END - (4 << 20)..HOLE_END;
/// KVM's own pages on Intel hosts without unrestricted guests: one for an identity map, then three for a task-state segment.
pub const KVM_PAGES: Range<u64> = 0xfeff_c000..0xff00_0000;

/// Largest piece that is mapped, and registered with KVM, as one. The dirty log of a piece is read as a whole, also in
/// the blackout, and at this size its 512 KiB stay in a processor's second-level cache.
const PIECE_BYTES_MAX: u64 = 16 << 30;

/// Number of locks for allocating huge pages. The streams of a migration work on neighbouring huge pages, far fewer than
/// these, so they share no lock.
const ALLOCATION_LOCKS: usize = 1024;

/// The guest's memory for `vm-memory`.
pub type Mapped = GuestMemoryMmap<AtomicBitmap>;

/// The guest's memory.
#[derive(Debug)]
pub struct Memory {
    mapped: Mapped,
    /// The mapped pieces.
    pieces: Layout,
    /// The guest's regions, which may consist of several pieces.
    layout: Layout,
    bytes: u64,
    huge_pages: bool,
    /// Held while a huge page is allocated, chosen by its number: two streams would each clear one, and one would be thrown away.
    allocating: Vec<Mutex<()>>,
    /// Whether an access to a hole waits for its page.
    catches_missing: AtomicBool,
    /// Whether discarding pages is blocked; read-locked while pages are discarded.
    discard_blocked: RwLock<bool>,
}

/// The regions of a guest with `bytes` of memory.
pub fn layout(bytes: u64) -> Layout {
    let mut regions = vec![Region {
        gpa: 0,
        len: bytes.min(HOLE_START),
    }];
    if bytes > HOLE_START {
        regions.push(Region {
            gpa: HOLE_END,
            len: bytes - HOLE_START,
        });
    }
    regions
}

/// The regions of a guest with `bytes` of memory and a firmware.
pub fn layout_with_firmware(bytes: u64) -> Layout {
    let (mut regions, gpa) = (layout(bytes), FIRMWARE.start);
    let len = FIRMWARE.end - gpa;
    regions.insert(1, Region { gpa, len });
    regions
}

/// The size of all regions, bytes.
pub fn total_bytes(regions: &Layout) -> u64 {
    regions.iter().map(|region| region.len).sum()
}

/// Splits regions so that no piece is larger than `most`.
fn split_regions(regions: &Layout, most: u64) -> Layout {
    let pieces = |region: &Region| {
        let Region { gpa, len } = *region;
        (0..len)
            .step_by(usize::try_from(most).unwrap_or(usize::MAX))
            .map(move |from| Region {
                gpa: gpa + from,
                len: most.min(len - from),
            })
    };
    regions.iter().flat_map(pieces).collect()
}

/// The ranges of pages `first .. first + count`: (piece, offset in it, length), bytes.
fn ranges(pieces: &Layout, first: u64, count: u64) -> Result<Vec<(usize, u64, u64)>, ApiError> {
    let total = total_bytes(pieces);
    let end = first
        .checked_add(count)
        .and_then(|end| end.checked_mul(PAGE))
        .filter(|&end| end <= total);
    let Some(end) = end else {
        let message = format!(
            "pages {first}..+{count} lie outside the guest's {} pages",
            total / PAGE
        );
        return Err(ApiError::new(Code::BadFrame, message));
    };
    let (mut start, mut base, mut found) = (first * PAGE, 0, Vec::with_capacity(1));
    for (index, region) in pieces.iter().enumerate() {
        let stop = end.min(base + region.len);
        if start < stop {
            found.push((index, start - base, stop - start));
            start = stop;
        }
        base += region.len;
    }
    Ok(found)
}

fn memory_error(what: &str, error: impl std::fmt::Display) -> ApiError {
    ApiError::new(Code::VmmStartFailed, format!("guest memory: {what}: {error}"))
}

/// The error of a failed write to the file. Out of memory is a problem of the host.
fn write_error(error: &io::Error, at: u64) -> ApiError {
    match error.raw_os_error().map(Errno::from_raw) {
        Some(Errno::ENOSPC | Errno::ENOMEM) => ApiError::new(
            Code::MemoryExhausted,
            format!(
                "guest memory: the host has no memory left for address {at:#x} ({error}): free some, or \
                 move the VM to another host"
            ),
        ),
        _ => memory_error("write", error),
    }
}

/// Checks that a file passed as guest memory is readable, writable and of exactly the right size: an access beyond
/// its end would kill this process.
fn check_adopted(file: &File, bytes: u64) -> Result<(), ApiError> {
    let refused =
        |what: String| ApiError::new(Code::BadState, format!("the memory that was handed over {what}"));
    let metadata = file
        .metadata()
        .map_err(|error| refused(format!("cannot be inspected: {error}")))?;
    if !metadata.is_file() || metadata.len() != bytes {
        return Err(refused(format!(
            "is {} of {} bytes, expected a file of {bytes} bytes",
            if metadata.is_file() {
                "a file"
            } else {
                "a special file"
            },
            metadata.len()
        )));
    }
    let flags =
        fcntl(file, FcntlArg::F_GETFL).map_err(|error| refused(format!("has unreadable flags: {error}")))?;
    let mode = OFlag::from_bits_truncate(flags) & OFlag::O_ACCMODE;
    if mode != OFlag::O_RDWR {
        return Err(refused("was not opened for reading and writing".to_owned()));
    }
    Ok(())
}

impl Memory {
    /// Maps `bytes` of zeroes, a multiple of 1 MiB; `huge_pages`: with huge pages, if the host allows it.
    pub fn new(bytes: u64, huge_pages: bool) -> Result<Self, ApiError> {
        assert!(
            bytes > 0 && bytes.is_multiple_of(1 << 20),
            "guest memory is whole MiB"
        );
        let file = backing::create(bytes, huge_pages)?;
        Self::map_file(&file, layout(bytes), huge_pages)
    }

    /// Maps another VMM's memory read-only: until [`Memory::open`] nothing in this process, nor KVM on its
    /// behalf, can write to it.
    pub fn adopt(file: &File, layout: Layout, huge_pages: bool) -> Result<Self, ApiError> {
        check_adopted(file, total_bytes(&layout))?;
        let memory = Self::map_file(file, layout, huge_pages)?;
        memory.protect(ProtFlags::PROT_READ)?;
        Ok(memory)
    }

    /// Makes adopted memory writable.
    pub fn open(&self) -> Result<(), ApiError> {
        self.protect(ProtFlags::PROT_READ | ProtFlags::PROT_WRITE)
    }

    #[allow(unsafe_code, reason = "the protection of a mapping is changed by its address")]
    fn protect(&self, to: ProtFlags) -> Result<(), ApiError> {
        for region in self.mapped.iter() {
            let len = usize::try_from(region.len()).map_err(|error| memory_error("size", error))?;
            let start =
                NonNull::new(region.as_ptr().cast()).ok_or_else(|| memory_error("protect", "no mapping"))?;
            // SAFETY: the range is exactly one live mapping of this VM, without any Rust reference to it: guest
            // memory is accessed through raw pointers, volatile, or by the kernel, which returns an error if access
            // is denied.
            unsafe { mprotect(start, len, to) }.map_err(|error| memory_error("protect", error))?;
        }
        Ok(())
    }

    /// The file of the guest's memory, for another VMM to adopt.
    pub fn file(&self) -> &File {
        self.region(0)
            .file_offset()
            .expect("every region is a piece of the file")
            .file()
    }

    /// Maps `file`, which has the size of `layout`.
    pub fn map_file(file: &File, layout: Layout, huge_pages: bool) -> Result<Self, ApiError> {
        let bytes = total_bytes(&layout);
        let pieces = split_regions(&layout, PIECE_BYTES_MAX);
        let mut regions = Vec::with_capacity(pieces.len());
        let mut offset = 0;
        for region in &pieces {
            let len = usize::try_from(region.len).map_err(|error| memory_error("size", error))?;
            let file = file
                .try_clone()
                .map_err(|error| memory_error("duplicate", error))?;
            let mapping = MmapRegionBuilder::new_with_bitmap(len, written::new_bitmap(len))
                .with_file_offset(FileOffset::new(file, offset))
                .with_mmap_prot(libc::PROT_READ | libc::PROT_WRITE)
                .with_mmap_flags(libc::MAP_NORESERVE | libc::MAP_SHARED)
                .build()
                .map_err(|error| memory_error("map", error))?;
            let placed = GuestRegionMmap::new(mapping, GuestAddress(region.gpa));
            regions.push(placed.ok_or_else(|| memory_error("map", "a region ends beyond the last address"))?);
            offset += region.len;
        }
        let mapped = Mapped::from_regions(regions).map_err(|error| memory_error("map", error))?;
        if huge_pages {
            mapped.iter().for_each(|region| backing::advise(region, true));
        }
        Ok(Self {
            mapped,
            pieces,
            layout,
            bytes,
            huge_pages,
            allocating: (0..ALLOCATION_LOCKS).map(|_| Mutex::default()).collect(),
            catches_missing: AtomicBool::new(false),
            discard_blocked: RwLock::new(false),
        })
    }

    /// The memory for reads and writes by guest address.
    pub fn mapped(&self) -> &Mapped {
        &self.mapped
    }

    /// The guest's regions, lowest first.
    pub fn layout(&self) -> &Layout {
        &self.layout
    }

    /// The mapped pieces, lowest first: the regions, split if they are large.
    pub fn pieces(&self) -> &Layout {
        &self.pieces
    }

    fn ranges(&self, first: u64, count: u64) -> Result<Vec<(usize, u64, u64)>, ApiError> {
        ranges(&self.pieces, first, count)
    }

    /// Whether it has the region of a firmware.
    pub fn has_firmware(&self) -> bool {
        self.layout.iter().any(|region| region.gpa == FIRMWARE.start)
    }

    /// The addresses to which the guest may map the registers of devices. Firmware chooses them by the size of the memory.
    pub fn pci_window(&self) -> Range<u64> {
        const LOWEST: u64 = 2 << 30;
        match (self.has_firmware(), self.layout[0].len <= LOWEST) {
            (false, _) => PCI_MMIO,
            (true, true) => LOWEST..IO_APIC,
            (true, false) => HOLE_START..IO_APIC,
        }
    }

    /// All regions, bytes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Number of pages.
    pub fn pages(&self) -> u64 {
        self.bytes / PAGE
    }

    /// The mapped pieces, in the order of [`Self::pieces`].
    pub fn regions(&self) -> impl Iterator<Item = &GuestRegionMmap<AtomicBitmap>> {
        self.mapped.iter()
    }

    fn region(&self, index: usize) -> &GuestRegionMmap<AtomicBitmap> {
        self.mapped.iter().nth(index).expect("every piece is mapped")
    }

    /// Reads whole pages from `first` on.
    pub fn read_pages(&self, first: u64, out: &mut [u8]) -> Result<(), ApiError> {
        let mut rest = out;
        for (index, offset, len) in self.ranges(first, page_count(rest.len())?)? {
            let (now, later) =
                rest.split_at_mut(usize::try_from(len).expect("a piece of a slice fits usize"));
            self.region(index)
                .read_slice(now, MemoryRegionAddress(offset))
                .map_err(|error| memory_error("read", error))?;
            rest = later;
        }
        Ok(())
    }

    /// The memory of the pages from `first` on, at most `count`, up to the end of their piece. The guest may write to it at
    /// any time: it is only for copying or encrypting, and for tests whose result a later write may outdate.
    #[allow(unsafe_code, reason = "TLS encrypts from a slice")]
    pub fn borrow_pages(&self, first: u64, count: u64) -> Result<&[u8], ApiError> {
        let Some(&(index, offset, len)) = self.ranges(first, count)?.first() else {
            return Ok(&[]);
        };
        let len = usize::try_from(len).expect("a mapped range fits usize");
        let part = self.region(index).get_slice(MemoryRegionAddress(offset), len);
        let part = part.map_err(|error| memory_error("read", error))?;
        // SAFETY: the range is mapped for as long as `self` lives, and any bytes are valid. vCPUs and devices change it
        // meanwhile, which a shared slice does not promise. No length or index is derived from the content, so a torn read
        // only gives a torn page, and the dirty log has that page sent again.
        Ok(unsafe { std::slice::from_raw_parts(part.ptr_guard().as_ptr(), part.len()) })
    }

    /// As [`Self::read_pages`], through the file: a hole reads as zero and stays one.
    pub fn read_file(&self, first: u64, out: &mut [u8]) -> Result<(), ApiError> {
        self.ranges(first, page_count(out.len())?)?;
        // The file has the pages in the order of their numbers.
        self.file()
            .read_exact_at(out, first * PAGE)
            .map_err(|error| memory_error("read", error))
    }

    /// As [`Self::read_pages`], for pages that this VMM received: one that it did not write is zero, and is not
    /// accessed, which would allocate memory for it, or kill this process if there is none.
    pub fn read_received(&self, first: u64, out: &mut [u8]) -> Result<(), ApiError> {
        let count = page_count(out.len())?;
        for (page, content) in (first..first + count).zip(out.chunks_exact_mut(PAGE_SIZE)) {
            let (index, offset, _) = self.ranges(page, 1)?[0];
            if written_run(self.region(index), offset, offset + PAGE).written {
                self.read_pages(page, content)?;
            } else {
                content.fill(0);
            }
        }
        Ok(())
    }

    /// Writes whole pages from `first` on. If the host has no memory left, that is an error, while a fault would kill the
    /// process. So a page that the VMM never wrote is allocated first, or written through the file.
    ///
    /// The file is the faster way for small pages, which the kernel then need not clear. Huge pages are allocated through the
    /// mapping: a write to the file ignores the mapping's advice, and holds a lock that all streams share.
    pub fn write_pages(&self, first: u64, data: &[u8]) -> Result<(), ApiError> {
        let mut rest = data;
        for (index, offset, len) in self.ranges(first, page_count(rest.len())?)? {
            let (region, mut at, end) = (self.region(index), offset, offset + len);
            while at < end {
                let run = written_run(region, at, end);
                let (now, later) =
                    rest.split_at(usize::try_from(run.len).expect("a piece of a slice fits usize"));
                if run.written || self.allocate_huge(region, at, now.len()) {
                    region
                        .write_slice(now, MemoryRegionAddress(at))
                        .map_err(|error| memory_error("write", error))?;
                } else {
                    fill(region, at, now).map_err(|error| write_error(&error, at))?;
                }
                (at, rest) = (at + run.len, later);
            }
        }
        Ok(())
    }

    /// Maps a range that was never written, if huge pages are wanted; returns whether the range is mapped. The file does not
    /// tell whether the kernel follows the advice, so this is also done on hosts that give only small pages.
    fn allocate_huge(&self, region: &GuestRegionMmap<AtomicBitmap>, offset: u64, len: usize) -> bool {
        // While missing pages are caught, mapping a hole would wait for its page.
        let is_possible = self.huge_pages && !self.catches_missing.load(Ordering::SeqCst);
        let lock = &self.allocating[(offset / backing::HUGE_PAGE) as usize % self.allocating.len()];
        let _held = lock.lock().unwrap_or_else(PoisonError::into_inner);
        is_possible && backing::populate(region, offset, len).is_ok()
    }

    /// Lets `fill` write whole pages from `first` on in place, in ascending parts. Only for a guest that has not run here yet.
    /// Returns `false` without calling it if some of the pages have to go through [`Self::write_pages`].
    #[allow(unsafe_code, reason = "a socket and TLS read into a slice")]
    pub fn fill_received(&self, first: u64, count: u64, fill: &mut dyn FnMut(&mut [u8])) -> bool {
        let Ok(ranges) = self.ranges(first, count) else {
            return false;
        };
        let mut parts = Vec::with_capacity(ranges.len());
        for (index, offset, len) in ranges {
            let (region, bytes) = (
                self.region(index),
                usize::try_from(len).expect("a mapped range fits usize"),
            );
            let run = written_run(region, offset, offset + len);
            let is_mapped = (run.written && run.len == len) || self.allocate_huge(region, offset, bytes);
            match region.get_slice(MemoryRegionAddress(offset), bytes) {
                Ok(part) if is_mapped => parts.push(part),
                _ => return false,
            }
        }
        for part in parts {
            part.bitmap().mark_dirty(0, part.len());
            // SAFETY: the range is mapped and allocated for as long as `self` lives. No vCPU and no device runs yet, and the
            // streams write different pages. A source that sends a page on two streams at once garbles bytes that this
            // process only copies, hashes, or reads with bounds checks.
            fill(unsafe { std::slice::from_raw_parts_mut(part.ptr_guard_mut().as_ptr(), part.len()) });
        }
        true
    }

    /// Number of pages from `first` on, at most `count`, that were never written: a hole in the file. Reading them
    /// through the mapping would fill it with zeroes.
    pub fn hole_length(&self, first: u64, count: u64) -> u64 {
        // The file has the pages in the order of their numbers.
        holes::length_at(self.file(), first, count)
    }

    /// Whether the kernel confirms that none of these pages is a hole. Never before Linux 6.5.
    pub fn is_allocated(&self, first: u64, count: u64) -> bool {
        holes::is_known_allocated(self.file(), first, count)
    }

    /// Makes pages read as zero and frees their memory. Pages that the VMM never wrote are skipped, so this is meant
    /// for a guest that has not run here yet.
    pub fn zero_pages(&self, first: u64, count: u64) -> Result<(), ApiError> {
        // Asking the kernel once is faster than looking at the marks of a large guest's empty memory.
        if count >= backing::HUGE_PAGE / PAGE && holes::is_known_hole(self.file(), first, count) {
            return self.ranges(first, count).map(drop);
        }
        for (index, offset, len) in self.ranges(first, count)? {
            let region = self.region(index);
            let mut at = offset;
            while at < offset + len {
                let run = written_run(region, at, offset + len);
                if run.written {
                    self.punch(region, at, run.len)?;
                }
                at += run.len;
            }
        }
        Ok(())
    }

    fn punch(&self, region: &GuestRegionMmap<AtomicBitmap>, offset: u64, len: u64) -> Result<(), ApiError> {
        punch_hole(region, offset, len).map_err(|error| memory_error("punch", error))?;
        // They are holes now: later writes go through the file again.
        let (offset, len) = (usize::try_from(offset), usize::try_from(len));
        if let (Ok(offset), Ok(len)) = (offset, len) {
            (**region).bitmap().reset_addr_range(offset, len);
        }
        Ok(())
    }

    /// Blocks discarding pages, or allows it again: for a snapshot that has pages protected, or copies them, since
    /// making a hole causes no write fault. When it is allowed again, call [`crate::vm::Vm::wake_devices`].
    pub fn block_discard(&self, blocked: bool) {
        *self
            .discard_blocked
            .write()
            .unwrap_or_else(PoisonError::into_inner) = blocked;
    }

    /// Allows to discard pages while the result is held. None: not possible now, because either missing pages are
    /// caught, so that an access to the new hole would wait for ever, or a snapshot needs all pages.
    pub fn begin_discard(&self) -> Option<RwLockReadGuard<'_, bool>> {
        let discard_blocked = self.discard_blocked.try_read().ok()?;
        (!*discard_blocked && !self.catches_missing.load(Ordering::SeqCst)).then_some(discard_blocked)
    }

    /// Makes read(2) write the first 8 bytes of a page.
    #[cfg(test)]
    pub fn fill_through_the_kernel(&self, page: u64, from: &mut File) -> Result<(), ApiError> {
        let at = GuestAddress(page * PAGE);
        self.mapped
            .read_exact_volatile_from(at, from, 8)
            .map_err(|error| memory_error("read", error))
    }
}

/// Makes whole pages of `region`, `len` bytes from `offset` on, a hole of its file. All holes must be made here: see
/// [`written`].
pub(crate) fn punch_hole(region: &GuestRegionMmap<AtomicBitmap>, offset: u64, len: u64) -> io::Result<()> {
    let file = region.file_offset().expect("every region is a piece of the file");
    let signed = |value: u64| i64::try_from(value).map_err(io::Error::other);
    let mode = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
    let punched = fallocate(file.file(), mode, signed(file.start() + offset)?, signed(len)?);
    written::set_touched(region);
    punched.map_err(io::Error::from)
}

fn page_count(bytes: usize) -> Result<u64, ApiError> {
    if !bytes.is_multiple_of(PAGE_SIZE) {
        return Err(ApiError::new(
            Code::BadFrame,
            format!("{bytes} bytes are not whole pages of {PAGE_SIZE} bytes"),
        ));
    }
    Ok((bytes / PAGE_SIZE) as u64)
}

struct Run {
    written: bool,
    len: u64,
}

/// The range of pages from `at` on, before `end`, that the VMM either wrote completely or not at all; at least one
/// page.
fn written_run(region: &GuestRegionMmap<AtomicBitmap>, at: u64, end: u64) -> Run {
    let bitmap = (**region).bitmap();
    let is_written = |at: u64| usize::try_from(at).is_ok_and(|offset| bitmap.dirty_at(offset));
    let (written, mut stop) = (is_written(at), at + PAGE);
    while stop < end && is_written(stop) == written {
        stop += PAGE;
    }
    Run {
        written,
        len: stop - at,
    }
}

/// Writes to the file behind `region`.
fn fill(region: &GuestRegionMmap<AtomicBitmap>, at: u64, data: &[u8]) -> io::Result<()> {
    let behind = region.file_offset().expect("every region is a piece of the file");
    let offset = usize::try_from(at).map_err(io::Error::other)?;
    behind.file().write_all_at(data, behind.start() + at)?;
    (**region).bitmap().mark_dirty(offset, data.len());
    Ok(())
}

#[cfg(test)]
mod tests;
