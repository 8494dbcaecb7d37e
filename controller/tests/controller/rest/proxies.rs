//! Reverse proxy options. The tests simulate the proxy; real proxies are tested in chaos-tests/operators.

use std::time::Duration;

use axum::http::Method;
use drover_controller::config::Config;
use drover_proto::v1::Role;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::events::follow;
use super::guest::running_vm;
use super::socket::{open, upgrading};
use crate::support::http::{Http, PASSWORD, token_of};
use crate::support::{Cluster, Files, patient, soon};

/// Per-address connection limit, as in the controller's `API_CONNECTIONS`.
const PER_ADDRESS_MAX: usize = 256;

fn config_with(key: &str, value: Value) -> Value {
    let mut config = patient();
    config[key] = value;
    config
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_logins_delay_only_their_client_and_set_retry_after() {
    let cluster = Cluster::start(3, &config_with("trusted_proxies", json!(["127.0.0.0/8"]))).await;
    token_of(&cluster, 0, Role::Viewer).await;
    let proxy =
        Http::anonymous(&cluster, (cluster.leader().await + 1) % 3).and("content-type", "application/json");
    let clumsy = proxy.and("x-forwarded-for", "192.0.2.1");
    for (path, typo) in [
        ("/api/v1/session", r#"{"user": "a", "password": "typo"}"#),
        (
            "/redfish/v1/SessionService/Sessions",
            r#"{"UserName": "b", "Password": "typo"}"#,
        ),
    ] {
        let refused = soon("a pause of more than a second", async {
            loop {
                let reply = clumsy.call(Method::POST, path, typo).await;
                if reply.status == 429 && !reply.text.contains("after 1 s") {
                    return reply;
                }
                sleep(Duration::from_millis(50)).await;
            }
        })
        .await;
        let seconds = refused.headers["retry-after"].to_str().unwrap();
        assert!(
            refused.text.contains(&format!("after {seconds} s")),
            "{refused:?}"
        );
    }
    let right = json!({"user": "role-viewer-c1", "password": PASSWORD});
    proxy
        .and("x-forwarded-for", "192.0.2.2")
        .post("/session", right)
        .await
        .done();
}

#[tokio::test(flavor = "multi_thread")]
async fn each_client_of_a_proxy_has_its_own_limit_of_streams() {
    let cluster = Cluster::start(1, &config_with("trusted_proxies", json!(["127.0.0.1"]))).await;
    let (_guest, proxy) = running_vm(&cluster, 0).await;
    let busy = proxy.and("x-forwarded-for", "192.0.2.1");
    let console = open(&busy, "/vms/web/console").await.unwrap();
    let mut streams = Vec::new();
    for _ in 1..PER_ADDRESS_MAX {
        streams.push(follow(&busy, "").await);
    }
    assert!(streams.iter().all(|stream| stream.status() == 200));
    assert_eq!(busy.get("/vms").await.refusal(429).0, "too_many_requests");
    proxy.and("x-forwarded-for", "192.0.2.2").get("/vms").await.done();
    drop(console);
    soon("a free place", async {
        while busy.get("/vms").await.status != 200 {}
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_console_opens_from_a_public_origin_only() {
    let config = config_with("public_origins", json!(["https://Drover.example.org:443/"]));
    let cluster = Cluster::start(1, &config).await;
    let _running = running_vm(&cluster, 0).await;
    let cookie = token_of(&cluster, 0, Role::Admin)
        .await
        .replacen("drover_", "__Host-drover=", 1);
    let page = |origin| {
        Http::anonymous(&cluster, 0)
            .and("cookie", &cookie)
            .and("origin", origin)
    };
    open(&page("https://drover.example.org"), "/vms/web/console")
        .await
        .unwrap();
    for foreign in ["https://drover.example.org:8443", "http://drover.example.org"] {
        let reply = upgrading(&page(foreign)).get("/vms/web/console").await;
        assert_eq!(reply.refusal(403).0, "denied");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn hsts_has_the_configured_age() {
    let cluster = Cluster::start(1, &config_with("hsts_max_age_s", json!(600))).await;
    let page = Http::anonymous(&cluster, 0).call(Method::GET, "/", "").await;
    assert_eq!(page.headers["strict-transport-security"], "max-age=600");
}

#[tokio::test]
async fn invalid_option_error_names_the_key_and_value() {
    for (key, value) in [
        ("trusted_proxies", "proxy.example.org"),
        ("public_origins", "drover.example.org"),
        ("public_origins", "http://drover.example.org"),
        ("public_origins", "https://example.org/drover"),
        ("public_origins", "https://*.example.org"),
    ] {
        let (files, _) = Files::new(1, &config_with(key, json!([value]))).await;
        let error = Config::load(&files.config_file(0)).unwrap_err().to_string();
        assert!(
            error.contains(&format!("{key} has {value:?}, expected")),
            "{error}"
        );
    }
}
