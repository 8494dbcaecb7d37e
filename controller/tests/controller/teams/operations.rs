//! Every method of the service `Controller`, called by a team for its own objects and for the other team's.

use std::collections::BTreeSet;

use drover_proto::Code;
use drover_proto::rpc::{self, METHODS, Rpc};
use drover_proto::v1::{self, MigrationPhase, VmState};

use super::{MIB, OTHER, Teams, apart, disk, nic, spec};
use crate::support::callers::agent;

struct Tour {
    teams: Teams,
    called: BTreeSet<&'static str>,
}

/// Each row is a method and its request for the objects of `$team`. For the other team's objects, the call must fail as
/// not found or denied. For ada's own objects it must succeed, or fail with the code after `=>`.
macro_rules! both_teams {
    ($tour:ident, $team:ident: $($method:ident $request:ident $fields:tt $(=> $code:ident)?;)*) => {$(
        let name = rpc::$method::METHOD.name;
        $tour.called.insert(name);
        let request = |$team: &str| message!($request $fields);
        let code = Box::pin($tour.teams.refused::<rpc::$method>(request(OTHER))).await;
        assert!(code == Code::Denied || code.as_str().ends_with("_not_found"), "{name}: {code}");
        let own = Box::pin($tour.teams.ada::<rpc::$method>(request("web"))).await.err();
        let expected: &[Code] = &[$(Code::$code)?];
        assert_eq!(own.as_ref().map(|fault| &fault.code), expected.first(), "{name}: {own:?}");
    )*};
}

/// Each row is a read request, and after `=>` the text that its response must contain.
macro_rules! lists {
    ($tour:ident: $($method:ident $request:ident $fields:tt => $text:literal;)*) => {$(
        $tour.called.insert(rpc::$method::METHOD.name);
        let answer = Box::pin($tour.teams.ada::<rpc::$method>(message!($request $fields))).await.unwrap();
        assert!(format!("{answer:?}").contains($text), "{answer:?}");
    )*};
}

/// Methods that are denied whatever the request says.
macro_rules! denied {
    ($tour:ident: $($method:ident)*) => {$(
        let name = rpc::$method::METHOD.name;
        $tour.called.insert(name);
        let request = <rpc::$method as Rpc>::Request::default();
        assert_eq!(Box::pin($tour.teams.refused::<rpc::$method>(request)).await, Code::Denied, "{name}");
    )*};
}

impl Tour {
    async fn cluster(&mut self) {
        denied! { self:
            GetCluster AddController RemoveController MoveController StepDown GetBackup RestoreCluster EndRecovery
            SetAuthority ExportAuthority IssueAdminCertificate RevokeCertificates ListRevocations SetPolicy PlanBalance
            UpdateSettings ShutdownCluster StartCluster
            ListHosts GetHost CheckHost FenceHost ConfirmHostOff ReleaseHost CordonHost UncordonHost DrainHost AbortDrain
            RestoreHost PlanDrain SetHostLabels SetHostBmc SetHostBandwidth RemoveHost ListHostLoads GetHostLoad
            AddPool RemovePool ScanPool AdoptVolume CreateVolume CreateNetwork ImportImage NoteImport DeleteImage
            AddPortForward RemovePortForward SetHostBridges MeasureTcp
            StartMaintenance PlanMaintenance ListMaintenance WatchMaintenance PauseMaintenance ResumeMaintenance
            AbortMaintenance ReportMaintenanceCommand SetMaintenanceSchedule
            GetCeph JoinCeph RemoveCephDisk CheckCephFencing
            SetQuota DeleteQuota
            Publish WithdrawPublication
            ListNotifyTargets SetNotifyTarget TestNotifyTarget RemoveNotifyTarget ListSilences SetSilence DeleteSilences
            CreateFirewallPolicy SetFirewallPolicy DeleteFirewallPolicy
            AddBackupStore RemoveBackupStore UndeleteBackupStore ExportRecoveryKey DeleteVmBackup
            CheckBackupStore PruneVmBackups ProtectVmBackup SetVolumeBackup
            ListBackupPolicies SetBackupPolicy DeleteBackupPolicy
            ListUsers CreateUser ChangeUser DeleteUser LogIn ListAudit CreateJoinToken
        }
        // This method names no object, and needs the caller's password.
        self.called.insert("ChangePassword");
        self.teams
            .refused::<rpc::ChangePassword>(v1::ChangePasswordRequest::default())
            .await;
        // The only credential for this method is a join token.
        self.called.insert("JoinCluster");
        self.teams
            .refused::<rpc::JoinCluster>(v1::JoinClusterRequest::default())
            .await;
    }

    async fn guests(&mut self) {
        both_teams! { self, team:
            GetVm GetVmRequest { name: team, with_user_data: true };
            GetVm GetVmRequest { name: team, allow_stale: true };
            ExplainPlacement ExplainPlacementRequest { vm: team };
            ExplainFirewall ExplainFirewallRequest { from: "web", to: team, service: "icmp" };
            ListFirewallStatus ListFirewallStatusRequest { vm: team };
            ReadConsole ReadConsoleRequest { vm: team };
            GetGuestInfo GetGuestInfoRequest { vm: team };
            GetVmCrash GetVmCrashRequest { vm: team } => VmState;
            SendNmi SendNmiRequest { name: team };
            WriteConsole WriteConsoleRequest { vm: team, data: "x" };
            ConnectPort ConnectPortRequest { vm: team, port: 22u32 };
            ConnectPort ConnectPortRequest { vm: team, tcp_port: 22u32 } => DeviceMissing;
            ConnectScreen ConnectScreenRequest { vm: team } => DeviceMissing;
            GetScreenshot GetScreenshotRequest { vm: team } => DeviceMissing;
            SendKeys SendKeysRequest { vm: team, text: "x" } => DeviceMissing;
            SetVmMemory SetVmMemoryRequest { vm: team, memory_mib: 32u64 };
            SetVmAvailability SetVmAvailabilityRequest { vm: team, priority: v1::VmPriority::Low };
            UpdateVm UpdateVmRequest { vm: team, set_labels: ["team=web".to_owned()] };
            UpdateVm UpdateVmRequest { vm: "web", set_labels: [format!("team={team}")] };
            ChangeVm ChangeVmRequest { vm: team, set_labels: ["team=web".to_owned()] };
            ChangeVm ChangeVmRequest { vm: "web", set_labels: [format!("team={team}")] };
            RenameVm RenameVmRequest { name: team, new_name: "renamed" } => VmState;
            CreateVm CreateVmRequest { spec: spec(&format!("{team}-2")) };
        }
        lists! { self:
            ListPortForwards ListPortForwardsRequest { allow_stale: true } => "forwards: []";
        }
        self.called.insert("DryRun");
        let stop = |name: &str| {
            let request = drover_proto::unary::Payload::to_wire(&message!(StopVmRequest { name }));
            message!(DryRunRequest {
                method: "StopVm",
                request
            })
        };
        let teams = &self.teams;
        Box::pin(teams.ada::<rpc::DryRun>(stop("web"))).await.unwrap();
        // The refusal must be that of the change itself, which the tour checks too.
        let dry = super::call::<rpc::DryRun>(&teams.ada, Some(&teams.token), stop(OTHER)).await;
        let real = Box::pin(teams.ada::<rpc::StopVm>(message!(StopVmRequest { name: OTHER }))).await;
        assert_eq!(dry.unwrap_err(), real.unwrap_err());
    }

    async fn loads(&mut self) {
        for (host, vm) in [("host1", "web"), ("host2", OTHER)] {
            let run = message!(RunLoad {
                vm,
                epoch: 1u64,
                load: v1::Load::default()
            });
            let load = message!(LoadReport { runs: [run] });
            let beat = message!(HeartbeatRequest {
                host,
                boot_id: "boot-1",
                load
            });
            agent(&self.teams.cluster, 0, host).heartbeat(beat).await.unwrap();
        }
        lists! { self:
            ListVmLoads ListVmLoadsRequest { limit: 9u32 } => "web";
            ListVmLoads ListVmLoadsRequest { host: "host2" } => "loads: []";
            ListVmLoads ListVmLoadsRequest { names: [OTHER.to_owned()] } => "loads: []";
        }
        both_teams! { self, team:
            GetVmLoad GetLoadRequest { name: team };
        }
    }

    async fn migrations(&mut self) {
        let options = message!(MigrationOptions { allow_postcopy: true });
        let id = |team: &str| if team == OTHER { "m1" } else { "m2" };
        both_teams! { self, team:
            ForecastMigration MigrateVmRequest { vm: team };
            ForecastMigration MigrateVmRequest { vm: team, to: "host2" };
            MigrateVm MigrateVmRequest { vm: team, to: "host2" } => NoHostFits;
            MigrateVm MigrateVmRequest { vm: team, pool: "far" } => Denied;
            MoveVm MoveVmRequest { vm: team, to: "host2" } => VmState;
            MoveVm MoveVmRequest { vm: team, pool: "far" } => Denied;
            MoveSnapshot MoveSnapshotRequest { vm: team, name: format!("{team}-snap"), pool: "far" } => Denied;
        }
        let request = message!(MigrateVmRequest {
            vm: OTHER,
            to: "host3",
            options
        });
        self.teams.admin::<rpc::MigrateVm>(request).await;
        for host in &mut self.teams.hosts {
            host.completes = false;
        }
        self.teams
            .settle(|state| state.migration("m1").unwrap().phase() == MigrationPhase::PreCopy)
            .await;
        both_teams! { self, team:
            MigrateVm MigrateVmRequest { vm: team } => NoHostFits;
            UpdateVm UpdateVmRequest { vm: team, clear_rules: true };
            MigrateVm MigrateVmRequest { vm: team, options: options };
            GetMigration GetMigrationRequest { id: id(team) };
            WatchMigration WatchMigrationRequest { id: id(team) };
            PostcopyMigration PostcopyMigrationRequest { id: id(team) };
            CancelMigration CancelMigrationRequest { id: id(team) };
        }
    }

    async fn storage(&mut self) {
        let (data, snap) = (
            |team: &str| format!("{team}-data"),
            |team: &str| format!("{team}-snap"),
        );
        let name = format!("{OTHER}-new");
        let volume = message!(Volume {
            name: &name,
            size_bytes: MIB,
            kept_for: [format!("team={OTHER}")]
        });
        self.teams
            .admin::<rpc::CreateVolume>(message!(CreateVolumeRequest { volume }))
            .await;
        self.teams
            .admin::<rpc::DeleteVolume>(message!(DeleteVolumeRequest {
                name,
                remove_content: true
            }))
            .await;
        both_teams! { self, team:
            ResizeVolume ResizeVolumeRequest { name: data(team), size_bytes: 2 * MIB };
            RenameVolume RenameVolumeRequest { name: data(team), new_name: "web-data" } => VolumeExists;
            SetVolumeProtection SetVolumeProtectionRequest { name: data(team) };
            MoveVolume MoveVolumeRequest { name: data(team), pool: "far" } => Denied;
            CancelVolumeMove CancelVolumeMoveRequest { name: data(team) } => Denied;
            DeleteVolume DeleteVolumeRequest { name: data(team) } => Denied;
            DeleteVolume DeleteVolumeRequest { name: data(team), remove_content: true } => VolumeInUse;
            CreateVolume CreateVolumeRequest {
                volume: message!(Volume { name: "web-new", size_bytes: MIB, kept_for: [format!("team={team}")] })
            };
            DeleteVolume DeleteVolumeRequest { name: if team == OTHER { "rival-data" } else { "web-new" }, remove_content: true };
            RestoreFromTrash RestoreFromTrashRequest { name: format!("{team}-new") };
            DeleteVolume DeleteVolumeRequest { name: format!("{team}-new"), remove_content: true };
            EmptyTrash EmptyTrashRequest { name: format!("{team}-new") };
            ExportVolume ExportVolumeRequest { volume: data(team) } => VolumeInUse;
            ExportVolume ExportVolumeRequest { volume: data(team), snapshot: format!("{team}/{}", snap(team)) };
            ExportVolume ExportVolumeRequest { volume: data(team), snapshot: "web/web-snap" };
            GetSnapshot GetSnapshotRequest { vm: team, name: snap(team) };
            GetSnapshot GetSnapshotRequest { vm: "web", name: if team == OTHER { "s2" } else { "s1" } };
            CreateSnapshot CreateSnapshotRequest { vm: team, name: "new" };
            RestoreVm RestoreVmRequest { vm: team, snapshot: snap(team), clone: "web-3", new_addresses: true };
            DeleteVm DeleteVmRequest { name: if team == OTHER { OTHER } else { "web-3" } };
        }
    }

    /// Calls the backup methods. The cluster has no backup store.
    async fn backups(&mut self) {
        both_teams! { self, team:
            CreateVmBackup CreateVmBackupRequest { vm: team } => BackupNotFound;
            VerifyVmBackups VerifyVmBackupsRequest { vm: team } => BackupNotFound;
            RestoreVmBackup RestoreVmBackupRequest { vm: team, backup: "latest" } => BackupNotFound;
            RestoreVmBackup RestoreVmBackupRequest { vm: team, backup: "latest", pool: "far" } => Denied;
            AttachVmBackup AttachVmBackupRequest { vm: team, backup: "latest", to: "web" } => BackupNotFound;
            AttachVmBackup AttachVmBackupRequest { vm: "web", backup: "latest", to: team } => BackupNotFound;
            ListBackupStatus ListBackupStatusRequest { vm: team };
        }
        lists! { self:
            ListBackupStatus ListBackupStatusRequest { allow_stale: true } => "web";
            ListBackupStores ListBackupStoresRequest { allow_stale: true } => "stores: []";
            ListVmBackups ListVmBackupsRequest { vm: "" } => "backups: []";
        }
    }

    /// Calls the methods for operations. The operations o1 and o2 took the teams' first snapshots.
    async fn operations(&mut self) {
        let begin = |vm: &str| {
            message!(BeginOperationRequest {
                kind: "vm-creation",
                vm
            })
        };
        let foreign = self.teams.admin::<rpc::BeginOperation>(begin("rival-9")).await.id;
        let own = self
            .teams
            .ada::<rpc::BeginOperation>(begin("web-9"))
            .await
            .unwrap()
            .id;
        self.called.insert("BeginOperation");
        let validation = message!(BeginOperationRequest { kind: "validation" });
        assert_eq!(
            self.teams.refused::<rpc::BeginOperation>(validation).await,
            Code::Denied
        );
        let snapshot = |team: &str| if team == OTHER { "o2" } else { "o1" };
        let begun = |team: &str| {
            if team == OTHER {
                foreign.clone()
            } else {
                own.clone()
            }
        };
        both_teams! { self, team:
            CloneVm CloneVmRequest { vm: team, clone: "web" } => VmExists;
            WatchOperation WatchOperationRequest { id: snapshot(team) };
            WatchOperation WatchOperationRequest { id: begun(team) };
            WatchOperation WatchOperationRequest { id: if team == OTHER { "m1" } else { "m2" } };
            CancelOperation CancelOperationRequest { id: snapshot(team) } => OperationEnded;
            RenewOperation RenewOperationRequest { id: begun(team) };
            EndOperation EndOperationRequest { id: begun(team) };
            CancelOperation CancelOperationRequest { id: begun(team) } => OperationEnded;
        }
        lists! { self:
            ListOperations ListOperationsRequest { limit: 99u32 } => "take snapshot web-snap of web";
            ListOperations ListOperationsRequest { subject: "vm/web-3" } => "restore";
            ListOperations ListOperationsRequest { subject: "vm/rival" } => "operations: []";
        }
    }

    async fn power_and_devices(&mut self) {
        let net = |team: &str| format!("{team}-net");
        self.teams
            .settle(|state| state.vm("web-3").is_none() && state.vm("web").unwrap().snapshot.is_empty())
            .await;
        both_teams! { self, team:
            StartVm StartVmRequest { name: team };
            RestartVm RestartVmRequest { name: team };
            ShutdownVm ShutdownVmRequest { name: team };
            StopVm StopVmRequest { name: team };
        }
        self.teams
            .settle(|state| state.vm("web").unwrap().state() == VmState::Stopped)
            .await;
        both_teams! { self, team:
            DeleteSnapshot DeleteSnapshotRequest { vm: team, name: format!("{team}-snap") };
            DetachDisk DetachDiskFromVmRequest { vm: team, volume: format!("{team}-data") };
            AttachDisk AttachDiskToVmRequest { vm: "web", disk: disk(&format!("{team}-data")) };
            AttachDisk AttachDiskToVmRequest { vm: team, disk: disk("tools:ro") } => VolumeInUse;
            AttachNic AttachNicToVmRequest { vm: "web-2", nic: nic(&net(team)) };
            AttachNic AttachNicToVmRequest { vm: team, nic: nic("lan") };
            SetNic SetNicRequest { vm: team, nic: net(team), link_down: false };
            SetNic SetNicRequest { vm: "web", nic: net("web"), network: net(team) };
            SetNic SetNicRequest { vm: team, addresses: v1::TextList::default() } => Denied;
            AttachNic AttachNicToVmRequest { vm: team, nic: v1::VmNic { vlans: vec!["10".into()], ..nic("lan") } } => Denied;
            DetachNic DetachNicFromVmRequest { vm: team, nic: net(team) };
            CreateVm CreateVmRequest { spec: v1::VmSpec { nics: vec![nic(&net(team))], ..spec("web-4") } };
            CreateVm CreateVmRequest {
                spec: v1::VmSpec { disks: vec![disk(&format!("{team}-data"))], ..spec("web-5") }
            } => VolumeInUse;
            SetNetwork SetNetworkRequest { name: net(team) } => Denied;
            DeleteNetwork DeleteNetworkRequest { name: net(team) } => Denied;
            RestoreVm RestoreVmRequest { vm: team, snapshot: if team == OTHER { "s2" } else { "new" } };
        }
    }

    async fn lists(&mut self) {
        for label in ["team=web", "team=rival"] {
            let quota = message!(SetQuotaRequest { label, vcpus: 99u64 });
            self.teams.admin::<rpc::SetQuota>(quota).await;
        }
        for (subject, teams) in [
            (
                "network/lan",
                vec!["team=rival".to_owned(), "team=web".to_owned()],
            ),
            ("network/rival-net", vec!["team=rival".to_owned()]),
        ] {
            let publish = message!(PublishRequest { subject, teams });
            self.teams.admin::<rpc::Publish>(publish).await;
        }
        for stale in [false, true] {
            lists! { self:
                ListVms ListVmsRequest { allow_stale: stale } => "team=web";
                ListVms ListVmsRequest { allow_stale: stale, search: OTHER.to_owned() } => "vms: []";
                ListVolumes ListVolumesRequest { allow_stale: stale } => "tools";
                ListVolumes ListVolumesRequest { allow_stale: stale, search: OTHER.to_owned() } => "volumes: []";
                ListVolumes ListVolumesRequest { allow_stale: stale, name: "rival-data".to_owned() } => "volumes: []";
                ListNetworks ListNetworksRequest { allow_stale: stale } => "web-net";
                ListImages ListImagesRequest { allow_stale: stale } => "setup.iso";
                ListFirewallPolicies ListFirewallPoliciesRequest { allow_stale: stale } => "policies: []";
                ListProblems ListProblemsRequest { allow_stale: stale } => "incomplete: \"\"";
                ListQuotas ListQuotasRequest { allow_stale: stale } => "team=web";
                ListPublications ListPublicationsRequest { allow_stale: stale } => "network/lan";
                ListTrash ListTrashRequest { allow_stale: stale } => "entries: [";
                ListSnapshots ListSnapshotsRequest { allow_stale: stale } => "web-snap";
                ListSnapshots ListSnapshotsRequest { allow_stale: stale, vm: OTHER } => "snapshots: []";
                ListMigrations ListMigrationsRequest { allow_stale: stale } => "m2";
                ListMigrations ListMigrationsRequest { allow_stale: stale, vm: OTHER } => "migrations: []";
                ListTokens ListTokensRequest { allow_stale: stale } => "ada";
                ListTokens ListTokensRequest { allow_stale: stale, user: "rival-user" } => "tokens: []";
                WhoAmI WhoAmIRequest { allow_stale: stale } => "ada";
            }
        }
        lists! { self:
            ListEvents ListEventsRequest { limit: 5_000u32 } => "snapshot.ready";
            ListEvents ListEventsRequest { limit: 5_000u32 } => "volume.resized";
        }
    }

    async fn tokens(&mut self) {
        let user = |team: &str| if team == OTHER { "rival-user" } else { "ada" };
        let state = self.teams.state();
        let token = |team: &str| drover_state::access::list_tokens(&state, user(team)).remove(0).id;
        both_teams! { self, team:
            CreateToken CreateTokenRequest { token: message!(Token { user: user(team) }) };
            RevokeToken RevokeTokenRequest { id: token(team) };
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_method_reveals_or_changes_the_objects_of_another_team() {
    let mut tour = Tour {
        teams: Teams::start().await,
        called: BTreeSet::new(),
    };
    // An administrator may put VMs of both teams into one group.
    for vm in ["web", OTHER] {
        tour.teams
            .admin::<rpc::UpdateVm>(message!(UpdateVmRequest {
                vm,
                rules: [apart("db")]
            }))
            .await;
    }
    tour.cluster().await;
    tour.guests().await;
    tour.loads().await;
    tour.migrations().await;
    tour.storage().await;
    tour.backups().await;
    tour.power_and_devices().await;
    tour.operations().await;
    tour.lists().await;
    tour.tokens().await;
    let names = METHODS.iter().map(|method| method.name);
    let missing: Vec<&str> = names.filter(|name| !tour.called.contains(name)).collect();
    assert!(missing.is_empty(), "this test lacks a case for {missing:?}");
    super::overtaken::assert_each_command_is_checked_again(&mut tour.teams).await;
}
