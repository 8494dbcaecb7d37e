//! `ctl` as its users meet it: a process, its output and its exit code.

// Clippy's exception for tests covers test functions, not what they share.
#![allow(clippy::unwrap_used)]

mod access;
mod alert;
mod aliases;
mod availability;
mod backup;
mod boot;
mod ceph;
mod ceph_maintenance;
mod cluster;
mod connect;
mod console;
mod controller;
mod dev;
mod dev_failures;
mod dev_linux;
mod dev_pools;
mod download;
mod dry_run;
mod fake;
mod firewall;
mod follow;
mod host;
mod image;
mod io_limits;
mod keep_running;
mod key_exports;
mod local;
mod maintenance;
mod maintenance_progress;
mod manual;
mod migration_policy;
mod network;
mod notify;
mod operation;
mod protection;
mod publication;
mod quota;
mod screen;
mod side_effects;
mod snapshot;
mod support;
mod terminal;
mod top;
mod trash;
mod unreachable;
mod unused_data;
mod vm;
mod vm_import;
mod vm_move;
mod volume;
mod volume_export;
mod wait;
mod witnesses;
