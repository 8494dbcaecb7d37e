//! Request extractors for the caller, path parameters, query parameters and body.

use axum::Json;
use axum::body::Bytes;
use axum::extract::rejection::PathRejection;
use axum::extract::{FromRequest, FromRequestParts, Path, Query, Request};
use axum::http::header::CONTENT_TYPE;
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode};
use drover_proto::rpc::Rpc;
use drover_proto::{ApiError, Code};
use serde::Deserialize;
use serde::de::{DeserializeOwned, Deserializer, Error as _};
use serde_path_to_error::Segment;
use tonic::{Response, Status};
use utoipa::ToSchema;

use super::Rest;
use super::auth::SignedIn;
use super::error::RestError;
use super::etag::if_match;
use super::id_headers::{idempotency_key, operation_in};
use crate::api::{Api, Caller};
use crate::request_id;

pub(super) type Answer<T> = Result<Json<T>, RestError>;

/// Context for calling the API's handlers on behalf of the authenticated caller.
#[derive(Clone)]
pub(super) struct Call {
    pub(super) api: Api,
    pub(super) signed_in: SignedIn,
    /// The caller with the request's `If-Match` and `Drover-Operation`.
    pub(super) caller: Caller,
    id: String,
}

impl Call {
    /// A call without `If-Match`, whose changes have the id of the current request.
    pub(super) fn new(rest: &Rest, signed_in: SignedIn) -> Self {
        Self {
            api: rest.api.clone(),
            caller: signed_in.caller.clone(),
            signed_in,
            id: request_id::current().as_deref().unwrap_or_default().to_owned(),
        }
    }

    /// Wraps `message` in a gRPC request that carries the caller.
    pub(super) fn with<T>(&self, message: T) -> tonic::Request<T> {
        self.caller.clone().request(message)
    }

    /// Like [`Call::with`], and fills in the request id.
    pub(super) fn change<R: Rpc>(&self, mut request: R::Request) -> tonic::Request<R::Request> {
        if let Some(id) = R::request_id(&mut request) {
            id.clone_from(&self.id);
        }
        self.with(request)
    }

    /// The idempotent request id. A retry with the same id gets the original response.
    pub(super) fn id(&self) -> String {
        self.id.clone()
    }
}

impl FromRequestParts<Rest> for Call {
    type Rejection = RestError;

    async fn from_request_parts(parts: &mut Parts, rest: &Rest) -> Result<Self, RestError> {
        let signed_in =
            parts.extensions.get::<SignedIn>().cloned().ok_or_else(|| {
                ApiError::new(Code::Unauthenticated, "this request needs a token or a session")
            })?;
        let mut call = Self::new(rest, signed_in);
        call.caller.if_match = if_match(&parts.headers)?;
        call.caller.operation = operation_in(&parts.headers)?;
        if let Some(key) = idempotency_key(&parts.headers)? {
            call.id = key;
        }
        Ok(call)
    }
}

/// Awaits an API handler and converts its response to the JSON view.
pub(super) async fn answer<M, V: From<M>>(
    handled: impl Future<Output = Result<Response<M>, Status>>,
) -> Answer<V> {
    Ok(Json(V::from(message(handled).await?)))
}

/// Awaits an API handler and returns its protobuf response.
pub(super) async fn message<M>(
    handled: impl Future<Output = Result<Response<M>, Status>>,
) -> Result<M, RestError> {
    Ok(handled.await?.into_inner())
}

/// Extractor for path parameters.
pub(super) struct At<T>(pub(super) T);

impl<T: DeserializeOwned + Send> FromRequestParts<Rest> for At<T> {
    type Rejection = RestError;

    async fn from_request_parts(parts: &mut Parts, rest: &Rest) -> Result<Self, RestError> {
        let named: Result<Path<T>, PathRejection> = Path::from_request_parts(parts, rest).await;
        match named {
            Ok(Path(names)) => Ok(Self(names)),
            Err(rejection) => Err(RestError::invalid("path", rejection.body_text())),
        }
    }
}

/// Extractor for query parameters.
pub(super) struct Params<T>(pub(super) T);

impl<T: DeserializeOwned> FromRequestParts<Rest> for Params<T> {
    type Rejection = RestError;

    async fn from_request_parts(parts: &mut Parts, _: &Rest) -> Result<Self, RestError> {
        let rejection = match Query::try_from_uri(&parts.uri) {
            Ok(Query(params)) => return Ok(Self(params)),
            Err(rejection) => rejection,
        };
        let text = rejection.body_text();
        let problem = text
            .split_once(": ")
            .map_or(text.as_str(), |(_, problem)| problem);
        let field = problem.split_once(": ").map_or("", |(field, _)| field);
        Err(RestError::invalid(field, format!("query: {problem}")))
    }
}

/// Extractor for a JSON body. An empty body is treated as `{}`.
pub(super) struct Input<T>(pub(super) T);

impl<T: DeserializeOwned> FromRequest<Rest> for Input<T> {
    type Rejection = RestError;

    async fn from_request(request: Request, rest: &Rest) -> Result<Self, RestError> {
        let is_json = is_json(request.headers());
        let body = Bytes::from_request(request, rest).await.map_err(|rejection| {
            RestError::http(rejection.status(), "body_incomplete", rejection.body_text())
        })?;
        if !is_json && !body.is_empty() {
            let message = "the body must be JSON, with the header Content-Type: application/json";
            return Err(RestError::http(
                StatusCode::UNSUPPORTED_MEDIA_TYPE,
                "unsupported_media_type",
                message,
            ));
        }
        parse(if body.is_empty() { b"{}" } else { &body }).map(Self)
    }
}

fn is_json(headers: &HeaderMap) -> bool {
    let named = headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok());
    let kind = named
        .and_then(|value| value.split(';').next())
        .unwrap_or_default();
    kind.trim().eq_ignore_ascii_case("application/json")
}

/// Parses a JSON body. Errors give the field, the actual and expected value, and the position.
fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, RestError> {
    let text = drover_text::decode(body).map_err(|error| RestError::invalid("", error.to_string()))?;
    let mut json = serde_json::Deserializer::from_str(&text);
    let parsed = serde_path_to_error::deserialize(&mut json).map_err(|error| {
        let problem = in_words(&error.inner().to_string());
        let missing = problem.strip_prefix("missing field `");
        if let Some((name, _)) = missing.and_then(|rest| rest.split_once('`')) {
            let field = joined(field_of(&error), name);
            return RestError::invalid(&field, problem);
        }
        match field_of(&error) {
            field if field.is_empty() => RestError::invalid("", problem),
            field => RestError::invalid(&field, format!("{field}: {problem}")),
        }
    })?;
    json.end()
        .map_err(|error| RestError::invalid("", format!("after the JSON object: {error}")))?;
    Ok(parsed)
}

/// The path of the invalid field, such as `disks[0].volume`. Empty for syntax errors.
fn field_of(error: &serde_path_to_error::Error<serde_json::Error>) -> String {
    let segments = error.path().iter().filter(|_| error.inner().is_data());
    segments.fold(String::new(), |field, segment| match segment {
        Segment::Map { key } => joined(field, key),
        Segment::Seq { index } => format!("{field}[{index}]"),
        Segment::Enum { .. } | Segment::Unknown => field,
    })
}

fn joined(field: String, name: &str) -> String {
    if field.is_empty() {
        return name.to_owned();
    }
    field + "." + name
}

/// Replaces the Rust type names in a serde error with plain descriptions.
fn in_words(problem: &str) -> String {
    problem
        .replace("expected u32", "expected a number from 0 to 4294967295")
        .replace("expected u64", "expected a whole number from 0 on")
        .replace("expected struct", "expected an object for")
}

/// The body of an action that has no parameters.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Nothing {}

/// Deserializes a numeric query parameter from its string form.
pub(super) fn number<'de, D: Deserializer<'de>>(input: D) -> Result<Option<u64>, D::Error> {
    let text = String::deserialize(input)?;
    let parsed = text.parse().map(Some);
    parsed.map_err(|_| D::Error::custom(format!("invalid number {text:?}, expected digits only")))
}
