//! Tests that maintenance reports the true health of backups, and that its deletions fail safe.
#![allow(clippy::unwrap_used)]

mod deletions;
mod reports;
mod site;
