//! A user of the cluster: blocking calls of the `Controller` service, to any controller that answers.
//!
//! Without a leader every call is retried at the next controller under the same request id, as `ctl` does it. So a test sees
//! only answers that a user would see.

use std::future::Future;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use drover_pki::{Credentials, controller_dns};
use drover_proto::codes::CODE_KEY;
use drover_proto::v1::controller_client::ControllerClient;
use drover_proto::v1::{
    AttachDiskToVmRequest, AttachNicToVmRequest, CancelMigrationRequest, Cluster as ClusterInfo,
    ConfirmHostOffRequest, ConnectPortRequest, CreateNetworkRequest, CreateSnapshotRequest, CreateVmRequest,
    CreateVolumeRequest, DeleteNetworkRequest, DeleteSnapshotRequest, DeleteVmRequest, DeleteVolumeRequest,
    DetachDiskFromVmRequest, DetachNicFromVmRequest, DrainHostRequest, EmptyTrashRequest, Event,
    GetBackupRequest, GetClusterRequest, GetMigrationRequest, GetSnapshotRequest, GetVmRequest, Host,
    ListEventsRequest, ListHostsRequest, ListMigrationsRequest, ListOperationsRequest, ListVolumesRequest,
    MigrateVmRequest, Migration, MigrationForecast, MigrationOptions, MigrationPhase, Network, OnStuck,
    OperationRecord, PostcopyMigrationRequest, ReadConsoleRequest, ReadConsoleResponse, ReleaseHostRequest,
    ResizeVolumeRequest, RestartPolicy, RestoreClusterRequest, RestoreHostRequest, RestoreVmRequest,
    SetHostBandwidthRequest, SetVmAvailabilityRequest, SetVmMemoryRequest, ShutdownVmRequest, Snapshot,
    SnapshotPhase, StartVmRequest, StopVmRequest, TrashChange, Vm, VmDisk, VmNic, VmSpec, VmState, Volume,
    WatchMigrationRequest, WriteConsoleRequest,
};
use drover_proto::{ApiError, Code};
use tokio::runtime::Runtime;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Response, Status};

use crate::connection::Connection;
use crate::{await_some, poll_interval, slowed, wait_timeout};

/// The size of the pieces in which a backup is sent.
const BACKUP_PIECE_BYTES: usize = 200 << 10;

/// How long a watch is held, below the time that a call may take.
const WATCH_WAIT_MS: u32 = 2_000;
/// The longest that one controller may take to answer.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The same for a query that must not delay a test, although the controller may wait at a pause point.
const QUICK_CALL_TIMEOUT: Duration = Duration::from_millis(200);

static REQUESTS: AtomicU64 = AtomicU64::new(0);

/// An id that no other request has.
pub fn request_id() -> String {
    format!(
        "test-{}-{}",
        std::process::id(),
        REQUESTS.fetch_add(1, Ordering::Relaxed)
    )
}

/// A VM that boots the probe with `memory_mib` and the probe's `parameters`, pinned to `host` unless that is empty. Told how many
/// processors there are, the probe does not wait for more to answer: half a second of each boot, and half a minute in an emulated host.
pub fn probe_spec(name: &str, host: &str, memory_mib: u64, vcpus: u32, parameters: &str) -> VmSpec {
    VmSpec {
        name: name.to_owned(),
        vcpus,
        memory_mib,
        kernel: "probe".to_owned(),
        cmdline: format!("cpus={vcpus} {parameters}"),
        host: host.to_owned(),
        ..VmSpec::default()
    }
}

/// Whether the migration is done or aborted.
pub fn has_ended(migration: &Migration) -> bool {
    matches!(migration.phase(), MigrationPhase::Done | MigrationPhase::Aborted)
}

/// The error of a call. A broken connection or a timeout has no code of its own, and counts as `no_leader`.
fn error_of(status: &Status) -> ApiError {
    match status.metadata().contains_key(CODE_KEY) {
        true => ApiError::from(status),
        false => ApiError::new(Code::NoLeader, status.message()),
    }
}

/// A connection to all controllers, with one identity.
pub struct Client {
    runtime: Runtime,
    channels: Vec<Channel>,
    next: AtomicUsize,
}

impl Client {
    /// Calls go to `controllers` ("ip:port"). Made on a thread that reaches them; connects when first used.
    pub fn new(credentials: &Credentials, controllers: &[String]) -> Result<Self> {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .context("starting the client's runtime")?;
        let _inside = runtime.enter();
        let mut channels = Vec::new();
        for controller in controllers {
            let endpoint = Endpoint::from_shared(format!("https://{controller}"))?
                .tls_config(credentials.tonic_client(&controller_dns(None)))?
                .connect_timeout(slowed(Duration::from_secs(1)))
                .timeout(slowed(CALL_TIMEOUT));
            channels.push(endpoint.connect_lazy());
        }
        drop(_inside);
        Ok(Self {
            runtime,
            channels,
            next: AtomicUsize::new(0),
        })
    }

    /// Sends a request, and again to the next controller while the answer is "no leader".
    pub fn call<R, T, F, A>(&self, request: &R, send: F) -> Result<T, ApiError>
    where
        R: Clone,
        F: Fn(ControllerClient<Channel>, R) -> A,
        A: Future<Output = Result<Response<T>, Status>>,
    {
        let deadline = Instant::now() + wait_timeout();
        loop {
            let controller = self.next.load(Ordering::Relaxed) % self.channels.len();
            match self.call_at(controller, request.clone(), &send) {
                Err(error) if error.code == Code::NoLeader && Instant::now() < deadline => {
                    self.next.fetch_add(1, Ordering::Relaxed);
                    std::thread::sleep(poll_interval() * 5);
                }
                answer => return answer,
            }
        }
    }

    fn call_at<R, T, F, A>(&self, controller: usize, request: R, send: &F) -> Result<T, ApiError>
    where
        F: Fn(ControllerClient<Channel>, R) -> A,
        A: Future<Output = Result<Response<T>, Status>>,
    {
        let client = ControllerClient::new(self.channels[controller].clone());
        self.runtime
            .block_on(send(client, request))
            .map(Response::into_inner)
            .map_err(|status| error_of(&status))
    }

    /// Sends an encoded request for `method`, such as `Controller/GetVm`, to one controller, and waits for its answer to begin.
    pub fn send_encoded(&self, controller: usize, method: &str, request: &[u8]) -> Result<(), ApiError> {
        let mut grpc = tonic::client::Grpc::new(self.channels[controller].clone());
        let path = format!("/drover.v1.{method}")
            .parse()
            .expect("a method's name is a valid path");
        let answer = self.runtime.block_on(async {
            grpc.ready()
                .await
                .map_err(|error| Status::unavailable(error.to_string()))?;
            let request = tonic::Request::new(request.to_vec());
            grpc.server_streaming(request, path, drover_proto::unary::Encoded)
                .await
        });
        answer.map(drop).map_err(|status| error_of(&status))
    }

    /// The cluster's members and leader, according to one controller.
    pub fn cluster_at(&self, controller: usize) -> Result<ClusterInfo, ApiError> {
        let request = GetClusterRequest::default();
        self.call_at(
            controller,
            request,
            &|mut client: ControllerClient<Channel>, request| async move { client.get_cluster(request).await },
        )
    }

    /// The operations and migrations according to one controller, if it answers promptly.
    pub(crate) fn operations_at(&self, controller: usize) -> Result<Vec<OperationRecord>, ApiError> {
        let request = ListOperationsRequest {
            allow_stale: true,
            ..ListOperationsRequest::default()
        };
        let list = |mut client: ControllerClient<Channel>, request| async move {
            let answer = tokio::time::timeout(slowed(QUICK_CALL_TIMEOUT), client.list_operations(request));
            answer
                .await
                .unwrap_or_else(|_| Err(Status::deadline_exceeded("no prompt answer")))
        };
        Ok(self.call_at(controller, request, &list)?.operations)
    }

    /// The cluster's members and leader.
    pub fn cluster(&self) -> Result<ClusterInfo, ApiError> {
        self.call(&GetClusterRequest::default(), |mut client, request| async move {
            client.get_cluster(request).await
        })
    }

    /// A backup of the replicated state.
    pub fn backup(&self) -> Result<Vec<u8>, ApiError> {
        let backup = self.call(&GetBackupRequest::default(), |mut client, request| async move {
            client.get_backup(request).await
        });
        backup.map(|backup| backup.state)
    }

    /// Restores a backup in a cluster that was just formed.
    pub fn restore_cluster(&self, backup: &[u8]) -> Result<(), ApiError> {
        for (number, data) in backup.chunks(BACKUP_PIECE_BYTES).enumerate() {
            let request = RestoreClusterRequest {
                request_id: request_id(),
                data: data.to_vec(),
                offset: (number * BACKUP_PIECE_BYTES) as u64,
                total: backup.len() as u64,
            };
            self.call(&request, |mut client, request| async move {
                client.restore_cluster(request).await
            })?;
        }
        Ok(())
    }

    /// Every host.
    pub fn hosts(&self) -> Result<Vec<Host>, ApiError> {
        self.call(
            &ListHostsRequest { allow_stale: false },
            |mut client, request| async move { client.list_hosts(request).await },
        )
        .map(|answer| answer.hosts)
    }

    /// Ends a host's quarantine.
    pub fn release_host(&self, name: &str) -> Result<Host, ApiError> {
        let request = ReleaseHostRequest {
            request_id: request_id(),
            name: name.to_owned(),
        };
        self.call(&request, |mut client, request| async move {
            client.release_host(request).await
        })
    }

    /// Limits the bandwidth of a host's migrations; 0 removes the limit.
    pub fn set_host_bandwidth(&self, name: &str, bandwidth_mib_s: u64) -> Result<Host, ApiError> {
        let request = SetHostBandwidthRequest {
            request_id: request_id(),
            name: name.to_owned(),
            bandwidth_mib_s,
        };
        self.call(&request, |mut client, request| async move {
            client.set_host_bandwidth(request).await
        })
    }

    /// Drains a host.
    pub fn drain_host(&self, name: &str, on_stuck: OnStuck) -> Result<Host, ApiError> {
        let request = DrainHostRequest {
            request_id: request_id(),
            name: name.to_owned(),
            on_stuck: on_stuck.into(),
            ..DrainHostRequest::default()
        };
        self.call(&request, |mut client, request| async move {
            client.drain_host(request).await
        })
    }

    /// Ends a host's maintenance and moves its VMs back.
    pub fn restore_host(&self, name: &str) -> Result<Host, ApiError> {
        self.open_host(name, false)
    }

    /// Ends a host's maintenance; with `none` the VMs that were moved away stay where they are.
    pub fn open_host(&self, name: &str, none: bool) -> Result<Host, ApiError> {
        let request = RestoreHostRequest {
            request_id: request_id(),
            name: name.to_owned(),
            none,
            ..RestoreHostRequest::default()
        };
        self.call(&request, |mut client, request| async move {
            client.restore_host(request).await
        })
    }

    /// Changes whether a VM restarts after a failure.
    pub fn set_restart(&self, vm: &str, restart: RestartPolicy) -> Result<Vm, ApiError> {
        let request = SetVmAvailabilityRequest {
            request_id: request_id(),
            vm: vm.to_owned(),
            restart: restart.into(),
            ..SetVmAvailabilityRequest::default()
        };
        self.call(&request, |mut client, request| async move {
            client.set_vm_availability(request).await
        })
    }

    /// Confirms that a host is switched off.
    pub fn confirm_host_off(&self, name: &str) -> Result<Host, ApiError> {
        let request = ConfirmHostOffRequest {
            request_id: request_id(),
            name: name.to_owned(),
        };
        self.call(&request, |mut client, request| async move {
            client.confirm_host_off(request).await
        })
    }

    /// Creates a VM and, with `start`, starts it. Without a policy the VM is never restarted, so that a test sees its failure.
    pub fn create_vm(&self, spec: &VmSpec, start: bool) -> Result<Vm, ApiError> {
        let mut spec = spec.clone();
        if spec.restart == 0 {
            spec.set_restart(RestartPolicy::Never);
        }
        let request = CreateVmRequest {
            request_id: request_id(),
            spec: Some(spec),
            start,
        };
        self.call(&request, |mut client, request| async move {
            client.create_vm(request).await
        })
    }

    /// Creates a network.
    pub fn create_network(&self, network: &Network) -> Result<Network, ApiError> {
        let request = CreateNetworkRequest {
            request_id: request_id(),
            network: Some(network.clone()),
            no_isolate: !network.isolate,
        };
        self.call(&request, |mut client, request| async move {
            client.create_network(request).await
        })
    }

    /// Deletes a network.
    pub fn delete_network(&self, name: &str) -> Result<Network, ApiError> {
        let request = DeleteNetworkRequest {
            request_id: request_id(),
            name: name.to_owned(),
        };
        self.call(&request, |mut client, request| async move {
            client.delete_network(request).await
        })
    }

    /// Creates a volume in the pool `default`.
    pub fn create_volume(&self, name: &str, size_bytes: u64) -> Result<Volume, ApiError> {
        let volume = Volume {
            name: name.to_owned(),
            size_bytes,
            ..Volume::default()
        };
        self.create(volume)
    }

    /// Creates a volume in the pool `default` and imports an image into it.
    pub fn create_volume_from(&self, name: &str, image: &str) -> Result<Volume, ApiError> {
        self.create(Volume {
            name: name.to_owned(),
            image: image.to_owned(),
            ..Volume::default()
        })
    }

    /// Creates a volume on an export of an NBD server.
    pub fn create_volume_on(&self, name: &str, export: &str) -> Result<Volume, ApiError> {
        self.create(Volume {
            name: name.to_owned(),
            export: export.to_owned(),
            ..Volume::default()
        })
    }

    /// Creates this volume.
    pub fn create(&self, volume: Volume) -> Result<Volume, ApiError> {
        let request = CreateVolumeRequest {
            request_id: request_id(),
            volume: Some(volume),
        };
        self.call(&request, |mut client, request| async move {
            client.create_volume(request).await
        })
    }

    /// Begins a snapshot.
    pub fn create_snapshot(&self, vm: &str, name: &str) -> Result<Snapshot, ApiError> {
        let request = CreateSnapshotRequest {
            request_id: request_id(),
            vm: vm.to_owned(),
            name: name.to_owned(),
            ..CreateSnapshotRequest::default()
        };
        self.call(&request, |mut client, request| async move {
            client.create_snapshot(request).await
        })
    }

    /// One snapshot.
    pub fn snapshot(&self, vm: &str, name: &str) -> Result<Snapshot, ApiError> {
        let request = GetSnapshotRequest {
            vm: vm.to_owned(),
            name: name.to_owned(),
            allow_stale: false,
        };
        self.call(&request, |mut client, request| async move {
            client.get_snapshot(request).await
        })
    }

    /// Waits until a snapshot is no more being taken.
    pub fn await_snapshot(&self, vm: &str, name: &str) -> Snapshot {
        await_some(&format!("snapshot {name} of {vm} to end"), || {
            let snapshot = self.snapshot(vm, name).map_err(|fault| fault.to_string())?;
            match snapshot.phase() {
                SnapshotPhase::Creating => Err(format!("{snapshot:?}")),
                _ => Ok(snapshot),
            }
        })
    }

    /// Wants a snapshot gone.
    pub fn delete_snapshot(&self, vm: &str, name: &str) -> Result<Snapshot, ApiError> {
        let request = DeleteSnapshotRequest {
            request_id: request_id(),
            vm: vm.to_owned(),
            name: name.to_owned(),
        };
        self.call(&request, |mut client, request| async move {
            client.delete_snapshot(request).await
        })
    }

    /// Wants a VM, or the new one `clone`, as a snapshot has it.
    pub fn restore_vm(&self, vm: &str, snapshot: &str, clone: &str) -> Result<Vm, ApiError> {
        let request = RestoreVmRequest {
            request_id: request_id(),
            vm: vm.to_owned(),
            snapshot: snapshot.to_owned(),
            clone: clone.to_owned(),
            new_addresses: false,
            pool: String::new(),
            copy_options: None,
            disks_only: false,
        };
        self.restore(request)
    }

    /// Starts a new VM `clone` from a snapshot, with its own NICs.
    pub fn clone_vm(&self, vm: &str, snapshot: &str, clone: &str) -> Result<Vm, ApiError> {
        self.restore(RestoreVmRequest {
            request_id: request_id(),
            vm: vm.to_owned(),
            snapshot: snapshot.to_owned(),
            clone: clone.to_owned(),
            new_addresses: true,
            pool: String::new(),
            copy_options: None,
            disks_only: false,
        })
    }

    fn restore(&self, request: RestoreVmRequest) -> Result<Vm, ApiError> {
        self.call(&request, |mut client, request| async move {
            client.restore_vm(request).await
        })
    }

    /// Attaches a writable volume to a VM.
    pub fn attach_disk(&self, vm: &str, volume: &str) -> Result<Vm, ApiError> {
        let disk = VmDisk {
            volume: volume.to_owned(),
            ..VmDisk::default()
        };
        let request = AttachDiskToVmRequest {
            request_id: request_id(),
            vm: vm.to_owned(),
            disk: Some(disk),
        };
        self.call(&request, |mut client, request| async move {
            client.attach_disk(request).await
        })
    }

    /// Changes how much of its memory a VM's guest may use.
    pub fn set_memory(&self, vm: &str, memory_mib: u64) -> Result<Vm, ApiError> {
        let request = SetVmMemoryRequest {
            request_id: request_id(),
            vm: vm.to_owned(),
            memory_mib,
        };
        self.call(&request, |mut client, request| async move {
            client.set_vm_memory(request).await
        })
    }

    /// Detaches a volume from a VM.
    pub fn detach_disk(&self, vm: &str, volume: &str) -> Result<Vm, ApiError> {
        let request = DetachDiskFromVmRequest {
            request_id: request_id(),
            vm: vm.to_owned(),
            volume: volume.to_owned(),
        };
        self.call(&request, |mut client, request| async move {
            client.detach_disk(request).await
        })
    }

    /// Attaches a NIC in a network to a VM; the controllers choose its addresses.
    pub fn attach_nic(&self, vm: &str, network: &str) -> Result<Vm, ApiError> {
        let nic = VmNic {
            network: network.to_owned(),
            ..VmNic::default()
        };
        let request = AttachNicToVmRequest {
            request_id: request_id(),
            vm: vm.to_owned(),
            nic: Some(nic),
        };
        self.call(&request, |mut client, request| async move {
            client.attach_nic(request).await
        })
    }

    /// Detaches a NIC from a VM, named by its MAC or its network.
    pub fn detach_nic(&self, vm: &str, nic: &str) -> Result<Vm, ApiError> {
        let request = DetachNicFromVmRequest {
            request_id: request_id(),
            vm: vm.to_owned(),
            nic: nic.to_owned(),
        };
        self.call(&request, |mut client, request| async move {
            client.detach_nic(request).await
        })
    }

    /// Every volume.
    pub fn volumes(&self) -> Result<Vec<Volume>, ApiError> {
        self.call(&ListVolumesRequest::default(), |mut client, request| async move {
            client.list_volumes(request).await
        })
        .map(|answer| answer.volumes)
    }

    /// The volume, once it satisfies `fits`.
    pub fn await_volume(&self, name: &str, what: &str, fits: impl Fn(&Volume) -> bool) -> Volume {
        await_some(&format!("volume {name} to be {what}"), || {
            let volumes = self.volumes().map_err(|fault| fault.to_string())?;
            let found = volumes.into_iter().find(|volume| volume.name == name);
            match found {
                Some(volume) if fits(&volume) => Ok(volume),
                other => Err(format!("{other:?}")),
            }
        })
    }

    /// Grows a volume, and waits for the trial of its size.
    pub fn resize_volume(&self, name: &str, size_bytes: u64) -> Result<Volume, ApiError> {
        let request = ResizeVolumeRequest {
            request_id: request_id(),
            name: name.to_owned(),
            size_bytes,
        };
        self.call(&request, |mut client, request| async move {
            client.resize_volume(request).await
        })?;
        Ok(self.await_volume(name, "resized", |volume| volume.growth.is_none()))
    }

    /// Begins to move a volume to another pool.
    pub fn move_volume(&self, name: &str, pool: &str) -> Result<Volume, ApiError> {
        let request = drover_proto::v1::MoveVolumeRequest {
            request_id: request_id(),
            name: name.to_owned(),
            pool: pool.to_owned(),
        };
        self.call(&request, |mut client, request| async move {
            client.move_volume(request).await
        })
    }

    /// Deletes a volume, and with `remove_content` its data, without the trash.
    pub fn delete_volume(&self, name: &str, remove_content: bool) -> Result<Volume, ApiError> {
        let request = DeleteVolumeRequest {
            request_id: request_id(),
            name: name.to_owned(),
            remove_content,
            purge: remove_content,
        };
        self.call(&request, |mut client, request| async move {
            client.delete_volume(request).await
        })
    }

    /// Deletes all entries of the trash with their data.
    pub fn empty_trash(&self) -> Result<TrashChange, ApiError> {
        let request = EmptyTrashRequest {
            request_id: request_id(),
            name: String::new(),
        };
        self.call(&request, |mut client, request| async move {
            client.empty_trash(request).await
        })
    }

    /// One VM.
    pub fn vm(&self, name: &str) -> Result<Vm, ApiError> {
        let request = GetVmRequest {
            name: name.to_owned(),
            allow_stale: false,
            with_user_data: false,
        };
        self.call(&request, |mut client, request| async move {
            client.get_vm(request).await
        })
    }

    /// Starts a VM.
    pub fn start_vm(&self, name: &str) -> Result<Vm, ApiError> {
        let request = StartVmRequest {
            request_id: request_id(),
            name: name.to_owned(),
        };
        self.call(&request, |mut client, request| async move {
            client.start_vm(request).await
        })
    }

    /// Asks a VM's guest to shut down; the VM is stopped after `force_after_ms`.
    pub fn shutdown_vm(&self, name: &str, force_after_ms: u64) -> Result<Vm, ApiError> {
        let request = ShutdownVmRequest {
            request_id: request_id(),
            name: name.to_owned(),
            force_after_ms,
        };
        self.call(&request, |mut client, request| async move {
            client.shutdown_vm(request).await
        })
    }

    /// Stops a VM.
    pub fn stop_vm(&self, name: &str) -> Result<Vm, ApiError> {
        let request = StopVmRequest {
            request_id: request_id(),
            name: name.to_owned(),
        };
        self.call(&request, |mut client, request| async move {
            client.stop_vm(request).await
        })
    }

    /// Deletes a VM, without the trash.
    pub fn delete_vm(&self, name: &str) -> Result<Vm, ApiError> {
        let request = DeleteVmRequest {
            request_id: request_id(),
            name: name.to_owned(),
            purge: true,
        };
        self.call(&request, |mut client, request| async move {
            client.delete_vm(request).await
        })
    }

    /// Starts a migration.
    pub fn migrate(&self, vm: &str, to: &str) -> Result<Migration, ApiError> {
        self.migrate_with(vm, to, MigrationOptions::default())
    }

    /// Starts a migration with options.
    pub fn migrate_with(&self, vm: &str, to: &str, options: MigrationOptions) -> Result<Migration, ApiError> {
        let request = MigrateVmRequest {
            request_id: request_id(),
            vm: vm.to_owned(),
            to: to.to_owned(),
            options: Some(options),
            ..MigrateVmRequest::default()
        };
        self.call(&request, |mut client, request| async move {
            client.migrate_vm(request).await
        })
    }

    /// Starts an upgrade: the VM's VMM is replaced on its own host.
    pub fn upgrade(&self, vm: &str) -> Result<Migration, ApiError> {
        let request = MigrateVmRequest {
            request_id: request_id(),
            vm: vm.to_owned(),
            upgrade: true,
            ..MigrateVmRequest::default()
        };
        self.call(&request, |mut client, request| async move {
            client.migrate_vm(request).await
        })
    }

    /// The forecast of a migration.
    pub fn forecast(
        &self,
        vm: &str,
        to: &str,
        options: MigrationOptions,
    ) -> Result<MigrationForecast, ApiError> {
        let request = MigrateVmRequest {
            request_id: String::new(),
            vm: vm.to_owned(),
            to: to.to_owned(),
            options: Some(options),
            ..MigrateVmRequest::default()
        };
        self.call(&request, |mut client, request| async move {
            client.forecast_migration(request).await
        })
    }

    /// One migration.
    pub fn migration(&self, id: &str) -> Result<Migration, ApiError> {
        let request = GetMigrationRequest {
            id: id.to_owned(),
            allow_stale: false,
        };
        self.call(&request, |mut client, request| async move {
            client.get_migration(request).await
        })
    }

    /// Waits until a migration differs from version `seen` (0: none) and returns it with its new version.
    pub fn watch(&self, id: &str, seen: u64) -> Result<(Migration, u64), ApiError> {
        let request = WatchMigrationRequest {
            id: id.to_owned(),
            seen,
            wait_ms: WATCH_WAIT_MS,
        };
        let answer = self.call(&request, |mut client, request| async move {
            client.watch_migration(request).await
        })?;
        Ok((answer.migration.unwrap_or_default(), answer.seen))
    }

    /// Every migration that the cluster keeps, the newest first.
    pub fn migrations(&self) -> Result<Vec<Migration>, ApiError> {
        self.call(
            &ListMigrationsRequest::default(),
            |mut client, request| async move { client.list_migrations(request).await },
        )
        .map(|answer| answer.migrations)
    }

    /// Cancels a migration.
    pub fn cancel(&self, id: &str) -> Result<Migration, ApiError> {
        let request = CancelMigrationRequest {
            request_id: request_id(),
            id: id.to_owned(),
        };
        self.call(&request, |mut client, request| async move {
            client.cancel_migration(request).await
        })
    }

    /// Switches a migration to post-copy.
    pub fn postcopy(&self, id: &str) -> Result<Migration, ApiError> {
        let request = PostcopyMigrationRequest {
            request_id: request_id(),
            id: id.to_owned(),
        };
        self.call(&request, |mut client, request| async move {
            client.postcopy_migration(request).await
        })
    }

    /// The newest event's number.
    pub fn last_event(&self) -> Result<u64, ApiError> {
        let request = ListEventsRequest::default();
        self.call(&request, |mut client, request| async move {
            client.list_events(request).await
        })
        .map(|answer| answer.last_seq)
    }

    /// The events after number `after_seq`.
    pub fn events_after(&self, after_seq: u64) -> Result<Vec<Event>, ApiError> {
        let request = ListEventsRequest {
            after_seq,
            limit: 5_000,
            ..ListEventsRequest::default()
        };
        self.call(&request, |mut client, request| async move {
            client.list_events(request).await
        })
        .map(|answer| answer.events)
    }

    /// Console bytes from `offset` on; waits up to `wait_ms` for one.
    pub fn read_console(&self, vm: &str, offset: u64, wait_ms: u32) -> Result<ReadConsoleResponse, ApiError> {
        let request = ReadConsoleRequest {
            vm: vm.to_owned(),
            offset,
            wait_ms,
            ..ReadConsoleRequest::default()
        };
        self.call(&request, |mut client, request| async move {
            client.read_console(request).await
        })
    }

    /// Types `text` on a VM's console, all of it.
    pub fn type_text(&self, vm: &str, text: &str) {
        let mut rest = text.as_bytes();
        while !rest.is_empty() {
            let accepted = await_some("the console to accept input", || {
                let request = WriteConsoleRequest {
                    vm: vm.to_owned(),
                    data: rest.to_vec(),
                    epoch: 0,
                    write_id: 0,
                };
                self.call(&request, |mut client, request| async move {
                    client.write_console(request).await
                })
                .map(|answer| usize::try_from(answer.accepted).expect("a byte count fits"))
                .map_err(|fault| fault.to_string())
            });
            rest = &rest[accepted.min(rest.len())..];
        }
    }

    /// A stream to a port of a VM's guest, through this controller.
    pub fn connect(&self, controller: usize, vm: &str, port: u32) -> Result<Connection<'_>, ApiError> {
        let (requests, receiver) = mpsc::channel(1);
        let wanted = ConnectPortRequest {
            vm: vm.to_owned(),
            port,
            ..ConnectPortRequest::default()
        };
        // It is the first of a channel that holds one.
        let _ = requests.try_send(wanted);
        let mut client = ControllerClient::new(self.channels[controller].clone());
        let answers = client.connect_port(ReceiverStream::new(receiver));
        let answers = self
            .runtime
            .block_on(answers)
            .map_err(|status| ApiError::from(&status))?;
        Ok(Connection {
            runtime: &self.runtime,
            requests,
            answers: answers.into_inner(),
        })
    }

    /// Waits until the VM is as `fits` wants it.
    pub fn await_vm(&self, name: &str, what: &str, fits: impl Fn(&Vm) -> bool) -> Vm {
        await_some(&format!("VM {name} to be {what}"), || match self.vm(name) {
            Ok(vm) if fits(&vm) => Ok(vm),
            Ok(vm) => Err(format!("{vm:?}")),
            Err(fault) => Err(fault.to_string()),
        })
    }

    /// Waits until the VM runs.
    pub fn await_running(&self, name: &str) -> Vm {
        self.await_vm(name, "running", |vm| vm.state() == VmState::Running)
    }

    /// Waits until the migration has ended, either way.
    pub fn await_end(&self, id: &str) -> Migration {
        self.await_migration(id, "end", has_ended)
    }

    /// Waits until the migration satisfies `fits`. `what` is a verb, such as "copy".
    ///
    /// # Panics
    /// At once if the migration has ended without that.
    pub fn await_migration(&self, id: &str, what: &str, fits: impl Fn(&Migration) -> bool) -> Migration {
        await_some(&format!("migration {id} to {what}"), || {
            match self.migration(id) {
                Ok(migration) if fits(&migration) => Ok(migration),
                Ok(ended) if has_ended(&ended) => {
                    panic!("migration {id} was to {what}, but has ended: {ended:?}")
                }
                Ok(migration) => Err(format!("{migration:?}")),
                Err(fault) => Err(fault.to_string()),
            }
        })
    }
}
