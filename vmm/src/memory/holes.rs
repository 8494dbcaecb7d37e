//! Finds the holes of a guest's memory file: pages that were never written, or were discarded.
//!
//! `SEEK_DATA` (lseek(2)) finds them quickly, but for shared memory it skips pages that the kernel is just moving, or
//! collapsing into a huge one, as if they did not exist; before Linux 6.4 for as long as khugepaged needs for 2 MiB.
//! A migration or snapshot without those pages would lose data. So its result is confirmed: by cachestat(2), which
//! counts all pages (Linux 6.5), otherwise by reading, which waits for them.

use std::fs::File;
use std::os::unix::fs::FileExt;

use drover_migration::zero::is_zero;
use nix::errno::Errno;
use nix::unistd::{Whence, lseek};

use super::backing::PAGE;

/// Bytes read at a time: they fit into a processor's first-level cache.
const READ_BYTES: usize = 32 << 10;

/// Number of pages from page `first` of `file` on, at most `count`, that are a hole.
pub fn length_at(file: &File, first: u64, count: u64) -> u64 {
    confirmed_length(file, first, count, |said| zero_ahead(file, first, said))
}

/// Whether pages that were just punched are all a hole. They read as zero even if the kernel kept them, so they are not
/// read: that would confirm nothing, and take seconds for a large range.
pub(crate) fn is_hole_after_punch(file: &File, first: u64, count: u64) -> bool {
    confirmed_length(file, first, count, |said| said) >= count
}

/// The length of the hole that `SEEK_DATA` finds. `without_cachestat` gets that length, and confirms a part of it.
fn confirmed_length(file: &File, first: u64, count: u64, without_cachestat: impl FnOnce(u64) -> u64) -> u64 {
    let Some(at) = first.checked_mul(PAGE).and_then(|at| i64::try_from(at).ok()) else {
        return 0;
    };
    let said = match lseek(file, at, Whence::SeekData) {
        Ok(data) => u64::try_from(data - at).map_or(0, |hole| (hole / PAGE).min(count)),
        Err(Errno::ENXIO) => count,
        Err(_) => 0,
    };
    if said == 0 {
        return 0;
    }
    match cached::pages(file, first * PAGE, said.saturating_mul(PAGE)) {
        Some(0) => said,
        // Some pages exist. They count as data for now, and the caller reads them.
        Some(_) => 0,
        None => said.min(without_cachestat(said)),
    }
}

/// Whether the kernel confirms without reading them that all these pages are a hole. Never before Linux 6.5.
pub fn is_known_hole(file: &File, first: u64, count: u64) -> bool {
    count > 0 && cached::pages(file, first.saturating_mul(PAGE), count.saturating_mul(PAGE)) == Some(0)
}

/// As [`is_known_hole`], for a large range. If it has content, the kernel stops at the first page instead of counting all.
pub(super) fn is_large_known_hole(file: &File, first: u64, count: u64) -> bool {
    confirmed_length(file, first, count, |_| 0) >= count
}

/// Whether the kernel confirms that none of these pages is a hole. Unlike `SEEK_HOLE`, this takes no lock of the file and
/// looks at no other pages. Never before Linux 6.5: mincore(2) reports every page as present to a process that may not open
/// the file for writing, such as a sandboxed VMM.
pub(super) fn is_known_allocated(file: &File, first: u64, count: u64) -> bool {
    cached::pages(file, first.saturating_mul(PAGE), count.saturating_mul(PAGE)) == Some(count)
}

/// Number of these pages that take memory. Before Linux 6.5 those that contain only zeroes are not counted.
pub(crate) fn allocated_pages(file: &File, first: u64, count: u64) -> u64 {
    cached::pages(file, first * PAGE, count * PAGE).unwrap_or_else(|| pages_with_content(file, first, count))
}

fn pages_with_content(file: &File, first: u64, count: u64) -> u64 {
    if confirmed_length(file, first, count, |said| said) >= count {
        return 0;
    }
    let mut content = [0; drover_migration::vm::PAGE_SIZE];
    let has_content =
        |page: &u64| file.read_exact_at(&mut content, page * PAGE).is_ok() && !is_zero(&content);
    (first..first + count).filter(has_content).count() as u64
}

/// Number of pages that read as zeroes. Reading a hole does not fill it.
fn zero_ahead(file: &File, first: u64, count: u64) -> u64 {
    let (mut buffer, mut pages) = ([0; READ_BYTES], 0);
    while pages < count {
        let most = ((count - pages) * PAGE).min(READ_BYTES as u64);
        let piece = &mut buffer[..usize::try_from(most).expect("within the buffer")];
        match file.read_at(piece, (first + pages) * PAGE) {
            // Pages beyond the end do not exist.
            Ok(0) => return count,
            Ok(read) if is_zero(&piece[..read]) => pages += (read as u64).div_ceil(PAGE),
            _ => break,
        }
    }
    pages
}

/// The system call's number on x86-64.
pub const CACHESTAT: libc::c_long = 451;

#[allow(unsafe_code, reason = "a system call that no crate wraps")]
mod cached {
    use std::fs::File;
    use std::os::fd::AsRawFd;

    use super::CACHESTAT;

    /// linux/mman.h: `struct cachestat_range` and `struct cachestat`.
    #[repr(C)]
    struct Range {
        offset: u64,
        bytes: u64,
    }

    #[repr(C)]
    #[derive(Default)]
    struct Stat {
        cached: u64,
        dirty: u64,
        writeback: u64,
        evicted: u64,
        recently_evicted: u64,
    }

    /// Number of the file's pages that are in memory or swapped out. `None`: the kernel does not support the call.
    pub fn pages(file: &File, offset: u64, bytes: u64) -> Option<u64> {
        let (range, mut stat) = (Range { offset, bytes }, Stat::default());
        // SAFETY: the kernel reads one structure and writes the other, both as it declares them.
        let outcome = unsafe {
            libc::syscall(
                CACHESTAT,
                file.as_raw_fd(),
                &raw const range,
                &raw mut stat,
                0_u32,
            )
        };
        (outcome == 0).then(|| stat.cached + stat.evicted)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use drover_migration::vm::{PAGE_SIZE, PageSet};
    use seccompiler::{BpfProgram, SeccompAction, SeccompFilter, TargetArch, apply_filter};

    use super::*;
    use crate::memory::backing::HUGE_PAGE;
    use crate::memory::{Memory, punch_hole};

    #[test]
    fn pages_being_collapsed_into_a_huge_page_are_not_a_hole() {
        let memory = Memory::new(2 * HUGE_PAGE, true).unwrap();
        let all = vec![7; usize::try_from(memory.bytes()).unwrap()];
        memory.write_pages(0, &all).unwrap();
        let region = memory.regions().next().unwrap();
        let done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let collapsed = scope.spawn(|| {
                let mut collapsed = 0;
                for _ in 0..200 {
                    for at in [0, HUGE_PAGE] {
                        // Without its first page it is no longer a huge page.
                        punch_hole(region, at, PAGE).unwrap();
                        collapsed += u32::from(crate::memory::backing::collapse(region));
                    }
                }
                done.store(true, Ordering::SeqCst);
                collapsed
            });
            let mut looks = 0;
            while !done.load(Ordering::SeqCst) {
                for first in [0, HUGE_PAGE / PAGE] {
                    assert_eq!(memory.hole_length(first + 1, 511), 0, "look {looks}");
                    looks += 1;
                }
            }
            println!("{looks} looks, {} collapses", collapsed.join().unwrap());
        });
    }

    #[test]
    fn pages_with_content_are_counted_with_and_without_cachestat() {
        let memory = Memory::new(2 * HUGE_PAGE, false).unwrap();
        for page in [3, 4, 500] {
            memory.write_pages(page, &[7; 4096]).unwrap();
        }
        assert_eq!(super::pages_with_content(memory.file(), 0, 512), 3);
        assert!(super::allocated_pages(memory.file(), 0, 512) >= 3);
        assert_eq!(super::pages_with_content(memory.file(), 512, 512), 0);
        assert_eq!(super::allocated_pages(memory.file(), 512, 512), 0);
    }

    /// A filter that makes `calls` fail with `ENOSYS`.
    fn refusing(calls: &[libc::c_long]) -> BpfProgram {
        let refused = calls.iter().map(|&call| (call, Vec::new())).collect();
        let errno = SeccompAction::Errno(libc::ENOSYS.unsigned_abs());
        let filter = SeccompFilter::new(refused, SeccompAction::Allow, errno, TargetArch::x86_64);
        BpfProgram::try_from(filter.unwrap()).unwrap()
    }

    #[test]
    fn memory_counts_as_touched_if_a_query_fails() {
        for call in [CACHESTAT, libc::SYS_lseek] {
            let memory = Memory::new(1 << 20, false).unwrap();
            let query = move || {
                apply_filter(&refusing(&[call])).unwrap();
                memory.touched_pieces().count()
            };
            assert_eq!(std::thread::spawn(query).join().unwrap(), 1, "call {call}");
        }
    }

    #[test]
    fn without_cachestat_discarded_pages_are_not_read() {
        let memory = Memory::new(1 << 20, false).unwrap();
        memory.write_pages(40, &[7; PAGE_SIZE]).unwrap();
        let program = refusing(&[CACHESTAT, libc::SYS_pread64]);
        // The filter ends with its thread.
        let discard = move || {
            apply_filter(&program).unwrap();
            assert!(!is_hole_after_punch(memory.file(), 0, memory.pages()));
            memory.discard(&PageSet::full(memory.pages()))
        };
        std::thread::spawn(discard).join().unwrap().unwrap();
    }

    #[test]
    fn without_cachestat_the_content_decides() {
        let memory = Memory::new(1 << 20, false).unwrap();
        memory.write_pages(40, &vec![7; 2 * PAGE as usize]).unwrap();
        let file = memory.file();
        assert_eq!(zero_ahead(file, 0, 30), 30);
        // Only whole chunks count as zero.
        assert_eq!(zero_ahead(file, 0, 256), 40);
        assert_eq!(zero_ahead(file, 40, 5), 0);
        assert_eq!(zero_ahead(file, 250, 20), 20, "beyond its end");
    }

    #[test]
    fn a_range_with_a_hole_is_not_allocated() {
        for huge_pages in [false, true] {
            let memory = Memory::new(2 * HUGE_PAGE, huge_pages).unwrap();
            memory.write_pages(0, &vec![7; 512 * PAGE_SIZE]).unwrap();
            let has_cachestat = is_known_hole(memory.file(), 512, 512);
            assert_eq!(memory.is_allocated(64, 448), has_cachestat);
            assert!(!memory.is_allocated(64, 449));
        }
    }
}
