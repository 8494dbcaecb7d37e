//! Dry runs answer like the change itself, and change nothing.

use axum::http::{Method, StatusCode};
use drover_proto::Code;
use drover_proto::unary::Payload;
use drover_proto::v1::{self, Role};
use proptest::prelude::*;
use proptest::sample::select;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use serde_json::{Value, json};

use super::host;
use crate::support::callers::{fault, user};
use crate::support::http::Http;
use crate::support::{Cluster, patient};

/// A cluster with two hosts, and an administrator at a controller that forwards its requests.
async fn start() -> (Cluster, Http) {
    let cluster = Cluster::start(3, &patient()).await;
    let follower = (cluster.leader().await + 1) % 3;
    for name in ["host1", "host2"] {
        host(&cluster, follower, name, "127.0.0.1:1").await;
    }
    let admin = Http::with_role(&cluster, follower, Role::Admin).await;
    (cluster, admin)
}

/// Requests after which the leader starts no work on the objects.
fn request() -> impl Strategy<Value = (Method, String, Value)> {
    (select(vec!["a", "b"]), select(vec!["a", "b"]), 0..14_usize).prop_map(|(one, other, at)| {
        let (post, patch, delete, none) = (Method::POST, Method::PATCH, Method::DELETE, Value::Null);
        let (vm, label) = (format!("/vms/{one}"), format!("team={other}"));
        match at {
            0 | 1 => (post, "/vms".to_owned(), json!({"name": one, "kernel": "probe"})),
            2 => (patch, vm, json!({"restart": "never", "labels": {"team": other}})),
            3 => (patch, vm, json!({"protected": one == other})),
            4 => (post, vm + "/rename", json!({"name": other})),
            5 => (post, vm + "/stop", none),
            6 => (post, vm + "/disks", json!({"volume": other})),
            7 => (
                post,
                "/volumes".to_owned(),
                json!({"name": one, "size_bytes": 1 << 20}),
            ),
            8 => (
                post,
                "/users".to_owned(),
                json!({"name": one, "roles": [{"role": "viewer", "vms": label}]}),
            ),
            9 => (delete, format!("/users/{one}"), none),
            10 => (post, "/hosts/host1/cordon".to_owned(), none),
            11 => (post, "/hosts/host1/uncordon".to_owned(), none),
            12 => (post, "/quotas".to_owned(), json!({"label": label, "vcpus": 8})),
            _ => (
                patch,
                "/cluster/policy".to_owned(),
                json!({"failures_to_tolerate": u32::from(one == other)}),
            ),
        }
    })
}

/// Removes what depends on the time of a request, or on the controllers' connections.
fn timeless(value: &mut Value) {
    const KEYS: [&str; 6] = [
        "uuid",
        "content",
        "request_id",
        "applied",
        "members",
        "availability",
    ];
    match value {
        Value::Object(object) => {
            object.retain(|key, _| !key.ends_with("_ms") && !KEYS.contains(&key.as_str()));
            object.values_mut().for_each(timeless);
        }
        Value::Array(items) => items.iter_mut().for_each(timeless),
        _ => {}
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn random_dry_runs_equal_the_real_results_and_change_nothing() {
    let (_cluster, admin) = start().await;
    let requests = prop::collection::vec(request(), 80).new_tree(&mut TestRunner::deterministic());
    let requests = requests.unwrap().current();
    let stored = async || {
        let mut all = Vec::new();
        for path in ["/vms?consistent=true", "/users?consistent=true", "/audit?limit=1"] {
            all.push(admin.get(path).await.done());
        }
        all
    };
    let mut accepted = 0;
    for (number, (method, path, body)) in requests.into_iter().enumerate() {
        let keyed = admin.and("idempotency-key", format!("key-{number}"));
        let before = stored().await;
        let dry = keyed
            .change(method.clone(), &format!("/dry-run{path}"), body.clone())
            .await;
        assert_eq!(stored().await, before, "{method} {path}");
        let real = keyed.change(method.clone(), &path, body).await;
        let (mut expected, mut found) = (dry.json(), real.json());
        let report = expected.as_object_mut().unwrap().remove("dry_run");
        timeless(&mut expected);
        timeless(&mut found);
        assert_eq!((dry.status, expected), (real.status, found), "{method} {path}");
        assert_eq!(report.is_some(), real.status == StatusCode::OK, "{method} {path}");
        if let Some(report) = report {
            let record = admin.get("/audit?limit=1").await.done()["items"][0].take();
            assert_eq!(record["request_id"], format!("key-{number}"));
            for key in ["changes", "unchanged"] {
                assert_eq!(report[key], record[key], "{method} {path}");
            }
            accepted += 1;
        }
    }
    assert!(accepted > 30, "{accepted}");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_described_routes_have_a_dry_run() {
    let (_cluster, admin) = start().await;
    let document = admin.get("/openapi.json").await.done();
    let audit = admin.get("/audit").await.done();
    let mut described = 0;
    for (path, item) in document["paths"].as_object().unwrap() {
        let path = path.replace(['{', '}'], "").replace("/api/v1", "/dry-run");
        let operations = item.as_object().unwrap().iter();
        for (method, operation) in operations.filter(|(key, _)| *key != "parameters") {
            let reply = admin
                .change(method.to_uppercase().parse().unwrap(), &path, Value::Null)
                .await;
            let has_one = operation["description"].to_string().contains("Dry run: ");
            assert_eq!(
                !reply.text.contains("no_dry_run"),
                has_one,
                "{method} {path}: {reply:?}"
            );
            described += usize::from(has_one);
        }
    }
    assert!(described > 80, "{described}");
    assert_eq!(admin.get("/audit").await.done(), audit);
}

#[tokio::test(flavor = "multi_thread")]
async fn dry_run_needs_the_role_returns_no_secret_and_contacts_nobody() {
    let (cluster, admin) = start().await;
    let token = admin
        .post("/dry-run/tokens", json!({"description": "ci"}))
        .await
        .done();
    assert_eq!([&token["text"], &token["token"]["description"]], ["", "ci"]);
    let export = json!({"name": "far", "export": "nbd://127.0.0.1:1/disk"});
    let refused = admin.post("/dry-run/volumes", export).await;
    assert_eq!(refused.refusal(400).0, "no_dry_run");
    let viewer = Http::with_role(&cluster, 0, Role::Viewer).await;
    let denied = viewer.post("/dry-run/hosts/host1/cordon", Value::Null).await;
    assert_eq!(denied.refusal(403).0, "denied");

    let step_down = v1::StepDownRequest::default().to_wire();
    for (method, request, code, field) in [
        ("StepDown", step_down, Code::NoDryRun, "method"),
        ("DryRun", Vec::new(), Code::NoDryRun, "method"),
        ("StopVm", vec![0xff], Code::InvalidArgument, "request"),
    ] {
        let method = method.to_owned();
        let refusal = fault(
            user(&cluster, 0)
                .dry_run(v1::DryRunRequest { method, request })
                .await,
        );
        assert_eq!((refusal.code, refusal.field.as_str()), (code, field));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn dry_run_of_a_new_vm_counts_those_that_admission_control_accepts() {
    let (_cluster, admin) = start().await;
    let policy = json!({"failures_to_tolerate": 1, "enforce": true});
    admin.patch("/cluster/policy", policy).await.done();
    let vm = |number: u64| json!({"name": format!("vm{number}"), "kernel": "probe", "memory_mib": 256, "start": true});
    let headroom = admin.post("/dry-run/vms", vm(0)).await.done()["dry_run"]["headroom"].take();
    assert_eq!(headroom["host_failures"], 1);
    let count = headroom["vms"].as_u64().unwrap();
    assert!(count > 1, "{headroom}");
    for number in 0..count {
        admin.post("/vms", vm(number)).await.done();
    }
    for path in ["/dry-run/vms", "/vms"] {
        assert_eq!(
            admin.post(path, vm(count)).await.json()["error"]["code"],
            "no_host_fits",
            "{path}"
        );
    }
}
