//! Sends one request to a webhook, and judges the answer. Redirects are not followed, because the request contains secrets.

use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use drover_http::{Client, HttpError, Proxies, authority};
use http_body_util::BodyExt;
use hyper::body::{Bytes, Incoming};
use hyper::header::{AUTHORIZATION, HeaderValue, LOCATION};
use hyper::http::response::Parts;
use hyper::{Request, Response, StatusCode};
use percent_encoding::percent_decode_str;
use tokio::time::{Instant, timeout_at};
use url::Position;

use crate::SEND_TIMEOUT;
use crate::error::{Refusal, Secrets, SendError, tls_problem};
use crate::target::{Webhook, WebhookFormat, trust};

/// Only the start of an answer is quoted, but a secret that begins there must be read to its end to be recognized.
const ANSWER_BYTES_MAX: usize = 16 << 10;
/// Time limit of the body. The status already says whether the message has arrived.
const BODY_TIMEOUT: Duration = Duration::from_secs(2);
/// The statuses that blame the body of a request.
const REFUSALS: [StatusCode; 3] = [
    StatusCode::BAD_REQUEST,
    StatusCode::PAYLOAD_TOO_LARGE,
    StatusCode::UNPROCESSABLE_ENTITY,
];
/// The connectors of Teams report every failure with the status 200, and an answer that begins with these words.
const CONNECTOR_FAILURE: &str = "Webhook message delivery failed";

pub(crate) async fn call(
    webhook: &Webhook<'_>,
    request: Request<Bytes>,
    proxies: &Proxies,
) -> Result<(), SendError> {
    let failed = |problem: String| SendError::new(authority(&webhook.url), &problem);
    let deadline = Instant::now() + SEND_TIMEOUT;
    let response = timeout_at(deadline, exchange(webhook, request, proxies)).await;
    let response = response.unwrap_or_else(|_| Err(HttpError::Timeout(SEND_TIMEOUT).to_string()));
    let (head, body) = response.map_err(failed)?.into_parts();
    let answer = read_start(body, deadline.min(Instant::now() + BODY_TIMEOUT)).await;
    let refusal = REFUSALS.contains(&head.status).then_some(Refusal::Message);
    judge(webhook, &head, answer.trim()).map_err(|problem| failed(problem).with_refusal(refusal))
}

async fn exchange(
    webhook: &Webhook<'_>,
    mut request: Request<Bytes>,
    proxies: &Proxies,
) -> Result<Response<Incoming>, String> {
    if let Some(authorization) = authorization(webhook) {
        request.headers_mut().insert(AUTHORIZATION, authorization);
    }
    let tls = if webhook.url.scheme() == "https" || !webhook.ca_pem.is_empty() {
        Some(trust(webhook.ca_pem).await?)
    } else {
        None
    };
    let client = Client {
        tls,
        proxies: proxies.clone(),
    };
    let response = client.send(&webhook.url, request).await;
    response.map_err(|error| match error {
        HttpError::Tls(error) => tls_problem(error, "check the port, and whether the URL needs http://"),
        error => error.to_string(),
    })
}

fn authorization(webhook: &Webhook<'_>) -> Option<HeaderValue> {
    let credentials = webhook.credentials;
    let value = if !credentials.token.is_empty() {
        format!("Bearer {}", credentials.token)
    } else if !credentials.username.is_empty() {
        let login = format!("{}:{}", credentials.username, credentials.password);
        format!("Basic {}", BASE64_STANDARD.encode(login))
    } else {
        return None;
    };
    Some(HeaderValue::try_from(value).expect("a valid token is printable ASCII"))
}

/// What arrives of `body` within the limits.
async fn read_start(mut body: Incoming, deadline: Instant) -> String {
    let mut start: Vec<u8> = Vec::new();
    let read = async {
        while start.len() < ANSWER_BYTES_MAX
            && let Some(Ok(frame)) = body.frame().await
        {
            start.extend_from_slice(&frame.into_data().unwrap_or_default());
        }
    };
    let _ = timeout_at(deadline, read).await;
    start.truncate(ANSWER_BYTES_MAX);
    String::from_utf8_lossy(&start).into_owned()
}

/// The error completes the sentence "the server …".
fn judge(webhook: &Webhook<'_>, head: &Parts, answer: &str) -> Result<(), String> {
    let status = head.status;
    let start: String = answer.chars().take(20).map(|c| c.to_ascii_lowercase()).collect();
    let is_page = start.starts_with("<!doctype html") || start.starts_with("<html");
    if status.is_success() && !answer.starts_with(CONNECTOR_FAILURE) {
        // healthchecks.io answers this for an unknown check.
        if answer == "OK (not found)" {
            return Err(format!(
                "returned {status}, but knows no such check; correct the URL"
            ));
        }
        // Chat and ntfy servers answer unknown paths with their web application.
        if is_page && !matches!(webhook.format, WebhookFormat::Json | WebhookFormat::JsonWithCard) {
            return Err(format!(
                "returned {status} with a web page instead of a confirmation; correct the URL"
            ));
        }
        return Ok(());
    }
    if status.is_redirection() {
        let location = head.headers.get(LOCATION).and_then(|value| value.to_str().ok());
        let location = location.and_then(|location| webhook.url.join(location).ok());
        let origin = location.map(|url| format!(" to {}", url.origin().ascii_serialization()));
        let origin = origin.unwrap_or_default();
        return Err(format!(
            "returned {status}; the redirect{origin} is not followed, so give the final URL"
        ));
    }
    if answer.is_empty() || is_page {
        return Err(format!("returned {status}"));
    }
    Err(format!("returned {status}: {}", secrets(webhook).quote(answer)))
}

/// Any part of the path or query may be the secret one, and a server may repeat it decoded.
fn secrets(webhook: &Webhook<'_>) -> Secrets {
    let decoded = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
    let (url, credentials) = (&webhook.url, webhook.credentials);
    let mut secrets = Secrets::default();
    secrets.add(&credentials.token);
    secrets.add_login(&credentials.username, &credentials.password);
    secrets.add(&decoded(url.username()));
    secrets.add_login(
        &decoded(url.username()),
        &decoded(url.password().unwrap_or_default()),
    );
    for part in url[Position::BeforePath..Position::AfterQuery].split(['/', '?', '&', '=']) {
        secrets.add(part);
        secrets.add(&decoded(part));
    }
    secrets
}
