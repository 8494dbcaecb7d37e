//! A model of one Ceph on the hosts. Its daemons follow their machines, not the agents, and have a network of their own.
//!
//! Data has three copies on different hosts, and needs two. Any two OSDs of different hosts share some data. The volumes
//! themselves are in a folder ([`crate::storage`]), which never stalls.

mod calls;
mod daemon;
mod model;

pub use self::calls::{FSID, MAINTENANCE_KEY, call};
pub use self::daemon::{Daemon, Flag};
pub use self::model::{Trouble, WrongClock, ceph, run};
