//! The capabilities of this process (capabilities(7)).

use std::io;

/// `CAP_NET_ADMIN`
pub const NET_ADMIN: u64 = 1 << 12;
/// `CAP_SYS_ADMIN`
pub const SYS_ADMIN: u64 = 1 << 21;

/// Whether the calling thread has the capability.
pub fn has(capability: u64) -> io::Result<bool> {
    let status = std::fs::read_to_string("/proc/thread-self/status")?;
    let effective = status
        .lines()
        .find_map(|line| u64::from_str_radix(line.strip_prefix("CapEff:")?.trim(), 16).ok());
    Ok(effective.is_some_and(|set| set & capability != 0))
}
