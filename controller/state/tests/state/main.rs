//! Tests the effects and refusals of the state machine's commands, with one folder per subject.

#![allow(clippy::unwrap_used, reason = "a panic is the test's failure")]

mod access;
mod backups;
mod ceph;
mod cluster;
mod common;
mod documented_limits;
mod hosts;
mod indexes;
mod maintenance;
mod migrations;
mod networks;
mod notifications;
mod operations;
mod properties;
mod quotations;
mod recovery;
mod references;
mod scheduling;
mod side_effects;
mod storage;
mod vms;
mod work;
mod world;
