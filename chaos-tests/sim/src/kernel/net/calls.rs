//! gRPC calls: a request and its answer are one message each. A caller that gives up cancels the handler, as in HTTP/2.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use drover_pki::{Link, Network, PendingAnswer, Transport, VerifiedPeer};
use tokio::sync::oneshot;
use tokio::task::AbortHandle;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, Request, Response, Uri};
use tonic::service::Routes;
use tonic::transport::server::TcpConnectInfo;
use tower::Service;

use super::{Fate, fate, retransmit_interval};
use crate::kernel::{self, MachineId, ProcessId, lock, random};

/// After so long without an acknowledgement, keepalives close a connection, ms.
const GIVE_UP_MS: (u64, u64) = (1_000, 4_000);

#[derive(Clone)]
struct Server {
    process: ProcessId,
    routes: Routes,
}

static SERVERS: Mutex<Vec<(SocketAddr, Server)>> = Mutex::new(Vec::new());

/// Serves `routes` at the machine's address until the calling process ends or serves other routes there.
pub fn serve(port: u16, routes: Routes) {
    let process = kernel::current_process();
    let addr = SocketAddr::from((process.machine().ip(), port));
    let is_replaced = |(at, server): &mut (SocketAddr, Server)| {
        *at == addr && server.process.machine() == process.machine()
    };
    let replaced: Vec<_> = lock(&SERVERS).extract_if(.., is_replaced).collect();
    drop(replaced);
    let routes = routes.prepare();
    lock(&SERVERS).push((addr, Server { process, routes }));
    let listening = Listening(process);
    process.spawn(async move {
        let _listening = listening;
        std::future::pending::<()>().await;
    });
}

/// Drops the services of a process when it ends, and with them the files and locks that they hold. Its address still
/// refuses calls.
struct Listening(ProcessId);

impl Drop for Listening {
    fn drop(&mut self) {
        let mut servers = lock(&SERVERS);
        let own = servers.iter_mut().filter(|(_, server)| server.process == self.0);
        let routes: Vec<_> = own
            .map(|(_, server)| std::mem::take(&mut server.routes))
            .collect();
        drop(servers);
        drop(routes);
    }
}

/// The server at `addr`. Of two machines with one address either may get the message.
fn server_at(addr: SocketAddr) -> Option<Server> {
    let servers = lock(&SERVERS);
    let is_there = |(at, server): &&(SocketAddr, Server)| *at == addr && server.process.machine().is_on();
    let found: Vec<_> = servers.iter().filter(is_there).collect();
    random::pick(&found).map(|(_, server)| server.clone())
}

/// The simulated network, for [`drover_pki::Credentials::on_network`].
pub struct Simulated;

impl Network for Simulated {
    fn connect(&self, caller: VerifiedPeer, _dns_name: &str, addr: &Uri) -> Arc<dyn Transport> {
        let addr = addr.authority().and_then(|addr| addr.as_str().parse().ok());
        Arc::new(Remote { caller, addr })
    }
}

struct Remote {
    caller: VerifiedPeer,
    addr: Option<SocketAddr>,
}

impl Transport for Remote {
    fn call(&self, mut request: Request<Body>) -> PendingAnswer {
        request.extensions_mut().clear();
        request.extensions_mut().insert(self.caller.clone());
        request.extensions_mut().insert(TcpConnectInfo {
            local_addr: self.addr,
            remote_addr: Some((kernel::current_machine().ip(), 0).into()),
        });
        call(Target::Address(self.addr), request)
    }
}

/// A Unix socket of `process`.
pub fn local(process: ProcessId, routes: Routes) -> Link {
    let routes = routes.prepare();
    Link::over(Arc::new(Server { process, routes }))
}

impl Transport for Server {
    fn call(&self, request: Request<Body>) -> PendingAnswer {
        call(Target::Local(self.clone()), request)
    }
}

enum Target {
    Address(Option<SocketAddr>),
    Local(Server),
}

type Answer = Result<Response<Body>, Status>;

/// The handler of a call while it runs, and its machine.
type Handler = Arc<Mutex<Option<(AbortHandle, MachineId)>>>;

/// A call on its way.
struct Call {
    from: MachineId,
    handler: Handler,
    answer: oneshot::Sender<Answer>,
}

fn call(target: Target, request: Request<Body>) -> PendingAnswer {
    let caller = kernel::current_process();
    let (from, handler) = (caller.machine(), Handler::default());
    let (answer, answered) = oneshot::channel();
    let timeout = timeout_of(request.headers());
    if caller.is_alive() {
        let handler = handler.clone();
        Call {
            from,
            handler,
            answer,
        }
        .send(target, request, give_up_at());
    }
    let cancel = Cancel { from, handler };
    Box::pin(async move {
        let _cancel = cancel;
        let answer = match timeout {
            Some(timeout) => tokio::time::timeout(timeout, answered).await,
            None => Ok(answered.await),
        };
        let answer = answer.map_err(|_| Status::cancelled("Timeout expired"))?;
        answer.unwrap_or_else(|_| Err(Status::unavailable("the connection was lost")))
    })
}

/// The header `grpc-timeout`, which tonic's own channel enforces.
fn timeout_of(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get("grpc-timeout")?.to_str().ok()?;
    let (number, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let unit_ns = match unit {
        "n" => 1,
        "u" => 1_000,
        "m" => 1_000_000,
        "S" => 1_000_000_000,
        _ => return None,
    };
    Some(Duration::from_nanos(number.parse::<u64>().ok()? * unit_ns))
}

fn give_up_at() -> Duration {
    kernel::now() + random::millis(GIVE_UP_MS.0, GIVE_UP_MS.1)
}

/// Drops `answer` soon, which tells the caller that its connection is lost.
fn reset(answer: oneshot::Sender<Answer>) {
    kernel::after(random::millis(0, 1), move || drop(answer));
}

impl Call {
    fn send(self, target: Target, request: Request<Body>, give_up: Duration) {
        let server = match &target {
            Target::Address(addr) => addr.and_then(server_at),
            Target::Local(server) => Some(server.clone()),
        };
        let way = server.map(|server| (fate(self.from, server.process.machine(), true), server));
        match way {
            Some((Fate::Arrives(delay), server)) => {
                kernel::after(delay, move || self.handle(server, request))
            }
            Some((Fate::Reset, _)) => reset(self.answer),
            Some((Fate::Lost, _)) | None => kernel::after(retransmit_interval(), move || {
                if kernel::now() < give_up && self.from.is_on() && !self.answer.is_closed() {
                    self.send(target, request, give_up);
                }
            }),
        }
    }

    fn handle(self, mut server: Server, request: Request<Body>) {
        let at = server.process.machine();
        let mut reply = Reply {
            from: at,
            to: self.from,
            answer: Some(self.answer),
        };
        if !server.process.is_alive() {
            return;
        }
        let (process, handler) = (server.process, self.handler.clone());
        let task = process.spawn(async move {
            let Ok(response) = server.routes.call(request).await;
            *lock(&handler) = None;
            if let Some(answer) = reply.answer.take_if(|_| process.is_alive()) {
                send_answer(reply.from, reply.to, answer, Ok(response), give_up_at());
            }
        });
        *lock(&self.handler) = Some((task.abort_handle(), at));
    }
}

/// The way back to the caller. Dropped without an answer, it resets the connection.
struct Reply {
    from: MachineId,
    to: MachineId,
    answer: Option<oneshot::Sender<Answer>>,
}

impl Drop for Reply {
    fn drop(&mut self) {
        let Some(answer) = self.answer.take() else {
            return;
        };
        if self.from.is_on() {
            let refused = Status::unavailable("the connection was closed");
            send_answer(self.from, self.to, answer, Err(refused), give_up_at());
        } else {
            kernel::after(give_up_at() - kernel::now(), move || drop(answer));
        }
    }
}

fn send_answer(
    from: MachineId,
    to: MachineId,
    sender: oneshot::Sender<Answer>,
    answer: Answer,
    give_up: Duration,
) {
    match fate(from, to, false) {
        // Nobody needs the answer if the caller has given up.
        Fate::Arrives(delay) => kernel::after(delay, move || drop(sender.send(answer))),
        Fate::Reset => reset(sender),
        Fate::Lost => kernel::after(retransmit_interval(), move || {
            if kernel::now() < give_up && from.is_on() && !sender.is_closed() {
                send_answer(from, to, sender, answer, give_up);
            }
        }),
    }
}

/// Cancels the handler when the caller drops its call.
struct Cancel {
    from: MachineId,
    handler: Handler,
}

impl Drop for Cancel {
    fn drop(&mut self) {
        let Some((task, at)) = lock(&self.handler).take() else {
            return;
        };
        if self.from.is_on()
            && let Fate::Arrives(delay) = fate(self.from, at, false)
        {
            kernel::after(delay, move || task.abort());
        }
    }
}
