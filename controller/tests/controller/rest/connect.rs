//! Tests connections to a guest's ports, by WebSocket.

use drover_proto::v1::Role;
use futures_util::SinkExt;
use tokio_tungstenite::tungstenite::Message;

use super::guest::{ECHO_PORT, running_vm};
use super::socket::{Socket, closed, open, until, upgrading};
use crate::support::http::Http;
use crate::support::{Cluster, patient};

const FINISHED: &str = r#"{"finished": true}"#;

async fn connect(program: &Http) -> Socket {
    let path = format!("/vms/web/ports/{ECHO_PORT}");
    open(program, &path).await.unwrap()
}

async fn send(socket: &mut Socket, data: &str) {
    let frame = Message::Binary(data.as_bytes().to_vec().into());
    socket.send(frame).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn guest_output_arrives_after_the_client_closes_its_input() {
    let cluster = Cluster::start(3, &patient()).await;
    let near = (cluster.leader().await + 1) % 3;
    let (_guest, program) = running_vm(&cluster, near).await;
    let mut socket = connect(&program).await;
    let largest = "x".repeat(64 << 10);
    send(&mut socket, &largest).await;
    send(&mut socket, "end").await;
    socket.send(Message::Text(FINISHED.into())).await.unwrap();
    assert_eq!(
        until(&mut socket, FINISHED).await,
        format!("{largest}end{FINISHED}")
    );
    assert_eq!(closed(&mut socket).await, (1000, String::new()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_that_fails_is_closed_with_the_reason() {
    let cluster = Cluster::start(1, &patient()).await;
    let (_guest, program) = running_vm(&cluster, 0).await;
    let mut socket = connect(&program).await;
    send(&mut socket, "migrate").await;
    assert_eq!(
        closed(&mut socket).await,
        (1011, "the VM has migrated".to_owned())
    );

    let mut socket = connect(&program).await;
    socket.send(Message::Text("hello".into())).await.unwrap();
    let (code, reason) = closed(&mut socket).await;
    assert_eq!(code, 1003);
    assert!(reason.contains("binary frames"), "{reason}");

    let mut socket = connect(&program).await;
    program.delete("/session").await.done();
    assert_ne!(closed(&mut socket).await.0, 1000);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_that_cannot_be_opened_is_refused_in_json() {
    let cluster = Cluster::start(1, &patient()).await;
    let (_guest, operator) = running_vm(&cluster, 0).await;
    let viewer = upgrading(&Http::with_role(&cluster, 0, Role::Viewer).await);
    let vm_user = upgrading(&Http::with_role(&cluster, 0, Role::VmUser).await);
    for (program, path, status, code) in [
        (&viewer, "/vms/web/ports/22", 403, "denied"),
        (&vm_user, "/vms/web/ports/22", 409, "port_closed"),
        (&vm_user, "/vms/none/ports/22", 404, "vm_not_found"),
        (&vm_user, "/vms/web/ports/ssh", 400, "invalid_argument"),
        (&operator, "/vms/web/ports/22", 400, "websocket_needed"),
    ] {
        assert_eq!(program.get(path).await.refusal(status).0, code, "{path}");
    }
}
