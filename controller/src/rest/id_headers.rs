//! The headers in which a client names its change, and the operation that the change belongs to.

use axum::http::HeaderMap;
use drover_proto::{ApiError, Code};

/// The header with a client's own id of a change.
const IDEMPOTENCY_KEY: &str = "Idempotency-Key";
/// The header with the id of an operation that the client has begun.
pub(super) const OPERATION: &str = "Drover-Operation";
/// Longest id in a header. The API takes 128 bytes for that of a change, and some changes have several steps.
const ID_BYTES_MAX: usize = 120;

pub(super) fn idempotency_key(headers: &HeaderMap) -> Result<Option<String>, ApiError> {
    id_in(headers, IDEMPOTENCY_KEY)
}

/// The ID of the operation that a request is a step of. The metadata of a gRPC call is a header too.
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
