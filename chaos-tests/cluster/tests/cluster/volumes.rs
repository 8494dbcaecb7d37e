//! What a guest has written to a volume is there wherever and however often its VM starts.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;

use drover_chaos_cluster::points::{AFTER_IMPORT, BEFORE_IMPORT, BEFORE_PAUSE};
use drover_proto::Code;
use drover_proto::v1::{Host, HostState, RestartPolicy, VmDisk, VmSpec, VmState, Volume};

use super::*;

const BYTES: u64 = 16 << 20;
const JOURNAL: &str = "own=16M hot=4M rate=2000 disk=journal";

fn with_disk(name: &str, host: &str) -> VmSpec {
    VmSpec {
        host: host.to_owned(),
        ..with_volume(name, "data")
    }
}

pub(super) fn with_volume(name: &str, volume: &str) -> VmSpec {
    let disk = VmDisk {
        volume: volume.to_owned(),
        ..VmDisk::default()
    };
    VmSpec {
        disks: vec![disk],
        restart: RestartPolicy::OnFailure.into(),
        ..probe_spec(name, "", 64, 1, JOURNAL)
    }
}

/// The last sequence that the guest said is durable, after `more` reports; all that it said of its disk must be whole and rise.
pub(super) fn acknowledged(cluster: &Cluster, console: &mut Console, more: usize) -> u64 {
    console.await_more(&cluster.client, more);
    console.acknowledged()
}

#[test]
fn a_volume_follows_its_vm_through_a_migration_an_upgrade_and_the_kill_of_its_vmm() {
    let Some(mut cluster) = cluster() else { return };
    cluster
        .client
        .create_volume("data", BYTES)
        .expect("a volume is created");
    assert!(!cluster.volume_file("data").exists(), "no VM needs it yet");
    cluster
        .client
        .create_vm(&with_disk(VM, ""), true)
        .expect("the VM is created");
    cluster.client.await_running(VM);
    let mut console = Console::new(VM);
    let booted = acknowledged(&cluster, &mut console, 2);
    assert!(booted > 0, "the journal is written to");
    let content = cluster.volume_file("data");
    let file = std::fs::metadata(&content).expect("the first start made its file");
    assert_eq!(file.len(), BYTES);
    assert!(
        file.blocks() * 512 < BYTES / 2,
        "it takes the room of what was written"
    );
    assert_refused(&cluster);

    let (source, epoch) = cluster.await_runs_exactly_once(VM);
    let target = 1 - source;
    let moved = cluster
        .client
        .migrate(VM, &host_name(target))
        .expect("both hosts have the pool");
    assert_done(&cluster.client.await_end(&moved.id));
    assert_eq!(cluster.await_runs_exactly_once(VM), (target, epoch + 1));
    let arrived = acknowledged(&cluster, &mut console, 2);
    assert!(arrived > booted, "{arrived} after the migration, {booted} before");

    let upgraded = cluster.client.upgrade(VM).expect("an upgrade is planned");
    assert_done(&cluster.client.await_end(&upgraded.id));
    let replaced = acknowledged(&cluster, &mut console, 2);
    assert!(
        replaced > arrived,
        "{replaced} after the upgrade, {arrived} before"
    );

    assert!(cluster.kill_vmms_for(target, VM, epoch + 2) > 0);
    cluster.client.await_vm(VM, "running again", |vm| {
        vm.state() == VmState::Running && vm.placement.as_ref().is_some_and(|at| at.epoch == epoch + 3)
    });
    let (restarted, _) = cluster.await_runs_exactly_once(VM);
    assert!(restarted < HOSTS - 1, "the last host has no pool");
    let mut console = Console::new(VM);
    let after = acknowledged(&cluster, &mut console, 2);
    let found = console.journal_found(replaced);
    assert!(after > found.sequence, "{found:?}, {after} now");
    cluster.at_most_one_runner.assert_clean();

    cluster.client.delete_vm(VM).expect("the VM is deleted");
    cluster.await_no_vmm(VM);
    drover_chaos_cluster::await_some("the volume to be free", || {
        cluster
            .client
            .delete_volume("data", true)
            .map_err(|fault| fault.to_string())
    });
    await_removed(&content);
}

/// Begins a migration to the other of the first two hosts, and waits until a process waits at `point`.
pub(super) fn migrate_to_point(cluster: &Cluster, source: usize, point: &str) -> Migration {
    cluster.hold(point);
    let planned = cluster
        .client
        .migrate(VM, &host_name(1 - source))
        .expect("the migration is accepted");
    cluster.await_reached(point);
    planned
}

/// Fails unless the guest writes to its journal now; the last sequence that it said is durable.
fn assert_writes(cluster: &Cluster, console: &mut Console) -> u64 {
    // What this one says may have been written before.
    let before = acknowledged(cluster, console, 1);
    let now = acknowledged(cluster, console, 1);
    assert!(now > before, "{now}, {before} a second ago");
    now
}

/// Waits until the VM, whose run of `epoch` has failed, runs again by its policy. Its guest finds all that was `written`.
fn await_failover(cluster: &Cluster, epoch: u64, written: u64) -> Console {
    cluster.client.await_vm(VM, "running again", |vm| {
        vm.state() == VmState::Running && vm.placement.as_ref().is_some_and(|at| at.epoch > epoch)
    });
    let mut console = Console::new(VM);
    let now = acknowledged(cluster, &mut console, 2);
    let found = console.journal_found(written);
    assert!(now > found.sequence, "{found:?}, {now} now");
    console
}

#[test]
fn all_that_was_acknowledged_is_there_whichever_vmm_is_killed_in_mid_migration() {
    let Some(mut cluster) = cluster() else { return };
    cluster
        .client
        .create_volume("data", BYTES)
        .expect("a volume is created");
    cluster
        .client
        .create_vm(&with_disk(VM, ""), true)
        .expect("the VM is created");
    let mut console = Console::new(VM);
    acknowledged(&cluster, &mut console, 1);

    // The source, whose guest writes on.
    let (source, epoch) = cluster.await_runs_exactly_once(VM);
    let planned = migrate_to_point(&cluster, source, BEFORE_PAUSE);
    let written = acknowledged(&cluster, &mut console, 1);
    assert!(written > 0, "the journal is written to");
    assert_eq!(cluster.kill_vmms_for(source, VM, epoch), 1);
    cluster.release(BEFORE_PAUSE);
    let ended = cluster.client.await_end(&planned.id);
    assert_eq!(ended.phase(), MigrationPhase::Aborted, "{ended:?}");
    let mut console = await_failover(&cluster, epoch, written);

    // The target, when the source has given its disk up: the source takes it back.
    let (source, epoch) = cluster.await_runs_exactly_once(VM);
    let planned = migrate_to_point(&cluster, source, "target.before_ready");
    assert_eq!(cluster.kill_vmms_for(1 - source, VM, epoch + 1), 1);
    cluster.release("target.before_ready");
    let ended = cluster.client.await_end(&planned.id);
    assert_eq!(ended.phase(), MigrationPhase::Aborted, "{ended:?}");
    assert_eq!(cluster.await_runs_exactly_once(VM), (source, epoch));
    assert_writes(&cluster, &mut console);

    // The target, whose guest has written there.
    let planned = migrate_to_point(&cluster, source, "controller.before_finish");
    let written = assert_writes(&cluster, &mut console);
    assert_eq!(cluster.kill_vmms_for(1 - source, VM, epoch + 1), 1);
    cluster.release("controller.before_finish");
    assert_done(&cluster.client.await_end(&planned.id));
    let mut console = await_failover(&cluster, epoch + 1, written);
    assert_sound_at_the_end(&cluster, &mut console);
}

/// Waits until a host has removed it.
fn await_removed(file: &Path) {
    drover_chaos_cluster::await_some("the volume's file to be removed", || match file.exists() {
        false => Ok(()),
        true => Err(file.display().to_string()),
    });
}

fn qemu_img(words: &[&str], files: [&Path; 2]) {
    let made = Command::new("qemu-img").args(words).args(files).output();
    let made = made.expect("qemu-img is installed");
    assert!(made.status.success(), "{made:?}");
}

#[test]
fn a_guest_finds_its_writes_in_a_volume_made_of_a_vmdk() {
    let Some(cluster) = cluster_with(&[Capability::QemuUtils]) else {
        return;
    };
    let client = &cluster.client;
    client.create_volume("data", BYTES).expect("a volume is created");
    client
        .create_vm(&with_disk(VM, ""), true)
        .expect("the VM is created");
    client.await_running(VM);
    let written = acknowledged(&cluster, &mut Console::new(VM), 2);
    client.stop_vm(VM).expect("it runs");
    client.await_vm(VM, "stopped", |vm| vm.state() == VmState::Stopped);

    let scratch = cluster.scratch().join("a.vmdk");
    let words = [
        "convert",
        "-f",
        "raw",
        "-O",
        "vmdk",
        "-o",
        "subformat=streamOptimized",
    ];
    qemu_img(&words, [&cluster.volume_file("data"), &scratch]);
    std::fs::rename(&scratch, cluster.images().join("a.vmdk")).expect("it is there");
    await_image(&cluster, "a.vmdk", |image| {
        image.kind == "vmdk" && image.disk_bytes == BYTES
    });
    client.create_volume_from("copy", "a.vmdk").expect("it fits");
    client.await_volume("copy", "filled", |volume| !volume.importing);
    client
        .create_vm(&with_volume("vm2", "copy"), true)
        .expect("the VM is created");
    client.await_running("vm2");
    let mut console = Console::new("vm2");
    let now = acknowledged(&cluster, &mut console, 1);
    let found = console.journal_found(written);
    assert!(now > found.sequence, "{found:?}, {now} now");
}

#[test]
fn a_volume_made_of_an_image_holds_it_whole_whoever_dies_meanwhile_and_goes_when_it_is_deleted() {
    let Some(mut cluster) = cluster_with(&[Capability::QemuUtils]) else {
        return;
    };
    cluster
        .client
        .create_volume("data", BYTES)
        .expect("a volume is created");
    cluster
        .client
        .create_vm(&with_disk(VM, ""), true)
        .expect("the VM is created");
    cluster.client.await_running(VM);
    let written = acknowledged(&cluster, &mut Console::new(VM), 2);
    cluster.client.stop_vm(VM).expect("it runs");
    cluster
        .client
        .await_vm(VM, "stopped", |vm| vm.state() == VmState::Stopped);

    // As a cloud image comes: compressed, and put there under its name when it is whole.
    let (scratch, image) = (
        cluster.scratch().join("journal"),
        cluster.images().join("journal"),
    );
    let words = ["convert", "-c", "-f", "raw", "-O", "qcow2"];
    qemu_img(&words, [&cluster.volume_file("data"), &scratch]);
    std::fs::rename(&scratch, &image).expect("it is there");
    await_image(&cluster, "journal", |image| {
        image.kind == "qcow2" && image.disk_bytes == BYTES
    });
    for (named, code) in [("probe", Code::ImageUnusable), ("none", Code::ImageNotFound)] {
        let fault = cluster
            .client
            .create_volume_from("bad", named)
            .expect_err("no disk");
        assert_eq!((fault.code, fault.field.as_str()), (code, "volume.image"));
    }

    // Whoever fills it dies: before it has begun, for good; and with the content in its place, unreported.
    let pool_file = |volume: &Volume| format!("{}/data-{}.raw", volume.name, volume.content_id);
    let pool = cluster.volume_folder("data");
    let pool = pool.parent().expect("a pool").to_owned();
    cluster.hold(BEFORE_IMPORT);
    let first = cluster
        .client
        .create_volume_from("first", "journal")
        .expect("it fits");
    assert_eq!(first.size_bytes, BYTES);
    cluster.await_reached(BEFORE_IMPORT);
    let fault = cluster
        .client
        .create_vm(&with_volume("vm2", "first"), true)
        .expect_err("it is not filled");
    assert_eq!(fault.code, Code::VolumeNotReady);
    let first_file = pool.join(pool_file(&first));
    assert!(!first_file.exists());
    cluster.kill_agent(0);
    cluster.release(BEFORE_IMPORT);
    cluster
        .client
        .await_volume("first", "filled by the other host", |volume| !volume.importing);
    assert!(first_file.exists());
    cluster.start_agent(0);
    drover_chaos_cluster::await_some("the host to be up again", || {
        let hosts = cluster.client.hosts().map_err(|fault| fault.to_string())?;
        let is_up = |host: &Host| host.state() == HostState::Up;
        match hosts.iter().filter(|host| is_up(host)).count() {
            HOSTS => Ok(()),
            some => Err(format!("{some} of {HOSTS}")),
        }
    });

    cluster.hold(AFTER_IMPORT);
    let second = cluster
        .client
        .create_volume_from("second", "journal")
        .expect("it fits");
    cluster.await_reached(AFTER_IMPORT);
    let second_file = pool.join(pool_file(&second));
    assert!(second_file.exists());
    cluster.kill_agent(0);
    cluster.release(AFTER_IMPORT);
    cluster.start_agent(0);
    cluster
        .client
        .await_volume("second", "filled", |volume| !volume.importing);

    for (vm, volume) in [("vm2", "first"), ("vm3", "second")] {
        cluster
            .client
            .create_vm(&with_volume(vm, volume), true)
            .expect("it is filled");
        cluster.client.await_running(vm);
        let mut console = Console::new(vm);
        let now = acknowledged(&cluster, &mut console, 1);
        let found = console.journal_found(written);
        assert!(now > found.sequence, "{found:?}, {now} now");
        cluster.client.delete_vm(vm).expect("it is deleted");
        cluster.await_no_vmm(vm);
    }
    for (volume, removes, file) in [("first", false, &first_file), ("second", true, &second_file)] {
        drover_chaos_cluster::await_some("the volume to be free", || {
            let deleted = cluster.client.delete_volume(volume, removes);
            deleted.map_err(|fault| fault.to_string())
        });
        if removes {
            await_removed(file);
        }
    }
    assert!(first_file.exists(), "it was to be kept");
    cluster.at_most_one_runner.assert_clean();
}

/// Another VM, another host, and the volume's end are refused as long as the VM has it.
fn assert_refused(cluster: &Cluster) {
    let fault = cluster
        .client
        .create_vm(&with_disk("vm2", ""), true)
        .expect_err("the volume is another VM's");
    assert_eq!(
        (fault.code, fault.field.as_str()),
        (Code::VolumeInUse, "spec.disks.volume")
    );
    let fault = cluster
        .client
        .delete_volume("data", false)
        .expect_err("a VM has it");
    assert_eq!(fault.code, Code::VolumeInUse);
    let last = host_name(HOSTS - 1);
    let fault = cluster
        .client
        .migrate(VM, &last)
        .expect_err("that host has no pool");
    assert_eq!(fault.code, Code::NoHostFits);
    let reason = format!("{last} cannot take {VM}: pool \"default\" missing, which contains volume data");
    assert!(fault.message.contains(&reason), "{fault}");
    let volumes = cluster.client.volumes().expect("volumes are listed");
    assert!(
        volumes.len() == 1 && volumes[0].initialized && volumes[0].vms == [VM],
        "{volumes:?}"
    );
}
