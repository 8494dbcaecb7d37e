//! Maintenance runs: the cluster drains one host after another, has it updated, and proves it healthy.
//!
//! ```text
//!   QUEUED ──> DOWNLOADING ──> READY ──> DRAINING ──> UPDATING ──> REBOOTING ──> VERIFYING ──> REFILLING ──> DONE
//!                   └──> UP_TO_DATE                       └─ no reboot is needed ──┘
//! ```
//!
//! All hosts download before the first one is drained. In a run with a client's command, hosts begin as READY, the client does the
//! step UPDATING, and REBOOTING ends without a reboot once the host has stayed up for long enough.
//!
//! A failure pauses the run. A paused run begins nothing that takes a host out or disturbs it, but it still brings hosts back.
//!
//! | file | what |
//! | --- | --- |
//! | `selection` | a new run's options and hosts |
//! | `safety` | whether a host may be drained, updated or rebooted. The planner asks, and `apply` asks again |
//! | `health` | whether a host is proved healthy |
//! | `reboots` | whether a host may still reboot, and so must get no VMs |
//! | `rotation` | the VMs that a host gets with `rotate` |
//! | `planner` | the leader's next command |
//! | `vmm_upgrades` | the last part of a run |
//!
//! `apply::maintenance` carries the commands out.

pub(crate) mod health;
mod planner;
pub(crate) mod reboots;
pub(crate) mod rotation;
pub(crate) mod safety;
pub(crate) mod selection;
mod vmm_upgrades;

pub use planner::{Facts, plan};
