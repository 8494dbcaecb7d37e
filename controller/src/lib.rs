//! The controller of a Drover cluster. See ARCHITECTURE.md.

pub mod api;
mod backup_schedule;
pub mod backup_workers;
pub mod bmc;
mod ceph;
mod certificate;
pub mod config;
mod connection_limits;
pub mod consensus;
pub mod data_folder;
mod host_facts;
pub mod leader;
mod machine_ip;
mod metrics;
pub mod notify;
mod pieces;
pub mod problems;
pub mod reconcile;
mod releases;
mod request_id;
mod request_limits;
mod rest;
pub mod server;
pub mod services;
pub mod threads;
mod trusted_proxies;
pub mod witness_process;
