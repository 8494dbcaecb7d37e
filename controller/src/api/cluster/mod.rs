//! Handlers for the cluster and its hosts.
//!
//! | file | what |
//! | --- | --- |
//! | `controllers` | changes of the membership |
//! | `backup` | backup and restore |
//! | `authority` | issues certificates |
//! | `key_exports` | gives administrators the CA and the recovery keys |
//! | `revocations` | revokes certificates |
//! | `events` | events |
//! | `problems`, `problem_task` | the current problems; the task that renews their list |
//! | `firewall` | firewall policies |
//! | `admission` | checks requests against the cluster's policy |
//! | `hosts` | hosts, and plans to drain and balance them |
//! | `maintenance` | maintenance runs and their schedule |
//! | `host_checks` | checks a host |
//! | `tcp_measurement` | measures a TCP stream between two hosts |
//! | `load` | measured load of VMs and hosts |
//! | `bmc` | sets BMCs |
//! | `notify_targets`, `silences` | who gets notifications, and which problems are not sent |

pub(super) mod admission;
pub(super) mod authority;
pub(super) mod backup;
pub(super) mod bmc;
pub(super) mod controllers;
pub(super) mod events;
pub(super) mod firewall;
pub(super) mod host_checks;
pub(super) mod hosts;
pub(super) mod key_exports;
pub(super) mod load;
pub(super) mod maintenance;
pub(crate) mod networks;
pub(super) mod notify_targets;
pub(super) mod problem_task;
pub(super) mod problems;
pub(super) mod revocations;
pub(super) mod silences;
pub(super) mod tcp_measurement;
