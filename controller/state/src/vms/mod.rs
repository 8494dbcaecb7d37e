//! Rules for a single VM: boot options, guest-visible hardware, and status checks.

pub(crate) mod boot;
pub(crate) mod checks;
pub(crate) mod cloud;
pub mod cloud_input;
pub(crate) mod copies;
pub(crate) mod copy_notes;
pub(crate) mod cpu;
pub(crate) mod device_model;
pub(crate) mod disk_order;
mod host_only_flags;
pub(crate) mod io_limits;
pub(crate) mod left_behind;
pub(crate) mod lost_runs;
pub(crate) mod note;
pub(crate) mod own_host;
pub(crate) mod power;
pub(crate) mod purpose;
pub(crate) mod restore_waits;
pub(crate) mod run_cpu;
pub(crate) mod serials;
pub(crate) mod slots;
pub(crate) mod uuid;
pub(crate) mod vcpus;
