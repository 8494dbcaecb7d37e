//! The installed VMM program and its processes.

pub(crate) mod linux;
