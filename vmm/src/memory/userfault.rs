//! Guest memory with a userfaultfd: missing pages for a post-copy, and write protection for a snapshot.

use std::sync::atomic::Ordering;
use std::time::Duration;

use drover_migration::codec;
use drover_migration::vm::PageSet;
use drover_proto::{ApiError, Code};
use vm_memory::bitmap::AtomicBitmap;
use vm_memory::{GuestMemoryBackend, GuestMemoryRegion, GuestRegionMmap};

use super::Memory;
use super::backing::{self, PAGE};
use super::holes;
use super::uffd::Uffd;

/// Number of attempts to discard pages, and the interval between them: a huge page cannot be split while the kernel
/// holds a reference to it, as for one that was just written.
const DISCARD_TRIES: u32 = 20;
const DISCARD_PAUSE: Duration = Duration::from_millis(1);

impl Memory {
    /// Frees the memory of pages, including those written by the guest: each is a hole afterwards.
    ///
    /// # Errors
    /// `postcopy_unavailable`: a page still exists, in a huge page that the kernel cannot split.
    pub fn discard(&self, pages: &PageSet) -> Result<(), ApiError> {
        self.discard_runs(&pages.runs())
    }

    fn discard_runs(&self, runs: &[codec::Run]) -> Result<(), ApiError> {
        for &run in runs {
            let mut tries = 0;
            while !self.discard_run(run)? {
                tries += 1;
                if tries == DISCARD_TRIES {
                    let message = format!("cannot discard some of the pages {}..{}", run.first, run.end());
                    return Err(ApiError::new(Code::PostCopyUnavailable, message));
                }
                std::thread::sleep(DISCARD_PAUSE);
            }
        }
        Ok(())
    }

    /// Discards the pages of `run`. Returns whether all of them are holes now.
    fn discard_run(&self, run: codec::Run) -> Result<bool, ApiError> {
        for (index, offset, len) in self.ranges(run.first, run.count)? {
            self.punch(self.region(index), offset, len)?;
        }
        Ok(holes::is_hole_after_punch(self.file(), run.first, run.count))
    }

    /// Makes these pages missing: each is a hole afterwards, at which an access waits until [`Self::place`] fills it.
    /// A further call adds its pages.
    ///
    /// khugepaged may combine existing pages and holes into a huge page, with zeroes for the holes: an access would not
    /// wait, and find zeroes instead of the guest's data. So it is stopped first, and the holes are made and checked
    /// last: since Linux 6.4 it never fills one that is seen after the registration. Older kernels do not look for
    /// userfaultfds; there, at most the one huge page that khugepaged is just combining could be filled later.
    ///
    /// # Errors
    /// As for [`Self::discard`]. Then no access waits.
    pub fn make_runs_missing(&self, uffd: &Uffd, runs: &[codec::Run]) -> Result<(), ApiError> {
        let caught = if self.catches_missing() {
            Ok(())
        } else {
            self.catch_missing(uffd)
        };
        let made = caught.and_then(|()| self.discard_runs(runs));
        if made.is_err() {
            // The first error says more.
            let _ = self.stop_catching_missing(uffd);
        }
        made
    }

    /// Whether an access to a hole waits for its page.
    pub(crate) fn catches_missing(&self) -> bool {
        self.catches_missing.load(Ordering::SeqCst)
    }

    /// From now on an access to a hole waits for its page, and khugepaged fills none.
    pub fn catch_missing(&self, uffd: &Uffd) -> Result<(), ApiError> {
        self.mapped
            .iter()
            .for_each(|region| backing::advise(region, false));
        self.catches_missing.store(true, Ordering::SeqCst);
        self.mapped
            .iter()
            .try_for_each(|region| uffd.register(region.as_ptr() as u64, region.len()))
    }

    /// Holes read as zero again, and the kernel may combine pages to huge ones as before.
    pub fn stop_catching_missing(&self, uffd: &Uffd) -> Result<(), ApiError> {
        self.mapped
            .iter()
            .try_for_each(|region| uffd.unregister(region.as_ptr() as u64, region.len()))?;
        self.catches_missing.store(false, Ordering::SeqCst);
        if self.huge_pages {
            self.mapped
                .iter()
                .for_each(|region| backing::advise(region, true));
        }
        Ok(())
    }

    /// Fills holes among the pages `first .. first + count` with this content, or zeroes, and wakes the threads that
    /// wait for them.
    pub fn place(&self, uffd: &Uffd, first: u64, data: Option<&[u8]>, count: u64) -> Result<(), ApiError> {
        let mut rest = data;
        for (index, offset, len) in self.ranges(first, count)? {
            let at = self.region(index).as_ptr() as u64 + offset;
            match rest {
                None => uffd.zero(at, len)?,
                Some(data) => {
                    let len = usize::try_from(len).expect("a piece of a slice fits usize");
                    let (now, later) = data.split_at(len.min(data.len()));
                    uffd.copy(at, now)?;
                    rest = Some(later);
                }
            }
        }
        Ok(())
    }

    /// Makes every access to a hole among the pages fail, including those that wait already. False: the kernel does
    /// not support it.
    pub fn poison(&self, uffd: &Uffd, pages: &PageSet) -> Result<bool, ApiError> {
        for run in pages.runs() {
            for (index, offset, len) in self.ranges(run.first, run.count)? {
                if !uffd.poison(self.region(index).as_ptr() as u64 + offset, len)? {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// The number of the page at an address of this process, if it is one of the guest's.
    pub fn page_at(&self, address: u64) -> Option<u64> {
        let mut first = 0;
        for region in self.mapped.iter() {
            match address.checked_sub(region.as_ptr() as u64) {
                Some(offset) if offset < region.len() => return Some(first + offset / PAGE),
                _ => first += region.len() / PAGE,
            }
        }
        None
    }

    /// Prepares memory for write protection; no page is protected yet.
    pub fn prepare_write_protection(&self, uffd: &Uffd) -> Result<(), ApiError> {
        self.mapped
            .iter()
            .try_for_each(|region| uffd.register_for_writes(region.as_ptr() as u64, region.len()))
    }

    /// After the return, a write to these pages through the mapping waits: by vCPUs, by the kernel for them, and by
    /// this process's threads.
    pub fn protect_pages(&self, uffd: &Uffd, first: u64, count: u64) -> Result<(), ApiError> {
        self.protect_or_release(uffd, first, count, true)
    }

    /// Unprotects these pages, and wakes the threads that wait to write to them.
    pub fn release_pages(&self, uffd: &Uffd, first: u64, count: u64) -> Result<(), ApiError> {
        self.protect_or_release(uffd, first, count, false)
    }

    fn protect_or_release(
        &self,
        uffd: &Uffd,
        first: u64,
        count: u64,
        protected: bool,
    ) -> Result<(), ApiError> {
        for (index, offset, len) in self.ranges(first, count)? {
            uffd.protect(self.region(index).as_ptr() as u64 + offset, len, protected)?;
        }
        Ok(())
    }

    /// Removes the protection of all regions, even if one of them fails; returns the first error.
    pub fn release_writes(&self, uffd: &Uffd) -> Result<(), ApiError> {
        let release = |region: &GuestRegionMmap<AtomicBitmap>| {
            let (start, len) = (region.as_ptr() as u64, region.len());
            uffd.protect(start, len, false)?;
            uffd.unregister(start, len)?;
            // Threads that already wait are not woken by that.
            uffd.wake(start, len)
        };
        let released: Vec<_> = self.mapped.iter().map(release).collect();
        released.into_iter().collect()
    }
}
