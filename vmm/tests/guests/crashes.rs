//! Panics, hangs, NMIs and the generation ID of the probe guest, on real KVM.

use std::sync::Arc;

use drover_capabilities::{Capability, require};
use drover_proto::Code;
use drover_proto::v1::{
    CrashKind, GrantRequest, InjectNmiRequest, OutcomeRequest, SnapshotStage, TakeSnapshotRequest, VmmInfo,
    VmmState,
};
use drover_vmm::machine::Machine;
use serde_json::{Value, json};

use crate::common::{
    World, await_console, await_info, await_state, grant, incoming, listen_addr, send, text,
};

fn quiet(config: &mut Value) {
    config["cmdline"] = "cpus=1 own=1M rate=100".into();
}

fn booted(world: &World, without_lease: bool, change: impl FnOnce(&mut Value)) -> Arc<Machine> {
    let machine = world.machine("host1", 1, |config| {
        quiet(config);
        change(config);
    });
    let request = GrantRequest {
        epoch: 1,
        deadline_boottime_ns: grant(&machine).deadline_boottime_ns,
        without_lease,
        restarts_without_lease: false,
        lease_revision: Some(1),
        requested_boottime_ns: None,
    };
    assert_eq!(machine.grant(&request).unwrap().without_lease, without_lease);
    await_console(machine.console(), "boot", |seen| seen.contains("probe up"));
    machine
}

/// Types `command`, and returns the rest of the next line that begins with `answer`.
pub fn ask(machine: &Machine, command: &str, answer: &str) -> String {
    let answers = |seen: &str| -> Vec<String> {
        seen.lines()
            .filter_map(|line| line.strip_prefix(answer))
            .map(str::to_owned)
            .collect()
    };
    let before = answers(&text(machine.console())).len();
    assert_eq!(
        machine.write_input(format!("{command}\n").as_bytes()),
        command.len() + 1
    );
    let seen = await_console(machine.console(), answer, |seen| answers(seen).len() > before);
    answers(&seen).swap_remove(before)
}

fn assert_crash(info: &VmmInfo, kind: CrashKind, words: &str) {
    let crash = info.crash.as_ref().unwrap();
    assert_eq!(crash.kind(), kind);
    assert!(String::from_utf8_lossy(&crash.console).contains(words));
    assert!(
        !format!("{info:?}").contains(words),
        "logs would show the console"
    );
}

#[test]
fn a_panic_ends_only_a_run_with_a_lease_and_without_a_crash_kernel() {
    needs_kvm!();
    let worlds = [World::new(), World::new(), World::new()];
    let leased = booted(&worlds[0], false, |_| {});
    let unleased = booted(&worlds[1], true, |_| {});
    let dumping = booted(&worlds[2], false, |_| {});
    ask(&dumping, "crash-loaded", "probe reports");
    ask(&leased, "panic", "probe reports");
    ask(&unleased, "panic", "probe reports");
    let failed = await_state(&leased, VmmState::Failed);
    assert_crash(&failed, CrashKind::Panic, "probe reports panic");
    assert_eq!(failed.reason.unwrap().code, Code::GuestPanicked.as_str());
    for machine in [unleased, dumping] {
        let info = await_info(&machine, "crash", |info| info.crash.is_some());
        assert_crash(&info, CrashKind::Panic, "probe reports");
        assert_eq!(ask(&machine, "ping alive", "probe pong "), "alive");
    }
}

#[test]
fn a_watchdog_expires_unless_it_is_fed_or_another_kernel_starts() {
    needs_kvm!();
    let worlds = [World::new(), World::new(), World::new(), World::new()];
    let machines = [0, 1, 2, 3].map(|index| booted(&worlds[index], index == 3, |_| {}));
    let [fed, dumping, leased, unleased] = &machines;
    for machine in &machines {
        ask(machine, "watchdog 5", "probe feeds");
    }
    ask(dumping, "kexec", "probe initializes");
    ask(leased, "hang", "probe stops");
    ask(unleased, "hang", "probe stops");
    for (machine, code) in [(leased, Code::GuestHung), (unleased, Code::GuestReset)] {
        let failed = await_state(machine, VmmState::Failed);
        assert_crash(&failed, CrashKind::Hang, "probe stops feeding");
        let reason = failed.reason.unwrap();
        assert!(
            reason.code == code.as_str() && reason.message.contains("watchdog"),
            "{reason:?}"
        );
    }
    for machine in [fed, dumping] {
        assert_eq!(ask(machine, "ping alive", "probe pong "), "alive");
        assert_eq!(machine.info().crash, None);
    }
}

#[test]
fn a_migration_keeps_the_generation_id_and_repeats_no_nmi() {
    needs_kvm!();
    let world = World::new();
    let source = booted(&world, false, |config| config["generation"] = "first".into());
    let nmi = |machine: &Machine, request| machine.inject_nmi(&InjectNmiRequest { request }).unwrap();
    let id = ask(&source, "generation", "probe generation=");
    assert!(
        id.ends_with("notified=false") && !id.starts_with("0000000000000000"),
        "{id}"
    );
    nmi(&source, 7);
    assert_eq!(ask(&source, "nmis", "probe nmis="), "1");
    let target = world.machine("host2", 2, |config| {
        quiet(config);
        incoming(config, "host1");
    });
    send(&source, listen_addr(&target), "host2").unwrap();
    await_state(&target, VmmState::Ready);
    grant(&target);
    source
        .outcome(&OutcomeRequest {
            migration: "m1".into(),
            committed: true,
        })
        .unwrap();
    assert_eq!(ask(&target, "generation", "probe generation="), id);
    for (request, count) in [(7, "1"), (8, "2")] {
        nmi(&target, request);
        assert_eq!(ask(&target, "nmis", "probe nmis="), count);
    }
}

#[test]
fn a_restored_guest_is_told_of_a_new_generation_id() {
    if !require(&[Capability::Kvm, Capability::UserfaultfdWriteProtect]) {
        return;
    }
    let world = World::new();
    let folder = world.path().join("s1");
    std::fs::create_dir(&folder).unwrap();
    let source = booted(&world, false, |config| config["generation"] = "first".into());
    let first = ask(&source, "generation", "probe generation=");
    let request = TakeSnapshotRequest {
        id: "s1".into(),
        folder: folder.to_string_lossy().into_owned(),
        ..TakeSnapshotRequest::default()
    };
    source.take_snapshot(&request).unwrap();
    await_info(&source, "snapshot", |info| {
        (info.snapshot.as_ref()).is_some_and(|snapshot| snapshot.stage() == SnapshotStage::Done)
    });
    let restored = world.machine("host1", 2, |config| {
        quiet(config);
        config["restore"] = json!({ "folder": folder });
        config["generation"] = "second".into();
    });
    grant(&restored);
    let second = ask(&restored, "generation", "probe generation=");
    assert!(
        second.ends_with("notified=true") && second[..32] != first[..32],
        "{first}, {second}"
    );
}

#[test]
fn a_vm_of_an_older_device_model_has_no_nmi_button_and_no_generation_id() {
    needs_kvm!();
    let world = World::new();
    let machine = booted(&world, false, |config| config["device_model"] = 10.into());
    let refused = machine.inject_nmi(&InjectNmiRequest { request: 1 }).unwrap_err();
    assert_eq!(refused.code, Code::DeviceMissing);
    assert!(ask(&machine, "generation", "probe generation=").starts_with(&"0".repeat(32)));
}
