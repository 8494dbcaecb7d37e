//! Rejected requests. Errors are always JSON with a code, and never server errors.

use axum::http::{Method, StatusCode};
use drover_proto::v1::Role;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::support::http::Http;
use crate::support::{Cluster, patient, soon};

#[tokio::test(flavor = "multi_thread")]
async fn no_route_answers_without_a_token() {
    let cluster = Cluster::start(1, &patient()).await;
    let program = Http::with_role(&cluster, 0, Role::Viewer).await;
    let document = program.get("/openapi.json").await.done();
    let anonymous = Http::anonymous(&cluster, 0).and("content-type", "application/json");
    let forged = anonymous.and("authorization", "Bearer drover_aaaaaaaa_bbbbbbbb");
    let mut refused = 0;
    for (path, item) in document["paths"].as_object().unwrap() {
        let path = path.replace(['{', '}'], "");
        for method in ["GET", "POST", "PATCH", "DELETE"] {
            if item.get(method.to_lowercase()).is_none()
                || (path.as_str(), method) == ("/api/v1/session", "POST")
            {
                continue;
            }
            for http in [&anonymous, &forged] {
                let reply = http.call(method.parse().unwrap(), &path, "{}").await;
                assert_eq!(reply.refusal(401).0, "unauthenticated", "{method} {path}");
                assert_eq!(reply.headers["www-authenticate"], "Bearer");
            }
            refused += 1;
        }
    }
    assert!(refused > 50, "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_request_gets_an_error_that_names_the_problem() {
    let cluster = Cluster::start(1, &patient()).await;
    let program = Http::with_role(&cluster, 0, Role::Admin).await;
    let json = program.and("content-type", "application/json");
    let vms = "/api/v1/vms";
    for (body, field, told) in [
        ("{\"name\": ", "", "line 1 column 9"),
        ("{\"name\": \"a\"} x", "", "column 15"),
        ("[]", "", "expected"),
        ("{}", "name", "missing field `name`"),
        (
            "{\"name\": \"a\", \"vcpu\": 1}",
            "vcpu",
            "expected one of `name`, `vcpus`",
        ),
        (
            "{\"name\": \"a\", \"vcpus\": \"two\"}",
            "vcpus",
            "a number from 0",
        ),
        ("{\"name\": \"a\", \"vcpus\": -1}", "vcpus", "`-1`"),
        (
            "{\"name\": \"a\", \"disks\": [{\"volume\": 1}]}",
            "disks[0].volume",
            "string",
        ),
        (
            "{\"name\": \"a\", \"restart\": \"maybe\"}",
            "restart",
            "`on-failure`",
        ),
        (
            "{\"name\": \"a\", \"rules\": [\"near b\"]}",
            "rules",
            "together GROUP",
        ),
        ("{\"name\": \"A b\", \"kernel\": \"probe\"}", "name", "A b"),
        (
            "{\"name\": \"a\", \"kernel\": \"probe\", \"vcpus\": 999}",
            "vcpus",
            "must be between 1 and",
        ),
    ] {
        let reply = json.call(Method::POST, vms, body).await;
        assert_eq!(
            reply.refusal(400),
            ("invalid_argument".to_owned(), field.to_owned()),
            "{body}"
        );
        assert!(reply.text.contains(told), "{body}: {}", reply.text);
    }
    for (path, field) in [
        ("/vms?limit=0", "limit"),
        ("/vms?limit=ten", "limit"),
        ("/vms?page_token=x", "page_token"),
        ("/vms?stat=running", "stat"),
        ("/vms?consistent=maybe", "consistent"),
        ("/events?after=-1", "after"),
        ("/vms/%ff", "path"),
    ] {
        assert_eq!(program.get(path).await.refusal(400).1, field, "{path}");
    }
    assert_eq!(program.get("/vms/none").await.refusal(404).0, "vm_not_found");
    assert_eq!(program.get("/nowhere").await.refusal(404).0, "route_not_found");
    let reply = program.call(Method::PUT, vms, "").await;
    assert_eq!(reply.refusal(405).0, "method_not_allowed");
    assert_eq!(reply.headers["allow"], "GET,HEAD,POST");
    let form = program.and("content-type", "application/x-www-form-urlencoded");
    let reply = form.call(Method::POST, vms, "name=a").await;
    assert_eq!(reply.refusal(415).0, "unsupported_media_type");
    let reply = json.call(Method::POST, vms, vec![b' '; 300 << 10]).await;
    assert_eq!(reply.refusal(413).0, "body_too_large");
    let reply = program.get(&format!("/vms/{}", "x".repeat(2_000))).await;
    assert_eq!(reply.refusal(414).0, "uri_too_long");
    let newest = program
        .and("accept", "text/event-stream")
        .and("last-event-id", u64::MAX.to_string());
    assert_eq!(newest.get("/events").await.refusal(410).0, "gone");
    let reply = program.post("/vms/a/stop", json!({"wait": true})).await;
    assert_eq!(reply.refusal(400).1, "wait");
    let reply = program
        .and("if-match", "abc")
        .patch("/vms/a", json!({"vcpus": 2}))
        .await;
    assert_eq!(reply.refusal(400).1, "If-Match");
    let reply = program
        .and("drover-operation", "o".repeat(121))
        .post("/volumes", json!({"name": "a"}))
        .await;
    assert_eq!(reply.refusal(400).1, "Drover-Operation");
}

#[tokio::test(flavor = "multi_thread")]
async fn non_http_input_closes_only_its_connection() {
    let cluster = Cluster::start(1, &patient()).await;
    let anonymous = Http::anonymous(&cluster, 0);
    for garbage in [
        &b"\x16\x03\x01\0\0 not http\r\n\r\n"[..],
        b"GET / HTTP/1.1\r\nhost\r\n\r\n",
        &[b'x'; 100_000],
    ] {
        let mut stream = anonymous.stream().await;
        // The server may close the connection before it has read all input.
        let _ = stream.write_all(garbage).await;
        let mut answer = Vec::new();
        let _ = soon("the end of the connection", stream.read_to_end(&mut answer)).await;
        assert!(
            !answer.starts_with(b"HTTP/1.1 5"),
            "{}",
            String::from_utf8_lossy(&answer)
        );
    }
    let page = anonymous.call(Method::GET, "/", "").await;
    assert_eq!(page.status, StatusCode::OK);
}

#[tokio::test(flavor = "multi_thread")]
async fn pages_forbid_external_resources_and_framing() {
    let cluster = Cluster::start(1, &patient()).await;
    let anonymous = Http::anonymous(&cluster, 0);
    for path in ["/", "/vms/web"] {
        let page = anonymous.call(Method::GET, path, "").await;
        assert!(page.text.contains("<html"), "{page:?}");
        let policy = page.headers["content-security-policy"].to_str().unwrap();
        assert!(
            policy.contains("default-src 'self'") && policy.contains("frame-ancestors 'none'"),
            "{policy}"
        );
        assert!(
            !policy.contains("script-src"),
            "scripts are from this server only: {policy}"
        );
        assert_eq!(page.headers["x-content-type-options"], "nosniff");
        assert!(
            page.headers.get("strict-transport-security").is_none(),
            "it is not configured"
        );
    }
    for path in ["/assets/none-12345678.js", "/health", "/vms/web/none"] {
        let missing = anonymous.call(Method::GET, path, "").await;
        assert_eq!(missing.status, StatusCode::NOT_FOUND, "{path}");
    }
    let posted = anonymous.call(Method::POST, "/", "").await;
    assert_eq!(posted.status, StatusCode::METHOD_NOT_ALLOWED);
    assert_eq!(
        anonymous.get("/session").await.json()["error"]["field"],
        Value::Null
    );
}
