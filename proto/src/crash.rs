//! Panics and hangs of guests, as VMMs, agents and controllers report them.

use crate::Code;
use crate::v1::Reason;

/// Maximum console output kept for a crash, in bytes.
pub const CONSOLE_BYTES_MAX: usize = 4 << 10;

/// Replaces the codes of panics and hangs, which controllers below feature level 3 do not know.
pub fn use_older_code(reason: &mut Reason) {
    if matches!(
        Code::parse(&reason.code),
        Some(Code::GuestPanicked | Code::GuestHung)
    ) {
        Code::GuestTripleFault.as_str().clone_into(&mut reason.code);
    }
}
