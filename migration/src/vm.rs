//! The engine's interface to the VM at the source and at the target. The VMM implements these two traits; the engine
//! knows nothing about KVM.
//!
//! The contract of [`SourceVm`]: the engine calls `pause` at most once per attempt, and never resumes the VM
//! afterwards. Only the outcome in the replicated log does that, and the VMM handles it.

use std::time::{Duration, Instant};

use drover_proto::{ApiError, Code};

use crate::convergence::Costs;
use crate::pages::Run;
pub use crate::pages::{HUGE_PAGE_PAGES, Layout, PAGE_SIZE, PageSet, Region};
use crate::post_copy::{self, PostCopyVm};

/// The VM as the source of a migration. `read_pages` and `known_zero_pages` are called from several threads at the
/// same time, also while the engine's own thread reads the dirty log.
pub trait SourceVm: Sync {
    /// The guest's memory.
    fn layout(&self) -> Layout;
    /// Starts the dirty log: from the return on, every write by the guest or the VMM is found by `fetch_dirty`. A VM may
    /// leave out writes to a page until `read_pages` or `known_zero_pages` is first asked about it.
    fn start_dirty_log(&self) -> Result<(), ApiError>;
    /// Stops dirty logging; called whenever the attempt ends before the pause. After a pause the VMM stops the log
    /// itself, once the VM runs again.
    fn stop_dirty_log(&self);
    /// Adds to `into` the pages written since the last call, by the guest's vCPUs and by the VMM itself, and re-arms
    /// tracking for them. Pages are re-armed *before* they are read by `read_pages`, so no write is missed.
    fn fetch_dirty(&self, into: &mut PageSet) -> Result<(), ApiError>;
    /// Adds to `into` the pages written since the last `fetch_dirty` that are cheap to find, to avoid sending them
    /// twice. The next `fetch_dirty` may or may not report them again. A VM without support adds no pages.
    fn peek_dirty(&self, into: &mut PageSet) -> Result<(), ApiError> {
        let _ = into;
        Ok(())
    }
    /// Ranges that contain all pages that the last `fetch_dirty` or `peek_dirty` added. The engine looks at no other part
    /// of that set, which shortens the blackout of a sparse guest. `None`: they may be anywhere.
    fn dirty_ranges(&self) -> Option<Vec<Run>> {
        None
    }
    /// Copies pages `first..` into `out` (whole pages, all of one region). The guest may be writing meanwhile: a torn page
    /// is dirty again.
    fn read_pages(&self, first: u64, out: &mut [u8]);
    /// Whether [`SourceVm::borrow_pages`] is supported. The result must never change.
    fn lends_pages(&self) -> bool {
        false
    }
    /// As `read_pages` without the copy: the memory itself of at least one and at most `count` pages from `first` on. The
    /// guest may be writing to it, so the engine only looks for zero pages, and passes it to a stream that reads it once
    /// and protects what it has read.
    fn borrow_pages(&self, first: u64, count: u64) -> &[u8] {
        let _ = (first, count);
        &[]
    }
    /// Number of pages from `first` on, at most `count`, that are known to be zero without reading them, because they
    /// were never written, or the guest has freed them. Called like `read_pages`, after the dirty log was fetched: a
    /// page written in the meantime is dirty again.
    fn known_zero_pages(&self, first: u64, count: u64) -> u64 {
        let _ = (first, count);
        0
    }
    /// Whether none of these pages, all of one region, is a hole. The engine then reads them without calling
    /// `known_zero_pages`. An outdated `true` loses no data; it only makes the engine read a hole.
    fn is_allocated(&self, first: u64, count: u64) -> bool {
        let _ = (first, count);
        false
    }
    /// Maximum number of page streams that the VM's process can open. Called once the control channel is connected.
    fn streams_max(&self) -> u32 {
        u32::MAX
    }
    /// The estimated parts of the blackout other than the last pages. The VM does not fill in `commit`.
    fn costs(&self) -> Costs {
        Costs::default()
    }
    /// The costs if [`SourceVm::describe_cpu`] is called; `None`: the VM does not support that.
    fn costs_with_described_cpu(&self) -> Option<Costs> {
        None
    }
    /// The part of the vCPUs' state that does not change while the guest runs, for [`TargetVm::prepare_cpu`]. After this
    /// call [`SourceVm::save`] may leave that part out. Called once, before the pause, and never if the target is too old.
    fn describe_cpu(&self) -> Result<Vec<u8>, ApiError> {
        Err(ApiError::new(Code::Internal, "this VM cannot describe its CPU"))
    }
    /// Keeps each vCPU out of the guest for `percent` of its time, 0 to 99, starting within milliseconds; 0 ends the
    /// throttle immediately. The engine sends 0 whenever pre-copy ends, including at the pause. A VM without support
    /// ignores it.
    fn throttle(&self, percent: u32) {
        let _ = percent;
    }
    /// Flushes the guest's disk writes while it runs, for at most a second, and keeps the amount of unflushed data
    /// low until the pause or the end of the engine. Returns the time that the flush at the pause will take; `None`:
    /// the flush did not complete. Called unless [`Costs::flush`] is
    /// [`Flush::Never`](crate::convergence::Flush::Never).
    fn flush_disks(&self) -> Option<Duration> {
        Some(Duration::ZERO)
    }
    /// Whether the copy of the VM's moving disks is stalled or still catches up. The switchover then waits for another
    /// [`SourceVm::flush_disks`], which may wait several seconds for the copy.
    fn disks_are_behind(&self) -> bool {
        false
    }
    /// Stops all vCPUs for the switchover. On return no vCPU executes, and the guest's disk writes are flushed.
    fn pause(&self) -> Result<(), ApiError>;
    /// How much of the pause was spent on the disks.
    fn flush_time(&self) -> Duration {
        Duration::ZERO
    }
    /// The encoded `VmSave` of the paused VM.
    fn save(&self) -> Result<Vec<u8>, ApiError>;
    /// Whether [`SourceVm::changed_blocks`] is supported. The result must never change.
    fn sends_changed_blocks(&self) -> bool {
        false
    }
    /// Updates for [`TargetVm::apply_changed_blocks`], at most 25 MiB each: all changed blocks if `is_first`, else the
    /// changes since the last call. The last call follows the pause. Never called if the target is too old.
    fn changed_blocks(&self, is_first: bool) -> Vec<Vec<u8>> {
        let _ = is_first;
        Vec::new()
    }
    /// Called when a post-copy begins. The target needs this VM's pages until the engine returns, even after the
    /// commit.
    fn post_copy_started(&self) {}
}

/// The VM as the target of a migration. Several threads write to memory at the same time, but never to the same page.
pub trait TargetVm: Sync {
    /// The guest's memory.
    fn layout(&self) -> Layout;
    /// Writes whole pages, starting at page number `first`. All pages must be in the same memory region.
    fn write_pages(&self, first: u64, data: &[u8]) -> Result<(), ApiError>;
    /// Lets `fill` write whole pages from `first` on, all of one region, in place: it is called with their memory, in one or several
    /// ascending parts. Returns `false` without calling it if that is not possible; the pages then go through `write_pages`. Only
    /// called before the VM is restored.
    fn fill_pages(&self, first: u64, count: u64, fill: &mut dyn FnMut(&mut [u8])) -> bool {
        let _ = (first, count, fill);
        false
    }
    /// Reads previously written pages, all in one region, into `out`, so that deltas can be applied.
    fn read_back(&self, first: u64, out: &mut [u8]) -> Result<(), ApiError>;
    /// Makes pages `first..first + count`, all of one region, read as zero, without populating memory that is a hole.
    fn zero_pages(&self, first: u64, count: u64) -> Result<(), ApiError>;
    /// Takes over the source's memory, which was passed to this process, and builds the VM on it. Nothing may write
    /// to it before the grant: if the hand-over is aborted, the source continues with the same memory.
    fn adopt_memory(&self) -> Result<(), ApiError> {
        Err(ApiError::new(
            Code::Internal,
            "this VM cannot adopt the memory of another VMM",
        ))
    }
    /// Applies an update from [`SourceVm::changed_blocks`]. All updates come in their order, before the VM is restored.
    fn apply_changed_blocks(&self, update: &[u8]) -> Result<(), ApiError> {
        let _ = update;
        Ok(())
    }
    /// Applies the result of [`SourceVm::describe_cpu`], or refuses that CPU. Called at most once, before the VM is
    /// restored. Must not write to memory.
    fn prepare_cpu(&self, description: &[u8]) -> Result<(), ApiError> {
        let _ = description;
        Err(ApiError::new(
            Code::Internal,
            "this VM cannot use a description of its CPU",
        ))
    }
    /// Decodes and restores an encoded `VmSave`; refuses unknown or unsupported state. The source saved the state
    /// between `after` and `before`.
    fn restore(&self, state: &[u8], after: Instant, before: Instant) -> Result<(), ApiError>;
    /// The VM's post-copy interface, or the reason why it is unavailable. The result must never change.
    fn post_copy(&self) -> Result<&dyn PostCopyVm, ApiError> {
        Err(post_copy::unavailable())
    }
}
