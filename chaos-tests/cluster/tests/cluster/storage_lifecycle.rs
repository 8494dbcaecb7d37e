//! The life of a VM and its volumes is the same on local, shared and mixed pools, and for a huge sparse disk.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};

use drover_chaos_cluster::{await_some, await_within, wait_timeout};
use drover_proto::v1::{PoolEntryKind, ScanPoolRequest, VmState, Volume};

use super::snapshots::{SNAPSHOTS, restored_console};
use super::storage_cluster::{
    JOURNAL_BYTES, Layout, MIB, SHARED, SMALL_IMAGE, StorageCluster, local_pool, pattern,
};
use super::volumes::acknowledged;
use super::*;

const TIB: u64 = 1 << 40;

fn storage_cluster(layout: Layout) -> Option<StorageCluster> {
    require(&SNAPSHOTS).then(|| StorageCluster::or_skip(layout, 0))?
}

/// Deletes a volume but not its data, finds that by a scan, and adopts it as `name`.
fn delete_and_adopt(cluster: &StorageCluster, volume: &str, name: &str) {
    let Volume { pool, uuid, .. } = cluster.volume(volume);
    cluster.run(&format!("volume delete {volume} --keep-data"));
    let request = ScanPoolRequest { pool: pool.clone() };
    let scan = cluster.client.call(&request, |mut client, request| async move {
        client.scan_pool(request).await
    });
    let entries = scan.expect("the pool is scanned").entries;
    let [entry] = entries.as_slice() else {
        panic!("expected only the data of {volume}: {entries:?}");
    };
    assert_eq!(
        (entry.kind(), &entry.uuid),
        (PoolEntryKind::Unused, &uuid),
        "{entry:?}"
    );
    cluster.run(&format!("volume adopt {pool} {} --name {name}", entry.data));
}

fn lifecycle(layout: Layout) {
    let Some(cluster) = storage_cluster(layout) else {
        return;
    };
    let pool = |is_shared: bool, host: usize| {
        if is_shared {
            SHARED.to_owned()
        } else {
            local_pool(host)
        }
    };
    let pools_at = |host: usize| {
        [
            pool(layout != Layout::Local, host),
            pool(layout == Layout::Shared, host),
        ]
    };
    let pools = || ["root", "extra"].map(|volume| cluster.volume(volume).pool);

    cluster.create_disk("root", &pools_at(0)[0], 4, 1);
    cluster.create_vm(VM, &["root"]);
    let mut console = cluster.boot(VM, 0);
    let (first, _) = cluster.await_runs_exactly_once(VM);
    let (second, third) = (next(first), next(next(first)));
    cluster.create_disk("extra", &pools_at(second)[1], 4, 2);
    let (root, extra) = (cluster.content("root"), cluster.content("extra"));
    cluster.run(&format!("vm attach-disk {VM} extra"));
    assert_eq!(pools(), pools_at(first));

    let saved = acknowledged(&cluster, &mut console, 1);
    cluster.run(&format!("vm snapshot create {VM} saved"));
    cluster.run(&format!("migrate {VM} {}", host_name(second)));
    assert_eq!(cluster.await_runs_exactly_once(VM).0, second);
    assert_eq!(pools(), pools_at(second));
    assert!(acknowledged(&cluster, &mut console, 1) > saved);
    cluster.stop(VM);
    cluster.write("extra", 2, 99);
    cluster.run(&format!("vm snapshot restore {VM} saved"));
    let written = restored_console(&cluster, VM, saved).acknowledged();
    cluster.stop(VM);
    let contents = cluster.contents(VM);
    assert!(
        contents[0][JOURNAL_BYTES..] == root[JOURNAL_BYTES..] && contents[1] == extra,
        "restored other data"
    );

    cluster.run(&format!("migrate {VM} {}", host_name(third)));
    assert_eq!(pools(), pools_at(third));
    cluster.run(&format!("vm clone {VM} copy"));
    assert!(cluster.contents("copy") == contents, "the clone differs");
    assert_eq!(
        cluster.client.vm("copy").expect("the clone exists").state(),
        VmState::Stopped
    );
    cluster.run_once("copy", written);

    // ext4 has no files of this size.
    let trial = tempfile::tempfile_in(cluster.scratch()).expect("the folder is writable");
    if trial.set_len(20 * TIB).is_err() {
        cluster
            .try_run("volume resize root 20T")
            .expect_err("the file system refuses the size");
        assert_eq!(cluster.volume("root").size_bytes, 4 * MIB);
    }
    cluster.run(&format!("vm rename {VM} renamed"));
    cluster.run("volume rename root system");
    assert!(
        cluster.contents("renamed") == contents,
        "the volumes have changed"
    );
    let written = cluster.run_once("renamed", written);
    cluster.await_no_leftovers();

    cluster.run("vm snapshot delete renamed saved");
    cluster.run("vm delete renamed");
    let system = cluster.content("system");
    delete_and_adopt(&cluster, "system", "found");
    assert!(cluster.content("found") == system, "adopted other data");
    cluster.create_vm("heir", &["found"]);
    let written = cluster.run_once("heir", written);

    cluster.run("vm delete heir");
    cluster.run("volume delete found");
    cluster.run("trash restore heir");
    cluster.run_once("heir", written);

    cluster.run("vm delete heir");
    cluster.run("vm delete copy");
    for volume in cluster.client.volumes().expect("volumes are listed") {
        cluster.run(&format!("volume delete {}", volume.name));
    }
    await_some("the volumes to be gone", || match cluster.client.volumes() {
        Ok(volumes) if volumes.is_empty() => Ok(()),
        other => Err(format!("{other:?}")),
    });
    cluster.await_no_leftovers();
    cluster.at_most_one_runner.assert_clean();
}

#[test]
fn on_local_pools() {
    lifecycle(Layout::Local);
}

#[test]
fn on_a_shared_pool() {
    lifecycle(Layout::Shared);
}

#[test]
fn on_mixed_pools() {
    lifecycle(Layout::Mixed);
}

/// Creates 1,000 volumes that have files.
fn crowd(cluster: &StorageCluster, pool: &str) {
    for number in 0..1000 {
        let volume = Volume {
            name: format!("other{number}"),
            pool: pool.to_owned(),
            image: SMALL_IMAGE.to_owned(),
            ..Volume::default()
        };
        cluster.client.create(volume).expect("the volume is created");
    }
    await_within(wait_timeout() * 4, "the imports to end", || {
        let active = cluster.operations(true).map_err(|fault| fault.to_string())?;
        active
            .first()
            .map_or(Ok(()), |operation| Err(format!("{operation:?}")))
    });
    let volumes = cluster.client.volumes().expect("volumes are listed");
    assert_eq!(volumes.iter().find(|volume| volume.importing), None);
}

/// Checks the data at both ends of the VM's disk, and that no copy of that disk takes much space.
fn assert_whole_and_thin(cluster: &StorageCluster, vm: &str) {
    let file = File::open(cluster.file(&cluster.disks(vm)[0])).expect("the volume has a file");
    for (at, seed) in [(MIB, 0), (TIB - MIB, 1)] {
        let mut data = vec![0; 1 << 20];
        file.read_exact_at(&mut data, at).expect("the file has its size");
        assert!(data == pattern(seed), "{vm} has other data at byte {at}");
    }
    for path in cluster.files() {
        let huge = fs::metadata(&path).ok().filter(|file| file.len() >= TIB);
        let bytes = huge.map_or(0, |file| file.blocks() * 512);
        assert!(bytes < 16 * MIB, "{} takes {bytes} bytes", path.display());
    }
}

/// An operation that reads or writes the holes would not end within the wait for its `ctl`.
#[test]
fn a_sparse_disk_of_1_tib_stays_thin_among_1000_volumes() {
    let Some(cluster) = storage_cluster(Layout::Mixed) else {
        return;
    };
    let home = local_pool(0);
    crowd(&cluster, &home);
    cluster.create_disk("huge", &home, TIB / MIB, 1);
    cluster.create_vm(VM, &["huge"]);
    let run = |line: &str| {
        cluster.run(line);
        assert_whole_and_thin(&cluster, VM);
    };

    let saved = cluster.boot(VM, 0).acknowledged();
    run(&format!("vm snapshot create {VM} memory"));
    run(&format!("vm snapshot create {VM} running --disks-only"));
    run(&format!("migrate {VM} {}", host_name(1)));
    run(&format!("volume move huge --pool {SHARED}"));
    cluster.stop(VM);
    run(&format!("volume move huge --pool {home}"));
    run(&format!("vm snapshot restore {VM} memory"));
    restored_console(&cluster, VM, saved);
    cluster.stop(VM);

    run(&format!("vm snapshot create {VM} stopped"));
    run(&format!("vm snapshot move {VM} running --pool {}", local_pool(2)));
    run(&format!("vm snapshot restore {VM} running"));
    run(&format!("vm snapshot restore {VM} stopped"));
    run(&format!("migrate {VM} {}", host_name(2)));
    run(&format!("volume move huge --pool {home}"));
    run(&format!("vm clone {VM} copy"));
    assert_whole_and_thin(&cluster, "copy");
    run("volume export huge huge.qcow2");
    assert!(
        fs::metadata(cluster.scratch().join("huge.qcow2"))
            .unwrap()
            .blocks()
            * 512
            < 16 * MIB
    );
    run("volume resize huge 2T");
    run("volume rename huge vast");

    let cloned = cluster.disks("copy").remove(0);
    run("vm delete copy");
    cluster.await_no_leftovers();
    delete_and_adopt(&cluster, &cloned, "found");
    cluster.create_vm("heir", &["found"]);
    cluster.run_once("heir", saved);
    assert_whole_and_thin(&cluster, "heir");
    cluster.run_once(VM, saved);
    assert_whole_and_thin(&cluster, VM);
    cluster.await_no_leftovers();
    cluster.at_most_one_runner.assert_clean();
}
