//! Disks on Ceph RBD, through the distribution's librbd, which is loaded at run time.
//!
//! | module | what |
//! | --- | --- |
//! | `library` | the C functions |
//! | `client` | monitors, pools, objects, images and snapshots, as safe types |
//! | `fencing` | who may write to an image |
//! | `fencing_check` | tests that with a temporary image |
//! | `disk` | an image as the disk of one VMM |
//! | `flattening` | separates that disk from a long chain of ancestors |
//! | `server` | serves that disk by NBD, in a process of its own |
//!
//! All public calls block.

mod client;
mod disk;
mod fencing;
mod fencing_check;
mod flattening;
mod library;
mod server;

pub use client::{Holes, Image, Key, Layout, Monitors, Pool, Reader, Reply, Settings};
pub use fencing::{
    Holder, free_lock, is_incomplete_copy, last_token, last_writer_generation, mark_copy, remaining_owner,
    remove_token,
};
pub use fencing_check::check_fencing;
pub use flattening::PIN;
pub use server::serve;
