//! Bytes of a guest, as the driver of its tablet and its queue.
#![no_main]

#[path = "../exercise_virtio.rs"]
mod exercise;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| exercise::tablet(bytes));
