//! Calls each route once, in a realistic order. Together the routes must cover every user-facing RPC.

use std::collections::BTreeSet;

use axum::http::{HeaderMap, Method, StatusCode};
use drover_proto::rpc::{self, METHODS, Rpc, Who};
use drover_proto::v1::{Role, VmState};
use futures_util::SinkExt;
use serde_json::{Value, json};
use tokio_tungstenite::tungstenite::Message;

use super::administration::{authority, serve_bmc};
use super::files::{download, upload};
use super::host;
use super::log::Log;
use super::notify::Receiver;
use super::socket::{open_with_headers, upgrading};
use crate::api::serve_console;
use crate::support::callers::{agent, desired, report};
use crate::support::http::{Http, Reply};
use crate::support::{Cluster, name, patient, until};

/// RPCs for users that need no route, each with its reason.
const WITHOUT_ROUTE: [&str; 9] = [
    // The routes below `/dry-run` use it only to reach the leader.
    rpc::DryRun::METHOD.name,
    // Steps of `ctl ceph join`, which needs root on the host, and of `ctl cluster validate`.
    rpc::JoinCeph::METHOD.name,
    rpc::CheckCephFencing::METHOD.name,
    rpc::MeasureTcp::METHOD.name,
    // Parts of `ctl maintenance run --dry-run`, which also plans each drain, and of `--exec`, whose command runs in `ctl`.
    rpc::PlanMaintenance::METHOD.name,
    rpc::ReportMaintenanceCommand::METHOD.name,
    // `PATCH /vms/{vm}` makes these changes with `UpdateVm`.
    rpc::ChangeVm::METHOD.name,
    rpc::SetVmAvailability::METHOD.name,
    rpc::SetVmMemory::METHOD.name,
];

struct Program {
    http: Http,
    log: Log,
    /// Routes called so far, such as `POST /vms/{vm}/start`.
    used: BTreeSet<String>,
    /// IDs of this client's REST requests, to distinguish them from the test's direct gRPC calls.
    requests: BTreeSet<String>,
}

impl Program {
    /// Records that a route has answered with these headers.
    fn note(&mut self, route: &str, headers: &HeaderMap) {
        self.used.insert(route.to_owned());
        let id = headers["x-request-id"].to_str().unwrap();
        self.requests.insert(id.to_owned());
    }

    /// The RPCs that this client's requests have reached, according to the controllers' log.
    fn reached(&self) -> BTreeSet<String> {
        let quoted_after = |line: &str, key: &str| {
            let (value, _) = line.split_once(key)?.1.split_once('"')?;
            Some(value.to_owned())
        };
        let is_own =
            |line: &&str| quoted_after(line, "request{id=\"").is_some_and(|id| self.requests.contains(&id));
        let log = self.log.text();
        log.lines()
            .filter(is_own)
            .filter_map(|line| quoted_after(line, " rpc=\""))
            .collect()
    }

    /// Calls a route given as an OpenAPI path template, substituting `names` for the `{…}` parameters.
    async fn call(&mut self, route: &str, names: &[&str], body: Value) -> Reply {
        let (route, query) = route.split_once('?').unwrap_or((route, ""));
        let (method, template) = route.split_once(' ').unwrap();
        let mut path = template.to_owned();
        for name in names {
            let (from, to) = (path.find('{').unwrap(), path.find('}').unwrap());
            path.replace_range(from..=to, name);
        }
        let method: Method = method.parse().unwrap();
        let reply = self.http.change(method, &format!("{path}?{query}"), body).await;
        self.note(route, &reply.headers);
        reply
    }

    async fn done(&mut self, route: &str, names: &[&str], body: Value) -> Value {
        let reply = self.call(route, names, body).await;
        assert_eq!(reply.status, StatusCode::OK, "{route}: {reply:?}");
        reply.json()
    }

    async fn read(&mut self, route: &str, names: &[&str]) -> Value {
        self.done(route, names, Value::Null).await
    }

    async fn refused(&mut self, route: &str, names: &[&str], code: &str) {
        let reply = self.call(route, names, Value::Null).await;
        assert_eq!(reply.refusal(409).0, code, "{route}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_route_works_and_every_user_rpc_has_a_route() {
    let log = Log::capture();
    let cluster = Cluster::start(3, &patient()).await;
    let leader = cluster.leader().await;
    let near = (leader + 1) % 3;
    for name in ["host1", "host2"] {
        let agent_addr = serve_console(&cluster, name).await;
        host(&cluster, near, name, &agent_addr).await;
    }
    let mut program = Program {
        http: Http::with_role(&cluster, near, Role::Admin).await,
        log,
        used: BTreeSet::new(),
        requests: BTreeSet::new(),
    };
    storage_and_networks(&mut program).await;
    ceph(&mut program).await;
    files(&mut program).await;
    vms(&mut program, &cluster, near).await;
    network_options(&mut program).await;
    publications(&mut program).await;
    firewall(&mut program).await;
    operations(&mut program).await;
    backups(&mut program).await;
    notifications(&mut program).await;
    maintenance(&mut program).await;
    hosts(&mut program).await;
    access(&mut program).await;
    controllers(&mut program, &cluster, near).await;
    the_cluster(&mut program).await;

    let document = program.read("GET /openapi.json", &[]).await;
    let mut described = BTreeSet::new();
    for (path, item) in document["paths"].as_object().unwrap() {
        let methods = ["get", "post", "patch", "delete"].into_iter();
        let path = path.strip_prefix("/api/v1").unwrap();
        for method in methods.filter(|method| item.get(method).is_some()) {
            described.insert(format!("{} {path}", method.to_uppercase()));
        }
    }
    assert_eq!(program.used, described);

    let reached = program.reached();
    assert!(!reached.is_empty(), "the log names no RPC; see `Shared::admit`");
    let missing: Vec<&str> = METHODS
        .iter()
        .filter(|method| method.who != Who::Controllers)
        .map(|method| method.name)
        .filter(|name| !reached.contains(*name) && !WITHOUT_ROUTE.contains(name))
        .collect();
    assert!(
        missing.is_empty(),
        "add routes for {missing:?}, and call them in this test"
    );
}

/// Calls the routes for Ceph, which this cluster does not use.
async fn ceph(program: &mut Program) {
    let status = program.read("GET /ceph", &[]).await;
    assert_eq!(status, json!({"clusters": [], "permit": null}));
    for route in [
        "DELETE /hosts/{host}/ceph-disks/{disk}?lost=true&abandon_data=true",
        "POST /hosts/{host}/ceph-disks/{disk}/cancel-removal",
    ] {
        let refused = program.call(route, &["host1", "osd.0"], Value::Null).await;
        assert_eq!(refused.refusal(404).0, "ceph_disk_not_found", "{route}");
    }
}

/// Calls the upload and download routes. The restore fails, because the cluster already has a volume.
async fn files(program: &mut Program) {
    let imported = upload(&program.http, "/images/a.raw", "content").await;
    program.note("POST /images/{image}", &imported.headers);
    assert_eq!(imported.done()["hosts"][1]["host"], "host2");
    let source = json!({"url": "no URL"});
    let refused = program
        .call("POST /images/{image}/from-url", &["b.raw"], source)
        .await;
    assert_eq!(refused.refusal(400).1, "url");
    let (headers, content) = download(&program.http, "/volumes/data/content").await;
    program.note("GET /volumes/{volume}/content", &headers);
    assert_eq!(content, "qcow2");
    let (headers, backup) = download(&program.http, "/cluster/backup").await;
    program.note("GET /cluster/backup", &headers);
    let restored = upload(&program.http, "/cluster/restore", backup).await;
    program.note("POST /cluster/restore", &restored.headers);
    assert_eq!(restored.refusal(409).0, "cluster_in_use");
    let cluster = program.read("POST /cluster/end-recovery", &[]).await;
    assert_eq!(cluster["awaited_hosts"], Value::Null);
}

/// Calls the WebSocket and screen routes. The running VM web has neither a vsock device nor a screen.
async fn sockets(program: &mut Program) {
    let refused = upgrading(&program.http).get("/vms/web/ports/22").await;
    program.note("GET /vms/{vm}/ports/{port}", &refused.headers);
    assert_eq!(refused.refusal(409).0, "device_missing");
    let refused = upgrading(&program.http).get("/vms/web/tcp-ports/22").await;
    program.note("GET /vms/{vm}/tcp-ports/{port}", &refused.headers);
    assert!(refused.text.contains("no NIC in a NAT network"), "{refused:?}");
    let refused = upgrading(&program.http).get("/vms/web/screen").await;
    program.note("GET /vms/{vm}/screen", &refused.headers);
    assert_eq!(refused.refusal(409).0, "device_missing");
    for route in ["GET /vms/{vm}/screenshot", "POST /vms/{vm}/keys"] {
        program.refused(route, &["web"], "device_missing").await;
    }
    let opened = open_with_headers(&program.http, "/vms/web/console").await;
    let (mut console, headers) = opened.unwrap();
    program.note("GET /vms/{vm}/console", &headers);
    console.send(Message::Text("ls\n".into())).await.unwrap();
    // This fake agent does not echo input, so check the log instead.
    let written = || program.reached().contains("WriteConsole").then_some(());
    until("`Shared::admit` logs rpc=\"WriteConsole\"", written).await;
}

async fn controllers(program: &mut Program, cluster: &Cluster, at: usize) {
    let new = json!({"name": "c4", "addr": drover_capabilities::reserved_addr()});
    let added = program.done("POST /controllers", &[], new).await;
    assert_eq!(added["members"].as_array().unwrap().len(), 4);
    let removed = program.read("DELETE /controllers/{controller}", &["c4"]).await;
    assert_eq!(removed["members"].as_array().unwrap().len(), 3);
    let same = json!({"addr": cluster.files.addrs[at]});
    program
        .done("PATCH /controllers/{controller}", &[&name(at)], same)
        .await;
    let ca = authority(&cluster.files.ca);
    let entrusted = program.done("POST /cluster/authority", &[], ca).await;
    assert_eq!(entrusted["renews_certificates"], true);
    let exported = program
        .done("POST /cluster/authority/export", &[], Value::Null)
        .await;
    assert_eq!(exported["key"], cluster.files.ca.key_pem());
    let revoked = program
        .done("POST /revocations", &[], json!({"subject": "monitor/old"}))
        .await;
    let listed = program.read("GET /revocations", &[]).await;
    assert_eq!(listed["items"][0]["subject"], "controller/c4");
    assert_eq!(listed["items"][1], revoked);
}

async fn storage_and_networks(program: &mut Program) {
    const MIB: u64 = 1 << 20;
    let new = json!({"name": "data", "size_bytes": 64 * MIB});
    let volume = program.done("POST /volumes", &[], new).await;
    assert_eq!(
        (&volume["pool"], &volume["state"]),
        (&json!("default"), &json!("ready"))
    );
    let more = json!({"size_bytes": 128 * MIB});
    program.done("PATCH /volumes/{volume}", &["data"], more).await;
    let volume = program.read("GET /volumes/{volume}", &["data"]).await;
    assert_eq!(volume["size_bytes"], 128 * MIB);
    let listed = program.read("GET /volumes?consistent=true", &[]).await;
    assert_eq!(listed["items"][0]["name"], "data");
    let ceph = json!({"name": "ceph1", "conf": "/ceph.conf", "rbd_pool": "vms", "keyring": "/keyring"});
    assert_eq!(program.done("POST /pools", &[], ceph).await["user"], "admin");
    program.read("DELETE /pools/{pool}", &["ceph1"]).await;
    let pools = program.read("GET /pools?consistent=true", &[]).await;
    assert_eq!(pools["items"][0]["volumes_bytes"], 128 * MIB);
    assert_eq!(pools["items"][1]["name"], "fast");
    let to = json!({"pool": "fast"});
    let moving = program.done("POST /volumes/{volume}/move", &["data"], to).await;
    assert_eq!(moving["moving"]["pool"], "fast");
    let stays = program
        .read("POST /volumes/{volume}/move/cancel", &["data"])
        .await;
    assert_eq!(stays["move_failure"]["code"], "cancelled");
    assert_eq!(stays["pool"], "default");
    let scan = program.read("GET /pools/{pool}/scan", &["default"]).await;
    assert_eq!(scan["entries"][0]["data"], "rbd:legacy");
    assert_eq!(scan["loose_files"], json!(["disk.raw"]));
    let data = json!({"data": "rbd:legacy"});
    program.done("POST /pools/{pool}/adopt", &["default"], data).await;
    let name = json!({"name": "taken"});
    let renamed = program
        .done("POST /volumes/{volume}/rename", &["legacy"], name)
        .await;
    assert_eq!(renamed["stored_name"], "legacy");
    for protected in [true, false] {
        let protection = json!({"protected": protected});
        let volume = program
            .done("POST /volumes/{volume}/protection", &["taken"], protection)
            .await;
        assert_eq!(volume["protected"], protected);
    }
    program
        .read("DELETE /volumes/{volume}?keep_data=true", &["taken"])
        .await;

    let new = json!({"name": "lan", "subnet": "10.1.0.0/24"});
    program.done("POST /networks", &[], new).await;
    let change = json!({"range": "10.1.0.100-10.1.0.199", "dns": ["10.1.0.2"]});
    let network = program.done("PATCH /networks/{network}", &["lan"], change).await;
    assert_eq!(network["range"], "10.1.0.100-10.1.0.199");
    let network = program
        .done("PATCH /networks/{network}", &["lan"], json!({"range": null}))
        .await;
    assert_eq!(
        (&network["range"], &network["dns"]),
        (&Value::Null, &json!(["10.1.0.2"]))
    );
    let network = program.read("GET /networks/{network}", &["lan"]).await;
    assert_eq!(network["subnet"], "10.1.0.0/24");
    let listed = program.read("GET /networks?consistent=true", &[]).await;
    assert_eq!(listed["items"][0]["hosts"], json!(["host1", "host2"]));

    let images = program.read("GET /images?consistent=true", &[]).await;
    assert_eq!(images["items"][0]["name"], "probe");
    let deleted = program.read("DELETE /images/{image}", &["a.raw"]).await;
    assert_eq!(deleted["name"], "a.raw");
}

async fn vms(program: &mut Program, cluster: &Cluster, at: usize) {
    let new = json!({
        "name": "web", "kernel": "probe", "memory_mib": 64, "host": "host1", "labels": ["team=web"],
        "restart": "on-failure", "rules": ["apart db (preferred)"], "start": true,
    });
    let vm = program.done("POST /vms", &[], new).await;
    assert_eq!(vm["spec"]["rules"], json!(["apart db (preferred)"]));
    let mut host1 = agent(cluster, at, "host1");
    desired(&mut host1, "host1", |desired| !desired.vms.is_empty()).await;
    assert!(report(&mut host1, "host1", "web", 1, VmState::Running).await);
    let vm = program.read("GET /vms/{vm}", &["web"]).await;
    assert_eq!(vm["state"], "running");
    assert!(vm["guest"].is_object(), "{vm}");
    let filtered = "GET /vms?consistent=true&state=running&host=host1&label=team=web&search=we";
    assert_eq!(program.read(filtered, &[]).await["items"][0]["name"], "web");
    let none = program.read("GET /vms?consistent=true&state=stopped", &[]).await;
    assert_eq!(none, json!({"items": [], "next_page": null}));
    program.done("POST /vms/{vm}/start", &["web"], Value::Null).await;
    sockets(program).await;

    let change =
        json!({"host": null, "priority": "high", "labels": {"team": null, "tier": "front"}, "rules": []});
    let vm = program.done("PATCH /vms/{vm}", &["web"], change).await;
    let spec = &vm["spec"];
    assert_eq!((&spec["host"], &spec["priority"]), (&Value::Null, &json!("high")));
    assert_eq!(
        (&spec["labels"], &spec["rules"]),
        (&json!(["tier=front"]), &json!([]))
    );

    for route in ["GET /load/vms", "GET /load/hosts"] {
        assert_eq!(program.read(route, &[]).await["items"], json!([]));
    }
    for (route, name) in [("GET /vms/{vm}/load", "web"), ("GET /hosts/{host}/load", "host1")] {
        assert_eq!(program.read(route, &[name]).await["minutes"], json!([]));
    }
    let placement = program.read("GET /vms/{vm}/placement", &["web"]).await;
    assert_eq!(placement["host"], "host1");
    let one = program.read("GET /vms/{vm}/forecast?to=host2", &["web"]).await;
    assert_eq!((&one["to"], &one["feasible"]), (&json!("host2"), &json!(true)));
    let each = program.read("GET /vms/{vm}/forecast", &["web"]).await;
    assert_eq!(each["items"].as_array().unwrap().len(), 1);
    assert_eq!(each["items"][0]["to"], "host2");

    let snapshot = program
        .done("POST /vms/{vm}/snapshots", &["web"], json!({"name": "before"}))
        .await;
    let id = snapshot["id"].as_str().unwrap().to_owned();
    let listed = program.read("GET /snapshots?vm=web", &[]).await;
    assert_eq!(listed["items"][0]["name"], "before");
    let snapshot = program
        .read("GET /vms/{vm}/snapshots/{snapshot}", &["web", "before"])
        .await;
    assert_eq!(snapshot["id"], id.as_str());
    assert!(vm["uuid"].is_string(), "{vm}");
    assert_eq!(snapshot["vm_uuid"], vm["uuid"]);
    program
        .refused("POST /snapshots/{id}/restore", &[&id], "snapshot_not_ready")
        .await;
    let refused = program
        .call("POST /snapshots/{id}/move", &[&id], json!({"pool": "fast"}))
        .await;
    assert_eq!(refused.refusal(409).0, "snapshot_not_ready");
    program.read("DELETE /snapshots/{id}", &[&id]).await;

    let refused = program
        .call("POST /vms/{vm}/move", &["web"], json!({"to": "host2"}))
        .await;
    assert_eq!(refused.refusal(409).0, "vm_state");
    let new = json!({"vm": "web", "to": "host2", "max_throttle_percent": 50});
    let migration = program.done("POST /migrations", &[], new).await;
    assert_eq!(migration["options"]["max_throttle_percent"], 50);
    assert_eq!(migration["vm_uuid"], vm["uuid"]);
    let id = migration["id"].as_str().unwrap().to_owned();
    program
        .refused("POST /migrations/{id}/postcopy", &[&id], "postcopy_not_allowed")
        .await;
    let before = program.read("GET /migrations/{id}/watch", &[&id]).await;
    program.read("POST /migrations/{id}/cancel", &[&id]).await;
    let seen = before["seen"].as_str().unwrap();
    let watch = format!("GET /migrations/{{id}}/watch?seen={seen}");
    let after = program.read(&watch, &[&id]).await;
    assert_eq!(after["migration"]["phase"], "aborted");
    assert_ne!(after["seen"], before["seen"]);
    let migration = program.read("GET /migrations/{id}", &[&id]).await;
    assert_eq!(
        (&migration["phase"], &migration["reason"]["code"]),
        (&json!("aborted"), &json!("cancelled"))
    );
    let listed = program.read("GET /migrations?vm=web", &[]).await;
    assert_eq!(listed["items"][0]["id"], id.as_str());

    let vm = program
        .done("POST /vms/{vm}/disks", &["web"], json!({"volume": "data"}))
        .await;
    assert_eq!(vm["spec"]["disks"][0]["volume"], "data");
    let vm = program
        .done("POST /vms/{vm}/nics", &["web"], json!({"network": "lan"}))
        .await;
    assert_eq!(vm["spec"]["nics"][0]["network"], "lan");
    program
        .read("DELETE /vms/{vm}/disks/{volume}", &["web", "data"])
        .await;
    program.read("DELETE /vms/{vm}/nics/{nic}", &["web", "lan"]).await;

    let vm = program.read("POST /vms/{vm}/nmi", &["web"]).await;
    assert_eq!(vm["last_crash"], Value::Null);
    program.refused("GET /vms/{vm}/crash", &["web"], "vm_state").await;
    let force = json!({"force_after_ms": 60_000});
    let vm = program
        .done("POST /vms/{vm}/restart", &["web"], force.clone())
        .await;
    assert_eq!(vm["restarting"], true);
    let vm = program.done("POST /vms/{vm}/shutdown", &["web"], force).await;
    assert_eq!(vm["restarting"], false);
    let vm = program.read("POST /vms/{vm}/stop", &["web"]).await;
    assert_eq!(vm["wanted_running"], false);
    assert!(report(&mut host1, "host1", "web", 1, VmState::Stopped).await);
    let new = json!({"name": "draft", "kernel": "probe", "memory_mib": 64});
    program.done("POST /vms", &[], new).await;
    let vm = program
        .done("POST /vms/{vm}/rename", &["draft"], json!({"name": "final"}))
        .await;
    assert_eq!(vm["name"], "final");
    trash(program, "final").await;
    program.read("DELETE /vms/{vm}", &["web"]).await;
    program
        .read("DELETE /volumes/{volume}?keep_data=true", &["data"])
        .await;
    program.read("DELETE /networks/{network}", &["lan"]).await;
}

/// Calls the routes for the trash with a stopped VM, which is gone afterwards.
async fn trash(program: &mut Program, vm: &str) {
    let deleted = program.read("DELETE /vms/{vm}", &[vm]).await;
    let id = deleted["trash_entry"].as_str().unwrap();
    let listed = program.read("GET /trash?consistent=true", &[]).await;
    assert_eq!(listed["items"].as_array().unwrap().last().unwrap()["id"], id);
    let restored = program
        .done("POST /trash/{entry}/restore", &[id], json!({"new_name": "back"}))
        .await;
    assert_eq!(restored["entries"][0]["name"], "back");
    program.read("DELETE /vms/{vm}", &["back"]).await;
    assert_eq!(
        program.read("DELETE /trash/{entry}", &["back"]).await["entry_count"],
        1
    );
    let new = json!({"name": vm, "kernel": "probe", "memory_mib": 64});
    program.done("POST /vms", &[], new).await;
    let purged = program.read("DELETE /vms/{vm}?purge=true", &[vm]).await;
    assert!(purged["trash_entry"].is_null());
    program.read("POST /empty-trash", &[]).await;
    assert_eq!(
        program.read("GET /trash?consistent=true", &[]).await["items"],
        json!([])
    );
}

/// Calls the routes for network options. Leaves the stopped VM db1 for [`firewall`].
async fn network_options(program: &mut Program) {
    let new = json!({"name": "lan", "kind": "bridge", "nat": true, "subnet": "10.2.0.0/24"});
    assert_eq!(program.done("POST /networks", &[], new).await["isolate"], true);
    for address in [json!("192.0.2.50"), Value::Null] {
        let change = json!({"floating_address": address});
        let network = program.done("PATCH /networks/{network}", &["lan"], change).await;
        assert_eq!(network["floating_address"], address);
    }
    let new = json!({
        "name": "db1", "kernel": "probe", "memory_mib": 64, "labels": ["tier=db"], "nics": [{"network": "lan"}],
    });
    program.done("POST /vms", &[], new).await;
    let change = json!({"ip": "10.2.0.7", "addresses": ["10.2.0.250"]});
    let vm = program
        .done("PATCH /vms/{vm}/nics/{nic}", &["db1", "lan"], change)
        .await;
    assert_eq!(vm["spec"]["nics"][0]["addresses"], json!(["10.2.0.250"]));

    let add = "POST /networks/{network}/forwards";
    let new = json!({"protocol": "udp", "port": 5353, "vm": "db1", "vm_port": 53});
    let network = program.done(add, &["lan"], new.clone()).await;
    assert_eq!(network["forwards"][0]["vm_address"], "10.2.0.7");
    assert_eq!(program.call(add, &["lan"], new).await.refusal(409).1, "port");
    let listed = program.read("GET /forwards?consistent=true", &[]).await;
    assert_eq!(listed["items"][0]["vm_address"], "10.2.0.7");
    let vm = program.read("GET /vms/{vm}", &["db1"]).await;
    assert_eq!(vm["forwards"][0]["port"], 5353);
    let remove = "DELETE /networks/{network}/forwards/{protocol}/{port}";
    let network = program.read(remove, &["lan", "udp", "5353"]).await;
    assert_eq!(network["forwards"], json!([]));

    for interface in [json!("br1"), Value::Null] {
        let change = json!({"bridges": {"dmz": interface}});
        let host = program
            .done("PATCH /hosts/{host}/bridges", &["host2"], change)
            .await;
        assert_eq!(host["bridges"][0]["interface"], interface);
    }
}

async fn firewall(program: &mut Program) {
    let rule = json!({"service": "tcp/5432", "peers": ["192.0.2.0/24"]});
    let new = json!({"name": "db", "vms": "tier=db", "inbound": [rule]});
    let mut policy = program.done("POST /firewall-policies", &[], new).await;
    let effects = policy.as_object_mut().unwrap().remove("side_effects").unwrap();
    assert_eq!(effects[0]["subjects"], json!(["vm/db1"]));
    assert_eq!(policy["members"], json!(["db1"]));
    assert_eq!(
        program.read("GET /firewall-policies/{firewall}", &["db"]).await,
        policy
    );
    let listed = program.read("GET /firewall-policies?consistent=true", &[]).await;
    assert_eq!(listed["items"], json!([policy]));
    let status = program.read("GET /firewall-status?policy=db", &[]).await;
    assert_eq!(status["items"][0]["vm"], "db1");
    let explain = "GET /firewall-explanation?from=192.0.2.1&to=db1&service=tcp/5432";
    assert_eq!(
        program.read(explain, &[]).await["paths"][0]["inbound"]["rule"],
        rule
    );

    let replace = "POST /firewall-policies/{firewall}/replace";
    let bad = json!({"vms": "tier=db", "inbound": [{"service": "tcp/0"}]});
    assert_eq!(
        program.call(replace, &["db"], bad).await.refusal(400).1,
        "inbound"
    );
    let closed = json!({"vms": "tier=db", "inbound": [], "revision": policy["revision"]});
    program.done(replace, &["db"], closed.clone()).await;
    assert_eq!(program.read(explain, &[]).await["paths"][0]["allowed"], false);
    assert_eq!(
        program.call(replace, &["db"], closed).await.refusal(412).0,
        "changed"
    );
    program
        .read("DELETE /firewall-policies/{firewall}", &["db"])
        .await;
    program.read("DELETE /vms/{vm}", &["db1"]).await;
}

async fn publications(program: &mut Program) {
    let new = json!({"kind": "network", "name": "lan", "teams": ["team=db", "team=web"]});
    let mut published = program.done("POST /publications", &[], new).await;
    let warning = published["problem"].take();
    assert!(warning.as_str().unwrap().starts_with("no user has a role"));
    let listed = program.read("GET /publications?consistent=true", &[]).await;
    assert_eq!(listed["items"], json!([published]));
    assert_eq!(program.read("GET /choices", &[]).await["needs_pool"], false);
    for (query, teams) in [("team=team%3Ddb", json!(["team=web"])), ("", json!([]))] {
        let route = format!("DELETE /publications/{{kind}}/{{object}}?{query}");
        assert_eq!(program.read(&route, &["network", "lan"]).await["teams"], teams);
    }
}

async fn operations(program: &mut Program) {
    let refused = program
        .call("POST /vms/{vm}/clone", &["none"], json!({"name": "copy"}))
        .await;
    assert_eq!(refused.refusal(404).0, "vm_not_found");
    for (route, state) in [
        ("POST /operations/{id}/end", "succeeded"),
        ("POST /operations/{id}/cancel", "cancelled"),
    ] {
        let new = json!({"kind": "validation", "vm": "trial"});
        let begun = program.done("POST /operations", &[], new).await;
        let id = begun["id"].as_str().unwrap();
        let renewed = program.read("POST /operations/{id}/renew", &[id]).await;
        assert_eq!(renewed["state"], "running");
        let listed = program.read("GET /operations?active=true", &[]).await;
        assert_eq!(listed["items"][0]["id"], id);
        program.read(route, &[id]).await;
        assert_eq!(program.read("GET /operations/{id}", &[id]).await["state"], state);
    }
}

async fn notifications(program: &mut Program) {
    let webhook = json!({"url": Receiver::start().await.origin});
    for (route, body) in [
        ("POST /notify-targets/{target}", webhook),
        ("PATCH /notify-targets/{target}", json!({"format": "slack"})),
        ("POST /notify-targets/{target}/test", Value::Null),
        ("DELETE /notify-targets/{target}", Value::Null),
    ] {
        assert_eq!(program.done(route, &["chat"], body).await["name"], "chat");
    }
    program.read("GET /notify-targets", &[]).await;
    let silence = json!({"subject": "host/host1", "duration_ms": 3_600_000});
    program.done("POST /silences", &[], silence).await;
    program.read("GET /silences", &[]).await;
    program.read("DELETE /silences?subject=host/host1", &[]).await;
}

/// Calls the backup routes. The cluster has no store, because these controllers have no `drover-backup`.
async fn backups(program: &mut Program) {
    for route in [
        "GET /backup-stores",
        "GET /backup-policies",
        "GET /backup-status?consistent=true",
    ] {
        assert_eq!(program.read(route, &[]).await["items"], json!([]), "{route}");
    }
    let incomplete = json!({"url": "/nonexistent"});
    let refused = program
        .call("POST /backup-stores/{store}", &["far"], incomplete)
        .await;
    assert_eq!(refused.refusal(400).1, "recovery_key");
    let store = json!({"url": "/nonexistent", "recovery_key": "hush"});
    let refused = program.call("POST /backup-stores/{store}", &["far"], store).await;
    assert_eq!(refused.refusal(400).0, "invalid_argument");
    assert!(!refused.text.contains("hush"), "{refused:?}");

    let policy = json!({"store": "far", "times": ["02:00"], "keep": {"daily": 7}});
    let mut zoneless = policy.clone();
    zoneless["time_zone"] = json!("");
    let refused = program
        .call("POST /backup-policies/{policy}", &["far"], zoneless)
        .await;
    assert_eq!(refused.refusal(400).1, "time_zone");
    for (route, body) in [
        ("PATCH /backup-stores/{store}", json!({"concurrency": 2})),
        ("DELETE /backup-stores/{store}", Value::Null),
        ("POST /backup-stores/{store}/undelete", Value::Null),
        ("POST /backup-stores/{store}/export-key", Value::Null),
        ("POST /backup-stores/{store}/check?host=host1", Value::Null),
        ("POST /backup-policies/{policy}", policy),
        ("PATCH /backup-policies/{policy}", json!({"paused": true})),
        ("DELETE /backup-policies/{policy}", Value::Null),
    ] {
        let refused = program.call(route, &["far"], body).await;
        assert_eq!(refused.refusal(404).0, "backup_not_found", "{route}");
    }
    let (vm, backup): (&[&str], &[&str]) = (&["none"], &["none", "1a2b3c4d"]);
    program
        .call("GET /backups?store=far", &[], Value::Null)
        .await
        .refusal(404);
    for (route, names, body) in [
        ("POST /vms/{vm}/backups", vm, Value::Null),
        ("POST /vms/{vm}/verify-backups", vm, Value::Null),
        ("POST /vms/{vm}/prune-backups", vm, json!({"damaged": true})),
        ("POST /vms/{vm}/backups/{backup}/protect", backup, Value::Null),
        ("POST /vms/{vm}/backups/{backup}/unprotect", backup, Value::Null),
        ("POST /volumes/{volume}/backup", vm, json!({"excluded": true})),
        ("DELETE /vms/{vm}/backups/{backup}", backup, Value::Null),
        ("POST /vms/{vm}/backups/{backup}/restore", backup, Value::Null),
        (
            "POST /vms/{vm}/backups/{backup}/attach",
            backup,
            json!({"to": "rescue"}),
        ),
    ] {
        program.call(route, names, body).await.refusal(404);
    }
}

async fn hosts(program: &mut Program) {
    let listed = program.read("GET /hosts?consistent=true", &[]).await;
    assert_eq!(listed["items"].as_array().unwrap().len(), 2);
    let labels = json!({"labels": {"rack": "a"}});
    program.done("PATCH /hosts/{host}", &["host2"], labels).await;
    let host = program.read("GET /hosts/{host}", &["host2"]).await;
    assert_eq!(host["labels"], json!(["rack=a"]));
    for (mib_s, shown) in [(500, json!(500)), (0, json!(null))] {
        let limit = json!({"bandwidth_mib_s": mib_s});
        let host = program
            .done("POST /hosts/{host}/migration-bandwidth", &["host2"], limit)
            .await;
        assert_eq!(host["migration_bandwidth_mib_s"], shown);
    }
    let bmc = serve_bmc().await;
    let host = program
        .done("POST /hosts/{host}/bmc", &["host2"], bmc.clone())
        .await;
    assert_eq!(host["bmc"], bmc["url"]);
    let host = program.read("DELETE /hosts/{host}/bmc", &["host2"]).await;
    assert_eq!(host["bmc"], Value::Null);
    let plan = program.read("GET /cluster/balance-plan", &[]).await;
    assert_eq!(plan, json!({"items": [], "next_page": null}));
    let checked = program.read("GET /hosts/{host}/checks", &["host2"]).await;
    let checks = checked["checks"].as_array().unwrap();
    assert!(checks.iter().any(|check| check["check"] == "agent"), "{checked}");
    let host = program
        .done("POST /hosts/{host}/cordon", &["host2"], json!({"reason": "fan"}))
        .await;
    assert_eq!(host["cordon"]["reason"], "fan");
    let host = program.read("POST /hosts/{host}/uncordon", &["host2"]).await;
    assert_eq!(host["cordon"], Value::Null);
    let plan = program.read("GET /hosts/{host}/drain-plan", &["host2"]).await;
    assert_eq!(plan["moves"], json!([]));
    let how = json!({"deadline_ms": 60_000, "on_stuck": "wait"});
    let host = program.done("POST /hosts/{host}/drain", &["host2"], how).await;
    assert_eq!(host["drain"]["on_stuck"], "wait");
    program
        .call("POST /hosts/{host}/abort-drain", &["host2"], Value::Null)
        .await;
    program
        .done("POST /hosts/{host}/restore", &["host2"], json!({"none": true}))
        .await;
    program
        .refused("POST /hosts/{host}/fence", &["host2"], "host_up")
        .await;
    program
        .refused("POST /hosts/{host}/confirm-off", &["host2"], "host_up")
        .await;
    program.read("POST /hosts/{host}/release", &["host2"]).await;
    program.read("DELETE /hosts/{host}", &["host2"]).await;
}

/// The run does not get beyond its download, because no agent is there.
async fn maintenance(program: &mut Program) {
    let run = program
        .done("POST /maintenance/runs", &[], json!({"hosts": ["host2"]}))
        .await;
    assert_eq!(
        (&run["state"], &run["options"]["parallel"]),
        (&json!("running"), &json!(1))
    );
    program
        .refused("POST /maintenance/runs", &[], "maintenance")
        .await;
    let paused = program.read("POST /maintenance/pause", &[]).await;
    assert!(
        paused["remedy"]
            .as_str()
            .unwrap()
            .contains("ctl maintenance resume")
    );
    assert_eq!(
        program.read("POST /maintenance/resume", &[]).await["state"],
        "running"
    );
    let aborted = program.read("POST /maintenance/abort", &[]).await;
    assert_eq!(
        aborted["ended_ms"],
        program.read("GET /maintenance/runs/{run}", &["1"]).await["ended_ms"]
    );
    let listed = program.read("GET /maintenance/runs?consistent=true", &[]).await;
    assert_eq!(listed["items"][0]["state"], "aborted");

    let unknown_zone = json!({"time": "03:00", "time_zone": "Europe/Atlantis"});
    let reply = program
        .call("POST /maintenance/schedule", &[], unknown_zone)
        .await;
    assert_eq!(reply.refusal(400).0, "invalid_argument");
    program
        .done(
            "POST /maintenance/schedule",
            &[],
            json!({"time": "03:00", "days": ["sun"]}),
        )
        .await;
    let schedule = &program.read("GET /maintenance/schedule", &[]).await["schedule"];
    assert_eq!(
        (&schedule["time_zone"], &schedule["window_ms"]),
        (&json!("UTC"), &json!(14_400_000))
    );
    assert!(schedule["next_run_ms"].is_u64());
    assert!(program.read("DELETE /maintenance/schedule", &[]).await["schedule"].is_null());
}

async fn access(program: &mut Program) {
    let quota = json!({"label": "org/team=web", "vcpus": 8, "memory_mib": 512});
    program.done("POST /quotas", &[], quota).await;
    let change = json!({"label": "org/team=web", "memory_mib": null});
    let quota = program.done("POST /quotas", &[], change).await;
    assert_eq!((&quota["vcpus"], &quota["memory_mib"]), (&json!(8), &Value::Null));
    assert_eq!(
        program.read("GET /quotas?consistent=true", &[]).await["items"],
        json!([quota])
    );
    program
        .read("DELETE /quotas/{label}", &["org%2Fteam%3Dweb"])
        .await;

    let new = json!({"name": "ada", "roles": [{"role": "vm-user", "vms": "team=web"}], "password": "twelve letters"});
    let user = program.done("POST /users", &[], new).await;
    assert_eq!(
        (&user["has_password"], &user["roles"][0]["vms"]),
        (&json!(true), &json!("team=web"))
    );
    let change = json!({"roles": [{"role": "viewer"}], "password": null});
    let user = program.done("PATCH /users/{user}", &["ada"], change).await;
    assert_eq!(
        (&user["has_password"], &user["roles"][0]["role"]),
        (&json!(false), &json!("viewer"))
    );
    assert_eq!(program.read("GET /users/{user}", &["ada"]).await, user);
    let listed = program.read("GET /users?consistent=true&limit=1", &[]).await;
    assert_eq!(listed["items"][0]["name"], "ada");
    let created = program
        .done(
            "POST /tokens",
            &[],
            json!({"user": "ada", "description": "script"}),
        )
        .await;
    assert!(created["text"].as_str().unwrap().starts_with("drover_"));
    let listed = program.read("GET /tokens?consistent=true&user=ada", &[]).await;
    assert_eq!(listed["items"][0]["description"], "script");
    let id = created["token"]["id"].as_str().unwrap();
    program.read("DELETE /tokens/{id}", &[id]).await;
    program.read("DELETE /users/{user}", &["ada"]).await;
    // These controllers cannot issue certificates.
    let join = program.call("POST /join-tokens", &[], json!({"uses": 2})).await;
    assert_eq!(join.refusal(403).0, "denied");
    let session = program.read("GET /session", &[]).await;
    assert_eq!(session["roles"][0]["role"], "admin");
    let wrong = json!({"user": "ada", "password": "wrong"});
    let reply = program.call("POST /session", &[], wrong).await;
    assert_eq!(reply.refusal(401).0, "unauthenticated");
    let short = json!({"current_password": "wrong", "new_password": "short"});
    let reply = program.call("POST /session/password", &[], short).await;
    assert_eq!(reply.refusal(400).1, "new_password");
    program.used.insert("DELETE /session".to_owned());
    let audit = program.read("GET /audit?limit=1", &[]).await;
    assert_eq!(audit["items"].as_array().unwrap().len(), 1);
    let next = audit["next_page"].as_str().unwrap();
    let older = program
        .read(&format!("GET /audit?limit=1&page_token={next}"), &[])
        .await;
    assert!(older["items"][0]["seq"].as_u64() < audit["items"][0]["seq"].as_u64());
    let oldest = program.read("GET /audit?after=0&limit=1", &[]).await;
    assert_eq!(oldest["items"][0]["seq"], 1);
    let events = program.read("GET /events?after=0&limit=2", &[]).await;
    assert_eq!(events["items"][0]["seq"], 1);
    let problems = program.read("GET /problems", &[]).await;
    assert_eq!(problems["incomplete"], Value::Null);
}

async fn the_cluster(program: &mut Program) {
    let policy = json!({"failures_to_tolerate": 0, "balance": false});
    let cluster = program.done("PATCH /cluster/policy", &[], policy).await;
    assert_eq!(cluster["policy"]["enforce"], false);
    program
        .done("PATCH /cluster/policy", &[], json!({"balance": true}))
        .await;
    let cluster = program
        .done("PATCH /cluster/policy", &[], json!({"failures_to_tolerate": 1}))
        .await;
    assert_eq!(cluster["policy"]["balance"], true, "the rest stays");
    assert_eq!(program.read("GET /cluster/policy", &[]).await, cluster["policy"]);
    let cluster = program.read("GET /cluster?spare=true", &[]).await;
    assert_eq!(cluster["spare_known"], true);
    assert_ne!(
        cluster["failure_tolerance"]["verdict"].as_str().unwrap(),
        "unknown"
    );
    settings_and_shutdown(program).await;
    program.read("POST /cluster/step-down", &[]).await;
    let cluster = program.read("GET /cluster", &[]).await;
    assert!(cluster["leader"].is_string(), "another one leads: {cluster}");
}

async fn settings_and_shutdown(program: &mut Program) {
    let change = json!({"lease_ms": 30_000, "start_delay_ms": 1_000});
    let cluster = program.done("PATCH /cluster/settings", &[], change).await;
    assert_eq!(cluster["settings"]["lease_ms"], 30_000);
    assert_eq!(cluster["settings"]["start_delay_ms"], 1_000);
    for held in [true, true, false, false] {
        let cluster = program
            .done("PATCH /cluster/feature-level", &[], json!({"held": held}))
            .await;
        assert_eq!(cluster["feature_level"]["held"], held);
    }
    let cluster = program
        .done("POST /cluster/shutdown", &[], json!({"force_after_ms": 60_000}))
        .await;
    assert_eq!(cluster["shutdown"]["force_after_ms"], 60_000);
    let cluster = program.read("POST /cluster/start", &[]).await;
    assert!(cluster["shutdown"].is_null(), "{cluster}");
}
