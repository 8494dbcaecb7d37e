//! Notification targets and silences, with a real webhook receiver.

use std::sync::{Arc, Mutex};

use axum::Router;
use axum::http::header::AUTHORIZATION;
use axum::http::{HeaderMap, Method, StatusCode, Uri};
use drover_proto::v1::command::Kind;
use drover_proto::v1::{Command, NoticeItem, RecordNotice, Role};
use serde_json::{Value, json};
use tokio::net::TcpListener;

use super::log::Log;
use crate::support::http::Http;
use crate::support::{Cluster, patient, until};

/// Receives webhooks. It refuses the paths `/refuses` and `/gone`, and never answers the path `/hangs`.
pub struct Receiver {
    pub origin: String,
    /// The method, path and authorization of each test message and heartbeat.
    calls: Arc<Mutex<Vec<String>>>,
}

impl Receiver {
    pub async fn start() -> Self {
        let calls = Arc::new(Mutex::new(Vec::new()));
        let recorded = calls.clone();
        let receive = move |method: Method, uri: Uri, headers: HeaderMap, body: String| {
            if method == Method::GET || body.contains("Test of the notification target") {
                let login = headers
                    .get(AUTHORIZATION)
                    .map_or("-", |value| value.to_str().unwrap());
                recorded.lock().unwrap().push(format!("{method} {uri} {login}"));
            }
            async move {
                match uri.path() {
                    "/hangs" => std::future::pending().await,
                    "/refuses" => (StatusCode::FORBIDDEN, "channel is archived"),
                    "/gone" => (StatusCode::GONE, "channel is deleted"),
                    _ => (StatusCode::OK, "ok"),
                }
            }
        };
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let origin = format!("http://{}", listener.local_addr().unwrap());
        let router: Router = Router::new().fallback(receive);
        tokio::spawn(axum::serve(listener, router).into_future());
        Self { origin, calls }
    }

    fn at(&self, path: &str) -> Value {
        json!({"url": format!("{}{path}", self.origin)})
    }

    fn calls(&self) -> Vec<String> {
        self.calls.lock().unwrap().clone()
    }
}

async fn items(http: &Http, list: &str) -> Value {
    http.get(&format!("{list}?consistent=true")).await.done()["items"].clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn target_is_stored_only_after_a_test_and_keeps_its_secrets() {
    let log = Log::capture();
    let (cluster, receiver) = (Cluster::start(1, &patient()).await, Receiver::start().await);
    let admin = Http::with_role(&cluster, 0, Role::Admin).await;
    let path = "/notify-targets/chat";
    let refused = admin.post(path, receiver.at("/refuses")).await;
    assert_eq!(refused.refusal(409).0, "notify_failed");
    assert!(refused.text.contains("channel is archived"), "{refused:?}");
    assert_eq!(items(&admin, "/notify-targets").await, json!([]));

    let mut new = receiver.at("/hook/sesame-path");
    new["credentials"] = json!({"token": "sesame-token"});
    let repeating = admin.and("idempotency-key", "k1");
    let added = repeating.post(path, new.clone()).await.done();
    assert_eq!(repeating.post(path, new).await.done(), added);
    assert_eq!(added["url"], format!("{}/…", receiver.origin));
    let sent = "POST /hook/sesame-path Bearer sesame-token";
    assert_eq!(receiver.calls(), ["POST /refuses -", sent]);

    let changed = admin.patch(path, json!({"severity": "critical"})).await.done();
    assert_eq!(changed["severity"], "critical");
    let tested = admin.post("/notify-targets/chat/test", json!({})).await;
    assert_eq!(tested.done(), changed);
    assert_eq!(receiver.calls()[2..], [sent], "a new severity needs no test");

    let other = Receiver::start().await;
    let moved = admin.patch(path, other.at("/hook")).await;
    assert_eq!(moved.refusal(400).1, "credentials");
    assert_eq!(other.calls().len(), 0);
    let mut heartbeat = other.at("/ping");
    (heartbeat["credentials"], heartbeat["heartbeat_ms"]) = (json!({}), json!(300_000));
    assert_eq!(
        admin.patch(path, heartbeat).await.done()["has_credentials"],
        false
    );
    assert_eq!(other.calls()[0], "GET /ping -");

    let (audit, events) = (admin.get("/audit").await, admin.get("/events").await);
    assert!(audit.text.contains("notify/chat") && events.text.contains("notify/chat"));
    for shown in [added.to_string(), audit.text, events.text, log.text()] {
        assert!(!shown.contains("sesame-"), "{shown}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn valid_change_is_stored_without_a_test_on_request() {
    let (cluster, receiver) = (Cluster::start(1, &patient()).await, Receiver::start().await);
    let admin = Http::with_role(&cluster, 0, Role::Admin).await;
    let path = "/notify-targets/chat";
    let mut change = receiver.at("/refuses");
    change["skip_test"] = json!(true);
    assert_eq!(admin.post(path, change.clone()).await.refusal(400).1, "skip_test");
    admin.post(path, receiver.at("/hook")).await.done();

    let refused = admin.patch(path, receiver.at("/refuses")).await;
    assert_eq!(refused.refusal(409).0, "notify_failed");
    assert!(refused.text.contains("--skip-test"), "{refused:?}");
    let invalid = json!({"from": "ops@example.com", "skip_test": true});
    assert_eq!(admin.patch(path, invalid).await.refusal(400).1, "from");
    admin.patch(path, change).await.done();
    assert_eq!(receiver.calls(), ["POST /hook -", "POST /refuses -"]);

    let tested = admin.post("/notify-targets/chat/test", json!({})).await;
    assert!(tested.text.contains("channel is archived"), "{tested:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn missed_message_is_retried_with_each_new_address() {
    let (cluster, receiver) = (Cluster::start(1, &patient()).await, Receiver::start().await);
    let admin = Http::with_role(&cluster, 0, Role::Admin).await;
    let (node, path) = (cluster.node(0), "/notify-targets/chat");
    let delivery = || node.read(|state| state.delivery("chat").cloned());
    admin.post(path, receiver.at("/hook")).await.done();
    let mut change = receiver.at("/refuses");
    change["skip_test"] = json!(true);
    admin.patch(path, change.clone()).await.done();
    let added = until("the target has a position", delivery).await;

    let failover = NoticeItem {
        kind: "vm_failover".into(),
        subject: "vm/web".into(),
        title: "VM web has failed over".into(),
        count: 1,
        event: added.last_event + 1,
        ..NoticeItem::default()
    };
    let notice = RecordNotice {
        after: added.joined,
        happened: vec![failover],
        ..RecordNotice::default()
    };
    let command = Command {
        caller: "leader".into(),
        kind: Some(Kind::RecordNotice(notice)),
        ..Command::default()
    };
    drover_state::into_result(cluster.propose(command).await).unwrap();
    let failure = |reason: &str| {
        delivery()?
            .failure
            .filter(|failure| failure.message.contains(reason))
    };
    until("the first reason", || failure("channel is archived")).await;
    change["url"] = receiver.at("/gone")["url"].clone();
    admin.patch(path, change).await.done();
    until("the second reason", || failure("channel is deleted")).await;

    admin.patch(path, receiver.at("/hook")).await.done();
    let caught_up = || delivery().filter(|delivery| delivery.delivered > added.joined);
    let repaired = until("the message is delivered", caught_up).await;
    assert_eq!((repaired.joined, repaired.failure), (added.joined, None));
}

#[tokio::test(flavor = "multi_thread")]
async fn hung_target_delays_no_other_change() {
    let (cluster, receiver) = (Cluster::start(1, &patient()).await, Receiver::start().await);
    let admin = Http::with_role(&cluster, 0, Role::Admin).await;
    let others = async {
        let is_called = || (!receiver.calls().is_empty()).then_some(());
        until("the hung server is called", is_called).await;
        admin
            .post("/notify-targets/chat", receiver.at("/hook"))
            .await
            .done();
    };
    tokio::select! {
        ended = admin.post("/notify-targets/slow", receiver.at("/hangs")) => panic!("{ended:?}"),
        () = others => {}
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn operator_silences_only_known_subjects_and_kinds_and_sees_no_targets() {
    let cluster = Cluster::start(1, &patient()).await;
    let operator = Http::with_role(&cluster, 0, Role::Operator).await;
    let viewer = Http::with_role(&cluster, 0, Role::Viewer).await;
    let silence =
        |subject: &str, kind: &str| json!({"subject": subject, "kind": kind, "duration_ms": 7_200_000});
    for (subject, kind, field, remedy) in [
        ("host/nowhere", "all", "subject", "ctl alert list"),
        ("controller/c9", "all", "subject", "ctl alert list"),
        ("cluster", "hostdown", "kind", "host_down"),
    ] {
        let refused = operator.post("/silences", silence(subject, kind)).await;
        assert_eq!(refused.refusal(400).1, field);
        assert!(refused.text.contains(remedy), "{refused:?}");
    }
    let set = operator
        .post("/silences", silence("controller/c1", "all"))
        .await
        .done();
    assert_eq!(set["kind"], Value::Null);
    assert_eq!(items(&viewer, "/silences").await, json!([set]));
    for denied in [
        viewer.post("/silences", silence("cluster", "all")).await,
        viewer.delete("/silences?subject=controller/c1").await,
        operator.get("/notify-targets").await,
        operator.post("/notify-targets/chat", json!({})).await,
        operator.post("/notify-targets/chat/test", json!({})).await,
        operator.delete("/notify-targets/chat").await,
    ] {
        assert_eq!(denied.refusal(403).0, "denied");
    }
    let ended = operator.delete("/silences?subject=controller/c1&kind=all").await;
    assert_eq!(ended.done()["silences"], json!([set]));
    for kind in ["vm_failover", "guest_crash"] {
        let set = operator.post("/silences", silence("cluster", kind)).await;
        assert_eq!(set.done()["kind"], kind);
    }
}
