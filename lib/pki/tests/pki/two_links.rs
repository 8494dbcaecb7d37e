//! Calls to a server with two addresses.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use drover_capabilities::{Cable, reserved_addr};
use drover_pki::{
    ClusterCa, Credentials, IdentityKind, Incoming, Link, LinkState, PendingAnswer, Room, SecondIps,
    Transport, TwoLinks, dial, host_dns,
};
use tokio::net::TcpListener;
use tokio::time::{sleep, timeout};
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::service::Routes;
use tonic::transport::{Endpoint, Server};
use tonic::{Status, TimeoutExpired};
use tower::ServiceExt;

/// Shorter than the time after which a probe is given up.
const PATIENCE: Duration = Duration::from_secs(40);
const SECOND_IP: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 2));
const ROOM: Room = Room {
    all: 16,
    neighbours: 16,
};

fn may_repeat(path: &str) -> bool {
    path == "/read"
}

fn request(path: &str) -> Request<Body> {
    Request::post(path).body(Body::empty()).unwrap()
}

async fn call(links: &Arc<TwoLinks>, path: &str) {
    let answer = timeout(PATIENCE, links.link().oneshot(request(path))).await;
    answer.expect("the call is stuck").unwrap();
}

async fn until(what: &str, holds: impl Fn() -> bool) {
    let reached = async {
        while !holds() {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(PATIENCE, reached).await.expect(what);
}

/// The links to a new server, and the cable of the first.
async fn server() -> (Arc<TwoLinks>, Cable) {
    let (dir, ca) = (tempfile::tempdir().unwrap(), ClusterCa::create("test").unwrap());
    let files = ca.issue_to(dir.path(), IdentityKind::Host, "host1").unwrap();
    let credentials = Arc::new(Credentials::load(&files, "test").unwrap());
    let (first, cable) = (reserved_addr(), Cable::default());
    let behind = SocketAddr::from(([127, 0, 0, 3], first.port()));
    cable.forward(std::net::TcpListener::bind(first).unwrap(), behind);
    let incoming = Incoming::new(TcpListener::bind(behind).await.unwrap(), ROOM);
    let incoming = incoming
        .also_at(Some(SECOND_IP))
        .unwrap()
        .secured(credentials.clone());
    tokio::spawn(
        Server::builder()
            .add_routes(Routes::default())
            .serve_with_incoming(incoming),
    );
    let second_ips = credentials.second_ips().clone();
    second_ips.replace([(first.to_string(), SECOND_IP)].into());
    let connect = move |addr: &str| {
        let endpoint = Endpoint::from_shared(format!("http://{addr}")).unwrap();
        let addr = addr.to_owned();
        credentials.link(&endpoint, &host_dns("host1"), move || dial(addr.clone()))
    };
    let links = TwoLinks::new(&first.to_string(), &second_ips, may_repeat, connect);
    (links.unwrap(), cable)
}

#[tokio::test]
async fn a_call_on_a_cut_link_is_answered_over_the_other() {
    let (links, cable) = server().await;
    until("both links work", || links.state() == Some(LinkState::BothWork)).await;
    cable.set_cut(true);
    call(&links, "/read").await;
    until("the link is lost", || links.state() == Some(LinkState::FirstLost)).await;
    cable.set_cut(false);
    until("the link is back", || links.state() == Some(LinkState::BothWork)).await;
}

#[tokio::test]
async fn the_first_call_avoids_a_link_that_never_worked() {
    let (links, cable) = server().await;
    cable.set_cut(true);
    call(&links, "/read").await;
}

/// A peer that answers probes and never any other call. It records the paths of all.
#[derive(Default)]
struct Recorder {
    paths: Mutex<Vec<String>>,
    is_cut: Mutex<bool>,
}

impl Recorder {
    fn count(&self, path: &str) -> usize {
        self.paths
            .lock()
            .unwrap()
            .iter()
            .filter(|one| *one == path)
            .count()
    }
}

impl Transport for Recorder {
    fn call(&self, request: Request<Body>) -> PendingAnswer {
        let path = request.uri().path();
        self.paths.lock().unwrap().push(path.to_owned());
        if path.ends_with("/Probe") && !*self.is_cut.lock().unwrap() {
            return Box::pin(async { Ok(Response::new(Body::empty())) });
        }
        Box::pin(std::future::pending())
    }
}

fn recorded(second_ip: Option<IpAddr>) -> (Arc<TwoLinks>, [Arc<Recorder>; 2]) {
    let first = "127.0.0.1:1";
    let (second_ips, peers) = (Arc::new(SecondIps::default()), <[Arc<Recorder>; 2]>::default());
    second_ips.replace(second_ip.into_iter().map(|ip| (first.to_owned(), ip)).collect());
    let reached = peers.clone();
    let connect = move |addr: &str| {
        let peer: Arc<Recorder> = reached[usize::from(addr != first)].clone();
        Ok::<_, ()>(Link::over(peer))
    };
    (
        TwoLinks::new(first, &second_ips, may_repeat, connect).unwrap(),
        peers,
    )
}

#[tokio::test]
async fn a_call_that_must_not_arrive_twice_is_sent_once() {
    let (links, peers) = recorded(Some(SECOND_IP));
    let count = |path: &str| peers[0].count(path) + peers[1].count(path);
    for path in ["/write", "/read"] {
        tokio::spawn(links.link().oneshot(request(path)));
    }
    until("both are sent", || count("/write") > 0 && count("/read") > 0).await;
    *peers[0].is_cut.lock().unwrap() = true;
    tokio::spawn(links.link().oneshot(request("/read")));
    until("the link is lost", || links.state() == Some(LinkState::FirstLost)).await;
    assert_eq!((count("/write"), peers[1].count("/read")), (1, 2));
    tokio::spawn(links.link().oneshot(request("/write")));
    until("a new one avoids the lost link", || peers[1].count("/write") == 1).await;
}

/// A link on which every call has this result.
struct Always(Result<(), Status>);

impl Transport for Always {
    fn call(&self, _: Request<Body>) -> PendingAnswer {
        let answer = self.0.clone().map(|()| Response::new(Body::empty()));
        Box::pin(std::future::ready(answer))
    }
}

#[tokio::test]
async fn a_call_is_repeated_if_its_connection_closes_but_not_if_its_time_is_up() {
    let (first, second_ips) = ("127.0.0.1:1", Arc::new(SecondIps::default()));
    second_ips.replace([(first.to_owned(), SECOND_IP)].into());
    for (failure, is_repeated) in [
        (Status::cancelled("operation was canceled"), true),
        (Status::from_error(Box::new(TimeoutExpired(()))), false),
    ] {
        let connect = move |addr: &str| {
            let result = if addr == first {
                Err(failure.clone())
            } else {
                Ok(())
            };
            Ok::<_, ()>(Link::over(Arc::new(Always(result))))
        };
        let links = TwoLinks::new(first, &second_ips, may_repeat, connect).unwrap();
        let answer = links.link().oneshot(request("/read")).await;
        assert_eq!(answer.is_ok(), is_repeated);
    }
}

#[tokio::test]
async fn a_peer_with_one_address_is_not_probed() {
    let (links, peers) = recorded(None);
    tokio::spawn(links.link().oneshot(request("/write")));
    until("it is sent", || peers[0].count("/write") == 1).await;
    assert_eq!(*peers[0].paths.lock().unwrap(), ["/write"]);
    assert_eq!(links.state(), None);
}

#[tokio::test]
async fn a_server_listens_at_an_address_that_does_not_exist_yet() {
    let incoming = Incoming::new(TcpListener::bind("127.0.0.1:0").await.unwrap(), ROOM);
    assert!(incoming.also_at(Some([192, 0, 2, 1].into())).is_ok());
}
