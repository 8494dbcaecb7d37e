//! gRPC calls: a request and its answer are one message each. A caller that gives up cancels the handler, as in HTTP/2.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use drover_pki::{Link, Network, PendingAnswer, Transport, VerifiedPeer};
use tokio::sync::{Notify, oneshot};
use tokio::task::AbortHandle;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, Request, Response, Uri};
use tonic::service::Routes;
use tonic::transport::server::TcpConnectInfo;
use tower::Service;

use super::scope::{Channel, Topic, on_link, split};
use super::{Fate, fate, retransmit_interval};
use crate::kernel::{self, MachineId, ProcessId, lock, random};

/// After so long without an acknowledgement, keepalives close a connection, ms.
const GIVE_UP_MS: (u64, u64) = (1_000, 4_000);

#[derive(Clone)]
struct Server {
    process: ProcessId,
    routes: Routes,
    /// When it began to serve these routes.
    since: Duration,
}

impl Server {
    fn new(process: ProcessId, routes: Routes) -> Self {
        Self {
            process,
            routes: routes.prepare(),
            since: kernel::now(),
        }
    }
}

/// By their addresses on the first link.
static SERVERS: Mutex<Vec<(SocketAddr, Server)>> = Mutex::new(Vec::new());
/// When each witness last accepted a call `Hear` of each machine.
static HEARD: Mutex<BTreeMap<(ProcessId, MachineId), Duration>> = Mutex::new(BTreeMap::new());
/// When any witness last refused one.
static REFUSED: Mutex<BTreeMap<MachineId, Duration>> = Mutex::new(BTreeMap::new());
static QUERY_SENT: Notify = Notify::const_new();

/// Serves `routes` at the machine's addresses until the calling process ends or serves other routes there.
pub fn serve(port: u16, routes: Routes) {
    let process = kernel::current_process();
    let addr = SocketAddr::from((process.machine().ip(), port));
    let is_replaced = |(at, server): &mut (SocketAddr, Server)| {
        *at == addr && server.process.machine() == process.machine()
    };
    let replaced: Vec<_> = lock(&SERVERS).extract_if(.., is_replaced).collect();
    drop(replaced);
    let server = Server::new(process, routes);
    lock(&SERVERS).push((addr, server));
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

/// The server at `addr`. Of two machines with one address either may get the message, unless it is for a witness.
fn server_at(addr: SocketAddr, topic: Topic) -> Option<Server> {
    let (servers, (addr, _)) = (lock(&SERVERS), split(addr));
    let is_on = |server: &&Server| server.process.machine().is_on();
    if topic != Topic::Other {
        return newest_at(&servers, addr).filter(is_on).cloned();
    }
    let there = servers.iter().filter(|(at, _)| *at == addr);
    let found: Vec<_> = there.map(|(_, server)| server).filter(is_on).collect();
    random::pick(&found).map(|server| Server::clone(server))
}

/// The protocol assumes that each witness is one process, so only the newest machine with its address is that witness.
fn newest_at(servers: &[(SocketAddr, Server)], addr: SocketAddr) -> Option<&Server> {
    let there = servers.iter().filter(|(at, _)| *at == addr);
    there
        .map(|(_, server)| server)
        .max_by_key(|server| server.process.machine())
}

/// A process that serves `Witness`.
#[derive(Clone, Copy)]
pub struct Witness {
    /// A keeper, a controller or a controller's witness process.
    pub process: ProcessId,
    /// When it started.
    pub since: Duration,
}

impl Witness {
    /// When it last accepted a call `Hear` from `machine`.
    pub fn last_heard(self, machine: MachineId) -> Option<Duration> {
        lock(&HEARD).get(&(self.process, machine)).copied()
    }
}

/// The living witness at `addr`.
pub fn witness_at(addr: SocketAddr) -> Option<Witness> {
    let servers = lock(&SERVERS);
    let &Server { process, since, .. } = newest_at(&servers, split(addr).0)?;
    process.is_alive().then_some(Witness { process, since })
}

/// When a witness last refused a call `Hear` from `machine`.
pub fn last_refusal(machine: MachineId) -> Option<Duration> {
    lock(&REFUSED).get(&machine).copied()
}

/// Returns when a controller has sent its next query to a witness.
pub async fn next_query() {
    QUERY_SENT.notified().await;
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
        let link = self.addr.map_or(0, |addr| split(addr).1);
        let topic = Topic::of(request.uri().path());
        let channel = self
            .addr
            .map_or(Channel::WITHOUT_LINK, |addr| Channel::to(addr, topic));
        if channel.topic == Topic::Query {
            QUERY_SENT.notify_waiters();
        }
        request.extensions_mut().clear();
        request.extensions_mut().insert(self.caller.clone());
        request.extensions_mut().insert(TcpConnectInfo {
            local_addr: self.addr,
            remote_addr: Some((on_link(kernel::current_machine().ip(), link), 0).into()),
        });
        call(Target::Address(self.addr), channel, request)
    }
}

/// A Unix socket of `process`.
pub fn local(process: ProcessId, routes: Routes) -> Link {
    Link::over(Arc::new(Server::new(process, routes)))
}

impl Transport for Server {
    fn call(&self, request: Request<Body>) -> PendingAnswer {
        call(Target::Local(self.clone()), Channel::WITHOUT_LINK, request)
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
    channel: Channel,
    handler: Handler,
    answer: oneshot::Sender<Answer>,
}

fn call(target: Target, channel: Channel, request: Request<Body>) -> PendingAnswer {
    let caller = kernel::current_process();
    let (from, handler) = (caller.machine(), Handler::default());
    let (answer, answered) = oneshot::channel();
    let timeout = timeout_of(request.headers());
    if caller.is_alive() {
        let handler = handler.clone();
        Call {
            from,
            channel,
            handler,
            answer,
        }
        .send(target, request, give_up_at());
    }
    let cancel = Cancel {
        from,
        channel,
        handler,
    };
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
            Target::Address(addr) => addr.and_then(|addr| server_at(addr, self.channel.topic)),
            Target::Local(server) => Some(server.clone()),
        };
        let way = server.map(|server| {
            (
                fate(self.from, server.process.machine(), self.channel, true),
                server,
            )
        });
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
            channel: self.channel,
            answer: Some(self.answer),
        };
        if !server.process.is_alive() {
            return;
        }
        let (process, handler) = (server.process, self.handler.clone());
        let task = process.spawn(async move {
            let Ok(response) = server.routes.call(request).await;
            *lock(&handler) = None;
            if reply.channel.topic == Topic::Hear {
                // Only a refusal has its status in the headers.
                if response.headers().contains_key("grpc-status") {
                    lock(&REFUSED).insert(reply.to, kernel::now());
                } else {
                    lock(&HEARD).insert((process, reply.to), kernel::now());
                }
            }
            if let Some(answer) = reply.answer.take_if(|_| process.is_alive()) {
                send_answer(
                    reply.from,
                    reply.to,
                    reply.channel,
                    answer,
                    Ok(response),
                    give_up_at(),
                );
            }
        });
        *lock(&self.handler) = Some((task.abort_handle(), at));
    }
}

/// The way back to the caller. Dropped without an answer, it resets the connection.
struct Reply {
    from: MachineId,
    to: MachineId,
    channel: Channel,
    answer: Option<oneshot::Sender<Answer>>,
}

impl Drop for Reply {
    fn drop(&mut self) {
        let Some(answer) = self.answer.take() else {
            return;
        };
        if self.from.is_on() {
            let refused = Status::unavailable("the connection was closed");
            send_answer(
                self.from,
                self.to,
                self.channel,
                answer,
                Err(refused),
                give_up_at(),
            );
        } else {
            kernel::after(give_up_at() - kernel::now(), move || drop(answer));
        }
    }
}

fn send_answer(
    from: MachineId,
    to: MachineId,
    channel: Channel,
    sender: oneshot::Sender<Answer>,
    answer: Answer,
    give_up: Duration,
) {
    match fate(from, to, channel, false) {
        // Nobody needs the answer if the caller has given up.
        Fate::Arrives(delay) => kernel::after(delay, move || drop(sender.send(answer))),
        Fate::Reset => reset(sender),
        Fate::Lost => kernel::after(retransmit_interval(), move || {
            if kernel::now() < give_up && from.is_on() && !sender.is_closed() {
                send_answer(from, to, channel, sender, answer, give_up);
            }
        }),
    }
}

/// Cancels the handler when the caller drops its call.
struct Cancel {
    from: MachineId,
    channel: Channel,
    handler: Handler,
}

impl Drop for Cancel {
    fn drop(&mut self) {
        let Some((task, at)) = lock(&self.handler).take() else {
            return;
        };
        if self.from.is_on()
            && let Fate::Arrives(delay) = fate(self.from, at, self.channel, false)
        {
            kernel::after(delay, move || task.abort());
        }
    }
}
