//! The service `Controller`, for users: the handler of each method. Its role and scope are options in controller.proto, and
//! a method with the option `command` needs no handler.

use drover_notify::TEST_TIMEOUT;
use drover_proto::ceph::FENCING_TIMEOUT;
use drover_proto::levels::{of_new_volume, of_vcpus, required_by};
use drover_proto::rpc::{self, Rpc};
use drover_proto::unary::Payload;
use drover_proto::v1::command::Kind;
use drover_proto::v1::controller_server::Controller;
use drover_proto::v1::{
    self, AttachDisk, AttachNic, CreateSnapshot, DeleteNetwork, DeleteSnapshot, DeleteVm, DeleteVolume,
    DetachDisk, DetachNic, RequestPostCopy, RestoreVm, SetVmMemory, ShutdownVm, StartVm, StopVm,
};
use prost::DecodeError;
use tonic::{Request, Streaming};

use super::dry_run::{self, EncodedReply};
use super::levels;
use super::requests::{Answer, Incoming, Reply};
use super::shown::{cluster, known_migration};
use crate::api::Api;
use crate::api::auth::caller::{Caller, Service};
use crate::api::auth::{join_tokens, log_in, own_password, passwords, secrets, tokens, users};
use crate::api::backups;
use crate::api::backups::stores::STORE_TIME;
use crate::api::ceph;
use crate::api::cluster::{
    admission, authority, backup, bmc, controllers, events, firewall, host_checks, hosts, key_exports, load,
    maintenance, networks, notify_targets, problems, revocations, silences, tcp_measurement,
};
use crate::api::guests::{connect, console, forecast, guest_agent, migrations, screen, snapshots, vms};
use crate::api::operations;
use crate::api::storage::{exports, images, pool_scan, trash, volume_export, volumes};

/// A unary method and its handler.
trait Handled: Rpc {
    fn handle(
        api: &Api,
        request: Request<Self::Request>,
    ) -> impl Future<Output = Answer<Self::Response>> + Send;
}

/// Implements `Handled`. Each row has a method and the call chain that handles its [`Incoming`] request.
macro_rules! handlers {
    ($($method:ident => $($step:ident($($argument:expr),* $(,)?)).+;)*) => {
        $(impl Handled for rpc::$method {
            fn handle(api: &Api, request: Request<Self::Request>) -> impl Future<Output = Answer<Self::Response>> {
                Incoming::<Self>::new(api, request)$(.$step($($argument),*))+
            }
        })*
    };
}

macro_rules! commands {
    ($($method:ident)*) => { handlers! { $($method => change(Kind::$method);)* } };
}

drover_proto::command_methods!(commands);

handlers! {
    // The cluster and its controllers.
    GetCluster => read(|api, asked| Ok(cluster(api, asked.with_spare)));
    ListProblems => read_anywhere(problems::list);
    AddController => call(controllers::add);
    RemoveController => call(controllers::remove);
    MoveController => call(controllers::relocate);
    StepDown => call(controllers::step_down);
    GetBackup => slow(backup::TRANSFER_TIME).read(backup::backup);
    RestoreCluster => call(backup::restore);
    EndRecovery => slow(backup::LEASE_WAIT_MAX).call(backup::end_recovery);
    SetAuthority => call(authority::set);
    ExportAuthority => requiring(|_| Some(key_exports::LEVEL)).call(key_exports::authority);
    IssueAdminCertificate => call(authority::issue_admin);
    RevokeCertificates => call(revocations::revoke);
    ListRevocations => read(revocations::list);
    ListEvents => call(events::list);

    // Hosts.
    ListHosts => read(hosts::list);
    GetHost => read(hosts::get);
    CheckHost => slow(host_checks::CHECK_TIME).call(host_checks::check);
    MeasureTcp => slow(host_checks::CHECK_TIME).call(tcp_measurement::measure);
    DrainHost => change_if(Some(admission::drain), Kind::DrainHost);
    PlanDrain => slow(ceph::READ_WAIT).call(hosts::plan_drain);
    RemoveHost => slow(ceph::REMOVAL_WAIT).call(ceph::remove_host);
    PlanBalance => read(hosts::plan_balance);
    SetHostBmc => slow(bmc::PROBE_TIMEOUT).call(bmc::set);

    // Maintenance runs.
    StartMaintenance => requiring(maintenance::level).call(maintenance::start);
    PlanMaintenance => requiring(maintenance::level).call(maintenance::plan);
    ListMaintenance => read(maintenance::list);
    WatchMaintenance => call(maintenance::watch);
    SetMaintenanceSchedule => requiring(maintenance::level).call(maintenance::set_schedule);

    // Measured load.
    ListVmLoads => read_by(load::list_vms);
    ListHostLoads => read(load::list_hosts);
    GetVmLoad => read(load::of_vm);
    GetHostLoad => read(load::of_host);

    // VMs.
    ListVms => read_by(vms::list);
    GetVm => read(vms::get);
    CreateVm => requiring(levels::of_new_vm).call(vms::create);
    UpdateVm => requiring(|asked| of_vcpus(asked.vcpus)).call(vms::update);
    ChangeVm => change_if(Some(admission::resize), Kind::ChangeVm);
    ExplainPlacement => read(vms::explain_placement);
    ReadConsole => call(console::read);
    GetVmCrash => read(|api, asked| api.consensus.read(|state| console::last_crash(state, asked)));
    GetGuestInfo => call(guest_agent::info);
    WriteConsole => call(console::write);

    // Volumes, snapshots, networks and images.
    ListVolumes => read_by(volumes::list);
    CreateVolume => requiring(|asked| of_new_volume(asked.volume.as_ref())).slow(exports::PROBE_TIMEOUT).call(volumes::create);
    ScanPool => slow(pool_scan::HOSTS_TIMEOUT).call(pool_scan::scan);
    AdoptVolume => slow(pool_scan::HOSTS_TIMEOUT).call(pool_scan::adopt);
    ListTrash => read_by(trash::list);
    ListSnapshots => read_by(snapshots::list);
    GetSnapshot => read(snapshots::get);
    ListNetworks => read_by(networks::list);
    CreateNetwork => call(networks::create);
    SetNetwork => call(networks::set);
    ListPortForwards => read_by(networks::list_forwards);
    AddPortForward => call(networks::add_forward);
    ListImages => read_by(|api, _, reader| {
        let images = api.consensus.read(|state| drover_state::access::list_images(state, &reader.permissions));
        Ok(v1::ListImagesResponse { images })
    });
    DeleteImage => slow(images::DELETE_TIMEOUT).call(images::delete);

    // Ceph.
    GetCeph => requiring(|_| Some(ceph::STATUS_LEVEL)).slow(ceph::READ_WAIT).call(ceph::status);
    JoinCeph => call(ceph::join);
    RemoveCephDisk => slow(ceph::DISK_REMOVAL_WAIT).call(ceph::remove_disk);
    CheckCephFencing => slow(FENCING_TIMEOUT).call(ceph::check_fencing);

    // The firewall.
    ListFirewallPolicies => read_by(firewall::list);
    ListFirewallStatus => read_by(firewall::status);
    ExplainFirewall => read_by(firewall::explain);

    // Backups of VMs.
    ListBackupStores => read_by(backups::settings::list_stores);
    AddBackupStore => slow(STORE_TIME).call(backups::settings::add_store);
    UndeleteBackupStore => slow(STORE_TIME).call(backups::settings::undelete);
    ExportRecoveryKey => requiring(|_| Some(key_exports::LEVEL)).call(key_exports::recovery_key);
    CheckBackupStore => slow(STORE_TIME).call(backups::checks::check);
    ListBackupPolicies => read(backups::settings::list_policies);
    SetBackupPolicy => call(backups::settings::set_policy);
    ListBackupStatus => read_by(backups::catalog::list_status);
    ListVmBackups => slow(STORE_TIME).call(backups::catalog::list);
    CreateVmBackup => change(Kind::CreateVmBackup);
    DeleteVmBackup => slow(STORE_TIME).call(backups::requests::delete);
    VerifyVmBackups => slow(STORE_TIME).call(backups::requests::verify);
    PruneVmBackups => slow(STORE_TIME).call(backups::requests::prune);
    ProtectVmBackup => slow(STORE_TIME).call(backups::requests::protect);
    RestoreVmBackup => slow(STORE_TIME).call(backups::requests::restore);
    AttachVmBackup => slow(STORE_TIME).call(backups::requests::attach);

    // Notification targets and silences.
    ListNotifyTargets => read(notify_targets::list);
    SetNotifyTarget => slow(TEST_TIMEOUT).call(notify_targets::set);
    TestNotifyTarget => slow(TEST_TIMEOUT).call(notify_targets::test);
    ListSilences => read(silences::list);
    SetSilence => call(silences::set);

    // Migrations.
    MigrateVm => requiring(levels::of_migration).call(migrations::plan);
    ForecastMigration => requiring(levels::of_migration).slow(forecast::FORECAST_TIMEOUT).call(forecast::forecast);
    ListMigrations => read_by(migrations::list);
    GetMigration => read(|api, asked| known_migration(api, &asked.id));
    WatchMigration => call(migrations::watch);
    CancelMigration => call(migrations::cancel);

    // Operations.
    ListOperations => read_by(operations::list);
    WatchOperation => call(operations::watch);
    CancelOperation => change(Kind::CancelOperation);
    RenewOperation => call(operations::renew);
    CloneVm => change_if(Some(admission::clone), Kind::CloneVm);

    // Users, tokens and the audit log.
    WhoAmI => requiring(|_| Some(levels::ANY_LEVEL)).read_by(users::who_am_i);
    ListUsers => read(|api, _| {
        Ok(v1::ListUsersResponse { users: api.consensus.read(drover_state::access::list_users) })
    });
    CreateUser => slow(passwords::TIMEOUT).call(users::create);
    ChangeUser => slow(passwords::TIMEOUT).call(users::change);
    ChangePassword => slow(passwords::TIMEOUT).call(own_password::change);
    ListQuotas => read_by(|api, _, reader| {
        let sees = |label: &String| reader.permissions.may(v1::Role::Viewer, Some(std::slice::from_ref(label)));
        Ok(v1::ListQuotasResponse { quotas: api.consensus.read(|state| state.quotas_with_usage(sees)) })
    });
    ListPublications => read_by(|api, _, reader| {
        Ok(api.consensus.read(|state| drover_state::access::list_publications(state, &reader.permissions)))
    });
    ListTokens => read_by(tokens::list);
    CreateToken => prepare(|_, asked| secrets::ensure(&mut asked.secret)).call(tokens::create);
    RevokeToken => call(tokens::revoke);
    LogIn => prepare(|_, asked| secrets::ensure(&mut asked.secret)).slow(passwords::TIMEOUT).call(log_in::log_in);
    ListAudit => read(|api, asked| {
        drover_state::access::check_audit_filter(&asked.subject)?;
        Ok(api.consensus.read(|state| drover_state::access::list_audit(state, asked)))
    });
    CreateJoinToken => prepare(join_tokens::prepare).call(join_tokens::create);
    JoinCluster => call(join_tokens::join);

    // These requests are converted to the separate command messages that released versions have in their logs.
    StartVm => change_if(Some(admission::start), |asked| Kind::StartVm(StartVm { name: asked.name }));
    StopVm => change(|asked| Kind::StopVm(StopVm { name: asked.name }));
    ShutdownVm => change(|v1::ShutdownVmRequest { request_id: _, name, force_after_ms }| {
        Kind::ShutdownVm(ShutdownVm { name, force_after_ms })
    });
    DeleteVm => prepare(|api, asked| asked.purge &= trash::knows_purge(api))
        .change(|asked| Kind::DeleteVm(DeleteVm { name: asked.name, purge: asked.purge }));
    SetVmMemory => change(|asked| Kind::SetVmMemory(SetVmMemory { vm: asked.vm, memory_mib: asked.memory_mib }));
    AttachDisk => change(|asked| {
        // Only the cluster sets this field.
        let disk = asked.disk.map(|disk| v1::VmDisk { uefi_variables: false, ..disk });
        Kind::AttachDisk(AttachDisk { vm: asked.vm, disk })
    });
    AttachNic => change(|asked| Kind::AttachNic(AttachNic { vm: asked.vm, nic: asked.nic }));
    DetachDisk => change(|asked| Kind::DetachDisk(DetachDisk { vm: asked.vm, volume: asked.volume }));
    DetachNic => change(|asked| Kind::DetachNic(DetachNic { vm: asked.vm, nic: asked.nic }));
    ResizeVolume => slow(volumes::GROWTH_WAIT).call(volumes::resize);
    DeleteVolume => prepare(|api, asked| asked.purge &= trash::knows_purge(api)).change(|asked| {
        Kind::DeleteVolume(DeleteVolume { name: asked.name, remove_content: asked.remove_content, purge: asked.purge })
    });
    CreateSnapshot => change(|asked| Kind::CreateSnapshot(CreateSnapshot { vm: asked.vm, name: asked.name, disks_only: asked.disks_only, freeze: asked.freeze }));
    DeleteSnapshot => change(|asked| Kind::DeleteSnapshot(DeleteSnapshot { vm: asked.vm, name: asked.name }));
    RestoreVm => change_if(Some(admission::restore), |asked| {
        let v1::RestoreVmRequest { request_id: _, vm, snapshot, clone, new_addresses, pool, copy_options, disks_only } = asked;
        Kind::RestoreVm(RestoreVm { vm, snapshot, clone, new_addresses, pool, copy_options, disks_only })
    });
    DeleteNetwork => change(|asked| Kind::DeleteNetwork(DeleteNetwork { name: asked.name }));
    PostcopyMigration => change(|asked| Kind::RequestPostCopy(RequestPostCopy { id: asked.id }));
}

/// Implements `Handled` for methods whose handlers authorize the caller themselves, without [`Incoming`].
macro_rules! direct_handlers {
    ($($method:ident => $handler:path;)*) => {
        $(impl Handled for rpc::$method {
            async fn handle(api: &Api, request: Request<Self::Request>) -> Answer<Self::Response> {
                if let Some(field) = required_by(request.get_ref()) {
                    Caller::from_request(&request, &api.shared.cluster, Service::Controller)?;
                    levels::check(&api.shared.consensus, field).await?;
                }
                $handler(api, request).await
            }
        })*
    };
}

direct_handlers! {
    DryRun => run_dry;
    NoteImport => images::note_import;
    GetScreenshot => screen::screenshot;
    SendKeys => screen::send_keys;
}

/// Calls the handler of `R` with an encoded request.
fn handle_encoded<R: Handled>(api: &Api, request: Request<Vec<u8>>) -> Result<EncodedReply<'_>, DecodeError> {
    let (metadata, extensions, bytes) = request.into_parts();
    let request = Request::from_parts(metadata, extensions, R::Request::from_wire(&bytes)?);
    let reply: Reply<'_, R> = Box::pin(R::handle(api, request));
    Ok(Box::pin(async move { Ok(reply.await?.into_inner().to_wire()) }))
}

macro_rules! dry_runs {
    ($($method:ident)*) => {
        /// The methods that have a dry run, by name.
        const DRY_RUNS: &[(&str, dry_run::Handler)] = &[$((stringify!($method), handle_encoded::<rpc::$method>),)*];
    };
}

drover_proto::dry_run_methods!(dry_runs);

async fn run_dry(api: &Api, request: Request<v1::DryRunRequest>) -> Answer<v1::DryRunResponse> {
    let method = request.get_ref().method.as_str();
    let handler = DRY_RUNS.iter().find(|row| row.0 == method).map(|row| row.1);
    dry_run::run(api, request, handler).await
}

macro_rules! service {
    ($($method:ident $name:ident,)*) => {
        #[tonic::async_trait]
        impl Controller for Api {
            type ConnectPortStream = connect::ResponseStream;
            type ConnectScreenStream = screen::session::ResponseStream;

            // Write out the signature that `async_trait` would generate, to avoid compiling an extra future per method.
            $(fn $name<'api: 'reply, 'reply>(
                &'api self,
                request: Request<<rpc::$method as Rpc>::Request>,
            ) -> Reply<'reply, rpc::$method> {
                Box::pin(rpc::$method::handle(self, request))
            })*

            async fn connect_port(
                &self,
                request: Request<Streaming<v1::ConnectPortRequest>>,
            ) -> Answer<connect::ResponseStream> {
                connect::connect(self, request).await
            }

            async fn connect_screen(
                &self,
                request: Request<Streaming<v1::ConnectScreenRequest>>,
            ) -> Answer<screen::session::ResponseStream> {
                self.screen_session(request).await
            }

            async fn import_image(
                &self,
                request: Request<Streaming<v1::ImportImageRequest>>,
            ) -> Answer<v1::ImportImageResponse> {
                images::import(self, request).await
            }

            type ExportVolumeStream = volume_export::ResponseStream;

            async fn export_volume(
                &self,
                request: Request<v1::ExportVolumeRequest>,
            ) -> Answer<volume_export::ResponseStream> {
                volume_export::export(self, request).await
            }
        }
    };
}

drover_proto::unary_methods!(service);
