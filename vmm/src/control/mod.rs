//! The control socket: the gRPC service `Vmm` for this VMM's agent.
//!
//! It listens on a Unix socket; the kernel reports the peer's user, and only the user who started this process and
//! root are accepted. Calls that change state run outside the socket's single thread, since stopping vCPUs, or a
//! test's pause point, may take a while; long polls wait on it without blocking it.

pub mod connect;

use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use drover_proto::v1::vmm_server::{Vmm, VmmServer};
use drover_proto::v1::{
    AddVcpusRequest, AttachDiskRequest, AttachNicRequest, BeginBackupRequest, CancelBackupRequest,
    CancelDetachRequest, CancelSnapshotRequest, ConnectPortRequest, DestroyRequest, DetachDiskRequest,
    DetachNicRequest, Forecast, ForecastRequest, GetGuestInfoRequest, GrantRequest, GuestAgentState,
    GuestInfo, InjectNmiRequest, NicLinks, OutcomeRequest, PowerButtonRequest, ReadConsoleRequest,
    ReadConsoleResponse, ReadScreenRequest, ReadScreenResponse, ResizeDiskRequest, SetBandwidthRequest,
    SetCdRequest, SetMemoryRequest, SlotLimits, StartOutgoingRequest, SwitchToPostCopyRequest,
    TakeSnapshotRequest, VmmInfo, WatchInfoRequest, WriteConsoleRequest, WriteConsoleResponse,
    WriteScreenRequest, WriteScreenResponse,
};
use drover_proto::{ApiError, Code};
use tokio::net::{UnixListener, UnixStream};
use tokio::runtime::Runtime;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::{Request, Response, Status, Streaming};
use tracing::{info, warn};

use crate::devices::guest_agent::GuestAgent;
use crate::devices::screen::picture::Reading;
use crate::devices::traffic;
use crate::machine::{Machine, forecast};

/// Longest long poll.
const WAIT_MAX: Duration = Duration::from_secs(30);
/// Longest wait for a new report of the guest agent. After it, the previous report is the response.
const GUEST_INFO_WAIT: Duration = Duration::from_secs(2);
/// Interval at which that wait checks for the report.
const GUEST_INFO_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Most console bytes in a response, and the default.
const CONSOLE_READ_MAX: u32 = 65536;
/// Time limit for responses in progress once the VM is destroyed.
const LINGER: Duration = Duration::from_secs(2);
/// How long an idle thread for blocking calls is kept for the next one.
const BLOCKING_THREAD_KEPT: Duration = Duration::from_secs(3600);
/// Longest path that fits into a socket address (the 108 bytes of sockaddr_un with the terminating zero).
const SOCKET_PATH_MAX: usize = 107;

struct Service(Arc<Machine>);

fn wait_of(ms: u32) -> Duration {
    Duration::from_millis(u64::from(ms)).min(WAIT_MAX)
}

impl Service {
    /// Runs `call` on a thread that may block.
    async fn blocking<T: Send + 'static>(
        &self,
        call: impl FnOnce(&Arc<Machine>) -> Result<T, ApiError> + Send + 'static,
    ) -> Result<Response<T>, Status> {
        let machine = self.0.clone();
        match tokio::task::spawn_blocking(move || call(&machine)).await {
            Ok(result) => result.map(Response::new).map_err(Status::from),
            Err(error) => {
                Err(ApiError::new(Code::Internal, format!("the request was interrupted: {error}")).into())
            }
        }
    }

    /// If a call names a VM and an epoch, they must be this VMM's; both are optional.
    fn check_names(&self, vm: &str, epoch: u64) -> Result<(), ApiError> {
        let config = self.0.config();
        if !vm.is_empty() && vm != config.vm {
            let message = format!("this VMM runs VM {:?}, but the request is for {vm:?}", config.vm);
            return Err(ApiError::new(Code::VmNotFound, message).field("vm"));
        }
        if epoch != 0 && epoch != config.epoch {
            let message = format!(
                "this VMM has epoch {}, but the request is for epoch {epoch}",
                config.epoch
            );
            return Err(ApiError::new(Code::StaleEpoch, message).field("epoch"));
        }
        Ok(())
    }
}

#[tonic::async_trait]
impl Vmm for Service {
    type ConnectPortStream = connect::ResponseStream;

    async fn watch_info(&self, request: Request<WatchInfoRequest>) -> Result<Response<VmmInfo>, Status> {
        let WatchInfoRequest { seen_seq, wait_ms } = request.into_inner();
        let mut changes = self.0.subscribe();
        let mut over = self.0.exit();
        let wait = async {
            tokio::select! {
                _ = changes.wait_for(|info| info.seq != seen_seq) => {}
                _ = over.wait_for(|over| *over) => {}
            }
        };
        // After a timeout the response is the current state, too.
        let _ = tokio::time::timeout(wait_of(wait_ms), wait).await.is_ok();
        Ok(Response::new(VmmInfo {
            traffic: Some(traffic::totals()),
            io_times: Some(traffic::times()),
            memory_bytes: self.0.vm().map(|vm| forecast::populated(vm.memory())),
            ..self.0.info()
        }))
    }

    async fn grant(&self, request: Request<GrantRequest>) -> Result<Response<VmmInfo>, Status> {
        let request = request.into_inner();
        self.blocking(move |machine| machine.grant(&request)).await
    }

    async fn start_outgoing(
        &self,
        request: Request<StartOutgoingRequest>,
    ) -> Result<Response<VmmInfo>, Status> {
        let request = request.into_inner();
        self.blocking(move |machine| machine.start_outgoing(request))
            .await
    }

    async fn outcome(&self, request: Request<OutcomeRequest>) -> Result<Response<VmmInfo>, Status> {
        let request = request.into_inner();
        self.blocking(move |machine| machine.outcome(&request)).await
    }

    async fn switch_to_post_copy(
        &self,
        request: Request<SwitchToPostCopyRequest>,
    ) -> Result<Response<VmmInfo>, Status> {
        let request = request.into_inner();
        self.blocking(move |machine| machine.switch_to_post_copy(&request.migration))
            .await
    }

    async fn set_bandwidth(
        &self,
        request: Request<SetBandwidthRequest>,
    ) -> Result<Response<VmmInfo>, Status> {
        let request = request.into_inner();
        self.blocking(move |machine| machine.set_bandwidth(&request))
            .await
    }

    async fn destroy(&self, request: Request<DestroyRequest>) -> Result<Response<VmmInfo>, Status> {
        let request = request.into_inner();
        self.blocking(move |machine| Ok(machine.destroy(request.reason.as_ref())))
            .await
    }

    async fn read_console(
        &self,
        request: Request<ReadConsoleRequest>,
    ) -> Result<Response<ReadConsoleResponse>, Status> {
        let request = request.into_inner();
        self.check_names(&request.vm, request.epoch)?;
        let console = self.0.console();
        let (mut written, mut over) = (console.subscribe(), self.0.exit());
        let wait = async {
            tokio::select! {
                _ = written.wait_for(|next| *next > request.offset) => {}
                _ = over.wait_for(|over| *over) => {}
            }
        };
        let _ = tokio::time::timeout(wait_of(request.wait_ms), wait).await.is_ok();
        let max = if request.max_bytes == 0 {
            CONSOLE_READ_MAX
        } else {
            request.max_bytes
        };
        let piece = console.read(request.offset, max.min(CONSOLE_READ_MAX) as usize);
        Ok(Response::new(ReadConsoleResponse {
            data: piece.data,
            offset: piece.offset,
            next_offset: piece.next,
            epoch: self.0.config().epoch,
        }))
    }

    async fn write_console(
        &self,
        request: Request<WriteConsoleRequest>,
    ) -> Result<Response<WriteConsoleResponse>, Status> {
        let request = request.into_inner();
        self.check_names(&request.vm, request.epoch)?;
        self.blocking(move |machine| {
            let accepted = machine.write_input_once(&request.data, request.write_id);
            let accepted = u32::try_from(accepted).expect("no more than the input queue holds");
            Ok(WriteConsoleResponse { accepted })
        })
        .await
    }

    async fn read_screen(
        &self,
        request: Request<ReadScreenRequest>,
    ) -> Result<Response<ReadScreenResponse>, Status> {
        let request = request.into_inner();
        self.check_names(&request.vm, request.epoch)?;
        let until = Instant::now() + wait_of(request.wait_ms);
        loop {
            let request = request.clone();
            match self
                .blocking(move |machine| machine.read_screen(&request))
                .await?
                .into_inner()
            {
                Reading::Unchanged(_, next) if next <= until => tokio::time::sleep_until(next.into()).await,
                Reading::Unchanged(response, _) => {
                    tokio::time::sleep_until(until.into()).await;
                    return Ok(Response::new(response));
                }
                Reading::Changed(response) => return Ok(Response::new(response)),
            }
        }
    }

    async fn write_screen(
        &self,
        request: Request<WriteScreenRequest>,
    ) -> Result<Response<WriteScreenResponse>, Status> {
        let request = request.into_inner();
        self.check_names(&request.vm, request.epoch)?;
        self.blocking(move |machine| {
            machine
                .write_screen(&request)
                .map(|accepted| WriteScreenResponse { accepted })
        })
        .await
    }

    async fn set_cd(&self, request: Request<SetCdRequest>) -> Result<Response<VmmInfo>, Status> {
        let request = request.into_inner();
        self.blocking(move |machine| machine.set_cd(&request)).await
    }

    async fn connect_port(
        &self,
        request: Request<Streaming<ConnectPortRequest>>,
    ) -> Result<Response<Self::ConnectPortStream>, Status> {
        let mut requests = request.into_inner();
        let wanted = connect::first_request(&mut requests).await?;
        self.check_names(&wanted.vm, wanted.epoch)?;
        let connection = self.blocking(move |machine| machine.connect(wanted.port)).await?;
        let answers = connect::relay(connection.into_inner(), requests).await?;
        Ok(Response::new(answers))
    }

    async fn attach_disk(&self, request: Request<AttachDiskRequest>) -> Result<Response<VmmInfo>, Status> {
        let request = request.into_inner();
        self.blocking(move |machine| machine.attach_disk(&request)).await
    }

    async fn detach_disk(&self, request: Request<DetachDiskRequest>) -> Result<Response<VmmInfo>, Status> {
        let request = request.into_inner();
        self.blocking(move |machine| machine.detach_disk(&request)).await
    }

    async fn cancel_detach(
        &self,
        request: Request<CancelDetachRequest>,
    ) -> Result<Response<VmmInfo>, Status> {
        let request = request.into_inner();
        self.blocking(move |machine| machine.cancel_detach(&request))
            .await
    }

    async fn resize_disk(&self, request: Request<ResizeDiskRequest>) -> Result<Response<VmmInfo>, Status> {
        let request = request.into_inner();
        self.blocking(move |machine| machine.resize_disk(&request)).await
    }

    async fn attach_nic(&self, request: Request<AttachNicRequest>) -> Result<Response<VmmInfo>, Status> {
        let request = request.into_inner();
        self.blocking(move |machine| machine.attach_nic(&request)).await
    }

    async fn detach_nic(&self, request: Request<DetachNicRequest>) -> Result<Response<VmmInfo>, Status> {
        let request = request.into_inner();
        self.blocking(move |machine| machine.detach_nic(&request)).await
    }

    async fn power_button(&self, request: Request<PowerButtonRequest>) -> Result<Response<VmmInfo>, Status> {
        let request = request.into_inner();
        self.blocking(move |machine| machine.power_button(&request)).await
    }

    async fn get_guest_info(
        &self,
        request: Request<GetGuestInfoRequest>,
    ) -> Result<Response<GuestInfo>, Status> {
        let request = request.into_inner();
        self.check_names(&request.vm, request.epoch)?;
        let Some(port) = self.0.agent_port() else {
            return Ok(Response::new(GuestInfo {
                state: GuestAgentState::Disabled.into(),
                ..GuestInfo::default()
            }));
        };
        port.with_agent(GuestAgent::refresh);
        let until = Instant::now() + GUEST_INFO_WAIT;
        while port.with_agent(|agent| agent.is_refreshing()) && Instant::now() < until {
            tokio::time::sleep(GUEST_INFO_POLL_INTERVAL).await;
        }
        Ok(Response::new(port.with_agent(|agent| agent.info())))
    }

    async fn set_io_limits(&self, request: Request<SlotLimits>) -> Result<Response<VmmInfo>, Status> {
        let limits = request.into_inner();
        self.blocking(move |machine| Ok(machine.set_io_limits(limits)))
            .await
    }

    async fn set_nic_links(&self, request: Request<NicLinks>) -> Result<Response<VmmInfo>, Status> {
        let links = request.into_inner();
        self.blocking(move |machine| Ok(machine.set_nic_links(links)))
            .await
    }

    async fn add_vcpus(&self, request: Request<AddVcpusRequest>) -> Result<Response<VmmInfo>, Status> {
        let request = request.into_inner();
        self.blocking(move |machine| machine.add_vcpus(&request)).await
    }

    async fn inject_nmi(&self, request: Request<InjectNmiRequest>) -> Result<Response<VmmInfo>, Status> {
        let request = request.into_inner();
        self.blocking(move |machine| machine.inject_nmi(&request)).await
    }

    async fn take_snapshot(
        &self,
        request: Request<TakeSnapshotRequest>,
    ) -> Result<Response<VmmInfo>, Status> {
        let request = request.into_inner();
        self.blocking(move |machine| machine.take_snapshot(&request))
            .await
    }

    async fn cancel_snapshot(
        &self,
        request: Request<CancelSnapshotRequest>,
    ) -> Result<Response<VmmInfo>, Status> {
        let request = request.into_inner();
        self.blocking(move |machine| Ok(machine.cancel_snapshot(&request.id)))
            .await
    }

    async fn begin_backup(&self, request: Request<BeginBackupRequest>) -> Result<Response<VmmInfo>, Status> {
        let request = request.into_inner();
        self.blocking(move |machine| machine.begin_backup(request)).await
    }

    async fn cancel_backup(
        &self,
        request: Request<CancelBackupRequest>,
    ) -> Result<Response<VmmInfo>, Status> {
        let request = request.into_inner();
        self.blocking(move |machine| Ok(machine.cancel_backup(&request.instant)))
            .await
    }

    async fn set_memory(&self, request: Request<SetMemoryRequest>) -> Result<Response<VmmInfo>, Status> {
        let request = request.into_inner();
        self.blocking(move |machine| machine.set_memory(&request)).await
    }

    async fn forecast(&self, request: Request<ForecastRequest>) -> Result<Response<Forecast>, Status> {
        let request = request.into_inner();
        self.check_names(&request.vm, request.epoch)?;
        self.blocking(move |machine| forecast::make(machine, &request))
            .await
    }
}

fn socket_fault(path: &Path, error: impl std::fmt::Display) -> ApiError {
    ApiError::new(
        Code::VmmStartFailed,
        format!("control socket {}: {error}", path.display()),
    )
    .field("socket")
}

/// Binds the socket, replacing one of an earlier process.
///
/// A path too long for a socket address is accessed through its folder's descriptor.
///
/// # Errors
/// `vmm_start_failed`
pub fn bind(path: &Path) -> Result<net::UnixListener, ApiError> {
    let name = path
        .file_name()
        .ok_or_else(|| socket_fault(path, "has no file name"))?;
    let folder = path
        .parent()
        .filter(|folder| !folder.as_os_str().is_empty())
        .unwrap_or(Path::new("."));
    let dir = std::fs::File::open(folder).map_err(|error| socket_fault(path, error))?;
    let mode = dir
        .metadata()
        .map_err(|error| socket_fault(path, error))?
        .permissions()
        .mode();
    if mode & 0o077 != 0 {
        warn!(folder = %folder.display(), mode = format!("{:o}", mode & 0o777), "the control socket's folder should have mode 700");
    }
    let _ = std::fs::remove_file(path);
    if path.as_os_str().len() <= SOCKET_PATH_MAX {
        return net::UnixListener::bind(path).map_err(|error| socket_fault(path, error));
    }
    let through = Path::new("/proc/self/fd")
        .join(dir.as_raw_fd().to_string())
        .join(name);
    net::UnixListener::bind(through).map_err(|error| socket_fault(path, error))
}

/// Whether the peer runs as the user `own` or root.
fn served(stream: &UnixStream, own: u32) -> bool {
    match stream.peer_cred() {
        Ok(peer) if peer.uid() == own || peer.uid() == 0 => true,
        Ok(peer) => {
            warn!(uid = peer.uid(), "refused another user on the control socket");
            false
        }
        Err(error) => {
            warn!(%error, "refused a peer without credentials on the control socket");
            false
        }
    }
}

/// The control socket, bound but not served yet, with its runtime: both are created before the process enters its
/// sandbox.
pub struct Server {
    path: PathBuf,
    socket: net::UnixListener,
    runtime: Runtime,
    /// The user who may connect, besides root: the one who started this process, which may run as another user by
    /// now.
    own: u32,
}

impl Server {
    /// Binds `path`. Callers wait until the socket is served.
    ///
    /// # Errors
    /// `vmm_start_failed`
    pub fn bind(path: &Path) -> Result<Self, ApiError> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .thread_keep_alive(BLOCKING_THREAD_KEPT)
            .build()
            .map_err(|error| socket_fault(path, error))?;
        Ok(Self {
            path: path.to_owned(),
            socket: bind(path)?,
            runtime,
            own: nix::unistd::geteuid().as_raw(),
        })
    }

    /// Serves it on the calling thread until the VM is destroyed.
    ///
    /// # Errors
    /// `vmm_start_failed`
    pub fn serve(self, machine: &Arc<Machine>) -> Result<(), ApiError> {
        let Self {
            path,
            socket,
            runtime,
            own,
        } = self;
        // The first grant of a received VM arrives during its blackout: no thread should have to be started then.
        drop(runtime.spawn_blocking(|| {}));
        runtime.block_on(async {
            let listener = socket
                .set_nonblocking(true)
                .and_then(|()| UnixListener::from_std(socket))
                .map_err(|error| socket_fault(&path, error))?;
            info!(socket = %path.display(), "serving");
            let incoming = UnixListenerStream::new(listener)
                .filter(move |accepted| accepted.as_ref().map_or(true, |peer| served(peer, own)));
            let service = VmmServer::new(Service(machine.clone()));
            let (mut over, mut over_too) = (machine.exit(), machine.exit());
            let ended = async move {
                let _ = over.wait_for(|over| *over).await;
            };
            let lingered = async move {
                let _ = over_too.wait_for(|over| *over).await;
                tokio::time::sleep(LINGER).await;
            };
            let server = tonic::transport::Server::builder()
                .add_service(service)
                .serve_with_incoming_shutdown(incoming, ended);
            tokio::select! {
                served = server => served.map_err(|error| socket_fault(&path, error)),
                () = lingered => Ok(()),
            }
        })
    }
}
