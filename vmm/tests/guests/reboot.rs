//! Guests that reboot on real KVM: in their run while no controller answers, and otherwise in the next one.

use std::sync::Arc;

use drover_capabilities::{Capability, require};
use drover_proto::Code;
use drover_proto::v1::{GrantRequest, PowerButtonRequest, VmmInfo, VmmState};
use drover_vmm::machine::Machine;
use drover_vmm::sys::time::{NS_PER_S, boottime_ns};
use serde_json::{Value, json};

use crate::common::{
    World, await_console, await_info, await_state, incoming, listen_addr, probe, send, text,
};
use crate::image::{ext4, partitioned};
use crate::inside::Caged;
use crate::journal::{assert_kept, found, newest, outcome};

/// The answer to a heartbeat that was sent now, with a lease of `lease_s` seconds.
fn answer(epoch: u64, lease_s: u64) -> GrantRequest {
    GrantRequest {
        epoch,
        deadline_boottime_ns: boottime_ns() + lease_s * NS_PER_S,
        requested_boottime_ns: Some(boottime_ns()),
        ..GrantRequest::default()
    }
}

/// The last answer before the controllers fail. Witnesses extend the lease for the rest of the test.
pub fn grant_last(machine: &Machine) -> VmmInfo {
    machine.grant(&answer(machine.config().epoch, 3600)).unwrap()
}

/// The console's text, by boots.
fn boots(seen: &str) -> Vec<&str> {
    seen.split("probe up").skip(1).collect()
}

fn resetting(world: &World) -> Arc<Machine> {
    let cmdline = "cpus=1 own=1M rate=100 fault=reset fault_after=1";
    world.machine("host1", 1, |config| config["cmdline"] = cmdline.into())
}

#[tokio::test]
async fn a_guest_reboots_in_its_sandbox_with_both_vcpus_and_finds_all_that_it_wrote() {
    needs_kvm!();
    let world = World::new();
    let path = world.path().join("disk.raw");
    std::fs::File::create(&path).unwrap().set_len(4 << 20).unwrap();
    let mut caged = Caged::start(&world, "host1", 1, |config| {
        config["vcpus"] = 2.into();
        config["cmdline"] = "own=4M rate=1000 disk=journal fault=reset fault_after=3".into();
        config["disks"] = json!([{"path": path, "serial": "journal"}]);
    })
    .await;
    caged.vmm.grant(answer(1, 3600)).await.unwrap();
    let has_written = |boot: &&str| newest(boot, "disk_seq") > 0 && newest(boot, "disk_irqs") > 0;
    let seen = loop {
        let seen = caged.text().await;
        if boots(&seen).get(1).is_some_and(has_written) {
            break seen;
        }
        let info = crate::running::watch(&mut caged.vmm, "its state", |_| true).await;
        assert_eq!(info.state(), VmmState::Running, "{info:?}\n{seen}");
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    };
    let boots = boots(&seen);
    assert!(boots[1].starts_with(" cpus=2"), "{seen}");
    assert_kept(boots[1]);
    let written = newest(boots[0], "disk_seq");
    let last_found = found(&seen[seen.rfind("probe disk sectors").unwrap()..]);
    assert!(written > 0 && last_found >= written, "{seen}");
}

#[test]
fn all_three_vcpus_start_again_after_a_reboot() {
    needs_kvm!();
    let world = World::new();
    let machine = world.machine("host1", 1, |config| {
        config["vcpus"] = 3.into();
        config["cmdline"] = "own=4M rate=100 fault=reset fault_after=1".into();
    });
    grant_last(&machine);
    await_console(machine.console(), "second boot with three vCPUs", |seen| {
        boots(seen).get(1).is_some_and(|boot| boot.starts_with(" cpus=3"))
    });
}

#[test]
fn an_answer_after_the_reset_ends_the_run_and_no_guest_boots_in_it() {
    needs_kvm!();
    let world = World::new();
    let machine = resetting(&world);
    let earlier = answer(1, 3600);
    machine.grant(&earlier).unwrap();
    await_info(&machine, "reset", |info| info.rebooting);
    assert_eq!(machine.grant(&earlier).unwrap().state(), VmmState::Running);
    let info = grant_last(&machine);
    assert_eq!((info.state(), info.rebooting), (VmmState::Failed, false));
    assert_eq!(info.reason.unwrap().code, Code::GuestReset.as_str());
    assert_eq!(boots(&text(machine.console())).len(), 1);
}

#[test]
fn the_power_button_keeps_a_rebooting_guest_off() {
    needs_kvm!();
    let world = World::new();
    let machine = resetting(&world);
    grant_last(&machine);
    await_info(&machine, "reset", |info| info.rebooting);
    machine.power_button(&PowerButtonRequest::default()).unwrap();
    await_state(&machine, VmmState::Exited);
    assert_eq!(boots(&text(machine.console())).len(), 1);
}

#[test]
fn a_guest_that_has_arrived_reboots_from_its_disk_after_a_panic_and_keeps_its_generation() {
    if !require(&[Capability::Kvm, Capability::Mke2fs]) {
        return;
    }
    let world = World::new();
    let (tree, path) = (world.path().join("tree"), world.path().join("root.raw"));
    std::fs::create_dir_all(tree.join("boot/grub")).unwrap();
    std::fs::copy(probe(), tree.join("boot/vmlinuz")).unwrap();
    let menu = "menuentry 'Probe' {\n\tlinux /boot/vmlinuz own=1M\n}\n";
    std::fs::write(tree.join("boot/grub/grub.cfg"), menu).unwrap();
    std::fs::write(&path, partitioned(&[&ext4(&tree)])).unwrap();
    let from_disk = |config: &mut Value| {
        (config["kernel"], config["cmdline"]) = (Value::Null, "rate=100".into());
        config["disks"] = json!([{"path": path, "slot": 1}]);
    };
    let source = world.machine("host1", 1, |config| {
        from_disk(config);
        config["generation"] = "known only to the source".into();
    });
    grant_last(&source);
    await_console(source.console(), "boot", |seen| seen.contains("probe up"));
    let target = world.machine("host2", 2, |config| {
        from_disk(config);
        incoming(config, "host1");
    });
    send(&source, listen_addr(&target), "host2").unwrap();
    await_state(&target, VmmState::Ready);
    outcome(&source, "m1", true);
    grant_last(&target);

    let generation = || crate::crashes::ask(&target, "generation", "probe generation");
    let before = generation();
    target.write_input(b"panic\n");
    await_info(&target, "crash", |info| info.rebooting);
    let refused = send(&target, "127.0.0.1:1".to_owned(), "host1").unwrap_err();
    assert!(refused.message.contains("rebooting"), "{refused}");
    await_console(target.console(), "second boot", |seen| boots(seen).len() == 2);
    assert_eq!(generation(), before);
    let info = target.info();
    assert_eq!((info.state(), info.epoch), (VmmState::Running, 2));
    assert!(info.crash.unwrap().rebooted);
}

#[test]
fn a_guest_whose_lease_expires_boots_only_when_it_may_run_again() {
    needs_kvm!();
    let world = World::new();
    let machine = resetting(&world);
    let first = answer(1, 2);
    let extend = |lease_s| {
        let by_keeper = GrantRequest {
            requested_boottime_ns: None,
            ..answer(1, lease_s)
        };
        machine.grant(&by_keeper).unwrap()
    };
    machine.grant(&first).unwrap();
    await_console(machine.console(), "reset", |_| extend(1).rebooting);
    await_state(&machine, VmmState::Frozen);
    // Another guest, which has reset later, shows that the wait is over.
    let other_world = World::new();
    let other = resetting(&other_world);
    grant_last(&other);
    await_console(other.console(), "second boot", |seen| boots(seen).len() == 2);
    assert_eq!(boots(&text(machine.console())).len(), 1);
    extend(3600);
    await_console(machine.console(), "second boot", |seen| boots(seen).len() == 2);
}
