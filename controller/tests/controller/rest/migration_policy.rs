//! Tests migration policies in JSON, from the request to the options of a migration.

use drover_capabilities::reserved_addr;
use drover_proto::v1::{Role, VmState};
use serde_json::{Value, json};

use super::changes::member_of_web;
use super::host;
use crate::support::callers::{agent, desired, report};
use crate::support::http::Http;
use crate::support::{Cluster, patient};

fn limits(of: &Value) -> Value {
    let keys = [
        "max_downtime_ms",
        "max_throttle_percent",
        "allow_postcopy",
        "bandwidth_mib_s",
    ];
    json!(keys.map(|key| of[key].clone()))
}

/// Plans a migration, cancels it, and returns its limits.
async fn planned(caller: &Http, new: Value) -> Value {
    let migration = caller.post("/migrations", new).await.done();
    let cancel = format!("/migrations/{}/cancel", migration["id"].as_str().unwrap());
    caller.post(&cancel, Value::Null).await.done();
    limits(&migration["options"])
}

#[tokio::test(flavor = "multi_thread")]
async fn a_team_overrides_the_clusters_policy_for_its_vm_and_for_one_migration() {
    let cluster = Cluster::start(1, &patient()).await;
    for name in ["host1", "host2"] {
        host(&cluster, 0, name, &reserved_addr().to_string()).await;
    }
    let admin = Http::with_role(&cluster, 0, Role::Admin).await;
    let ada = member_of_web(&cluster, &admin).await;
    let generous = json!({"migration_policy": {
        "max_downtime_ms": 500, "max_throttle_percent": 80, "allow_postcopy": true, "bandwidth_mib_s": 200,
    }});
    ada.patch("/cluster/settings", generous.clone())
        .await
        .refusal(403);
    let changed = admin.patch("/cluster/settings", generous).await.done();
    assert_eq!(changed["settings"]["max_downtime_ms"], 500);

    let new = json!({
        "name": "web", "kernel": "probe", "memory_mib": 64, "labels": ["team=web"], "host": "host1", "start": true,
        "migration_policy": {"max_downtime_ms": 30},
    });
    admin.post("/vms", new).await.done();
    let mut host1 = agent(&cluster, 0, "host1");
    desired(&mut host1, "host1", |desired| !desired.vms.is_empty()).await;
    assert!(report(&mut host1, "host1", "web", 1, VmState::Running).await);
    let dry_run = ada.get("/vms/web/forecast?to=host2").await.done();
    assert_eq!(limits(&dry_run["options"]), json!([30, 80, true, 200]));
    let chosen =
        "max_downtime_ms=900&max_throttle_percent=0&allow_postcopy=false&bandwidth_mib_s=7&compression=lz4";
    let dry_run = ada
        .get(&format!("/vms/web/forecast?to=host2&{chosen}"))
        .await
        .done();
    assert_eq!(limits(&dry_run["options"]), json!([900, null, false, 7]));
    assert_eq!(dry_run["options"]["compression"], "lz4");
    let off = json!({"vm": "web", "to": "host2", "max_throttle_percent": 0, "allow_postcopy": false, "bandwidth_mib_s": 0});
    assert_eq!(planned(&ada, off).await, json!([30, null, false, null]));
    let balancing = json!({"vm": "web", "to": "host2", "balancing": true});
    assert_eq!(planned(&ada, balancing).await, json!([30, null, false, 200]));

    for (change, expected) in [
        (json!({"allow_postcopy": false}), json!([30, null, false, null])),
        (json!({"max_downtime_ms": null}), json!([null, null, false, null])),
        (Value::Null, json!([null, null, null, null])),
    ] {
        let vm = ada
            .patch("/vms/web", json!({"migration_policy": change}))
            .await
            .done();
        assert_eq!(limits(&vm["spec"]["migration_policy"]), expected);
    }
    let bad = json!({"migration_policy": {"max_throttle_percent": 100}});
    let (_, field) = ada.patch("/vms/web", bad).await.refusal(400);
    assert_eq!(field, "migration_policy.max_throttle_percent");
    let reset = admin
        .patch("/cluster/settings", json!({"migration_policy": null}))
        .await
        .done();
    assert_eq!(reset["settings"]["max_downtime_ms"], 100);
}
