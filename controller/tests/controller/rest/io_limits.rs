//! Tests rate limits of disks and NICs in JSON, and who may change them.

use drover_capabilities::reserved_addr;
use drover_proto::v1::Role;
use serde_json::{Value, json};

use super::changes::member_of_web;
use super::host;
use crate::support::http::Http;
use crate::support::{Cluster, patient};

#[tokio::test(flavor = "multi_thread")]
async fn team_can_set_per_disk_limits_but_not_remove_vm_wide_limits() {
    let mut cluster = Cluster::start(1, &patient()).await;
    host(&cluster, 0, "host1", &reserved_addr().to_string()).await;
    let admin = Http::with_role(&cluster, 0, Role::Admin).await;
    let ada = member_of_web(&cluster, &admin).await;
    admin
        .post("/volumes", json!({"name": "data", "size_bytes": 1 << 20}))
        .await
        .done();
    let new = json!({"name": "web", "memory_mib": 64, "kernel": "probe", "labels": ["team=web"], "disks": [{"volume": "data"}]});
    admin.post("/vms", new).await.done();
    let limit = |device: Option<&str>, rate: Option<u32>| json!({"io_limits": [{"kind": "disk", "device": device, "operations_per_s": rate}]});
    admin.patch("/vms/web", limit(None, Some(500))).await.done();
    admin.patch("/vms/web", limit(None, Some(5))).await.refusal(400);
    ada.patch("/vms/web", limit(None, None)).await.refusal(403);
    ada.patch("/vms/web", limit(Some(""), None)).await.refusal(400);
    let vm = ada.patch("/vms/web", limit(Some("data"), Some(100))).await.done();
    assert_eq!(
        vm["spec"]["disk_limits"],
        json!({"operations_per_s": 500, "bandwidth_mib_s": null, "burst_s": 0})
    );
    assert_eq!(vm["spec"]["disks"][0]["limits"]["operations_per_s"], 100);
    let vm = admin.patch("/vms/web", limit(None, None)).await.done();
    assert_eq!(vm["spec"]["disk_limits"], Value::Null);
    cluster.stop_all().await;
}
