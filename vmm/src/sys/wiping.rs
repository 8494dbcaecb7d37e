//! An allocator that overwrites freed memory: during a migration the process holds its host's private key, and may
//! run a guest afterwards.
//!
//! The libraries that handle the key do not wipe all copies of it, so this is done below them. Guest memory is
//! mapped, and not affected.
#![allow(unsafe_code)]

use std::alloc::{GlobalAlloc, Layout, System};

/// The system's allocator, which returns only zeroed memory.
#[derive(Debug)]
pub struct Wiping;

// SAFETY: every call is passed to `System` with its arguments; `realloc` is the trait's default, which allocates a
// new block and frees the old one with `dealloc`.
unsafe impl GlobalAlloc for Wiping {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller's promise.
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller's promise.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the caller owns the block until it is freed, and its layout is correct. The barrier keeps the
        // compiler from removing writes that nobody reads.
        unsafe {
            block.write_bytes(0, layout.size());
            zeroize::optimization_barrier(&*block);
            System.dealloc(block, layout);
        }
    }
}
