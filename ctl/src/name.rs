//! Names as people type them.

/// The name of a cluster, machine, pool or network: a DNS label.
pub fn parse_name(text: &str) -> Result<String, String> {
    const BYTES_MAX: usize = 63;
    let is_allowed = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-');
    if (1..=BYTES_MAX).contains(&text.len()) && text.bytes().all(is_allowed) {
        return Ok(text.to_owned());
    }
    Err(format!(
        "invalid name {text:?}, expected 1 to {BYTES_MAX} characters of a-z, 0-9 and -"
    ))
}
