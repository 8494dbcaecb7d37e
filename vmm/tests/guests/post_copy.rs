//! Post-copy between two machines on real KVM: a guest that writes faster than the link carries runs at the target before its pages are
//! there, and finds each as it had left it, or the VM ends.

use std::os::unix::fs::MetadataExt;
use std::sync::Arc;

use drover_capabilities::{Capability, require};
use drover_proto::Code;
use drover_proto::v1::{Compression, MigrationOptions, OutcomeRequest, VmmState};
use drover_vmm::machine::Machine;

use crate::common::{
    World, assert_intact, await_console, await_info, await_state, failure, flat_out, grant, grant_for,
    has_seconds, incoming, listen_addr, seconds, send_with, slow_link, text,
};

/// Whether post-copy is possible here; otherwise the test is skipped.
fn can() -> bool {
    require(&[Capability::Kvm, Capability::Userfaultfd])
}

/// A guest that has moved by post-copy and waits for its grant, and the source that has its pages.
fn moved(world: &World) -> (Arc<Machine>, Arc<Machine>) {
    moved_with(world, |_| {})
}

/// As [`moved`]; `on_start` gets the source when the migration has begun.
fn moved_with(world: &World, on_start: impl FnOnce(&Arc<Machine>)) -> (Arc<Machine>, Arc<Machine>) {
    let source = world.machine("host1", 1, flat_out);
    grant(&source);
    await_console(source.console(), "lines", has_seconds(2));
    let target = world.machine("host2", 2, |config| {
        flat_out(config);
        incoming(config, "host1");
    });
    let options = MigrationOptions {
        allow_postcopy: true,
        ..slow_link(0).unwrap()
    };
    send_with(&source, "m1", listen_addr(&target), "host2", Some(options)).unwrap();
    on_start(&source);
    let info = await_state(&target, VmmState::Ready);
    assert!(info.migration.unwrap().post_copy, "all pages were there");
    (source, target)
}

fn committed(source: &Machine) {
    let migration = "m1".into();
    let request = OutcomeRequest {
        migration,
        committed: true,
    };
    source.outcome(&request).unwrap();
}

/// As the target's agent does: by itself a target cannot tell a source that has ended from a lost link.
fn report_ended_source(target: &Machine) {
    let request = OutcomeRequest {
        migration: "m1".into(),
        committed: false,
    };
    target.outcome(&request).unwrap();
}

#[test]
fn a_guest_that_writes_faster_than_the_link_runs_while_its_pages_come_and_finds_them_all() {
    if !can() {
        return;
    }
    let world = World::new();
    let (source, target) = moved(&world);
    let before = seconds(&text(target.console()), "t").len();
    let info = grant(&target);
    assert_eq!(info.state(), VmmState::Running);
    assert_eq!(
        info.migration.unwrap().receipt,
        None,
        "pages are missing, the receipt is not due"
    );
    committed(&source);
    grant(&source);
    // By now the target may have all pages.
    let state = source.info().state();
    assert!(
        matches!(state, VmmState::PostCopySource | VmmState::Exited),
        "a lease resumed what had moved away: {state:?}"
    );
    let receipt = |info: &drover_proto::v1::VmmInfo| info.migration.clone()?.receipt;
    let info = await_info(&target, "receipt", |info| receipt(info).is_some());
    let receipt = receipt(&info).unwrap();
    println!("{receipt:?}");
    let post_copy = receipt.post_copy.unwrap();
    assert!(post_copy.pages > 1000 && post_copy.faults > 0, "{post_copy:?}");
    assert!(post_copy.fault_longest_us >= post_copy.fault_mean_us && post_copy.fault_mean_us > 0);
    await_state(&source, VmmState::Exited);
    assert!(*source.exit().borrow());
    let text = await_console(target.console(), "lines after the move", has_seconds(before + 4));
    assert_intact(&text);
}

#[test]
fn empty_memory_that_arrives_by_post_copy_takes_none_at_the_target() {
    if !can() {
        return;
    }
    let world = World::new();
    let large = |config: &mut serde_json::Value| config["memory_mib"] = 512.into();
    let source = world.machine("host1", 1, large);
    grant(&source);
    await_console(source.console(), "first line", has_seconds(1));
    let target = world.machine("host2", 2, |config| {
        large(config);
        incoming(config, "host1");
    });
    // The guest's 16 MiB take seconds, so the switch comes before the first round has reached the empty memory.
    let options = MigrationOptions {
        allow_postcopy: true,
        max_downtime_ms: 10_000,
        bandwidth_mib_s: 4,
        compression: Compression::Off.into(),
        ..MigrationOptions::default()
    };
    send_with(&source, "m1", listen_addr(&target), "host2", Some(options)).unwrap();
    source.switch_to_post_copy("m1").unwrap();
    await_state(&target, VmmState::Ready);
    let before = seconds(&text(target.console()), "t").len();
    grant(&target);
    committed(&source);
    // A page that is missing and zero: the access waits until the source has said so.
    let (memory, mut page) = (target.vm().unwrap().memory(), [1; 4096]);
    memory.read_pages(memory.pages() * 3 / 4, &mut page).unwrap();
    assert_eq!(page, [0; 4096]);
    let receipt = |info: &drover_proto::v1::VmmInfo| info.migration.clone()?.receipt;
    let info = await_info(&target, "receipt", |info| receipt(info).is_some());
    let post_copy = receipt(&info).unwrap().post_copy.unwrap();
    assert!(post_copy.pages > memory.pages() / 2, "{post_copy:?}");
    let allocated = memory.file().metadata().unwrap().blocks() * 512;
    assert!(allocated < memory.bytes() / 4, "{} MiB", allocated >> 20);
    assert_intact(&await_console(
        target.console(),
        "lines after the move",
        has_seconds(before + 2),
    ));
}

#[test]
fn a_source_that_ends_while_pages_are_missing_takes_the_vm_with_it_and_nothing_runs_with_holes() {
    // Without poisoned pages the target ends its process, which is also the test's.
    if !can() || !require(&[Capability::UserfaultfdPoison]) {
        return;
    }
    let world = World::new();
    // Switch in the first round, so that cold pages are missing too. The guest fetches its hot ones within moments.
    let (source, target) = moved_with(&world, |source| {
        source.switch_to_post_copy("m1").unwrap();
    });
    assert_eq!(grant(&target).state(), VmmState::Running);
    committed(&source);
    source.destroy(None);
    report_ended_source(&target);
    let info = await_state(&target, VmmState::Failed);
    let reason = info.reason.unwrap();
    assert_eq!(reason.code, Code::PostCopyLost.as_str(), "{}", reason.message);
    assert_eq!(grant(&target).state(), VmmState::Failed, "a lease revived it");
    assert_intact(&text(target.console()));
    assert_eq!(info.migration.unwrap().receipt, None);
}

#[test]
fn a_lease_that_runs_out_while_pages_are_missing_freezes_the_guest_and_the_next_one_resumes_it() {
    if !can() {
        return;
    }
    let world = World::new();
    let (source, target) = moved(&world);
    // On a busy host a short lease can end before its state is read.
    await_console(target.console(), "run on a short lease", |_| {
        grant_for(&target, 100_000_000).state() == VmmState::Running
    });
    committed(&source);
    await_state(&target, VmmState::Frozen);
    let before = seconds(&text(target.console()), "t").len();
    assert_eq!(grant(&target).state(), VmmState::Running);
    await_info(&target, "receipt", |info| {
        info.migration
            .as_ref()
            .is_some_and(|migration| migration.receipt.is_some())
    });
    assert_intact(&await_console(
        target.console(),
        "lines after",
        has_seconds(before + 3),
    ));
}

#[test]
fn an_abort_after_the_state_resumes_the_source_and_the_target_never_ran() {
    if !can() {
        return;
    }
    let world = World::new();
    let (source, target) = moved(&world);
    let request = OutcomeRequest {
        migration: "m1".into(),
        committed: false,
    };
    source.outcome(&request).unwrap();
    assert_eq!(source.info().state(), VmmState::Running);
    report_ended_source(&target);
    let info = await_state(&target, VmmState::Failed);
    assert_eq!(info.reason.unwrap().code, Code::PostCopyLost.as_str());
    let before = seconds(&text(source.console()), "t").len();
    assert_intact(&await_console(
        source.console(),
        "lines after",
        has_seconds(before + 2),
    ));
}

#[test]
fn a_host_that_may_not_is_told_of_before_a_page_is_sent_and_only_post_copy_would_have_done() {
    if !can() {
        return;
    }
    let world = World::new();
    let source = world.machine("host1", 1, flat_out);
    grant(&source);
    await_console(source.console(), "lines", has_seconds(2));
    let target = world.machine("host2", 2, |config| {
        flat_out(config);
        incoming(config, "host1");
        config["incoming"]["post_copy"] = false.into();
    });
    let options = MigrationOptions {
        allow_postcopy: true,
        deadline_ms: 1500,
        ..slow_link(0).unwrap()
    };
    send_with(&source, "m1", listen_addr(&target), "host2", Some(options)).unwrap();
    assert_eq!(failure(&source), Code::PostCopyUnavailable.as_str());
    assert_eq!(source.info().state(), VmmState::Running);
    assert_intact(&text(source.console()));
}

/// A user who may open neither the device nor a userfaultfd of the system call that sees the kernel's faults.
#[test]
fn a_vmm_that_the_kernel_denies_userfaultfd_says_so_and_what_to_do() {
    use std::os::unix::process::CommandExt;
    const NOBODY: u32 = 65534;
    if !require(&[Capability::Root, Capability::UserfaultfdRestricted]) {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let program = dir.path().join("drover-vmm");
    std::fs::copy(env!("CARGO_BIN_EXE_drover-vmm"), &program).unwrap();
    std::fs::set_permissions(dir.path(), std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    let asked = |user: u32| {
        let mut command = std::process::Command::new(&program);
        let output = command.arg("--post-copy").uid(user).gid(user).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    };
    if require(&[Capability::Userfaultfd]) {
        assert_eq!(asked(0), "ok");
    }
    let denied = asked(NOBODY);
    assert!(
        denied.starts_with("userfaultfd cannot be used") && denied.contains("/dev/userfaultfd"),
        "{denied}"
    );
}
