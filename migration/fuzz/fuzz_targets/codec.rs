//! Fuzz target: feeds arbitrary bytes from a peer to the codec and both state machines.
#![no_main]

#[path = "../exercise.rs"]
mod exercise;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    exercise::exercise(bytes);
});
