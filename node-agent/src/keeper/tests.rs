//! Tests the agent's supervision of its keeper, and the keeper's calls to witnesses.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use drover_pki::{Link, PendingAnswer, Transport};
use drover_proto::v1::keeper_server::{Keeper, KeeperServer};
use drover_proto::v1::{
    ConfigureKeeperRequest, GetKeeperStatusRequest, HeartbeatResponse, KeepRunningRequest, KeeperStatus,
    KeeperTerms, KeptRun, Lineage, VmRef, VmmInfo, VmmState, WitnessRef,
};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use tokio_stream::wrappers::TcpListenerStream;
use tonic::body::Body;
use tonic::codegen::http::Request;
use tonic::transport::{Endpoint, Server};
use tonic::{Response, Status};

use super::handle::KeeperHandle;
use super::keepers::Keepers;
use super::supervision::supervise;
use super::tasks::{Shared, call_witnesses};
use crate::tests_support::idle_agent;

const RESTORED: Lineage = Lineage {
    formed_ms: 1,
    restores: 1,
};

struct NoAnswer;

impl Transport for NoAnswer {
    fn call(&self, _: Request<Body>) -> PendingAnswer {
        Box::pin(std::future::pending())
    }
}

/// Keepers that never answer.
struct HungKeepers {
    is_running: AtomicBool,
    events: mpsc::UnboundedSender<&'static str>,
}

#[tonic::async_trait]
impl Keepers for HungKeepers {
    fn build(&self) -> String {
        String::new()
    }

    async fn start(&self) -> io::Result<bool> {
        let is_new = !self.is_running.swap(true, Ordering::SeqCst);
        if is_new {
            let _ = self.events.send("started");
        }
        Ok(is_new)
    }

    fn link(&self) -> Link {
        Link::over(Arc::new(NoAnswer))
    }

    async fn kill(&self) -> io::Result<()> {
        self.is_running.store(false, Ordering::SeqCst);
        let _ = self.events.send("killed");
        Ok(())
    }
}

#[tokio::test]
async fn each_hung_keeper_is_killed_after_half_a_minute_and_replaced() {
    let (mut context, _files) = idle_agent().await;
    let (events, mut seen) = mpsc::unbounded_channel();
    let keepers: Arc<dyn Keepers> = Arc::new(HungKeepers {
        is_running: AtomicBool::new(true),
        events,
    });
    context.keeper = KeeperHandle::new(Some(keepers), Lineage::default());
    tokio::time::pause();
    tokio::spawn(supervise(Arc::new(context)));
    for _ in 0..2 {
        for (event, seconds) in [("killed", 25..40), ("started", 0..5)] {
            let since = Instant::now();
            let next = timeout(Duration::from_secs(60), seen.recv()).await;
            assert_eq!(next, Ok(Some(event)));
            let waited = since.elapsed();
            assert!(seconds.contains(&waited.as_secs()), "{event} after {waited:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn unresponsive_keeper_is_killed_before_reporting_to_a_restored_cluster() {
    let (events, mut seen) = mpsc::unbounded_channel();
    let keepers: Arc<dyn Keepers> = Arc::new(HungKeepers {
        is_running: AtomicBool::new(true),
        events,
    });
    let handle = KeeperHandle::new(Some(keepers), Lineage::default());
    assert!(handle.terms_to_report().await.unwrap().is_empty());
    assert_eq!(seen.try_recv(), Ok("killed"));
}

#[tokio::test]
async fn grants_are_dropped_if_the_keeper_belongs_to_another_cluster() {
    let (context, _files) = idle_agent().await;
    let handle = KeeperHandle::new(None, Lineage::default());
    handle.change(|known| known.terms.push(KeeperTerms::default()));
    for (lineage, grants) in [(Lineage::default(), 1), (RESTORED, 0)] {
        let mut answer = HeartbeatResponse {
            grants: vec![VmRef::default()],
            ..HeartbeatResponse::default()
        };
        handle.take_offer(&context.controllers, lineage, &mut answer);
        assert_eq!(answer.grants.len(), grants);
    }
}

#[tokio::test]
async fn a_failed_call_to_a_witness_allows_no_extension() {
    let (context, _files) = idle_agent().await;
    let shared = Arc::new(Shared::new(context.credentials.clone()));
    let request = ConfigureKeeperRequest {
        terms: Some(KeeperTerms {
            number: 1,
            // The witness has no address, so every call fails at once.
            witnesses: vec![WitnessRef::default()],
            lease_ms: 5_000,
            drift_margin_ms: 500,
        }),
        ..ConfigureKeeperRequest::default()
    };
    assert!(shared.configure(&request, [PathBuf::from("vm1")].into()));
    let guest = VmmInfo {
        state: VmmState::Running.into(),
        without_lease: true,
        ..VmmInfo::default()
    };
    shared.rules().read(Path::new("vm1"), &guest, 0);
    assert_eq!(shared.rules().next_round_ns(0), Some(0));
    tokio::time::pause();
    let _ = timeout(Duration::from_secs(10), call_witnesses(shared.clone())).await;
    assert_ne!(shared.rules().next_round_ns(0), Some(0), "a round has ended");
    let mut status = KeeperStatus::default();
    shared.rules().describe(&mut status);
    assert_eq!(status.deadline_boottime_ns, 0);
}

/// A keeper whose status never changes.
#[derive(Clone)]
struct FixedKeeper {
    addr: SocketAddr,
    status: KeeperStatus,
    events: mpsc::UnboundedSender<&'static str>,
}

type Answer = Result<Response<KeeperStatus>, Status>;

#[tonic::async_trait]
impl Keeper for FixedKeeper {
    async fn get_status(&self, _: tonic::Request<GetKeeperStatusRequest>) -> Answer {
        Ok(Response::new(self.status.clone()))
    }

    async fn configure(&self, _: tonic::Request<ConfigureKeeperRequest>) -> Answer {
        let _ = self.events.send("configured");
        Ok(Response::new(self.status.clone()))
    }

    async fn keep_running(&self, _: tonic::Request<KeepRunningRequest>) -> Answer {
        unreachable!("only ctl calls this")
    }
}

#[tonic::async_trait]
impl Keepers for FixedKeeper {
    fn build(&self) -> String {
        String::new()
    }

    async fn start(&self) -> io::Result<bool> {
        Ok(false)
    }

    fn link(&self) -> Link {
        let endpoint = Endpoint::from_shared(format!("http://{}", self.addr)).unwrap();
        endpoint.connect_lazy().into()
    }

    async fn kill(&self) -> io::Result<()> {
        let _ = self.events.send("killed");
        Ok(())
    }
}

/// Returns the first two operations that a registered agent performs on a keeper that reports `status`.
async fn treatment_of(status: KeeperStatus) -> [&'static str; 2] {
    let (mut context, _files) = idle_agent().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (events, mut seen) = mpsc::unbounded_channel();
    let keeper = FixedKeeper {
        addr: listener.local_addr().unwrap(),
        status,
        events,
    };
    let server = Server::builder().add_service(KeeperServer::new(keeper.clone()));
    tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
    let keepers: Arc<dyn Keepers> = Arc::new(keeper);
    context.keeper = KeeperHandle::new(Some(keepers), Lineage::default());
    context.keeper.change(|known| known.forget(Lineage::default()));
    tokio::spawn(supervise(Arc::new(context)));
    let first_two = async { [seen.recv().await.unwrap(), seen.recv().await.unwrap()] };
    timeout(Duration::from_secs(60), first_two).await.unwrap()
}

#[tokio::test]
async fn keeper_of_another_cluster_is_killed_instead_of_configured() {
    let foreign = KeeperStatus {
        terms: Some(KeeperTerms::default()),
        lineage: Some(RESTORED),
        ..KeeperStatus::default()
    };
    assert_eq!(treatment_of(foreign).await, ["killed", "killed"]);
}

#[tokio::test]
async fn outdated_keeper_is_not_replaced_in_keep_running_mode() {
    let mut outdated = KeeperStatus {
        build: "older".to_owned(),
        ..KeeperStatus::default()
    };
    assert_eq!(treatment_of(outdated.clone()).await, ["configured", "killed"]);
    outdated.kept_running.push(KeptRun::default());
    assert_eq!(treatment_of(outdated).await, ["configured", "configured"]);
}
