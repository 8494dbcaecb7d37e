//! The gRPC service `Vmm` of a model VMM.

use std::sync::Arc;
use std::time::Duration;

use drover_migration::convergence::{Flush, Intent};
use drover_migration::forecast::{self, BANDWIDTH_DEFAULT, ForecastInput, Threads};
use drover_proto::v1::vmm_server::Vmm;
use drover_proto::v1::{
    AddVcpusRequest, AttachDiskRequest, AttachNicRequest, BeginBackupRequest, CancelBackupRequest,
    CancelDetachRequest, CancelSnapshotRequest, ConnectPortRequest, ConnectPortResponse, DestroyRequest,
    DetachDiskRequest, DetachNicRequest, Forecast, ForecastRequest, GetGuestInfoRequest, GrantRequest,
    GuestInfo, InjectNmiRequest, NicLinks, OutcomeRequest, PowerButtonRequest, ReadConsoleRequest,
    ReadConsoleResponse, ReadScreenRequest, ReadScreenResponse, ResizeDiskRequest, SetBandwidthRequest,
    SetCdRequest, SetMemoryRequest, SlotLimits, StartOutgoingRequest, SwitchToPostCopyRequest,
    TakeSnapshotRequest, VmmInfo, WatchInfoRequest, WriteConsoleRequest, WriteConsoleResponse,
    WriteScreenRequest, WriteScreenResponse,
};
use drover_proto::{ApiError, Code};
use tokio::time::timeout;
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status, Streaming};

use super::fates::Cause;
use super::guest::MEMORY_BYTES;
use super::instance::{Core, Instance};
use super::{snapshots, source};
use crate::storage;
use crate::timeline::note;

/// How long a dry run watches the guest.
const SAMPLE_TIME: Duration = Duration::from_secs(1);

type Answer<T> = Result<Response<T>, Status>;

/// The service of one VMM.
pub struct Service(pub Arc<Instance>);

impl Service {
    /// Answers a call once the VMM does not hang; fails when it has exited.
    async fn serve<T>(&self, call: impl Future<Output = Result<T, ApiError>>) -> Answer<T> {
        let answer = self.0.unless_exited(async {
            self.0.responsive().await;
            call.await
        });
        let answer = answer
            .await
            .ok_or_else(|| Status::unavailable("the VMM has exited"))?;
        Ok(Response::new(answer?))
    }

    /// Answers a call with the state after it.
    async fn with_info(&self, call: impl Future<Output = Result<(), ApiError>>) -> Answer<VmmInfo> {
        self.serve(async { call.await.map(|()| self.0.info.borrow().clone()) })
            .await
    }

    async fn change(&self, change: impl FnOnce(&mut Core) -> Result<(), ApiError>) -> Answer<VmmInfo> {
        self.with_info(async { self.0.change(change) }).await
    }
}

fn no_screen() -> Status {
    ApiError::new(Code::DeviceMissing, "the model has no screen").into()
}

fn forecast_input(core: &mut Core, request: &ForecastRequest) -> Result<ForecastInput, ApiError> {
    core.migrations.refuse_if_active()?;
    let mut costs = core
        .costs()
        .with_measured_times(&request.options.unwrap_or_default());
    if costs.flush == Flush::Unknown {
        costs.flush = Flush::Takes(storage::latency());
    }
    Ok(ForecastInput {
        threads: Threads::default(),
        packings: Vec::new(),
        disks: Vec::new(),
        memory: MEMORY_BYTES,
        populated: MEMORY_BYTES,
        working_set: core.running_guest()?.working_set(),
        bandwidth: match request.bandwidth_bytes_per_s {
            0 => BANDWIDTH_DEFAULT,
            known => known,
        },
        costs,
    })
}

#[tonic::async_trait]
impl Vmm for Service {
    type ConnectPortStream = BoxStream<ConnectPortResponse>;

    async fn watch_info(&self, request: Request<WatchInfoRequest>) -> Answer<VmmInfo> {
        let WatchInfoRequest { seen_seq, wait_ms } = request.into_inner();
        let mut changes = self.0.info.subscribe();
        self.with_info(async {
            let changed = changes.wait_for(|info| info.seq != seen_seq);
            let _ = timeout(Duration::from_millis(wait_ms.into()), changed)
                .await
                .is_ok();
            self.0.responsive().await;
            Ok(())
        })
        .await
    }

    async fn grant(&self, request: Request<GrantRequest>) -> Answer<VmmInfo> {
        self.change(|core| core.grant(request.get_ref())).await
    }

    async fn start_outgoing(&self, request: Request<StartOutgoingRequest>) -> Answer<VmmInfo> {
        self.with_info(async { source::start(&self.0, request.into_inner()) })
            .await
    }

    async fn outcome(&self, request: Request<OutcomeRequest>) -> Answer<VmmInfo> {
        self.change(|core| core.outcome(request.get_ref())).await
    }

    async fn switch_to_post_copy(&self, request: Request<SwitchToPostCopyRequest>) -> Answer<VmmInfo> {
        self.change(|core| core.migrations.switch_to_post_copy(&request.get_ref().migration))
            .await
    }

    async fn set_bandwidth(&self, request: Request<SetBandwidthRequest>) -> Answer<VmmInfo> {
        let request = request.into_inner();
        self.change(|core| {
            core.migrations
                .set_bandwidth(&request.migration, request.bandwidth_mib_s)
        })
        .await
    }

    async fn destroy(&self, request: Request<DestroyRequest>) -> Answer<VmmInfo> {
        let reason = request.into_inner().reason.unwrap_or_default();
        self.change(|core| {
            if !core.permission.is_destroyed() {
                note!("{} is destroyed ({})", core.name(), reason.code);
            }
            core.destroy(Cause::Destroyed(reason));
            Ok(())
        })
        .await
    }

    async fn read_console(&self, _: Request<ReadConsoleRequest>) -> Answer<ReadConsoleResponse> {
        self.serve(async {
            Ok(ReadConsoleResponse {
                epoch: self.0.core().config.epoch,
                ..ReadConsoleResponse::default()
            })
        })
        .await
    }

    async fn write_console(&self, _: Request<WriteConsoleRequest>) -> Answer<WriteConsoleResponse> {
        self.serve(async { Ok(WriteConsoleResponse::default()) }).await
    }

    async fn get_guest_info(&self, _: Request<GetGuestInfoRequest>) -> Answer<GuestInfo> {
        self.serve(async { Ok(GuestInfo::default()) }).await
    }

    async fn read_screen(&self, _: Request<ReadScreenRequest>) -> Answer<ReadScreenResponse> {
        Err(no_screen())
    }

    async fn write_screen(&self, _: Request<WriteScreenRequest>) -> Answer<WriteScreenResponse> {
        Err(no_screen())
    }

    async fn set_cd(&self, request: Request<SetCdRequest>) -> Answer<VmmInfo> {
        self.change(|core| core.set_cd(request.get_ref())).await
    }

    async fn connect_port(
        &self,
        _: Request<Streaming<ConnectPortRequest>>,
    ) -> Answer<Self::ConnectPortStream> {
        Err(ApiError::new(Code::NoDriver, "the guest has no driver for vsock").into())
    }

    async fn attach_disk(&self, request: Request<AttachDiskRequest>) -> Answer<VmmInfo> {
        self.with_info(async {
            self.0.work_for(storage::latency()).await;
            self.0.change(|core| core.attach_disk(request.get_ref()))
        })
        .await
    }

    async fn detach_disk(&self, request: Request<DetachDiskRequest>) -> Answer<VmmInfo> {
        let DetachDiskRequest { revision, slot, path } = request.into_inner();
        self.change(|core| core.detach(slot, revision, |at| at.kind == "disk" && at.path == path))
            .await
    }

    async fn cancel_detach(&self, request: Request<CancelDetachRequest>) -> Answer<VmmInfo> {
        let CancelDetachRequest { revision, slot } = request.into_inner();
        self.change(|core| core.cancel_detach(slot, revision)).await
    }

    async fn resize_disk(&self, request: Request<ResizeDiskRequest>) -> Answer<VmmInfo> {
        self.change(|core| core.resize_disk(request.get_ref())).await
    }

    async fn attach_nic(&self, request: Request<AttachNicRequest>) -> Answer<VmmInfo> {
        self.change(|core| core.attach_nic(request.get_ref())).await
    }

    async fn detach_nic(&self, request: Request<DetachNicRequest>) -> Answer<VmmInfo> {
        let DetachNicRequest { revision, slot, mac } = request.into_inner();
        self.change(|core| core.detach(slot, revision, |at| at.kind == "nic" && at.mac == mac))
            .await
    }

    async fn power_button(&self, request: Request<PowerButtonRequest>) -> Answer<VmmInfo> {
        self.change(|core| core.press_power_button(request.get_ref().request))
            .await
    }

    async fn inject_nmi(&self, request: Request<InjectNmiRequest>) -> Answer<VmmInfo> {
        self.change(|core| core.inject_nmi(request.get_ref().request))
            .await
    }

    async fn set_io_limits(&self, request: Request<SlotLimits>) -> Answer<VmmInfo> {
        self.change(|core| {
            core.devices.io_limits = request.into_inner();
            Ok(())
        })
        .await
    }

    async fn set_nic_links(&self, request: Request<NicLinks>) -> Answer<VmmInfo> {
        self.change(|core| {
            core.devices.nic_links = request.into_inner();
            Ok(())
        })
        .await
    }

    async fn add_vcpus(&self, request: Request<AddVcpusRequest>) -> Answer<VmmInfo> {
        self.change(|core| core.add_vcpus(request.get_ref().vcpus)).await
    }

    async fn take_snapshot(&self, request: Request<TakeSnapshotRequest>) -> Answer<VmmInfo> {
        self.with_info(async { snapshots::start(&self.0, request.into_inner()) })
            .await
    }

    async fn cancel_snapshot(&self, request: Request<CancelSnapshotRequest>) -> Answer<VmmInfo> {
        self.change(|core| {
            core.snapshots.cancel(&request.get_ref().id);
            Ok(())
        })
        .await
    }

    async fn begin_backup(&self, _: Request<BeginBackupRequest>) -> Answer<VmmInfo> {
        Err(ApiError::new(Code::BackupUnsupported, "the model has no backups").into())
    }

    async fn cancel_backup(&self, _: Request<CancelBackupRequest>) -> Answer<VmmInfo> {
        self.change(|_| Ok(())).await
    }

    async fn set_memory(&self, request: Request<SetMemoryRequest>) -> Answer<VmmInfo> {
        self.change(|core| core.set_memory(request.get_ref())).await
    }

    async fn forecast(&self, request: Request<ForecastRequest>) -> Answer<Forecast> {
        let request = request.into_inner();
        self.serve(async {
            self.0.change(|core| forecast_input(core, &request))?;
            self.0.work_for(SAMPLE_TIME).await;
            let input = self.0.change(|core| forecast_input(core, &request))?;
            let intent = Intent::from_options(&request.options.unwrap_or_default());
            let round_trip = Duration::from_micros(request.round_trip_us);
            Ok(forecast::forecast(&input, &intent, round_trip))
        })
        .await
    }
}
