//! Tests pools on Ceph, and Ceph on the hosts.

mod gate;
mod join;
pub mod pools;
mod properties;
mod removal;
pub mod support;
