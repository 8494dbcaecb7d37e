//! Tests the WebSocket console during controller failures, VM changes and token revocation.

use drover_proto::v1::{self, Role, VmState};
use futures_util::{SinkExt, StreamExt};
use serde_json::json;
use tokio_tungstenite::tungstenite::{Error, Message};

use super::guest::running_vm;
use super::socket::{closed, open, until};
use crate::support::callers::{agent, desired, report, user};
use crate::support::http::Http;
use crate::support::{Cluster, patient, soon};

#[tokio::test(flavor = "multi_thread")]
async fn console_resumes_at_another_controller_after_the_first_stops() {
    let mut cluster = Cluster::start(3, &patient()).await;
    let leader = cluster.leader().await;
    let (serving, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let (guest, elsewhere) = running_vm(&cluster, other).await;
    let program = Http::with_role(&cluster, serving, Role::Operator).await;
    guest.write(1, b"login: ");
    let mut socket = open(&program, "/vms/web/console").await.unwrap();
    assert_eq!(
        until(&mut socket, "login: ").await,
        "{\"offset\": 0, \"epoch\": 1}login: "
    );

    let ended = async { while let Some(Ok(_)) = socket.next().await {} };
    tokio::join!(cluster.stop(serving), soon("the socket's end", ended));
    guest.write(1, b"missed ");
    let mut resumed = open(&elsewhere, "/vms/web/console?offset=7").await.unwrap();
    resumed.send(Message::Text("root\n".into())).await.unwrap();
    assert_eq!(
        until(&mut resumed, "root\n").await,
        "{\"offset\": 7, \"epoch\": 1}missed root\n"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn call_to_an_agent_carries_the_request_id() {
    let cluster = Cluster::start(1, &patient()).await;
    let (_, program) = running_vm(&cluster, 0).await;
    let reply = program.delete("/images/a.raw").await;
    let id = reply.headers["x-request-id"].to_str().unwrap();
    assert!(reply.done()["hosts"].to_string().contains(id), "{reply:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn console_survives_leader_loss_and_closes_with_its_vm_or_token() {
    let mut cluster = Cluster::start(3, &patient()).await;
    let leader = cluster.leader().await;
    let near = (leader + 1) % 3;
    let (guest, program) = running_vm(&cluster, near).await;
    let mut host1 = agent(&cluster, near, "host1");

    guest.write(1, &vec![b'.'; 70_000]);
    guest.write(1, b"login: ");
    let mut socket = open(&program, "/vms/web/console").await.unwrap();
    let tail = until(&mut socket, "login: ").await;
    let begins = format!("{{\"offset\": {}, \"epoch\": 1}}.", 70_007 - (64 << 10));
    assert!(tail.starts_with(&begins), "{}", &tail[..40]);
    socket.send(Message::Binary(b"root\n"[..].into())).await.unwrap();
    assert_eq!(
        until(&mut socket, "root\n").await,
        "root\n",
        "all of it, in order, and no offset without a gap"
    );

    cluster.stop(leader).await;
    guest.write(1, b"# ");
    assert_eq!(until(&mut socket, "# ").await, "# ");
    socket.send(Message::Text("ls\n".into())).await.unwrap();
    assert_eq!(until(&mut socket, "ls\n").await, "ls\n");

    let mut again = open(&program, "/vms/web/console?offset=70007").await.unwrap();
    assert_eq!(
        until(&mut again, "ls\n").await,
        "{\"offset\": 70007, \"epoch\": 1}root\n# ls\n"
    );

    program.post("/vms/web/stop", json!({})).await.done();
    assert!(report(&mut host1, "host1", "web", 1, VmState::Stopped).await);
    program.post("/vms/web/start", json!({})).await.done();
    desired(&mut host1, "host1", |desired| {
        desired.vms.iter().any(|vm| vm.epoch == 2)
    })
    .await;
    assert!(report(&mut host1, "host1", "web", 2, VmState::Running).await);
    guest.write(2, b"boot");
    let restarted = until(&mut again, "boot").await;
    assert_eq!(
        restarted, "{\"offset\": 0, \"epoch\": 2}boot",
        "output begins anew"
    );
    // This reader has missed the restart, and its offset exists in the new output too.
    let mut late = open(&program, "/vms/web/console?offset=2&epoch=1").await.unwrap();
    assert_eq!(until(&mut late, "boot").await, restarted);

    let token = program.get("/session").await.done()["token"]["id"].clone();
    let request = v1::RevokeTokenRequest {
        request_id: "revoke".into(),
        id: token.as_str().unwrap().into(),
    };
    user(&cluster, near).revoke_token(request).await.unwrap();
    assert!(closed(&mut again).await.1.contains("session has ended"));
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_console_request_is_rejected_before_the_upgrade() {
    let cluster = Cluster::start(1, &patient()).await;
    let viewer = Http::with_role(&cluster, 0, Role::Viewer).await;
    let Err(Error::Http(refused)) = open(&viewer, "/vms/none/console").await else {
        panic!("there is no such VM");
    };
    assert_eq!(refused.status(), 404);
    assert_eq!(
        viewer.get("/vms/none/console").await.refusal(400).0,
        "websocket_needed"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_only_reads_a_busy_console_is_pinged() {
    let cluster = Cluster::start(1, &patient()).await;
    let (guest, program) = running_vm(&cluster, 0).await;
    let mut socket = open(&program, "/vms/web/console").await.unwrap();
    soon("a ping", async {
        loop {
            guest.write(1, b".");
            if let Message::Ping(_) = socket.next().await.expect("it stays open").unwrap() {
                return;
            }
        }
    })
    .await;
}
