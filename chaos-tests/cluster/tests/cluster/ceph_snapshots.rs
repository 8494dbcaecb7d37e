//! Exports, snapshots and clones of volumes on a real Ceph, with the journaling guest.

use drover_chaos_cluster::await_some;
use drover_chaos_cluster::ceph::{Ceph, RBD_POOL, fetch_or_skip};
use drover_chaos_cluster::points::{
    AFTER_NAMING, AFTER_RESTORE_COPY, BEFORE_NAMING, BEFORE_SNAPSHOT, DISK_FROZEN,
};
use drover_chaos_cluster::process::{find, kill_all};
use drover_proto::Code;
use drover_proto::v1::{SnapshotPhase, VmDisk, VmState};

use super::ceph::{POOL, await_writes, boot_on, with_pool};
use super::scratch::{ctl, ctl_fails, shell};
use super::snapshots::{SNAPSHOTS, stop};
use super::volumes::with_volume;
use super::*;

fn cluster_and_ceph() -> Option<(Cluster, Ceph)> {
    let is_possible = fetch_or_skip() && require(&[Capability::QemuUtils]);
    let mut cluster = is_possible.then(|| cluster_with(&SNAPSHOTS))??;
    let ceph = with_pool(&mut cluster);
    Some((cluster, ceph))
}

/// `POOL/IMAGE` of the volume's only image that is not removed.
pub(super) fn image_of(ceph: &Ceph, volume: &str) -> String {
    await_some(&format!("one image of {volume}"), || {
        let images = ceph.run(&format!("rbd ls {RBD_POOL}"));
        let is_its =
            |name: &&str| matches!(name.split('.').collect::<Vec<_>>()[..], [_, _, of, _] if of == volume);
        match images.lines().filter(is_its).collect::<Vec<_>>()[..] {
            [image] => Ok(format!("{RBD_POOL}/{image}")),
            _ => Err(images.clone()),
        }
    })
}

/// Writes an image to a raw file in the scratch folder, by Ceph's own tool.
pub(super) fn save(cluster: &Cluster, ceph: &Ceph, image: &str, file: &str) {
    ceph.run(&format!(
        "rbd export {image} {}",
        cluster.scratch().join(file).display()
    ));
}

fn assert_exports(cluster: &Cluster, options: &str, raw: &str) {
    ctl(cluster, &format!("volume export {options} a.qcow2 --force"));
    shell(
        cluster,
        &format!("qemu-img check a.qcow2; qemu-img compare -f raw -F qcow2 {raw} a.qcow2"),
    );
}

fn assert_ends_as(cluster: &Cluster, name: &str, phase: SnapshotPhase) {
    let snapshot = cluster.client.await_snapshot(VM, name);
    assert_eq!(snapshot.phase(), phase, "{snapshot:?}");
    println!(
        "{name}: paused for {} us, {:?}",
        snapshot.paused_us, snapshot.reason
    );
}

/// Waits until the VMM has given up an attempt at its snapshot, because Ceph does not answer.
fn await_stalled_snapshot(cluster: &Cluster) {
    await_some("the snapshot to stall", || {
        let vmm = cluster.vmms(VM).into_iter().find(|vmm| vmm.runs());
        match vmm.and_then(|vmm| vmm.info.snapshot?.reason) {
            Some(reason) if reason.code == Code::PoolStalled.as_str() => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
}

/// Waits until the restored guest writes; it must not have booted.
fn await_continued(cluster: &Cluster, vm: &str) -> Console {
    cluster.client.await_running(vm);
    let mut console = Console::new(vm);
    await_writes(cluster, &mut console);
    let boots = console.lines.iter().filter(|line| line.starts_with("probe up"));
    assert_eq!(boots.count(), 1);
    console
}

fn delete_with_volumes(cluster: &Cluster, vm: &str, volumes: &[&str]) {
    cluster.client.stop_vm(vm).expect("the VM exists");
    cluster
        .client
        .await_vm(vm, "stopped", |vm| vm.state() == VmState::Stopped);
    cluster.client.delete_vm(vm).expect("the VM is stopped");
    volumes.iter().for_each(|volume| delete_volume(cluster, volume));
}

fn delete_volume(cluster: &Cluster, volume: &str) {
    await_some("the volume to be free", || {
        cluster
            .client
            .delete_volume(volume, true)
            .map_err(|fault| fault.to_string())
    });
}

fn await_nothing_left(cluster: &Cluster, ceph: &Ceph) {
    await_some("Ceph to be empty", || {
        let objects = ceph.run(&format!("rados -p {RBD_POOL} ls"));
        let is_left =
            ["drover.", "rbd_data", "rbd_header", "rbd_object_map"].map(|name| objects.contains(name));
        (!is_left.contains(&true)).then_some(()).ok_or(objects)
    });
    for host in 0..HOSTS {
        await_some("the staged files to be removed", || {
            let files = shell(
                cluster,
                &format!(
                    "find {} -path '*/.snapshots/*/*'",
                    cluster.data_dir(host).display()
                ),
            );
            files.is_empty().then_some(()).ok_or(files)
        });
    }
}

#[test]
fn a_snapshot_is_restored_cloned_exported_and_removed() {
    let Some((cluster, ceph)) = cluster_and_ceph() else {
        return;
    };
    let client = &cluster.client;
    shell(&cluster, "truncate -s 16M zero.raw");
    assert_exports(&cluster, "data", "zero.raw");
    let mut console = boot_on(&cluster, "data");
    let (host, _) = cluster.await_runs_exactly_once(VM);
    let image = image_of(&ceph, "data");

    // The guest runs while its disk is frozen, and the disk does not change.
    cluster.hold(DISK_FROZEN);
    let id = client.create_snapshot(VM, "first").unwrap().id;
    cluster.await_reached(DISK_FROZEN);
    save(&cluster, &ceph, &image, "then.raw");
    console.await_more(client, 2);
    cluster.release(DISK_FROZEN);
    assert_ends_as(&cluster, "first", SnapshotPhase::Ready);
    await_writes(&cluster, &mut console);
    assert_exports(&cluster, "data --snapshot vm1/first", "then.raw");
    assert!(
        !ceph.run(&format!("rbd ls {RBD_POOL}")).contains("disk-"),
        "no disk is copied"
    );

    // The host that took the snapshot is not needed.
    assert_done(&client.await_end(&migrate_on(&cluster, host).id));
    ctl(&cluster, &format!("host cordon {}", host_name(host)));
    cluster.hold(AFTER_RESTORE_COPY);
    client.restore_vm(VM, "first", "vm2").unwrap();
    cluster.await_reached(AFTER_RESTORE_COPY);
    let clone = image_of(&ceph, "vm2-data");
    assert!(
        ceph.run(&format!("rbd info {clone}"))
            .contains(&format!("parent: {image}@{id}"))
    );
    save(&cluster, &ceph, &clone, "clone.raw");
    shell(&cluster, "cmp then.raw clone.raw");
    cluster.release(AFTER_RESTORE_COPY);
    await_continued(&cluster, "vm2");
    assert_ne!(cluster.await_runs_exactly_once("vm2").0, host);
    ctl(&cluster, "vm clone vm2 vm3");
    let mut last = await_continued(&cluster, "vm3");

    // The second restore finds the snapshot in an image that was replaced.
    for _ in 0..2 {
        stop(&cluster);
        client.restore_vm(VM, "first", "").unwrap();
        await_continued(&cluster, VM);
        client.empty_trash().unwrap();
        assert_ne!(image_of(&ceph, "data"), image);
    }
    assert_exports(&cluster, "data --snapshot vm1/first", "then.raw");
    stop(&cluster);
    save(&cluster, &ceph, &image_of(&ceph, "data"), "now.raw");
    assert_exports(&cluster, "data", "now.raw");

    // A clone outlives its snapshot and its ancestors.
    client.delete_snapshot(VM, "first").unwrap();
    delete_with_volumes(&cluster, VM, &["data"]);
    delete_with_volumes(&cluster, "vm2", &["vm2-data"]);
    await_some("only the last clone and its ancestors to be left", || {
        let images = ceph.run(&format!("rbd ls {RBD_POOL}"));
        let counts = (images.lines().count(), images.matches(".removed").count());
        (counts == (3, 2)).then_some(()).ok_or(images)
    });
    let durable = await_writes(&cluster, &mut last);
    client.stop_vm("vm3").unwrap();
    client.await_vm("vm3", "stopped", |vm| vm.state() == VmState::Stopped);
    client.start_vm("vm3").unwrap();
    client.await_running("vm3");
    let mut last = Console::new("vm3");
    last.await_more(client, 1);
    last.journal_found(durable);
    delete_with_volumes(&cluster, "vm3", &["vm3-vm2-data"]);
    await_nothing_left(&cluster, &ceph);
    assert_eq!(ceph.run("ceph osd blocklist ls").trim(), "");
}

#[test]
fn the_fifth_restore_in_a_row_flattens_the_volume() {
    let Some((cluster, ceph)) = cluster_and_ceph() else {
        return;
    };
    boot_on(&cluster, "data");
    for name in ["a", "b", "c", "d", "e"] {
        cluster.client.create_snapshot(VM, name).unwrap();
        assert_ends_as(&cluster, name, SnapshotPhase::Ready);
        stop(&cluster);
        cluster.client.restore_vm(VM, name, "").unwrap();
        await_continued(&cluster, VM);
        cluster.client.empty_trash().unwrap();
        cluster.client.delete_snapshot(VM, name).unwrap();
    }
    await_some("the ancestors to be removed", || {
        let images = ceph.run(&format!("rbd ls {RBD_POOL}"));
        (images.lines().count() == 1).then_some(()).ok_or(images)
    });
    await_continued(&cluster, VM);
}

#[test]
fn disks_in_other_pools_are_copied_and_read_only_disks_are_shared() {
    let Some((cluster, ceph)) = cluster_and_ceph() else {
        return;
    };
    let client = &cluster.client;
    shell(
        &cluster,
        "truncate -s 600M a.raw; seq 500000 | dd of=a.raw bs=1M seek=300 conv=notrunc; qemu-img convert -O qcow2 a.raw b.qcow2",
    );
    ctl(&cluster, "image import b.qcow2");
    ctl(
        &cluster,
        &format!("volume create base --image b.qcow2 --pool {POOL}"),
    );
    ctl(
        &cluster,
        &format!("volume create wide --image b.qcow2 --pool {POOL}"),
    );
    client.create_volume("local", 16 << 20).unwrap();
    let mut spec = with_volume(VM, "local");
    for (volume, read_only) in [("wide", false), ("base", true)] {
        let volume = volume.to_owned();
        spec.disks.push(VmDisk {
            volume,
            read_only,
            ..VmDisk::default()
        });
    }
    client.create_vm(&spec, true).unwrap();
    await_continued(&cluster, VM);
    assert_exports(&cluster, "base", "a.raw");

    assert_eq!(client.create_snapshot(VM, "mixed").unwrap().pool, POOL);
    assert_ends_as(&cluster, "mixed", SnapshotPhase::Ready);
    client.restore_vm(VM, "mixed", "vm2").unwrap();
    await_continued(&cluster, "vm2");
    assert_eq!(
        ceph.run(&format!("rbd lock ls {}", image_of(&ceph, "base")))
            .trim(),
        ""
    );
    client.stop_vm("vm2").unwrap();
    client.await_vm("vm2", "stopped", |vm| vm.state() == VmState::Stopped);
    assert_exports(&cluster, "vm2-wide", "a.raw");

    delete_with_volumes(&cluster, "vm2", &["vm2-local", "vm2-wide"]);
    // The RBD snapshot of a running VM goes with its last clone.
    ctl(&cluster, "vm clone vm1 vm3");
    await_continued(&cluster, "vm3");
    delete_with_volumes(&cluster, "vm3", &["vm3-local", "vm3-wide"]);
    let image = image_of(&ceph, "wide");
    await_some("one RBD snapshot to be left", || {
        let listed = ceph.run(&format!("rbd snap ls --all {image}"));
        (listed.matches("MiB").count() == 1).then_some(()).ok_or(listed)
    });

    delete_with_volumes(&cluster, VM, &["local", "wide", "data"]);
    assert_exports(&cluster, "wide --snapshot vm1/mixed", "a.raw");
    client.delete_snapshot(VM, "mixed").unwrap();
    delete_volume(&cluster, "base");
    await_nothing_left(&cluster, &ceph);
}

#[test]
fn a_failure_leaves_a_complete_snapshot_or_nothing() {
    let Some((mut cluster, ceph)) = cluster_and_ceph() else {
        return;
    };
    let mut console = boot_on(&cluster, "data");
    let (host, epoch) = cluster.await_runs_exactly_once(VM);
    let take_until = |cluster: &Cluster, name: &str, point: &str| {
        cluster.hold(point);
        let id = cluster.client.create_snapshot(VM, name).unwrap().id;
        cluster.await_reached(point);
        id
    };
    let kept = [
        ("a", BEFORE_SNAPSHOT),
        ("b", DISK_FROZEN),
        ("c", BEFORE_NAMING),
        ("d", AFTER_NAMING),
    ];
    for (name, point) in kept {
        take_until(&cluster, name, point);
        cluster.kill_agent(host);
        cluster.release(point);
        cluster.start_agent(host);
        assert_ends_as(&cluster, name, SnapshotPhase::Ready);
    }

    take_until(&cluster, "process", DISK_FROZEN);
    kill_all(&find("drover-agent", &cluster.data_dir(host)));
    cluster.release(DISK_FROZEN);
    assert_ends_as(&cluster, "process", SnapshotPhase::Ready);

    // An existing RBD snapshot is of another instant.
    let id = take_until(&cluster, "exists", DISK_FROZEN);
    ceph.run(&format!("rbd snap create {}@{id}", image_of(&ceph, "data")));
    cluster.release(DISK_FROZEN);
    assert_ends_as(&cluster, "exists", SnapshotPhase::Failed);
    await_writes(&cluster, &mut console);

    // This guest gives its disk up meanwhile.
    take_until(&cluster, "outage", DISK_FROZEN);
    ceph.pause(true);
    cluster.release(DISK_FROZEN);
    await_stalled_snapshot(&cluster);
    ceph.pause(false);
    assert_ends_as(&cluster, "outage", SnapshotPhase::Ready);
    super::ceph::await_pool(&cluster, POOL, "");

    take_until(&cluster, "vmm", BEFORE_NAMING);
    assert_eq!(cluster.kill_vmms_for(host, VM, epoch), 1);
    assert_ends_as(&cluster, "vmm", SnapshotPhase::Failed);
    cluster.release(BEFORE_NAMING);
    cluster.client.await_running(VM);
    // An agent that is killed during a removal keeps the image open for 30 s.
    await_some("the failed snapshot to be removed", || {
        let snapshot = cluster.client.await_snapshot(VM, "vmm");
        snapshot.cleared.then_some(()).ok_or(format!("{snapshot:?}"))
    });

    // A cancelled restore changes nothing, and the next agent completes another.
    stop(&cluster);
    let image = image_of(&ceph, "data");
    for cancels in [true, false] {
        cluster.hold(AFTER_RESTORE_COPY);
        cluster.client.restore_vm(VM, "c", "").unwrap();
        cluster.await_reached(AFTER_RESTORE_COPY);
        if cancels {
            cluster.client.stop_vm(VM).unwrap();
            cluster.release(AFTER_RESTORE_COPY);
            cluster
                .client
                .await_vm(VM, "stopped", |vm| vm.state() == VmState::Stopped);
            assert_eq!(image_of(&ceph, "data"), image);
        }
    }
    let placed = cluster.client.vm(VM).unwrap().placement.unwrap().host;
    let host = (0..HOSTS).find(|index| host_name(*index) == placed).unwrap();
    cluster.kill_agent(host);
    cluster.release(AFTER_RESTORE_COPY);
    cluster.start_agent(host);
    await_continued(&cluster, VM);

    delete_with_volumes(&cluster, VM, &["data"]);
    ctl_fails(&cluster, &format!("pool remove {POOL}"), "contains snapshot a");
    for name in ["a", "b", "c", "d", "process", "exists", "outage", "vmm"] {
        cluster.client.delete_snapshot(VM, name).unwrap();
    }
    await_nothing_left(&cluster, &ceph);
}

/// To remove an RBD snapshot, librbd takes the image's lock. By default it would blocklist a lost owner for only an hour.
#[test]
fn removing_a_snapshot_fences_a_lost_writer_for_years() {
    let Some((mut cluster, ceph)) = cluster_and_ceph() else {
        return;
    };
    let mut spec = with_volume(VM, "data");
    spec.set_restart(drover_proto::v1::RestartPolicy::Never);
    cluster.client.create_vm(&spec, true).unwrap();
    await_continued(&cluster, VM);
    cluster.client.create_snapshot(VM, "first").unwrap();
    assert_ends_as(&cluster, "first", SnapshotPhase::Ready);
    let (host, _) = cluster.await_runs_exactly_once(VM);
    cluster.pause_host(host, true);
    cluster.client.delete_snapshot(VM, "first").unwrap();
    let entry = await_some("the writer to be blocklisted", || {
        let entry = ceph.run("ceph osd blocklist ls");
        (!entry.trim().is_empty()).then_some(entry).ok_or(String::new())
    });
    let until: u64 = entry.split_whitespace().nth(1).unwrap()[..4].parse().unwrap();
    let this_year = 1970 + std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() / (365 * 24 * 3600);
    assert!(until > this_year + 5, "{entry}");
    await_some("the snapshot to be removed", || {
        let images = ceph.run(&format!("rbd ls {RBD_POOL}"));
        (!images.contains("snapshot_")).then_some(()).ok_or(images)
    });
    // The long listing fails while an image is being removed.
    let images = ceph.run(&format!("rbd ls -l {RBD_POOL}"));
    assert!(!images.contains('@'), "{images}");
    cluster.pause_host(host, false);
}

#[test]
fn deleting_a_volume_with_keep_data_names_its_image() {
    let Some((cluster, ceph)) = cluster_and_ceph() else {
        return;
    };
    shell(&cluster, "seq 500000 > a.raw; truncate -s 16M a.raw");
    ctl(&cluster, "image import a.raw");
    ctl(
        &cluster,
        &format!("volume create kept --image a.raw --pool {POOL}"),
    );
    let output = ctl(&cluster, "volume delete kept --keep-data");
    let image = output.split_whitespace().last().unwrap();
    save(&cluster, &ceph, &format!("{RBD_POOL}/{image}"), "kept.raw");
    shell(&cluster, "cmp a.raw kept.raw");
}

#[test]
fn a_snapshot_outlives_its_volume_despite_the_trash_and_an_interrupted_rename() {
    let Some((cluster, ceph)) = cluster_and_ceph() else {
        return;
    };
    ceph.run(&format!(
        "rbd config pool set {RBD_POOL} rbd_move_to_trash_on_remove true"
    ));
    boot_on(&cluster, "data");
    for (name, is_interrupted) in [("first", false), ("second", true)] {
        cluster.client.create_snapshot(VM, name).unwrap();
        assert_ends_as(&cluster, name, SnapshotPhase::Ready);
        let image = image_of(&ceph, "data");
        let object = image.replace(&format!("{RBD_POOL}/"), "rbd_id.");
        if is_interrupted {
            ceph.run(&format!("rados -p {RBD_POOL} cp {object} {object}.removed"));
        } else {
            // The new name leads to an image that no longer exists.
            let id = cluster.scratch().join("id");
            std::fs::write(&id, b"\x04\0\0\0gone").unwrap();
            ceph.run(&format!(
                "rados -p {RBD_POOL} put {object}.removed {}",
                id.display()
            ));
        }
        // The first restore removes the image, and the second needs it.
        for _ in 0..2 {
            stop(&cluster);
            cluster.client.restore_vm(VM, name, "").unwrap();
            await_continued(&cluster, VM);
            cluster.client.empty_trash().unwrap();
            assert_ne!(image_of(&ceph, "data"), image);
        }
    }
}
