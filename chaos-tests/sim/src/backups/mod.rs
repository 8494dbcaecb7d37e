//! Models of backup stores and of the program `drover-backup`, for the leader and for the jobs of hosts.

pub mod jobs;
pub mod leader;
pub mod store;
