//! Tests the RFB server through its interfaces to viewers and VMMs.

// Clippy's exception for tests covers test functions, not their helpers.
#![allow(clippy::unwrap_used)]

#[path = "../../fuzz/exercise.rs"]
mod exercise;
mod input;
mod picture;
mod protocol;
mod updates;
mod viewer;

use proptest::test_runner::{Config, RngSeed};

fn seeded(cases: u32) -> Config {
    Config {
        cases,
        rng_seed: RngSeed::Fixed(1),
        failure_persistence: None,
        ..Config::default()
    }
}
