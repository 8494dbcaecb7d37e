//! Tests retried and concurrent changes, pagination, and the logs and audit records of requests.

use axum::body::{Body, to_bytes};
use axum::http::Request;
use drover_pki::IdentityKind;
use drover_proto::Code;
use drover_proto::v1::{self, ListVmsRequest, Role, VmState};
use serde_json::{Value, json};
use tokio_stream::iter;
use tonic::codegen::Service;

use super::host;
use super::log::Log;
use crate::api::serve_console;
use crate::images::pieces;
use crate::support::callers::{agent, channel, create, credentials, desired, fault, report, user};
use crate::support::http::Http;
use crate::support::{Cluster, name, patient};

async fn with_vms(cluster: &Cluster, at: usize, names: &[&str]) -> Http {
    host(cluster, at, "host1", "127.0.0.1:1").await;
    let program = Http::with_role(cluster, at, Role::Admin).await;
    for name in names {
        let new = json!({"name": name, "kernel": "probe", "memory_mib": 64});
        program.post("/vms", new).await.done();
    }
    program
}

/// ada, an operator of the VMs with the label `team=web`.
pub(super) async fn member_of_web(cluster: &Cluster, admin: &Http) -> Http {
    let ada = json!({"name": "ada", "roles": [{"role": "operator", "vms": "team=web"}]});
    admin.post("/users", ada).await.done();
    let token = admin.post("/tokens", json!({"user": "ada"})).await.done();
    Http::with_token(cluster, 0, token["text"].as_str().unwrap()).await
}

#[tokio::test(flavor = "multi_thread")]
async fn only_one_of_two_changes_with_the_same_etag_succeeds() {
    let cluster = Cluster::start(3, &patient()).await;
    let near = (cluster.leader().await + 1) % 3;
    let program = with_vms(&cluster, near, &["web"]).await;
    let shown = program.get("/vms/web").await;
    let tag = shown.headers["etag"].to_str().unwrap();
    let decided = program.and("if-match", tag);
    let (one, other) = tokio::join!(
        decided.patch("/vms/web", json!({"vcpus": 2})),
        decided.patch("/vms/web", json!({"vcpus": 3})),
    );
    let (made, refused) = if one.status == 200 {
        (one, other)
    } else {
        (other, one)
    };
    assert_eq!(refused.refusal(412).0, "changed");
    let now = program.get("/vms/web").await;
    assert_eq!(now.done()["spec"], made.done()["spec"]);
    let again = program.and("if-match", now.headers["etag"].to_str().unwrap());
    again
        .patch("/vms/web", json!({"restart": "on-failure", "vcpus": 4}))
        .await
        .done();
    program
        .and("if-match", "*")
        .patch("/vms/web", json!({"vcpus": 5}))
        .await
        .done();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_of_a_vm_is_applied_whole_or_not_at_all() {
    let cluster = Cluster::start(1, &patient()).await;
    let program = with_vms(&cluster, 0, &["web"]).await;
    let before = program.get("/vms/web").await;
    let change = |target_mib: u64| json!({"labels": {"team": "web"}, "priority": "high", "memory_target_mib": target_mib});
    for target_mib in [0, 1, 65] {
        let refused = program.patch("/vms/web", change(target_mib)).await;
        assert_eq!(refused.refusal(400).1, "memory_target_mib");
        assert_eq!(program.get("/vms/web").await.done(), before.done());
    }

    let decided = program.and("if-match", before.headers["etag"].to_str().unwrap());
    let spec = decided.patch("/vms/web", change(32)).await.done()["spec"].take();
    assert_eq!(
        json!([spec["labels"], spec["priority"], spec["memory_target_mib"]]),
        json!([["team=web"], "high", 32])
    );
    for outdated in [
        change(48),
        json!({"priority": "low"}),
        json!({"cmdline": "quiet"}),
    ] {
        let refused = decided.patch("/vms/web", outdated).await;
        assert_eq!(refused.refusal(412).0, "changed");
    }
    assert_eq!(program.get("/vms/web").await.done()["spec"], spec);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_note_is_set_kept_and_removed() {
    let cluster = Cluster::start(1, &patient()).await;
    let program = with_vms(&cluster, 0, &["web"]).await;
    for (change, note) in [
        (json!({"note": "<b>one</b>\ntwo"}), json!("<b>one</b>\ntwo")),
        (json!({"priority": "high"}), json!("<b>one</b>\ntwo")),
        (json!({"note": null}), json!(null)),
    ] {
        let vm = program.patch("/vms/web", change).await.done();
        assert_eq!(vm["spec"]["note"], note);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_vm_is_highly_available_unless_it_depends_on_one_controller() {
    for (controllers, obstacle) in [(1, json!("controller-machine")), (3, json!(null))] {
        let cluster = Cluster::start(controllers, &patient()).await;
        let program = with_vms(&cluster, 0, &[]).await;
        let is_noted = || cluster.node(0).read(|state| state.has_vital_machine()) == (controllers == 1);
        crate::support::until("the controllers' machines", || is_noted().then_some(())).await;
        let new = json!({"name": "web", "kernel": "probe", "memory_mib": 64});
        let vm = program.post("/vms", new).await.done();
        assert_eq!(vm["spec"]["restart"], "auto");
        assert_eq!(vm["own_host_only"]["kind"], obstacle);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn redfish_reports_whether_a_vm_starts_again_after_a_power_cut() {
    let cluster = Cluster::start(1, &patient()).await;
    let program = with_vms(&cluster, 0, &["web"]).await;
    for (change, autostart, policy) in [
        (json!({"priority": "low"}), false, "LastState"),
        (json!({"restart": "never"}), false, "AlwaysOff"),
        (json!({"autostart": true}), true, "LastState"),
        (json!({"priority": "high"}), true, "LastState"),
        (json!({"autostart": false}), false, "AlwaysOff"),
        (json!({"restart": "on-failure"}), false, "LastState"),
    ] {
        let vm = program.patch("/vms/web", change).await.done();
        assert_eq!(vm["spec"]["autostart"], autostart);
        let system = program
            .call(axum::http::Method::GET, "/redfish/v1/Systems/web", "")
            .await;
        assert_eq!(system.json()["PowerRestorePolicy"], policy);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn boot_and_cloud_init_options_are_set_kept_and_removed() {
    let cluster = Cluster::start(1, &patient()).await;
    let program = with_vms(&cluster, 0, &["web"]).await;
    let change = json!({"cmdline": "quiet", "cloud_init": {"user_data": "#!/bin/sh\n", "hostname": "shop"}});
    let vm = program.patch("/vms/web", change).await.done();
    assert_eq!(vm["spec"]["cmdline"], "quiet");
    assert_eq!(vm["spec"]["cloud_init"]["hostname"], "shop");

    let change = json!({"cmdline": null, "cloud_init": {"hostname": null}});
    let vm = program.patch("/vms/web", change).await.done();
    assert_eq!(vm["spec"]["cmdline"], "");
    assert_eq!(vm["spec"]["kernel"], "probe");
    assert_eq!(vm["spec"]["cloud_init"]["hostname"], Value::Null);
    assert_eq!(vm["spec"]["cloud_init"]["user_data_bytes"], 10);

    let vm = program
        .patch("/vms/web", json!({"cloud_init": null}))
        .await
        .done();
    assert_eq!(vm["spec"]["cloud_init"], Value::Null);
    // Removing the kernel is rejected, because the VM has no disk to boot from.
    let refused = program.patch("/vms/web", json!({"kernel": null})).await;
    assert_eq!(refused.refusal(400).1, "kernel");
}

#[tokio::test(flavor = "multi_thread")]
async fn vm_deletion_response_lists_the_remaining_volumes() {
    let cluster = Cluster::start(1, &patient()).await;
    let program = with_vms(&cluster, 0, &["web"]).await;
    let volume = json!({"name": "data", "size_bytes": 1 << 20});
    program.post("/volumes", volume).await.done();
    let vm = program
        .post("/vms/web/disks", json!({"volume": "data"}))
        .await
        .done();
    assert_eq!(vm["left_behind"], Value::Null);
    let deleted = program.delete("/vms/web").await.done();
    assert_eq!(
        deleted["left_behind"],
        json!({"volumes": ["data"], "snapshots": []})
    );
    let events = program.get("/events?after=0").await.done();
    let is_deletion = |event: &&Value| event["kind"] == "vm.deleted";
    let event = events["items"]
        .as_array()
        .unwrap()
        .iter()
        .find(is_deletion)
        .unwrap();
    assert_eq!(event["vm_uuid"].as_str().unwrap(), vm["uuid"].as_str().unwrap());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_vm_that_boots_from_its_disk_gets_a_seed_disk_unless_it_is_declined() {
    let cluster = Cluster::start(1, &patient()).await;
    let admin = with_vms(&cluster, 0, &["direct"]).await;
    let has_seed = |vm: Value| !vm["spec"]["cloud_init"].is_null();
    assert!(!has_seed(admin.get("/vms/direct").await.done()));
    for (name, declines) in [("cloud", false), ("configured", true)] {
        let volume = json!({"name": name, "size_bytes": 1 << 20});
        admin.post("/volumes", volume).await.done();
        let new = json!({"name": name, "disks": [{"volume": name}], "no_cloud_init": declines});
        assert_eq!(has_seed(admin.post("/vms", new).await.done()), !declines);
    }
    let both = json!({"name": "both", "cloud_init": {}, "no_cloud_init": true});
    assert_eq!(admin.post("/vms", both).await.refusal(400).0, "invalid_argument");
}

#[tokio::test(flavor = "multi_thread")]
async fn if_match_guards_changes_of_users_networks_and_the_policy() {
    let cluster = Cluster::start(1, &patient()).await;
    let admin = with_vms(&cluster, 0, &[]).await;
    let ada = json!({"name": "ada", "roles": [{"role": "viewer"}]});
    admin.post("/users", ada).await.done();
    let lan = json!({"name": "lan", "subnet": "10.1.0.0/24"});
    admin.post("/networks", lan).await.done();
    for (path, change) in [
        ("/users/ada", json!({"roles": [{"role": "operator"}]})),
        ("/networks/lan", json!({"dns": ["10.1.0.2"]})),
        ("/cluster/policy", json!({"balance": true})),
    ] {
        let shown = admin.get(path).await;
        let decided = admin.and("if-match", shown.headers["etag"].to_str().unwrap());
        let changed = decided.patch(path, change.clone()).await;
        changed.done();
        assert_eq!(
            changed.headers["etag"],
            admin.get(path).await.headers["etag"],
            "{path}"
        );
        assert_eq!(
            decided.patch(path, change).await.refusal(412).0,
            "changed",
            "{path}"
        );
    }
    assert_eq!(admin.get("/users/bob").await.refusal(404).0, "user_not_found");
    assert_eq!(
        admin.get("/networks/wan").await.refusal(404).0,
        "network_not_found"
    );
}

/// Caller, subject and error code of each record of `action` in the audit log, oldest first.
async fn audited(cluster: &Cluster, action: &str) -> Vec<(String, String, String)> {
    let request = v1::ListAuditRequest {
        after_seq: Some(0),
        limit: 100,
        ..Default::default()
    };
    let records = user(cluster, 0)
        .list_audit(request)
        .await
        .unwrap()
        .into_inner()
        .records;
    let asked_for = records.into_iter().filter(|record| record.action == action);
    asked_for
        .map(|record| {
            (
                record.caller,
                record.subject,
                record.error.unwrap_or_default().code,
            )
        })
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn image_and_controller_actions_are_audited_exactly_once() {
    let cluster = Cluster::start(3, &patient()).await;
    let leader = cluster.leader().await;
    let near = (leader + 1) % 3;
    host(&cluster, near, "host1", &serve_console(&cluster, "host1").await).await;
    let admin = Http::with_role(&cluster, near, Role::Admin).await;
    let by =
        |caller: &str, subject: &str, code: &str| (caller.to_owned(), subject.to_owned(), code.to_owned());
    let program = format!("user/role-admin-{}", name(near));

    let mut client = user(&cluster, near);
    client.import_image(iter(pieces("a.raw", true))).await.unwrap();
    client.import_image(iter(pieces("full", true))).await.unwrap();
    client
        .import_image(iter(pieces("a.raw", false)))
        .await
        .unwrap_err();
    let forged = client.note_import(v1::NoteImportRequest::default()).await;
    assert_eq!(fault(forged).code, Code::Denied);
    let imports = [
        by("user/admin", "image/a.raw", ""),
        by("user/admin", "image/full", "internal"),
        by("user/admin", "image/a.raw", "cancelled"),
    ];
    assert_eq!(audited(&cluster, "ImportImage").await, imports);

    let keyed = admin.and("idempotency-key", "delete");
    let first = keyed.delete("/images/a.raw").await.done();
    assert_eq!(keyed.delete("/images/a.raw").await.done(), first);
    assert_eq!(
        keyed.delete("/images/b.raw").await.refusal(400).0,
        "request_id_reused"
    );
    assert_eq!(
        admin.delete("/images/b.raw").await.refusal(404).0,
        "image_not_found"
    );
    let deletions = [
        by(&program, "image/a.raw", ""),
        by(&program, "image/b.raw", "image_not_found"),
    ];
    assert_eq!(audited(&cluster, "DeleteImage").await, deletions);

    let nowhere = v1::MoveControllerRequest {
        name: name(near),
        addr: "nowhere".into(),
        ..Default::default()
    };
    assert_eq!(fault(client.move_controller(nowhere).await).field, "addr");
    let subject = format!("controller/{}", name(near));
    let moves = [by("user/admin", &subject, "invalid_argument")];
    assert_eq!(audited(&cluster, "MoveController").await, moves);

    let keyed = admin.and("idempotency-key", "step-down");
    let first = keyed.post("/cluster/step-down", Value::Null).await.done();
    assert_ne!(first["leader"], name(leader));
    let again = keyed.post("/cluster/step-down", Value::Null).await.done();
    assert_eq!(again["leader"], first["leader"]);
    assert_eq!(audited(&cluster, "StepDown").await, [by(&program, "", "")]);
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_step_down_is_audited_and_its_retry_fails_too() {
    let cluster = Cluster::start(1, &patient()).await;
    let admin = Http::with_role(&cluster, 0, Role::Admin).await;
    let keyed = admin.and("idempotency-key", "alone");
    for _ in 0..2 {
        let reply = keyed.post("/cluster/step-down", Value::Null).await;
        assert_eq!(reply.json()["error"]["code"], "controller_needed");
    }
    let records = audited(&cluster, "StepDown").await;
    let codes: Vec<_> = records.into_iter().map(|(_, _, code)| code).collect();
    assert_eq!(codes, ["", "controller_needed"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn retried_change_is_applied_once() {
    let cluster = Cluster::start(1, &patient()).await;
    let program = with_vms(&cluster, 0, &[]).await;
    let keyed = program.and("idempotency-key", "6f1c");
    let new = json!({"name": "web", "kernel": "probe", "memory_mib": 64});
    let first = keyed.post("/vms", new.clone()).await.done();
    assert_eq!(keyed.post("/vms", new.clone()).await.done(), first);
    assert_eq!(program.post("/vms", new).await.refusal(409).0, "vm_exists");
    let other = json!({"name": "db", "kernel": "probe", "memory_mib": 64});
    assert_eq!(
        keyed.post("/vms", other.clone()).await.refusal(400).0,
        "request_id_reused"
    );
    let long = program.and("idempotency-key", "x".repeat(200));
    assert_eq!(long.post("/vms", other).await.refusal(400).1, "Idempotency-Key");
}

#[tokio::test(flavor = "multi_thread")]
async fn retried_deletion_returns_the_original_response() {
    let cluster = Cluster::start(1, &patient()).await;
    let admin = with_vms(&cluster, 0, &[]).await;
    for (name, start) in [("web", true), ("old", false)] {
        let new = json!({"name": name, "kernel": "probe", "memory_mib": 64, "labels": ["team=web"], "start": start});
        admin.post("/vms", new).await.done();
    }
    let mut host1 = agent(&cluster, 0, "host1");
    desired(&mut host1, "host1", |desired| !desired.vms.is_empty()).await;
    assert!(report(&mut host1, "host1", "web", 1, VmState::Running).await);
    let snapshot = admin.post("/vms/web/snapshots", Value::Null).await.done();

    let ada = member_of_web(&cluster, &admin).await;
    let path = format!("/snapshots/{}", snapshot["id"].as_str().unwrap());
    for (key, path, gone) in [
        ("d1", path.as_str(), "snapshot_not_found"),
        ("d2", "/vms/old", "vm_not_found"),
    ] {
        let keyed = ada.and("idempotency-key", key);
        let first = keyed.delete(path).await.done();
        if key == "d1" {
            let desired = desired(&mut host1, "host1", |desired| !desired.jobs.is_empty()).await;
            let request = v1::ReportJobRequest {
                host: "host1".into(),
                id: desired.jobs[0].id.clone(),
                update: v1::JobUpdate::Done.into(),
                ..Default::default()
            };
            let removed = host1.report_job(request).await.unwrap().into_inner();
            assert!(removed.current);
        }
        assert_eq!(ada.delete(path).await.refusal(404).0, gone);
        assert_eq!(keyed.delete(path).await.done(), first);
        let other = admin.and("idempotency-key", key);
        assert!(!other.delete(path).await.status.is_success(), "it is another's");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn scoped_role_lists_the_volumes_of_its_vms() {
    let cluster = Cluster::start(1, &patient()).await;
    let admin = with_vms(&cluster, 0, &[]).await;
    let shared = json!({"name": "shared", "size_bytes": 1 << 20});
    admin.post("/volumes", shared).await.done();
    for name in ["web", "db"] {
        let new = json!({
            "name": name, "kernel": "probe", "memory_mib": 64, "labels": [format!("team={name}")],
            "disks": [{"volume": "shared", "read_only": true}],
        });
        admin.post("/vms", new).await.done();
    }
    let ada = member_of_web(&cluster, &admin).await;
    let listed = ada.get("/volumes?consistent=true").await.done();
    assert_eq!(listed["items"][0]["vms"], json!(["web"]), "{listed}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_list_is_read_in_pages_at_any_controller() {
    let cluster = Cluster::start(3, &patient()).await;
    let leader = cluster.leader().await;
    let program = with_vms(&cluster, (leader + 1) % 3, &["a", "b", "c", "d", "e"]).await;
    let first = program.get("/vms?consistent=true&limit=2").await.done();
    let mut names: Vec<Value> = Vec::new();
    let mut page = first;
    loop {
        let items = page["items"].as_array().unwrap();
        assert!(items.len() <= 2);
        names.extend(items.iter().map(|vm| vm["name"].clone()));
        let Some(token) = page["next_page"].as_str() else {
            break;
        };
        page = program
            .get(&format!("/vms?consistent=true&limit=2&page_token={token}"))
            .await
            .done();
    }
    assert_eq!(names, ["a", "b", "c", "d", "e"]);
    let found = program.get("/vms?consistent=true&limit=1&search=e").await.done();
    assert_eq!(found["items"][0]["name"], "e", "the limit counts what is found");
    assert_eq!(found["next_page"], Value::Null);
    let part = ListVmsRequest {
        after: "b".into(),
        limit: 2,
        ..ListVmsRequest::default()
    };
    let vms = user(&cluster, leader)
        .list_vms(part)
        .await
        .unwrap()
        .into_inner()
        .vms;
    let names: Vec<_> = vms.into_iter().map(|vm| vm.spec.unwrap().name).collect();
    assert_eq!(names, ["c", "d"]);
    let token = program.get("/vms?consistent=true&limit=2").await.done()["next_page"].clone();
    let elsewhere = format!("/hosts?page_token={}", token.as_str().unwrap());
    assert_eq!(program.get(&elsewhere).await.refusal(400).1, "page_token");
}

#[tokio::test(flavor = "multi_thread")]
async fn request_is_logged_by_id_and_counted_at_the_receiving_controller() {
    let log = Log::capture();
    let cluster = Cluster::start(3, &patient()).await;
    let near = (cluster.leader().await + 1) % 3;
    let program = with_vms(&cluster, near, &[]).await;
    let reply = program.get("/vms/none").await;
    let id = reply.headers["x-request-id"].to_str().unwrap();
    let written = log.text();
    let of_request: Vec<_> = written.lines().filter(|line| line.contains(id)).collect();
    let has = |text: &str| of_request.iter().any(|line| line.contains(text));
    assert!(has("/drover.v1.Controller/GetVm"), "the leader: {of_request:#?}");
    assert!(has("/api/v1/vms/{vm}") && has("404"), "{of_request:#?}");

    // A gRPC call also gets a request ID, and the leader logs its outcome.
    let created = user(&cluster, near).create_vm(create("web")).await.unwrap();
    let id = created.metadata().get("x-request-id").unwrap().to_str().unwrap();
    let written = log.text();
    let parts = [id, "accepted CreateVm", "vm/web", "epoch=", "create-web"];
    let has_all = |line: &str| parts.iter().all(|part| line.contains(part));
    assert!(written.lines().any(has_all), "{written}");
    let of_agents = |line: &str| line.contains("request{") && line.contains("drover.v1.Fleet");
    assert!(!written.lines().any(of_agents), "{written}");

    let monitor = credentials(&cluster, IdentityKind::Monitor, "prometheus");
    let mut channel = channel(&cluster, near, &monitor);
    std::future::poll_fn(|context| channel.poll_ready(context))
        .await
        .unwrap();
    let request = Request::get("/metrics").body(tonic::body::Body::empty()).unwrap();
    let answer = channel.call(request).await.unwrap();
    let metrics = to_bytes(Body::new(answer.into_body()), 1 << 20).await.unwrap();
    let counted = r#"drover_http_requests_total{route="/api/v1/vms/{vm}",method="GET",status="404"} 1"#;
    let metrics = String::from_utf8(metrics.to_vec()).unwrap();
    assert!(metrics.lines().any(|line| line == counted), "{metrics}");
    assert!(
        metrics.contains("drover_http_request_duration_seconds_bucket"),
        "{metrics}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn placement_rules_are_set_and_replaced_as_objects() {
    let cluster = Cluster::start(1, &patient()).await;
    let program = with_vms(&cluster, 0, &[]).await;
    let apart = json!([{"kind": "apart", "name": "db", "preferred": true}]);
    let new = json!({"name": "web", "kernel": "probe", "memory_mib": 64, "placement_rules": apart});
    let vm = program.post("/vms", new).await.done();
    assert_eq!(vm["spec"]["placement_rules"], apart);
    assert_eq!(vm["spec"]["rules"], json!(["apart db (preferred)"]));

    let vm = program.patch("/vms/web", json!({"vcpus": 2})).await.done();
    assert_eq!(vm["spec"]["placement_rules"], apart);
    let change = json!({"placement_rules": [{"kind": "together", "name": "web"}]});
    let vm = program.patch("/vms/web", change).await.done();
    let together = json!([{"kind": "together", "name": "web", "preferred": false}]);
    assert_eq!(vm["spec"]["placement_rules"], together);
    let vm = program
        .patch("/vms/web", json!({"placement_rules": []}))
        .await
        .done();
    assert_eq!(vm["spec"]["placement_rules"], json!([]));
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_placement_rules_are_refused_with_their_field() {
    let cluster = Cluster::start(1, &patient()).await;
    let program = with_vms(&cluster, 0, &["web"]).await;
    let one = |kind: &str, name: &str| json!({"placement_rules": [{"kind": kind, "name": name}]});
    for (mut body, field) in [
        (one("near", "db"), "placement_rules[0].kind"),
        (one("unspecified", "db"), "placement_rules[0].kind"),
        (one("apart", "No Name"), "placement_rules"),
        (json!({"placement_rules": [], "rules": []}), "placement_rules"),
    ] {
        let changed = program.patch("/vms/web", body.clone()).await;
        assert_eq!(changed.refusal(400).1, field, "{body}");
        body["name"] = json!("new");
        body["kernel"] = json!("probe");
        let created = program.post("/vms", body.clone()).await;
        assert_eq!(created.refusal(400).1, field, "{body}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn if_match_accepts_weak_etags_and_etag_lists() {
    let cluster = Cluster::start(1, &patient()).await;
    let program = with_vms(&cluster, 0, &["web"]).await;
    let mut reply = program.get("/vms/web").await;
    for (form, vcpus) in [("W/TAG", 2), (r#""old", TAG"#, 3), (r#"W/TAG,, W/"old""#, 4)] {
        let tag = reply.headers["etag"].to_str().unwrap();
        let decided = program.and("if-match", form.replace("TAG", tag));
        reply = decided.patch("/vms/web", json!({"vcpus": vcpus})).await;
        reply.done();
        let late = decided.patch("/vms/web", json!({"vcpus": 1})).await;
        assert_eq!(late.refusal(412).0, "changed", "{form}");
    }
}
