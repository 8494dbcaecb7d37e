//! Invariants of random logs: a VM runs on at most one host, epochs rise by one, capacity is respected, phases only
//! advance, rejected commands change nothing, and replicas are equal with or without a state snapshot in between.

use std::collections::{BTreeMap, BTreeSet};

use crate::common::*;
use crate::hosts::unreachable::{HEARD, MISSING, fence, note_unreachable};
use crate::operations::steps::{begin_operation, cancel, clone_vm};
use drover_proto::Code;
use drover_proto::text::Messages;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    AbortDrainRequest, AttachDisk, AttachNic, Balloon, BootMode, CancelStart, CloudInit, CloudInitChange,
    Command, DeleteVolume, DetachDisk, DetachNic, DrainHostRequest, EndDrain, FailOverVm, ForceOffVm,
    HostSpec, Image, MigrationPhase, NoteDrain, RaiseFeatureLevel, ReportSnapshotRequest, ReportVmRequest,
    ReportVolumeRequest, RestartPolicy, RestoreHostRequest, Snapshot, SnapshotPhase, SnapshotUpdate,
    UncordonHostRequest, UpdateVmRequest, VmDevice, VmDeviceState, VmDevices, VmDisk, VmNic, VmState,
    VolumeUpdate,
};
use drover_state::levels::{FEATURE_LEVEL, FIRMWARE, IDENTITIES, TYPED_REASONS};
use drover_state::{
    State, apply, broken_references, desired, epoch_of, grants, host_of, into_result, is_committed, occupies,
};
use proptest::prelude::*;

const HOSTS: [&str; 3] = ["host1", "host2", "host3"];
const VOLUMES: [&str; 3] = ["vol1", "vol2", "vol3"];
/// The test networks as (name, VNI, subnet). "lan" has four assignable addresses, and "net" has none.
const NETWORKS: [(&str, u32, &str); 3] = [
    ("lan", 0, "10.1.0.0/29"),
    ("net", 5, ""),
    ("wide", 6, "10.2.0.0/16"),
];
/// The number of most recent snapshots that a step can refer to.
const SNAPSHOTS: usize = 4;
const VMS: [&str; 4] = ["vm1", "vm2", "vm3", "vm4"];

/// One random step. Epochs are relative to the VM's epoch, and migrations to the newest migration.
#[derive(Clone, Debug)]
enum Step {
    Create(usize, u64, Vec<(usize, bool)>, Vec<(usize, u8)>),
    CreateNetwork(usize),
    DeleteNetwork(usize),
    /// Creates a volume, from an image if the flag is set.
    CreateVolume(usize, u64, bool),
    DeleteVolume(usize, bool),
    /// A host's import report, for the current or another content id, with success or failure.
    Filled(usize, usize, bool, bool),
    Start(usize),
    Stop(usize),
    /// Restarts a VM, by force if the flag is set.
    Restart(usize, bool),
    ForceOff(usize),
    Update(usize, UpdateVmRequest),
    /// The run fails with this code.
    Fails(usize, Code),
    Delete(usize),
    Place(usize, usize, i64),
    Pending(usize),
    Report(usize, Option<usize>, i64, VmState),
    Plan(usize, Option<usize>),
    Upgrade(usize, Option<usize>),
    Advance(u64, MigrationPhase),
    Commit(u64, i64),
    Abort(u64, bool),
    Finish(u64),
    AttachDisk(usize, usize),
    AttachNic(usize, usize),
    DetachDisk(usize, prop::sample::Index),
    DetachNic(usize, prop::sample::Index),
    /// A device report: the VM, a bitmask of occupied slots, and the number of revisions by which the VMM lags.
    Has(usize, u32, u64),
    Down(usize),
    Unreachable(usize, Option<Code>),
    Fence(usize),
    RaiseLevel,
    CancelStart(usize, i64),
    ShutdownCluster,
    AdvanceShutdown,
    StartCluster,
    FailOver(usize, usize, i64),
    Up(usize, bool),
    Take(usize),
    Told(usize, i64, bool),
    Drop(usize),
    Restore(usize, Option<usize>, bool),
    Begin(usize, i64),
    Removed(usize),
    CloneVm(usize, usize),
    BeginOperation,
    /// Cancels the active operation with this index, counted from the oldest.
    Cancel(usize),
    /// The leader times out a waiting operation.
    Expire,
    /// A drain command for a host, from a user or from the leader.
    Drain(usize, usize, DrainStep),
}

#[derive(Clone, Copy, Debug)]
enum DrainStep {
    Begin,
    Abort,
    Restore,
    Uncordon,
    Stuck,
    Stops,
    Stays,
    Ended,
}

fn step() -> impl Strategy<Value = Step> {
    let vm = 0..VMS.len();
    let host = 0..HOSTS.len();
    let skew = prop_oneof![6 => Just(0_i64), 1 => Just(-1), 1 => Just(1), 1 => Just(2)];
    let reported = prop_oneof![
        4 => Just(VmState::Running),
        1 => Just(VmState::Paused),
        1 => Just(VmState::Failed),
        2 => Just(VmState::Stopped),
    ];
    let phase = prop_oneof![
        3 => Just(MigrationPhase::Preparing),
        3 => Just(MigrationPhase::PreCopy),
        1 => Just(MigrationPhase::Committed),
    ];
    let back = prop_oneof![5 => Just(0_u64), 1 => 1..4_u64];
    prop_oneof![
        3 => (
            vm.clone(),
            100..700_u64,
            prop::collection::vec((0..VOLUMES.len(), any::<bool>()), 0..3),
            prop::collection::vec((0..NETWORKS.len(), 0..20_u8), 0..4),
        )
            .prop_map(|(v, m, d, n)| Step::Create(v, m, d, n)),
        3 => (0..NETWORKS.len()).prop_map(Step::CreateNetwork),
        1 => (0..NETWORKS.len()).prop_map(Step::DeleteNetwork),
        3 => (0..VOLUMES.len(), 0..4_u64, prop::bool::weighted(0.4))
            .prop_map(|(v, size, image)| Step::CreateVolume(v, size, image)),
        1 => (0..VOLUMES.len(), any::<bool>()).prop_map(|(v, removes)| Step::DeleteVolume(v, removes)),
        3 => (host.clone(), 0..VOLUMES.len(), prop::bool::weighted(0.8), prop::bool::weighted(0.8))
            .prop_map(|(h, v, this, filled)| Step::Filled(h, v, this, filled)),
        1 => vm.clone().prop_map(Step::Start),
        1 => vm.clone().prop_map(Step::Stop),
        3 => (vm.clone(), any::<bool>()).prop_map(|(v, force)| Step::Restart(v, force)),
        1 => vm.clone().prop_map(Step::ForceOff),
        4 => (vm.clone(), settings()).prop_map(|(v, asked)| Step::Update(v, asked)),
        4 => (vm.clone(), boot_options()).prop_map(|(v, asked)| Step::Update(v, asked)),
        2 => (vm.clone(), prop::sample::select(vec![Code::UefiNeeded, Code::FirmwareNeeded, Code::GuestReset]))
            .prop_map(|(v, code)| Step::Fails(v, code)),
        1 => vm.clone().prop_map(Step::Delete),
        5 => (vm.clone(), host.clone(), skew.clone()).prop_map(|(v, h, s)| Step::Place(v, h, s)),
        4 => (vm.clone(), host.clone(), skew.clone()).prop_map(|(v, h, s)| Step::FailOver(v, h, s)),
        1 => vm.clone().prop_map(Step::Pending),
        6 => (vm.clone(), prop::option::weighted(0.2, host.clone()), skew.clone(), reported)
            .prop_map(|(v, h, s, r)| Step::Report(v, h, s, r)),
        4 => (vm.clone(), prop::option::of(host.clone())).prop_map(|(v, h)| Step::Plan(v, h)),
        4 => (vm.clone(), prop::option::weighted(0.1, host.clone())).prop_map(|(v, h)| Step::Upgrade(v, h)),
        3 => (vm.clone(), 0..VOLUMES.len()).prop_map(|(v, d)| Step::AttachDisk(v, d)),
        4 => (vm.clone(), 0..NETWORKS.len()).prop_map(|(v, n)| Step::AttachNic(v, n)),
        3 => (vm.clone(), any::<prop::sample::Index>()).prop_map(|(v, i)| Step::DetachDisk(v, i)),
        4 => (vm.clone(), any::<prop::sample::Index>()).prop_map(|(v, i)| Step::DetachNic(v, i)),
        6 => (vm, any::<u32>(), prop_oneof![3 => Just(0_u64), 1 => 1..3_u64])
            .prop_map(|(v, s, b)| Step::Has(v, s, b)),
        6 => (back.clone(), phase).prop_map(|(b, p)| Step::Advance(b, p)),
        4 => (back.clone(), skew).prop_map(|(b, s)| Step::Commit(b, s)),
        1 => (back.clone(), any::<bool>()).prop_map(|(b, c)| Step::Abort(b, c)),
        2 => back.prop_map(Step::Finish),
        4 => (0..VMS.len()).prop_map(Step::Take),
        3 => (0..SNAPSHOTS, prop_oneof![8 => Just(0_i64), 1 => Just(-1), 1 => Just(1)], prop::bool::weighted(0.8))
            .prop_map(|(s, e, done)| Step::Told(s, e, done)),
        1 => (0..SNAPSHOTS).prop_map(Step::Drop),
        4 => (0..SNAPSHOTS, prop::option::weighted(0.4, 0..VMS.len()), any::<bool>())
            .prop_map(|(s, v, anew)| Step::Restore(s, v, anew)),
        5 => (0..VMS.len(), prop_oneof![8 => Just(0_i64), 1 => Just(-1), 1 => Just(1)]).prop_map(|(v, e)| Step::Begin(v, e)),
        2 => host.clone().prop_map(Step::Removed),
        3 => (0..VMS.len(), 0..VMS.len()).prop_map(|(v, c)| Step::CloneVm(v, c)),
        1 => Just(Step::BeginOperation),
        2 => (0..2_usize).prop_map(Step::Cancel),
        1 => Just(Step::Expire),
        1 => host.clone().prop_map(Step::Down),
        1 => prop_oneof![
            3 => (host.clone(), prop::sample::select(vec![HEARD, MISSING, None])).prop_map(|(h, why)| Step::Unreachable(h, why)),
            1 => host.clone().prop_map(Step::Fence),
        ],
        1 => Just(Step::RaiseLevel),
        1 => (0..VMS.len(), -1..1_i64).prop_map(|(v, s)| Step::CancelStart(v, s)),
        9 => prop_oneof![1 => Just(Step::ShutdownCluster), 9 => Just(Step::AdvanceShutdown), 9 => Just(Step::StartCluster)],
        4 => (host.clone(), 0..VMS.len(), drain_step()).prop_map(|(h, v, s)| Step::Drain(h, v, s)),
        2 => (host, prop::bool::weighted(0.1)).prop_map(|(h, r)| Step::Up(h, r)),
    ]
}

/// Generates VM updates, most of them valid.
fn settings() -> impl Strategy<Value = UpdateVmRequest> {
    let text = |values: [&'static str; 3]| {
        prop::option::weighted(
            0.15,
            prop::sample::select(values.to_vec()).prop_map(str::to_owned),
        )
    };
    (
        prop::sample::select(vec![0_u64, 0, 0, 0, 128, 600, 5_000]),
        prop::option::of(prop::sample::select(vec![0_u64, 64, 96, 650])),
        prop::sample::select(vec![0_i32, 0, 1, 2]),
        0..5_i32,
        text(["probe", "", "broken"]),
        text(["team=a", "team=b", "no label"]),
        text(["web", "db", "a_b"]),
    )
        .prop_map(
            |(memory_mib, memory_target_mib, restart, priority, kernel, label, hostname)| UpdateVmRequest {
                memory_mib,
                memory_target_mib,
                restart,
                priority,
                kernel,
                set_labels: label.into_iter().collect(),
                cloud_init: hostname.map(|hostname| CloudInitChange {
                    set: Some(CloudInit {
                        hostname,
                        ..CloudInit::default()
                    }),
                    ..CloudInitChange::default()
                }),
                ..UpdateVmRequest::default()
            },
        )
}

/// Generates updates that replace the kernel with a boot mode, change the CD, or set `boot_once`.
fn boot_options() -> impl Strategy<Value = UpdateVmRequest> {
    let cdrom = prop::sample::select(vec!["setup.iso", "tools.iso", "", "probe"]).prop_map(str::to_owned);
    let options = (
        0..5_i32,
        prop::option::of(cdrom),
        prop::option::weighted(0.3, 0..3_i32),
    );
    options.prop_map(|(boot, cdrom, boot_once)| UpdateVmRequest {
        boot,
        kernel: (boot != 0).then(String::new),
        cdrom,
        boot_once,
        ..UpdateVmRequest::default()
    })
}

fn drain_step() -> impl Strategy<Value = DrainStep> {
    use DrainStep::{Abort, Begin, Ended, Restore, Stays, Stops, Stuck, Uncordon};
    prop::sample::select(vec![
        Begin, Begin, Abort, Restore, Uncordon, Stuck, Stops, Stays, Ended,
    ])
}

fn drain(host: usize, vm: usize, step: DrainStep) -> Kind {
    let (request_id, name) = (String::new(), HOSTS[host].to_owned());
    let note = |stops, stays| {
        Kind::NoteDrain(NoteDrain {
            host: HOSTS[host].into(),
            vm: VMS[vm].into(),
            reason: Some(drover_proto::ApiError::new(Code::NoHostFits, "it is stuck").into()),
            stops,
            stays,
        })
    };
    match step {
        DrainStep::Begin => Kind::DrainHost(DrainHostRequest {
            name,
            ..DrainHostRequest::default()
        }),
        DrainStep::Abort => Kind::AbortDrain(AbortDrainRequest { request_id, name }),
        DrainStep::Restore => Kind::RestoreHost(RestoreHostRequest {
            name,
            ..RestoreHostRequest::default()
        }),
        DrainStep::Uncordon => Kind::UncordonHost(UncordonHostRequest { request_id, name }),
        DrainStep::Stuck => note(false, false),
        DrainStep::Stops => note(true, false),
        DrainStep::Stays => note(false, true),
        DrainStep::Ended => Kind::EndDrain(EndDrain {
            host: name,
            reason: None,
        }),
    }
}

fn skewed(value: u64, skew: i64) -> u64 {
    value.saturating_add_signed(skew)
}

/// The snapshot `back` positions before the newest.
fn recent(state: &State, back: usize) -> Snapshot {
    let all: Vec<&Snapshot> = state.snapshots().collect();
    all.iter()
        .rev()
        .nth(back)
        .map(|snapshot| (*snapshot).clone())
        .unwrap_or_default()
}

fn spec(state: &State, vm: usize) -> drover_proto::v1::VmSpec {
    state
        .vm(VMS[vm])
        .and_then(|vm| vm.spec.clone())
        .unwrap_or_default()
}

/// Converts a step into a command for this state.
fn resolve(state: &State, step: &Step) -> Kind {
    let epoch = |vm: usize| state.vm(VMS[vm]).map_or(0, epoch_of);
    let newest = |back: u64| {
        let migration = state.migrations().rev().nth(usize::try_from(back).unwrap());
        migration.cloned().unwrap_or_default()
    };
    match *step {
        Step::Create(vm, memory_mib, ref disks, ref nics) => {
            let named = |(volume, reads): &(usize, bool)| {
                format!("{}{}", VOLUMES[*volume], if *reads { ":ro" } else { "" })
            };
            let disks: Vec<String> = disks.iter().map(named).collect();
            let disks: Vec<&str> = disks.iter().map(String::as_str).collect();
            let Kind::CreateVm(mut request) = create_with_disks(VMS[vm], &disks) else {
                unreachable!()
            };
            let spec = request.spec.as_mut().unwrap();
            spec.memory_mib = memory_mib;
            spec.set_balloon(Balloon::On);
            // Some NICs request addresses that are in use, or that the allocator will reach.
            let asked = |&(network, with): &(usize, u8)| {
                let (name, _, subnet) = NETWORKS[network];
                let mut nic = VmNic {
                    network: name.into(),
                    ..VmNic::default()
                };
                match with {
                    0..3 => nic.mac = format!("52:54:00:00:00:0{with}"),
                    3..7 if !subnet.is_empty() => nic.ip = subnet.replace("0/", &format!("{with}/")),
                    _ => {}
                }
                nic.ip = nic.ip.split('/').next().unwrap_or_default().into();
                nic
            };
            spec.nics = nics.iter().map(asked).collect();
            spec.set_restart(RestartPolicy::OnFailure);
            Kind::CreateVm(request)
        }
        Step::CreateVolume(volume, mib, of_image) => {
            let Kind::CreateVolume(mut create) = create_volume(VOLUMES[volume], "", mib << 20) else {
                unreachable!()
            };
            if of_image {
                create.volume.as_mut().unwrap().image = "debian".into();
            }
            Kind::CreateVolume(create)
        }
        Step::DeleteVolume(volume, remove_content) => Kind::DeleteVolume(DeleteVolume {
            name: VOLUMES[volume].into(),
            remove_content,
            purge: false,
        }),
        Step::Filled(host, volume, this, filled) => {
            let content = state
                .volume(VOLUMES[volume])
                .map_or(0, |volume| volume.content_id);
            let news = if filled {
                VolumeUpdate::Filled
            } else {
                VolumeUpdate::Failed
            };
            Kind::ReportVolume(ReportVolumeRequest {
                host: HOSTS[host].into(),
                volume: VOLUMES[volume].into(),
                content_id: if this { content } else { content + 1 },
                news: news.into(),
                ..ReportVolumeRequest::default()
            })
        }
        Step::CreateNetwork(network) => {
            let (name, vni, subnet) = NETWORKS[network];
            create_network(name, vni, subnet)
        }
        Step::DeleteNetwork(network) => delete_network(NETWORKS[network].0),
        Step::Start(vm) => start(VMS[vm]),
        Step::Stop(vm) => stop(VMS[vm]),
        Step::Restart(vm, force) => restart_vm(VMS[vm], force, 0),
        Step::ForceOff(vm) => Kind::ForceOffVm(ForceOffVm {
            vm: VMS[vm].into(),
            epoch: epoch(vm),
            shutdown: state.vm(VMS[vm]).map_or(0, |vm| vm.shutdown),
        }),
        Step::Update(vm, ref asked) => Kind::UpdateVm(UpdateVmRequest {
            vm: VMS[vm].into(),
            ..asked.clone()
        }),
        Step::Fails(vm, code) => {
            report_failure(state.vm(VMS[vm]).map_or("", host_of), VMS[vm], epoch(vm), code)
        }
        Step::Delete(vm) => delete(VMS[vm]),
        Step::Place(vm, host, skew) => place(VMS[vm], HOSTS[host], skewed(epoch(vm), skew)),
        Step::Drain(host, vm, step) => drain(host, vm, step),
        Step::CancelStart(vm, skew) => Kind::CancelStart(CancelStart {
            vm: VMS[vm].into(),
            epoch: skewed(epoch(vm), skew),
            message: "overdue".into(),
            stalled: false,
        }),
        Step::ShutdownCluster => Kind::ShutdownCluster(Default::default()),
        Step::AdvanceShutdown => Kind::AdvanceShutdown(Default::default()),
        Step::StartCluster => Kind::StartCluster(Default::default()),
        Step::RaiseLevel => Kind::RaiseFeatureLevel(RaiseFeatureLevel { level: FEATURE_LEVEL }),
        Step::FailOver(vm, host, skew) => Kind::FailOverVm(FailOverVm {
            vm: VMS[vm].into(),
            expected_epoch: skewed(epoch(vm), skew),
            host: HOSTS[host].into(),
            reason: None,
        }),
        Step::Pending(vm) => pending(VMS[vm], "waits"),
        Step::Report(vm, host, skew, reported) => {
            let at = host.map_or_else(|| state.vm(VMS[vm]).map_or("", host_of), |host| HOSTS[host]);
            report(at, VMS[vm], skewed(epoch(vm), skew), reported)
        }
        Step::Plan(vm, host) => plan(VMS[vm], host.map_or("", |host| HOSTS[host])),
        Step::Upgrade(vm, host) => {
            let at = host.map_or_else(|| state.vm(VMS[vm]).map_or("", host_of), |host| HOSTS[host]);
            upgrade(VMS[vm], at)
        }
        Step::Advance(back, phase) => {
            let migration = newest(back);
            let addr = match (phase, migration.is_upgrade()) {
                (MigrationPhase::PreCopy, true) => "local",
                (MigrationPhase::PreCopy, false) => "127.0.0.1:1",
                _ => "",
            };
            advance(&migration.id, phase, addr)
        }
        Step::Commit(back, skew) => {
            let migration = newest(back);
            commit(
                &migration.id,
                &migration.to,
                &migration.vm,
                skewed(migration.epoch, skew),
            )
        }
        Step::Abort(back, cancel) => abort(
            &newest(back).id,
            "",
            if cancel { Code::Cancelled } else { Code::LinkLost },
        ),
        Step::Finish(back) => finish(&newest(back).id, 1),
        Step::Take(vm) => take(VMS[vm], ""),
        Step::Told(back, skew, done) => {
            let of = recent(state, back);
            let said = if done {
                SnapshotUpdate::Done
            } else {
                SnapshotUpdate::Failed
            };
            news(&of.host, &of.id, skewed(of.epoch, skew), said)
        }
        Step::Drop(back) => drop_snapshot(&recent(state, back).vm, &recent(state, back).id),
        Step::Restore(back, clone, anew) => {
            let of = recent(state, back);
            match clone {
                Some(vm) if anew => clone_anew(&of.vm, &of.id, VMS[vm]),
                _ => restore(&of.vm, &of.id, clone.map_or("", |vm| VMS[vm])),
            }
        }
        Step::Begin(vm, skew) => {
            let known = state.vm(VMS[vm]);
            let number = known
                .and_then(|vm| vm.restore.as_ref())
                .map_or(0, |restore| restore.number);
            begin(
                known.map_or("", host_of),
                VMS[vm],
                skewed(epoch(vm), skew),
                number,
            )
        }
        Step::CloneVm(vm, clone) => clone_vm(VMS[vm], VMS[clone]),
        Step::BeginOperation => begin_operation("vm-import"),
        Step::Cancel(skipped) => {
            let operation = state.operations(true).into_iter().rev().nth(skipped);
            cancel(
                &operation
                    .map(|found| found.record(state, &|_| None).id)
                    .unwrap_or_default(),
            )
        }
        Step::Expire => {
            let (id, revision) = state.operations_with_limited_waits().pop().unwrap_or_default();
            Kind::ExpireOperation(drover_proto::v1::ExpireOperation {
                id,
                abandoned: false,
                revision,
            })
        }
        Step::Removed(host) => {
            let due = desired(state, HOSTS[host]).removals();
            Kind::ReportSnapshot(ReportSnapshotRequest {
                host: HOSTS[host].into(),
                news: SnapshotUpdate::Removed.into(),
                removal: due.into_iter().next(),
                ..ReportSnapshotRequest::default()
            })
        }
        Step::AttachDisk(vm, volume) => Kind::AttachDisk(AttachDisk {
            vm: VMS[vm].into(),
            disk: Some(VmDisk {
                volume: VOLUMES[volume].into(),
                ..VmDisk::default()
            }),
        }),
        Step::AttachNic(vm, network) => Kind::AttachNic(AttachNic {
            vm: VMS[vm].into(),
            nic: Some(VmNic {
                network: NETWORKS[network].0.into(),
                ..VmNic::default()
            }),
        }),
        Step::DetachDisk(vm, which) => {
            let disks = spec(state, vm).disks;
            let disk = (!disks.is_empty()).then(|| disks[which.index(disks.len())].volume.clone());
            Kind::DetachDisk(DetachDisk {
                vm: VMS[vm].into(),
                volume: disk.unwrap_or_default(),
            })
        }
        Step::DetachNic(vm, which) => {
            let nics = spec(state, vm).nics;
            let nic = (!nics.is_empty()).then(|| nics[which.index(nics.len())].mac.clone());
            Kind::DetachNic(DetachNic {
                vm: VMS[vm].into(),
                nic: nic.unwrap_or_default(),
            })
        }
        Step::Has(vm, slots, behind) => {
            let device = |slot| VmDevice {
                slot,
                state: VmDeviceState::Attached.into(),
                ..VmDevice::default()
            };
            let revision = spec(state, vm).devices_revision.saturating_sub(behind);
            Kind::ReportVm(ReportVmRequest {
                host: state.vm(VMS[vm]).map_or("", host_of).into(),
                vm: VMS[vm].into(),
                epoch: epoch(vm),
                state: VmState::Running.into(),
                devices: Some(VmDevices {
                    devices: (1..32)
                        .filter(|slot| slots >> slot & 1 == 1)
                        .map(device)
                        .collect(),
                    revision,
                    ..VmDevices::default()
                }),
                ..ReportVmRequest::default()
            })
        }
        Step::Unreachable(host, why) => note_unreachable(HOSTS[host], why),
        Step::Fence(host) => fence(HOSTS[host]),
        Step::Down(host) => host_down(HOSTS[host]),
        Step::Up(host, reboot) => host_up(HOSTS[host], if reboot { "boot-2" } else { "" }),
    }
}

/// Checks the invariants between consecutive states, and records all grants so far.
#[derive(Default)]
struct Watch {
    granted: BTreeMap<(String, u64), String>,
    highest: BTreeMap<String, u64>,
}

impl Watch {
    fn at_most_one_runner(&mut self, state: &State) {
        let mut now: BTreeMap<String, &str> = BTreeMap::new();
        for host in HOSTS {
            if let Some(known) = state.host(host) {
                assert!(known.unreachable.is_none() || state.host_is_up(host), "{known:?}");
                assert!(known.fenced_ms == 0 || known.unreachable.is_some(), "{known:?}");
            }
            for vm in grants(state, host) {
                assert_eq!(
                    now.insert(vm.vm.clone(), host),
                    None,
                    "{} is granted on two hosts",
                    vm.vm
                );
                let first = self
                    .granted
                    .entry((vm.vm.clone(), vm.epoch))
                    .or_insert_with(|| host.to_owned());
                assert_eq!(
                    first, host,
                    "{} epoch {} is granted on a second host",
                    vm.vm, vm.epoch
                );
                let highest = self.highest.entry(vm.vm.clone()).or_default();
                assert!(
                    vm.epoch >= *highest,
                    "{} is granted at an epoch that was left",
                    vm.vm
                );
                *highest = vm.epoch;
            }
        }
    }
}

fn epoch_monotonic(before: &State, after: &State) {
    for vm in after.vms() {
        let name = &vm.spec.as_ref().unwrap().name;
        let Some(was) = before.vm(name) else { continue };
        let (old, new) = (epoch_of(was), epoch_of(vm));
        assert!(new == old || new == old + 1, "{name}: epoch {old} -> {new}");
        assert!(
            new == old + 1 || host_of(was) == host_of(vm),
            "{name} moved without a new epoch"
        );
    }
}

/// During an upgrade, only the VMM with the placement's epoch has the grant.
fn upgrades_stay_on_their_host(before: &State, after: &State) {
    for migration in after.migrations().filter(|migration| migration.is_upgrade()) {
        let Some((was, now)) = before.vm(&migration.vm).zip(after.vm(&migration.vm)) else {
            continue;
        };
        if now.placement.as_ref().unwrap().started_by_migration == migration.id {
            assert_eq!(
                (host_of(now), epoch_of(now)),
                (migration.from.as_str(), migration.epoch)
            );
            assert!(
                epoch_of(was) == migration.epoch || host_of(was) == host_of(now),
                "{} moved by an upgrade",
                migration.vm
            );
        }
    }
}

/// A restarting VM has a run, is desired to run, and has a reason. Only a stop cancels the restart.
fn restarts_lead_to_the_next_run(before: &State, after: &State, step: &Step) {
    for vm in after.vms() {
        let name = &vm.spec.as_ref().unwrap().name;
        if vm.restarting {
            assert!(
                vm.desired_running && occupies(vm) && vm.reason.is_some(),
                "{vm:?}"
            );
        } else {
            assert!(vm.reason.iter().all(|why| why.code != "restarting"), "{vm:?}");
        }
        let Some(was) = before.vm(name) else { continue };
        let stops = matches!(
            step,
            Step::Stop(_) | Step::Delete(_) | Step::Drain(_, _, DrainStep::Stops)
        );
        if was.restarting && !vm.restarting && !stops {
            assert!(
                vm.desired_running && (epoch_of(vm) > epoch_of(was) || !occupies(vm)),
                "{vm:?}"
            );
        }
        if matches!(step, Step::Restart(..)) {
            assert_eq!(vm.desired_running, was.desired_running, "{name}");
        }
    }
}

/// The VM has every setting of an accepted update.
fn updates_are_whole(state: &State, asked: &UpdateVmRequest) {
    let spec = state.vm(&asked.vm).unwrap().spec.as_ref().unwrap();
    let hostname = |cloud: &CloudInit| cloud.hostname.clone();
    let new = asked.cloud_init.as_ref().and_then(|change| change.set.as_ref());
    let is_whole = [0, spec.memory_mib].contains(&asked.memory_mib)
        && [0, spec.restart].contains(&asked.restart)
        && [0, spec.priority].contains(&asked.priority)
        && asked
            .memory_target_mib
            .iter()
            .all(|mib| *mib % spec.memory_mib == spec.memory_target_mib)
        && asked.kernel.iter().all(|kernel| *kernel == spec.kernel)
        && asked.cdrom.iter().all(|cdrom| *cdrom == spec.cdrom)
        && asked
            .boot_once
            .iter()
            .all(|once| *once == spec.boot_once || spec.boots_directly())
        && asked.set_labels.iter().all(|label| spec.labels.contains(label))
        && (new.is_none() || new.map(hostname) == spec.cloud_init.as_ref().map(hostname));
    assert!(is_whole, "{asked:?} gave {spec:?}");
}

/// A VM has the devices that its boot mode needs. Its UEFI variables are its last disk and have no other use. Its CD
/// changes only together with the CD revision, which never decreases.
fn boot_devices_fit_the_mode(before: &State, after: &State) {
    for vm in after.vms() {
        let spec = vm.spec.as_ref().unwrap();
        assert!(
            after.feature_level() >= FIRMWARE || !spec.uses_boot_options(),
            "{spec:?}"
        );
        assert!(
            spec.cd_drive || spec.firmware().is_none() && spec.cdrom.is_empty(),
            "{spec:?}"
        );
        assert!(spec.boots_directly() || spec.kernel.is_empty(), "{spec:?}");
        assert!(
            spec.boot() != BootMode::Uefi || spec.variables_volume().is_some(),
            "{spec:?}"
        );
        assert!(
            spec.disks.iter().rev().skip(1).all(|disk| !disk.uefi_variables),
            "{spec:?}"
        );
        assert!(occupies(vm) || vm.run_boot_once == 0, "{vm:?}");
        let Some(was) = before.vm(&spec.name).and_then(|was| was.spec.as_ref()) else {
            continue;
        };
        let changes_under_guest = occupies(vm) && was.cdrom != spec.cdrom;
        assert!(
            spec.cdrom_revision >= was.cdrom_revision + u64::from(changes_under_guest),
            "{spec:?}"
        );
    }
    for was in before.vms().filter_map(|vm| vm.spec.as_ref()) {
        let left = was.variables_volume().and_then(|name| after.volume(name));
        assert!(
            after.vm(&was.name).is_some() || left.is_none(),
            "{left:?} outlives its VM"
        );
    }
}

fn capacity_respected(state: &State) {
    for (host, usage) in state.hosts_with_usage() {
        assert!(
            usage.memory_mib <= HOST_MEMORY_MIB,
            "{host:?} holds {} MiB",
            usage.memory_mib
        );
    }
}

/// Every disk's volume exists and is sent to each host that may run the VM. A written volume has no other user.
fn volumes_have_one_writer_or_only_readers(state: &State) {
    let mut users: BTreeMap<&str, (usize, usize)> = BTreeMap::new();
    for disk in state.vms().flat_map(|vm| &vm.spec.as_ref().unwrap().disks) {
        assert!(state.volume(&disk.volume).is_some(), "{} is gone", disk.volume);
        let (writers, all) = users.entry(disk.volume.as_str()).or_default();
        *writers += usize::from(!disk.read_only);
        *all += 1;
    }
    for (volume, (writers, all)) in users {
        assert!(
            writers == 0 || all == 1,
            "{volume}: {writers} writers of {all} users"
        );
    }
    for vm in HOSTS.iter().flat_map(|host| desired(state, host).vms) {
        let told: Vec<&String> = vm.volumes.iter().map(|volume| &volume.name).collect();
        let disks = vm.spec.as_ref().unwrap().disks.iter();
        assert_eq!(told, disks.map(|disk| &disk.volume).collect::<Vec<_>>());
    }
}

/// Every NIC has a network, a unique MAC and a unique IP that is not the network, broadcast or gateway address. Each
/// host that may run the VM gets its networks, and as VXLAN peers exactly the other hosts with a VM in the network.
fn nics_have_networks_and_addresses_of_their_own(state: &State) {
    let (mut macs, mut ips) = (BTreeSet::new(), BTreeSet::new());
    let nics: Vec<&VmNic> = state
        .vms()
        .flat_map(|vm| &vm.spec.as_ref().unwrap().nics)
        .collect();
    for nic in nics.iter().filter(|nic| nic.unplugged) {
        state.network(&nic.network).expect("a network in use stays");
        assert!(nic.ip.is_empty() && nic.detach_revision > 0, "{nic:?}");
    }
    for nic in nics.into_iter().filter(|nic| !nic.unplugged) {
        let network = state.network(&nic.network).expect("a network in use stays");
        assert!(macs.insert(&nic.mac), "{} stands twice", nic.mac);
        assert_eq!(nic.ip.is_empty(), network.subnet.is_empty(), "{nic:?}");
        if !nic.ip.is_empty() {
            assert!(ips.insert((&nic.network, &nic.ip)), "{nic:?} stands twice");
            let (first, last) = match nic.network.as_str() {
                "lan" => ("10.1.0.0", "10.1.0.7"),
                _ => ("10.2.0.0", "10.2.255.255"),
            };
            assert!(
                ![first, last, &network.gateway].contains(&nic.ip.as_str()),
                "{nic:?}"
            );
        }
    }
    let mut holds: BTreeMap<String, BTreeSet<&str>> = BTreeMap::new();
    let all: Vec<_> = HOSTS.iter().map(|host| (*host, desired(state, host))).collect();
    for (host, desired) in &all {
        for vm in &desired.vms {
            let nics = &vm.spec.as_ref().unwrap().nics;
            let told: Vec<&String> = vm.networks.iter().map(|network| &network.name).collect();
            assert_eq!(told, nics.iter().map(|nic| &nic.network).collect::<Vec<_>>());
            for nic in nics {
                holds.entry(nic.network.clone()).or_default().insert(host);
            }
        }
    }
    for (host, desired) in &all {
        for peers in &desired.peers {
            let mut wanted = holds[&peers.network].clone();
            assert!(wanted.remove(host), "told of a network that it has no VM of");
            for address in wanted.iter().map(|host| host_spec(host).vxlan) {
                assert!(peers.addresses.contains(&address), "{host} is not told {address}");
            }
            assert!(
                !peers.addresses.contains(&host_spec(host).vxlan),
                "{host} is its own peer"
            );
        }
    }
}

/// A run has at most one snapshot in progress, which belongs to that run and blocks migrations. A pending restore keeps
/// its snapshot ready, and blocks migrations and new snapshots of the VM.
fn snapshots_are_of_a_run_that_nothing_moves(state: &State) {
    for snapshot in state.snapshots() {
        let vm = state.vm(&snapshot.vm);
        let taken = vm.is_some_and(|vm| vm.snapshot == snapshot.id);
        let creating = snapshot.phase() == SnapshotPhase::Creating;
        assert_eq!(
            taken,
            creating,
            "{} is {:?}; its VM says otherwise",
            snapshot.id,
            snapshot.phase()
        );
        if let Some(vm) = vm.filter(|_| creating) {
            assert_eq!(
                (host_of(vm), epoch_of(vm)),
                (snapshot.host.as_str(), snapshot.epoch)
            );
            assert!(
                vm.migration.is_empty(),
                "{} is moved while {} is taken",
                snapshot.vm,
                snapshot.id
            );
        }
    }
    for vm in state.vms().filter(|vm| vm.restore.is_some()) {
        let restore = vm.restore.as_ref().unwrap();
        let source = state
            .snapshot(&restore.snapshot)
            .expect("what is to be restored stays");
        assert_eq!(source.phase(), SnapshotPhase::Ready);
        assert!(vm.migration.is_empty() && vm.snapshot.is_empty());
    }
}

/// A volume's content id changes only when a restored run begins, to a new id shared only by that run's volumes.
/// Content that a run uses is never scheduled for removal.
fn contents_change_only_when_a_restored_run_begins(before: &State, after: &State, step: &Step) {
    let mut changed = Vec::new();
    for vm in after.vms() {
        for disk in &vm.spec.as_ref().unwrap().disks {
            let was = before.volume(&disk.volume).map(|volume| volume.content_id);
            let now = after.volume(&disk.volume).map(|volume| volume.content_id);
            if was.is_some() && was != now {
                changed.push((was, now));
                assert!(!disk.read_only, "{} was read only", disk.volume);
                assert!(vm.restored == now.unwrap() && vm.restore.is_none());
            }
        }
    }
    assert!(
        changed.is_empty() || matches!(step, Step::Begin(..)),
        "{step:?}: {changed:?}"
    );
    let all: Vec<_> = HOSTS.iter().map(|host| desired(after, host)).collect();
    for used in all
        .iter()
        .flat_map(|desired| &desired.vms)
        .flat_map(|vm| &vm.volumes)
    {
        let mut removals = all.iter().flat_map(JobLists::removals);
        let removed =
            removals.find(|removal| (&removal.volume, removal.content_id) == (&used.name, used.content_id));
        assert!(removed.is_none(), "{removed:?} is used");
    }
}

/// An importing volume has no VM, at most one import host, and no pending removal. A clone that has not started keeps
/// all NICs of its snapshot.
fn nobody_has_what_is_not_whole_yet(state: &State) {
    let all: Vec<_> = HOSTS.iter().map(|host| desired(state, host)).collect();
    for vm in state.vms() {
        for disk in &vm.spec.as_ref().unwrap().disks {
            let volume = state.volume(&disk.volume).expect("a volume in use stays");
            assert!(!volume.importing, "{} is not filled", volume.name);
        }
        if let Some(restore) = vm.restore.as_ref().filter(|restore| restore.clone) {
            let then = state.snapshot(&restore.snapshot).unwrap().spec.as_ref().unwrap();
            let now = &vm.spec.as_ref().unwrap().nics;
            for nic in &then.nics {
                assert!(now.iter().any(|has| has.mac == nic.mac), "{} is gone", nic.mac);
            }
        }
    }
    let mut asked = BTreeSet::new();
    for volume in all.iter().flat_map(JobLists::image_imports) {
        assert!(
            asked.insert(volume.name.clone()),
            "{} is filled by two",
            volume.name
        );
        let known = state.volume(&volume.name).unwrap();
        assert!(known.importing && known.content_id == volume.content_id && known.reason.is_none());
    }
    for removal in all.iter().flat_map(JobLists::removals) {
        let kept = state.volume(&removal.volume);
        assert!(
            kept.is_none_or(|volume| volume.content_id != removal.content_id),
            "{removal:?}"
        );
    }
}

/// A cluster in which two hosts have firmware, CDs and an importable disk image.
fn cluster() -> State {
    let mut cluster = Cluster::new();
    for host in ["host1", "host2"] {
        let mut spec = host_with_firmware(host);
        spec.images.push(Image {
            name: "debian".into(),
            kind: "qcow2".into(),
            disk_bytes: 1 << 20,
            ..Image::default()
        });
        cluster.ok(Kind::RegisterHost(spec));
    }
    // VMs can migrate to host3, unless they have a CD.
    cluster.ok(Kind::RegisterHost(HostSpec {
        device_model: 11,
        supports_firmware: true,
        ..host_spec("host3")
    }));
    cluster.state
}

/// Slots are unique, and either all implicit or all explicit. During a run, a device leaves the specification only
/// after a detach request, through a report that acknowledges the request and omits the device.
fn what_a_run_has_leaves_by_its_vmms_word_only(before: &State, after: &State, kind: &Kind) {
    let pieces = |spec: &drover_proto::v1::VmSpec| {
        let disks = spec
            .disks
            .iter()
            .map(|disk| (disk.volume.clone(), disk.slot, disk.detach_revision));
        let nics = spec
            .nics
            .iter()
            .map(|nic| (nic.mac.clone(), nic.slot, nic.detach_revision));
        disks.chain(nics).collect::<Vec<_>>()
    };
    for vm in after.vms() {
        let now = vm.spec.as_ref().unwrap();
        let slots: Vec<u32> = pieces(now).iter().map(|(_, slot, _)| *slot).collect();
        let distinct: BTreeSet<&u32> = slots.iter().collect();
        assert!(
            slots.iter().all(|slot| *slot == 0) || distinct.len() == slots.len() && !distinct.contains(&0),
            "{slots:?}"
        );
        let Some(was) = before.vm(&now.name) else { continue };
        let goes_on = occupies(was) && occupies(vm) && epoch_of(was) == epoch_of(vm);
        let stays: BTreeSet<String> = pieces(now).into_iter().map(|(name, ..)| name).collect();
        for (name, slot, wish) in pieces(was.spec.as_ref().unwrap()) {
            if !goes_on || stays.contains(&name) {
                continue;
            }
            let Kind::ReportVm(ReportVmRequest {
                devices: Some(told), ..
            }) = kind
            else {
                panic!("{name} was taken by {kind:?}");
            };
            let named = told.devices.iter().any(|device| device.slot == slot);
            assert!(
                wish > 0 && told.revision >= wish && !named,
                "{name} was taken by {told:?}"
            );
        }
    }
}

/// Only snapshots from before the upgrade may have broken references.
fn no_reference_breaks(before: &State, after: &State) {
    let known = broken_references(before);
    for broken in broken_references(after) {
        let is_inherited = before.feature_level() < IDENTITIES && broken.starts_with("snapshot");
        assert!(is_inherited || known.contains(&broken), "{broken}");
    }
}

fn migrations_go_forward(before: &State, after: &State) {
    for migration in after.migrations() {
        let under_way = after
            .vm(&migration.vm)
            .is_some_and(|vm| vm.migration == migration.id);
        let ended = drover_state::is_ended(migration);
        assert_eq!(
            under_way,
            !ended,
            "{} is {:?}; its VM says otherwise",
            migration.id,
            migration.phase()
        );
        let Some(was) = before.migration(&migration.id) else {
            continue;
        };
        assert!(migration.phase() >= was.phase(), "{} went back", migration.id);
        let reversed = is_committed(was) && migration.phase() == MigrationPhase::Aborted;
        assert!(!reversed, "{} was aborted after its commit", migration.id);
        assert!(
            was.phase() != MigrationPhase::Aborted || !is_committed(migration),
            "commit after abort"
        );
    }
}

/// Builds a command at `after_ms` after a realistic base time, so that content ids have realistic values.
fn command(after_ms: u64, request_id: String, kind: Kind) -> Command {
    Command {
        now_ms: 1_796_000_000_000 + after_ms,
        request_id,
        caller: "user/test".into(),
        kind: Some(kind),
        ..Command::default()
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn every_log_keeps_the_invariants(steps in prop::collection::vec(step(), 1..120)) {
        let mut state = cluster();
        let mut watch = Watch::default();
        for (at, step) in (0..).zip(&steps) {
            let before = state.clone();
            let kind = resolve(&before, step);
            let response = crate::indexes::apply_checked(&mut state, &command(at, String::new(), kind.clone()));
            if into_result(response).is_err() {
                prop_assert_eq!(without_audit(&state), without_audit(&before), "a refusal changed the state");
            } else if let Kind::UpdateVm(asked) = &kind {
                updates_are_whole(&state, asked);
            }
            restarts_lead_to_the_next_run(&before, &state, step);
            watch.at_most_one_runner(&state);
            epoch_monotonic(&before, &state);
            capacity_respected(&state);
            boot_devices_fit_the_mode(&before, &state);
            upgrades_stay_on_their_host(&before, &state);
            migrations_go_forward(&before, &state);
            no_reference_breaks(&before, &state);
            volumes_have_one_writer_or_only_readers(&state);
            nics_have_networks_and_addresses_of_their_own(&state);
            snapshots_are_of_a_run_that_nothing_moves(&state);
            contents_change_only_when_a_restored_run_begins(&before, &state, step);
            what_a_run_has_leaves_by_its_vmms_word_only(&before, &state, &kind);
            nobody_has_what_is_not_whole_yet(&state);
        }
    }

    #[test]
    fn dry_run_gives_the_real_result_and_changes_nothing(steps in prop::collection::vec(step(), 1..40)) {
        let mut state = cluster();
        let raise = Kind::RaiseFeatureLevel(RaiseFeatureLevel { level: FEATURE_LEVEL });
        into_result(apply(&mut state, &command(0, String::new(), raise)).0).unwrap();
        for (at, step) in (1..).zip(&steps) {
            let command = command(at, format!("r{at}"), resolve(&state, step));
            let before = state.encode();
            let trial = drover_state::dry_run(&state, &command);
            prop_assert!(state.encode() == before, "the dry run changed the state");
            let essentials = state.encode_essentials();
            prop_assert_eq!(trial.response, apply(&mut state, &command).0);
            prop_assert!(trial.state == state, "the dry run has another result");
            if trial.audit.and_then(|record| record.changes).is_some_and(|changes| changes.unchanged) {
                prop_assert!(state.encode_essentials() == essentials, "the audit log denies a change: {:?}", command);
            }
        }
    }

    #[test]
    fn replicas_are_equal_with_and_without_a_snapshot_between(
        steps in prop::collection::vec(step(), 1..80),
        cut in any::<prop::sample::Index>(),
    ) {
        let mut state = cluster();
        let mut restored = state.clone();
        let cut = cut.index(steps.len());
        for (at, step) in steps.iter().enumerate() {
            if at == cut {
                restored = State::decode(&restored.encode()).unwrap();
            }
            let command = command(7, format!("r{at}"), resolve(&state, step));
            let answers = (apply(&mut state, &command), apply(&mut restored, &command));
            prop_assert_eq!(answers.0, answers.1);
        }
        prop_assert_eq!(state.encode(), restored.encode());
    }

    #[test]
    fn a_request_applied_twice_changes_nothing_the_second_time(steps in prop::collection::vec(step(), 1..60)) {
        let mut state = cluster();
        for (at, step) in steps.iter().enumerate() {
            let mut command = command(7, format!("r{at}"), resolve(&state, step));
            let mut first = apply(&mut state, &command).0;
            if state.feature_level() < TYPED_REASONS {
                first.remove_details();
            }
            let before = state.encode();
            command.now_ms += 1;
            prop_assert_eq!(apply(&mut state, &command), (first, vec![]));
            prop_assert_eq!(state.encode(), before);
        }
    }

    #[test]
    fn state_snapshot_decoder_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..400)) {
        if let Ok(state) = State::decode(&bytes) {
            prop_assert_eq!(State::decode(&state.encode()).unwrap(), state);
        }
    }
}
