//! Middleware for every request: assigns a request id, logs, records metrics, applies a timeout and sets
//! browser security headers.

use std::time::{Duration, Instant};

use axum::extract::{MatchedPath, Request, State};
use axum::http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY, STRICT_TRANSPORT_SECURITY,
    X_CONTENT_TYPE_OPTIONS,
};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Uri};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use tokio::time::timeout;

use super::Rest;
use super::error::RestError;
use super::file_body::is_upload;
use super::images::is_url_import;
use super::origin::is_grpc;
use super::redfish::is_redfish;
use super::unread_body::run_discarding;
use super::volume_export::is_export;
use crate::request_id;

/// Timeout until a response starts. Streamed bodies may take longer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum lengths of a request's path and query, in bytes.
const PATH_BYTES_MAX: usize = 1024;
const QUERY_BYTES_MAX: usize = 4096;

/// Content Security Policy for pages: same-origin resources only. xterm.js needs inline styles to size its cells.
const PAGE_POLICY: &str = "default-src 'self'; style-src 'self' 'unsafe-inline'; object-src 'none'; base-uri 'none'; \
     form-action 'self'; frame-ancestors 'none'";
/// Content Security Policy for API responses, which may load nothing.
const DATA_POLICY: &str = "default-src 'none'; frame-ancestors 'none'";

/// Middleware that applies the request id, logging, metrics, timeout and security headers.
pub(super) async fn observe(State(rest): State<Rest>, request: Request, next: Next) -> Response {
    let begun = Instant::now();
    let id = rest.api.new_request_id();
    let method = request.method().clone();
    // Redfish enforces its own request limits, because its errors use a different format.
    let is_redfish = is_redfish(request.uri().path());
    let is_data = is_redfish || request.uri().path().starts_with("/api/");
    let length = if is_redfish {
        Ok(())
    } else {
        check_length(request.uri())
    };
    let matched = request.extensions().get::<MatchedPath>().cloned();
    let route = matched.as_ref().map_or("other", MatchedPath::as_str);
    let limit = time_limit(&request);
    let handle = |request| async move {
        match length {
            Ok(()) => next.run(request).await,
            Err(refusal) => refusal.into_response(),
        }
    };
    let answer = async move {
        match is_grpc(&request) {
            true => handle(request).await,
            false => run_discarding(request, handle).await,
        }
    };
    let mut response = request_id::scope(&id, async {
        let response = match limit {
            Some(limit) => timeout(limit, answer).await,
            None => Ok(answer.await),
        };
        let response = response.unwrap_or_else(|_| {
            let message = format!("no answer within {} s; try again", ANSWER_TIMEOUT.as_secs());
            RestError::http(StatusCode::SERVICE_UNAVAILABLE, "no_leader", message).into_response()
        });
        tracing::debug!(%method, route, status = response.status().as_u16(), "answered");
        response
    })
    .await;
    rest.metrics
        .count(route, &method, response.status(), begun.elapsed());
    let headers = response.headers_mut();
    if let Ok(id) = HeaderValue::from_str(&id) {
        headers.insert(HeaderName::from_static(request_id::HEADER), id);
    }
    if headers
        .get(CONTENT_TYPE)
        .is_some_and(|kind| kind == "text/event-stream")
    {
        // Disable proxy buffering, because nginx would delay events until its buffer is full.
        headers.insert("x-accel-buffering", HeaderValue::from_static("no"));
    }
    protect(headers, is_data, rest.hsts);
    response
}

/// The response timeout for `request`. `None` for gRPC, which has its own limits, and for imports and exports, which
/// respond only after the whole upload or volume scan and are aborted if they stall.
fn time_limit(request: &Request) -> Option<Duration> {
    let is_transfer = is_upload(request) || is_url_import(request) || is_export(request);
    let is_limited = request.uri().path().starts_with("/api/") && !is_transfer;
    is_limited.then_some(ANSWER_TIMEOUT)
}

fn check_length(uri: &Uri) -> Result<(), RestError> {
    let query = uri.query().unwrap_or_default();
    if uri.path().len() <= PATH_BYTES_MAX && query.len() <= QUERY_BYTES_MAX {
        return Ok(());
    }
    let message = format!(
        "the path has {} bytes and the query {}; at most {PATH_BYTES_MAX} and {QUERY_BYTES_MAX} are allowed",
        uri.path().len(),
        query.len()
    );
    Err(RestError::http(StatusCode::URI_TOO_LONG, "uri_too_long", message))
}

fn protect(headers: &mut HeaderMap, is_data: bool, hsts: Option<HeaderValue>) {
    let mut set = |name: HeaderName, value| headers.insert(name, HeaderValue::from_static(value));
    set(X_CONTENT_TYPE_OPTIONS, "nosniff");
    set(REFERRER_POLICY, "same-origin");
    set(
        CONTENT_SECURITY_POLICY,
        if is_data { DATA_POLICY } else { PAGE_POLICY },
    );
    if is_data {
        set(CACHE_CONTROL, "no-store");
    }
    if let Some(hsts) = hsts {
        headers.insert(STRICT_TRANSPORT_SECURITY, hsts);
    }
}

#[cfg(test)]
mod tests {
    use axum::body::Body;

    use super::*;

    #[test]
    fn only_uploads_exports_and_grpc_have_no_time_limit() {
        for (method, path, is_limited) in [
            ("POST", "/drover.v1.Controller/ImportImage", false),
            ("POST", "/api/v1/images/a.raw", false),
            ("POST", "/api/v1/cluster/restore", false),
            ("GET", "/api/v1/volumes/data/content", false),
            ("GET", "/api/v1/volumes/content", true),
            ("DELETE", "/api/v1/images/a.raw", true),
            ("POST", "/api/v1/vms", true),
        ] {
            let request = Request::builder().method(method).uri(path);
            let limit = time_limit(&request.body(Body::empty()).unwrap());
            assert_eq!(limit.is_some(), is_limited, "{method} {path}");
        }
    }
}
