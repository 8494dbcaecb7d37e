//! No route acts on a request with a query parameter or a body key that it does not know.

use std::collections::BTreeSet;

use axum::http::{Method, StatusCode};
use drover_proto::v1::Role;
use serde_json::{Value, json};

use crate::support::http::Http;
use crate::support::{Cluster, patient};

/// The method, the path below the API prefix, and the description of every route.
fn routes(document: &Value) -> Vec<(Method, String, &Value)> {
    let mut routes = Vec::new();
    for (path, item) in document["paths"].as_object().unwrap() {
        let path = path.replace(['{', '}'], "").replace("/api/v1", "");
        let operations = item.as_object().unwrap().iter();
        for (method, operation) in operations.filter(|(key, _)| *key != "parameters") {
            routes.push((method.to_uppercase().parse().unwrap(), path.clone(), operation));
        }
    }
    assert!(routes.len() > 100, "{}", routes.len());
    routes
}

#[tokio::test(flavor = "multi_thread")]
async fn every_route_refuses_unknown_parameters_and_keys() {
    let cluster = Cluster::start(1, &patient()).await;
    let admin = Http::with_role(&cluster, 0, Role::Admin).await;
    let document = admin.get("/openapi.json").await.done();
    let audit = admin.get("/audit").await.done();
    let refusal = ("invalid_argument".to_owned(), "pretend".to_owned());
    for (method, path, operation) in routes(&document) {
        let with_query = format!("{path}?pretend=true");
        let reply = admin.change(method.clone(), &with_query, Value::Null).await;
        assert_eq!(reply.refusal(400), refusal, "{method} {path}");
        let is_upload = !operation["requestBody"]["content"]["application/octet-stream"].is_null();
        if method != Method::GET && !is_upload {
            // Some routes have a number or a word of their own in the path, which is checked before the body.
            let path = path
                .replace("/protocol/port", "/tcp/80")
                .replace("/kind/", "/image/");
            // The same goes for a parameter that is required.
            let query = if method == Method::DELETE && path == "/silences" {
                "?subject=vm/db"
            } else {
                ""
            };
            let path = path + query;
            let reply = admin
                .change(method.clone(), &path, json!({"pretend": true}))
                .await;
            assert_eq!(reply.refusal(400), refusal, "{method} {path}");
        }
    }
    assert_eq!(admin.get("/audit").await.done(), audit);
}

#[tokio::test(flavor = "multi_thread")]
async fn deletion_with_unknown_parameter_deletes_nothing() {
    let cluster = Cluster::start(1, &patient()).await;
    let admin = Http::with_role(&cluster, 0, Role::Admin).await;
    super::host(&cluster, 0, "host1", "127.0.0.1:9").await;
    admin
        .post("/vms", json!({"name": "db", "kernel": "probe"}))
        .await
        .done();
    for query in ["dry_run=true", "dry_run", "&dry%5Frun=&"] {
        let reply = admin.delete(&format!("/vms/db?{query}")).await;
        assert_eq!(reply.refusal(400).1, "dry_run", "{query}");
    }
    assert_eq!(admin.get("/vms/db").await.done()["deleting"], false);
    let reply = admin.get("/vms?limit=1&stat=running").await;
    assert!(reply.text.contains("expected one of state, "), "{}", reply.text);
    let head = admin.call(Method::HEAD, "/api/v1/vms?limit=1", "").await;
    assert_eq!(head.status, StatusCode::OK);
    admin.change(Method::DELETE, "/vms/db?", json!({})).await.done();
}

#[tokio::test(flavor = "multi_thread")]
async fn refusal_of_a_huge_key_is_one_bounded_line() {
    let cluster = Cluster::start(1, &patient()).await;
    let admin = Http::with_role(&cluster, 0, Role::Admin).await;
    let key = format!("a\n{}", "k".repeat(250_000));
    let reply = admin.post("/vms", json!({key: true})).await;
    assert!(reply.text.len() < 6_000, "{}", reply.text.len());
    let (code, field) = reply.refusal(400);
    assert_eq!(code, "invalid_argument");
    assert!(field.starts_with("a\\nk"), "{field}");
}

#[tokio::test(flavor = "multi_thread")]
async fn routes_outside_the_api_ignore_unknown_parameters() {
    let cluster = Cluster::start(1, &patient()).await;
    let anonymous = Http::anonymous(&cluster, 0);
    for path in ["/", "/healthz", "/sso", "/redfish/v1"] {
        let reply = anonymous.call(Method::GET, &format!("{path}?other=1"), "").await;
        assert_eq!(reply.status, StatusCode::OK, "{path}");
    }
}

/// `#[serde(deny_unknown_fields)]` shows as `additionalProperties: false`.
#[tokio::test(flavor = "multi_thread")]
async fn every_object_in_a_request_refuses_unknown_keys() {
    let cluster = Cluster::start(1, &patient()).await;
    let viewer = Http::with_role(&cluster, 0, Role::Viewer).await;
    let document = viewer.get("/openapi.json").await.done();
    let bodies = routes(&document).into_iter();
    let mut unchecked: Vec<&Value> = bodies.map(|(.., operation)| &operation["requestBody"]).collect();
    let mut named = BTreeSet::new();
    while let Some(value) = unchecked.pop() {
        if let Some(name) = value["$ref"].as_str().filter(|name| named.insert(*name)) {
            unchecked.push(document.pointer(&name[1..]).unwrap());
        }
        if value["type"] == "object" {
            // A map has the schema of its values there.
            let others = &value["additionalProperties"];
            let is_map = others.is_object() && value["properties"].is_null();
            assert!(*others == false || is_map, "it takes unknown keys: {value}");
        }
        unchecked.extend(value.as_array().into_iter().flatten());
        unchecked.extend(value.as_object().into_iter().flat_map(|object| object.values()));
    }
    assert!(named.len() > 50, "{named:?}");
}
