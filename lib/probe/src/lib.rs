//! What of the probe guest is not tied to a machine: its parameters, its pages, its paces and its console's lines.
//!
//! The guest itself (`main.rs`, built under the profile `guest`) and the programs that read its console share this library, so the line
//! that a test parses is the line that the guest formats. Nothing here allocates, does I/O or asks for an operating system. See
//! `docs/internals/probe.md` for the parameters and the lines.
#![no_std]

#[cfg(test)]
extern crate std;

pub mod calls;
pub mod clock;
pub mod echo;
pub mod frames;
pub mod journal;
pub mod layout;
pub mod load;
pub mod page;
pub mod page_tracker;
pub mod params;
pub mod pattern;
pub mod rate_limiter;
pub mod report;
pub mod scatter;
pub mod spare;
pub mod timed;

/// Bytes of a page.
pub const PAGE_SIZE: u64 = 4096;

/// The largest machine of which the guest can use all memory, in GiB.
pub const MEMORY_GIB_MAX: u64 = 64;

/// Processors that the guest can bring up.
pub const CPUS_MAX: u32 = 16;
