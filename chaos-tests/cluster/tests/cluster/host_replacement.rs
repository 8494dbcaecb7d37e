//! All machines of a cluster are replaced, one by one. No guest restarts, and no data is lost.
//!
//! As in the quick start, there are only local pools, and the daemons have the packaged privileges. A machine is a host and
//! the controller of the same number, which are lost together.

use std::fs;

use drover_proto::v1::{VmDisk, VmSpec};

use super::snapshots::{SNAPSHOTS, restored_console};
use super::storage_cluster::{IMAGE, JOURNAL_BYTES, Layout, StorageCluster, local_pool};
use super::volumes::acknowledged;
use super::*;

const READERS: [&str; 2] = ["reader1", "reader2"];

/// Starts a VM, and takes the snapshots `memory` and `disks`. Returns its console, which ends before them.
fn boot_with_snapshots(cluster: &StorageCluster, vm: &str, host: usize, seed: u64) -> Console {
    let volume = format!("{vm}-root");
    cluster.create_disk(&volume, &local_pool(host), 4, seed);
    cluster.create_vm(vm, &[&volume]);
    let console = cluster.boot(vm, 0);
    cluster.run(&format!("vm snapshot create {vm} memory"));
    cluster.run(&format!("vm snapshot create {vm} disks --disks-only"));
    console
}

/// Starts a VM that has `tools` as a read-only disk.
fn boot_reader(cluster: &StorageCluster, vm: &str) -> Console {
    let disk = VmDisk {
        volume: "tools".to_owned(),
        read_only: true,
        ..VmDisk::default()
    };
    let spec = VmSpec {
        disks: vec![disk],
        ..probe_spec(vm, "", 64, 1, STEADY)
    };
    cluster.client.create_vm(&spec, true).expect("the VM is created");
    cluster.client.await_running(vm);
    Console::new(vm)
}

/// Creates a stopped VM with UEFI. Not every KVM can run firmware, so its variables get their data by an adoption.
fn create_uefi_vm(cluster: &StorageCluster, pool: &str) {
    cluster.create_disk("uefi-root", pool, 4, 5);
    cluster.run("vm create uefi --boot uefi --memory 128 --disk uefi-root");
    cluster.run(&format!("volume create nvram --image {IMAGE} --pool {pool}"));
    let content_id = cluster.volume("nvram").content_id;
    cluster.run("volume delete nvram --keep-data");
    cluster.run(&format!(
        "volume adopt {pool} nvram.{content_id} --name nvram --variables-of uefi"
    ));
    assert_eq!(cluster.disks("uefi"), ["uefi-root", "nvram"]);
}

/// Everything that must not change, with its name.
fn data(cluster: &StorageCluster) -> Vec<(String, Vec<Vec<u8>>)> {
    let beyond_journal = cluster.content("web-root").split_off(JOURNAL_BYTES);
    let mut data = vec![
        ("web".to_owned(), vec![beyond_journal]),
        ("detached".to_owned(), vec![cluster.content("detached")]),
    ];
    for vm in ["idle", "uefi"].into_iter().chain(READERS) {
        data.push((vm.to_owned(), cluster.contents(vm)));
    }
    for (vm, name) in [
        ("web", "memory"),
        ("web", "disks"),
        ("idle", "memory"),
        ("idle", "disks"),
        ("idle", "stopped"),
    ] {
        data.push((
            format!("snapshot {name} of {vm}"),
            cluster.snapshot_contents(vm, name),
        ));
    }
    data
}

#[test]
fn all_three_hosts_are_replaced_and_every_snapshot_restores() {
    let started = require(&SNAPSHOTS).then(|| StorageCluster::or_skip(Layout::Local, HOSTS));
    let Some(mut cluster) = started.flatten() else {
        return;
    };
    let mut web = boot_with_snapshots(&cluster, "web", 0, 1);
    let web_saved = web.acknowledged();
    let idle_saved = boot_with_snapshots(&cluster, "old", 2, 2).acknowledged();
    cluster.stop("old");
    cluster.run("vm snapshot create old stopped");
    cluster.run("vm rename old idle");
    cluster.run("volume rename old-root idle-root");
    cluster.create_disk("detached", &local_pool(0), 4, 3);
    cluster.create_disk("tools", &local_pool(1), 4, 4);
    let mut readers = READERS.map(|vm| boot_reader(&cluster, vm));
    create_uefi_vm(&cluster, &local_pool(1));
    let expected = data(&cluster);

    for host in 0..HOSTS {
        let (name, written) = (host_name(host), web.acknowledged());
        cluster.run(&format!("host drain {name} --with-data"));
        cluster.await_no_leftovers();
        cluster.run(&format!("host remove {name}"));
        cluster.kill_host(host);
        fs::remove_dir_all(cluster.folder(&local_pool(host))).unwrap();
        cluster.replace_controller(host);
        cluster.join(HOSTS + host..HOSTS + host + 1);

        for ((what, before), (_, now)) in expected.iter().zip(data(&cluster)) {
            assert!(*before == now, "{what} has changed with the removal of {name}");
        }
        assert!(
            acknowledged(&cluster, &mut web, 1) > written,
            "web no longer writes"
        );
        for console in readers.iter_mut().chain([&mut web]) {
            console.await_more(&cluster.client, 1);
            let boots = console.lines.iter().filter(|line| line.starts_with("probe up"));
            assert_eq!(
                boots.count(),
                1,
                "a guest has restarted with the removal of {name}"
            );
        }
    }
    let hosts = cluster.client.hosts().unwrap().into_iter();
    let names: Vec<_> = hosts.map(|host| host.spec.unwrap().name).collect();
    assert_eq!(names, ["host4", "host5", "host6"]);
    let members = cluster.client.cluster().unwrap().members.into_iter();
    let mut names: Vec<_> = members.map(|member| member.name).collect();
    names.sort();
    assert_eq!(names, ["c4", "c5", "c6"]);

    for vm in ["web"].into_iter().chain(READERS) {
        assert!(cluster.await_runs_exactly_once(vm).0 >= HOSTS);
        cluster.stop(vm);
    }
    cluster.run_once("web", web.acknowledged());
    cluster.run_once("idle", idle_saved);
    for (vm, saved, without_memory) in [
        ("web", web_saved, &["disks"][..]),
        ("idle", idle_saved, &["disks", "stopped"][..]),
    ] {
        cluster.run(&format!("vm snapshot restore {vm} memory"));
        restored_console(&cluster, vm, saved);
        cluster.stop(vm);
        for name in without_memory {
            cluster.run(&format!("vm snapshot restore {vm} {name}"));
            assert!(
                cluster.contents(vm) == cluster.snapshot_contents(vm, name),
                "{name} of {vm} restores other data"
            );
            cluster.run_once(vm, saved);
        }
    }
    cluster.await_no_leftovers();
    cluster.at_most_one_runner.assert_clean();
}
