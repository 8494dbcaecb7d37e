//! Tests of certificates and TLS, one file per subject. They are one program, so that they are linked once.

#![allow(clippy::unwrap_used, reason = "a test's helpers fail as the test does")]

mod handshakes;
mod renewal;
mod two_links;
