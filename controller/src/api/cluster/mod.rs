//! Handlers for the cluster and its hosts.
//!
//! | file | what |
//! | --- | --- |
//! | `controllers` | changes of the membership |
//! | `backup` | backup and restore |
//! | `authority` | issues certificates |
//! | `events` | events |
//! | `admission` | checks requests against the cluster's policy |
//! | `hosts` | hosts, and plans to drain and balance them |
//! | `host_checks` | checks a host |
//! | `bmc` | sets BMCs |

pub(super) mod admission;
pub(super) mod authority;
pub(super) mod backup;
pub(super) mod bmc;
pub(super) mod controllers;
pub(super) mod events;
pub(super) mod host_checks;
pub(super) mod hosts;
