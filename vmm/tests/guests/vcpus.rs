//! Large VMs and added vCPUs with the probe guest, on real KVM.

use std::sync::Arc;

use drover_capabilities::{Capability, require};
use drover_proto::v1::{
    AddVcpusRequest, MigrationOptions, OutcomeRequest, SnapshotStage, TakeSnapshotRequest, VmmState,
};
use drover_proto::{ApiError, Code};
use drover_vmm::cpu::clock::Away;
use drover_vmm::machine::Machine;
use drover_vmm::save::{self, Saved};
use drover_vmm::vm::Vm;
use serde_json::{Value, json};

use crate::common::{
    World, assert_intact, await_console, await_info, await_receipt, await_state, empty_vm, grant,
    has_seconds, incoming_by, listen_addr, probe_vm, seconds, send_with, text,
};
use crate::crashes::ask;
use crate::upgrade::{upgrade, waiting};
use crate::vm::copy_memory;

/// The configuration of a guest that works on its first vCPU.
fn sized(vcpus: u32, max_vcpus: Option<u32>) -> impl Fn(&mut Value) + Copy {
    move |config| {
        config["cmdline"] = "cpus=1 own=1M rate=100".into();
        config["vcpus"] = vcpus.into();
        config["max_vcpus"] = json!(max_vcpus);
    }
}

fn booted(world: &World, size: impl FnOnce(&mut Value)) -> Arc<Machine> {
    let machine = world.machine("host1", 1, size);
    grant(&machine);
    await_console(machine.console(), "boot", |seen| seen.contains("probe up"));
    machine
}

fn migrated(world: &World, source: &Arc<Machine>, size: impl FnOnce(&mut Value)) -> Arc<Machine> {
    let (from, epoch) = (source.config().host.as_str(), source.config().epoch);
    let (id, to) = (
        format!("m{epoch}"),
        if from == "host1" { "host2" } else { "host1" },
    );
    let target = world.machine(to, epoch + 1, |config| {
        size(config);
        incoming_by(config, &id, from);
    });
    // In a debug build, the state of 128 vCPUs alone takes longer than the default limit.
    let options = MigrationOptions {
        max_downtime_ms: 10_000,
        ..MigrationOptions::default()
    };
    send_with(source, &id, listen_addr(&target), to, Some(options)).unwrap();
    await_state(&target, VmmState::Ready);
    grant(&target);
    await_receipt(&target);
    let committed = OutcomeRequest {
        migration: id,
        committed: true,
    };
    source.outcome(&committed).unwrap();
    target
}

/// The number of vCPUs that the VMM reports afterwards.
fn add(machine: &Machine, vcpus: u32) -> Result<u32, ApiError> {
    let info = machine.add_vcpus(&AddVcpusRequest { vcpus })?;
    Ok(info.devices.unwrap().vcpus)
}

/// Lets the guest broadcast INIT and SIPI, and checks how many vCPUs run then, including its first.
fn assert_runnable(machine: &Machine, vcpus: u32) {
    let others = (vcpus - 1).to_string();
    assert_eq!(ask(machine, &format!("wake {others}"), "probe woke="), others);
}

/// Lets the guest accept the added vCPUs. None may start by an earlier broadcast.
fn assert_accepts(machine: &Machine, vcpus: u32) {
    let answer = ask(machine, "accept", "probe accepted=");
    assert_eq!(answer, format!("{vcpus} notified=true started=0"));
}

#[test]
fn a_vcpu_runs_only_after_the_host_has_added_and_the_guest_has_accepted_it() {
    needs_kvm!();
    let world = World::new();
    let machine = booted(&world, sized(2, Some(5)));
    assert_eq!(
        ask(&machine, "accept", "probe accepted="),
        "2 notified=false started=0"
    );
    assert_runnable(&machine, 2);
    assert_eq!((add(&machine, 4), add(&machine, 3)), (Ok(4), Ok(4)));
    assert_runnable(&machine, 2);
    assert_accepts(&machine, 4);
    assert_runnable(&machine, 4);
    assert_eq!(add(&machine, 6).unwrap_err().code, Code::InvalidArgument);
}

#[test]
fn a_vm_without_a_maximum_gets_no_vcpus() {
    needs_kvm!();
    let world = World::new();
    let machine = booted(&world, sized(1, None));
    assert_eq!(machine.info().devices.unwrap().vcpus, 0);
    assert_eq!(add(&machine, 2).unwrap_err().code, Code::DeviceMissing);
}

#[test]
fn accepted_pending_and_absent_vcpus_stay_so_in_a_migration() {
    needs_kvm!();
    let world = World::new();
    let source = booted(&world, sized(1, Some(5)));
    add(&source, 2).unwrap();
    assert_accepts(&source, 2);
    assert_runnable(&source, 2);
    add(&source, 3).unwrap();
    // The cluster has decided on a fourth vCPU, which the source never got.
    let target = migrated(&world, &source, sized(4, Some(5)));
    assert_eq!(target.info().devices.unwrap().vcpus, 3);
    assert_accepts(&target, 3);
    assert_runnable(&target, 3);
}

#[test]
fn added_vcpus_survive_a_vmm_upgrade() {
    needs_kvm!();
    let world = World::new();
    let source = booted(&world, sized(1, Some(3)));
    add(&source, 2).unwrap();
    assert_accepts(&source, 2);
    let target = waiting(&world, 2, "m1", sized(2, Some(3)));
    upgrade(&source, "m1", &target);
    assert_runnable(&target, 2);
}

#[test]
fn a_restored_guest_has_its_added_vcpus_and_gets_more() {
    if !require(&[Capability::Kvm, Capability::UserfaultfdWriteProtect]) {
        return;
    }
    let world = World::new();
    let folder = world.path().join("s1");
    std::fs::create_dir(&folder).unwrap();
    let source = booted(&world, sized(1, Some(3)));
    add(&source, 2).unwrap();
    assert_accepts(&source, 2);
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
        sized(2, Some(3))(config);
        config["restore"] = json!({ "folder": folder });
    });
    grant(&restored);
    assert_runnable(&restored, 2);
    add(&restored, 3).unwrap();
    assert_accepts(&restored, 3);
    assert_runnable(&restored, 3);
}

#[test]
fn all_128_vcpus_run_before_and_after_a_migration() {
    needs_kvm!();
    let world = World::new();
    let source = booted(&world, sized(128, None));
    assert_runnable(&source, 128);
    assert_runnable(&migrated(&world, &source, sized(128, None)), 128);
}

#[test]
fn a_vm_with_128_possible_vcpus_moves_three_times_and_then_gets_another() {
    needs_kvm!();
    let world = World::new();
    let size = sized(1, Some(128));
    let mut machine = booted(&world, size);
    for _ in 0..2 {
        machine = migrated(&world, &machine, size);
    }
    let target = waiting(&world, 4, "m3", size);
    upgrade(&machine, "m3", &target);
    assert_runnable(&target, 1);
    add(&target, 2).unwrap();
    assert_accepts(&target, 2);
    assert_runnable(&target, 2);
}

#[test]
fn eight_working_vcpus_continue_after_a_migration() {
    needs_kvm!();
    let world = World::new();
    // Enough for a second thread to save and restore them.
    let size = |config: &mut Value| {
        sized(8, Some(10))(config);
        config["cmdline"] = "cpus=8 own=1M rate=100".into();
    };
    let target = migrated(&world, &booted(&world, size), size);
    let before = seconds(&text(target.console()), "t").len();
    let seen = await_console(target.console(), "later lines", has_seconds(before + 2));
    assert!(seen.contains("probe up cpus=8"), "{seen}");
    assert_intact(&seen);
}

/// Gives the probe a command, and waits for the first line that contains `answer`.
fn command(vm: &Vm, command: &str, answer: &str) {
    vm.write_input(format!("{command}\n").as_bytes());
    await_console(vm.console(), answer, |seen| seen.contains(answer));
}

/// The host adds a vCPU, and the guest accepts it.
fn plug(vm: &Vm, vcpus: u32) {
    vm.devices().acpi.change(|registers| registers.add_vcpus(vcpus));
    command(
        vm,
        "accept",
        &format!("probe accepted={vcpus} notified=true started=0"),
    );
}

/// Whether all vCPUs have the same TSC offset.
fn tscs_match(saved: &Saved) -> bool {
    saved
        .vcpus
        .iter()
        .all(|vcpu| vcpu.tsc_offset == saved.vcpus[0].tsc_offset)
}

#[test]
fn a_described_cpu_arrives_whole_with_a_vcpu_that_was_added_before_the_pause() {
    needs_kvm!();
    let source = probe_vm(4, "cpus=1 own=1M rate=100");
    source.begin_with_vcpus(1);
    source.resume(u64::MAX);
    await_console(source.console(), "boot", |seen| seen.contains("probe up"));
    let target = empty_vm(4);
    target.prepare_cpu(&source.describe_cpu().unwrap()).unwrap();
    plug(&source, 2);
    command(&source, "wake 1", "probe woke=1");
    source.pause();

    let (whole, rest) = (source.save().unwrap(), source.save_undescribed().unwrap());
    assert_eq!(rest.vcpus.len(), 2);
    assert!(rest.vcpus.iter().all(|vcpu| vcpu.cpuid.is_empty()));
    let state = save::encode(&rest);
    assert!(state.len() as u64 <= source.switchover_costs().state_bytes);
    copy_memory(&source, &target);
    target.restore_encoded(&state, Away::Stored).unwrap();

    // The whole state is what an older VMM gets next.
    let arrived = target.save().unwrap();
    for (there, here) in whole.vcpus.iter().zip(&arrived.vcpus) {
        assert_eq!((&there.cpuid, there.tsc_khz), (&here.cpuid, here.tsc_khz));
    }
    assert_eq!(arrived.vcpus[1].regs, whole.vcpus[1].regs);
    assert!(
        tscs_match(&arrived) || !tscs_match(&whole),
        "the TSCs no longer match"
    );
    let next = empty_vm(4);
    copy_memory(&target, &next);
    next.restore_encoded(&save::encode(&arrived), Away::Stored)
        .unwrap();
    next.resume(u64::MAX);
    plug(&next, 3);
    command(&next, "wake 2", "probe woke=2");
}

#[test]
fn a_description_of_another_number_of_vcpus_is_refused() {
    needs_kvm!();
    let description = probe_vm(2, "own=1M").describe_cpu().unwrap();
    assert_eq!(
        empty_vm(3).prepare_cpu(&description).unwrap_err().code,
        Code::BadState
    );
}
