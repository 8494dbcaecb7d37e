//! Thin layers over the host: KVM's capabilities and structures, clocks, descriptors, and the allocator.

pub mod abi;
pub mod caps;
pub(crate) mod fd;
pub mod time;
pub mod wiping;
