//! Each party of a storage operation is killed at each of its steps. The operation ends with a result, the contents are
//! unchanged, and the pools have no leftovers.

use drover_chaos_cluster::await_some;
use drover_chaos_cluster::client::request_id;
use drover_chaos_cluster::points::{
    AFTER_ADOPTION_RENAME, AFTER_DISK_RESTORED, AFTER_DISK_SAVED, AFTER_IMPORT, AFTER_NAMING,
    AFTER_SIZE_TRIAL, AFTER_SNAPSHOT, AFTER_TRANSFER_CHECKPOINT, BEFORE_IMPORT, BEFORE_NAMING,
    BEFORE_SNAPSHOT, DISK_SNAPSHOT, TRANSFER,
};
use drover_proto::v1::{
    OperationRecord, OperationState, ResizeVolumeRequest, ScanPoolRequest, VmDeviceState, VmState,
};

use super::snapshots::{SNAPSHOTS, restored_console};
use super::storage_cluster::{IMAGE, JOURNAL_BYTES, Layout, MIB, StorageCluster, local_pool, pattern};
use super::volumes::acknowledged;
use super::*;

const SMALL_MIB: u64 = 4;
/// A transfer waits for its first checkpoint when it begins the second one, after 128 MiB.
const LARGE_MIB: u64 = 144;
/// A VM whose first disk has [`LARGE_MIB`] of data.
const LARGE: &str = "large";

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Party {
    /// The agent of this host.
    Agent(usize),
    Leader,
    /// The VMM of [`VM`] on the first host.
    Vmm,
    /// The backup worker of the first host.
    Worker,
}

/// The parties of a job on the first host.
pub(super) const JOB: [Party; 2] = [Party::Agent(0), Party::Leader];

/// The parties of a copy between the first two hosts.
const COPY: [Party; 3] = [Party::Agent(0), Party::Agent(1), Party::Leader];

/// All pairs of a point and a party.
pub(super) fn steps(points: &[&'static str], parties: &[Party]) -> Vec<(&'static str, Party)> {
    let pairs = points
        .iter()
        .flat_map(|&point| parties.iter().map(move |&party| (point, party)));
    pairs.collect()
}

/// Creates a stopped VM with the volumes `VM-a` and `VM-b` on the first host. Returns its guest's last write.
fn create_vm(cluster: &StorageCluster, vm: &str, mib: u64) -> u64 {
    let [first, second] = ["a", "b"].map(|disk| format!("{vm}-{disk}"));
    cluster.create_disk(&first, &local_pool(0), mib, 1);
    cluster.create_disk(&second, &local_pool(0), SMALL_MIB, 2);
    for at in 2..mib {
        // The bytes on the link then show how much was sent again.
        cluster.write_noise(&first, at, at);
    }
    cluster.create_vm(vm, &[&first, &second]);
    cluster.run_once(vm, 0)
}

fn with_stopped_vm() -> Option<(StorageCluster, u64)> {
    let cluster = StorageCluster::or_skip(Layout::Local, 0)?;
    let written = create_vm(&cluster, VM, SMALL_MIB);
    Some((cluster, written))
}

/// Kills a party, calls `meanwhile`, and starts the party again if it is a daemon.
fn kill(cluster: &mut StorageCluster, party: Party, meanwhile: impl FnOnce(&StorageCluster)) {
    let leader = cluster.leader();
    match party {
        Party::Agent(host) => cluster.kill_agent(host),
        Party::Leader => cluster.kill_controller(leader),
        Party::Vmm => assert_eq!(cluster.kill_vmms(0, VM), 1),
        Party::Worker => assert_eq!(cluster.kill_backup_workers(0), 1),
    }
    meanwhile(cluster);
    match party {
        Party::Agent(host) => cluster.start_agent(host),
        Party::Leader => cluster.start_controller(leader),
        Party::Vmm | Party::Worker => {}
    }
}

/// Starts an operation with `ctl`, and returns its ID once it waits at `point`.
pub(super) fn begin(cluster: &StorageCluster, line: &str, point: &str) -> String {
    cluster.hold(point);
    let flag = match line.starts_with("migrate ") {
        true => "--detach",
        false => "--no-wait",
    };
    cluster.run(&format!("{line} {flag}"));
    cluster.await_reached(point);
    let active = cluster.operations(true).expect("operations are listed");
    let operation = active.iter().find(|operation| operation.parent.is_empty());
    operation
        .unwrap_or_else(|| panic!("no operation at {point}: {active:?}"))
        .id
        .clone()
}

/// Kills a party of the operation that waits at a point, and waits for the end of the operation and its clean-up.
fn interrupt(cluster: &mut StorageCluster, id: &str, (point, party): (&str, Party)) -> OperationRecord {
    eprintln!("killing {party:?} at {point} of {id}");
    kill(cluster, party, |cluster| cluster.release(point));
    let ended = await_some(
        &format!("the end of {id} after the kill of {party:?} at {point}"),
        || {
            let operations = cluster.operations(false).map_err(|fault| fault.to_string())?;
            let active = [OperationState::Running, OperationState::Undoing];
            match operations.into_iter().find(|operation| operation.id == id) {
                Some(operation) if !active.contains(&operation.state()) => Ok(operation),
                other => Err(format!("{other:?}")),
            }
        },
    );
    cluster.await_ready();
    cluster.await_no_leftovers();
    ended
}

fn assert_succeeded(ended: &OperationRecord, step: (&str, Party)) {
    assert_eq!(ended.state(), OperationState::Succeeded, "{step:?}: {ended:?}");
}

/// Runs an operation that must succeed although a party is killed.
pub(super) fn survive(cluster: &mut StorageCluster, line: &str, step: (&str, Party)) {
    let id = begin(cluster, line, step.0);
    assert_succeeded(&interrupt(cluster, &id, step), step);
}

/// An operation that copies data of a VM between hosts.
struct Transfer {
    /// The arguments of `ctl` for a VM and a target host.
    line: fn(&str, usize) -> String,
    /// The pools that have the data.
    pools: fn(&StorageCluster, &str) -> Vec<String>,
    contents: fn(&StorageCluster, &str) -> Vec<Vec<u8>>,
}

impl Transfer {
    /// Moves the data of [`VM`] and [`LARGE`] from host to host, and kills a party each time.
    fn kill_at_every_step(&self, cluster: &mut StorageCluster) {
        for (vm, points) in [(VM, &TRANSFER[..]), (LARGE, &[AFTER_TRANSFER_CHECKPOINT][..])] {
            let contents = (self.contents)(cluster, vm);
            let mut source = 0;
            for &point in points {
                for victim in 0..3 {
                    let target = next(source);
                    let party = [Party::Agent(source), Party::Agent(target), Party::Leader][victim];
                    self.kill_at(cluster, vm, source, (point, party));
                    let pools = (self.pools)(cluster, vm);
                    assert!(pools.iter().all(|pool| *pool == local_pool(target)), "{pools:?}");
                    assert!(
                        (self.contents)(cluster, vm) == contents,
                        "{party:?} at {point}: other data"
                    );
                    source = target;
                }
            }
        }
    }

    fn kill_at(&self, cluster: &mut StorageCluster, vm: &str, source: usize, step: (&str, Party)) {
        let sent_mib =
            |cluster: &StorageCluster| cluster.bytes_sent_by_host(source).expect("it has a link") / MIB;
        let at_start = sent_mib(cluster);
        let id = begin(cluster, &(self.line)(vm, next(source)), step.0);
        let at_kill = sent_mib(cluster);
        assert_succeeded(&interrupt(cluster, &id, step), step);
        if step.0 == AFTER_TRANSFER_CHECKPOINT {
            let (before, after) = (at_kill - at_start, sent_mib(cluster) - at_kill);
            assert!(
                before >= 64 && after < LARGE_MIB - 32,
                "{step:?}: of {LARGE_MIB} MiB, {before} were sent before the kill and {after} after it"
            );
        }
    }
}

#[test]
fn a_volume_arrives_at_another_host() {
    let Some((mut cluster, written)) = with_stopped_vm() else {
        return;
    };
    create_vm(&cluster, LARGE, LARGE_MIB);
    let transfer = Transfer {
        line: |vm, host| format!("volume move {vm}-a --pool {}", local_pool(host)),
        pools: |cluster, vm| vec![cluster.volume(&format!("{vm}-a")).pool],
        contents: StorageCluster::contents,
    };
    transfer.kill_at_every_step(&mut cluster);
    cluster.boot(VM, written);
    cluster.at_most_one_runner.assert_clean();
}

#[test]
fn a_stopped_vm_arrives_with_all_its_volumes() {
    let Some((mut cluster, written)) = with_stopped_vm() else {
        return;
    };
    create_vm(&cluster, LARGE, LARGE_MIB);
    let transfer = Transfer {
        line: |vm, host| format!("migrate {vm} {}", host_name(host)),
        pools: |cluster, vm| {
            cluster
                .disks(vm)
                .iter()
                .map(|disk| cluster.volume(disk).pool)
                .collect()
        },
        contents: StorageCluster::contents,
    };
    transfer.kill_at_every_step(&mut cluster);
    cluster.boot(VM, written);
    cluster.at_most_one_runner.assert_clean();
}

#[test]
fn a_snapshot_arrives_at_another_host_and_restores() {
    let Some((mut cluster, written)) = require(&SNAPSHOTS).then(with_stopped_vm).flatten() else {
        return;
    };
    let written = cluster.boot(VM, written).acknowledged();
    cluster.run(&format!("vm snapshot create {VM} saved"));
    cluster.stop(VM);
    create_vm(&cluster, LARGE, LARGE_MIB);
    cluster.run(&format!("vm snapshot create {LARGE} saved"));
    let transfer = Transfer {
        line: |vm, host| format!("vm snapshot move {vm} saved --pool {}", local_pool(host)),
        pools: |cluster, vm| vec![cluster.client.snapshot(vm, "saved").unwrap().pool],
        contents: |cluster, vm| cluster.snapshot_contents(vm, "saved"),
    };
    transfer.kill_at_every_step(&mut cluster);
    cluster.run(&format!("vm snapshot restore {VM} saved"));
    restored_console(&cluster, VM, written);
    cluster.await_no_leftovers();
    cluster.at_most_one_runner.assert_clean();
}

#[test]
fn a_snapshot_of_a_stopped_vm_has_all_its_disks() {
    let Some((mut cluster, _)) = with_stopped_vm() else {
        return;
    };
    let contents = cluster.contents(VM);
    for (number, step) in steps(&[BEFORE_IMPORT, AFTER_DISK_SAVED, AFTER_IMPORT], &JOB)
        .into_iter()
        .enumerate()
    {
        let name = format!("saved{number}");
        survive(&mut cluster, &format!("vm snapshot create {VM} {name}"), step);
        assert!(
            cluster.snapshot_contents(VM, &name) == contents,
            "{step:?}: the snapshot differs"
        );
        assert!(
            cluster.contents(VM) == contents,
            "{step:?}: the volumes have changed"
        );
    }
}

#[test]
fn a_restore_of_only_disks_replaces_all_of_them() {
    let Some((mut cluster, written)) = with_stopped_vm() else {
        return;
    };
    let contents = cluster.contents(VM);
    cluster.run(&format!("vm snapshot create {VM} saved"));
    for step in steps(&[BEFORE_IMPORT, AFTER_DISK_RESTORED, AFTER_IMPORT], &JOB) {
        for volume in cluster.disks(VM) {
            cluster.write(&volume, 1, 99);
        }
        survive(&mut cluster, &format!("vm snapshot restore {VM} saved"), step);
        assert!(cluster.contents(VM) == contents, "{step:?}: the volumes differ");
        assert_eq!(
            cluster.client.vm(VM).unwrap().state(),
            VmState::Stopped,
            "{step:?}"
        );
    }
    cluster.boot(VM, written);
    cluster.at_most_one_runner.assert_clean();
}

#[test]
fn a_clone_of_a_stopped_vm_has_all_its_disks() {
    let Some((mut cluster, written)) = with_stopped_vm() else {
        return;
    };
    let contents = cluster.contents(VM);
    let points = [BEFORE_IMPORT, AFTER_DISK_SAVED, AFTER_IMPORT, AFTER_DISK_RESTORED];
    for (number, step) in steps(&points, &JOB).into_iter().enumerate() {
        let clone = format!("clone{number}");
        survive(&mut cluster, &format!("vm clone {VM} {clone}"), step);
        assert!(
            cluster.contents(&clone) == contents,
            "{step:?}: the clone differs"
        );
        let mut files = cluster.files();
        files.retain(|file| file.iter().any(|part| part == ".snapshots"));
        assert!(
            files.is_empty(),
            "{step:?}: the temporary snapshot remains: {files:?}"
        );
    }
    cluster.run_once("clone0", written);
    assert!(
        cluster.contents(VM) == contents,
        "the clone has written to its template"
    );
    cluster.at_most_one_runner.assert_clean();
}

/// Starts the VM again after the kill of its VMM.
pub(super) fn boot_after_kill(cluster: &StorageCluster, written: u64) -> Console {
    cluster
        .client
        .await_vm(VM, "failed", |vm| vm.state() == VmState::Failed);
    cluster.boot(VM, written)
}

#[test]
fn a_snapshot_of_the_disks_of_a_running_vm_is_whole_or_fails_with_a_reason() {
    let Some((mut cluster, written)) = with_stopped_vm() else {
        return;
    };
    let contents = cluster.contents(VM);
    let mut console = cluster.boot(VM, written);
    let [paused, frozen] = DISK_SNAPSHOT;
    let points = [
        BEFORE_SNAPSHOT,
        paused,
        frozen,
        AFTER_SNAPSHOT,
        BEFORE_NAMING,
        AFTER_NAMING,
    ];
    let mut last = None;
    for (number, step) in steps(&points, &[Party::Agent(0), Party::Leader, Party::Vmm])
        .into_iter()
        .enumerate()
    {
        let (name, written) = (format!("saved{number}"), console.acknowledged());
        let run = cluster.await_runs_exactly_once(VM);
        let id = begin(
            &cluster,
            &format!("vm snapshot create {VM} {name} --disks-only"),
            step.0,
        );
        let ended = interrupt(&mut cluster, &id, step);
        if ended.state() == OperationState::Failed && step.1 != Party::Leader {
            let reason = ended.reason.clone().unwrap_or_default();
            assert!(!reason.message.is_empty(), "{step:?}: {ended:?}");
        } else {
            assert_succeeded(&ended, step);
            let saved = cluster.snapshot_contents(VM, &name);
            let is_equal =
                saved[0][JOURNAL_BYTES..] == contents[0][JOURNAL_BYTES..] && saved[1..] == contents[1..];
            assert!(is_equal, "{step:?}: the snapshot differs");
            last = Some((name, written));
        }
        if step.1 == Party::Vmm {
            console = boot_after_kill(&cluster, written);
        } else {
            assert_eq!(cluster.await_runs_exactly_once(VM), run, "{step:?}");
            assert!(
                acknowledged(&cluster, &mut console, 1) > written,
                "{step:?}: the guest's writes wait"
            );
        }
    }
    let (name, written) = last.expect("a snapshot survives the leader");
    cluster.run(&format!("vm snapshot restore {VM} {name} --as copy"));
    cluster.boot("copy", written);
    cluster.await_no_leftovers();
    cluster.at_most_one_runner.assert_clean();
}

/// Before the trial of a size there is no pause point, so there the growth is requested while the agent is dead.
#[test]
fn a_volume_grows() {
    let Some((mut cluster, written)) = with_stopped_vm() else {
        return;
    };
    let volume = format!("{VM}-a");
    let mut expected = cluster.content(&volume);
    let mut console = cluster.boot(VM, written);
    let parties = [Party::Agent(0), Party::Leader, Party::Vmm];
    for step in [false, true]
        .into_iter()
        .flat_map(|tried| parties.map(|party| (tried, party)))
    {
        let (is_after_trial, party) = step;
        expected.resize(expected.len() + (1 << 20), 0);
        let size_bytes = expected.len() as u64;
        let request = ResizeVolumeRequest {
            request_id: request_id(),
            name: volume.clone(),
            size_bytes,
        };
        match is_after_trial {
            true => cluster.hold(AFTER_SIZE_TRIAL),
            false => cluster.kill_agent(0),
        }
        let asked = cluster.client.call(&request, |mut client, request| async move {
            client.resize_volume(request).await
        });
        asked.expect("the growth is accepted");
        if is_after_trial {
            cluster.await_reached(AFTER_SIZE_TRIAL);
            assert_eq!(cluster.volume(&volume).size_bytes, size_bytes - MIB, "{step:?}");
            kill(&mut cluster, party, |cluster| cluster.release(AFTER_SIZE_TRIAL));
        } else {
            if party != Party::Agent(0) {
                kill(&mut cluster, party, |_| ());
            }
            cluster.start_agent(0);
        }
        let grown = cluster
            .client
            .await_volume(&volume, "grown", |volume| volume.growth.is_none());
        assert_eq!(grown.size_bytes, size_bytes, "{step:?}: {grown:?}");
        if party == Party::Vmm {
            console = boot_after_kill(&cluster, console.acknowledged());
        }
        await_some("the file to grow", || match cluster.content(&volume) {
            content if content[JOURNAL_BYTES..] == expected[JOURNAL_BYTES..] => Ok(()),
            content => Err(format!(
                "{step:?}: other data, {} of {size_bytes} bytes",
                content.len()
            )),
        });
        cluster.await_runs_exactly_once(VM);
        acknowledged(&cluster, &mut console, 1);
        cluster.await_no_leftovers();
    }
    cluster.at_most_one_runner.assert_clean();
}

#[test]
fn a_volume_is_filled_from_its_image() {
    let Some(mut cluster) = StorageCluster::or_skip(Layout::Local, 0) else {
        return;
    };
    let expected = [vec![0; JOURNAL_BYTES], pattern(0)].concat();
    for (number, step) in steps(&[BEFORE_IMPORT, AFTER_IMPORT], &JOB)
        .into_iter()
        .enumerate()
    {
        let name = format!("new{number}");
        let line = format!("volume create {name} --image {IMAGE} --pool {}", local_pool(0));
        survive(&mut cluster, &line, step);
        assert!(cluster.content(&name) == expected, "{step:?}: the volume differs");
    }
}

#[test]
fn a_drain_takes_a_stopped_vm_and_its_snapshot_along() {
    let Some((mut cluster, written)) = with_stopped_vm() else {
        return;
    };
    let contents = cluster.contents(VM);
    cluster.run(&format!("vm snapshot create {VM} saved"));
    // The data goes back and forth between the other two hosts.
    cluster.run(&format!("host cordon {}", host_name(2)));
    let mut source = 0;
    for point in TRANSFER {
        for victim in 0..3 {
            let (name, target) = (host_name(source), 1 - source);
            let step = (
                point,
                [Party::Agent(source), Party::Agent(target), Party::Leader][victim],
            );
            survive(&mut cluster, &format!("host drain {name} --with-data"), step);
            let mut pools: Vec<_> = cluster
                .disks(VM)
                .iter()
                .map(|disk| cluster.volume(disk).pool)
                .collect();
            pools.push(cluster.client.snapshot(VM, "saved").unwrap().pool);
            assert_eq!(pools, vec![local_pool(target); 3], "{step:?}");
            assert!(
                cluster.contents(VM) == contents && cluster.snapshot_contents(VM, "saved") == contents,
                "{step:?}: other data"
            );
            cluster.run(&format!("host uncordon {name}"));
            source = target;
        }
    }
    cluster.boot(VM, written);
    cluster.at_most_one_runner.assert_clean();
}

#[test]
fn a_restore_fetches_its_snapshot_from_another_host() {
    let Some((mut cluster, written)) = with_stopped_vm() else {
        return;
    };
    let contents = cluster.contents(VM);
    cluster.run(&format!("vm snapshot create {VM} saved"));
    for step in steps(&TRANSFER, &COPY) {
        cluster.run(&format!("vm snapshot move {VM} saved --pool {}", local_pool(1)));
        cluster.await_no_leftovers();
        for volume in cluster.disks(VM) {
            cluster.write(&volume, 1, 99);
        }
        survive(&mut cluster, &format!("vm snapshot restore {VM} saved"), step);
        assert!(cluster.contents(VM) == contents, "{step:?}: the volumes differ");
    }
    cluster.boot(VM, written);
    cluster.at_most_one_runner.assert_clean();
}

#[test]
fn a_vm_starts_once_its_volumes_are_gathered() {
    let Some((mut cluster, written)) = with_stopped_vm() else {
        return;
    };
    let beyond_journal = |cluster: &StorageCluster| cluster.contents(VM).concat().split_off(JOURNAL_BYTES);
    let expected = beyond_journal(&cluster);
    let mut host = 0;
    for step in steps(&TRANSFER, &COPY) {
        cluster.run(&format!("volume move {VM}-b --pool {}", local_pool(1 - host)));
        cluster.await_no_leftovers();
        survive(&mut cluster, &format!("vm start {VM}"), step);
        host = cluster.await_runs_exactly_once(VM).0;
        cluster.stop(VM);
        assert!(beyond_journal(&cluster) == expected, "{step:?}: other data");
    }
    cluster.boot(VM, written);
    cluster.await_no_leftovers();
    cluster.at_most_one_runner.assert_clean();
}

#[test]
fn a_running_vm_gets_a_volume_from_another_host() {
    let Some((mut cluster, written)) = with_stopped_vm() else {
        return;
    };
    let mut console = cluster.boot(VM, written);
    let parties = [Party::Agent(0), Party::Agent(1), Party::Leader, Party::Vmm];
    for (seed, step) in (10..).zip(steps(&TRANSFER, &parties)) {
        let volume = format!("extra{seed}");
        cluster.create_disk(&volume, &local_pool(1), SMALL_MIB, seed);
        let (content, run) = (cluster.content(&volume), cluster.await_runs_exactly_once(VM));
        let id = begin(&cluster, &format!("vm attach-disk {VM} {volume}"), step.0);
        let ended = interrupt(&mut cluster, &id, step);
        assert!(cluster.content(&volume) == content, "{step:?}: other data");
        if step.1 != Party::Vmm {
            assert_succeeded(&ended, step);
            cluster.client.await_vm(VM, "given the disk", |vm| {
                let mut devices = vm.devices.iter().flat_map(|devices| &devices.devices);
                devices.any(|device| device.volume == volume && device.state() == VmDeviceState::Attached)
            });
            assert_eq!(cluster.await_runs_exactly_once(VM), run, "{step:?}");
            continue;
        }
        let disks = cluster.disks(VM);
        match disks.contains(&volume) {
            true => assert_succeeded(&ended, step),
            false => assert!(ended.reason.is_some(), "{step:?}: {ended:?}"),
        }
        // Frees the slots for the next point.
        cluster
            .client
            .await_vm(VM, "failed", |vm| vm.state() == VmState::Failed);
        for extra in &disks[2..] {
            cluster.run(&format!("vm detach-disk {VM} {extra}"));
        }
        console = cluster.boot(VM, console.acknowledged());
    }
    cluster.await_no_leftovers();
    cluster.at_most_one_runner.assert_clean();
}

/// An adoption is a single call. If that is lost, a scan must find the renamed data.
#[test]
fn data_that_was_renamed_for_an_adoption_is_not_lost() {
    let Some(mut cluster) = StorageCluster::or_skip(Layout::Local, 0) else {
        return;
    };
    let pool = local_pool(0);
    for (seed, party) in (1..).zip(JOB) {
        let (old, new) = (format!("old{seed}"), format!("new{seed}"));
        cluster.create_disk(&old, &pool, SMALL_MIB, seed);
        let (content, content_id) = (cluster.content(&old), cluster.volume(&old).content_id);
        cluster.run(&format!("volume delete {old} --keep-data"));
        // The data must leave the folder, which now belongs to another volume.
        cluster.create_disk(&old, &pool, SMALL_MIB, 99);
        let other = cluster.content(&old);

        cluster.hold(AFTER_ADOPTION_RENAME);
        let mut adoption = cluster.spawn(&format!("volume adopt {pool} {old}.{content_id} --name {new}"));
        cluster.await_reached(AFTER_ADOPTION_RENAME);
        kill(&mut cluster, party, |cluster| {
            cluster.release(AFTER_ADOPTION_RENAME)
        });
        if let Err(printed) = adoption.wait() {
            eprintln!("{party:?}: {printed}");
            let request = ScanPoolRequest { pool: pool.clone() };
            let scan = await_some("the pool to be scanned", || {
                let scan = cluster.client.call(&request, |mut client, request| async move {
                    client.scan_pool(request).await
                });
                scan.map_err(|fault| fault.to_string())
            });
            assert_eq!(scan.entries.len(), 1, "{party:?}: {scan:?}");
            cluster.run(&format!(
                "volume adopt {pool} {} --name {new}",
                scan.entries[0].data
            ));
        }
        assert!(
            cluster.content(&new) == content && cluster.content(&old) == other,
            "{party:?}: other data"
        );
        cluster.await_ready();
        cluster.await_no_leftovers();
    }
}
