//! From any reachable state, an administrator can empty a live host and remove it without deleting data or stopping a guest,
//! and can remove a dead host with nothing left pending. The administrator does only what the cluster's messages say.

use std::collections::BTreeSet;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};

use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    BootMode, ConfirmHostOffRequest, CordonHostRequest, CreateVm, CreateVolume, MoveSnapshotRequest,
    MoveVmRequest, MoveVolumeRequest, RenameVmRequest, RenameVolumeRequest, ResizeVolume, Snapshot,
    SnapshotPhase, StateSnapshot, VmState, Volume,
};
use drover_state::{State, content_to_fill, epoch_of, host_of, occupies};
use prost::Message;

use crate::common::*;
use crate::operations::steps::clone_vm;
use crate::storage::disk_snapshots::take_disks;
use crate::world::{BYTES, HOSTS, Pools, World, drain_with_data, is_of_host1, remove_host1};

const SEEDS: u64 = 120;
/// The number of random user commands before the administrator begins.
const COMMANDS: usize = 80;
/// The maximum number of drain or removal attempts.
const ATTEMPTS_MAX: usize = 8;
/// The number of rounds that suffices for all work in progress to end.
const SETTLING_ROUNDS: usize = 10;

/// The pool names for random commands. Each test cluster lacks some of these pools.
const POOLS: [&str; 9] = [
    "",
    "",
    "local-host1",
    "local-host1",
    "local-host1",
    "nvme-host1",
    "local-host2",
    "default",
    "ceph1",
];

/// A random element of `names`; empty if there is none.
fn pick(w: &mut World, names: &[String]) -> String {
    names.get(w.roll(names.len().max(1))).cloned().unwrap_or_default()
}

fn volume_names(state: &State) -> Vec<String> {
    let volumes = state.volumes_with_users().into_iter();
    volumes.map(|volume| volume.name).collect()
}

fn new_volume(volume: Volume) -> Kind {
    Kind::CreateVolume(CreateVolume { volume: Some(volume) })
}

fn pin(vm: &str, host: &str) -> Kind {
    update(vm, |asked| asked.host = Some(host.into()))
}

/// A VM with a new volume in `pool`. It may also read `base`, have UEFI, or stay stopped.
fn new_vm(w: &mut World, name: &str, pool: &str) -> Kind {
    let _ = w.c.apply(create_volume(name, pool, BYTES));
    let disks = [name, "base:ro"];
    let Kind::CreateVm(CreateVm { mut spec, .. }) = create_with_disks(name, &disks[..=w.roll(2)]) else {
        unreachable!()
    };
    if let Some(spec) = spec.as_mut().filter(|_| w.roll(4) == 0) {
        spec.kernel.clear();
        spec.set_boot(BootMode::Uefi);
    }
    Kind::CreateVm(CreateVm {
        spec,
        start: w.roll(5) != 0,
    })
}

/// The guest of a running VM reboots, or its VMM dies.
fn end_run(w: &World, name: &str, code: Code) -> Option<Kind> {
    let vm = w.c.state.vm(name).filter(|vm| vm.state() == VmState::Running)?;
    Some(report_failure(host_of(vm), name, epoch_of(vm), code))
}

/// A random command for an existing snapshot.
fn snapshot_command(w: &mut World, new_name: &str, pool: &str) -> Option<Kind> {
    let ids: Vec<String> = w.c.state.snapshots().map(|found| found.id.clone()).collect();
    let id = pick(w, &ids);
    let snapshot = w.c.state.snapshot(&id)?.clone();
    Some(match w.roll(6) {
        0 => drop_snapshot(&snapshot.vm, &id),
        1 => delete(&snapshot.vm),
        2 => restore(&snapshot.vm, &id, ""),
        3 | 4 => restore(&snapshot.vm, &id, new_name),
        _ => Kind::MoveSnapshot(MoveSnapshotRequest {
            vm: snapshot.vm,
            name: id,
            pool: pool.into(),
            ..MoveSnapshotRequest::default()
        }),
    })
}

fn user_command(w: &mut World) -> Option<Kind> {
    let (vms, volumes) = (w.vm_names(), volume_names(&w.c.state));
    let (vm, volume) = (pick(w, &vms), pick(w, &volumes));
    let (new_name, pool) = (format!("n{}", w.c.now_ms), POOLS[w.roll(POOLS.len())]);
    Some(match w.roll(34) {
        0..=3 if vms.len() < 6 => new_vm(w, &new_name, pool),
        0..=7 => take(&vm, ""),
        8..=11 => snapshot_command(w, &new_name, pool)?,
        12 => create_volume(&new_name, pool, BYTES),
        13 | 14 => new_volume(Volume {
            name: new_name,
            pool: pool.into(),
            image: "debian".into(),
            ..Volume::default()
        }),
        15 => new_volume(Volume {
            export: format!("nbd://10.0.0.9:10809/{new_name}"),
            name: new_name,
            size_bytes: BYTES,
            ..Volume::default()
        }),
        16 => attach_disk(&vm, &volume),
        17 => attach_disk(&vm, &format!("{volume}:ro")),
        18 => detach_disk(&vm, &volume),
        19 | 20 => stop(&vm),
        21 => start(&vm),
        22 => Kind::MoveVolume(MoveVolumeRequest {
            name: volume,
            pool: pool.into(),
            ..MoveVolumeRequest::default()
        }),
        23 => Kind::ResizeVolume(ResizeVolume {
            size_bytes: w.c.state.volume(&volume)?.size_bytes + BYTES,
            name: volume,
        }),
        24 => plan(&vm, HOSTS[w.roll(HOSTS.len())]),
        25 => end_run(w, &vm, Code::GuestReset)?,
        26 => pin(&vm, "host1"),
        27 => take_disks(&vm, ""),
        28 if vms.len() < 8 && !occupies(w.c.state.vm(&vm)?) => clone_vm(&vm, &new_name),
        28 | 29 => Kind::MoveVm(MoveVmRequest {
            vm,
            to: HOSTS[w.roll(HOSTS.len())].into(),
            ..MoveVmRequest::default()
        }),
        30 => Kind::RenameVm(RenameVmRequest {
            name: vm,
            new_name,
            ..RenameVmRequest::default()
        }),
        31 => Kind::RenameVolume(RenameVolumeRequest {
            name: volume,
            new_name,
            ..RenameVolumeRequest::default()
        }),
        32 => detach_disk(&vm, &w.c.state.vm(&vm)?.spec.as_ref()?.disks.last()?.volume),
        _ if w.roll(2) == 0 => end_run(w, &vm, Code::VmmDied)?,
        _ => delete_volume(&volume),
    })
}

/// Sends random commands, many of which are rejected, with simulation rounds in between.
fn act(w: &mut World, commands: usize) {
    for _ in 0..commands {
        if w.roll(3) == 0 {
            w.round();
        }
        if let Some(command) = user_command(w) {
            let _ = w.c.apply(command);
        }
    }
}

fn random_world(seed: u64) -> World {
    let pools = [Pools::None, Pools::SecondLocal, Pools::Shared, Pools::Ceph];
    let mut w = World::new(pools[usize::try_from(seed).unwrap() % pools.len()], seed);
    (w.is_rough, w.keeps_disks) = (true, seed.is_multiple_of(3));
    w.c.ok(create_volume("base", "local-host1", BYTES));
    act(&mut w, COMMANDS);
    w
}

/// The kinds of data in the pools of host1.
fn situations(state: &State) -> BTreeSet<&'static str> {
    let mut found = Vec::new();
    for volume in state
        .volumes_with_users()
        .iter()
        .filter(|volume| is_of_host1(&volume.pool))
    {
        let running = state
            .vms_with_volume(&volume.name)
            .filter(|vm| occupies(vm))
            .count();
        let specs: Vec<_> = state
            .vms_with_volume(&volume.name)
            .flat_map(|vm| &vm.spec)
            .collect();
        let mut disks = specs.iter().flat_map(|spec| &spec.disks);
        let is_detaching = disks.any(|disk| disk.volume == volume.name && disk.detach_revision > 0);
        let is_pinned = specs.iter().any(|spec| spec.host == "host1");
        found.extend([
            (is_detaching, "detach"),
            (running == 0 && is_pinned, "pinned stopped VM"),
            (!volume.stored_name.is_empty(), "renamed"),
            (volume.unplaced, "unplaced"),
            (volume.importing && volume.reason.is_none(), "import"),
            (volume.reason.is_some(), "failed import"),
            (volume.name.ends_with("efivars"), "variables"),
            (volume.growth.is_some(), "growth"),
            (volume.moving.is_some(), "move"),
            (running > 1, "running readers"),
            (running == 0 && !volume.vms.is_empty(), "stopped VM"),
        ]);
    }
    for snapshot in state.snapshots().filter(|snapshot| is_of_host1(&snapshot.pool)) {
        found.extend([
            (snapshot.disks_only, "disk snapshot"),
            (true, snapshot.phase().as_str_name()),
            (state.vm(&snapshot.vm).is_none(), "deleted VM"),
            (state.vms().any(|vm| vm.restore.is_some()), "restore"),
        ]);
    }
    let found = found.into_iter().filter(|(applies, _)| *applies);
    found.map(|(_, kind)| kind).collect()
}

/// Whether the snapshot may be a clone's temporary snapshot. On Ceph, such a snapshot is not marked `linked`.
fn may_be_temporary(snapshot: &Snapshot) -> bool {
    snapshot.linked || snapshot.of_stopped_vm && snapshot.pool == "ceph1"
}

/// The volumes and snapshots that must stay: all but failed imports, unfinished copies, temporary snapshots, and the disks
/// of VMs that are restored or deleted.
fn data(state: &State, counts: impl Fn(&str) -> bool) -> BTreeSet<String> {
    let is_settled = |volume: &Volume| {
        let mut users = state.vms_with_volume(&volume.name);
        let is_unfinished_copy = volume.moving.iter().any(|moving| !moving.copy_of.is_empty());
        volume.reason.is_none() && !is_unfinished_copy && users.all(|vm| !vm.deleting && vm.restore.is_none())
    };
    let volumes = state.volumes_with_users().into_iter();
    let volumes = volumes.filter(|volume| is_settled(volume) && (volume.unplaced || counts(&volume.pool)));
    let snapshots = state.snapshots();
    let snapshots = snapshots.filter(|snapshot| {
        snapshot.phase() == SnapshotPhase::Ready && !may_be_temporary(snapshot) && counts(&snapshot.pool)
    });
    (volumes.map(|volume| format!("volume/{}", volume.name)))
        .chain(snapshots.map(|snapshot| format!("snapshot/{}", snapshot.id)))
        .collect()
}

fn assert_kept(state: &State, data: &BTreeSet<String>) {
    for subject in data {
        let exists = match subject.split_once('/').unwrap() {
            ("volume", name) => state.volume(name).is_some(),
            (_, id) => state
                .snapshot(id)
                .is_some_and(|found| found.phase() == SnapshotPhase::Ready),
        };
        assert!(exists, "{subject} is lost");
    }
}

/// Runs the commands that the message names. Each must be accepted.
fn follow_remedies(w: &mut World, message: &str) {
    let names = |command: String| message.contains(&format!("`ctl {command}`"));
    let mut remedies = Vec::new();
    if names("host confirm-off host1".to_owned()) {
        remedies.push(Kind::ConfirmHostOff(ConfirmHostOffRequest {
            name: "host1".into(),
            ..ConfirmHostOffRequest::default()
        }));
    }
    for spec in w.c.state.vms().flat_map(|vm| &vm.spec) {
        let vm = &spec.name;
        let unpins = names(format!("vm set {vm} --any-host"))
            || spec.host == "host1" && names("vm set VM --any-host".to_owned());
        remedies.extend(unpins.then(|| pin(vm, "")));
        remedies.extend(names(format!("vm start {vm}")).then(|| start(vm)));
        remedies.extend(names(format!("vm stop {vm}")).then(|| stop(vm)));
        remedies.extend(names(format!("vm delete {vm}")).then(|| delete(vm)));
    }
    for volume in volume_names(&w.c.state) {
        remedies.extend(names(format!("volume delete {volume}")).then(|| delete_volume(&volume)));
    }
    for remedy in remedies {
        if let Err(fault) = w.c.apply(remedy.clone()) {
            panic!("{message}\nThe remedy {remedy:?} is refused: {fault}");
        }
    }
}

/// Repeats `attempt` until it returns no obstacle.
fn insist(w: &mut World, mut attempt: impl FnMut(&mut World) -> Option<String>) {
    let mut obstacles = Vec::new();
    while let Some(obstacle) = attempt(w) {
        follow_remedies(w, &obstacle);
        obstacles.push(obstacle);
        assert!(obstacles.len() < ATTEMPTS_MAX, "no remedy helps: {obstacles:#?}");
    }
}

fn assert_forgotten(w: &mut World) {
    w.check();
    w.rounds(SETTLING_ROUNDS);
    let state = &w.c.state;
    assert!(state.host("host1").is_none());
    let stored = StateSnapshot::decode(state.encode().as_slice()).unwrap();
    for volume in &stored.volumes {
        assert!(
            !is_of_host1(&volume.pool) && content_to_fill(volume).is_none(),
            "{volume:?}"
        );
    }
    for snapshot in &stored.snapshots {
        assert!(
            !is_of_host1(&snapshot.pool) && snapshot.moving.is_none(),
            "{snapshot:?}"
        );
    }
    let operations = state.operations(true);
    assert!(stored.removals.is_empty(), "{:?}", stored.removals);
    assert!(operations.is_empty(), "{operations:#?}");
}

/// Runs all seeds, and names those that fail.
fn for_each_seed(seeds: Range<u64>, mut run: impl FnMut(u64)) {
    let failed: Vec<u64> = seeds
        .filter(|seed| catch_unwind(AssertUnwindSafe(|| run(*seed))).is_err())
        .collect();
    assert!(failed.is_empty(), "these seeds fail: {failed:?}");
}

#[test]
fn draining_and_removing_host_preserves_data_and_running_vms() {
    let mut seen = BTreeSet::new();
    for_each_seed(0..SEEDS, |seed| {
        let mut w = random_world(seed);
        seen.extend(situations(&w.c.state));
        w.c.ok(drain_with_data());
        let commands = w.roll(24);
        act(&mut w, commands);
        w.is_rough = false;
        let kept = data(&w.c.state, |_| true);
        let mut running = w.vm_names();
        running.retain(|vm| w.c.vm(vm).state() == VmState::Running);
        let watch = |w: &World| {
            for vm in &running {
                assert_eq!(w.c.vm(vm).state(), VmState::Running, "{vm}");
            }
        };
        insist(&mut w, |w| {
            w.c.ok(drain_with_data());
            w.finish_drain(watch)
        });
        // The trash stays, and leaves the cluster with the host.
        let mut left = w.files_on_host1();
        left.retain(|(_, name, content)| !w.c.state.is_in_trash(name, *content));
        assert!(left.is_empty(), "{left:?}");
        insist(&mut w, |w| {
            w.c.apply(remove_host1(false)).err().map(|fault| fault.message)
        });
        assert_forgotten(&mut w);
        assert_kept(&w.c.state, &kept);
        watch(&w);
    });
    let expected = [
        "detach",
        "pinned stopped VM",
        "renamed",
        "disk snapshot",
        "unplaced",
        "import",
        "failed import",
        "variables",
        "growth",
        "move",
        "running readers",
        "stopped VM",
        "deleted VM",
        "restore",
        SnapshotPhase::Creating.as_str_name(),
        SnapshotPhase::Ready.as_str_name(),
        SnapshotPhase::Failed.as_str_name(),
        SnapshotPhase::Deleting.as_str_name(),
    ];
    assert_eq!(seen, BTreeSet::from(expected), "the seeds miss some situations");
}

#[test]
fn host_removal_reassigns_unplaced_volume_even_to_unavailable_host() {
    let cordon: fn(&str) -> Kind = |host| {
        Kind::CordonHost(CordonHostRequest {
            name: host.into(),
            ..CordonHostRequest::default()
        })
    };
    for close in [cordon, host_down] {
        let mut w = World::new(Pools::None, 0);
        w.c.ok(close("host2"));
        w.c.ok(close("host3"));
        w.c.ok(create_volume("data", "", BYTES));
        assert_eq!(w.pool_of("data"), "local-host1");
        w.c.ok(host_down("host1"));
        w.c.ok(remove_host1(false));
        assert_eq!(w.pool_of("data"), "local-host2");
        assert!(w.c.state.volume("data").unwrap().unplaced);
        w.check();
    }
}

/// Each VM and guest disk whose data is on host1. The disks of a pending restore do not count.
fn disks_on_host1(state: &State) -> Vec<(String, String)> {
    let mut disks = Vec::new();
    for spec in state
        .vms()
        .filter(|vm| vm.restore.is_none())
        .flat_map(|vm| &vm.spec)
    {
        for disk in spec.guest_disks() {
            let volume = state.volume(&disk.volume).unwrap();
            if is_of_host1(&volume.pool) && !volume.unplaced {
                disks.push((spec.name.clone(), volume.name.clone()));
            }
        }
    }
    disks
}

#[test]
fn removing_dead_host_leaves_no_dangling_references() {
    for_each_seed(SEEDS..2 * SEEDS, |seed| {
        let mut w = random_world(seed);
        if w.roll(2) == 0 {
            w.c.ok(drain_with_data());
            act(&mut w, 12);
        }
        if w.roll(2) == 0 {
            w.drop_second_pool();
        }
        w.c.ok(host_down("host1"));
        w.is_rough = false;
        let kept = data(&w.c.state, |pool| !is_of_host1(pool));
        let (mut is_told, mut lost) = (false, Vec::new());
        insist(&mut w, |w| {
            lost = disks_on_host1(&w.c.state);
            let Err(fault) = w.c.apply(remove_host1(is_told)) else {
                return None;
            };
            is_told |= fault.message.contains("`ctl host remove host1 --abandon-data`");
            if fault.message.contains("wait until") {
                w.round();
            }
            Some(fault.message)
        });
        assert!(
            is_told || lost.is_empty(),
            "{lost:?} were abandoned without a confirmation"
        );
        assert_forgotten(&mut w);
        assert_kept(&w.c.state, &kept);
        for (vm, volume) in &lost {
            assert_eq!(
                w.c.refused(start(vm)),
                Code::VolumeNotFound,
                "{vm} lacks {volume}"
            );
            w.c.ok(detach_disk(vm, volume));
        }
        for (vm, _) in &lost {
            w.c.clone().ok(delete(vm));
            w.c.clone().ok(start(vm));
        }
    });
}
