//! Tests the folder, REST and S3 stores and their maintenance, with real servers on the loopback interface.
#![allow(clippy::unwrap_used)]

mod check;
mod common;
mod contract;
mod faults;
mod folder;
mod maintenance;
mod rest;
mod rgw;
mod s3;
mod servers;
