//! JSON error responses, with the HTTP status that matches each error code.

use std::borrow::Cow;

use axum::Json;
use axum::http::header::{RETRY_AFTER, WWW_AUTHENTICATE};
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use drover_proto::codes::{CODE_KEY, shown_field, shown_message};
use drover_proto::{ApiError, Code};
use serde::Serialize;
use tonic::{Code as Grpc, Status};
use utoipa::ToSchema;

use crate::request_id;

/// Prefixes of gRPC field paths that are stripped from errors, because REST bodies have these fields at the top level.
const MESSAGES: [&str; 12] = [
    "disk.",
    "forward.",
    "network.",
    "nic.",
    "options.",
    "policy.",
    "settings.",
    "spec.",
    "store.",
    "token.",
    "user.",
    "volume.",
];

/// The body of an error response.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct Refusal {
    /// Details of the error.
    error: RefusalReason,
}

/// The reason why a request was refused.
#[derive(Debug, Serialize, ToSchema)]
struct RefusalReason {
    /// Stable error code.
    #[schema(example = "invalid_argument")]
    code: Cow<'static, str>,
    /// Human-readable description of the problem and its remedy. Its wording may change.
    #[schema(example = "vcpus must be between 1 and 128, got 200")]
    message: String,
    /// Name of the field, parameter or header that caused the error; absent if there is none.
    #[serde(skip_serializing_if = "String::is_empty")]
    #[schema(required = false, example = "vcpus")]
    field: String,
    /// ID of the request in the logs of the controllers, as in the header `X-Request-Id`.
    #[schema(example = "c1-18c7a1f0e2b3d4f5-42-5f3c9a0b7d21e864")]
    request_id: String,
}

/// An error response of the REST API.
#[derive(Debug)]
pub(crate) struct RestError {
    status: StatusCode,
    code: &'static str,
    message: String,
    field: String,
    retry_after_s: u16,
}

impl RestError {
    /// Creates an HTTP-level error, with a code that the gRPC API does not have.
    pub(super) fn http(status: StatusCode, code: &'static str, message: impl Into<String>) -> Self {
        Self {
            status,
            code,
            message: message.into(),
            field: String::new(),
            retry_after_s: 0,
        }
    }

    /// Creates an `invalid_argument` error for a malformed body, query or path.
    pub(super) fn invalid(field: &str, message: impl Into<String>) -> Self {
        let code = Code::InvalidArgument;
        Self {
            field: field.to_owned(),
            ..Self::http(code.http(), code.as_str(), message)
        }
    }

    /// Reports the field `to` instead of `from`, for a value that requests can give in two fields.
    pub(super) fn rename_field(mut self, from: &str, to: &str) -> Self {
        if self.field == from {
            to.clone_into(&mut self.field);
            // A name of one word may also be an ordinary word of the message.
            if from.contains('_') {
                self.message = self.message.replace(from, to);
            }
        }
        self
    }

    /// Splits the error into HTTP status and message, for responses that are not JSON.
    pub(super) fn into_parts(self) -> (StatusCode, String) {
        (self.status, shown_message(&self.message))
    }
}

impl From<ApiError> for RestError {
    fn from(fault: ApiError) -> Self {
        let ApiError {
            code,
            mut message,
            mut field,
            retry_after_s,
            details: _,
        } = fault;
        if let Some(prefix) = MESSAGES.into_iter().find(|prefix| field.starts_with(*prefix)) {
            // The message may name further fields. Users' values are in quotes, so they do not begin a word.
            let words: Vec<&str> = message
                .split(' ')
                .map(|word| {
                    word.strip_prefix(prefix)
                        .filter(|name| !name.is_empty())
                        .unwrap_or(word)
                })
                .collect();
            message = words.join(" ");
            field = field.split_off(prefix.len());
        }
        Self {
            status: code.http(),
            code: code.as_str(),
            message,
            field,
            retry_after_s,
        }
    }
}

impl From<Status> for RestError {
    fn from(status: Status) -> Self {
        if status.metadata().contains_key(CODE_KEY) {
            return ApiError::from(&status).into();
        }
        // Errors from the request limits carry no API error code, so map their gRPC status.
        let (http, code) = match status.code() {
            Grpc::ResourceExhausted => (StatusCode::TOO_MANY_REQUESTS, "too_many_requests"),
            Grpc::OutOfRange => (StatusCode::PAYLOAD_TOO_LARGE, "body_too_large"),
            Grpc::DeadlineExceeded => (StatusCode::REQUEST_TIMEOUT, "request_timeout"),
            Grpc::Cancelled => (StatusCode::BAD_REQUEST, "body_incomplete"),
            _ => return ApiError::from(&status).into(),
        };
        Self::http(http, code, status.message())
    }
}

impl IntoResponse for RestError {
    fn into_response(self) -> Response {
        if self.status == StatusCode::INTERNAL_SERVER_ERROR {
            tracing::error!(code = self.code, "a request failed: {}", self.message);
        }
        let error = RefusalReason {
            code: self.code.into(),
            message: shown_message(&self.message),
            field: shown_field(&self.field),
            request_id: request_id::current().as_deref().unwrap_or_default().to_owned(),
        };
        let mut response = (self.status, Json(Refusal { error })).into_response();
        let headers = response.headers_mut();
        match self.status {
            StatusCode::UNAUTHORIZED => {
                headers.insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
            }
            StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS => {
                headers.insert(RETRY_AFTER, self.retry_after_s.max(1).into());
            }
            _ => {}
        }
        response
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_uses_the_field_name_of_the_rest_body() {
        let fault = ApiError::new(
            Code::InvalidArgument,
            "spec.vcpus must be between 1 and 128, got 200",
        );
        let refused = RestError::from(fault.field("spec.vcpus"));
        assert_eq!(refused.field, "vcpus");
        assert_eq!(refused.message, "vcpus must be between 1 and 128, got 200");
    }

    #[test]
    fn every_field_of_a_message_loses_its_prefix_but_values_stay() {
        let message = "policy.enforce needs policy.failures_to_tolerate, got \"policy.enforce\"";
        let refused = RestError::from(ApiError::new(Code::InvalidArgument, message).field("policy.enforce"));
        assert_eq!(refused.field, "enforce");
        assert_eq!(
            refused.message,
            "enforce needs failures_to_tolerate, got \"policy.enforce\""
        );
    }

    #[test]
    fn path_in_a_json_body_keeps_its_prefix() {
        assert_eq!(
            RestError::invalid("options.parallel", "").field,
            "options.parallel"
        );
    }

    #[test]
    fn only_internal_errors_map_to_status_500() {
        for code in Code::ALL {
            let is_error = code.http() == StatusCode::INTERNAL_SERVER_ERROR;
            assert_eq!(is_error, code.grpc() == Grpc::Internal, "{code}");
        }
    }
}
