//! gRPC clients for tests: users and agents, each with its own certificate.

use axum::body::Bytes;
use drover_pki::{Credentials, IdentityKind, controller_dns};
use drover_proto::ApiError;
use drover_proto::v1::controller_client::ControllerClient;
use drover_proto::v1::fleet_client::FleetClient;
use drover_proto::v1::{self, VmState};
use tokio_stream::StreamExt;
use tonic::client::GrpcService;
use tonic::codegen::http::Request;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

use super::{CLUSTER, Cluster, Files, LEASE_MS, PATIENT_MS, soon};

/// Long-poll timeout, in ms. Longer than any awaited change takes.
pub const WAIT_MS: u32 = 30_000;
/// Number of bytes that an incomplete call sends.
const SENT_BYTES: usize = 8 << 10;

pub fn credentials(cluster: &Cluster, role: IdentityKind, name: &str) -> Credentials {
    credentials_by(&cluster.files, role, name)
}

pub fn credentials_by(files: &Files, role: IdentityKind, name: &str) -> Credentials {
    let folder = files.folder.path().join(format!("{role}-{name}"));
    let issued = files.ca.issue_to(&folder, role, name).unwrap();
    Credentials::load(&issued, CLUSTER).unwrap()
}

pub fn channel(cluster: &Cluster, at: usize, credentials: &Credentials) -> Channel {
    channel_to(&cluster.files, at, credentials)
}

pub fn channel_to(files: &Files, at: usize, credentials: &Credentials) -> Channel {
    let endpoint = Endpoint::from_shared(format!("https://{}", files.addrs[at])).unwrap();
    endpoint
        .tls_config(credentials.tonic_client(&controller_dns(None)))
        .unwrap()
        .connect_lazy()
}

/// Makes a call that sends only part of its message. Returns the status code of the rejection.
pub async fn half_a_call(mut channel: Channel) -> Code {
    let mut data = vec![0, 0, 2, 0, 0];
    data.resize(SENT_BYTES, 0);
    let begun = tokio_stream::once(Ok::<_, std::io::Error>(Bytes::from(data)));
    let body = axum::body::Body::from_stream(begun.chain(tokio_stream::pending()));
    let request = Request::post("/drover.v1.Controller/ListVms")
        .header("content-type", "application/grpc")
        .body(tonic::body::Body::new(body))
        .unwrap();
    std::future::poll_fn(|context| GrpcService::poll_ready(&mut channel, context))
        .await
        .unwrap();
    let answer = GrpcService::call(&mut channel, request).await.unwrap();
    Code::from_bytes(answer.headers()["grpc-status"].as_bytes())
}

pub fn user(cluster: &Cluster, at: usize) -> ControllerClient<Channel> {
    ControllerClient::new(channel(
        cluster,
        at,
        &credentials(cluster, IdentityKind::User, "admin"),
    ))
}

pub fn agent(cluster: &Cluster, at: usize, host: &str) -> FleetClient<Channel> {
    FleetClient::new(channel(
        cluster,
        at,
        &credentials(cluster, IdentityKind::Host, host),
    ))
}

pub fn fault<T: std::fmt::Debug>(result: Result<T, Status>) -> ApiError {
    ApiError::from(&result.expect_err("a refusal"))
}

pub fn host_spec(name: &str, agent_addr: &str) -> v1::HostSpec {
    v1::HostSpec {
        name: name.into(),
        agent_addr: agent_addr.into(),
        migration_ip: "127.0.0.1".into(),
        capacity: Some(v1::HostCapacity {
            cpus: 2,
            memory_mib: 1_024,
        }),
        device_model: 1,
        images: vec![v1::Image {
            name: "probe".into(),
            kind: "elf-pvh".into(),
            ..Default::default()
        }],
        boot_id: "boot-1".into(),
        exports: "ok".into(),
        ..Default::default()
    }
}

pub async fn register(agent: &mut FleetClient<Channel>, host: &str, agent_addr: &str) {
    let request = v1::RegisterHostRequest {
        spec: Some(host_spec(host, agent_addr)),
        ..v1::RegisterHostRequest::default()
    };
    let answer = agent.register_host(request).await.unwrap().into_inner();
    assert_eq!(answer.cluster_id, CLUSTER);
    let lease_ms = answer.settings.unwrap().lease_ms;
    assert!([LEASE_MS, PATIENT_MS].contains(&lease_ms), "{lease_ms}");
}

pub fn create(name: &str) -> v1::CreateVmRequest {
    let spec = v1::VmSpec {
        name: name.into(),
        vcpus: 1,
        memory_mib: 64,
        kernel: "probe".into(),
        restart: v1::RestartPolicy::Never.into(),
        ..Default::default()
    };
    v1::CreateVmRequest {
        request_id: format!("create-{name}"),
        spec: Some(spec),
        start: true,
    }
}

pub async fn beat(agent: &mut FleetClient<Channel>, host: &str) -> v1::HeartbeatResponse {
    let request = v1::HeartbeatRequest {
        host: host.into(),
        boot_id: "boot-1".into(),
        ..Default::default()
    };
    agent.heartbeat(request).await.unwrap().into_inner()
}

pub fn granted(answer: &v1::HeartbeatResponse) -> Vec<(&str, u64)> {
    answer
        .grants
        .iter()
        .map(|vm| (vm.vm.as_str(), vm.epoch))
        .collect()
}

/// Polls the host's desired state until it satisfies `wanted`.
pub async fn desired(
    agent: &mut FleetClient<Channel>,
    host: &str,
    wanted: impl Fn(&v1::HostDesired) -> bool,
) -> v1::HostDesired {
    soon("the desired state", async {
        let mut seen_revision = 0;
        loop {
            let request = v1::WatchDesiredRequest {
                host: host.into(),
                seen_revision,
                wait_ms: WAIT_MS,
                ..Default::default()
            };
            let answer = agent.watch_desired(request).await.unwrap().into_inner();
            if wanted(&answer) {
                return answer;
            }
            seen_revision = answer.revision;
        }
    })
    .await
}

pub async fn report(
    agent: &mut FleetClient<Channel>,
    host: &str,
    vm: &str,
    epoch: u64,
    state: VmState,
) -> bool {
    let mut request = v1::ReportVmRequest {
        host: host.into(),
        vm: vm.into(),
        epoch,
        ..Default::default()
    };
    request.set_state(state);
    agent.report_vm(request).await.unwrap().into_inner().current
}
