//! The gRPC API: call forwarding, separation of roles, the VM lifecycle with hand-over, and declaring a silent host
//! down. The tests simulate the agents; everything else is real.

use std::pin::Pin;

use crate::support::callers::{
    WAIT_MS, agent, beat, channel, create, credentials, credentials_by, desired, fault, granted, host_spec,
    register, report, user,
};
use crate::support::{CLUSTER, Cluster, Files, PATIENT_MS, patient, soon, usual};
use drover_pki::{ClusterCa, Credentials, IdentityKind};
use drover_proto::v1::agent_server::{Agent, AgentServer};
use drover_proto::v1::controller_client::ControllerClient;
use drover_proto::v1::fleet_client::FleetClient;
use drover_proto::v1::{self, HostState, MigrationPhase, VmRole, VmState};
use drover_proto::{ApiError, Code};
use tokio::net::TcpListener;
use tokio::sync::{Notify, Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt};
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Channel, Server};
use tonic::{Request, Response, Status, Streaming};

#[tokio::test(flavor = "multi_thread")]
async fn a_vm_is_created_run_and_handed_over_through_any_controller() {
    let cluster = Cluster::start(3, &patient()).await;
    let leader = cluster.leader().await;
    let (near, far) = ((leader + 1) % 3, (leader + 2) % 3);
    let mut client = user(&cluster, near);
    let (mut host1, mut host2) = (agent(&cluster, far, "host1"), agent(&cluster, near, "host2"));
    register(&mut host1, "host1", "127.0.0.1:1").await;
    register(&mut host2, "host2", "127.0.0.1:1").await;

    let vm = client.create_vm(create("vm1")).await.unwrap().into_inner();
    assert_eq!((vm.state(), vm.desired_running), (VmState::Pending, true));
    let wanted = desired(&mut host1, "host1", |desired| !desired.vms.is_empty()).await;
    assert_eq!((wanted.vms[0].role(), wanted.vms[0].epoch), (VmRole::Run, 1));
    let answer = beat(&mut host1, "host1").await;
    assert_eq!(
        (granted(&answer), answer.lease_ms),
        (vec![("vm1", 1)], PATIENT_MS)
    );
    assert_eq!(answer.revision, wanted.revision);
    assert!(report(&mut host1, "host1", "vm1", 1, VmState::Running).await);
    let read = v1::GetVmRequest {
        name: "vm1".into(),
        allow_stale: false,
        with_user_data: false,
    };
    assert_eq!(
        user(&cluster, far)
            .get_vm(read)
            .await
            .unwrap()
            .into_inner()
            .state(),
        VmState::Running
    );

    let request = v1::MigrateVmRequest {
        vm: "vm1".into(),
        to: "host2".into(),
        ..Default::default()
    };
    let migration = client.migrate_vm(request.clone()).await.unwrap().into_inner();
    assert_eq!(
        (migration.id.as_str(), migration.requested_by.as_str()),
        ("m1", "user/admin")
    );
    assert_eq!(
        fault(client.migrate_vm(request).await).code,
        Code::MigrationActive
    );
    let incoming = desired(&mut host2, "host2", |desired| !desired.vms.is_empty()).await;
    assert_eq!(
        (incoming.vms[0].role(), incoming.vms[0].epoch),
        (VmRole::Incoming, 2)
    );
    assert!(
        granted(&beat(&mut host2, "host2").await).is_empty(),
        "incoming is no right to run"
    );

    let mut listening = v1::ReportMigrationRequest {
        host: "host2".into(),
        migration: "m1".into(),
        ..Default::default()
    };
    listening.target_addr = "127.0.0.1:9000".into();
    let phase = host2
        .report_migration(listening)
        .await
        .unwrap()
        .into_inner()
        .phase();
    assert_eq!(phase, MigrationPhase::PreCopy);
    let has_addr = |desired: &v1::HostDesired| {
        desired.vms.iter().any(|vm| {
            vm.migration
                .as_ref()
                .is_some_and(|migration| !migration.target_addr.is_empty())
        })
    };
    desired(&mut host1, "host1", has_addr).await;

    let mut paused = v1::ReportMigrationRequest {
        host: "host1".into(),
        migration: "m1".into(),
        ..Default::default()
    };
    let mut progress = v1::Progress {
        round: 3,
        bytes_sent: 77,
        ..Default::default()
    };
    progress.set_phase(MigrationPhase::Switchover);
    paused.progress = Some(progress);
    host1.report_migration(paused).await.unwrap();
    let get = v1::GetMigrationRequest {
        id: "m1".into(),
        allow_stale: false,
    };
    let shown = client.get_migration(get.clone()).await.unwrap().into_inner();
    assert_eq!(
        (shown.phase(), shown.progress.unwrap().bytes_sent),
        (MigrationPhase::Switchover, 77)
    );

    let commit = v1::CommitHandoverRequest {
        stored_disks: 0,
        host: "host2".into(),
        migration: "m1".into(),
        vm: "vm1".into(),
        epoch: 2,
        post_copy: false,
        vmm: None,
    };
    let stale = v1::CommitHandoverRequest {
        epoch: 1,
        ..commit.clone()
    };
    assert_eq!(fault(host2.commit_handover(stale).await).code, Code::StaleEpoch);
    for _ in 0..2 {
        let outcome = host2.commit_handover(commit.clone()).await.unwrap().into_inner();
        assert_eq!((outcome.committed, outcome.lease_ms), (true, PATIENT_MS));
        let parts = outcome.parts.unwrap();
        assert!(
            0 < parts.leader_sync && parts.leader_sync <= parts.log,
            "{parts:?}"
        );
    }
    assert!(granted(&beat(&mut host1, "host1").await).is_empty());
    assert_eq!(granted(&beat(&mut host2, "host2").await), [("vm1", 2)]);
    assert!(
        desired(&mut host1, "host1", |_| true).await.vms.is_empty(),
        "the source learns the outcome"
    );
    let late = v1::AbortMigrationRequest {
        host: "host1".into(),
        migration: "m1".into(),
        ..Default::default()
    };
    assert!(!host1.abort_migration(late).await.unwrap().into_inner().aborted);

    let receipt = v1::Receipt {
        total_ms: 9,
        ..Default::default()
    };
    let done = v1::ReportMigrationRequest {
        host: "host2".into(),
        migration: "m1".into(),
        receipt: Some(receipt.clone()),
        ..Default::default()
    };
    assert_eq!(
        host2.report_migration(done).await.unwrap().into_inner().phase(),
        MigrationPhase::Done
    );
    assert_eq!(
        client.get_migration(get).await.unwrap().into_inner().receipt,
        Some(receipt)
    );

    let stop = v1::StopVmRequest {
        request_id: "stop-1".into(),
        name: "vm1".into(),
    };
    assert_eq!(
        client.stop_vm(stop).await.unwrap().into_inner().state(),
        VmState::Stopping
    );
    let stopping = desired(&mut host2, "host2", |desired| !desired.stopping.is_empty()).await;
    assert_eq!(
        (stopping.stopping[0].vm.as_str(), stopping.stopping[0].epoch),
        ("vm1", 2)
    );
    assert!(report(&mut host2, "host2", "vm1", 2, VmState::Stopped).await);
    let delete = v1::DeleteVmRequest {
        request_id: "delete-1".into(),
        name: "vm1".into(),
        purge: false,
    };
    client.delete_vm(delete).await.unwrap();
    let gone = client
        .get_vm(v1::GetVmRequest {
            name: "vm1".into(),
            allow_stale: false,
            with_user_data: false,
        })
        .await;
    let gone = fault(gone);
    assert_eq!((gone.code, gone.field.as_str()), (Code::VmNotFound, "name"));
}

#[tokio::test(flavor = "multi_thread")]
async fn identity_kinds_are_separated_and_a_host_acts_only_for_itself() {
    let cluster = Cluster::start(1, &patient()).await;
    cluster.leader().await;
    let host1 = credentials(&cluster, IdentityKind::Host, "host1");
    let mut as_user = ControllerClient::new(channel(&cluster, 0, &host1));
    assert_eq!(
        fault(
            as_user
                .list_vms(v1::ListVmsRequest {
                    allow_stale: true,
                    ..Default::default()
                })
                .await
        )
        .code,
        Code::Denied
    );
    let mut as_host = FleetClient::new(channel(
        &cluster,
        0,
        &credentials(&cluster, IdentityKind::User, "admin"),
    ));
    let beat = v1::HeartbeatRequest {
        host: "admin".into(),
        ..Default::default()
    };
    assert_eq!(fault(as_host.heartbeat(beat).await).code, Code::Denied);

    let mut host1 = agent(&cluster, 0, "host1");
    let other = v1::RegisterHostRequest {
        spec: Some(host_spec("host2", "127.0.0.1:1")),
        ..v1::RegisterHostRequest::default()
    };
    let denied = fault(host1.register_host(other).await);
    assert_eq!((denied.code, denied.field.as_str()), (Code::Denied, "host"));
    let mut claimed = Request::new(v1::HeartbeatRequest {
        host: "host2".into(),
        ..Default::default()
    });
    claimed.metadata_mut().insert(
        "drover-caller",
        format!("drover://{CLUSTER}/host/host2").parse().unwrap(),
    );
    assert_eq!(
        fault(host1.heartbeat(claimed).await).code,
        Code::Denied,
        "only a controller names a caller"
    );
    let unknown = v1::HeartbeatRequest {
        host: "host1".into(),
        ..Default::default()
    };
    assert_eq!(fault(host1.heartbeat(unknown).await).code, Code::HostNotFound);

    let folder = tempfile::tempdir().unwrap();
    let foreign = ClusterCa::create(CLUSTER)
        .unwrap()
        .issue_to(folder.path(), IdentityKind::User, "admin")
        .unwrap();
    let foreign = Credentials::load(&foreign, CLUSTER).unwrap();
    let mut stranger = ControllerClient::new(channel(&cluster, 0, &foreign));
    assert!(
        stranger.list_vms(v1::ListVmsRequest::default()).await.is_err(),
        "a CA of the same name is another CA"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_requests_get_a_code_and_a_field_and_change_nothing() {
    let cluster = Cluster::start(3, &patient()).await;
    let leader = cluster.leader().await;
    let mut client = user(&cluster, (leader + 1) % 3);
    register(&mut agent(&cluster, leader, "host1"), "host1", "127.0.0.1:1").await;
    let mut large = create("vm1");
    large.request_id.clear();
    large.spec.as_mut().unwrap().memory_mib = 4_096;
    assert_eq!(fault(client.create_vm(large).await).code, Code::NoHostFits);
    let mut wrong = create("vm1");
    wrong.request_id.clear();
    wrong.spec.as_mut().unwrap().kernel = "absent".into();
    let refused = fault(client.create_vm(wrong).await);
    assert_eq!(
        (refused.code, refused.field.as_str()),
        (Code::ImageNotFound, "spec.kernel")
    );
    let cancel = v1::CancelMigrationRequest {
        request_id: String::new(),
        id: "m7".into(),
    };
    let refused = fault(client.cancel_migration(cancel).await);
    assert_eq!(
        (refused.code, refused.field.as_str()),
        (Code::MigrationNotFound, "id")
    );
    let console = v1::ReadConsoleRequest {
        vm: "vm9".into(),
        ..Default::default()
    };
    assert_eq!(fault(client.read_console(console).await).code, Code::VmNotFound);
    let all = client
        .list_vms(v1::ListVmsRequest::default())
        .await
        .unwrap()
        .into_inner();
    assert!(all.vms.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn retry_after_a_leader_change_returns_the_original_response() {
    let mut cluster = Cluster::start(3, &patient()).await;
    let leader = cluster.leader().await;
    let mut client = user(&cluster, (leader + 1) % 3);
    register(&mut agent(&cluster, leader, "host1"), "host1", "127.0.0.1:1").await;
    let first = client.create_vm(create("vm1")).await.unwrap().into_inner();
    cluster.stop(leader).await;
    let again = client.create_vm(create("vm1")).await.unwrap().into_inner();
    assert_eq!(again, first, "answered by the next leader from the log");
    let seen = client
        .get_cluster(v1::GetClusterRequest::default())
        .await
        .unwrap()
        .into_inner();
    assert_eq!((seen.id.as_str(), seen.members.len()), (CLUSTER, 3));
    assert!(
        seen.leader != crate::support::name(leader) && seen.answered_by == seen.leader,
        "{seen:?}"
    );
    let mut stale = user(&cluster, (leader + 2) % 3);
    let seen = stale
        .get_cluster(v1::GetClusterRequest {
            allow_stale: true,
            ..Default::default()
        })
        .await
        .unwrap()
        .into_inner();
    assert_eq!(seen.answered_by, crate::support::name((leader + 2) % 3));
}

#[tokio::test(flavor = "multi_thread")]
async fn silent_host_is_declared_down_and_recovers_with_a_heartbeat() {
    let cluster = Cluster::start(1, &usual()).await;
    cluster.leader().await;
    let mut client = user(&cluster, 0);
    let mut host1 = agent(&cluster, 0, "host1");
    register(&mut host1, "host1", "127.0.0.1:1").await;
    beat(&mut host1, "host1").await;
    soon("host1 is declared down", async {
        let mut after_seq = 0;
        loop {
            let request = v1::ListEventsRequest {
                after_seq,
                wait_ms: WAIT_MS,
                ..Default::default()
            };
            let answer = client.list_events(request).await.unwrap().into_inner();
            if answer
                .events
                .iter()
                .any(|event| event.kind == "host.down" && event.subject == "host/host1")
            {
                return;
            }
            after_seq = answer.last_seq;
        }
    })
    .await;
    let get = v1::GetHostRequest {
        name: "host1".into(),
        allow_stale: false,
    };
    assert_eq!(
        client.get_host(get.clone()).await.unwrap().into_inner().state(),
        HostState::Down
    );
    beat(&mut host1, "host1").await;
    assert_eq!(
        client.get_host(get).await.unwrap().into_inner().state(),
        HostState::Up
    );
}

/// A fake agent with one console.
struct Console;

#[tonic::async_trait]
impl Agent for Console {
    type ConnectPortStream = Pin<Box<dyn Stream<Item = Result<v1::ConnectPortResponse, Status>> + Send>>;

    /// Responds with the VM, port and epoch, then echoes input until the client finishes. Port 9 fails with `VmMoved`.
    async fn connect_port(
        &self,
        request: Request<Streaming<v1::ConnectPortRequest>>,
    ) -> Result<Response<Self::ConnectPortStream>, Status> {
        let mut requests = request.into_inner();
        let first = requests.message().await?.unwrap_or_default();
        let answer = |data| v1::ConnectPortResponse {
            data,
            finished: false,
        };
        let meant = answer(format!("{} {} {}", first.vm, first.port, first.epoch).into_bytes());
        let sent = requests.map_while(|request| request.ok().filter(|request| !request.finished));
        let sent = sent.chain(tokio_stream::once(()).filter_map(move |()| {
            if first.port == NOTED_PORT {
                INPUT_ENDED.notify_one();
            }
            None
        }));
        let back = tokio_stream::once(meant).chain(sent.map(move |request| answer(request.data)));
        let moved = (first.port == 9).then(|| ApiError::new(Code::VmMoved, "it has moved").into());
        let answers = back.map(move |answer| moved.clone().map_or(Ok(answer), Err));
        Ok(Response::new(Box::pin(answers)))
    }

    async fn read_console(
        &self,
        request: Request<v1::ReadConsoleRequest>,
    ) -> Result<Response<v1::ReadConsoleResponse>, Status> {
        let request = request.into_inner();
        let data = format!("{} from {}", request.vm, request.offset).into_bytes();
        Ok(Response::new(v1::ReadConsoleResponse {
            data,
            epoch: request.epoch,
            ..Default::default()
        }))
    }

    async fn write_console(
        &self,
        request: Request<v1::WriteConsoleRequest>,
    ) -> Result<Response<v1::WriteConsoleResponse>, Status> {
        let accepted = u32::try_from(request.into_inner().data.len()).unwrap();
        Ok(Response::new(v1::WriteConsoleResponse { accepted }))
    }

    async fn get_guest_info(
        &self,
        _: Request<v1::GetGuestInfoRequest>,
    ) -> Result<Response<v1::GuestInfo>, Status> {
        Ok(Response::new(v1::GuestInfo::default()))
    }

    async fn read_screen(
        &self,
        _: Request<v1::ReadScreenRequest>,
    ) -> Result<Response<v1::ReadScreenResponse>, Status> {
        Err(Status::unimplemented("an agent of a released version"))
    }

    async fn write_screen(
        &self,
        _: Request<v1::WriteScreenRequest>,
    ) -> Result<Response<v1::WriteScreenResponse>, Status> {
        Err(Status::unimplemented("an agent of a released version"))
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

    type ReceiveTcpStream = tokio_stream::Empty<Result<v1::ReceiveTcpResponse, Status>>;

    async fn receive_tcp(
        &self,
        _: Request<v1::ReceiveTcpRequest>,
    ) -> Result<Response<Self::ReceiveTcpStream>, Status> {
        Err(Status::unimplemented("an agent of a released version"))
    }

    async fn send_tcp(
        &self,
        _: Request<v1::SendTcpRequest>,
    ) -> Result<Response<v1::SendTcpResponse>, Status> {
        Err(Status::unimplemented("an agent of a released version"))
    }

    async fn call_ceph(
        &self,
        request: Request<v1::CallCephRequest>,
    ) -> Result<Response<v1::CallCephResponse>, Status> {
        crate::support::ceph::answer(request.get_ref()).map(Response::new)
    }

    /// Passes one check, which is named after the folder of the trial.
    async fn probe_backup_store(
        &self,
        request: Request<v1::ProbeBackupStoreRequest>,
    ) -> Result<Response<v1::ProbeBackupStoreResponse>, Status> {
        let finding = v1::StoreFinding {
            check: request.into_inner().check.unwrap().trial.unwrap().folder,
            ..Default::default()
        };
        Ok(Response::new(v1::ProbeBackupStoreResponse {
            findings: vec![finding],
        }))
    }

    async fn measure_contents(
        &self,
        _: Request<v1::MeasureContentsRequest>,
    ) -> Result<Response<v1::MeasureContentsResponse>, Status> {
        Err(Status::unimplemented("no Ceph pool"))
    }

    async fn list_pool(&self, _: Request<v1::ListPoolRequest>) -> Result<Response<v1::PoolListing>, Status> {
        let image = v1::ForeignImage {
            name: "legacy".into(),
            size_bytes: 1 << 20,
        };
        Ok(Response::new(v1::PoolListing {
            volumes: Vec::new(),
            foreign_images: vec![image],
            loose_files: vec!["disk.raw".into()],
        }))
    }

    async fn prepare_adoption(
        &self,
        request: Request<v1::PrepareAdoptionRequest>,
    ) -> Result<Response<v1::PoolVolume>, Status> {
        let request = request.into_inner();
        let data = request.rename_to.or(request.data).unwrap_or_default();
        let file = v1::PoolFile {
            content_id: data.content_id,
            size_bytes: 1 << 20,
            ..Default::default()
        };
        Ok(Response::new(v1::PoolVolume {
            pool: request.pool,
            name: data.stored_name,
            files: vec![file],
            writer_generation: 0,
        }))
    }

    async fn look_at_export(
        &self,
        request: Request<v1::LookAtExportRequest>,
    ) -> Result<Response<v1::LookAtExportResponse>, Status> {
        let export = request.into_inner().export;
        if !export.ends_with("/data") {
            return Err(ApiError::new(
                Code::DiskUnusable,
                format!("disk {export} is not known to its server"),
            )
            .into());
        }
        Ok(Response::new(v1::LookAtExportResponse {
            size_bytes: 512 * 1_000,
            read_only: true,
        }))
    }

    type ExportVolumeStream = Pin<Box<dyn Stream<Item = Result<v1::ExportVolumeResponse, Status>> + Send>>;

    /// Sends the file "qcow2", but the end of the volume `slow` only after [`EXPORT_MAY_END`]. The volume `endless` has
    /// no end.
    async fn export_volume(
        &self,
        request: Request<v1::VolumeContent>,
    ) -> Result<Response<Self::ExportVolumeStream>, Status> {
        let name = request.into_inner().volume.unwrap().name;
        if name == "endless" {
            let permit = ENDLESS_EXPORTS.try_acquire().unwrap();
            let parts = std::iter::repeat_with(move || {
                let _held = &permit;
                Ok::<_, Status>(v1::ExportVolumeResponse {
                    file_bytes: 1 << 40,
                    data: vec![0; 64 << 10],
                    ..Default::default()
                })
            });
            return Ok(Response::new(Box::pin(tokio_stream::iter(parts))));
        }
        let is_slow = name == "slow";
        let parts = [(0, "", ""), (5, "qc", ""), (5, "ow2", "digest")];
        let respond = move |(file_bytes, data, blake3): (u64, &'static str, &'static str)| async move {
            if is_slow && !blake3.is_empty() {
                EXPORT_MAY_END.notified().await;
            }
            Ok(v1::ExportVolumeResponse {
                file_bytes,
                data: data.into(),
                blake3: blake3.into(),
                ..Default::default()
            })
        };
        Ok(Response::new(Box::pin(tokio_stream::iter(parts).then(respond))))
    }

    /// Accepts every image, except that the name `full` fails with "no space left".
    async fn store_image(
        &self,
        request: Request<Streaming<v1::ImportImageRequest>>,
    ) -> Result<Response<v1::StoreImageResponse>, Status> {
        let mut requests = request.into_inner();
        let first = requests.message().await?.unwrap_or_default();
        if first.name == "full" {
            return Err(ApiError::new(Code::Internal, "no space left").into());
        }
        let mut bytes = 0;
        while let Some(piece) = requests.message().await? {
            bytes += piece.data.len() as u64;
            if piece.finished {
                assert_eq!(piece.bytes, bytes);
                return Ok(Response::new(v1::StoreImageResponse::default()));
            }
        }
        Err(ApiError::new(Code::Cancelled, "incomplete").into())
    }

    async fn remove_image(
        &self,
        request: Request<v1::RemoveImageRequest>,
    ) -> Result<Response<v1::RemoveImageResponse>, Status> {
        let existed = request.into_inner().name == "a.raw";
        Ok(Response::new(v1::RemoveImageResponse { existed }))
    }

    async fn forecast(
        &self,
        request: Request<v1::ForecastRequest>,
    ) -> Result<Response<v1::Forecast>, Status> {
        let request = request.into_inner();
        if request.epoch != 1 || request.vm.is_empty() {
            return Err(ApiError::new(Code::StaleEpoch, "another epoch").into());
        }
        Ok(Response::new(v1::Forecast {
            bandwidth_bytes_per_s: request.bandwidth_bytes_per_s,
            max_downtime_ms: request.options.unwrap_or_default().max_downtime_ms,
            converges: true,
            total_ms: 900,
            ..Default::default()
        }))
    }
}

/// The fake agent notifies `INPUT_ENDED` when the input of a connection to this port ends.
pub const NOTED_PORT: u32 = 8;
pub static INPUT_ENDED: Notify = Notify::const_new();
pub static EXPORT_MAY_END: Notify = Notify::const_new();
/// Each open export of the volume `endless` holds a permit.
pub static ENDLESS_EXPORTS: Semaphore = Semaphore::const_new(8);

/// Serves [`Console`] with the certificate of `host`, and returns the address.
pub async fn serve_console(cluster: &Cluster, host: &str) -> String {
    serve_console_by(&cluster.files, host).await
}

pub async fn serve_console_by(files: &Files, host: &str) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap().to_string();
    let serving = Server::builder()
        .tls_config(credentials_by(files, IdentityKind::Host, host).tonic_server())
        .unwrap()
        .add_service(AgentServer::new(Console))
        .serve_with_incoming(TcpIncoming::from(listener));
    tokio::spawn(serving);
    addr
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tcp_measurement_names_the_agent_that_is_too_old() {
    let cluster = Cluster::start(1, &patient()).await;
    let leader = cluster.leader().await;
    for host in ["host1", "host2"] {
        let addr = serve_console(&cluster, host).await;
        register(&mut agent(&cluster, leader, host), host, &addr).await;
    }
    let request = v1::MeasureTcpRequest {
        from: "host1".into(),
        to: "host2".into(),
    };
    let refused = fault(user(&cluster, leader).measure_tcp(request).await);
    assert_eq!(refused.code, Code::ProtocolVersion, "{refused}");
    assert!(refused.message.contains("host2 is too old"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn agent_probes_an_nbd_export_before_the_volume_is_created() {
    let cluster = Cluster::start(1, &patient()).await;
    let leader = cluster.leader().await;
    let mut client = user(&cluster, leader);
    let create = |export: &str| v1::CreateVolumeRequest {
        request_id: String::new(),
        volume: Some(v1::Volume {
            name: "data".into(),
            export: export.into(),
            ..Default::default()
        }),
    };
    let refused = fault(client.create_volume(create("nbd://san/data")).await);
    assert_eq!(refused.code, Code::NoHostFits, "{refused}");
    let addr = serve_console(&cluster, "host1").await;
    register(&mut agent(&cluster, leader, "host1"), "host1", &addr).await;
    let refused = fault(client.create_volume(create("nbd://san/other")).await);
    assert_eq!(
        (refused.code, refused.field.as_str()),
        (Code::DiskUnusable, "volume.export")
    );
    assert!(refused.message.contains("checked from host1"), "{refused}");
    let made = client
        .create_volume(create("nbd://san/data"))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(
        (made.export.as_str(), made.size_bytes, made.read_only),
        ("nbd://san:10809/data", 512_000, true)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_console_is_read_through_the_agent_of_the_vms_host() {
    let cluster = Cluster::start(3, &patient()).await;
    let leader = cluster.leader().await;
    let mut client = user(&cluster, (leader + 1) % 3);
    // The server at host2's address presents host3's certificate.
    for (host, answers_as) in [("host1", "host1"), ("host2", "host3")] {
        let addr = serve_console(&cluster, answers_as).await;
        let mut agent = agent(&cluster, leader, host);
        register(&mut agent, host, &addr).await;
        let mut request = create(&format!("on-{host}"));
        request.spec.as_mut().unwrap().host = host.into();
        client.create_vm(request).await.unwrap();
        desired(&mut agent, host, |desired| !desired.vms.is_empty()).await;
    }
    let read = v1::ReadConsoleRequest {
        vm: "on-host1".into(),
        offset: 5,
        ..Default::default()
    };
    let answer = client.read_console(read.clone()).await.unwrap().into_inner();
    assert_eq!(
        (answer.data.as_slice(), answer.epoch),
        (b"on-host1 from 5".as_slice(), 1)
    );
    let write = v1::WriteConsoleRequest {
        vm: "on-host1".into(),
        data: b"abc".to_vec(),
        epoch: 0,
        write_id: 0,
    };
    assert_eq!(
        client.write_console(write).await.unwrap().into_inner().accepted,
        3
    );
    let read = v1::ReadConsoleRequest {
        vm: "on-host2".into(),
        ..read
    };
    assert_eq!(
        fault(client.read_console(read).await).code,
        Code::HostUnreachable,
        "host3 is not host2"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn any_controller_connects_a_user_to_a_guest_through_the_agent_of_its_host() {
    let cluster = Cluster::start(3, &patient()).await;
    let leader = cluster.leader().await;
    let addr = serve_console(&cluster, "host1").await;
    let mut host1 = agent(&cluster, leader, "host1");
    let spec = v1::HostSpec {
        device_model: 8,
        ..host_spec("host1", &addr)
    };
    let request = v1::RegisterHostRequest {
        spec: Some(spec),
        ..Default::default()
    };
    host1.register_host(request).await.unwrap();
    for (vm, vsock) in [("vm1", true), ("vm2", false)] {
        let mut request = create(vm);
        request.spec.as_mut().unwrap().vsock = vsock;
        user(&cluster, leader).create_vm(request).await.unwrap();
    }
    desired(&mut host1, "host1", |desired| desired.vms.len() == 2).await;
    let connect = async |mut client: ControllerClient<Channel>, vm: &str, port| {
        let (requests, receiver) = mpsc::channel(1);
        let wanted = v1::ConnectPortRequest {
            vm: vm.into(),
            port,
            ..Default::default()
        };
        requests.send(wanted).await.unwrap();
        let answers = client.connect_port(ReceiverStream::new(receiver)).await?;
        Ok::<_, Status>((requests, answers.into_inner()))
    };
    for at in 0..3 {
        let (requests, mut answers) = connect(user(&cluster, at), "vm1", 22).await.unwrap();
        let meant = answers.message().await.unwrap().unwrap();
        assert_eq!(meant.data, b"vm1 22 1", "the epoch is the placement's");
        for finished in [false, true] {
            let request = v1::ConnectPortRequest {
                data: b"hello".to_vec(),
                finished,
                ..Default::default()
            };
            requests.send(request).await.unwrap();
        }
        assert_eq!(answers.message().await.unwrap().unwrap().data, b"hello");
        assert_eq!(answers.message().await.unwrap(), None);
    }
    let (_requests, mut answers) = connect(user(&cluster, leader), "vm1", 9).await.unwrap();
    assert_eq!(fault(answers.message().await).code, Code::VmMoved);
    let code = |refused: Result<_, Status>| fault(refused.map(drop)).code;
    assert_eq!(
        code(connect(user(&cluster, leader), "vm2", 22).await),
        Code::DeviceMissing
    );
    assert_eq!(
        code(connect(user(&cluster, leader), "vm9", 22).await),
        Code::VmNotFound
    );
    let host = channel(
        &cluster,
        leader,
        &credentials(&cluster, IdentityKind::Host, "host1"),
    );
    let denied = connect(ControllerClient::new(host), "vm1", 22).await;
    assert_eq!(code(denied), Code::Denied);
}

#[tokio::test(flavor = "multi_thread")]
async fn dry_run_changes_nothing_and_the_migration_keeps_its_forecast() {
    let cluster = Cluster::start(3, &patient()).await;
    let leader = cluster.leader().await;
    let mut client = user(&cluster, (leader + 1) % 3);
    let addr = serve_console(&cluster, "host1").await;
    let mut host1 = agent(&cluster, leader, "host1");
    register(&mut host1, "host1", &addr).await;
    register(&mut agent(&cluster, leader, "host2"), "host2", "127.0.0.1:1").await;
    let mut request = create("vm1");
    request.spec.as_mut().unwrap().host = "host1".into();
    client.create_vm(request).await.unwrap();
    desired(&mut host1, "host1", |desired| !desired.vms.is_empty()).await;
    let dry_run = |to: &str| v1::MigrateVmRequest {
        request_id: "r1".into(),
        vm: "vm1".into(),
        to: to.into(),
        ..Default::default()
    };
    let early = client
        .forecast_migration(dry_run("host1"))
        .await
        .unwrap()
        .into_inner();
    let against: Vec<_> = early
        .findings
        .iter()
        .filter(|finding| !finding.passed)
        .map(|finding| (finding.check.as_str(), finding.code.as_str()))
        .collect();
    assert_eq!(
        against,
        [("state", "vm_state"), ("other_host", "same_host")],
        "all that speaks against it, not only the first"
    );
    assert_eq!(early.refusal.unwrap().code, "vm_state");
    assert_eq!((early.forecast, early.unknown), (None, None));

    assert!(report(&mut host1, "host1", "vm1", 1, VmState::Running).await);
    let get = v1::GetVmRequest {
        name: "vm1".into(),
        allow_stale: false,
        with_user_data: false,
    };
    let before = client.get_vm(get.clone()).await.unwrap().into_inner();
    let told = client
        .forecast_migration(dry_run("host2"))
        .await
        .unwrap()
        .into_inner();
    assert_eq!((told.refusal, told.unknown), (None, None));
    assert_eq!((told.from.as_str(), told.to.as_str()), ("host1", "host2"));
    let forecast = told.forecast.unwrap();
    assert_eq!(
        (forecast.bandwidth_source.as_str(), forecast.bandwidth_bytes_per_s),
        ("default", 0)
    );
    assert!(forecast.max_downtime_ms > 0, "the cluster's default is filled in");
    assert_eq!(client.get_vm(get).await.unwrap().into_inner(), before);
    let list = v1::ListMigrationsRequest::default();
    let listed = client.list_migrations(list).await.unwrap().into_inner();
    assert_eq!(listed.migrations, []);

    let planned = client.migrate_vm(dry_run("host2")).await.unwrap().into_inner();
    assert_eq!(planned.forecast, Some(forecast));
    let moving = client
        .forecast_migration(dry_run("host2"))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(moving.refusal.unwrap().code, "migration_active");
    let missing = v1::MigrateVmRequest {
        vm: "vm9".into(),
        ..dry_run("host2")
    };
    assert_eq!(
        fault(client.forecast_migration(missing).await).code,
        Code::VmNotFound
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn unauthorized_caller_is_rejected_before_its_message_arrives() {
    let cluster = Cluster::start(1, &patient()).await;
    for (role, path) in [
        (IdentityKind::Monitor, "/drover.v1.Controller/ListVms"),
        (IdentityKind::Monitor, "/drover.v1.Fleet/Heartbeat"),
        (IdentityKind::Host, "/drover.v1.Controller/ListVms"),
        (IdentityKind::User, "/drover.v1.Raft/Vote"),
    ] {
        let mut client = tonic::client::Grpc::new(channel(&cluster, 0, &credentials(&cluster, role, "x")));
        client.ready().await.unwrap();
        let codec = tonic_prost::ProstCodec::<v1::ListVmsRequest, v1::ListVmsResponse>::default();
        let never = Request::new(tokio_stream::pending());
        let call = client.client_streaming(never, path.parse().unwrap(), codec);
        assert_eq!(fault(soon("a refusal", call).await).code, Code::Denied, "{path}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn malformed_and_oversized_requests_are_rejected() {
    let cluster = Cluster::start(1, &patient()).await;
    let admin = credentials(&cluster, IdentityKind::User, "admin");
    let mut client = tonic::client::Grpc::new(channel(&cluster, 0, &admin));
    for (message, code, words) in [
        (vec![0xff], tonic::Code::Internal, "failed to decode"),
        (vec![0; 257 << 10], tonic::Code::OutOfRange, "too large"),
    ] {
        client.ready().await.unwrap();
        let path = "/drover.v1.Controller/ListVms".parse().unwrap();
        let call = client.unary(Request::new(message), path, drover_proto::unary::Encoded);
        let status = soon("a refusal", call).await.unwrap_err();
        assert!(
            status.code() == code && status.message().contains(words),
            "{status}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn removal_report_is_accepted_only_from_the_assigned_host() {
    let cluster = Cluster::start(1, &patient()).await;
    let mut client = user(&cluster, 0);
    let mut agents = Vec::new();
    for host in ["host1", "host2"] {
        let mut spec = host_spec(host, "127.0.0.1:1");
        (spec.pools, spec.snapshots) = (vec!["default".into()], true);
        let mut host_agent = agent(&cluster, 0, host);
        let request = v1::RegisterHostRequest {
            spec: Some(spec),
            ..Default::default()
        };
        host_agent.register_host(request).await.unwrap();
        agents.push((host, host_agent));
    }
    let volume = v1::Volume {
        name: "data".into(),
        pool: "default".into(),
        size_bytes: 1 << 20,
        ..Default::default()
    };
    let request = v1::CreateVolumeRequest {
        request_id: "create".into(),
        volume: Some(volume),
    };
    client.create_volume(request).await.unwrap();
    let request = v1::DeleteVolumeRequest {
        request_id: "delete".into(),
        name: "data".into(),
        remove_content: true,
        purge: true,
    };
    client.delete_volume(request).await.unwrap();
    let ordered = |host: &str| {
        let node = cluster.node(0);
        node.read(|state| drover_state::desired(state, host).jobs)
    };
    agents.sort_by_key(|(host, _)| !ordered(host).is_empty());
    let removal = ordered(agents[1].0).pop().expect("one of them is to remove it");
    for (host, host_agent) in &mut agents {
        let is_its = !ordered(host).is_empty();
        let request = v1::ReportJobRequest {
            host: (*host).into(),
            id: removal.id.clone(),
            update: v1::JobUpdate::Done.into(),
            ..Default::default()
        };
        let answer = host_agent.report_job(request).await.unwrap().into_inner();
        assert_eq!(answer.current, is_its, "{host}");
    }
    assert!(ordered(agents[1].0).is_empty());
}
