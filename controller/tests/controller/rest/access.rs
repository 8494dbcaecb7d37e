//! Tests browser sessions, cross-site request protection, and token revocation.

use axum::http::{Method, StatusCode};
use drover_proto::v1::controller_client::ControllerClient;
use drover_proto::v1::{ListVmsRequest, Role};
use drover_state::State;
use drover_state::levels::FEATURE_LEVEL;
use serde_json::{Value, json};
use tonic::transport::{Certificate, ClientTlsConfig, Endpoint};

use super::files::status_without_body;
use crate::support::http::{Http, PASSWORD, Reply, token_of};
use crate::support::{Cluster, name, patient, soon, until};

#[tokio::test(flavor = "multi_thread")]
async fn last_admin_cannot_lock_itself_out_by_rest_or_redfish() {
    let (_cluster, admin) = with_admin().await;
    let users = admin.get("/users?consistent=true").await.done();
    let name = users["items"][0]["name"].as_str().unwrap();
    let user = format!("/api/v1/users/{name}");
    let account = format!("/redfish/v1/AccountService/Accounts/{name}");
    let with_json = admin.and("content-type", "application/json");
    for (method, path, body) in [
        (Method::PATCH, &user, r#"{"disabled": true}"#),
        (Method::PATCH, &user, r#"{"roles": []}"#),
        (Method::PATCH, &user, r#"{"password": null}"#),
        (Method::DELETE, &user, ""),
        (Method::PATCH, &account, r#"{"Enabled": false}"#),
        (Method::PATCH, &account, r#"{"RoleId": "Operator"}"#),
        (Method::DELETE, &account, ""),
    ] {
        let reply = with_json.call(method, path, body).await;
        assert_eq!(reply.status, 400, "{path} {body}");
        assert!(reply.text.contains("last administrator"), "{}", reply.text);
    }
    let bob = json!({"name": "bob", "roles": [{"role": "admin"}], "password": PASSWORD});
    admin.post("/users", bob).await.done();
    admin.delete(&format!("/users/{name}")).await.done();
}

/// A cluster at the newest feature level, and its administrator.
async fn with_admin() -> (Cluster, Http) {
    let cluster = Cluster::start(1, &patient()).await;
    let admin = Http::with_role(&cluster, 0, Role::Admin).await;
    let has_level = || (cluster.node(0).read(State::feature_level) >= FEATURE_LEVEL).then_some(());
    until("the feature level", has_level).await;
    (cluster, admin)
}

async fn browser_of_ada(cluster: &Cluster, password: &str) -> Http {
    let anonymous = Http::anonymous(cluster, 0);
    let credentials = json!({"user": "ada", "password": password});
    let reply = anonymous.post("/session", credentials).await;
    reply.done();
    let cookie = reply.headers["set-cookie"].to_str().unwrap();
    let (session, _) = cookie.split_once(';').unwrap();
    anonymous
        .and("cookie", session)
        .and("sec-fetch-site", "same-origin")
}

async fn change_password(http: &Http, current: &str, new: &str) -> Reply {
    let change = json!({"current_password": current, "new_password": new});
    http.post("/session/password", change).await
}

#[tokio::test(flavor = "multi_thread")]
async fn viewer_of_a_team_changes_its_own_password() {
    const NEW: &str = "staple the other horse";
    let (cluster, admin) = with_admin().await;
    let ada = json!({"name": "ada", "roles": [{"role": "viewer", "vms": "team=web"}], "password": PASSWORD});
    admin.post("/users", ada).await.done();
    let token = admin.post("/tokens", json!({"user": "ada"})).await.done();
    let program = Http::with_token(&cluster, 0, token["text"].as_str().unwrap()).await;
    let own = browser_of_ada(&cluster, PASSWORD).await;
    let other = browser_of_ada(&cluster, PASSWORD).await;

    let wrong = change_password(&own, "a wrong password", NEW).await;
    assert_eq!(wrong.refusal(400).1, "current_password");
    let empty = change_password(&own, PASSWORD, "").await;
    assert_eq!(empty.refusal(400).1, "new_password");
    let retried = own.and("idempotency-key", "change-1");
    for _ in 0..2 {
        assert_eq!(
            change_password(&retried, PASSWORD, NEW).await.done()["name"],
            "ada"
        );
    }

    let audit = admin.get("/audit?limit=1").await.done();
    assert_eq!(audit["items"][0]["action"], "ChangePassword");
    assert!(!audit.to_string().contains("argon2"), "{audit}");
    own.get("/session").await.done();
    program.get("/session").await.done();
    assert_eq!(other.get("/session").await.status, StatusCode::UNAUTHORIZED);
    browser_of_ada(&cluster, NEW).await;
    let old = json!({"user": "ada", "password": PASSWORD});
    Http::anonymous(&cluster, 0)
        .post("/session", old)
        .await
        .refusal(401);
}

#[tokio::test(flavor = "multi_thread")]
async fn token_neither_guesses_a_password_nor_sets_a_first_one() {
    let (cluster, admin) = with_admin().await;
    let script = json!({"name": "script", "roles": [{"role": "viewer"}]});
    admin.post("/users", script).await.done();
    let token = admin.post("/tokens", json!({"user": "script"})).await.done();
    let program = Http::with_token(&cluster, 0, token["text"].as_str().unwrap()).await;
    assert_eq!(
        change_password(&program, "", PASSWORD).await.refusal(403).0,
        "denied"
    );

    let guess = async || change_password(&admin, "a wrong password", PASSWORD).await;
    let delayed = soon("a delay after wrong passwords", async {
        loop {
            let reply = guess().await;
            if reply.status != StatusCode::BAD_REQUEST {
                return reply;
            }
        }
    });
    assert_eq!(delayed.await.refusal(429).0, "too_many_attempts");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_browser_logs_in_and_other_pages_cannot_use_its_session() {
    let cluster = Cluster::start(3, &patient()).await;
    let leader = cluster.leader().await;
    let near = (leader + 1) % 3;
    token_of(&cluster, near, Role::Operator).await;
    let anonymous = Http::anonymous(&cluster, near);
    let user = format!("role-operator-{}", name(near));
    let reply = anonymous
        .post("/session", json!({"user": user, "password": PASSWORD}))
        .await;
    assert_eq!(reply.done()["user"], user.as_str());
    let cookie = reply.headers["set-cookie"].to_str().unwrap();
    let (session, attributes) = cookie.split_once(';').unwrap();
    assert!(session.starts_with("__Host-drover="), "{cookie}");
    for attribute in ["Secure", "HttpOnly", "SameSite=Strict", "Path=/"] {
        assert!(attributes.contains(attribute), "{cookie}");
    }
    assert!(
        !reply.text.contains(session.split_once('=').unwrap().1),
        "no script can read the secret"
    );

    let browser = anonymous.and("cookie", session);
    assert_eq!(browser.get("/vms").await.status, StatusCode::OK);
    let cordon = async |http: &Http| http.post("/vms/none/stop", Value::Null).await;
    assert_eq!(cordon(&browser).await.refusal(403).0, "denied");
    assert_eq!(
        cordon(&browser.and("sec-fetch-site", "cross-site"))
            .await
            .refusal(403)
            .0,
        "denied"
    );
    assert_eq!(
        cordon(&browser.and("origin", "https://other.example"))
            .await
            .refusal(403)
            .0,
        "denied"
    );
    let own = browser.and("origin", format!("https://{}", browser.addr));
    assert_eq!(cordon(&own).await.refusal(404).0, "vm_not_found");
    let page = browser.and("sec-fetch-site", "same-origin");
    assert_eq!(cordon(&page).await.refusal(404).0, "vm_not_found");
    let console = browser.and("upgrade", "websocket").and("connection", "upgrade");
    for path in ["/vms/none/console", "/vms/none/ports/7"] {
        assert_eq!(console.get(path).await.refusal(403).0, "denied");
    }
    assert_eq!(status_without_body(&browser, "/images/a.raw", 1).await, 403);

    let out = page.delete("/session").await;
    out.done();
    assert!(out.headers["set-cookie"].to_str().unwrap().contains("Max-Age=0"));
    soon("the session's end", async {
        while browser.get("/vms").await.status != StatusCode::UNAUTHORIZED {
            tokio::task::yield_now().await;
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn grpc_service_accepts_a_token_on_the_rest_port() {
    let cluster = Cluster::start(1, &patient()).await;
    let token = token_of(&cluster, 0, Role::Viewer).await;
    let http = Http::with_token(&cluster, 0, &token).await;
    let certificate = std::fs::read(cluster.files.home(0).join("data/api/cert.pem")).unwrap();
    let tls = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(certificate));
    let endpoint = Endpoint::from_shared(format!("https://{}", http.addr)).unwrap();
    let channel = endpoint.tls_config(tls).unwrap().connect_lazy();
    let bearer: tonic::metadata::MetadataValue<_> = format!("Bearer {token}").parse().unwrap();
    let mut client =
        ControllerClient::with_interceptor(channel.clone(), move |mut request: tonic::Request<()>| {
            request.metadata_mut().insert("authorization", bearer.clone());
            Ok(request)
        });
    let request = ListVmsRequest::default();
    client.list_vms(request.clone()).await.unwrap();
    let refused = ControllerClient::new(channel)
        .list_vms(request)
        .await
        .unwrap_err();
    assert_eq!(refused.code(), tonic::Code::Unauthenticated);
    let hidden = http.call(Method::POST, "/drover.v1.Fleet/Heartbeat", "").await;
    assert_eq!(
        hidden.status,
        StatusCode::METHOD_NOT_ALLOWED,
        "agents have no business here"
    );
}
