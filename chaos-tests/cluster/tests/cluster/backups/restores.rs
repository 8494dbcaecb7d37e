//! Restores in place, as a new VM and as attached disks; damage, wrong keys, and the secrecy of the right one.

use std::path::Path;

use drover_proto::v1::{VmDeviceState, VmState};

use super::*;

fn uuid_of(cluster: &Cluster, vm: &str) -> String {
    let vm = cluster.client.vm(vm).expect("the VM exists");
    vm.spec.unwrap_or_default().uuid
}

/// Fails if the recovery key or a repository's password is in an answer, or in any file but the controllers' state.
fn assert_no_secrets(cluster: &StorageCluster, uuid: &str) {
    let own = [cluster.scratch().join(KEY_FILE), password_file(cluster, uuid)];
    let secrets = own
        .each_ref()
        .map(|file| fs::read_to_string(file).expect("the file exists"));
    let assert_clean = |place: &str, bytes: &[u8]| {
        let text = String::from_utf8_lossy(bytes);
        let has_secret = secrets.iter().any(|secret| text.contains(secret.trim()));
        assert!(!has_secret, "{place} contains a secret");
    };
    let is_state = |file: &Path| {
        (0..CONTROLLERS).any(|index| file.starts_with(cluster.controller_dir(index).join("data")))
    };
    for file in files_in(cluster.scratch()) {
        let is_regular = fs::symlink_metadata(&file).is_ok_and(|found| found.is_file());
        if is_regular && !own.contains(&file) && !is_state(&file) {
            assert_clean(&file.to_string_lossy(), &fs::read(&file).unwrap_or_default());
        }
    }
    for line in [
        "events",
        "audit",
        "operation list",
        "backup store list",
        "backup status",
    ] {
        let printed = output_of(cluster.ctl().args(line.split(' ')).args(["-o", "json"]));
        assert_clean(line, &printed);
    }
}

#[test]
fn a_backup_is_restored_in_place_as_a_new_vm_and_as_attached_disks() {
    let Some(cluster) = with_store(Layout::Local) else {
        return;
    };
    let written = cluster.run_once(VM, 0);
    let (saved, contents) = (back_up(&cluster), cluster.contents(VM));
    assert_equal(&cluster, &saved);
    let name = format!("{VM}@{}", saved.id);
    write_noise(&cluster, DATA, 5, 4);
    let mut console = cluster.boot(VM, written);
    assert_consistent(&cluster, &back_up(&cluster), console.acknowledged());
    assert_refused(&cluster, &format!("backup restore {name} --yes"), "vm_state");

    cluster.run(&format!(
        "backup restore {name} --as copy --pool {}",
        local_pool(1)
    ));
    assert!(cluster.contents("copy") == contents, "the new VM differs");
    assert_ne!(uuid_of(&cluster, "copy"), saved.uuid);
    cluster.boot("copy", written);
    assert_eq!(cluster.await_runs_exactly_once("copy").0, 1);

    cluster.run(&format!("backup attach {name} --to copy"));
    assert!(
        cluster.contents("copy")[2..] == contents[..],
        "the attached disks differ"
    );
    for volume in &cluster.disks("copy")[2..] {
        cluster.client.await_vm("copy", "given the disk", |vm| {
            let mut devices = vm.devices.iter().flat_map(|devices| &devices.devices);
            devices.any(|device| device.volume == *volume && device.state() == VmDeviceState::Attached)
        });
    }
    console.await_more(&cluster.client, 1);

    cluster.stop(VM);
    cluster.run(&format!("backup restore {name} --yes"));
    assert!(cluster.contents(VM) == contents, "the restored VM differs");
    assert_eq!(uuid_of(&cluster, VM), saved.uuid);
    assert_eq!(cluster.client.vm(VM).unwrap().state(), VmState::Stopped);
    // The changes that were tracked before the restore say nothing about the new contents.
    console = cluster.boot(VM, written);
    let after = back_up(&cluster);
    after.assert_full_read();
    assert_consistent(&cluster, &after, console.acknowledged());
    cluster.await_no_leftovers();
    assert_no_secrets(&cluster, &saved.uuid);
    assert_sound_at_the_end(&cluster, &mut console);
}

#[test]
fn a_wrong_key_and_a_damaged_pack_are_refused_and_change_nothing() {
    let Some(cluster) = with_store_without_guests(Layout::Shared) else {
        return;
    };
    let (intact, intact_contents) = (back_up(&cluster), cluster.contents(VM));
    cluster.run(&format!("backup store remove {STORE}"));
    assert_refused(
        &cluster,
        &add_store(&cluster, "--new-key other.key"),
        "wrong_recovery_key",
    );
    cluster.run(&add_store(&cluster, &format!("--key {KEY_FILE}")));
    cluster.run(&format!("backup verify {VM}"));

    // A restore fails after it has written the first volume.
    let (_, pack) = back_up_new_pack(&cluster);
    let mut bytes = fs::read(&pack).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&pack, bytes).unwrap();

    write_noise(&cluster, ROOT, 2, 5);
    let contents = cluster.contents(VM);
    for line in [
        format!("backup restore {VM}@latest --yes"),
        format!("backup restore {VM}@latest --as copy"),
        format!("backup attach {VM}@latest --to {VM}"),
    ] {
        assert_refused(&cluster, &line, "backup_damaged");
        cluster.await_no_leftovers();
        assert!(
            cluster.contents(VM) == contents,
            "`ctl {line}` has changed the VM"
        );
    }
    assert!(cluster.client.vm("copy").is_err());
    assert_eq!(cluster.client.volumes().unwrap().len(), 2);

    let repaired = back_up(&cluster);
    assert_eq!(repaired.generation, 2, "{repaired:?}");
    assert_equal(&cluster, &repaired);
    check_repository(&cluster, &repaired);
    cluster.run(&format!("backup restore {VM}@{} --yes", intact.id));
    assert!(
        cluster.contents(VM) == intact_contents,
        "the earlier backup differs"
    );
    assert_no_secrets(&cluster, &intact.uuid);
}
