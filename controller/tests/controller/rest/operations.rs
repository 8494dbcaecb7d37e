//! Tests long-running operations, both cluster-driven and client-driven.

use drover_proto::v1::Role;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::support::http::Http;
use crate::support::scripted_host::{Host, ROUND};
use crate::support::{Cluster, patient, soon};

async fn registered_host(cluster: &Cluster) -> Host {
    let mut host = Host::new(&cluster.files, 1);
    host.spec.device_model = 10;
    host.register().await;
    host.work().await;
    host
}

/// Lets the host work until the object at `path` has this state, and returns the object.
async fn work_until(host: &mut Host, program: &Http, path: &str, state: &str) -> Value {
    soon(&format!("{path} is {state}"), async {
        loop {
            host.work().await;
            let object = program.get(path).await.done();
            if object["state"] == state {
                return object;
            }
            sleep(ROUND).await;
        }
    })
    .await
}

fn path_of(operation: &Value) -> String {
    format!("/operations/{}", operation["id"].as_str().unwrap())
}

/// Lists the IDs of the matching operations, with a page size of 1.
async fn listed(program: &Http, filter: &str) -> Value {
    let path = format!("/operations?limit=1&{filter}");
    let mut page = program.get(&path).await.done();
    let mut ids = Vec::new();
    loop {
        let items = page["items"].as_array().unwrap();
        ids.extend(items.iter().map(|operation| operation["id"].clone()));
        let Some(token) = page["next_page"].as_str() else {
            return ids.into();
        };
        page = program.get(&format!("{path}&page_token={token}")).await.done();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_clone_is_listed_and_can_be_cancelled() {
    let cluster = Cluster::start(1, &patient()).await;
    let program = Http::with_role(&cluster, 0, Role::Operator).await;
    let mut host = registered_host(&cluster).await;
    let vm = json!({"name": "web", "kernel": "probe", "memory_mib": 64, "start": true});
    program.post("/vms", vm).await.done();
    work_until(&mut host, &program, "/vms/web", "running").await;

    let (retrying, new) = (program.and("idempotency-key", "first"), json!({"name": "web2"}));
    let first = retrying.post("/vms/web/clone", new.clone()).await.done();
    assert_eq!(
        (&first["kind"], &first["state"]),
        (&json!("clone"), &json!("running"))
    );
    let repeated = retrying.post("/vms/web/clone", new.clone()).await.done();
    assert_eq!(repeated["id"], first["id"]);
    assert_eq!(listed(&program, "active=true").await, json!([first["id"]]));

    let cancel = format!("{}/cancel", path_of(&first));
    program.post(&cancel, Value::Null).await.done();
    let cancelled = work_until(&mut host, &program, &path_of(&first), "cancelled").await;
    assert_eq!(cancelled["reason"]["code"], "cancelled");
    assert_eq!(program.get("/snapshots").await.done()["items"], json!([]));
    assert_eq!(program.get("/vms/web2").await.refusal(404).0, "vm_not_found");
    assert_eq!(listed(&program, "active=true").await, json!([]));

    let second = program.post("/vms/web/clone", new).await.done();
    assert_eq!(
        listed(&program, "subject=vm/web").await,
        json!([second["id"], first["id"]])
    );
    assert_eq!(listed(&program, "subject=vm/other").await, json!([]));
    let refusal = program.get("/operations?subject=web").await.refusal(400);
    assert_eq!(refusal.0, "invalid_argument");
    let refusal = program.get("/operations?subject=a%22b").await;
    assert!(refusal.text.contains(r#"got \"a\\\"b\""#), "{}", refusal.text);
    work_until(&mut host, &program, &path_of(&second), "succeeded").await;
    work_until(&mut host, &program, "/vms/web2", "running").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_operation_removes_only_its_own_volume() {
    let cluster = Cluster::start(3, &patient()).await;
    // Call a follower, to check that it forwards the operation header to the leader.
    let near = (cluster.leader().await + 1) % 3;
    let program = Http::with_role(&cluster, near, Role::Operator).await;
    let mut host = registered_host(&cluster).await;
    let new = json!({"kind": "vm-creation", "vm": "web", "idle_timeout_ms": 3_600_000});
    let operation = program.post("/operations", new).await.done();
    let inside = program.and("drover-operation", operation["id"].as_str().unwrap());
    let volume = |name: &str| json!({"name": name, "size_bytes": 1 << 20});
    inside.post("/volumes", volume("root")).await.done();
    program.post("/volumes", volume("other")).await.done();

    let failure = json!({"code": "image_unusable", "message": "the upload failed"});
    let end = format!("{}/end", path_of(&operation));
    program.post(&end, json!({"failure": failure})).await.done();
    let failed = work_until(&mut host, &program, &path_of(&operation), "failed").await;
    assert_eq!(failed["reason"], failure);
    assert_eq!(
        program.get("/volumes/root").await.refusal(404).0,
        "volume_not_found"
    );
    program.get("/volumes/other").await.done();
    let late = inside.post("/volumes", volume("late")).await;
    assert_eq!(late.refusal(409).0, "operation_ended");
}
