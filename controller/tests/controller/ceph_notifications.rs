//! The messages about a dead disk of the fake agent's Ceph. The test waits out the real delays, which takes two minutes.

use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::{Json, Router};
use drover_proto::v1;
use serde_json::Value;
use tokio::net::TcpListener;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::time::timeout;

use crate::ceph::joined_with;
use crate::support::callers::user;
use crate::support::ceph::{IS_DISK_DEAD, KEY_OF_FAILING_CEPH};

/// Twice the time that the observation, the problem's delay and the gathering take.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(170);

/// Starts a webhook receiver. Returns its URL, and the entries of its messages.
pub async fn receiver() -> (String, UnboundedReceiver<Value>) {
    let (sender, entries) = unbounded_channel();
    let receive = move |Json(message): Json<Value>| {
        for entry in message["problems"].as_array().unwrap() {
            // The test may have ended.
            let _ = sender.send(entry.clone());
        }
        std::future::ready("ok")
    };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/hook", listener.local_addr().unwrap());
    let router: Router = Router::new().fallback(receive);
    tokio::spawn(axum::serve(listener, router).into_future());
    (url, entries)
}

async fn next_about_a_disk(entries: &mut UnboundedReceiver<Value>) -> Value {
    let next = async {
        loop {
            let entry = entries.recv().await.unwrap();
            if entry["kind"] == "ceph_disk_down" {
                return entry;
            }
        }
    };
    timeout(MESSAGE_TIMEOUT, next)
        .await
        .expect("a message about a disk")
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_disk_and_its_return_are_reported() {
    let cluster = joined_with(KEY_OF_FAILING_CEPH).await;
    let (url, mut entries) = receiver().await;
    let target = v1::SetNotifyTargetRequest {
        name: "chat".into(),
        url: Some(url),
        ..Default::default()
    };
    user(&cluster, 0).set_notify_target(target).await.unwrap();

    IS_DISK_DEAD.store(true, Ordering::Relaxed);
    let began = next_about_a_disk(&mut entries).await;
    assert_eq!(began["status"], "began");
    assert_eq!(began["subject"], "osd/0");
    assert_eq!(
        began["runbook"],
        "docs/runbooks/storage-alerts.md#drovercephdiskdown"
    );
    let title = began["title"].as_str().unwrap();
    assert!(
        title.starts_with("Ceph disk osd.0 on host1 (") && title.ends_with(") is down"),
        "{title}"
    );

    IS_DISK_DEAD.store(false, Ordering::Relaxed);
    let ended = next_about_a_disk(&mut entries).await;
    assert_eq!(ended["status"], "ended");
    assert_eq!(ended["title"], title);
}
