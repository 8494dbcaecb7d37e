//! Tests browser sessions, cross-site request protection, and token revocation.

use axum::http::{Method, StatusCode};
use drover_proto::v1::controller_client::ControllerClient;
use drover_proto::v1::{ListVmsRequest, Role};
use drover_state::State;
use drover_state::levels::LAST_ADMIN;
use serde_json::{Value, json};
use tonic::transport::{Certificate, ClientTlsConfig, Endpoint};

use super::files::status_without_body;
use crate::support::http::{Http, PASSWORD, token_of};
use crate::support::{Cluster, name, patient, soon, until};

#[tokio::test(flavor = "multi_thread")]
async fn last_admin_cannot_lock_itself_out_by_rest_or_redfish() {
    let cluster = Cluster::start(1, &patient()).await;
    let admin = Http::with_role(&cluster, 0, Role::Admin).await;
    let has_level = || (cluster.node(0).read(State::feature_level) >= LAST_ADMIN).then_some(());
    until("the feature level", has_level).await;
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
