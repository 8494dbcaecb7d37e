//! The request id that a controller sends with its calls to other controllers and to agents, for their logs.

use tonic::codegen::http::HeaderMap;

/// Name of the metadata key and of the response header.
pub const HEADER: &str = "x-request-id";
/// Maximum length of an accepted id, in bytes.
const BYTES_MAX: usize = 128;

/// The id in these headers, if it is safe to log.
pub fn named(headers: &HeaderMap) -> Option<&str> {
    let id = headers.get(HEADER)?.to_str().ok()?;
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
    ((1..=BYTES_MAX).contains(&id.len()) && id.bytes().all(is_plain)).then_some(id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_id_cannot_inject_log_lines() {
        let headers = |id: &str| HeaderMap::from_iter([(HEADER.parse().unwrap(), id.parse().unwrap())]);
        assert_eq!(named(&headers("c1-7")), Some("c1-7"));
        assert_eq!(named(&headers("c1 ERROR")), None);
        assert_eq!(named(&headers("")), None);
        assert_eq!(named(&headers(&"x".repeat(129))), None);
    }
}
