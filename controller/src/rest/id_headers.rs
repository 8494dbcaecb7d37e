//! Parses the headers `Idempotency-Key` and `Drover-Operation`.

use axum::http::HeaderMap;
use drover_proto::{ApiError, Code};

/// The header with a client-chosen request id, which makes retries safe.
const IDEMPOTENCY_KEY: &str = "Idempotency-Key";
/// The header with the id of an operation that the client has begun.
pub(super) const OPERATION: &str = "Drover-Operation";
/// Maximum length of an id in bytes. Request ids may have 128 bytes, and multi-step changes append a suffix.
const ID_BYTES_MAX: usize = 120;

pub(super) fn idempotency_key(headers: &HeaderMap) -> Result<Option<String>, ApiError> {
    id_in(headers, IDEMPOTENCY_KEY)
}

/// The id of the operation that a request belongs to, from HTTP headers or gRPC metadata.
pub(super) fn operation_in(headers: &HeaderMap) -> Result<Option<String>, ApiError> {
    id_in(headers, OPERATION)
}

fn id_in(headers: &HeaderMap, name: &str) -> Result<Option<String>, ApiError> {
    let Some(id) = headers.get(name) else {
        return Ok(None);
    };
    match id.to_str().map(str::trim) {
        Ok(id) if (1..=ID_BYTES_MAX).contains(&id.len()) => Ok(Some(id.to_owned())),
        _ => {
            let message = format!("invalid {name}, expected 1 to {ID_BYTES_MAX} printable ASCII characters");
            Err(ApiError::new(Code::InvalidArgument, message).field(name))
        }
    }
}
