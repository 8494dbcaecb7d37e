//! `ctl vm set`, `restart` and `delete`.

use drover_proto::v1::{self, VmState};

use crate::fake::{Fake, vm};

pub fn with_vm1(vm1: v1::Vm) -> Fake {
    let fake = Fake::start();
    fake.state().vms.insert("vm1".into(), (vm1, vec![]));
    fake
}

/// The calls since the last look, without reads.
fn changes(fake: &Fake) -> Vec<&'static str> {
    let calls = std::mem::take(&mut fake.state().calls);
    let names = calls.into_iter().map(|(name, _)| name);
    let reads = ["get_vm", "list_backup_status"];
    names.filter(|name| !reads.contains(name)).collect()
}

const OF_THREE_KINDS: &str = "vm set vm1 --label team=web --priority high --memory 128 --no-wait";

#[test]
fn set_sends_one_update() {
    let fake = with_vm1(vm("vm1", VmState::Running));
    assert_eq!(fake.run(OF_THREE_KINDS).code, Some(0));
    assert_eq!(changes(&fake), ["update_vm"]);
    let update = fake.state().updates.remove(0);
    assert_eq!(update.set_labels, ["team=web"]);
    assert_eq!(
        (update.priority(), update.memory_target_mib),
        (v1::VmPriority::High, Some(128))
    );

    assert_eq!(fake.run("vm set vm1 --priority low --memory 1G").code, Some(2));
    assert_eq!(changes(&fake), ["update_vm"]);
}

#[test]
fn set_changes_and_removes_boot_and_cloud_init_options() {
    let fake = with_vm1(vm("vm1", VmState::Stopped));
    let sent = |options: &str| {
        let ended = fake.run(&format!("vm set vm1 {options}"));
        assert_eq!(ended.code, Some(0), "{ended:?}");
        let update = fake.state().updates.remove(0);
        (update, ended.stdout)
    };
    let (update, shown) = sent("--image linux --cmdline quiet");
    assert_eq!(
        [update.kernel, update.initrd, update.cmdline],
        [Some("linux".to_owned()), None, Some("quiet".to_owned())]
    );
    assert!(shown.contains("\nkernel: linux\n"), "{shown}");
    let (update, _) = sent("--no-image");
    assert_eq!(
        [update.kernel, update.initrd],
        [Some(String::new()), Some(String::new())]
    );

    let cloud = sent("--hostname web --no-ssh-keys").0.cloud_init.unwrap();
    assert!(cloud.clear_ssh_keys && !cloud.clear_user_data && !cloud.clear_network_config);
    assert_eq!(cloud.set.unwrap().hostname, "web");
    assert!(sent("--no-cloud-init").0.clear_cloud_init);
    assert!(
        sent("--no-user-data").0.cloud_init.is_none(),
        "vm1 has no seed disk"
    );
}

#[test]
fn a_restart_is_one_call_and_waits_for_the_next_epoch() {
    let fake = with_vm1(vm("vm1", VmState::Running));
    let ended = fake.run("vm restart vm1 --force");
    assert_eq!(
        (ended.code, ended.stdout.as_str()),
        (Some(0), "vm1 is running on host1 (epoch 2)\n"),
        "{ended:?}"
    );
    assert_eq!(changes(&fake), ["restart_vm"]);
}

#[test]
fn a_restart_that_times_out_shows_the_reason() {
    let fake = with_vm1(vm("vm1", VmState::Running));
    let ended = fake.run("vm restart vm1 --force-after 5ms --timeout 5ms");
    let error = "vm1 to be restarted: it is running: the guest has not shut down";
    assert!(ended.code == Some(7) && ended.stderr.contains(error), "{ended:?}");
    assert_eq!(fake.state().restarts[0].force_after_ms, 5);
}

#[test]
fn show_has_the_uuid() {
    let mut vm1 = vm("vm1", VmState::Running);
    vm1.spec.get_or_insert_default().uuid = "u1".into();
    let shown = with_vm1(vm1).run("vm show vm1").stdout;
    let uuid = shown.lines().find_map(|line| line.strip_prefix("uuid"));
    assert_eq!(uuid.map(str::trim), Some("u1"), "{shown}");
}

#[test]
fn delete_lists_what_it_leaves_behind() {
    let fake = with_vm1(v1::Vm {
        left_behind: Some(v1::LeftBehind {
            volumes: vec!["data".into()],
            snapshots: vec!["s1".into()],
        }),
        ..vm("vm1", VmState::Running)
    });
    assert_eq!(
        fake.run("vm delete vm1").stdout,
        "vm1 deleted\nleft behind: volume data, snapshot s1\n"
    );
}

#[test]
fn delete_waits_for_the_deleted_vm_and_not_for_a_new_one_with_its_name() {
    for (deleting, exit) in [(true, 7), (false, 0)] {
        let fake = with_vm1(vm("vm1", VmState::Running));
        fake.state().after_deletion = Some(v1::Vm {
            deleting,
            ..vm("vm1", VmState::Running)
        });
        let ended = fake.run("vm delete vm1 --timeout 1ms");
        assert_eq!(ended.code, Some(exit), "{ended:?}");
    }
}
