//! Panics and hangs of guests, as VMMs, agents and controllers report them.

/// Maximum console output kept for a crash, in bytes.
pub const CONSOLE_BYTES_MAX: usize = 4 << 10;
