//! The service `Controller`, for users: one short method per call. What a call does with its object is in the file of
//! that object.

use std::time::Duration;

use drover_proto::v1::command::Kind;
use drover_proto::v1::controller_server::Controller;
use drover_proto::v1::{
    AbortDrainRequest, AddControllerRequest, AdminCertificate, AttachDisk, AttachDiskToVmRequest, AttachNic,
    AttachNicToVmRequest, Backup, BalancePlan, CancelMigrationRequest, ChangeUserRequest, ChangeVmRequest,
    CheckHostRequest, Cluster, ConfirmHostOffRequest, ConnectPortRequest, CordonHostRequest,
    CreateJoinTokenRequest, CreateNetwork, CreateNetworkRequest, CreateSnapshot, CreateSnapshotRequest,
    CreateTokenRequest, CreateUserRequest, CreateVmRequest, CreateVolumeRequest, CreatedJoinToken,
    CreatedToken, DeleteImageRequest, DeleteImageResponse, DeleteNetwork, DeleteNetworkRequest,
    DeleteSnapshot, DeleteSnapshotRequest, DeleteUserRequest, DeleteVm, DeleteVmRequest, DeleteVolume,
    DeleteVolumeRequest, DetachDisk, DetachDiskFromVmRequest, DetachNic, DetachNicFromVmRequest,
    DrainHostRequest, DrainPlan, EndRecoveryRequest, ExplainPlacementRequest, GetBackupRequest,
    GetClusterRequest, GetHostRequest, GetMigrationRequest, GetSnapshotRequest, GetVmRequest, Host,
    HostChecks, ImportImageRequest, ImportImageResponse, IssueAdminCertificateRequest, JoinClusterRequest,
    JoinClusterResponse, ListAuditRequest, ListAuditResponse, ListEventsRequest, ListEventsResponse,
    ListHostsRequest, ListHostsResponse, ListMigrationsRequest, ListMigrationsResponse, ListNetworksRequest,
    ListNetworksResponse, ListSnapshotsRequest, ListSnapshotsResponse, ListTokensRequest, ListTokensResponse,
    ListUsersRequest, ListUsersResponse, ListVmsRequest, ListVmsResponse, ListVolumesRequest,
    ListVolumesResponse, LogInRequest, MigrateVmRequest, Migration, MigrationForecast, MoveControllerRequest,
    Network, NoteImportRequest, NoteImportResponse, PlacementExplanation, PlanBalanceRequest,
    PostcopyMigrationRequest, ReadConsoleRequest, ReadConsoleResponse, ReleaseHostRequest,
    RemoveControllerRequest, RemoveHostRequest, RequestPostCopy, ResizeVolume, ResizeVolumeRequest,
    RestoreClusterRequest, RestoreHostRequest, RestoreVm, RestoreVmRequest, RevokeTokenRequest,
    SetAuthorityRequest, SetHostBmcRequest, SetHostLabelsRequest, SetNetworkRequest, SetPolicyRequest,
    SetVmAvailabilityRequest, SetVmMemory, SetVmMemoryRequest, ShutdownVm, ShutdownVmRequest, Snapshot,
    StartVm, StartVmRequest, StepDownRequest, StopVm, StopVmRequest, Token, UncordonHostRequest, User, Vm,
    Volume, WatchMigrationRequest, WatchMigrationResponse, WhoAmI, WhoAmIRequest, WriteConsoleRequest,
    WriteConsoleResponse,
};
use drover_state::State;
use tonic::{Request, Streaming};

use super::requests::Answer;
use super::shown::{cluster, known_migration};
use super::{
    Api, admission, authority, backup, bmc, connect, console, controllers, events, exports, forecast,
    host_checks, hosts, images, join_tokens, log_in, migrations, passwords, secrets, snapshots, tokens,
    users, vms, volumes, wait_of,
};

#[tonic::async_trait]
impl Controller for Api {
    type ConnectPortStream = connect::ResponseStream;

    // The cluster and its controllers.

    async fn get_cluster(&self, request: Request<GetClusterRequest>) -> Answer<Cluster> {
        let stale = request.get_ref().allow_stale;
        let path = "/drover.v1.Controller/GetCluster";
        self.read(path, request, stale, |api, message| {
            Ok(cluster(api, message.with_spare))
        })
        .await
    }

    async fn add_controller(&self, request: Request<AddControllerRequest>) -> Answer<Cluster> {
        let path = "/drover.v1.Controller/AddController";
        self.change_by(path, request, Duration::ZERO, controllers::add)
            .await
    }

    async fn remove_controller(&self, request: Request<RemoveControllerRequest>) -> Answer<Cluster> {
        let path = "/drover.v1.Controller/RemoveController";
        self.call(path, request, Duration::ZERO, controllers::remove)
            .await
    }

    async fn move_controller(&self, request: Request<MoveControllerRequest>) -> Answer<Cluster> {
        let path = "/drover.v1.Controller/MoveController";
        self.change_by(path, request, Duration::ZERO, controllers::relocate)
            .await
    }

    async fn step_down(&self, request: Request<StepDownRequest>) -> Answer<Cluster> {
        let path = "/drover.v1.Controller/StepDown";
        self.change_by(path, request, Duration::ZERO, controllers::step_down)
            .await
    }

    async fn get_backup(&self, request: Request<GetBackupRequest>) -> Answer<Backup> {
        let stale = request.get_ref().allow_stale;
        let path = "/drover.v1.Controller/GetBackup";
        if stale {
            return self.read(path, request, true, backup::backup).await;
        }
        self.call(path, request, backup::TRANSFER_TIME, |call, asked| async move {
            call.linearize().await?;
            backup::backup(&call.api, &asked)
        })
        .await
    }

    async fn restore_cluster(&self, request: Request<RestoreClusterRequest>) -> Answer<Cluster> {
        let path = "/drover.v1.Controller/RestoreCluster";
        self.change_by(path, request, Duration::ZERO, backup::restore)
            .await
    }

    async fn end_recovery(&self, request: Request<EndRecoveryRequest>) -> Answer<Cluster> {
        let path = "/drover.v1.Controller/EndRecovery";
        self.change_by(path, request, backup::LEASE_WAIT_MAX, backup::end_recovery)
            .await
    }

    async fn set_authority(&self, request: Request<SetAuthorityRequest>) -> Answer<Cluster> {
        let path = "/drover.v1.Controller/SetAuthority";
        self.change_by(path, request, Duration::ZERO, authority::set)
            .await
    }

    async fn issue_admin_certificate(
        &self,
        request: Request<IssueAdminCertificateRequest>,
    ) -> Answer<AdminCertificate> {
        let path = "/drover.v1.Controller/IssueAdminCertificate";
        self.call(path, request, Duration::ZERO, authority::issue_admin)
            .await
    }

    async fn set_policy(&self, request: Request<SetPolicyRequest>) -> Answer<Cluster> {
        let path = "/drover.v1.Controller/SetPolicy";
        self.change(path, request, Kind::SetPolicy).await
    }

    async fn list_events(&self, request: Request<ListEventsRequest>) -> Answer<ListEventsResponse> {
        let wait = wait_of(request.get_ref().wait_ms);
        let path = "/drover.v1.Controller/ListEvents";
        self.call(path, request, wait, events::list).await
    }

    // Hosts.

    async fn check_host(&self, request: Request<CheckHostRequest>) -> Answer<HostChecks> {
        let path = "/drover.v1.Controller/CheckHost";
        self.call(path, request, host_checks::CHECK_TIME, host_checks::check)
            .await
    }

    async fn list_hosts(&self, request: Request<ListHostsRequest>) -> Answer<ListHostsResponse> {
        let stale = request.get_ref().allow_stale;
        let path = "/drover.v1.Controller/ListHosts";
        self.read(path, request, stale, hosts::list).await
    }

    async fn get_host(&self, request: Request<GetHostRequest>) -> Answer<Host> {
        let stale = request.get_ref().allow_stale;
        let path = "/drover.v1.Controller/GetHost";
        self.read(path, request, stale, hosts::get).await
    }

    async fn confirm_host_off(&self, request: Request<ConfirmHostOffRequest>) -> Answer<Host> {
        let path = "/drover.v1.Controller/ConfirmHostOff";
        self.change(path, request, Kind::ConfirmHostOff).await
    }

    async fn release_host(&self, request: Request<ReleaseHostRequest>) -> Answer<Host> {
        let path = "/drover.v1.Controller/ReleaseHost";
        self.change(path, request, Kind::ReleaseHost).await
    }

    async fn cordon_host(&self, request: Request<CordonHostRequest>) -> Answer<Host> {
        let path = "/drover.v1.Controller/CordonHost";
        self.change(path, request, Kind::CordonHost).await
    }

    async fn uncordon_host(&self, request: Request<UncordonHostRequest>) -> Answer<Host> {
        let path = "/drover.v1.Controller/UncordonHost";
        self.change(path, request, Kind::UncordonHost).await
    }

    async fn drain_host(&self, request: Request<DrainHostRequest>) -> Answer<Host> {
        let path = "/drover.v1.Controller/DrainHost";
        self.change_if(path, request, Some(admission::drain), Kind::DrainHost)
            .await
    }

    async fn abort_drain(&self, request: Request<AbortDrainRequest>) -> Answer<Host> {
        let path = "/drover.v1.Controller/AbortDrain";
        self.change(path, request, Kind::AbortDrain).await
    }

    async fn restore_host(&self, request: Request<RestoreHostRequest>) -> Answer<Host> {
        let path = "/drover.v1.Controller/RestoreHost";
        self.change(path, request, Kind::RestoreHost).await
    }

    async fn plan_drain(&self, request: Request<DrainHostRequest>) -> Answer<DrainPlan> {
        let path = "/drover.v1.Controller/PlanDrain";
        self.read(path, request, false, |api, message| {
            let state = api.consensus.read(Clone::clone);
            drover_state::drain::plan(&state, &message.name)
        })
        .await
    }

    async fn set_host_labels(&self, request: Request<SetHostLabelsRequest>) -> Answer<Host> {
        let path = "/drover.v1.Controller/SetHostLabels";
        self.change(path, request, Kind::SetHostLabels).await
    }

    async fn set_host_bmc(&self, request: Request<SetHostBmcRequest>) -> Answer<Host> {
        let path = "/drover.v1.Controller/SetHostBmc";
        self.change_by(path, request, bmc::PROBE_TIMEOUT, bmc::set).await
    }

    async fn remove_host(&self, request: Request<RemoveHostRequest>) -> Answer<Host> {
        let path = "/drover.v1.Controller/RemoveHost";
        self.change(path, request, Kind::RemoveHost).await
    }

    // VMs.

    async fn list_vms(&self, request: Request<ListVmsRequest>) -> Answer<ListVmsResponse> {
        let stale = request.get_ref().allow_stale;
        let path = "/drover.v1.Controller/ListVms";
        self.read_by(path, request, stale, vms::list).await
    }

    async fn get_vm(&self, request: Request<GetVmRequest>) -> Answer<Vm> {
        let stale = request.get_ref().allow_stale;
        let path = "/drover.v1.Controller/GetVm";
        self.read_by(path, request, stale, vms::get).await
    }

    async fn create_vm(&self, request: Request<CreateVmRequest>) -> Answer<Vm> {
        let path = "/drover.v1.Controller/CreateVm";
        self.change_by(path, request, Duration::ZERO, vms::create).await
    }

    async fn start_vm(&self, request: Request<StartVmRequest>) -> Answer<Vm> {
        let path = "/drover.v1.Controller/StartVm";
        self.change_if(path, request, Some(admission::start), |message| {
            Kind::StartVm(StartVm { name: message.name })
        })
        .await
    }

    async fn stop_vm(&self, request: Request<StopVmRequest>) -> Answer<Vm> {
        let path = "/drover.v1.Controller/StopVm";
        self.change(path, request, |message| {
            Kind::StopVm(StopVm { name: message.name })
        })
        .await
    }

    async fn shutdown_vm(&self, request: Request<ShutdownVmRequest>) -> Answer<Vm> {
        let path = "/drover.v1.Controller/ShutdownVm";
        self.change(path, request, |message| {
            Kind::ShutdownVm(ShutdownVm {
                name: message.name,
                force_after_ms: message.force_after_ms,
            })
        })
        .await
    }

    async fn delete_vm(&self, request: Request<DeleteVmRequest>) -> Answer<Vm> {
        let path = "/drover.v1.Controller/DeleteVm";
        self.change(path, request, |message| {
            Kind::DeleteVm(DeleteVm { name: message.name })
        })
        .await
    }

    async fn change_vm(&self, request: Request<ChangeVmRequest>) -> Answer<Vm> {
        let path = "/drover.v1.Controller/ChangeVm";
        self.change_if(path, request, Some(admission::resize), Kind::ChangeVm)
            .await
    }

    async fn set_vm_memory(&self, request: Request<SetVmMemoryRequest>) -> Answer<Vm> {
        let path = "/drover.v1.Controller/SetVmMemory";
        self.change(path, request, |SetVmMemoryRequest { vm, memory_mib, .. }| {
            Kind::SetVmMemory(SetVmMemory { vm, memory_mib })
        })
        .await
    }

    async fn set_vm_availability(&self, request: Request<SetVmAvailabilityRequest>) -> Answer<Vm> {
        let path = "/drover.v1.Controller/SetVmAvailability";
        self.change(path, request, Kind::SetVmAvailability).await
    }

    async fn explain_placement(
        &self,
        request: Request<ExplainPlacementRequest>,
    ) -> Answer<PlacementExplanation> {
        let path = "/drover.v1.Controller/ExplainPlacement";
        self.read_by(path, request, false, vms::explain_placement).await
    }

    async fn plan_balance(&self, request: Request<PlanBalanceRequest>) -> Answer<BalancePlan> {
        let path = "/drover.v1.Controller/PlanBalance";
        self.read(path, request, false, |api, _| {
            // On a copy, because planning is slow and must not block others.
            let state = api.consensus.read(Clone::clone);
            Ok(drover_state::balance::plan(&state, api.consensus.now_ms(&state)))
        })
        .await
    }

    async fn read_console(&self, request: Request<ReadConsoleRequest>) -> Answer<ReadConsoleResponse> {
        let wait = wait_of(request.get_ref().wait_ms);
        let path = "/drover.v1.Controller/ReadConsole";
        self.call(path, request, wait, |call, message| async move {
            call.linearize().await?;
            console::read(&call, message).await
        })
        .await
    }

    async fn write_console(&self, request: Request<WriteConsoleRequest>) -> Answer<WriteConsoleResponse> {
        let path = "/drover.v1.Controller/WriteConsole";
        self.call(path, request, Duration::ZERO, |call, message| async move {
            call.linearize().await?;
            console::write(&call, message).await
        })
        .await
    }

    async fn connect_port(
        &self,
        request: Request<Streaming<ConnectPortRequest>>,
    ) -> Answer<connect::ResponseStream> {
        connect::connect(self, request).await
    }

    // Devices of VMs.

    async fn attach_disk(&self, request: Request<AttachDiskToVmRequest>) -> Answer<Vm> {
        let path = "/drover.v1.Controller/AttachDisk";
        self.change(path, request, |AttachDiskToVmRequest { vm, disk, .. }| {
            Kind::AttachDisk(AttachDisk { vm, disk })
        })
        .await
    }

    async fn detach_disk(&self, request: Request<DetachDiskFromVmRequest>) -> Answer<Vm> {
        let path = "/drover.v1.Controller/DetachDisk";
        self.change(path, request, |DetachDiskFromVmRequest { vm, volume, .. }| {
            Kind::DetachDisk(DetachDisk { vm, volume })
        })
        .await
    }

    async fn attach_nic(&self, request: Request<AttachNicToVmRequest>) -> Answer<Vm> {
        let path = "/drover.v1.Controller/AttachNic";
        self.change(path, request, |AttachNicToVmRequest { vm, nic, .. }| {
            Kind::AttachNic(AttachNic { vm, nic })
        })
        .await
    }

    async fn detach_nic(&self, request: Request<DetachNicFromVmRequest>) -> Answer<Vm> {
        let path = "/drover.v1.Controller/DetachNic";
        self.change(path, request, |DetachNicFromVmRequest { vm, nic, .. }| {
            Kind::DetachNic(DetachNic { vm, nic })
        })
        .await
    }

    // Volumes.

    async fn list_volumes(&self, request: Request<ListVolumesRequest>) -> Answer<ListVolumesResponse> {
        let stale = request.get_ref().allow_stale;
        let path = "/drover.v1.Controller/ListVolumes";
        self.read_by(path, request, stale, volumes::list).await
    }

    async fn create_volume(&self, request: Request<CreateVolumeRequest>) -> Answer<Volume> {
        let path = "/drover.v1.Controller/CreateVolume";
        self.change_by(path, request, exports::PROBE_TIMEOUT, volumes::create)
            .await
    }

    async fn resize_volume(&self, request: Request<ResizeVolumeRequest>) -> Answer<Volume> {
        let path = "/drover.v1.Controller/ResizeVolume";
        self.change(
            path,
            request,
            |ResizeVolumeRequest { name, size_bytes, .. }| {
                Kind::ResizeVolume(ResizeVolume { name, size_bytes })
            },
        )
        .await
    }

    async fn delete_volume(&self, request: Request<DeleteVolumeRequest>) -> Answer<Volume> {
        let path = "/drover.v1.Controller/DeleteVolume";
        self.change(path, request, |message| {
            Kind::DeleteVolume(DeleteVolume {
                name: message.name,
                remove_content: message.remove_content,
            })
        })
        .await
    }

    // Snapshots.

    async fn list_snapshots(&self, request: Request<ListSnapshotsRequest>) -> Answer<ListSnapshotsResponse> {
        let stale = request.get_ref().allow_stale;
        let path = "/drover.v1.Controller/ListSnapshots";
        self.read_by(path, request, stale, snapshots::list).await
    }

    async fn get_snapshot(&self, request: Request<GetSnapshotRequest>) -> Answer<Snapshot> {
        let stale = request.get_ref().allow_stale;
        let path = "/drover.v1.Controller/GetSnapshot";
        self.read(path, request, stale, snapshots::get).await
    }

    async fn create_snapshot(&self, request: Request<CreateSnapshotRequest>) -> Answer<Snapshot> {
        let path = "/drover.v1.Controller/CreateSnapshot";
        self.change(path, request, |CreateSnapshotRequest { vm, name, .. }| {
            Kind::CreateSnapshot(CreateSnapshot { vm, name })
        })
        .await
    }

    async fn delete_snapshot(&self, request: Request<DeleteSnapshotRequest>) -> Answer<Snapshot> {
        let path = "/drover.v1.Controller/DeleteSnapshot";
        self.change(path, request, |DeleteSnapshotRequest { vm, name, .. }| {
            Kind::DeleteSnapshot(DeleteSnapshot { vm, name })
        })
        .await
    }

    async fn restore_vm(&self, request: Request<RestoreVmRequest>) -> Answer<Vm> {
        let path = "/drover.v1.Controller/RestoreVm";
        self.change_if(path, request, Some(admission::restore), |message| {
            Kind::RestoreVm(RestoreVm {
                vm: message.vm,
                snapshot: message.snapshot,
                clone: message.clone,
                new_addresses: message.new_addresses,
            })
        })
        .await
    }

    // Networks.

    async fn list_networks(&self, request: Request<ListNetworksRequest>) -> Answer<ListNetworksResponse> {
        let stale = request.get_ref().allow_stale;
        let path = "/drover.v1.Controller/ListNetworks";
        self.read(path, request, stale, |api, _| {
            let networks = api.consensus.read(State::networks_with_users);
            Ok(ListNetworksResponse { networks })
        })
        .await
    }

    async fn create_network(&self, request: Request<CreateNetworkRequest>) -> Answer<Network> {
        let path = "/drover.v1.Controller/CreateNetwork";
        self.change(path, request, |CreateNetworkRequest { network, .. }| {
            Kind::CreateNetwork(CreateNetwork { network })
        })
        .await
    }

    async fn set_network(&self, request: Request<SetNetworkRequest>) -> Answer<Network> {
        let path = "/drover.v1.Controller/SetNetwork";
        self.change(path, request, Kind::SetNetwork).await
    }

    async fn delete_network(&self, request: Request<DeleteNetworkRequest>) -> Answer<Network> {
        let path = "/drover.v1.Controller/DeleteNetwork";
        self.change(path, request, |message| {
            Kind::DeleteNetwork(DeleteNetwork { name: message.name })
        })
        .await
    }

    // Migrations.

    async fn migrate_vm(&self, request: Request<MigrateVmRequest>) -> Answer<Migration> {
        let path = "/drover.v1.Controller/MigrateVm";
        self.change_by(path, request, Duration::ZERO, migrations::plan)
            .await
    }

    async fn forecast_migration(&self, request: Request<MigrateVmRequest>) -> Answer<MigrationForecast> {
        let path = "/drover.v1.Controller/ForecastMigration";
        let wait = forecast::FORECAST_TIMEOUT;
        self.call(path, request, wait, |call, message| async move {
            call.linearize().await?;
            forecast::forecast(&call, message).await
        })
        .await
    }

    async fn list_migrations(
        &self,
        request: Request<ListMigrationsRequest>,
    ) -> Answer<ListMigrationsResponse> {
        let stale = request.get_ref().allow_stale;
        let path = "/drover.v1.Controller/ListMigrations";
        self.read_by(path, request, stale, migrations::list).await
    }

    async fn get_migration(&self, request: Request<GetMigrationRequest>) -> Answer<Migration> {
        let stale = request.get_ref().allow_stale;
        let path = "/drover.v1.Controller/GetMigration";
        self.read(path, request, stale, |api, message| {
            known_migration(api, &message.id)
        })
        .await
    }

    async fn watch_migration(
        &self,
        request: Request<WatchMigrationRequest>,
    ) -> Answer<WatchMigrationResponse> {
        let wait = wait_of(request.get_ref().wait_ms);
        let path = "/drover.v1.Controller/WatchMigration";
        self.call(path, request, wait, migrations::watch).await
    }

    async fn cancel_migration(&self, request: Request<CancelMigrationRequest>) -> Answer<Migration> {
        let path = "/drover.v1.Controller/CancelMigration";
        self.change_by(path, request, Duration::ZERO, migrations::cancel)
            .await
    }

    async fn postcopy_migration(&self, request: Request<PostcopyMigrationRequest>) -> Answer<Migration> {
        let path = "/drover.v1.Controller/PostcopyMigration";
        self.change(path, request, |message| {
            Kind::RequestPostCopy(RequestPostCopy { id: message.id })
        })
        .await
    }

    // Images.

    async fn import_image(
        &self,
        request: Request<Streaming<ImportImageRequest>>,
    ) -> Answer<ImportImageResponse> {
        images::import(self, request).await
    }

    async fn note_import(&self, request: Request<NoteImportRequest>) -> Answer<NoteImportResponse> {
        images::note_import(self, request).await
    }

    async fn delete_image(&self, request: Request<DeleteImageRequest>) -> Answer<DeleteImageResponse> {
        let path = "/drover.v1.Controller/DeleteImage";
        self.change_by(path, request, images::DELETE_TIMEOUT, images::delete)
            .await
    }

    // Users, tokens and the audit log.

    async fn who_am_i(&self, request: Request<WhoAmIRequest>) -> Answer<WhoAmI> {
        let stale = request.get_ref().allow_stale;
        let path = "/drover.v1.Controller/WhoAmI";
        self.read_by(path, request, stale, users::who_am_i).await
    }

    async fn list_users(&self, request: Request<ListUsersRequest>) -> Answer<ListUsersResponse> {
        let stale = request.get_ref().allow_stale;
        let path = "/drover.v1.Controller/ListUsers";
        self.read(path, request, stale, |api, _| {
            let users = api.consensus.read(drover_state::access::list_users);
            Ok(ListUsersResponse { users })
        })
        .await
    }

    async fn create_user(&self, request: Request<CreateUserRequest>) -> Answer<User> {
        let path = "/drover.v1.Controller/CreateUser";
        self.change_by(path, request, passwords::TIMEOUT, users::create)
            .await
    }

    async fn change_user(&self, request: Request<ChangeUserRequest>) -> Answer<User> {
        let path = "/drover.v1.Controller/ChangeUser";
        self.change_by(path, request, passwords::TIMEOUT, users::change)
            .await
    }

    async fn delete_user(&self, request: Request<DeleteUserRequest>) -> Answer<User> {
        let path = "/drover.v1.Controller/DeleteUser";
        self.change(path, request, Kind::DeleteUser).await
    }

    async fn list_tokens(&self, request: Request<ListTokensRequest>) -> Answer<ListTokensResponse> {
        let stale = request.get_ref().allow_stale;
        let path = "/drover.v1.Controller/ListTokens";
        self.read_by(path, request, stale, tokens::list).await
    }

    async fn create_token(&self, mut request: Request<CreateTokenRequest>) -> Answer<CreatedToken> {
        secrets::ensure(&mut request.get_mut().secret);
        let path = "/drover.v1.Controller/CreateToken";
        self.change_by(path, request, Duration::ZERO, tokens::create)
            .await
    }

    async fn revoke_token(&self, request: Request<RevokeTokenRequest>) -> Answer<Token> {
        let path = "/drover.v1.Controller/RevokeToken";
        self.change_by(path, request, Duration::ZERO, tokens::revoke)
            .await
    }

    async fn log_in(&self, mut request: Request<LogInRequest>) -> Answer<CreatedToken> {
        secrets::ensure(&mut request.get_mut().secret);
        let path = "/drover.v1.Controller/LogIn";
        self.change_by(path, request, passwords::TIMEOUT, log_in::log_in)
            .await
    }

    async fn list_audit(&self, request: Request<ListAuditRequest>) -> Answer<ListAuditResponse> {
        let path = "/drover.v1.Controller/ListAudit";
        self.read(path, request, false, |api, message| {
            let list = |state: &State| drover_state::access::list_audit(state, message);
            Ok(api.consensus.read(list))
        })
        .await
    }

    async fn create_join_token(
        &self,
        mut request: Request<CreateJoinTokenRequest>,
    ) -> Answer<CreatedJoinToken> {
        secrets::ensure(&mut request.get_mut().secret);
        self.shared.ensure_join_address(request.get_mut());
        let path = "/drover.v1.Controller/CreateJoinToken";
        self.change_by(path, request, Duration::ZERO, join_tokens::create)
            .await
    }

    async fn join_cluster(&self, request: Request<JoinClusterRequest>) -> Answer<JoinClusterResponse> {
        let path = "/drover.v1.Controller/JoinCluster";
        self.call(path, request, Duration::ZERO, join_tokens::join).await
    }
}
