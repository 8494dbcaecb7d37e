//! A console by WebSocket, while everything around it changes. The guest here is a log that echoes what is typed.

use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use drover_pki::IdentityKind;
use drover_proto::v1::agent_server::{Agent, AgentServer};
use drover_proto::v1::{self, Role, VmState};
use drover_proto::{ApiError, Code};
use futures_util::{SinkExt, StreamExt};
use serde_json::json;
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::client::TlsStream;
use tokio_stream::Stream;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;
use tokio_tungstenite::tungstenite::{Error, Message};
use tokio_tungstenite::{WebSocketStream, client_async};
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status, Streaming};

use super::host;
use crate::support::callers::{agent, credentials, desired, report, user};
use crate::support::http::Http;
use crate::support::{Cluster, patient, soon};

/// How long the guest is waited for.
const PAUSE: Duration = Duration::from_millis(20);

/// The log of each run, by its epoch.
type Logs = Vec<(u64, Vec<u8>)>;

/// What each run has written.
#[derive(Clone, Default)]
struct Guest(Arc<Mutex<Logs>>);

impl Guest {
    fn write(&self, epoch: u64, data: &[u8]) {
        let mut runs = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        match runs.iter_mut().find(|(run, _)| *run == epoch) {
            Some((_, log)) => log.extend_from_slice(data),
            None => runs.push((epoch, data.to_vec())),
        }
    }

    fn after(&self, epoch: u64, offset: u64) -> (u64, Vec<u8>) {
        let runs = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let log = runs
            .iter()
            .find(|(run, _)| *run == epoch)
            .map(|(_, log)| log.as_slice());
        let log = log.unwrap_or_default();
        let from = usize::try_from(offset).unwrap_or(usize::MAX).min(log.len());
        (from as u64, log[from..].to_vec())
    }
}

type Answers<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl Agent for Guest {
    type ConnectPortStream = Answers<v1::ConnectPortResponse>;

    async fn read_console(
        &self,
        request: Request<v1::ReadConsoleRequest>,
    ) -> Result<Response<v1::ReadConsoleResponse>, Status> {
        let v1::ReadConsoleRequest {
            epoch,
            offset,
            wait_ms,
            ..
        } = request.into_inner();
        let until = tokio::time::Instant::now() + Duration::from_millis(wait_ms.into());
        loop {
            let (offset, data) = self.after(epoch, offset);
            if !data.is_empty() || tokio::time::Instant::now() >= until {
                return Ok(Response::new(v1::ReadConsoleResponse {
                    offset,
                    next_offset: offset + data.len() as u64,
                    data,
                    epoch,
                }));
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    async fn write_console(
        &self,
        request: Request<v1::WriteConsoleRequest>,
    ) -> Result<Response<v1::WriteConsoleResponse>, Status> {
        let v1::WriteConsoleRequest { data, epoch, .. } = request.into_inner();
        // It takes three bytes at a time.
        let taken = &data[..data.len().min(3)];
        self.write(epoch, taken);
        let accepted = u32::try_from(taken.len()).unwrap();
        Ok(Response::new(v1::WriteConsoleResponse { accepted }))
    }

    async fn connect_port(
        &self,
        _: Request<Streaming<v1::ConnectPortRequest>>,
    ) -> Result<Response<Self::ConnectPortStream>, Status> {
        Err(Status::unimplemented("no port"))
    }

    async fn inspect_host(
        &self,
        _: Request<v1::InspectHostRequest>,
    ) -> Result<Response<v1::InspectHostResponse>, Status> {
        Err(Status::unimplemented("an agent of a released version"))
    }

    async fn probe_host(&self, _: Request<v1::ProbeHostRequest>) -> Result<Response<v1::HostChecks>, Status> {
        Err(Status::unimplemented("an agent of a released version"))
    }

    async fn look_at_export(
        &self,
        _: Request<v1::LookAtExportRequest>,
    ) -> Result<Response<v1::LookAtExportResponse>, Status> {
        Err(Status::unimplemented("no export"))
    }

    async fn store_image(
        &self,
        _: Request<Streaming<v1::ImportImageRequest>>,
    ) -> Result<Response<v1::StoreImageResponse>, Status> {
        Err(Status::unimplemented("no image"))
    }

    async fn remove_image(
        &self,
        request: Request<v1::RemoveImageRequest>,
    ) -> Result<Response<v1::RemoveImageResponse>, Status> {
        // Shows which request the controller has named.
        let id = request.metadata().get("x-request-id");
        Err(ApiError::new(Code::Internal, format!("asked for {id:?}")).into())
    }

    async fn forecast(&self, _: Request<v1::ForecastRequest>) -> Result<Response<v1::Forecast>, Status> {
        Err(Status::unimplemented("no forecast"))
    }
}

type Socket = WebSocketStream<TlsStream<TcpStream>>;

async fn open(program: &Http, path: &str) -> Result<Socket, Error> {
    let url = format!("wss://{}/api/v1{path}", program.addr);
    let mut request = url.into_client_request().unwrap();
    for (name, value) in &program.headers {
        request.headers_mut().insert(*name, value.parse().unwrap());
    }
    let opened = client_async(request, program.stream().await);
    soon("the WebSocket", opened).await.map(|(socket, _)| socket)
}

/// Everything until the output ends with `end`: texts as they are, output in between.
async fn until(socket: &mut Socket, end: &str) -> String {
    let mut seen = String::new();
    soon(end, async {
        while !seen.ends_with(end) {
            match socket.next().await.expect("it stays open").unwrap() {
                Message::Text(text) => seen += text.as_str(),
                Message::Binary(data) => seen += std::str::from_utf8(&data).unwrap(),
                _ => {}
            }
        }
    })
    .await;
    seen
}

/// How the server closes it.
async fn closed(socket: &mut Socket) -> String {
    soon("the end", async {
        loop {
            if let Message::Close(frame) = socket.next().await.expect("a reason first").unwrap() {
                return frame.expect("a reason").reason.to_string();
            }
        }
    })
    .await
}

/// The VM web on host1, and an operator at the controller `at`.
async fn running_vm(cluster: &Cluster, at: usize) -> (Guest, Http) {
    let guest = Guest::default();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let agent_addr = listener.local_addr().unwrap().to_string();
    let serving = Server::builder()
        .tls_config(credentials(cluster, IdentityKind::Host, "host1").tonic_server())
        .unwrap()
        .add_service(AgentServer::new(guest.clone()))
        .serve_with_incoming(TcpIncoming::from(listener));
    tokio::spawn(serving);
    host(cluster, at, "host1", &agent_addr).await;
    let program = Http::with_role(cluster, at, Role::Operator).await;
    let new = json!({"name": "web", "kernel": "probe", "memory_mib": 64, "start": true});
    program.post("/vms", new).await.done();
    let mut host1 = agent(cluster, at, "host1");
    desired(&mut host1, "host1", |desired| !desired.vms.is_empty()).await;
    assert!(report(&mut host1, "host1", "web", 1, VmState::Running).await);
    (guest, program)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_console_is_resumed_at_another_controller_after_the_serving_one_has_ended() {
    let mut cluster = Cluster::start(3, &patient()).await;
    let leader = cluster.leader().await;
    let (serving, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let (guest, elsewhere) = running_vm(&cluster, other).await;
    let program = Http::with_role(&cluster, serving, Role::Operator).await;
    guest.write(1, b"login: ");
    let mut socket = open(&program, "/vms/web/console").await.unwrap();
    assert_eq!(until(&mut socket, "login: ").await, "{\"offset\": 0}login: ");

    let ended = async { while let Some(Ok(_)) = socket.next().await {} };
    tokio::join!(cluster.stop(serving), soon("the socket's end", ended));
    guest.write(1, b"missed ");
    let mut resumed = open(&elsewhere, "/vms/web/console?offset=7").await.unwrap();
    resumed.send(Message::Text("root\n".into())).await.unwrap();
    assert_eq!(
        until(&mut resumed, "root\n").await,
        "{\"offset\": 7}missed root\n"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_is_called_under_the_id_of_the_request() {
    let cluster = Cluster::start(1, &patient()).await;
    let (_, program) = running_vm(&cluster, 0).await;
    let reply = program.delete("/images/a.raw").await;
    let id = reply.headers["x-request-id"].to_str().unwrap();
    assert!(reply.done()["hosts"].to_string().contains(id), "{reply:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_console_outlives_the_leader_and_ends_with_the_vm_or_the_token() {
    let mut cluster = Cluster::start(3, &patient()).await;
    let leader = cluster.leader().await;
    let near = (leader + 1) % 3;
    let (guest, program) = running_vm(&cluster, near).await;
    let mut host1 = agent(&cluster, near, "host1");

    guest.write(1, &vec![b'.'; 70_000]);
    guest.write(1, b"login: ");
    let mut socket = open(&program, "/vms/web/console").await.unwrap();
    let tail = until(&mut socket, "login: ").await;
    let begins = format!("{{\"offset\": {}}}.", 70_007 - (64 << 10));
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
    assert_eq!(until(&mut again, "ls\n").await, "{\"offset\": 70007}root\n# ls\n");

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
    assert_eq!(restarted, "{\"offset\": 0}boot", "output begins anew");

    let token = program.get("/session").await.done()["token"]["id"].clone();
    let request = v1::RevokeTokenRequest {
        request_id: "revoke".into(),
        id: token.as_str().unwrap().into(),
    };
    user(&cluster, near).revoke_token(request).await.unwrap();
    assert!(closed(&mut again).await.contains("session has ended"));
}

#[tokio::test(flavor = "multi_thread")]
async fn who_may_not_read_a_console_is_refused_before_it_opens() {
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
