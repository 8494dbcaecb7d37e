//! The dirty pages: KVM's dirty log, together with the VMM's own writes.
//!
//! Behind a trait, so that KVM's dirty ring can be added beside the bitmap. With manual protection a round takes two
//! steps, reading the log and protecting exactly those pages again, and the second does not block the guest for long
//! (Linux, Documentation/virt/kvm/api.rst, 4.117 KVM_CLEAR_DIRTY_LOG and 7.18). Without it the first step does both.
//!
//! A page is protected again *before* it is read for sending, so a write during the read is found in the next round.
//!
//! KVM's dirty rings are not used: on hosts with kvm_pvm (Linux 6.18) a ring overflows, and pages are missing. Whoever adds them must also repeat
//! `KVM_RESET_DIRTY_RINGS` until all entries are reset, since a signal can end it early.

use drover_migration::vm::{PageSet, Region};
use drover_proto::{ApiError, Code};
use kvm_ioctls::VmFd;

use crate::backing::PAGE;
use crate::caps::Caps;
use crate::memory::Memory;
use crate::memory::slots::set_slots;

pub(crate) mod shared_tracker;

/// Tracks the pages that were written.
pub trait DirtyTracker: Send {
    /// The name shown in receipts.
    fn name(&self) -> &'static str;
    /// Whether tracking is on.
    fn is_on(&self) -> bool;
    /// Starts tracking: from the return on every write is found.
    fn start(&mut self, vm: &VmFd, memory: &Memory) -> Result<(), ApiError>;
    /// Ends tracking, if it was on.
    fn stop(&mut self, vm: &VmFd, memory: &Memory) -> Result<(), ApiError>;
    /// Adds to `into` the pages written since the last call, and protects them again.
    fn fetch(&mut self, vm: &VmFd, memory: &Memory, into: &mut PageSet) -> Result<(), ApiError>;
    /// The last fetch, for a VM whose vCPUs are paused for a hand-over: no page has to be protected again.
    fn fetch_final(&mut self, vm: &VmFd, memory: &Memory, into: &mut PageSet) -> Result<(), ApiError> {
        self.fetch(vm, memory, into)
    }
    /// Adds to `into` pages written since the last `fetch`. A tracker may also remove them from the log, as the
    /// default does: the caller remembers them.
    fn peek(&mut self, vm: &VmFd, memory: &Memory, into: &mut PageSet) -> Result<(), ApiError> {
        self.fetch(vm, memory, into)
    }
}

/// Pages that are protected again in one call, a multiple of 64: 256 MiB.
const STEP_PAGES: usize = 1 << 16;

/// The dirty bitmap of every memory slot.
#[derive(Debug)]
pub struct Bitmap {
    manual_protect: bool,
    on: bool,
}

impl Bitmap {
    /// A tracker that uses what `caps` offers; manual protection must have been enabled on the VM.
    pub fn new(caps: &Caps) -> Self {
        Self {
            manual_protect: caps.manual_dirty_protect,
            on: false,
        }
    }
}

fn log_fault(what: &str, error: impl std::fmt::Display) -> ApiError {
    ApiError::new(Code::GuestKvmFailure, format!("dirty log: {what}: {error}"))
}

fn log_of(vm: &VmFd, slot: u32, region: &Region) -> Result<Vec<u64>, ApiError> {
    let len = usize::try_from(region.len).expect("a mapped region fits the address space");
    vm.get_dirty_log(slot, len)
        .map_err(|error| log_fault("read", error))
}

/// Protects the pages set in `words` again, in steps of [`STEP_PAGES`] and only where there are any: KVM holds its
/// lock on the guest's page tables for the duration of one call, and a vCPU that takes a fault in the meantime waits
/// for it.
fn protect(vm: &VmFd, slot: u32, pages: u64, words: &[u64]) -> Result<(), ApiError> {
    let steps = (0..pages).step_by(STEP_PAGES).zip(words.chunks(STEP_PAGES / 64));
    steps
        .filter(|(_, words)| words.iter().any(|&word| word != 0))
        .try_for_each(|(first, words)| {
            let pages = (pages - first).min(STEP_PAGES as u64);
            clear::clear_dirty_log(vm, slot, first, pages, words)
        })
        .map_err(|error| log_fault("protect", error))
}

impl DirtyTracker for Bitmap {
    fn name(&self) -> &'static str {
        "bitmap"
    }

    fn is_on(&self) -> bool {
        self.on
    }

    fn start(&mut self, vm: &VmFd, memory: &Memory) -> Result<(), ApiError> {
        memory.forget_written();
        set_slots(vm, memory, true)?;
        self.on = true;
        Ok(())
    }

    fn stop(&mut self, vm: &VmFd, memory: &Memory) -> Result<(), ApiError> {
        if self.on {
            set_slots(vm, memory, false)?;
            self.on = false;
        }
        Ok(())
    }

    fn fetch(&mut self, vm: &VmFd, memory: &Memory, into: &mut PageSet) -> Result<(), ApiError> {
        let mut first = 0;
        for (slot, region) in (0u32..).zip(memory.pieces()) {
            let pages = region.len / PAGE;
            let words = log_of(vm, slot, region)?;
            if self.manual_protect {
                protect(vm, slot, pages, &words)?;
            }
            into.merge_at(first, &words, pages);
            first += pages;
        }
        memory.fetch_written(into);
        Ok(())
    }

    /// With manual protection the second step is omitted.
    fn fetch_final(&mut self, vm: &VmFd, memory: &Memory, into: &mut PageSet) -> Result<(), ApiError> {
        self.peek(vm, memory, into)?;
        memory.fetch_written(into);
        Ok(())
    }

    /// With manual protection the log is only read: the pages stay in it, and the guest can write to them without a
    /// fault.
    fn peek(&mut self, vm: &VmFd, memory: &Memory, into: &mut PageSet) -> Result<(), ApiError> {
        let mut first = 0;
        for (slot, region) in (0u32..).zip(memory.pieces()) {
            let pages = region.len / PAGE;
            into.merge_at(first, &log_of(vm, slot, region)?, pages);
            first += pages;
        }
        Ok(())
    }
}

/// The one ioctl that `kvm-ioctls` does not wrap.
#[allow(unsafe_code, reason = "an ioctl that no crate wraps")]
mod clear {
    use std::io;

    use kvm_bindings::{KVMIO, kvm_clear_dirty_log, kvm_clear_dirty_log__bindgen_ty_1};
    use kvm_ioctls::VmFd;
    use vmm_sys_util::ioctl::ioctl_with_ref;
    use vmm_sys_util::ioctl_iowr_nr;

    ioctl_iowr_nr!(KVM_CLEAR_DIRTY_LOG, KVMIO, 0xc0, kvm_clear_dirty_log);

    /// Write-protects the pages set in `words` again, a bitmap of the slot's `pages` pages from `first` on, a
    /// multiple of 64.
    pub fn clear_dirty_log(vm: &VmFd, slot: u32, first: u64, pages: u64, words: &[u64]) -> io::Result<()> {
        assert!(
            words.len() as u64 >= pages.div_ceil(64),
            "the bitmap covers the pages"
        );
        let num_pages = u32::try_from(pages).map_err(io::Error::other)?;
        let log = kvm_clear_dirty_log {
            slot,
            num_pages,
            first_page: first,
            __bindgen_anon_1: kvm_clear_dirty_log__bindgen_ty_1 {
                dirty_bitmap: words.as_ptr().cast_mut().cast(),
            },
        };
        // SAFETY: the descriptor is a VM's; the kernel reads `num_pages` bits of the bitmap, which the assertion shows to be
        // there, and writes nothing.
        match unsafe { ioctl_with_ref(vm, KVM_CLEAR_DIRTY_LOG(), &log) } {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        }
    }
}
