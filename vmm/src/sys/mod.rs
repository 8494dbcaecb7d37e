//! Thin layers over the host: KVM's capabilities and structures, clocks, descriptors, the blocks of files, and the allocator.

pub mod abi;
pub(crate) mod allocation;
pub mod caps;
pub(crate) mod fd;
pub(crate) mod poll;
pub mod time;
pub mod wiping;
