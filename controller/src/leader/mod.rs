//! What the leader knows besides the replicated state. It is only in memory, and shared by handlers, reconcilers and metrics.
//!
//! | file | what |
//! | --- | --- |
//! | `memory` | all parts together |
//! | `leases` | hosts' leases |
//! | `witnesses` | keepers' reports, and probes of witnesses |
//! | `availability` | warnings about failover, derived from these and the state |
//! | `lost_leases` | leases of lost controllers |
//! | `reported_folders` | volumes' folders during a recovery |
//! | `freezes` | frozen guests |
//! | `host_links` | hosts' reports about their links |
//! | `host_problems` | problems of hosts' data folders |
//! | `progress` | progress of migrations |
//! | `snapshot_progress` | progress of snapshots and imports |
//! | `renewals` | last renewal time of each operation |
//! | `firewall_reports` | hosts' reports about the firewall of each run |
//! | `forecasts` | recent forecasts |
//! | `loads`, `load_series` | measured load of VMs and hosts |
//! | `finished_migrations` | counters and histograms of the migrations that ended under this leader |
//! | `log_in_attempts` | limits guesses of passwords |

pub(crate) mod availability;
pub(crate) mod finished_migrations;
pub(crate) mod firewall_reports;
pub mod forecasts;
pub mod freezes;
pub mod host_links;
pub mod host_problems;
pub mod leases;
pub(crate) mod load_series;
pub mod loads;
pub mod log_in_attempts;
pub mod lost_leases;
pub mod memory;
pub mod progress;
pub mod renewals;
pub mod reported_folders;
pub mod snapshot_progress;
pub mod witnesses;
