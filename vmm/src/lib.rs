//! One virtual machine: KVM, vCPUs, memory, devices, and the permission to run them.
//!
//! ```text
//!   agent ── Unix socket ──► control ──► machine ──► run_permission   may the vCPUs execute?  (pure)
//!                                          │
//!                            outgoing ─────┼───────► vm        the parts below, which can be paused,
//!                            incoming ─────┘          │        saved and restored together
//!                                                     ├── boot (kernel images, firmware)
//!                                                     ├── cpu (threads, profile, state, clock)
//!                                                     ├── devices (serial console, power ports, PCI with virtio, chipset)
//!                                                     ├── block (disks on files and NBD, CD images)
//!                                                     └── memory (file, dirty log, userfaultfd)
//! ```
//!
//! [`save`] is the saved state of a VM; [`snapshot`] stores it with memory and disks, and `backup` sends the disks of one
//! instant to a worker. [`run`] and [`sys`] are what all parts build on.
//!
//! All of it runs in a [`sandbox`]: what it needs is opened before ([`machine::opened`]), or passed by the agent.
//!
//! Threads, not async: one a vCPU, one that watches the lease, one for a migration; only the control socket is served
//! by a small async runtime on its own thread. Everything a guest does is untrusted input: it leads to a state with a
//! reason, never to the end of the process.

mod backup;
pub mod block;
pub mod boot;
pub mod config;
pub mod control;
pub mod cpu;
pub mod devices;
pub mod machine;
pub mod memory;
pub mod run;
pub mod sandbox;
pub mod save;
pub mod snapshot;
pub mod sys;
pub mod vm;

pub use drover_migration::run_permission;
pub use drover_vmm_config::DEVICE_MODEL;
