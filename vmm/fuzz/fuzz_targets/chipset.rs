//! Bytes of a guest, as its accesses to the chipset's ports and flash, and as its memory.
#![no_main]

#[path = "../exercise_chipset.rs"]
mod exercise;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| exercise::chipset(bytes));
