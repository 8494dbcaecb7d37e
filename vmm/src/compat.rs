//! Released paths of modules that have moved. They are for other crates; this one uses the new paths.
//!
//! A path below the crate's root can only be declared in its old parent. Those re-exports refer to this file;
//! `vmm/tests/devices/released_paths.rs` lists all of them.

pub use crate::control::connect;
pub use crate::cpu::{irqchip, throttle, vcpu};
pub use crate::machine::{forecast, opened, version};
pub use crate::memory::{backing, dirty, holes, reclaim, sigbus, uffd};
pub use crate::run::guest_end;
pub use crate::sys::{abi, caps, time, wiping};
