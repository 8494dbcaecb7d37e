//! The refusals of `ctl host keep-running`, on a host whose keeper and VMM are scripted.

use std::convert::Infallible;
use std::future::{Ready, ready};
use std::net::TcpListener;
use std::path::Path;
use std::task::{Context, Poll};

use drover_proto::data_folder::{KEEPER, KEEPER_SOCKET, VMM_SOCKET, VMS};
use drover_proto::v1::keeper_server::{Keeper, KeeperServer};
use drover_proto::v1::{self, KeeperStatus, VmmInfo, VmmState, WatchInfoRequest, WitnessRef};
use prost::Message;
use serde_json::json;
use tokio::net::UnixListener;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service, http};
use tonic::server::{Grpc, NamedService, UnaryService};
use tonic::transport::Server;
use tonic::{Request, Response, Status};
use tonic_prost::ProstCodec;

use crate::fake::{Ended, ctl};

struct FakeKeeper(KeeperStatus);

type Answer = Result<Response<KeeperStatus>, Status>;

#[tonic::async_trait]
impl Keeper for FakeKeeper {
    async fn get_status(&self, _: Request<v1::GetKeeperStatusRequest>) -> Answer {
        Ok(Response::new(self.0.clone()))
    }

    async fn configure(&self, _: Request<v1::ConfigureKeeperRequest>) -> Answer {
        unreachable!("only the agent calls this")
    }

    async fn keep_running(&self, request: Request<v1::KeepRunningRequest>) -> Answer {
        Ok(Response::new(KeeperStatus {
            kept_running: request.into_inner().runs,
            ..self.0.clone()
        }))
    }
}

/// A VMM that answers every call as if it was `WatchInfo`.
#[derive(Clone)]
struct FakeVmm(VmmState);

impl NamedService for FakeVmm {
    const NAME: &'static str = "drover.v1.Vmm";
}

impl Service<http::Request<Body>> for FakeVmm {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<http::Response<Body>, Infallible>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let method = WatchInfo(self.0);
        Box::pin(async move {
            let mut grpc = Grpc::new(ProstCodec::<VmmInfo, WatchInfoRequest>::default());
            Ok(grpc.unary(method, request).await)
        })
    }
}

struct WatchInfo(VmmState);

impl UnaryService<WatchInfoRequest> for WatchInfo {
    type Response = VmmInfo;
    type Future = Ready<Result<Response<VmmInfo>, Status>>;

    fn call(&mut self, _: Request<WatchInfoRequest>) -> Self::Future {
        ready(Ok(Response::new(VmmInfo {
            epoch: 1,
            state: self.0.into(),
            ..VmmInfo::default()
        })))
    }
}

fn listen(folder: &Path, name: &str) -> UnixListenerStream {
    std::fs::create_dir_all(folder).unwrap();
    UnixListenerStream::new(UnixListener::bind(folder.join(name)).unwrap())
}

/// Runs the command on host1, whose only VM is vm1.
fn keep_running(options: &str, vm1: VmmState, witnesses: Vec<WitnessRef>) -> Ended {
    keep_running_with(&v1::HostDesired::default(), options, vm1, witnesses)
}

fn keep_running_with(
    desired: &v1::HostDesired,
    options: &str,
    vm1: VmmState,
    witnesses: Vec<WitnessRef>,
) -> Ended {
    let dir = tempfile::tempdir().unwrap();
    let (config, data) = (dir.path().join("agent.json"), dir.path().join("data"));
    let text = json!({"name": "host1", "data_dir": "data", "controllers": []});
    std::fs::write(&config, text.to_string()).unwrap();
    let status = KeeperStatus {
        terms: Some(v1::KeeperTerms {
            witnesses,
            ..Default::default()
        }),
        ..KeeperStatus::default()
    };
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let _entered = runtime.enter();
    let keeper = Server::builder().add_service(KeeperServer::new(FakeKeeper(status)));
    runtime.spawn(keeper.serve_with_incoming(listen(&data.join(KEEPER), KEEPER_SOCKET)));
    let vmm = Server::builder().add_service(FakeVmm(vm1));
    runtime.spawn(vmm.serve_with_incoming(listen(&data.join(VMS).join("vm1/e1-start"), VMM_SOCKET)));
    std::fs::write(data.join("desired.pb"), desired.encode_to_vec()).unwrap();
    let line = format!("host keep-running {options}");
    let mut command = ctl(&dir.path().join("missing.json"), &line);
    Ended::new(command.arg("--config").arg(&config).output().unwrap())
}

fn assert_fails(ended: &Ended, code: i32, words: &str) {
    assert!(
        ended.code == Some(code) && ended.stderr.contains(words),
        "{ended:?}"
    );
}

#[test]
fn a_frozen_guest_resumes_only_after_a_confirmation() {
    assert_fails(&keep_running("", VmmState::Frozen, vec![]), 2, "add --yes");
    let confirmed = keep_running("--yes --json", VmmState::Frozen, vec![]);
    assert_eq!(confirmed.json()["kept_running"], json!(["vm1"]));
}

#[test]
fn a_host_that_runs_ceph_warns_before_the_confirmation() {
    for runs_ceph in [false, true] {
        let desired = v1::HostDesired {
            runs_ceph,
            ..Default::default()
        };
        let said = keep_running_with(&desired, "", VmmState::Frozen, vec![]).stderr;
        assert_eq!(said.contains("cannot help while Ceph"), runs_ceph, "{said}");
    }
}

#[test]
fn it_is_refused_while_a_guest_has_a_valid_lease() {
    let ended = keep_running("--yes", VmmState::Running, vec![]);
    assert_fails(&ended, 4, "vm1 has a valid lease");
}

#[test]
fn it_is_refused_while_another_witness_answers() {
    let host2 = TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = host2.local_addr().unwrap();
    let witness = WitnessRef {
        name: "host2".to_owned(),
        is_controller: false,
        addrs: vec![addr.to_string()],
    };
    let ended = keep_running("--yes", VmmState::Frozen, vec![witness]);
    assert_fails(&ended, 4, &format!("answers at {addr}"));
}
