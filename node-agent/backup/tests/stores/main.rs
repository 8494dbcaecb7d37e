//! Tests the folder, REST and S3 stores and their maintenance, with real servers on the loopback interface.

mod common;
mod folder;
mod maintenance;
mod rest;
mod s3;
mod servers;
