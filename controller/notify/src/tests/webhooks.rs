//! Webhooks and heartbeats.

use std::net::SocketAddr;

use drover_forward_proxy::ForwardProxy;
use drover_http::Proxies;
use drover_proto::v1::{NotifyCredentials, NotifyFormat, NotifyTarget};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_rustls::TlsAcceptor;

use super::{
    BODY, Certificate, Duplex, NOW_MS, anonymous, assert_contains, certificate, login, notification, send,
    webhook_target,
};
use crate::target::WebhookFormat;
use crate::{SEND_TIMEOUT, Sender, Status, formats};

/// What a server does after its response.
#[derive(Clone, Copy)]
pub(super) enum Then {
    Close,
    /// Stays silent, and lets the test's clock jump to the next timer.
    Hang,
    Flood,
}

#[derive(Default)]
pub(super) struct Received {
    pub(super) head: String,
    pub(super) body: String,
}

impl Received {
    fn header(&self, name: &str) -> Option<&str> {
        let mut headers = self.head.lines().filter_map(|line| line.split_once(": "));
        headers
            .find(|(other, _)| other.eq_ignore_ascii_case(name))
            .map(|(_, value)| value)
    }
}

pub(super) fn response(status: &str, body: &str) -> String {
    format!(
        "HTTP/1.1 {status}\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    )
}

/// Answers one request.
pub(super) async fn serve(
    tls: Option<&Certificate>,
    response: String,
    then: Then,
) -> (SocketAddr, JoinHandle<Received>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    let tls = tls.map(|certificate| TlsAcceptor::from(certificate.loaded.server()));
    let served = tokio::spawn(async move {
        let mut received = Received::default();
        let (stream, _) = listener.accept().await.unwrap();
        let mut stream: Box<dyn Duplex> = match tls {
            Some(tls) => match tls.accept(stream).await {
                Ok(stream) => Box::new(stream),
                Err(_) => return received,
            },
            None => Box::new(stream),
        };
        while !received.head.ends_with("\r\n\r\n") {
            received.head.push(stream.read_u8().await.unwrap().into());
        }
        let length: usize = received.header("content-length").unwrap_or("0").parse().unwrap();
        let mut body = vec![0; length];
        stream.read_exact(&mut body).await.unwrap();
        received.body = String::from_utf8(body).unwrap();
        stream.write_all(response.as_bytes()).await.unwrap();
        stream.flush().await.unwrap();
        match then {
            Then::Close => {}
            Then::Hang => {
                tokio::time::pause();
                let _ = stream.read_u8().await;
            }
            Then::Flood => while stream.write_all(&[b'x'; 4096]).await.is_ok() {},
        }
        received
    });
    (addr, served)
}

async fn exchange(
    format: NotifyFormat,
    credentials: &NotifyCredentials,
    response: String,
    then: Then,
) -> (Result<(), String>, Received) {
    let (addr, served) = serve(None, response, then).await;
    let target = NotifyTarget {
        format: format.into(),
        ..webhook_target(&format!("http://{addr}/hooks/s3cret%2Dpath?key=k3y"))
    };
    (send(&target, credentials).await, served.await.unwrap())
}

async fn delivered(format: NotifyFormat, credentials: &NotifyCredentials) -> Received {
    let (result, received) = exchange(format, credentials, response("200 OK", "ok"), Then::Close).await;
    assert_eq!(result, Ok(()));
    received
}

/// The error without the server's address.
async fn refusal(format: NotifyFormat, response: String, then: Then) -> String {
    let error = exchange(format, &login(), response, then).await.0.unwrap_err();
    assert!(error.starts_with("127.0.0.1:"), "{error}");
    error.split_once(' ').unwrap().1.to_owned()
}

#[tokio::test]
async fn json_has_the_documented_keys_and_a_basic_login() {
    let received = delivered(NotifyFormat::Unspecified, &login()).await;
    assert!(
        received
            .head
            .starts_with("POST /hooks/s3cret%2Dpath?key=k3y HTTP/1.1\r\n")
    );
    assert_eq!(received.header("authorization"), Some("Basic YW5uOmh1bnRlcjI="));
    assert_eq!(received.header("content-type"), Some("application/json"));
    assert_eq!(
        received.header("idempotency-key"),
        Some(notification().key().as_str())
    );
    let expected = json!({
        "id": "7", "cluster": "prod", "time_ms": NOW_MS, "severity": "critical", "title": "Host host3 is down", "omitted": 0,
        "problems": [{
            "status": "began", "kind": "host_down", "subject": "host/host3", "severity": "critical",
            "since_ms": NOW_MS - 300_000, "title": "Host host3 is down", "detail": "", "remedy": "Check its power.",
            "runbook": "docs/runbooks/alerts.md#droverhostdown",
        }],
    });
    assert_eq!(serde_json::from_str::<Value>(&received.body).unwrap(), expected);
}

#[test]
fn json_marks_an_all_clear_in_its_title_and_severity() {
    let mut all_clear = notification();
    all_clear.entries[0].status = Status::Ended;
    let request = formats::request(WebhookFormat::Json, &all_clear);
    let body: Value = serde_json::from_slice(request.body()).unwrap();
    assert_eq!(body["title"], "Resolved: Host host3 is down");
    assert_eq!(body["severity"], "resolved");
    assert_eq!(body["problems"][0]["severity"], "critical");
}

#[tokio::test]
async fn slack_gets_plain_text_that_names_a_single_problem_once() {
    let received = delivered(NotifyFormat::Slack, &anonymous()).await;
    assert_eq!(received.header("authorization"), None);
    let message: Value = serde_json::from_str(&received.body).unwrap();
    let (title, rest) = BODY.split_once('\n').unwrap();
    assert_eq!(message["text"], format!("[prod] {title}\n\n{rest}"));
    assert_eq!(message["mrkdwn"], json!(false));
}

#[tokio::test]
async fn ntfy_gets_a_title_a_priority_and_a_bearer_token() {
    let token = NotifyCredentials {
        token: "tk_123".into(),
        ..anonymous()
    };
    let received = delivered(NotifyFormat::Ntfy, &token).await;
    assert_eq!(received.header("authorization"), Some("Bearer tk_123"));
    assert_eq!(
        received.header("x-title"),
        Some("[prod] Critical: Host host3 is down")
    );
    assert_eq!(received.header("x-priority"), Some("high"));
    assert_eq!(
        received.header("x-sequence-id"),
        Some(notification().key().as_str())
    );
    assert_eq!(received.body, BODY);
}

#[tokio::test]
async fn a_heartbeat_is_a_get_request_through_the_proxy() {
    let (addr, served) = serve(None, response("200 OK", "OK"), Then::Close).await;
    let proxy = ForwardProxy::start(addr);
    let proxies = Proxies::from_variables(|name| (name == "http_proxy").then(|| proxy.addr.to_string()));
    let target = webhook_target("http://ping.invalid/abc?status=up");
    assert_eq!(
        Sender::new(proxies).heartbeat(&target, &anonymous()).await,
        Ok(())
    );
    assert_contains(
        &proxy.requests()[0],
        "GET http://ping.invalid/abc?status=up HTTP/1.1",
    );
    assert_eq!(served.await.unwrap().body, "");
}

#[tokio::test]
async fn an_error_quotes_the_server_without_secrets() {
    let answer =
        "no\x1b hook\nat /hooks/s3cret%2Dpath?key=k3y (s3cret-path) for hunter2, YW5uOmh1bnRlcjI=, monkeys";
    assert_eq!(
        refusal(NotifyFormat::Json, response("403 Forbidden", answer), Then::Close).await,
        "returned 403 Forbidden: no hook at /[hidden]/[hidden]?[hidden]=[hidden] ([hidden]) for [hidden], [hidden], monkeys"
    );
}

#[tokio::test]
async fn a_success_status_from_a_wrong_url_is_an_error() {
    let unknown = refusal(
        NotifyFormat::Json,
        response("200 OK", "OK (not found)"),
        Then::Close,
    )
    .await;
    assert_contains(&unknown, "knows no such check");
    let page = refusal(
        NotifyFormat::Slack,
        response("200 OK", "<!DOCTYPE html><p>"),
        Then::Close,
    )
    .await;
    assert_contains(&page, "web page");
}

#[tokio::test]
async fn a_redirect_is_not_followed() {
    let elsewhere = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    elsewhere.set_nonblocking(true).unwrap();
    let origin = format!("http://{}", elsewhere.local_addr().unwrap());
    let status = format!("307 Temporary Redirect\r\nLocation: {origin}/hooks/s3cret-path");
    assert_eq!(
        refusal(NotifyFormat::Json, response(&status, ""), Then::Close).await,
        format!(
            "returned 307 Temporary Redirect; the redirect to {origin} is not followed, so give the final URL"
        )
    );
    assert!(elsewhere.accept().is_err());
}

#[tokio::test]
async fn a_hung_server_times_out() {
    let start = Instant::now();
    let error = refusal(NotifyFormat::Json, String::new(), Then::Hang).await;
    assert_eq!(error, "did not answer within 20 s");
    assert!(start.elapsed() >= SEND_TIMEOUT);
}

#[tokio::test]
async fn an_endless_answer_is_cut_and_its_status_counts() {
    let error = refusal(
        NotifyFormat::Json,
        "HTTP/1.1 502 Bad Gateway\r\n\r\n".into(),
        Then::Flood,
    )
    .await;
    assert_eq!(error, format!("returned 502 Bad Gateway: {}…", "x".repeat(297)));
    let success = "HTTP/1.1 200 OK\r\n\r\n".to_owned();
    assert_eq!(
        exchange(NotifyFormat::Json, &anonymous(), success, Then::Flood)
            .await
            .0,
        Ok(())
    );
    let error = refusal(
        NotifyFormat::Json,
        "HTTP/1.1 200 OK\r\nServer: ".into(),
        Then::Flood,
    )
    .await;
    assert_contains(&error, "sent no valid HTTP response");
}

#[tokio::test]
async fn only_a_trusted_certificate_with_the_right_name_gets_the_request() {
    let (right, other, misnamed) = (
        certificate("127.0.0.1"),
        certificate("127.0.0.1"),
        certificate("a.example"),
    );
    for (shown, ca_pem, problem) in [
        (&right, right.pem.as_str(), None),
        (&right, "", Some("give its CA with --ca")),
        (&right, other.pem.as_str(), Some("invalid peer certificate")),
        (&misnamed, misnamed.pem.as_str(), Some("invalid peer certificate")),
    ] {
        let (addr, served) = serve(Some(shown), response("200 OK", "ok"), Then::Close).await;
        let target = NotifyTarget {
            ca_pem: ca_pem.into(),
            ..webhook_target(&format!("https://{addr}/hook"))
        };
        let result = send(&target, &login()).await;
        match problem {
            Some(problem) => assert_contains(&result.unwrap_err(), problem),
            None => assert_eq!(result, Ok(())),
        }
        assert_eq!(served.await.unwrap().head.is_empty(), problem.is_some());
    }
}
