//! Tests downloads of volumes.

use axum::body::to_bytes;
use axum::http::{Method, StatusCode};
use drover_proto::v1::Role;
use serde_json::json;

use super::files::download;
use super::guest::running_vm;
use super::host;
use crate::api::{ENDLESS_EXPORTS, EXPORT_MAY_END, serve_console};
use crate::support::http::Http;
use crate::support::{Cluster, patient, soon};

const MIB: u64 = 1 << 20;

async fn create_volume(program: &Http, name: &str) {
    let new = json!({"name": name, "size_bytes": MIB});
    program.post("/volumes", new).await.done();
}

#[tokio::test(flavor = "multi_thread")]
async fn volume_download_fails_if_the_volume_is_resized_meanwhile() {
    let cluster = Cluster::start(3, &patient()).await;
    let leader = cluster.leader().await;
    host(&cluster, leader, "host1", &serve_console(&cluster, "host1").await).await;
    let at_leader = Http::with_role(&cluster, leader, Role::Operator).await;
    let at_follower = Http::with_role(&cluster, (leader + 1) % 3, Role::Operator).await;
    create_volume(&at_leader, "slow").await;
    let answer = at_follower
        .send(Method::GET, "/api/v1/volumes/slow/content", "")
        .await;
    assert_eq!(answer.status(), StatusCode::OK);
    assert_eq!(answer.headers()["content-length"], "5");
    let larger = json!({"size_bytes": 2 * MIB});
    at_leader.patch("/volumes/slow", larger).await.done();
    // The download must fail even if the follower has not yet applied the resize.
    EXPORT_MAY_END.notify_one();
    let body = soon("the end", to_bytes(answer.into_body(), usize::MAX)).await;
    assert!(body.is_err(), "{body:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_host_that_is_too_old_to_export_is_skipped() {
    let cluster = Cluster::start(1, &patient()).await;
    let (_, program) = running_vm(&cluster, 0).await;
    create_volume(&program, "data").await;
    let refused = program.get("/volumes/data/content").await;
    assert_eq!(refused.json()["error"]["code"], "protocol_version");
    host(&cluster, 0, "host2", &serve_console(&cluster, "host2").await).await;
    assert_eq!(download(&program, "/volumes/data/content").await.1, "qcow2");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_an_operator_of_its_vm_downloads_a_volume() {
    let cluster = Cluster::start(1, &patient()).await;
    host(&cluster, 0, "host1", &serve_console(&cluster, "host1").await).await;
    let admin = Http::with_role(&cluster, 0, Role::Admin).await;
    for team in ["web", "db", "mail"] {
        create_volume(&admin, team).await;
        let new = json!({
            "name": team, "kernel": "probe", "memory_mib": 64, "labels": [format!("team={team}")],
            "disks": [{"volume": team}],
        });
        admin.post("/vms", new).await.done();
    }
    let roles = json!([{"role": "operator", "vms": "team=web"}, {"role": "vm-user", "vms": "team=db"}]);
    admin
        .post("/users", json!({"name": "ada", "roles": roles}))
        .await
        .done();
    let token = admin.post("/tokens", json!({"user": "ada"})).await.done();
    let ada = Http::with_token(&cluster, 0, token["text"].as_str().unwrap()).await;
    assert_eq!(download(&ada, "/volumes/web/content").await.1, "qcow2");
    for (path, status, code) in [
        ("/volumes/db/content", 403, "denied"),
        ("/volumes/mail/content", 404, "volume_not_found"),
        (
            "/volumes/web/content?snapshot=mail/nightly",
            404,
            "snapshot_not_found",
        ),
    ] {
        assert_eq!(ada.get(path).await.refusal(status).0, code, "{path}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_volume_downloads_are_limited_per_caller() {
    let cluster = Cluster::start(1, &patient()).await;
    host(&cluster, 0, "host1", &serve_console(&cluster, "host1").await).await;
    let admin = Http::with_role(&cluster, 0, Role::Admin).await;
    create_volume(&admin, "endless").await;
    create_volume(&admin, "data").await;
    let new = json!({"name": "ada", "roles": [{"role": "operator"}]});
    admin.post("/users", new).await.done();
    let token = admin.post("/tokens", json!({"user": "ada"})).await.done();
    let ada = Http::with_token(&cluster, 0, token["text"].as_str().unwrap()).await;
    let mut unread = Vec::new();
    for _ in 0..8 {
        unread.push(ada.send(Method::GET, "/api/v1/volumes/endless/content", "").await);
    }
    assert!(unread.iter().all(|answer| answer.status() == StatusCode::OK));
    assert_eq!(
        ada.get("/volumes/data/content").await.refusal(409).0,
        "device_busy"
    );
    assert_eq!(download(&admin, "/volumes/data/content").await.1, "qcow2");

    admin.delete("/users/ada").await.done();
    let closed = soon("the agent's streams to close", ENDLESS_EXPORTS.acquire_many(8)).await;
    assert!(closed.is_ok());
}
