//! Keeps freed memory for the next allocation of its size: each gRPC call allocates and frees dozens of blocks.
//!
//! Libraries for this read the clock, depending on the heap that a run has inherited. That would change the run.

#![allow(unsafe_code, reason = "an allocator hands out raw pointers")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::ptr::{self, null_mut};

/// The smallest block, and the alignment of all, bytes.
const BLOCK_MIN: usize = 16;
/// Blocks have this many sizes, each twice the one before.
const CLASSES: usize = 13;

thread_local! {
    /// The first free block of each size. A free block begins with the address of the next.
    static FREE: [Cell<*mut u8>; CLASSES] = const { [const { Cell::new(null_mut()) }; CLASSES] };
}

#[global_allocator]
static ALLOCATOR: Recycling = Recycling;

struct Recycling;

/// The class of `layout`, and the layout of its blocks. `None`: the system serves it.
fn class_of(layout: Layout) -> Option<(usize, Layout)> {
    let size = layout.size().max(BLOCK_MIN).checked_next_power_of_two()?;
    let class = (size / BLOCK_MIN).ilog2() as usize;
    let block = Layout::from_size_align(size, BLOCK_MIN).ok()?;
    (class < CLASSES && layout.align() <= BLOCK_MIN).then_some((class, block))
}

// SAFETY: a block is as large and as aligned as each layout of its class, and is in a list only while it is free.
unsafe impl GlobalAlloc for Recycling {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let class = class_of(layout);
        let recycled = class.map_or(null_mut(), |(class, _)| {
            FREE.with(|free| {
                let first = free[class].get();
                if !first.is_null() {
                    // SAFETY: `dealloc` has written the address.
                    free[class].set(unsafe { first.cast::<*mut u8>().read_unaligned() });
                }
                first
            })
        });
        if recycled.is_null() {
            // SAFETY: neither layout has the size 0.
            return unsafe { System.alloc(class.map_or(layout, |(_, block)| block)) };
        }
        recycled
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        let Some((class, _)) = class_of(layout) else {
            // SAFETY: the system has allocated it with this layout.
            return unsafe { System.dealloc(block, layout) };
        };
        let next = FREE.with(|free| free[class].replace(block));
        // SAFETY: the block is free, and has room for an address.
        unsafe { block.cast::<*mut u8>().write_unaligned(next) };
    }

    unsafe fn realloc(&self, old: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        let Ok(grown) = Layout::from_size_align(size, layout.align()) else {
            return null_mut();
        };
        if class_of(layout).is_some_and(|class| Some(class) == class_of(grown)) {
            return old;
        }
        // SAFETY: the caller promises that `old` has `layout` and that `size` is not 0. Both blocks hold what is copied.
        unsafe {
            let new = self.alloc(grown);
            if !new.is_null() {
                ptr::copy_nonoverlapping(old, new, layout.size().min(size));
                self.dealloc(old, layout);
            }
            new
        }
    }
}
