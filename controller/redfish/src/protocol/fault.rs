//! Errors, as messages of DMTF's registry `Base`. The id and the arguments are the registry's; the text is our own, because
//! it is the part that clients show.

use axum::Json;
use axum::http::header::{RETRY_AFTER, WWW_AUTHENTICATE};
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use drover_proto::codes::{CODE_KEY, shown_message};
use drover_proto::{ApiError, Code};
use serde_json::{Value, json};
use tonic::{Code as Grpc, Status};

use super::schema;

pub(crate) const BASE: &str = "Base.1.19";
/// Maximum characters of client input quoted in a message.
const TEXT_CHARS_MAX: usize = 80;

/// Truncates client input for quoting in a message.
pub(crate) fn shortened(text: &str) -> String {
    text.chars().take(TEXT_CHARS_MAX).collect()
}

/// A message of the registry `Base`.
pub(crate) fn message(id: &str, arguments: &[String], severity: &str, text: &str) -> Value {
    json!({
        "@odata.type": schema::MESSAGE.odata_type(),
        "MessageId": format!("{BASE}.{id}"),
        "MessageArgs": arguments,
        "MessageSeverity": severity,
        "Message": text,
    })
}

/// A Redfish error response.
#[derive(Debug)]
pub(crate) struct Fault {
    pub(crate) status: StatusCode,
    pub(crate) id: &'static str,
    arguments: Vec<String>,
    text: String,
    retry_after_s: u16,
}

impl Fault {
    pub(crate) fn new(
        status: StatusCode,
        id: &'static str,
        arguments: &[&str],
        text: impl Into<String>,
    ) -> Self {
        let text: String = text.into();
        Self {
            status,
            id,
            arguments: arguments.iter().copied().map(shortened).collect(),
            text: shown_message(&text),
            retry_after_s: 1,
        }
    }

    pub(crate) fn invalid(id: &'static str, arguments: &[&str], text: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, id, arguments, text)
    }

    /// A "not found" error for `path`.
    pub(crate) fn missing(path: &str, text: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, "ResourceMissingAtURI", &[path], text)
    }

    /// Adds the request's path to a "not found" error.
    pub(crate) fn at(self, path: &str) -> Self {
        match self.status {
            StatusCode::NOT_FOUND => Self::missing(path, self.text),
            _ => self,
        }
    }
}

impl From<ApiError> for Fault {
    fn from(error: ApiError) -> Self {
        let status = error.code.http();
        let retry_after_s = error.retry_after_s.max(1);
        let seconds = retry_after_s.to_string();
        let (id, arguments): (_, &[&str]) = match (status.as_u16(), error.code) {
            (401, _) => ("NoValidSession", &[]),
            (403, _) => ("InsufficientPrivilege", &[]),
            (412, _) => ("PreconditionFailed", &[]),
            (429 | 503, _) => ("ServiceTemporarilyUnavailable", &[&seconds]),
            (500, _) => ("InternalError", &[]),
            (_, Code::VmState | Code::MigrationActive | Code::SnapshotActive | Code::DeviceBusy) => {
                ("ResourceInUse", &[])
            }
            _ => ("GeneralError", &[]),
        };
        Self {
            retry_after_s,
            ..Self::new(status, id, arguments, error.to_string())
        }
    }
}

impl From<Status> for Fault {
    fn from(status: Status) -> Self {
        // Errors from request limits carry no Drover error code.
        let (http, id) = match (status.metadata().contains_key(CODE_KEY), status.code()) {
            (false, Grpc::ResourceExhausted) => (StatusCode::TOO_MANY_REQUESTS, "GeneralError"),
            (false, Grpc::OutOfRange) => (StatusCode::PAYLOAD_TOO_LARGE, "PayloadTooLarge"),
            (false, Grpc::DeadlineExceeded) => (StatusCode::REQUEST_TIMEOUT, "OperationTimeout"),
            (false, Grpc::Cancelled) => (StatusCode::BAD_REQUEST, "UnrecognizedRequestBody"),
            _ => return ApiError::from(&status).into(),
        };
        Self::new(http, id, &[], status.message())
    }
}

impl IntoResponse for Fault {
    fn into_response(self) -> Response {
        let details = message(self.id, &self.arguments, "Critical", &self.text);
        let error =
            json!({"code": details["MessageId"], "message": self.text, "@Message.ExtendedInfo": [details]});
        let mut response = (self.status, Json(json!({ "error": error }))).into_response();
        let (header, value) = match self.status {
            StatusCode::UNAUTHORIZED => (
                WWW_AUTHENTICATE,
                HeaderValue::from_static(r#"Basic realm="Drover", charset="UTF-8""#),
            ),
            StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE => {
                (RETRY_AFTER, self.retry_after_s.into())
            }
            _ => return response,
        };
        response.headers_mut().insert(header, value);
        response
    }
}
