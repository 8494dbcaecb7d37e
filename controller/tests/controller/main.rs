//! Integration tests of controllers: consensus, APIs and lifecycle. They share one test binary, because each separate
//! binary would link the whole controller again.
#![allow(clippy::unwrap_used, reason = "in a test, unwrap is the check")]

mod access;
mod agreement;
mod api;
mod backups;
mod bmc;
mod ceph;
mod ceph_notifications;
mod certificates;
mod clock;
mod cluster;
mod copies;
mod exchange;
mod formations;
mod freezes;
mod heartbeats;
mod images;
mod jobs;
mod joining;
mod leaders;
mod maintenance;
mod mass_loss;
mod observe;
mod operations;
mod problems;
mod process;
mod recording;
mod rest;
mod restores;
mod revocations;
mod side_effects;
mod slow_callers;
mod slow_disks;
mod support;
mod teams;
mod too_old;
mod two_links;
mod vms;
mod watches;
mod witness_process;
mod witnesses;
