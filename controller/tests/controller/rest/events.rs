//! Tests the event stream, and resuming it after an interruption.

use axum::body::Body;
use axum::http::{Method, Response, StatusCode};
use drover_proto::v1::{self, Role};
use serde_json::{Value, json};
use tokio_stream::StreamExt;

use super::host;
use crate::support::callers::user;
use crate::support::http::{Http, token_of};
use crate::support::{Cluster, patient, soon};

/// Reads a stream until it has a complete event of this kind, and returns the event's ID.
async fn until_kind(stream: &mut axum::body::BodyDataStream, kind: &str) -> u64 {
    let mut text = String::new();
    let found = async {
        loop {
            let events = text.rsplit_once("\n\n").map_or("", |(complete, _)| complete);
            for event in events.split("\n\n") {
                let field = |name: &str| event.lines().find_map(|line| line.strip_prefix(name));
                let data = field("data: ").map(|data| serde_json::from_str::<Value>(data).unwrap());
                if data.is_some_and(|data| data["kind"] == kind) {
                    return field("id: ").unwrap().parse().unwrap();
                }
            }
            let piece = stream.next().await.expect("the stream goes on").unwrap();
            text += std::str::from_utf8(&piece).unwrap();
        }
    };
    soon(kind, found).await
}

pub async fn follow(program: &Http, path: &str) -> Response<Body> {
    let stream = program.and("accept", "text/event-stream");
    stream
        .send(Method::GET, &format!("/api/v1/events{path}"), "")
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn event_stream_survives_leader_loss_and_resumes_at_another_controller() {
    let mut cluster = Cluster::start(3, &patient()).await;
    let leader = cluster.leader().await;
    let (near, far) = ((leader + 1) % 3, (leader + 2) % 3);
    host(&cluster, near, "host1", "127.0.0.1:1").await;
    let program = Http::with_role(&cluster, near, Role::Admin).await;
    let answer = follow(&program, "").await;
    assert_eq!(answer.status(), StatusCode::OK);
    assert_eq!(answer.headers()["content-type"], "text/event-stream");
    let mut stream = answer.into_body().into_data_stream();
    let create = |name: &str| json!({"name": name, "kernel": "probe", "memory_mib": 64});
    program.post("/vms", create("a")).await.done();
    let last = until_kind(&mut stream, "vm.created").await;
    cluster.stop(leader).await;
    program.post("/vms", create("b")).await.done();
    assert!(until_kind(&mut stream, "vm.created").await > last);

    drop(stream);
    let elsewhere = Http {
        headers: program.and("last-event-id", last.to_string()).headers,
        ..Http::anonymous(&cluster, far)
    };
    let mut stream = follow(&elsewhere, "").await.into_body().into_data_stream();
    assert!(
        until_kind(&mut stream, "vm.created").await > last,
        "only what came after it"
    );
    let lost = program
        .and("last-event-id", "999999999")
        .and("accept", "text/event-stream");
    assert_eq!(lost.get("/events").await.refusal(410).0, "gone");
}

#[tokio::test(flavor = "multi_thread")]
async fn event_stream_closes_when_its_token_is_revoked() {
    let cluster = Cluster::start(1, &patient()).await;
    let program = Http::with_role(&cluster, 0, Role::Viewer).await;
    let mut stream = follow(&program, "").await.into_body().into_data_stream();
    let token = program.get("/session").await.done()["token"]["id"].clone();
    let request = v1::RevokeTokenRequest {
        request_id: "revoke".into(),
        id: token.as_str().unwrap().into(),
    };
    user(&cluster, 0).revoke_token(request).await.unwrap();
    soon("the stream's end", async {
        while stream.next().await.is_some() {}
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stream_interrupted_before_its_first_event_resumes_without_loss() {
    let cluster = Cluster::start(1, &patient()).await;
    let program = Http::with_role(&cluster, 0, Role::Admin).await;
    let mut stream = follow(&program, "").await.into_body().into_data_stream();
    let first = soon("the position", stream.next()).await.unwrap().unwrap();
    drop(stream);
    let line = std::str::from_utf8(&first).unwrap().lines().next().unwrap();
    let resuming = program.and("last-event-id", line.strip_prefix("id: ").unwrap());
    token_of(&cluster, 0, Role::Viewer).await;
    let mut stream = follow(&resuming, "").await.into_body().into_data_stream();
    until_kind(&mut stream, "user.created").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn events_and_audit_records_are_listed_by_subject() {
    let cluster = Cluster::start(1, &patient()).await;
    host(&cluster, 0, "host1", "127.0.0.1:1").await;
    let admin = Http::with_role(&cluster, 0, Role::Admin).await;
    for name in ["web", "db"] {
        admin
            .post("/vms", json!({"name": name, "kernel": "probe"}))
            .await
            .done();
    }
    for query in ["", "&after=0", "&limit=1"] {
        let page = admin.get(&format!("/events?subject=vm/web{query}")).await.done();
        let events = page["items"].as_array().unwrap();
        assert!(
            !events.is_empty() && events.iter().all(|event| event["subject"] == "vm/web"),
            "{page}"
        );
    }

    let mut stream = follow(&admin, "?subject=vm/web")
        .await
        .into_body()
        .into_data_stream();
    for name in ["db", "web", "web"] {
        admin
            .patch(&format!("/vms/{name}"), json!({"restart": "never"}))
            .await
            .done();
    }
    let seq = until_kind(&mut stream, "vm.availability").await;
    let streamed = admin
        .get(&format!("/events?after={}&limit=1", seq - 1))
        .await
        .done();
    assert_eq!(streamed["items"][0]["subject"], "vm/web");

    let records = admin.get("/audit?subject=vm/web").await.done()["items"].take();
    let change = json!({"subject": "vm/web", "field": "restart", "old": "auto", "new": "never"});
    assert_eq!(records[1]["changes"], json!([change]));
    assert_eq!(
        [&records[0]["unchanged"], &records[1]["unchanged"]],
        [true, false]
    );
    for path in ["/events?subject=web", "/audit?subject=vms/web"] {
        let (code, field) = admin.get(path).await.refusal(400);
        assert_eq!([code, field], ["invalid_argument", "subject"]);
    }
    let viewer = Http::with_role(&cluster, 0, Role::Viewer).await;
    viewer.get("/events").await.done();
    assert_eq!(viewer.get("/audit").await.refusal(403).0, "denied");
}
