//! Tests of the Raft log's stores, one file per subject. They are one program, so that they are linked once.

#![allow(clippy::unwrap_used, reason = "in a test, unwrap is the check")]

mod compatibility;
mod durability;
mod full_disk;
mod model;
