//! Three packaged machines of a [lab](crate::lab) with Ceph on their own disks, for tests and the failover benchmark. It needs no KVM.
//!
//! ```text
//!   Writer (a thread here) ──► the agent's socket ──► disk process ──► monitors and BlueStore OSDs on all three machines
//! ```
//!
//! The cluster does not know the writers, so the site moves them: when a host is drained, or has been declared down.
//! A power cut keeps the page cache, so it cannot show whether Ceph syncs its disks.

mod capture;
mod power;
mod release;
mod shell;
mod site;
mod writer;

pub use power::{Failover, OWN_CONTEXT};
pub use release::Release;
pub use shell::{Running, Shell, await_state, items, log};
pub use site::{NODES, Site, address, next};
pub use writer::{Progress, Writer};
