//! The witness process, `drover-controller --witness ORDER`. It outlives its controller, so that keepers can extend leases
//! while the controllers are stopped, upgraded or without their disks.
//!
//! ```text
//!   controller (supervision) ── Unix socket (control) ──► drover-witness (program) ◄── TCP ── keepers, controllers
//! ```
//!
//! The TCP port is the process's lock. There is no fallback port, because the hosts' terms name the address.

mod control;
mod order;
mod program;
mod supervision;
mod survival;

pub use self::program::{FLAG, run};
pub use self::supervision::WitnessProcess;
