//! The machine on which the agent runs: its [`hardware`] and [`firmware`], the data folder ([`store`], [`owner`]), and
//! processes ([`process`]) with their limits ([`cgroup`]). A [`machine`] bundles everything that a simulation replaces.

pub(crate) mod background;
pub mod capabilities;
pub mod cgroup;
pub mod copy;
pub(crate) mod file_watch;
pub mod firmware;
pub mod hardware;
pub mod machine;
pub mod meter;
pub(crate) mod numa;
pub mod owner;
pub(crate) mod priority;
pub mod process;
pub mod store;
pub mod systemd_watchdog;
