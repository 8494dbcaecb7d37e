//! The Agent service for controllers: consoles, screens, connections to guests, migration forecasts, probes of NBD exports, images, Ceph, and checks of the host.

mod ceph_calls;
mod image_transfer;
mod inspection;
mod tcp_measurement;
mod tcp_relay;
mod volume_export;

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use drover_pki::IdentityKind;
use drover_proto::codes::CODE_KEY;
use drover_proto::dedicated_connection::DedicatedConnection;
use drover_proto::v1::agent_server::Agent;
use drover_proto::v1::vmm_client::VmmClient;
use drover_proto::v1::{
    CallCephRequest, CallCephResponse, ConnectPortRequest, ConnectPortResponse, Forecast, ForecastRequest,
    GetGuestInfoRequest, GuestInfo, HostChecks, ImportImageRequest, InspectHostRequest, InspectHostResponse,
    ListPoolRequest, LookAtExportRequest, LookAtExportResponse, MeasureContentsRequest,
    MeasureContentsResponse, PoolListing, PoolVolume, PrepareAdoptionRequest, ProbeBackupStoreRequest,
    ProbeBackupStoreResponse, ProbeHostRequest, ReadConsoleRequest, ReadConsoleResponse, ReadScreenRequest,
    ReadScreenResponse, ReceiveTcpRequest, RemoveImageRequest, RemoveImageResponse, SendTcpRequest,
    SendTcpResponse, StoreImageResponse, VolumeContent, WriteConsoleRequest, WriteConsoleResponse,
    WriteScreenRequest, WriteScreenResponse,
};
use drover_proto::{ApiError, Code, PORT_TAKEN_IN};
use tokio::time::timeout;
use tokio_stream::{Stream, StreamExt};
use tonic::{Request, Response, Status, Streaming};

use self::tcp_measurement::TcpMeter;
use crate::context::Context;
use crate::vmm::handle::{VMM_CALL_TIMEOUT, VmmHandle};

/// Longest time that a reader may wait for console output or a change of the screen, ms.
const WAIT_MS_MAX: u32 = 30_000;
/// Time limit of a forecast, for which the VMM observes the guest.
const WATCHING: Duration = Duration::from_millis(1_500);

/// Timeout for a VMM's request to the guest agent.
const GUEST_AGENT_WAIT: Duration = Duration::from_secs(2);

/// The Agent service.
pub struct Console {
    context: Arc<Context>,
    tcp_meter: TcpMeter,
}

impl Console {
    /// Creates the service.
    pub fn new(context: Arc<Context>) -> Self {
        let tcp_meter = TcpMeter::new(&context.config.name, context.config.migration_ip);
        Self { context, tcp_meter }
    }

    /// Returns the request's message if the caller is a controller.
    fn only_controllers<T>(&self, request: Request<T>) -> Result<T, Status> {
        let caller = self.context.credentials.unrevoked_caller(&request)?.identity;
        if caller.kind == IdentityKind::Controller {
            return Ok(request.into_inner());
        }
        Err(ApiError::new(
            Code::Denied,
            format!("only controllers of this cluster may call this, not {caller}"),
        )
        .into())
    }

    /// The VMM of `vm` for `epoch`; the newest one if `epoch` is 0.
    fn find(&self, vm: &str, epoch: u64) -> Result<Arc<VmmHandle>, ApiError> {
        let vmms = self.context.lock_vmms();
        let host = &self.context.config.name;
        let of_vm = || vmms.values().filter(|vmm| vmm.id.vm == vm);
        // Prefer a confirmed epoch, so that neither an aborted migration target nor a waiting upgrade target is chosen.
        let newest = |vmm: &&Arc<VmmHandle>| (*vmm.epoch_confirmed.borrow(), vmm.id.epoch);
        let wanted = of_vm()
            .filter(|vmm| epoch == 0 || vmm.id.epoch == epoch)
            .max_by_key(newest);
        match wanted {
            Some(vmm) => Ok(vmm.clone()),
            None if of_vm().next().is_some() => Err(ApiError::new(
                Code::StaleEpoch,
                format!("{host} has no VMM of {vm} for epoch {epoch}"),
            )
            .field("epoch")),
            // Do not return "VM not found": only the controllers know whether the VM exists.
            None => Err(ApiError::new(
                Code::VmState,
                format!("VM {vm:?} has no VMM on {host}: it has not started there yet or has ended"),
            )
            .field("vm")),
        }
    }
}

async fn answered<T>(
    vmm: &VmmHandle,
    bound: Duration,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<Response<T>, Status> {
    let unreachable = |why: &str| {
        Status::from(ApiError::new(
            Code::HostUnreachable,
            format!("the VMM {} does not answer: {why}", vmm.id),
        ))
    };
    match timeout(bound, call).await {
        Ok(Err(status)) if status.code() == tonic::Code::Unavailable => Err(unreachable(status.message())),
        Ok(answer) => answer,
        Err(_) => Err(unreachable(&format!("no answer within {} ms", bound.as_millis()))),
    }
}

#[tonic::async_trait]
impl Agent for Console {
    type ConnectPortStream = Pin<Box<dyn Stream<Item = Result<ConnectPortResponse, Status>> + Send>>;

    async fn read_console(
        &self,
        request: Request<ReadConsoleRequest>,
    ) -> Result<Response<ReadConsoleResponse>, Status> {
        let mut request = self.only_controllers(request)?;
        request.wait_ms = request.wait_ms.min(WAIT_MS_MAX);
        let vmm = self.find(&request.vm, request.epoch)?;
        let bound = Duration::from_millis(request.wait_ms.into()) + VMM_CALL_TIMEOUT;
        answered(&vmm, bound, vmm.client.clone().read_console(request)).await
    }

    async fn write_console(
        &self,
        request: Request<WriteConsoleRequest>,
    ) -> Result<Response<WriteConsoleResponse>, Status> {
        let request = self.only_controllers(request)?;
        let vmm = self.find(&request.vm, request.epoch)?;
        answered(&vmm, VMM_CALL_TIMEOUT, vmm.client.clone().write_console(request)).await
    }

    async fn get_guest_info(
        &self,
        request: Request<GetGuestInfoRequest>,
    ) -> Result<Response<GuestInfo>, Status> {
        let request = self.only_controllers(request)?;
        let vmm = self.find(&request.vm, request.epoch)?;
        let bound = GUEST_AGENT_WAIT + VMM_CALL_TIMEOUT;
        answered(&vmm, bound, vmm.client.clone().get_guest_info(request)).await
    }

    async fn read_screen(
        &self,
        request: Request<ReadScreenRequest>,
    ) -> Result<Response<ReadScreenResponse>, Status> {
        let mut request = self.only_controllers(request)?;
        request.wait_ms = request.wait_ms.min(WAIT_MS_MAX);
        let vmm = self.find(&request.vm, request.epoch)?;
        let bound = Duration::from_millis(request.wait_ms.into()) + VMM_CALL_TIMEOUT;
        answered(&vmm, bound, vmm.client.clone().read_screen(request)).await
    }

    async fn write_screen(
        &self,
        request: Request<WriteScreenRequest>,
    ) -> Result<Response<WriteScreenResponse>, Status> {
        let request = self.only_controllers(request)?;
        let vmm = self.find(&request.vm, request.epoch)?;
        answered(&vmm, VMM_CALL_TIMEOUT, vmm.client.clone().write_screen(request)).await
    }

    async fn connect_port(
        &self,
        request: Request<Streaming<ConnectPortRequest>>,
    ) -> Result<Response<Self::ConnectPortStream>, Status> {
        let mut requests = self.only_controllers(request)?;
        let first = timeout(VMM_CALL_TIMEOUT, requests.message()).await;
        let first = first.unwrap_or(Ok(None))?.unwrap_or_default();
        if first.tcp_port != 0 {
            let guest = self.context.networks.connect(&first).await?;
            let answers = tcp_relay::relay(guest, Box::pin(requests.map_while(Result::ok)));
            return Ok(Response::new(Box::pin(answers)));
        }
        let vmm = self.find(&first.vm, first.epoch)?;
        // If the client disconnects, the stream ends without `finished`, which signals the abort to the VMM.
        let passed_on = tokio_stream::once(first).chain(requests.map_while(Result::ok));
        let line = DedicatedConnection::default();
        let mut client = VmmClient::new(self.context.processes.link(&vmm.folder, Some(&line)));
        let bound = PORT_TAKEN_IN + VMM_CALL_TIMEOUT;
        let answers = answered(&vmm, bound, client.connect_port(passed_on))
            .await?
            .into_inner();
        let answers = answers.map(move |answer| {
            // Keeps the connection open as long as the answers are read.
            let _ = &line;
            answer.map_err(|status| match status.metadata().get(CODE_KEY) {
                Some(_) => status,
                None => {
                    let message = format!("lost the connection to the VMM {}: {}", vmm.id, status.message());
                    ApiError::new(Code::HostUnreachable, message).into()
                }
            })
        });
        Ok(Response::new(Box::pin(answers)))
    }

    async fn look_at_export(
        &self,
        request: Request<LookAtExportRequest>,
    ) -> Result<Response<LookAtExportResponse>, Status> {
        let request = self.only_controllers(request)?;
        let invalid = |why| ApiError::new(Code::InvalidArgument, format!("export {why}")).field("export");
        let export = request.export.parse().map_err(invalid)?;
        let found = self.context.processes.probe_export(&export).await?;
        Ok(Response::new(found))
    }

    async fn list_pool(&self, request: Request<ListPoolRequest>) -> Result<Response<PoolListing>, Status> {
        let request = self.only_controllers(request)?;
        let (storage, pool) = (&self.context.storage, request.pool);
        let (volumes, _) = storage.list_pool(&pool).await?;
        let foreign_images = storage.list_foreign_images(&pool).await?;
        Ok(Response::new(PoolListing {
            volumes,
            foreign_images,
            loose_files: storage.list_loose_files(&pool).await?,
        }))
    }

    async fn measure_contents(
        &self,
        request: Request<MeasureContentsRequest>,
    ) -> Result<Response<MeasureContentsResponse>, Status> {
        let request = self.only_controllers(request)?;
        let measured = self.context.storage.measure_contents(request).await?;
        Ok(Response::new(measured))
    }

    async fn prepare_adoption(
        &self,
        request: Request<PrepareAdoptionRequest>,
    ) -> Result<Response<PoolVolume>, Status> {
        let request = self.only_controllers(request)?;
        let found = self.context.storage.prepare_adoption(request).await?;
        Ok(Response::new(found))
    }

    async fn inspect_host(
        &self,
        request: Request<InspectHostRequest>,
    ) -> Result<Response<InspectHostResponse>, Status> {
        self.only_controllers(request)?;
        Ok(Response::new(inspection::inspect(&self.context).await))
    }

    async fn probe_host(&self, request: Request<ProbeHostRequest>) -> Result<Response<HostChecks>, Status> {
        let request = self.only_controllers(request)?;
        Ok(Response::new(HostChecks {
            checks: self.context.inspector.probe(&request).await?,
            host: request.host,
        }))
    }

    type ReceiveTcpStream = tcp_measurement::Reports;

    async fn receive_tcp(
        &self,
        request: Request<ReceiveTcpRequest>,
    ) -> Result<Response<Self::ReceiveTcpStream>, Status> {
        let request = self.only_controllers(request)?;
        Ok(Response::new(self.tcp_meter.receive(request).await?))
    }

    async fn send_tcp(&self, request: Request<SendTcpRequest>) -> Result<Response<SendTcpResponse>, Status> {
        let request = self.only_controllers(request)?;
        self.tcp_meter.send(&request).await?;
        Ok(Response::new(SendTcpResponse {}))
    }

    async fn probe_backup_store(
        &self,
        request: Request<ProbeBackupStoreRequest>,
    ) -> Result<Response<ProbeBackupStoreResponse>, Status> {
        let request = self.only_controllers(request)?;
        let findings = self.context.storage.check_backup_store(request).await?;
        Ok(Response::new(ProbeBackupStoreResponse { findings }))
    }

    async fn call_ceph(
        &self,
        request: Request<CallCephRequest>,
    ) -> Result<Response<CallCephResponse>, Status> {
        let request = self.only_controllers(request)?;
        Ok(Response::new(ceph_calls::call(&self.context, request).await?))
    }

    async fn store_image(
        &self,
        request: Request<Streaming<ImportImageRequest>>,
    ) -> Result<Response<StoreImageResponse>, Status> {
        let request = self.only_controllers(request)?;
        let stored = image_transfer::store(&*self.context.storage, request).await?;
        Ok(Response::new(stored))
    }

    async fn remove_image(
        &self,
        request: Request<RemoveImageRequest>,
    ) -> Result<Response<RemoveImageResponse>, Status> {
        let request = self.only_controllers(request)?;
        let existed = self.context.storage.remove_image(&request.name).await?;
        Ok(Response::new(RemoveImageResponse { existed }))
    }

    type ExportVolumeStream = volume_export::ResponseStream;

    async fn export_volume(
        &self,
        request: Request<VolumeContent>,
    ) -> Result<Response<Self::ExportVolumeStream>, Status> {
        let request = self.only_controllers(request)?;
        let responses = volume_export::export(&*self.context.storage, request).await?;
        Ok(Response::new(responses))
    }

    async fn forecast(&self, request: Request<ForecastRequest>) -> Result<Response<Forecast>, Status> {
        let request = self.only_controllers(request)?;
        let vmm = self.find(&request.vm, request.epoch)?;
        let bound = WATCHING + VMM_CALL_TIMEOUT;
        answered(&vmm, bound, vmm.client.clone().forecast(request)).await
    }
}
