//! Scripted actions of users and hosts for recording logs.

use drover_proto::v1::{self, NetworkKind, OnStuck, RestartPolicy, Role};

use super::{LEASE_MS, Release};

/// Sends a user's request with a new id, prints a refusal, and lets the hosts work.
macro_rules! ask {
    ($release:ident.$method:ident($request:ident { $($field:ident $(: $value:expr)?),* $(,)? })) => {{
        $release.requests += 1;
        #[allow(clippy::needless_update, clippy::useless_conversion, reason = "it depends on the request")]
        #[allow(clippy::let_and_return, reason = "a field may be given by its name alone")]
        let request = v1::$request {
            request_id: format!("r{}", $release.requests),
            $($field: Into::into({ $(let $field = $value;)? $field }),)*
            ..Default::default()
        };
        if let Err(status) = $release.user.$method(request).await {
            println!("{}: {:?} {}", stringify!($method), status.code(), status.message());
        }
        $release.run(400).await;
    }};
}

pub mod level_4;

fn disk(volume: &str) -> v1::VmDisk {
    v1::VmDisk {
        volume: volume.into(),
        ..Default::default()
    }
}

/// A highly available VM.
fn vm(name: &str, volumes: &[&str]) -> v1::VmSpec {
    v1::VmSpec {
        name: name.into(),
        vcpus: 1,
        memory_mib: 64,
        kernel: "probe".into(),
        restart: RestartPolicy::OnFailure.into(),
        disks: volumes.iter().copied().map(disk).collect(),
        ..Default::default()
    }
}

fn pinned(name: &str, host: &str) -> v1::VmSpec {
    v1::VmSpec {
        host: host.into(),
        ..vm(name, &[])
    }
}

fn nat_network() -> v1::Network {
    v1::Network {
        name: "nat".into(),
        kind: NetworkKind::Vxlan.into(),
        vni: 8,
        subnet: "10.8.0.0/24".into(),
        gateway: "10.8.0.1".into(),
        nat: true,
        ..Default::default()
    }
}

impl Release {
    async fn create(&mut self, spec: v1::VmSpec) {
        let r = self;
        ask!(r.create_vm(CreateVmRequest { spec, start: true }));
    }

    async fn create_volume(&mut self, name: &str) {
        let volume = v1::Volume {
            name: name.into(),
            pool: "default".into(),
            size_bytes: 1 << 20,
            ..Default::default()
        };
        let r = self;
        ask!(r.create_volume(CreateVolumeRequest { volume }));
    }

    /// Silences these hosts until they are declared down.
    async fn lose(&mut self, hosts: &[usize]) {
        for at in hosts {
            self.hosts[*at].is_silent = true;
        }
        self.run(LEASE_MS + 1_000).await;
    }

    /// The silent hosts return, one after the other.
    async fn recover(&mut self) {
        while let Some(host) = self.hosts.iter_mut().find(|host| host.is_silent) {
            host.is_silent = false;
            self.run(400).await;
        }
    }

    /// Lets the hosts complete their jobs, including follow-up jobs.
    async fn finish_jobs(&mut self) {
        for _ in 0..3 {
            for host in &mut self.hosts {
                host.finish_jobs().await;
            }
            self.run(500).await;
        }
    }

    fn set_completing(&mut self, completes: bool) {
        for host in &mut self.hosts {
            host.completes = completes;
        }
    }
}

pub async fn daily_work(r: &mut Release) {
    r.run(2_000).await;
    devices_and_migrations(r).await;
    snapshots(r).await;
    drains(r).await;
    administration(r).await;
    commands_of_level_2(r).await;
}

async fn commands_of_level_2(r: &mut Release) {
    for host in &mut r.hosts {
        host.spec.pools.push("fast".into());
        host.spec.supports_volume_moves = true;
        host.register().await;
    }
    r.create(vm("shop", &[])).await;
    ask!(r.update_vm(UpdateVmRequest {
        vm: "shop",
        set_labels: ["team=web".to_owned()],
        priority: v1::VmPriority::High
    }));
    for force in [false, true] {
        ask!(r.restart_vm(RestartVmRequest { name: "shop", force }));
    }
    r.create_volume("moved").await;
    ask!(r.move_volume(MoveVolumeRequest {
        name: "moved",
        pool: "fast"
    }));
    ask!(r.cancel_volume_move(CancelVolumeMoveRequest { name: "moved" }));
    ask!(r.add_pool(AddPoolRequest {
        name: "ceph",
        conf: "/etc/ceph/ceph.conf",
        keyring: "/etc/ceph/keyring",
        rbd_pool: "vms"
    }));
    ask!(r.remove_pool(RemovePoolRequest { name: "ceph" }));
    ask!(r.revoke_certificates(RevokeCertificatesRequest { subject: "user/ada" }));
}

async fn devices_and_migrations(r: &mut Release) {
    let network = v1::Network {
        name: "net".into(),
        kind: NetworkKind::Vxlan.into(),
        vni: 7,
        subnet: "10.7.0.0/24".into(),
        ..Default::default()
    };
    let nic = v1::VmNic {
        network: "net".into(),
        ..Default::default()
    };
    ask!(r.create_network(CreateNetworkRequest { network }));
    r.create(vm("web", &[])).await;
    r.create(vm("web", &[])).await;
    ask!(r.migrate_vm(MigrateVmRequest { vm: "web" }));
    r.set_completing(false);
    ask!(r.migrate_vm(MigrateVmRequest { vm: "web" }));
    ask!(r.cancel_migration(CancelMigrationRequest { id: "m2" }));
    ask!(r.shutdown_vm(ShutdownVmRequest {
        name: "web",
        force_after_ms: 1_u64
    }));
    r.run(1_500).await;
    r.set_completing(true);
    ask!(r.attach_nic(AttachNicToVmRequest { vm: "web", nic }));
    ask!(r.delete_network(DeleteNetworkRequest { name: "net" }));
    ask!(r.detach_nic(DetachNicFromVmRequest {
        vm: "web",
        nic: "net"
    }));
    ask!(r.delete_network(DeleteNetworkRequest { name: "net" }));
    ask!(r.start_vm(StartVmRequest { name: "web" }));
    for code in ["vmm_died", "guest_reset"] {
        r.run(1_500).await;
        for host in &mut r.hosts {
            host.fail("web", code).await;
        }
        r.run(1_000).await;
    }
}

/// Records snapshot commands, ending with a restore over a volume that another VM has written to.
async fn snapshots(r: &mut Release) {
    r.create_volume("data").await;
    r.create(vm("db", &["data"])).await;
    ask!(r.create_snapshot(CreateSnapshotRequest {
        vm: "db",
        name: "first"
    }));
    ask!(r.restore_vm(RestoreVmRequest {
        vm: "db",
        snapshot: "first",
        clone: "copy"
    }));
    ask!(r.delete_vm(DeleteVmRequest { name: "copy" }));
    ask!(r.stop_vm(StopVmRequest { name: "db" }));
    ask!(r.change_vm(ChangeVmRequest {
        vm: "db",
        memory_mib: 128_u64
    }));
    ask!(r.detach_disk(DetachDiskFromVmRequest {
        vm: "db",
        volume: "data"
    }));
    r.set_completing(false);
    ask!(r.restore_vm(RestoreVmRequest {
        vm: "db",
        snapshot: "first"
    }));
    ask!(r.stop_vm(StopVmRequest { name: "db" }));
    r.set_completing(true);
    ask!(r.detach_disk(DetachDiskFromVmRequest {
        vm: "db",
        volume: "data"
    }));
    r.create(vm("other", &["data"])).await;
    ask!(r.delete_vm(DeleteVmRequest { name: "other" }));
    ask!(r.restore_vm(RestoreVmRequest {
        vm: "db",
        snapshot: "first"
    }));
    ask!(r.delete_snapshot(DeleteSnapshotRequest {
        vm: "db",
        name: "first"
    }));
    r.create_volume("spare").await;
    ask!(r.resize_volume(ResizeVolumeRequest {
        name: "spare",
        size_bytes: 2_u64 << 20
    }));
    ask!(r.delete_volume(DeleteVolumeRequest {
        name: "spare",
        remove_content: true
    }));
    ask!(r.attach_disk(AttachDiskToVmRequest {
        vm: "web",
        disk: disk("data")
    }));
}

/// Records drain commands. The last drain shuts down two VMs, which a user stops and deletes meanwhile.
async fn drains(r: &mut Release) {
    ask!(r.cordon_host(CordonHostRequest {
        name: "host2",
        reason: "repair"
    }));
    ask!(r.uncordon_host(UncordonHostRequest { name: "host2" }));
    for host in ["host1", "host2"] {
        ask!(r.drain_host(DrainHostRequest { name: host }));
        r.run(1_000).await;
        ask!(r.restore_host(RestoreHostRequest { name: host }));
    }
    r.create(pinned("stopped", "host3")).await;
    r.create(pinned("deleted", "host3")).await;
    r.set_completing(false);
    ask!(r.drain_host(DrainHostRequest { name: "host3" }));
    ask!(r.abort_drain(AbortDrainRequest { name: "host3" }));
    ask!(r.drain_host(DrainHostRequest {
        name: "host3",
        within_ms: 1_u64,
        on_stuck: OnStuck::Stop
    }));
    r.run(1_000).await;
    ask!(r.delete_vm(DeleteVmRequest { name: "deleted" }));
    ask!(r.create_vm(CreateVmRequest {
        spec: vm("deleted", &[])
    }));
    ask!(r.stop_vm(StopVmRequest { name: "stopped" }));
    r.set_completing(true);
    r.run(1_000).await;
    ask!(r.restore_host(RestoreHostRequest { name: "host3" }));
}

async fn administration(r: &mut Release) {
    let policy = v1::Policy {
        failures_to_tolerate: 1,
        ..Default::default()
    };
    let viewer = v1::RoleBinding {
        role: Role::Viewer.into(),
        ..Default::default()
    };
    let user = v1::User {
        name: "ada".into(),
        roles: vec![viewer],
        ..Default::default()
    };
    let token = v1::Token {
        user: "ada".into(),
        ..Default::default()
    };
    ask!(r.set_policy(SetPolicyRequest { policy }));
    ask!(r.set_host_labels(SetHostLabelsRequest {
        name: "host1",
        set: ["rack=a".to_owned()]
    }));
    ask!(r.set_vm_availability(SetVmAvailabilityRequest {
        vm: "web",
        restart: RestartPolicy::Never
    }));
    ask!(r.create_user(CreateUserRequest { user }));
    ask!(r.create_token(CreateTokenRequest { token }));
    ask!(r.delete_user(DeleteUserRequest { name: "ada" }));
}

/// Records a failover, a host takeover, a reboot, and three simultaneous losses of all hosts.
pub async fn lost_hosts(r: &mut Release) {
    r.run(2_000).await;
    for name in ["a", "b", "c", "d"] {
        r.create(vm(name, &[])).await;
    }
    r.create(v1::VmSpec {
        restart: RestartPolicy::Never.into(),
        ..pinned("alone", "host4")
    })
    .await;
    r.lose(&[0]).await;
    r.hosts[0].spec.installation = "f".repeat(32);
    r.hosts[0].desired = v1::HostDesired::default();
    r.recover().await;
    r.lose(&[3]).await;
    ask!(r.confirm_host_off(ConfirmHostOffRequest { name: "host4" }));
    r.hosts[3].spec.boot_id = "boot-2".into();
    r.hosts[3].desired = v1::HostDesired::default();
    r.recover().await;
    for _ in 0..3 {
        r.lose(&[0, 1, 2, 3]).await;
        r.recover().await;
    }
    ask!(r.release_host(ReleaseHostRequest { name: "host2" }));
    ask!(r.start_vm(StartVmRequest { name: "a" }));
    ask!(r.migrate_vm(MigrateVmRequest { vm: "a", to: "host3" }));
    r.lose(&[0]).await;
    ask!(r.remove_host(RemoveHostRequest { name: "host1" }));
}

/// Takes a backup, then moves the volume of VM "one" to VM "two". `None` if the release has no backups.
pub async fn outdated_backup(r: &mut Release) -> Option<Vec<u8>> {
    r.run(2_000).await;
    r.create_volume("db").await;
    r.create(vm("one", &["db"])).await;
    r.create(vm("kept", &[])).await;
    let backup = r.user.get_backup(v1::GetBackupRequest::default()).await.ok()?;
    ask!(r.delete_vm(DeleteVmRequest { name: "one" }));
    r.create(vm("two", &["db"])).await;
    ask!(r.migrate_vm(MigrateVmRequest { vm: "kept" }));
    r.run(1_000).await;
    Some(backup.into_inner().state)
}

/// Restores the backup. One host stays silent until the recovery has ended.
pub async fn restore(r: &mut Release, backup: Vec<u8>) {
    r.hosts.iter_mut().for_each(|host| host.is_silent = true);
    r.run(2_000).await;
    ask!(r.restore_cluster(RestoreClusterRequest {
        total: backup.len() as u64,
        data: backup
    }));
    r.hosts[..3].iter_mut().for_each(|host| host.is_silent = false);
    ask!(r.start_vm(StartVmRequest { name: "kept" }));
    ask!(r.end_recovery(EndRecoveryRequest { machines_off: true }));
    r.recover().await;
    r.run(2_500).await;
    ask!(r.stop_vm(StopVmRequest { name: "two" }));
}

/// Gives the hosts all abilities of feature level 3, and starts the VM "web" of a team.
async fn prepare_level_3(r: &mut Release) {
    r.run(2_000).await;
    for host in &mut r.hosts {
        host.spec = v1::HostSpec {
            pools: vec!["default".into(), "fast".into()],
            device_model: 12,
            nat: "ok".into(),
            firewall: "ok".into(),
            supports_volume_moves: true,
            supports_transfers: true,
            supports_disk_snapshots: true,
            supports_guest_options: true,
            supports_backups: true,
            supports_network_options: true,
            ..host.spec.clone()
        };
        host.register().await;
    }
    r.create_volume("data").await;
    r.create(v1::VmSpec {
        labels: vec!["team=web".into()],
        ..vm("web", &["data"])
    })
    .await;
}

/// The commands of feature level 3, on hosts that support them.
pub async fn operations(r: &mut Release) {
    prepare_level_3(r).await;
    limits(r).await;
    clones_and_moves(r).await;
    firewall(r).await;
    vm_backups(r).await;
    ask!(r.start_vm(StartVmRequest { name: "web" }));
    ask!(r.fence_host(FenceHostRequest { name: "host4" }));
    ask!(r.shutdown_cluster(ShutdownClusterRequest {
        force_after_ms: 1_000_u64
    }));
    r.run(2_000).await;
    ask!(r.start_cluster(StartClusterRequest {}));
    r.run(2_000).await;
}

async fn limits(r: &mut Release) {
    let limit = v1::IoLimitsChange {
        operations_per_s: Some(5_000),
        ..Default::default()
    };
    ask!(r.update_vm(UpdateVmRequest {
        vm: "web",
        autostart: true,
        io_limits: [limit]
    }));
    ask!(r.update_settings(UpdateSettingsRequest {
        lease_ms: 4_000_u64,
        team_images: true
    }));
    ask!(r.set_host_bandwidth(SetHostBandwidthRequest {
        name: "host1",
        bandwidth_mib_s: 100_u64
    }));
    ask!(r.set_quota(SetQuotaRequest {
        label: "team=web",
        vcpus: 1_u64
    }));
    ask!(r.clone_vm(CloneVmRequest {
        vm: "web",
        clone: "beyond-quota"
    }));
    ask!(r.delete_quota(DeleteQuotaRequest { label: "team=web" }));
    ask!(r.send_nmi(SendNmiRequest { name: "web" }));
}

async fn clones_and_moves(r: &mut Release) {
    ask!(r.clone_vm(CloneVmRequest {
        vm: "web",
        clone: "copy"
    }));
    r.finish_jobs().await;
    ask!(r.stop_vm(StopVmRequest { name: "copy" }));
    ask!(r.rename_vm(RenameVmRequest {
        name: "copy",
        new_name: "shop"
    }));
    ask!(r.rename_volume(RenameVolumeRequest {
        name: "copy-data",
        new_name: "shop-data"
    }));
    ask!(r.move_vm(MoveVmRequest {
        vm: "shop",
        to: "host3",
        pool: "fast"
    }));
    r.finish_jobs().await;
    ask!(r.stop_vm(StopVmRequest { name: "web" }));
    ask!(r.create_snapshot(CreateSnapshotRequest {
        vm: "web",
        name: "cold",
        disks_only: true
    }));
    r.finish_jobs().await;
    ask!(r.move_snapshot(MoveSnapshotRequest {
        vm: "web",
        name: "cold",
        pool: "fast"
    }));
    r.finish_jobs().await;
    for cancels in [false, true] {
        ask!(r.begin_operation(BeginOperationRequest {
            kind: "vm-import",
            vm: "imported",
            idle_timeout_ms: 60_000_u32
        }));
        let listed = r.user.list_operations(v1::ListOperationsRequest::default()).await;
        let id = listed.unwrap().into_inner().operations.remove(0).id;
        match cancels {
            true => ask!(r.cancel_operation(CancelOperationRequest { id })),
            false => ask!(r.end_operation(EndOperationRequest { id })),
        }
    }
}

async fn firewall(r: &mut Release) {
    let network = nat_network();
    let nic = v1::VmNic {
        network: "nat".into(),
        ..Default::default()
    };
    let forward = v1::PortForward {
        port: 8_080,
        vm: "web".into(),
        vm_port: 80,
        ..Default::default()
    };
    let allowing = |service: &str| v1::FirewallPolicy {
        name: "web".into(),
        vms: "team=web".into(),
        inbound: Some(v1::FirewallRules {
            rules: vec![v1::FirewallRule {
                service: service.into(),
                peers: vec!["192.0.2.0/24".into()],
            }],
        }),
        ..Default::default()
    };
    let bridge = v1::HostBridge {
        network: "lan".into(),
        interface: "br0".into(),
    };
    ask!(r.create_network(CreateNetworkRequest { network }));
    ask!(r.attach_nic(AttachNicToVmRequest { vm: "web", nic }));
    ask!(r.set_nic(SetNicRequest {
        vm: "web",
        nic: "nat",
        link_down: true
    }));
    ask!(r.add_port_forward(AddPortForwardRequest {
        network: "nat",
        forward
    }));
    ask!(r.remove_port_forward(RemovePortForwardRequest {
        network: "nat",
        port: 8_080_u32
    }));
    ask!(r.create_firewall_policy(CreateFirewallPolicyRequest {
        policy: allowing("tcp/80")
    }));
    ask!(r.set_firewall_policy(SetFirewallPolicyRequest {
        policy: allowing("tcp/443")
    }));
    ask!(r.delete_firewall_policy(DeleteFirewallPolicyRequest { name: "web" }));
    let network = v1::Network {
        name: "lan".into(),
        kind: NetworkKind::Bridge.into(),
        ..Default::default()
    };
    ask!(r.create_network(CreateNetworkRequest { network }));
    ask!(r.set_host_bridges(SetHostBridgesRequest {
        name: "host1",
        set: [bridge]
    }));
}

/// Runs the backup commands. The controller needs `drover-backup` in the folder of its binary.
async fn vm_backups(r: &mut Release) {
    let folder = tempfile::tempdir().unwrap();
    let store = v1::BackupStore {
        name: "far".into(),
        url: folder.path().display().to_string(),
        cluster_backup_minutes: 60,
        ..Default::default()
    };
    let policy = v1::BackupPolicy {
        name: "nightly".into(),
        times: vec!["02:00".into()],
        ..Default::default()
    };
    ask!(r.add_backup_store(AddBackupStoreRequest {
        store,
        recovery_key: "7".repeat(64)
    }));
    ask!(r.set_backup_policy(SetBackupPolicyRequest { policy }));
    ask!(r.create_vm_backup(CreateVmBackupRequest { vm: "web" }));
    r.finish_jobs().await;
    ask!(r.delete_backup_policy(DeleteBackupPolicyRequest { name: "nightly" }));
    ask!(r.remove_backup_store(RemoveBackupStoreRequest { name: "far" }));
}
