//! The ioctls of KVM's dirty bitmap. `kvm-ioctls` does not wrap the one, and allocates a new bitmap for the other.
#![allow(unsafe_code, reason = "ioctls that take a pointer to a bitmap")]

use std::io;

use kvm_bindings::{
    KVMIO, kvm_clear_dirty_log, kvm_clear_dirty_log__bindgen_ty_1, kvm_dirty_log, kvm_dirty_log__bindgen_ty_1,
};
use kvm_ioctls::VmFd;
use vmm_sys_util::ioctl::ioctl_with_ref;
use vmm_sys_util::{ioctl_iow_nr, ioctl_iowr_nr};

ioctl_iow_nr!(KVM_GET_DIRTY_LOG, KVMIO, 0x42, kvm_dirty_log);
ioctl_iowr_nr!(KVM_CLEAR_DIRTY_LOG, KVMIO, 0xc0, kvm_clear_dirty_log);

/// Reads the log of a slot to the front of `words`, which grows if it is too short. `pages`: the size with which the slot
/// was registered.
pub(super) fn read(vm: &VmFd, slot: u32, pages: u64, words: &mut Vec<u64>) -> io::Result<()> {
    let length = usize::try_from(pages.div_ceil(64)).map_err(io::Error::other)?;
    words.resize(length.max(words.len()), 0);
    let log = kvm_dirty_log {
        slot,
        padding1: 0,
        __bindgen_anon_1: kvm_dirty_log__bindgen_ty_1 {
            dirty_bitmap: words.as_mut_ptr().cast(),
        },
    };
    // SAFETY: the descriptor is a VM's; the kernel writes one bit for each page of the slot, in whole words, and `words`
    // has space for them.
    match unsafe { ioctl_with_ref(vm, KVM_GET_DIRTY_LOG(), &log) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Write-protects the pages set in `words`, a bitmap of the slot's `pages` pages from `first` on, a multiple of 64.
pub(super) fn clear(vm: &VmFd, slot: u32, first: u64, pages: u64, words: &[u64]) -> io::Result<()> {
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
