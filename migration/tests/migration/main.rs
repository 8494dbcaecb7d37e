//! Tests of the migration engine, one file per subject. They are one program, so that shared code is compiled once.
//!
//! `../footprint.rs` is a separate program because it measures the memory of its whole process.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]

#[path = "../common/mod.rs"]
mod common;
#[path = "../../fuzz/exercise.rs"]
mod exercise;

mod corpus;
mod cpu_description;
mod faults;
mod forecast;
mod handover;
mod joined;
mod large_guests;
mod lies;
mod post_copy;
mod post_copy_requests;
mod post_copy_target;
mod reconnect;
mod sockets;
mod stop_rule;
mod streams;
