//! Tests roles, errors and secrets of the controller, BMC and CA routes. `routes` tests the successful calls.

use axum::http::header::AUTHORIZATION;
use axum::http::{HeaderMap, Method, StatusCode};
use axum::{Json, Router};
use drover_capabilities::reserved_addr;
use drover_pki::ClusterCa;
use drover_proto::v1::Role;
use serde_json::{Value, json};
use tokio::net::TcpListener;

use super::host;
use super::log::Log;
use crate::support::http::Http;
use crate::support::{CLUSTER, Cluster, patient};

/// Serves a fake BMC of a powered-on machine (user root, password calvin). Returns the request body that sets it.
pub async fn serve_bmc() -> Value {
    serve_bmc_with(|_| Value::Null).await
}

/// Like [`serve_bmc`]. `on_request` sees the method of each request, and returns the system's serial number.
pub async fn serve_bmc_with(on_request: impl Fn(Method) -> Value + Clone + Send + Sync + 'static) -> Value {
    let system = move |method: Method, headers: HeaderMap| async move {
        if headers[AUTHORIZATION] != "Basic cm9vdDpjYWx2aW4=" {
            return Err(StatusCode::UNAUTHORIZED);
        }
        let actions = json!({"#ComputerSystem.Reset": {"target": "/reset"}});
        Ok(Json(
            json!({"PowerState": "On", "Actions": actions, "SerialNumber": on_request(method)}),
        ))
    };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/redfish/v1/Systems/1", listener.local_addr().unwrap());
    let router: Router = Router::new().fallback(system);
    tokio::spawn(axum::serve(listener, router).into_future());
    json!({"url": url, "user": "root", "password": "calvin"})
}

/// The request body that sets `ca` as the cluster's certificate authority.
pub fn authority(ca: &ClusterCa) -> Value {
    json!({"certificate": ca.cert_pem(), "chain": ca.chain_pem(), "key": ca.key_pem()})
}

/// `body` with another value for `key`.
fn with(body: &Value, key: &str, value: &str) -> Value {
    let mut changed = body.clone();
    changed[key] = value.into();
    changed
}

async fn cluster_with_host() -> (Cluster, Http) {
    let cluster = Cluster::start(1, &patient()).await;
    host(&cluster, 0, "host1", "127.0.0.1:1").await;
    let admin = Http::with_role(&cluster, 0, Role::Admin).await;
    (cluster, admin)
}

#[tokio::test(flavor = "multi_thread")]
async fn an_operator_may_not_administer_the_cluster() {
    let (cluster, _) = cluster_with_host().await;
    let operator = Http::with_role(&cluster, 0, Role::Operator).await;
    let addr = reserved_addr();
    for (method, path, body) in [
        (Method::POST, "/controllers", json!({"name": "c2", "addr": addr})),
        (Method::PATCH, "/controllers/c1", json!({"addr": addr})),
        (Method::DELETE, "/controllers/c1", Value::Null),
        (Method::POST, "/hosts/host1/bmc", serve_bmc().await),
        (Method::DELETE, "/hosts/host1/bmc", Value::Null),
        (Method::POST, "/cluster/authority", authority(&cluster.files.ca)),
        (Method::GET, "/cluster/backup", Value::Null),
        (Method::GET, "/cluster/backup?stale=true", Value::Null),
        (Method::POST, "/cluster/end-recovery", Value::Null),
    ] {
        let reply = operator.change(method, path, body).await;
        assert_eq!(reply.refusal(403).0, "denied", "{path}");
    }
    let viewer = Http::with_role(&cluster, 0, Role::Viewer).await;
    assert_eq!(
        viewer.get("/cluster/balance-plan").await.done()["items"],
        json!([])
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_changes_of_controllers_are_refused() {
    let (_cluster, admin) = cluster_with_host().await;
    let new = json!({"name": "c2", "addr": reserved_addr()});
    for (key, value, status) in [
        ("name", "c1", 400),
        ("addr", "nowhere", 400),
        ("replaces", "c9", 404),
    ] {
        let refused = admin.post("/controllers", with(&new, key, value)).await;
        assert_eq!(refused.refusal(status).1, key);
    }
    let refused = admin.patch("/controllers/c1", json!({"addr": "nowhere"})).await;
    assert_eq!(refused.refusal(400).1, "addr");
    let refused = admin.delete("/controllers/c9").await;
    assert_eq!(refused.refusal(404).0, "controller_not_found");
    let refused = admin.delete("/controllers/c1").await;
    assert_eq!(refused.refusal(409).0, "controller_needed");
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_settings_and_shutdowns_are_refused() {
    let (_cluster, admin) = cluster_with_host().await;
    for (key, value) in [
        ("lease_ms", 0),
        ("lease_ms", u64::MAX),
        ("start_delay_ms", u64::MAX),
        ("fence_after_ms", 1),
        ("fence_after_ms", u64::MAX),
    ] {
        let refused = admin.patch("/cluster/settings", json!({key: value})).await;
        assert_eq!(refused.refusal(400).1, key);
    }
    for value in [0, u64::MAX] {
        let refused = admin
            .post("/cluster/shutdown", json!({"force_after_ms": value}))
            .await;
        assert_eq!(refused.refusal(400).1, "force_after_ms");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn witnesses_and_the_automatic_fence_are_set_and_shown() {
    let (_cluster, admin) = cluster_with_host().await;
    let change = json!({"witnesses": {"mode": "none"}, "fence_after_ms": 120_000});
    let changed = admin.patch("/cluster/settings", change).await.done();
    assert_eq!(changed["settings"]["fence_after_ms"], 120_000);
    assert_eq!(
        changed["availability"]["witness_choice"],
        json!({"mode": "none", "hosts": []})
    );
    for choice in [
        json!({"mode": "inherited"}),
        json!({"mode": "named"}),
        json!({"mode": "hosts", "hosts": ["host1"]}),
    ] {
        let refused = admin
            .patch("/cluster/settings", json!({"witnesses": choice}))
            .await;
        assert_eq!(refused.refusal(400).0, "invalid_argument");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn retried_controller_removal_returns_the_original_response() {
    let (_cluster, admin) = cluster_with_host().await;
    let new = json!({"name": "c2", "addr": reserved_addr()});
    admin.post("/controllers", new.clone()).await.done();
    let keyed = admin.and("idempotency-key", "remove");
    let removal = async || {
        keyed.delete("/controllers/c2").await.done()["members"]
            .as_array()
            .unwrap()
            .len()
    };
    assert_eq!(removal().await, 1);
    assert_eq!(removal().await, 1);
    let refused = admin.delete("/controllers/c2").await;
    assert_eq!(refused.refusal(404).0, "controller_not_found");

    admin.post("/controllers", new).await.done();
    assert_eq!(removal().await, 2, "the new c2 stays");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bmc_that_cannot_be_used_is_refused() {
    let (_cluster, admin) = cluster_with_host().await;
    let bmc = serve_bmc().await;
    for (key, value, status, code) in [
        ("password", "hobbes", 409, "bmc_failed"),
        ("url", "", 400, "invalid_argument"),
        ("certificate", "not for http", 400, "invalid_argument"),
    ] {
        let refused = admin.post("/hosts/host1/bmc", with(&bmc, key, value)).await;
        assert_eq!(refused.refusal(status).0, code, "{key}");
    }
    let refused = admin.post("/hosts/host9/bmc", bmc).await;
    assert_eq!(refused.refusal(404).0, "host_not_found");
    assert_eq!(admin.get("/hosts/host1").await.done()["bmc"], Value::Null);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_malformed_or_foreign_authority_is_refused() {
    let (cluster, admin) = cluster_with_host().await;
    let own = authority(&cluster.files.ca);
    let foreign = ClusterCa::create(CLUSTER).unwrap();
    for (body, status) in [
        (with(&own, "certificate", "text"), 400),
        (with(&own, "key", &foreign.key_pem()), 400),
        (authority(&foreign), 403),
    ] {
        admin.post("/cluster/authority", body).await.refusal(status);
    }
    assert_eq!(admin.get("/cluster").await.done()["renews_certificates"], false);
}

#[tokio::test(flavor = "multi_thread")]
async fn no_answer_or_log_contains_a_bmc_password_or_the_key_of_the_authority() {
    let log = Log::capture();
    let (cluster, admin) = cluster_with_host().await;
    let replies = [
        admin.post("/hosts/host1/bmc", serve_bmc().await).await,
        admin
            .post("/cluster/authority", authority(&cluster.files.ca))
            .await,
        admin.get("/audit").await,
        admin.get("/events?after=0").await,
    ];
    let mut shown = log.text();
    for reply in replies {
        shown += &reply.done().to_string();
    }
    let key = cluster.files.ca.key_pem();
    for secret in ["calvin", key.lines().nth(2).unwrap()] {
        assert!(!shown.contains(secret), "{secret}");
    }
}
