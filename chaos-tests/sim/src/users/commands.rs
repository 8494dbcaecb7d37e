//! The commands that users send by themselves, one entry for each method of the service `Controller`.

use drover_proto::v1::{self, DrainPhase, NetworkKind, RestartPolicy, Role, SnapshotPhase, VmState};
use drover_state::access::{Permissions, list_tokens, list_users, new_secret};
use drover_state::{drain_phase, occupies};

use super::choices::{
    Choices, boot_device, boot_mode, copy_options, host_name, migration_policy, migration_policy_change,
    name, pool_name, rule, sometimes, team_label, witness_choice,
};
use super::client::Request;
use crate::bmc;
use crate::checks::USER_SNAPSHOT;
use crate::cluster::cluster;
use crate::host::{BRIDGE, ISO};
use crate::kernel::random::{self, between, chance, one_of};
use crate::pools;
use crate::shape::has_firewall;

/// A command.
pub struct Command {
    /// The method.
    pub method: &'static str,
    /// How often it is sent, compared with the others.
    pub weight: u64,
    /// Makes a request with the given id, if there is something that it can be about.
    pub make: fn(&Choices<'_>, String) -> Option<Request>,
}

impl Command {
    /// Whether the state remembers the request's id.
    pub fn keeps_id(&self) -> bool {
        !["ImportImage", "JoinCluster"].contains(&self.method)
    }
}

/// An entry whose request is one message with a `request_id`; fields that are left out have their defaults.
macro_rules! command {
    ($method:literal, $weight:literal, |$of:pat_param| $([$($lets:tt)*])? let $name:ident = $value:expr; $($rest:tt)*) => {
        command!($method, $weight, |$of| [$($($lets)*)? let $name = $value;] $($rest)*)
    };
    ($method:literal, $weight:literal, |$of:pat_param| $([$($lets:tt)*])? $message:ident { $($field:ident: $set:expr),* $(,)? } $(.$then:ident())?) => {
        Command {
            method: $method,
            weight: $weight,
            make: |$of, request_id| {
                $($($lets)*)?
                #[allow(clippy::needless_update, reason = "some entries name all fields")]
                let message = v1::$message { request_id, $($field: $set,)* ..Default::default() };
                Some(Request::new(message)$(.$then())?)
            },
        }
    };
}
pub(super) use command;

const IMAGE: &str = "extra";
const IMAGE_BYTES: &[u8] = b"an initrd";
/// The secret of every join token.
const JOIN_SECRET: [u8; 32] = [7; 32];

fn viewer() -> Vec<v1::RoleBinding> {
    vec![v1::RoleBinding {
        role: Role::Viewer.into(),
        vms: sometimes(50, "team=a".to_owned()),
    }]
}

fn other_policy(policy: RestartPolicy) -> i32 {
    let other = match policy {
        RestartPolicy::OnFailure => one_of([RestartPolicy::Never, RestartPolicy::Never, RestartPolicy::Auto]),
        RestartPolicy::Auto => one_of([RestartPolicy::Never, RestartPolicy::OnFailure]),
        RestartPolicy::Never | RestartPolicy::Unspecified => RestartPolicy::OnFailure,
    };
    other.into()
}

fn cloud_init() -> v1::CloudInitChange {
    v1::CloudInitChange {
        set: Some(v1::CloudInit {
            user_data: sometimes(50, name("#!/bin/sh\necho ", 3)).into_bytes(),
            hostname: name("guest", 2),
            ..Default::default()
        }),
        ..Default::default()
    }
}

fn network() -> v1::Network {
    let number = one_of([0, 0, 1, 2]);
    if number == 0 {
        return v1::Network {
            name: BRIDGE.to_owned(),
            kind: NetworkKind::Bridge.into(),
            ..Default::default()
        };
    }
    v1::Network {
        name: format!("n{number}"),
        kind: NetworkKind::Vxlan.into(),
        vni: number,
        subnet: format!("10.{number}.0.0/24"),
        nat: chance(if has_firewall() { 80 } else { 40 }),
        ..Default::default()
    }
}

fn user(of: &Choices<'_>) -> Option<String> {
    random::pick(&list_users(of.0)).map(|user| user.name.clone())
}

fn trash_entry(of: &Choices<'_>) -> Option<v1::TrashEntry> {
    random::pick(&of.0.list_trash(&Permissions::of_certificate())).cloned()
}

/// All commands.
#[rustfmt::skip]
pub const COMMANDS: &[Command] = &[
    // VMs.
    command!("CreateVm", 8, |of| CreateVmRequest { spec: Some(of.new_vm()?), start: chance(90) }),
    command!("StartVm", 10, |of| StartVmRequest { name: of.vm(|vm| vm.state() != VmState::Running)? }),
    command!("StopVm", 5, |of| StopVmRequest { name: of.vm(|vm| vm.desired_running || chance(30))? }),
    command!("ShutdownVm", 2, |of| ShutdownVmRequest { name: of.running_vm()?, force_after_ms: one_of([0, 2_000, 8_000]) }),
    command!("RestartVm", 5, |of| let force = chance(40);
        RestartVmRequest { name: of.vm(|vm| vm.desired_running)?, force: force, force_after_ms: if force { 0 } else { one_of([0, 2_000, 8_000]) } }),
    command!("SendNmi", 1, |of| SendNmiRequest { name: of.running_vm()? }),
    command!("DeleteVm", 4, |of| DeleteVmRequest { name: of.vm(|_| true)?, purge: chance(25) }),
    command!("RenameVm", 3, |of| RenameVmRequest { name: of.vm(|vm| !occupies(vm))?, new_name: of.new_vm_name()? }),
    command!("SetVmAvailability", 12, |of| let spec = of.spec(|_| true)?;
        SetVmAvailabilityRequest { vm: spec.name.clone(), restart: other_policy(spec.restart()), priority: one_of([0, 1, 3]) }),
    command!("SetVmMemory", 1, |of| SetVmMemoryRequest { vm: of.running_vm()?, memory_mib: one_of([64, 128]) }),
    command!("ChangeVm", 2, |of| ChangeVmRequest {
        vm: of.vm(|vm| !vm.desired_running || chance(30))?, memory_mib: one_of([0, 0, 256]), host: chance(40).then(|| sometimes(50, host_name())),
        clear_rules: chance(50), rules: sometimes(20, vec![rule()]), set_labels: sometimes(30, team_label()),
    }),
    command!("UpdateVm", 4, |of| let spec = of.spec(|_| true)?;
        let offline = if of.0.vm(&spec.name).is_some_and(occupies) { 3 } else { 40 };
        UpdateVmRequest {
            vm: spec.name.clone(), restart: sometimes(50, other_policy(spec.restart())), priority: one_of([0, 1, 3]),
            autostart: chance(25).then_some(!spec.autostart), migration_policy: chance(25).then(migration_policy_change),
            memory_target_mib: chance(30).then(|| one_of([0, 64, 128])), set_labels: sometimes(30, team_label()),
            note: chance(15).then(|| sometimes(80, name("note\n", 3))),
            protected: chance(if spec.protected { 60 } else { 8 }).then_some(!spec.protected),
            memory_mib: sometimes(offline, 256), cpu_profile: sometimes(offline, "baseline".to_owned()),
            cmdline: chance(offline).then(|| name("try=", 3)), clear_cloud_init: chance(offline), cloud_init: chance(offline).then(cloud_init),
            boot: if spec.kernel.is_empty() { sometimes(offline, boot_mode()) } else { 0 },
            boot_once: (spec.firmware().is_some() && chance(30)).then(|| one_of([0, 1, boot_device(spec)])),
            boot_order: sometimes(if spec.firmware().is_some() { 15 } else { 0 }, vec![one_of([1, boot_device(spec)])]),
            boot_disk: sometimes(if spec.kernel.is_empty() { 25 } else { 0 }, spec.guest_disks().last().map(|disk| disk.volume.clone()).unwrap_or_default()),
            cdrom: chance(if spec.cd_drive { 70 } else { offline / 3 }).then(|| if spec.cdrom.is_empty() { ISO } else { "" }.to_owned()),
        }),
    command!("AttachDisk", 4, |of| AttachDiskToVmRequest { vm: of.vm(|_| true)?, disk: Some(of.new_disk()?) }),
    command!("DetachDisk", 4, |of| let disk = of.volume(|volume| !volume.vms.is_empty())?;
        DetachDiskFromVmRequest { vm: disk.vms.first()?.clone(), volume: disk.name }),
    // Withdraws a pending detach.
    command!("AttachDisk", 4, |of| let spec = of.spec(|vm| vm.spec.iter().flat_map(|spec| &spec.disks).any(|disk| disk.detach_revision > 0))?;
        AttachDiskToVmRequest { vm: spec.name.clone(), disk: spec.disks.iter().find(|disk| disk.detach_revision > 0).cloned() }),
    command!("AttachNic", 1, |of| AttachNicToVmRequest { vm: of.vm(|_| true)?, nic: Some(of.new_nic()?) }),
    command!("DetachNic", 1, |of| let spec = of.spec(|vm| vm.spec.as_ref().is_some_and(|spec| !spec.nics.is_empty()))?;
        DetachNicFromVmRequest { vm: spec.name.clone(), nic: spec.nics.first()?.mac.clone() }),
    // Migrations.
    command!("MigrateVm", 10, |of| let upgrade = chance(15); let to = host_name();
        MigrateVmRequest {
            vm: of.running_vm()?, upgrade: upgrade, pool: sometimes(15, pools::any_of(&to)),
            to: if upgrade { String::new() } else { sometimes(60, to) },
            options: Some(v1::MigrationOptions { allow_postcopy: !upgrade && chance(35), deadline_ms: sometimes(15, between(200, 5_000)), ..Default::default() }),
            overrides: (!upgrade && chance(20)).then(migration_policy), balancing: chance(10),
        }),
    command!("MoveVm", 3, |of| let to = host_name();
        MoveVmRequest { vm: of.vm(|vm| !occupies(vm))?, pool: sometimes(if pools::has_local() { 30 } else { 80 }, pools::any_of(&to)), to: sometimes(70, to) }),
    command!("CancelMigration", 4, |of| CancelMigrationRequest { id: of.migration(|_| true)? }),
    command!("PostcopyMigration", 6, |of| PostcopyMigrationRequest { id: of.migration(|migration| migration.options.is_some_and(|options| options.allow_postcopy))? }),
    // Snapshots.
    command!("CreateSnapshot", 4, |of| CreateSnapshotRequest { vm: of.vm_to_copy()?, name: name(USER_SNAPSHOT, one_of([2, 99])), disks_only: chance(25) }),
    command!("DeleteSnapshot", 2, |of| let snapshot = of.snapshot(|_| true)?;
        DeleteSnapshotRequest { vm: snapshot.vm.clone(), name: snapshot.id.clone() }),
    command!("MoveSnapshot", 2, |of| let snapshot = of.snapshot(|snapshot| snapshot.phase() == SnapshotPhase::Ready && snapshot.name.starts_with(USER_SNAPSHOT))?;
        MoveSnapshotRequest { vm: snapshot.vm.clone(), name: snapshot.id.clone(), pool: pools::other_than(&snapshot.pool)?.to_owned() }),
    command!("RestoreVm", 5, |of| let snapshot = of.snapshot(|snapshot| snapshot.phase() == SnapshotPhase::Ready)?;
        let is_stopped = of.0.vm(&snapshot.vm).is_some_and(|vm| !vm.desired_running);
        let clone = if is_stopped && chance(85) { String::new() } else { of.new_vm_name()? };
        RestoreVmRequest { vm: snapshot.vm.clone(), snapshot: snapshot.id.clone(), disks_only: chance(20), new_addresses: !clone.is_empty(), pool: sometimes(if clone.is_empty() { 0 } else { 20 }, pool_name()), copy_options: copy_options().filter(|_| !clone.is_empty()), clone: clone }),
    command!("CloneVm", 4, |of| CloneVmRequest { vm: of.vm_to_copy()?, clone: of.new_vm_name()?, waits_for_host: chance(30), pool: sometimes(20, pool_name()), copy_options: copy_options() }),
    // Volumes, networks and images.
    command!("CreateVolume", 2, |of| CreateVolumeRequest { volume: Some(of.new_volume()?) }),
    command!("ResizeVolume", 2, |of| let volume = of.volume(|_| true)?;
        ResizeVolumeRequest { size_bytes: volume.size_bytes + (16 << 20), name: volume.name }),
    command!("MoveVolume", 9, |of| let volume = if chance(35) { of.volume(|volume| !volume.vms.is_empty())? } else { of.idle_volume()? };
        MoveVolumeRequest { pool: pools::other_than(&volume.pool)?.to_owned(), name: volume.name }),
    command!("CancelVolumeMove", 1, |of| CancelVolumeMoveRequest { name: of.volume(|volume| volume.moving.is_some())?.name }),
    command!("RenameVolume", 2, |of| RenameVolumeRequest { name: of.idle_volume()?.name, new_name: of.new_volume_name()? }),
    command!("SetVolumeProtection", 1, |of| let volume = of.volume(|volume| volume.protected).or_else(|| of.volume(|_| true))?;
        SetVolumeProtectionRequest { protected: !volume.protected, name: volume.name }),
    command!("DeleteVolume", 2, |of| let remove_content = chance(75);
        DeleteVolumeRequest { name: of.free_volume()?.name, remove_content: remove_content, purge: remove_content && chance(30) }),
    command!("RestoreFromTrash", 6, |of| let entry = trash_entry(of)?;
        let new_name = if entry.kind() == v1::TrashKind::Vm { of.new_vm_name() } else { of.new_volume_name() };
        RestoreFromTrashRequest { name: if chance(70) { entry.id } else { entry.name }, new_name: sometimes(30, new_name.unwrap_or_default()) }),
    command!("EmptyTrash", 1, |of| EmptyTrashRequest { name: sometimes(80, trash_entry(of)?.id) }),
    command!("UpdateSettings", 1, |_| UpdateSettingsRequest { trash_retention_ms: Some(one_of([0, 5_000, 30_000, 3_600_000])) }),
    // No simulated host reaches the Ceph of these pools, so they stay empty.
    command!("AddPool", 1, |_| AddPoolRequest { name: name("ceph", 2), conf: "/ceph.conf".to_owned(), rbd_pool: "vms".to_owned(), keyring: "/keyring".to_owned() }),
    command!("RemovePool", 1, |_| RemovePoolRequest { name: name("ceph", 2) }),
    command!("CreateNetwork", 1, |_| CreateNetworkRequest { network: Some(network()), no_isolate: !has_firewall() || chance(30) }),
    command!("SetNetwork", 1, |of| SetNetworkRequest { name: of.network()?, dns: Some(v1::TextList { values: vec![name("10.9.9.", 3)] }) }),
    command!("DeleteNetwork", 1, |of| DeleteNetworkRequest { name: of.network()? }),
    Command { method: "ImportImage", weight: 1, make: |_, _| Some(image_import(IMAGE)) },
    command!("DeleteImage", 1, |_| DeleteImageRequest { name: IMAGE.to_owned() }),
    // Hosts.
    command!("CordonHost", 1, |_| CordonHostRequest { name: host_name() }),
    command!("UncordonHost", 2, |of| UncordonHostRequest { name: of.host(|host| host.cordon.is_some())? }),
    command!("DrainHost", 3, |_| DrainHostRequest { name: host_name(), within_ms: between(2_000, 20_000), on_stuck: one_of([1, 2, 3]), with_data: pools::has_local() && chance(50) }),
    command!("AbortDrain", 2, |of| AbortDrainRequest { name: of.host(|host| drain_phase(host) == DrainPhase::Moving)? }),
    command!("RestoreHost", 4, |of| RestoreHostRequest { name: of.host(|host| host.drain.is_some())?, none: chance(15) }),
    command!("FenceHost", 2, |of| FenceHostRequest { name: of.host(|host| host.unreachable.is_some())? }),
    command!("ReleaseHost", 1, |of| ReleaseHostRequest { name: of.host(|host| host.quarantined_ms != 0)? }),
    command!("SetHostLabels", 1, |_| SetHostLabelsRequest { name: host_name(), set: vec![one_of(["rack=a", "rack=b"]).to_owned()] }),
    command!("SetHostBandwidth", 2, |_| SetHostBandwidthRequest { name: host_name(), bandwidth_mib_s: one_of([0, 200, 2_000]) }),
    command!("SetHostBmc", 1, |_| let host = host_name();
        SetHostBmcRequest { url: bmc::url_of(&host), name: host, user: "root".to_owned(), password: "secret".to_owned() }),
    command!("RemoveHost", 1, |of| RemoveHostRequest { name: of.host(|_| true).filter(|_| of.0.hosts().count() > 4)? }),
    Command { method: "ConfirmHostOff", weight: 4, make: confirm_host_off },
    // The cluster.
    command!("SetPolicy", 1, |_| SetPolicyRequest { policy: Some(v1::Policy { failures_to_tolerate: one_of([0, 1, 2]), enforce: chance(30), balance: chance(50) }) }),
    command!("UpdateSettings", 2, |_| UpdateSettingsRequest {
        lease_ms: chance(70).then(|| one_of([3_500, 5_000, 12_000])), start_delay_ms: chance(40).then(|| one_of([0, 3_000])),
        team_images: chance(30).then(|| chance(70)),
        migration_policy: chance(50).then(migration_policy_change),
    }),
    CHOOSE_WITNESSES,
    command!("UpdateSettings", 1, |_| UpdateSettingsRequest { fence_after_ms: Some(one_of([0, 10_000, 15_000])) }),
    command!("ShutdownCluster", 1, |_| ShutdownClusterRequest { force_after_ms: chance(50).then(|| one_of([1_000, 4_000]))? }),
    command!("StartCluster", 4, |of| let _shutdown = of.0.shutdown()?;
        StartClusterRequest {}),
    command!("StepDown", 1, |_| StepDownRequest {}),
    command!("SetAuthority", 1, |_| let ca = &cluster().identities.ca;
        SetAuthorityRequest { authority: Some(v1::Authority { certificate: ca.cert_pem().to_owned(), key: ca.key_pem(), ..Default::default() }) }),
    // Those in use must keep working: the administrator's own, a member's, and the only CA.
    command!("RevokeCertificates", 1, |_| RevokeCertificatesRequest { subject: one_of(["user/u1", "monitor/m1", "controller/c9", "controller/c2", "user/admin", "ca"]).to_owned() }),
    command!("CreateJoinToken", 1, |_| CreateJoinTokenRequest { secret: new_secret(JOIN_SECRET), address: "10.0.0.1:7443".to_owned(), uses: 3 }),
    Command { method: "JoinCluster", weight: 1, make: join_cluster },
    // Notification targets and silences.
    command!("SetNotifyTarget", 2, |of| let target = name("t", 2);
        SetNotifyTargetRequest {
            replace: of.0.notify_target(&target).is_ok(), name: target, url: Some(name("https://hooks.invalid/", 2)),
            severity: Some(one_of([v1::Severity::Warning, v1::Severity::Critical]).into()), heartbeat_ms: Some(sometimes(25, 10_000)),
        }),
    command!("RemoveNotifyTarget", 1, |_| RemoveNotifyTargetRequest { name: name("t", 2) }),
    command!("SetSilence", 1, |_| SetSilenceRequest {
        subject: format!("host/{}", host_name()), kind: sometimes(50, "host_down".to_owned()), duration_ms: between(1_000, 120_000),
    }),
    command!("DeleteSilences", 1, |of| DeleteSilencesRequest { subject: random::pick(&of.0.silences(0).collect::<Vec<_>>())?.subject.clone() }),
    // Users. They have no passwords, because hashing is slow.
    command!("CreateUser", 1, |_| CreateUserRequest { user: Some(v1::User { name: name("u", 2), roles: viewer(), ..Default::default() }) }),
    command!("ChangeUser", 1, |of| ChangeUserRequest { name: user(of)?, set_roles: true, roles: viewer(), disabled: Some(chance(30)) }),
    command!("DeleteUser", 1, |of| DeleteUserRequest { name: user(of)? }),
    command!("CreateToken", 1, |of| CreateTokenRequest { token: Some(v1::Token { user: user(of)?, ..Default::default() }), secret: secret() }),
    command!("RevokeToken", 1, |of| RevokeTokenRequest { id: random::pick(&list_tokens(of.0, ""))?.id.clone() }),
    command!("SetQuota", 2, |_| SetQuotaRequest {
        label: team_label().remove(0), vcpus: one_of([None, Some(0), Some(3), Some(8)]),
        memory_mib: one_of([None, Some(0), Some(1_024), Some(4_096)]), storage_mib: one_of([None, Some(0), Some(128), Some(2_048)]),
    }),
    command!("DeleteQuota", 1, |_| DeleteQuotaRequest { label: team_label().remove(0) }),
    command!("LogIn", 1, |_| LogInRequest {
        name: "u3".to_owned(), secret: secret(), from: "10.0.8.1".to_owned(),
        sso: Some(v1::SingleSignOn { subject: "https://sso.example u3".to_owned(), roles: viewer() }),
    }.by_controller()),
];

/// Changes the choice of witnesses.
#[rustfmt::skip]
pub const CHOOSE_WITNESSES: Command = command!("UpdateSettings", 2, |_| UpdateSettingsRequest { witnesses: Some(witness_choice()) });

/// Adds a vCPU, mostly to a running VM. At its maximum, a stopped VM goes back to one vCPU instead.
#[rustfmt::skip]
pub const ADD_VCPU: &Command = &command!("UpdateVm", 1, |of|
    let spec = of.spec(|vm| vm.spec.as_ref().is_some_and(|spec| spec.max_vcpus != 0))?;
    UpdateVmRequest { vm: spec.name.clone(), vcpus: spec.vcpus.checked_rem(spec.max_vcpus)? + 1 });

/// Adds or removes the guest agent's port of a stopped VM.
#[rustfmt::skip]
pub const SET_GUEST_AGENT: &Command = &command!("UpdateVm", 1, |of|
    UpdateVmRequest { vm: of.vm(|vm| !occupies(vm))?, guest_agent: Some(chance(60)) });

/// Changes the I/O limits of a VM or of its first disk or NIC, sometimes to an invalid rate.
#[rustfmt::skip]
pub const LIMIT_IO: &Command = &command!("UpdateVm", 1, |of|
    let spec = of.spec(|_| true)?;
    let nic = chance(40);
    let first = if nic { spec.nics.first().map(|nic| &nic.mac) } else { spec.disks.first().map(|disk| &disk.volume) };
    UpdateVmRequest { vm: spec.name.clone(), io_limits: vec![v1::IoLimitsChange {
        nic, device: sometimes(50, first.cloned().unwrap_or_default()), operations_per_s: Some(one_of([0, 1, 100, 5_000])),
        bandwidth_mib_s: one_of([None, Some(0), Some(50)]), burst_s: one_of([None, Some(10)]),
    }] });

/// Takes a snapshot of only disks with any freeze policy.
#[rustfmt::skip]
pub const FREEZE: &Command = &command!("CreateSnapshot", 1, |of|
    CreateSnapshotRequest { vm: of.vm_to_copy()?, name: name(USER_SNAPSHOT, 99), disks_only: true, freeze: one_of([0, 1, 2]) });

/// The entry of [`COMMANDS`] for a method.
pub fn command_for(method: &str) -> &'static Command {
    let command = COMMANDS.iter().find(|command| command.method == method);
    command.expect("the table has it")
}

fn secret() -> String {
    new_secret(std::array::from_fn(|_| random::below(256).to_le_bytes()[0]))
}

/// The request that imports a small image.
pub fn image_import(name: &str) -> Request {
    let first = v1::ImportImageRequest {
        name: name.to_owned(),
        ..Default::default()
    };
    let data = v1::ImportImageRequest {
        data: IMAGE_BYTES.into(),
        ..Default::default()
    };
    let last = v1::ImportImageRequest {
        blake3: blake3::hash(IMAGE_BYTES).to_string(),
        bytes: IMAGE_BYTES.len() as u64,
        finished: true,
        ..Default::default()
    };
    Request::stream(&[first, data, last])
}

/// The user tells the truth: otherwise VMs may run twice, as the manual says.
fn confirm_host_off(_: &Choices<'_>, request_id: String) -> Option<Request> {
    let servers = cluster().servers.iter();
    let off: Vec<_> = servers
        .filter(|server| !server.is_on() && !server.was_copied())
        .collect();
    let server = random::pick(&off)?;
    let name = server.name.to_owned();
    Some(Request::new(v1::ConfirmHostOffRequest { request_id, name }).while_off(vec![server.power_off()]))
}

fn join_cluster(_: &Choices<'_>, _: String) -> Option<Request> {
    let secret = new_secret(JOIN_SECRET);
    let hash = drover_state::access::hash_secret(&secret);
    let request = v1::JoinClusterRequest {
        token_id: hash.iter().take(6).map(|byte| format!("{byte:02x}")).collect(),
        secret,
        name: name("new", 2),
        host_request: cluster().identities.signing_request.der().to_vec(),
        ..Default::default()
    };
    Some(Request::new(request).by_controller())
}
