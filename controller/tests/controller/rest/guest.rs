//! An agent with one guest. The guest's console and ports echo their input, and the agent keeps images in memory.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use drover_pki::IdentityKind;
use drover_proto::v1::agent_server::{Agent, AgentServer};
use drover_proto::v1::{self, Role, VmState};
use drover_proto::{ApiError, Code};
use serde_json::json;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status, Streaming};

use super::display::Display;
use super::host;
use crate::support::Cluster;
use crate::support::callers::{agent, credentials, desired, report};
use crate::support::http::Http;

/// The only port on which the guest listens.
pub const ECHO_PORT: u32 = 7;
/// Temporary name of an image during its upload.
pub const ARRIVING: &str = ".import";
/// Poll interval for the guest's console output.
const PAUSE: Duration = Duration::from_millis(20);

/// The log of each run, by its epoch.
type Logs = Vec<(u64, Vec<u8>)>;

/// The content of each image, by its name.
type Images = BTreeMap<String, Vec<u8>>;

/// The output of each run, the screen, and the images of the host.
#[derive(Clone, Default)]
pub struct Guest {
    logs: Arc<Mutex<Logs>>,
    images: Arc<Mutex<Images>>,
    pub display: Display,
}

/// Guard that removes an incomplete image when its import call ends.
struct Arriving(Guest);

impl Drop for Arriving {
    fn drop(&mut self) {
        self.0.images().remove(ARRIVING);
    }
}

impl Guest {
    pub fn images(&self) -> MutexGuard<'_, Images> {
        self.images.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Appends a piece to the incoming image, and stores the image as `name` after the last piece.
    fn store(&self, name: &str, piece: &v1::ImportImageRequest) {
        let mut images = self.images();
        let content = images.entry(ARRIVING.to_owned()).or_default();
        content.extend_from_slice(&piece.data);
        if piece.finished {
            let content = std::mem::take(content);
            assert_eq!(piece.bytes, content.len() as u64);
            assert_eq!(piece.blake3, blake3::hash(&content).to_hex().as_str());
            images.insert(name.to_owned(), content);
        }
    }

    pub fn write(&self, epoch: u64, data: &[u8]) {
        let mut runs = self.logs.lock().unwrap_or_else(PoisonError::into_inner);
        match runs.iter_mut().find(|(run, _)| *run == epoch) {
            Some((_, log)) => log.extend_from_slice(data),
            None => runs.push((epoch, data.to_vec())),
        }
    }

    fn after(&self, epoch: u64, offset: u64) -> (u64, Vec<u8>) {
        let runs = self.logs.lock().unwrap_or_else(PoisonError::into_inner);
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
        // The fake console accepts at most three bytes per call.
        let taken = &data[..data.len().min(3)];
        self.write(epoch, taken);
        let accepted = u32::try_from(taken.len()).unwrap();
        Ok(Response::new(v1::WriteConsoleResponse { accepted }))
    }

    async fn get_guest_info(
        &self,
        request: Request<v1::GetGuestInfoRequest>,
    ) -> Result<Response<v1::GuestInfo>, Status> {
        Ok(Response::new(v1::GuestInfo {
            state: v1::GuestAgentState::Connected.into(),
            os: Some(v1::GuestOs {
                name: format!("Debian\x1b in epoch {}", request.get_ref().epoch),
                ..v1::GuestOs::default()
            }),
            ..v1::GuestInfo::default()
        }))
    }

    async fn read_screen(
        &self,
        request: Request<v1::ReadScreenRequest>,
    ) -> Result<Response<v1::ReadScreenResponse>, Status> {
        Ok(Response::new(self.display.read(request.into_inner()).await?))
    }

    async fn write_screen(
        &self,
        request: Request<v1::WriteScreenRequest>,
    ) -> Result<Response<v1::WriteScreenResponse>, Status> {
        Ok(Response::new(self.display.write(request.get_ref())?))
    }

    async fn connect_port(
        &self,
        request: Request<Streaming<v1::ConnectPortRequest>>,
    ) -> Result<Response<Self::ConnectPortStream>, Status> {
        let mut requests = request.into_inner();
        if requests.message().await?.unwrap_or_default().port != ECHO_PORT {
            return Err(ApiError::new(Code::PortClosed, "no program listens").into());
        }
        let (responses, queue) = mpsc::channel::<Result<v1::ConnectPortResponse, Status>>(1);
        tokio::spawn(async move {
            while let Ok(Some(v1::ConnectPortRequest { data, finished, .. })) = requests.message().await {
                let response = match data.as_slice() {
                    b"migrate" => Err(ApiError::new(Code::VmMoved, "the VM has migrated").into()),
                    _ => Ok(v1::ConnectPortResponse { data, finished }),
                };
                if responses.send(response).await.is_err() || finished {
                    return;
                }
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(queue))))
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
        _: Request<v1::CallCephRequest>,
    ) -> Result<Response<v1::CallCephResponse>, Status> {
        Err(Status::unimplemented("an agent of a released version"))
    }

    async fn probe_backup_store(
        &self,
        _: Request<v1::ProbeBackupStoreRequest>,
    ) -> Result<Response<v1::ProbeBackupStoreResponse>, Status> {
        Err(Status::unimplemented("an agent of a released version"))
    }

    async fn measure_contents(
        &self,
        _: Request<v1::MeasureContentsRequest>,
    ) -> Result<Response<v1::MeasureContentsResponse>, Status> {
        Err(Status::unimplemented("no Ceph pool"))
    }

    async fn list_pool(&self, _: Request<v1::ListPoolRequest>) -> Result<Response<v1::PoolListing>, Status> {
        Err(Status::unimplemented("no pool"))
    }

    async fn prepare_adoption(
        &self,
        _: Request<v1::PrepareAdoptionRequest>,
    ) -> Result<Response<v1::PoolVolume>, Status> {
        Err(Status::unimplemented("no pool"))
    }

    async fn look_at_export(
        &self,
        _: Request<v1::LookAtExportRequest>,
    ) -> Result<Response<v1::LookAtExportResponse>, Status> {
        Err(Status::unimplemented("no export"))
    }

    type ExportVolumeStream = Answers<v1::ExportVolumeResponse>;

    async fn export_volume(
        &self,
        _: Request<v1::VolumeContent>,
    ) -> Result<Response<Self::ExportVolumeStream>, Status> {
        Err(Status::unimplemented("an agent of a released version"))
    }

    async fn store_image(
        &self,
        request: Request<Streaming<v1::ImportImageRequest>>,
    ) -> Result<Response<v1::StoreImageResponse>, Status> {
        let mut requests = request.into_inner();
        let first = requests.message().await?.unwrap_or_default();
        let _arriving = Arriving(self.clone());
        let existed = self.images().contains_key(&first.name);
        while let Some(piece) = requests.message().await? {
            if existed && !first.replace {
                if piece.finished {
                    return Err(ApiError::new(Code::ImageUnusable, "another file has this name").into());
                }
                continue;
            }
            self.store(&first.name, &piece);
            if piece.finished {
                return Ok(Response::new(v1::StoreImageResponse::default()));
            }
        }
        Err(ApiError::new(Code::Cancelled, "incomplete").into())
    }

    async fn remove_image(
        &self,
        request: Request<v1::RemoveImageRequest>,
    ) -> Result<Response<v1::RemoveImageResponse>, Status> {
        // Return the forwarded request ID in the error, so that tests can check it.
        let id = request.metadata().get("x-request-id");
        Err(ApiError::new(Code::Internal, format!("asked for {id:?}")).into())
    }

    async fn forecast(&self, _: Request<v1::ForecastRequest>) -> Result<Response<v1::Forecast>, Status> {
        Err(Status::unimplemented("no forecast"))
    }
}

/// Serves `guest` as the agent of the host `name`, and returns the address.
pub async fn serve(cluster: &Cluster, name: &str, guest: &Guest) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let agent_addr = listener.local_addr().unwrap().to_string();
    let serving = Server::builder()
        .tls_config(credentials(cluster, IdentityKind::Host, name).tonic_server())
        .unwrap()
        .add_service(AgentServer::new(guest.clone()))
        .serve_with_incoming(TcpIncoming::from(listener));
    tokio::spawn(serving);
    agent_addr
}

/// The VM web on host1, and an operator at the controller `at`.
pub async fn running_vm(cluster: &Cluster, at: usize) -> (Guest, Http) {
    let guest = Guest::default();
    host(cluster, at, "host1", &serve(cluster, "host1", &guest).await).await;
    let program = Http::with_role(cluster, at, Role::Operator).await;
    let new = json!({"name": "web", "kernel": "probe", "memory_mib": 64, "vsock": true, "start": true});
    program.post("/vms", new).await.done();
    let mut host1 = agent(cluster, at, "host1");
    desired(&mut host1, "host1", |desired| !desired.vms.is_empty()).await;
    assert!(report(&mut host1, "host1", "web", 1, VmState::Running).await);
    (guest, program)
}
