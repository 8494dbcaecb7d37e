//! Defines a valid sample of each user command, with its expected effect. `conflicts` sends the samples during operations.

use drover_proto::v1::command::Kind;
use drover_proto::v1::{self, BackupSource, DrainPhase, HostSpec, VmPriority, VmSpec};
use drover_state::access::hash_secret;
use drover_state::levels::FEATURE_LEVEL;
use drover_state::limits::SILENCE_MS_MAX;
use drover_state::{State, drain_phase, occupies};

use crate::access::{join_tokens, publications, quotas};
use crate::backups::support::{
    MIB, add_store, attach_backup, back_up, backup_host, protect_backup, prune_backups, restore_as,
};
use crate::backups::tasks::set_policy;
use crate::ceph;
use crate::common::*;
use crate::hosts::drains::uncordon;
use crate::notifications::settings::{add_target, remove_target, silence, unsilence};
use crate::operations::steps::{begin_operation, cancel, clone_vm, end_operation, settle};
use crate::recovery::restore::formed_at_level;
use crate::storage::disk_snapshots::take_disks;
use crate::storage::following_volumes::move_vm;
use crate::storage::transfers::move_snapshot;
use crate::storage::trash;
use crate::storage::volume_moves::move_to;

/// Commands that only hosts and the leader send.
pub const INTERNAL: &str = "\
    InitCluster RegisterHost UpdateHost HostDown HostUp NoteUnreachable RaiseFeatureLevel Batch NoteDrain ExpireRuns
    NoteDataObstacle StopLeasedVms AdmitController AdoptHost EndSwitchOff OrderSwitchOff EndSwitchOn
    NoteBmcCheck NoteOutage NoteStrandedVm EvacuateVm BeginGracePeriod EndGracePeriod NoteControllers
    UseJoinToken NoteAction SetClock EndLeaseChange SetWitnesses OfferTerms ConfirmTerms AdvanceShutdown
    NoteHostProblem NotePoolSpace NoteHostLink NoteControllerLink CancelStart VmPending ReportVm
    AdvanceMigration CommitHandover FinishMigration ForceOffVm EndSnapshotMove ReportSnapshot BeginRestore
    ReportVolume ExpireOperation RecordImage ReportImageRemoval NoteClusterBackup AdvanceBackupPolicy
    ScheduleBackup StartBackupTask ReportBackupJob EndBackupTask EndDrain FailOverVm PlaceVm GatherVolumes
    DrainData NoteBackupStore AnnounceBackupProblems NoteCeph AdvanceCephGate RecordNotice RecordDelivery
    TrimTrash AdvanceMaintenance ReportUpdates";
/// Commands about controllers, certificates, lost hosts and cluster restores, none of which this cluster has.
pub const ELSEWHERE: &str = "\
    AddController ForgetController SetAuthority RevokeCertificates RevokeController FenceHost ConfirmHostOff
    RestoreCluster EndRecovery";

/// Builds a message from some of its fields.
macro_rules! message {
    ($name:ident $(, $field:ident: $value:expr)*) => {{
        #[allow(clippy::needless_update, clippy::useless_conversion, reason = "the macro serves all messages")]
        let message = drover_proto::v1::$name { $($field: $value.into(),)* ..Default::default() };
        message
    }};
}
pub(crate) use message;

/// A host that supports everything that the samples need.
pub fn able_host(name: &str) -> HostSpec {
    let mut spec = HostSpec {
        device_model: 12,
        nat: "ok".into(),
        firewall: "ok".into(),
        name_servers: vec!["10.0.0.53".into()],
        supports_transfers: true,
        supports_disk_snapshots: true,
        supports_network_options: true,
        supports_unplugged_nics: true,
        supports_cloud_init: true,
        supports_content_ids: true,
        ..backup_host(name)
    };
    spec.images
        .push(message!(Image, name: "debian", kind: "qcow2", disk_bytes: MIB));
    spec
}

fn forward(vm: &str, port: u32) -> Kind {
    let forward = message!(PortForward, port: port, vm: vm, vm_port: 443_u32);
    Kind::AddPortForward(message!(AddPortForwardRequest, network: "nat", forward: forward))
}

fn create_user(name: &str) -> Kind {
    let roles = vec![message!(RoleBinding, role: v1::Role::Viewer)];
    Kind::CreateUser(message!(CreateUserRequest, user: message!(User, name: name, roles: roles)))
}

fn create_token(secret: &str) -> Kind {
    Kind::CreateToken(
        message!(CreateToken, token: message!(Token, user: "ada", secret_hash: hash_secret(secret))),
    )
}

fn firewall_policy(name: &str, vms: &str) -> v1::FirewallPolicy {
    message!(FirewallPolicy, name: name, vms: vms, inbound: v1::FirewallRules::default())
}

fn start_maintenance(anew: bool) -> Kind {
    Kind::StartMaintenance(message!(StartMaintenance, asked: message!(StartMaintenanceRequest, anew: anew)))
}

/// vm1 runs on host1 with the volume `data`, a NIC with a port forward, and a balloon.
pub fn cluster_at(level: u32, change: impl FnOnce(&mut VmSpec)) -> Cluster {
    let mut c = formed_at_level("prod", 1_000, level);
    for host in ["host1", "host2", "host3"] {
        c.ok(Kind::RegisterHost(able_host(host)));
    }
    let mut spec = VmSpec {
        disks: vec![message!(VmDisk, volume: "data")],
        nics: vec![message!(VmNic, network: "nat")],
        balloon: v1::Balloon::On.into(),
        ..vm_spec("vm1")
    };
    change(&mut spec);
    let network = message!(Network, name: "nat", subnet: "10.9.0.0/24", nat: true);
    c.ok(Kind::CreateNetwork(message!(CreateNetwork, network: network)));
    c.ok(create_volume("data", "", MIB));
    c.ok(create_volume("spare", "", MIB));
    c.ok(Kind::CreateVm(message!(CreateVm, spec: spec, start: true)));
    c.ok(forward("vm1", 8443));
    c.run("vm1", "host1");
    c
}

/// A test cluster with the snapshot `old` and with every object that a sample changes or deletes.
pub fn cluster() -> Cluster {
    let mut c = cluster_at(FEATURE_LEVEL, |_| ());
    for kind in [
        create_network("side", 9, ""),
        create_user("ada"),
        create_token("first"),
        quotas::quota([9, 0, 0]),
        create_network("open", 95, ""),
        publications::publish("network/open", &["team=web"]),
        add_target("old"),
        silence("host/host3", "", SILENCE_MS_MAX),
        ceph::pools::add(|_| ()),
        Kind::CreateFirewallPolicy(
            message!(CreateFirewallPolicyRequest, policy: firewall_policy("db", "tier=db")),
        ),
        create_volume("lost", "", MIB),
        delete_volume("lost"),
        create_volume("junk", "", MIB),
        delete_volume("junk"),
        take_disks("vm1", "old"),
        start_maintenance(false),
        Kind::PauseMaintenance(message!(PauseMaintenanceRequest)),
    ] {
        c.ok(kind);
    }
    settle(&mut c);
    c
}

/// What must be true after an accepted command, once all work has ended.
pub enum Effect {
    Holds(Box<dyn Fn(&State) -> bool>),
    /// The configuration that resulted from the command is still in place.
    Configures,
    /// The operation that the command has started succeeds.
    Succeeds,
    /// The command is a signal, which leaves nothing to check.
    Signals,
}
use Effect::{Configures, Signals, Succeeds};

pub type Sample = (Kind, Effect);

fn holds(check: impl Fn(&State) -> bool + 'static) -> Effect {
    Effect::Holds(Box::new(check))
}

/// All samples. `id` is the operation in progress, and `source` a backup of vm1.
pub fn samples(state: &State, id: &str, source: &BackupSource) -> Vec<Sample> {
    let mut all = of_cluster(state, id, source);
    all.extend(["vm1", "vm2"].into_iter().flat_map(|vm| of_vm(vm, source)));
    all.extend(
        ["data", "spare", "new", "vm2-data"]
            .into_iter()
            .flat_map(of_volume),
    );
    all.extend(["host1", "host2"].into_iter().flat_map(of_host));
    all
}

#[rustfmt::skip]
fn of_vm(vm: &'static str, source: &BackupSource) -> Vec<Sample> {
    let is = |check: fn(&v1::Vm) -> bool| holds(move |state| state.vm(vm).is_some_and(check));
    let has = |check: fn(&VmSpec) -> bool| holds(move |state| state.vm(vm).and_then(|vm| vm.spec.as_ref()).is_some_and(check));
    let is_off = || holds(move |state| !state.vm(vm).is_some_and(occupies));
    let limits = message!(IoLimitsChange, operations_per_s: 100_u64);
    vec![
        (create(vm), has(|spec| spec.disks.is_empty())),
        (start(vm), is(occupies)),
        (stop(vm), is_off()),
        (Kind::ShutdownVm(message!(ShutdownVm, name: vm)), is_off()),
        (restart_vm(vm, true, 0), is(occupies)),
        (delete(vm), holds(move |state| state.vm(vm).is_none())),
        (Kind::SendNmi(message!(SendNmiRequest, name: vm)), Signals),
        (Kind::RenameVm(message!(RenameVmRequest, name: vm, new_name: "renamed")), holds(|state| state.vm("renamed").is_some())),
        (update(vm, |asked| asked.vcpus = 2), has(|spec| spec.vcpus == 2)),
        (update(vm, |asked| asked.protected = Some(true)), has(|spec| spec.protected)),
        (update(vm, |asked| asked.cmdline = Some("quiet".into())), has(|spec| spec.cmdline == "quiet")),
        (update(vm, |asked| (asked.set_labels, asked.autostart, asked.io_limits) = (vec!["a=b".into()], Some(true), vec![limits])),
            has(|spec| spec.labels == ["a=b"] && spec.autostart && spec.disk_limits.is_some())),
        (Kind::ChangeVm(message!(ChangeVmRequest, vm: vm, memory_mib: 128_u64)), has(|spec| spec.memory_mib == 128)),
        (Kind::SetVmMemory(message!(SetVmMemory, vm: vm, memory_mib: 128_u64)), has(|spec| spec.memory_target_mib == 128)),
        (Kind::SetVmAvailability(message!(SetVmAvailabilityRequest, vm: vm, priority: VmPriority::High)),
            has(|spec| spec.priority() == VmPriority::High)),
        (attach_disk(vm, "spare"), has(|spec| spec.disks.iter().any(|disk| disk.volume == "spare"))),
        (detach_disk(vm, "data"), has(|spec| spec.disks.iter().all(|disk| disk.volume != "data" || disk.detach_revision > 0))),
        (Kind::AttachNic(message!(AttachNic, vm: vm, nic: message!(VmNic, network: "side"))),
            has(|spec| spec.nics.iter().any(|nic| nic.network == "side"))),
        (Kind::DetachNic(message!(DetachNic, vm: vm, nic: "nat")), has(|spec| spec.nics.iter().all(|nic| nic.detach_revision > 0))),
        (Kind::SetNic(message!(SetNicRequest, vm: vm, nic: "nat", ip: "10.9.0.99".to_owned())),
            has(|spec| spec.nics.iter().any(|nic| nic.ip == "10.9.0.99"))),
        (forward(vm, if vm == "vm1" { 9441 } else { 9442 }), Configures),
        (plan(vm, "host3"), Succeeds),
        (move_vm(vm, "host3", "fast"), Succeeds),
        (take(vm, "another"), Succeeds),
        (clone_vm(vm, "twin"), Succeeds),
        (back_up(vm), Succeeds),
        (attach_backup(source, vm), Succeeds),
    ]
}

#[rustfmt::skip]
fn of_volume(name: &'static str) -> Vec<Sample> {
    let has = |check: fn(&v1::Volume) -> bool| holds(move |state| state.volume(name).is_some_and(check));
    vec![
        (create_volume(name, "", 3 * MIB), has(|volume| volume.size_bytes == 3 * MIB)),
        (Kind::ResizeVolume(message!(ResizeVolume, name: name, size_bytes: 2 * MIB)), has(|volume| volume.size_bytes == 2 * MIB)),
        (move_to(name, "fast"), has(|volume| volume.pool == "fast")),
        (Kind::CancelVolumeMove(message!(CancelVolumeMoveRequest, name: name)), Signals),
        (Kind::RenameVolume(message!(RenameVolumeRequest, name: name, new_name: "renamed")),
            holds(|state| state.volume("renamed").is_some())),
        (Kind::SetVolumeBackup(message!(SetVolumeBackupRequest, name: name, excluded: true)), has(|volume| volume.backup_excluded)),
        (Kind::SetVolumeProtection(message!(SetVolumeProtectionRequest, name: name, protected: true)), has(|volume| volume.protected)),
        (delete_volume(name), holds(move |state| state.volume(name).is_none())),
    ]
}

#[rustfmt::skip]
fn of_host(name: &'static str) -> Vec<Sample> {
    let is = |check: fn(&v1::Host) -> bool| holds(move |state| state.host(name).is_some_and(check));
    vec![
        (Kind::DrainHost(message!(DrainHostRequest, name: name, with_data: name == "host2")),
            is(|host| drain_phase(host) == DrainPhase::Empty)),
        (Kind::AbortDrain(message!(AbortDrainRequest, name: name)), is(|host| drain_phase(host) == DrainPhase::Aborted)),
        (Kind::CordonHost(message!(CordonHostRequest, name: name)), is(|host| host.cordon.is_some())),
        (uncordon(name), is(|host| host.cordon.is_none())),
        (Kind::RestoreHost(message!(RestoreHostRequest, name: name)), is(|host| host.cordon.is_none())),
        (Kind::ReleaseHost(message!(ReleaseHostRequest, name: name)), Signals),
        (Kind::RemoveHost(message!(RemoveHostRequest, name: name)), holds(move |state| state.host(name).is_none())),
    ]
}

#[rustfmt::skip]
fn of_cluster(state: &State, id: &str, source: &BackupSource) -> Vec<Sample> {
    let backup = source.backup.clone().unwrap();
    let token = without_audit(state).tokens.remove(0).id;
    let bridge = message!(HostBridge, network: "dmz", interface: "br1");
let found = message!(PoolVolume, pool: "default", name: "found", files: [message!(PoolFile, size_bytes: MIB)]);
    let adoption = message!(AdoptVolumeRequest, pool: "default", data: "found");
    vec![
        (restore("vm1", "old", ""), Succeeds),
        (restore("vm1", "old", "twin"), Succeeds),
        (move_snapshot("old", "fast"), Succeeds),
        (move_snapshot("a", "fast"), Succeeds),
        (drop_snapshot("vm1", "a"), Succeeds),
        (restore_as(source, ""), Succeeds),
        (restore_as(source, "twin"), Succeeds),
        (prune_backups(source), Succeeds),
        (protect_backup(source), Succeeds),
        (Kind::VerifyVmBackups(message!(VerifyVmBackups, asked: message!(VerifyVmBackupsRequest, vm: "vm1"), uuid: &backup.uuid)), Succeeds),
        (Kind::DeleteVmBackup(message!(DeleteVmBackup, asked: message!(DeleteVmBackupRequest, vm: "vm1"), backup: backup)), Succeeds),
        (Kind::AdoptVolume(message!(AdoptVolume, asked: adoption, name: "found", found: found)),
            holds(|state| state.volume("found").is_some())),
        (trash::undelete("lost", ""), holds(|state| state.volume("lost").is_some())),
        (trash::empty("junk"), Signals),
        (Kind::ShutdownCluster(message!(ShutdownClusterRequest)), holds(|state| state.shutdown().is_none())),
        (Kind::StartCluster(message!(StartClusterRequest)), Signals),
        (begin_operation("vm-import"), Signals),
        (end_operation(id, None), Signals),
        (cancel(id), Signals),
        (abort(id, "", drover_proto::Code::Cancelled), Signals),
        (Kind::RequestPostCopy(message!(RequestPostCopy, id: id)), Signals),
        (start_maintenance(true), Signals),
        (Kind::PauseMaintenance(message!(PauseMaintenanceRequest)), Signals),
        (Kind::ResumeMaintenance(message!(ResumeMaintenanceRequest)), Signals),
        (Kind::AbortMaintenance(message!(AbortMaintenanceRequest)), Signals),
        (Kind::ReportMaintenanceCommand(message!(ReportMaintenanceCommandRequest)), Signals),
        (Kind::SetMaintenanceSchedule(message!(SetMaintenanceScheduleRequest, schedule: message!(MaintenanceSchedule, time: "03:00"))), Configures),
        (create_network("more", 11, ""), Configures),
        (delete_network("side"), Configures),
        (Kind::SetNetwork(message!(SetNetworkRequest, name: "nat", isolate: true)), Configures),
        (Kind::RemovePortForward(message!(RemovePortForwardRequest, network: "nat", port: 8443_u32)), Configures),
        (Kind::CreateFirewallPolicy(message!(CreateFirewallPolicyRequest, policy: firewall_policy("app", "tier=app"))), Configures),
        (Kind::SetFirewallPolicy(message!(SetFirewallPolicyRequest, policy: firewall_policy("db", "tier=sql"))), Configures),
        (Kind::DeleteFirewallPolicy(message!(DeleteFirewallPolicyRequest, name: "db")), Configures),
        (Kind::SetHostLabels(message!(SetHostLabelsRequest, name: "host1", set: ["rack=a".to_owned()])), Configures),
        (Kind::SetHostBmc(message!(SetHostBmcRequest, name: "host1", url: "http://bmc1")), Configures),
        (Kind::SetHostBandwidth(message!(SetHostBandwidthRequest, name: "host1", bandwidth_mib_s: 100_u64)), Configures),
        (Kind::SetHostBridges(message!(SetHostBridgesRequest, name: "host1", set: [bridge])), Configures),
        (Kind::SetPolicy(message!(SetPolicyRequest, policy: message!(Policy, balance: true))), Configures),
        (Kind::UpdateSettings(message!(UpdateSettingsRequest, team_images: true)), Configures),
        (ceph::pools::add(|pool| (pool.name, pool.rbd_pool) = ("ceph2".into(), "more".into())), Configures),
        (Kind::RemovePool(message!(RemovePoolRequest, name: "ceph1")), Configures),
        (ceph::support::join(3, ceph::support::osd(3, v1::CephPhase::Ready)), Configures),
        (ceph::support::remove_disk(3, |_| ()), Configures),
        (add_store(|_, store| (store.name, store.url) = ("near".into(), "rest:https://near.example/vms".into())), Configures),
        (Kind::RemoveBackupStore(message!(RemoveBackupStoreRequest, name: "far")), Configures),
        (set_policy(|policy| (policy.name, policy.store) = ("weekly".into(), "near".into())), Configures),
        (Kind::DeleteBackupPolicy(message!(DeleteBackupPolicyRequest, name: "nightly")), Configures),
        (add_target("new"), Configures),
        (remove_target("old"), Configures),
        (silence("host/host1", "", SILENCE_MS_MAX), Configures),
        (unsilence("host/host3", None), Configures),
        (create_user("bob"), Configures),
        (create_token("second"), Configures),
        (Kind::RevokeToken(message!(RevokeTokenRequest, id: token)), Configures),
        (Kind::ChangeUser(message!(ChangeUserRequest, name: "ada", disabled: true)), Configures),
        (Kind::DeleteUser(message!(DeleteUserRequest, name: "ada")), Configures),
        (join_tokens::join_token("secret", 1), Configures),
        (publications::publish("network/open", &["team=db"]), Configures),
        (publications::withdraw("network/open", "team=web"), Configures),
        (quotas::quota([5, 0, 0]), Configures),
        (Kind::DeleteQuota(message!(DeleteQuotaRequest, label: "team=web")), Configures),
    ]
}
