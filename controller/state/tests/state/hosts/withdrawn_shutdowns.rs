//! Tests guests that still run when a start, the end of a drain or `ctl cluster start` withdraws their shutdown.

use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    AbortDrainRequest, AdvanceShutdown, EndDrain, ForceOffVm, NoteDrain, RaiseFeatureLevel, ShutdownVm,
    StopVm, VmState,
};
use drover_proto::{ApiError, Code};
use drover_state::levels::WITHDRAWN_SHUTDOWNS;

use crate::common::*;
use crate::hosts::drains::drain_host;

const MINUTE_MS: u64 = 60_000;
const BOOTS_AGAIN: &str =
    "vm.stopped: vm1 has stopped: the guest obeyed a withdrawn shutdown, so it boots again";

/// vm1 runs on host1 in a cluster at `level`, and then `commands` are applied.
fn after(level: u32, commands: Vec<Kind>) -> Cluster {
    let mut c = Cluster::new();
    c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel { level }));
    c.ok(create("vm1"));
    c.run("vm1", "host1");
    for command in commands {
        c.ok(command);
    }
    c
}

fn by_user() -> Vec<Kind> {
    vec![Kind::ShutdownVm(ShutdownVm {
        name: "vm1".into(),
        force_after_ms: MINUTE_MS,
    })]
}

fn by_drain() -> Vec<Kind> {
    let stops = Kind::NoteDrain(NoteDrain {
        host: "host1".into(),
        vm: "vm1".into(),
        stops: true,
        ..NoteDrain::default()
    });
    vec![drain_host("host1"), stops]
}

fn by_cluster() -> Vec<Kind> {
    vec![
        Kind::ShutdownCluster(Default::default()),
        Kind::AdvanceShutdown(AdvanceShutdown { has_waited: false }),
    ]
}

fn abort_drain() -> Kind {
    Kind::AbortDrain(AbortDrainRequest {
        name: "host1".into(),
        ..AbortDrainRequest::default()
    })
}

fn fail_drain() -> Kind {
    Kind::EndDrain(EndDrain {
        host: "host1".into(),
        reason: Some(ApiError::new(Code::DeadlineExceeded, "too late").into()),
    })
}

fn start_cluster() -> Kind {
    Kind::StartCluster(Default::default())
}

fn powers_off() -> Kind {
    report("host1", "vm1", 1, VmState::Stopped)
}

/// Each way to request a shutdown, with a command that withdraws it.
fn withdrawals() -> [(Vec<Kind>, Kind); 5] {
    [
        (by_user(), start("vm1")),
        (by_drain(), start("vm1")),
        (by_drain(), abort_drain()),
        (by_drain(), fail_drain()),
        (by_cluster(), start_cluster()),
    ]
}

/// `restarting`, `shutdown` and `force_after_ms` of vm1.
fn request(c: &Cluster) -> (bool, u64, u64) {
    let vm = c.vm("vm1");
    (vm.restarting, vm.shutdown, vm.force_after_ms)
}

fn stays_off(c: &Cluster) -> bool {
    c.vm("vm1").state() == VmState::Stopped && !c.vm("vm1").desired_running
}

#[test]
fn guest_that_obeys_after_a_start_boots_again_on_its_host() {
    let mut c = after(WITHDRAWN_SHUTDOWNS, by_user());
    c.ok(start("vm1"));
    c.ok(powers_off());
    assert_eq!(c.vm("vm1").state(), VmState::Starting);
    assert_eq!(c.granted("host1"), ["vm1@2"]);
    assert_eq!(request(&c), (false, 0, 0));
    // Nobody has asked the new run to shut down.
    c.report_run("vm1", VmState::Running);
    c.report_run("vm1", VmState::Stopped);
    assert!(stays_off(&c));
}

#[test]
fn withdrawn_shutdown_leaves_the_vm_running_and_its_guest_boots_again_if_it_obeys() {
    for (shutdown, withdrawal) in withdrawals() {
        let mut c = after(WITHDRAWN_SHUTDOWNS, shutdown);
        assert_eq!(c.vm("vm1").shutdown, 1, "{withdrawal:?}");
        // The time counts from the withdrawal.
        c.now_ms += 2 * MINUTE_MS;
        c.ok(withdrawal.clone());
        assert_eq!(request(&c), (false, 0, 0), "{withdrawal:?}");
        assert_eq!(c.vm("vm1").reason, None, "{withdrawal:?}");
        c.now_ms += 29 * MINUTE_MS;
        let events = c.events_of(powers_off());
        assert!(events.iter().any(|event| event == BOOTS_AGAIN), "{events:?}");
        assert!(c.vm("vm1").desired_running, "{withdrawal:?}");
    }
}

#[test]
fn guest_that_powers_off_long_after_a_withdrawal_stays_off() {
    for (shutdown, withdrawal) in withdrawals() {
        let mut c = after(WITHDRAWN_SHUTDOWNS, shutdown);
        c.ok(withdrawal.clone());
        c.now_ms += 31 * MINUTE_MS;
        c.ok(powers_off());
        assert!(stays_off(&c), "{withdrawal:?}");
    }
}

#[test]
fn later_change_does_not_extend_the_time_after_a_withdrawal() {
    let mut c = after(WITHDRAWN_SHUTDOWNS, by_user());
    c.ok(start("vm1"));
    let withdrawn_ms = c.vm("vm1").changed_ms;
    c.now_ms += 31 * MINUTE_MS;
    for state in [VmState::Paused, VmState::Running] {
        c.ok(report("host1", "vm1", 1, state));
    }
    assert!(c.vm("vm1").changed_ms > withdrawn_ms + 30 * MINUTE_MS);
    c.ok(powers_off());
    assert!(stays_off(&c));
}

#[test]
fn vm_that_is_forced_off_on_its_host_after_a_withdrawal_stays_off() {
    let mut c = after(WITHDRAWN_SHUTDOWNS, by_user());
    c.ok(start("vm1"));
    let Kind::ReportVm(mut stopped) = report_failure("host1", "vm1", 1, Code::ForcedOff) else {
        unreachable!()
    };
    stopped.set_state(VmState::Stopped);
    c.ok(Kind::ReportVm(stopped));
    assert!(stays_off(&c));
}

#[test]
fn ended_drain_leaves_a_vm_alone_that_a_user_has_started() {
    for end in [
        abort_drain(),
        fail_drain(),
        Kind::ShutdownCluster(Default::default()),
    ] {
        for (level, restarts) in [(WITHDRAWN_SHUTDOWNS, false), (WITHDRAWN_SHUTDOWNS - 1, true)] {
            let mut c = after(level, by_drain());
            c.ok(start("vm1"));
            c.ok(end.clone());
            assert_eq!(request(&c), (restarts, 0, 0), "level {level}: {end:?}");
        }
    }
}

#[test]
fn users_restart_outlasts_a_start_a_drain_and_a_cluster_shutdown() {
    let restart = || restart_vm("vm1", false, 0);
    for commands in [
        vec![restart(), start("vm1")],
        [by_drain(), vec![start("vm1"), restart(), abort_drain()]].concat(),
        [vec![restart()], by_cluster(), vec![start_cluster()]].concat(),
    ] {
        let mut c = after(WITHDRAWN_SHUTDOWNS, commands.clone());
        let vm = c.vm("vm1");
        assert!(vm.restarting && vm.shutdown != 0, "{commands:?}");
        assert_eq!(vm.force_after_ms, 0, "{commands:?}");
        c.now_ms += 31 * MINUTE_MS;
        c.ok(powers_off());
        assert!(c.vm("vm1").desired_running, "{commands:?}");
    }
}

#[test]
fn cluster_start_does_not_withdraw_a_users_shutdown() {
    let commands = [by_user(), by_cluster(), vec![start_cluster()]].concat();
    let mut c = after(WITHDRAWN_SHUTDOWNS, commands);
    assert_eq!(request(&c), (false, 1, MINUTE_MS));
    c.ok(powers_off());
    assert!(stays_off(&c));
}

#[test]
fn vm_that_a_cluster_shutdown_forces_off_waits_for_its_next_run() {
    for level in [WITHDRAWN_SHUTDOWNS, WITHDRAWN_SHUTDOWNS - 1] {
        let mut c = after(level, by_cluster());
        c.ok(Kind::ForceOffVm(ForceOffVm {
            vm: "vm1".into(),
            epoch: 1,
            shutdown: 1,
        }));
        c.ok(powers_off());
        assert_eq!(c.vm("vm1").state(), VmState::Pending, "level {level}");
    }
}

#[test]
fn at_level_4_a_guest_that_obeys_after_a_start_stays_off() {
    let mut c = after(WITHDRAWN_SHUTDOWNS - 1, by_user());
    let changed_ms = c.vm("vm1").changed_ms;
    c.ok(start("vm1"));
    assert_eq!(request(&c), (false, 0, MINUTE_MS));
    assert_eq!(c.vm("vm1").changed_ms, changed_ms);
    c.ok(powers_off());
    assert!(stays_off(&c));
}

#[test]
fn at_level_4_a_drain_and_a_cluster_shutdown_leave_the_vm_restarting() {
    for (shutdown, end, number) in [(by_drain(), abort_drain(), 0), (by_cluster(), start_cluster(), 1)] {
        let mut c = after(WITHDRAWN_SHUTDOWNS - 1, shutdown);
        c.ok(end.clone());
        assert_eq!(request(&c), (true, number, 0), "{end:?}");
        c.now_ms += 31 * MINUTE_MS;
        c.ok(powers_off());
        assert!(c.vm("vm1").desired_running, "{end:?}");
    }
}

/// A user's restart of vm1 is pending when `shutdown` begins.
fn restarting_before(level: u32, force_after_ms: u64, shutdown: Vec<Kind>) -> Cluster {
    after(
        level,
        [vec![restart_vm("vm1", false, force_after_ms)], shutdown].concat(),
    )
}

#[test]
fn only_a_users_shutdown_says_that_it_cancels_a_restart() {
    for (mut commands, cancels) in [(by_user(), true), (by_drain(), false)] {
        let stops = commands.pop().unwrap();
        let events = restarting_before(WITHDRAWN_SHUTDOWNS, 0, commands).events_of(stops);
        let says_so = |event: &String| event.ends_with("of vm1, which cancels its pending restart");
        assert_eq!(events.iter().any(says_so), cancels, "{events:?}");
    }
}

#[test]
fn withdrawal_resumes_a_users_restart_with_its_time_limit() {
    for force_after_ms in [0, 60 * MINUTE_MS] {
        for (shutdown, withdrawal) in [
            (by_drain(), start("vm1")),
            (by_drain(), abort_drain()),
            (by_drain(), fail_drain()),
            (by_cluster(), start_cluster()),
        ] {
            let mut c = restarting_before(WITHDRAWN_SHUTDOWNS, force_after_ms, shutdown);
            assert_ne!(c.vm("vm1").force_after_ms, force_after_ms, "{withdrawal:?}");
            c.ok(withdrawal.clone());
            assert_eq!(request(&c), (true, 2, force_after_ms), "{withdrawal:?}");
            let why = c.vm("vm1").reason.clone().unwrap();
            assert_eq!(why.code, Code::Restarting.as_str(), "{withdrawal:?}");
            c.now_ms += 31 * MINUTE_MS;
            c.ok(powers_off());
            assert!(c.vm("vm1").desired_running, "{withdrawal:?}");
        }
    }
}

#[test]
fn users_shutdown_or_stop_cancels_the_restart_that_a_drain_remembers() {
    let stop = Kind::StopVm(StopVm { name: "vm1".into() });
    for cancel in [by_user(), vec![stop]] {
        let commands = [by_drain(), cancel].concat();
        let mut c = restarting_before(WITHDRAWN_SHUTDOWNS, MINUTE_MS, commands);
        c.ok(abort_drain());
        assert!(!c.vm("vm1").restarting);
        c.ok(powers_off());
        assert!(stays_off(&c));
    }
    let commands = [by_drain(), by_user(), vec![start("vm1"), abort_drain()]].concat();
    let c = restarting_before(WITHDRAWN_SHUTDOWNS, MINUTE_MS, commands);
    assert_eq!(request(&c), (false, 0, 0));
}

#[test]
fn guest_that_obeys_the_drain_is_not_restarted_twice() {
    let commands = [by_drain(), vec![powers_off(), abort_drain()]].concat();
    let c = restarting_before(WITHDRAWN_SHUTDOWNS, MINUTE_MS, commands);
    assert!(c.vm("vm1").desired_running);
    assert_eq!(request(&c), (false, 0, 0));
}

#[test]
fn at_level_4_nothing_remembers_a_restart() {
    let c = restarting_before(WITHDRAWN_SHUTDOWNS - 1, MINUTE_MS, by_drain());
    let drain = c.state.host("host1").unwrap().drain.as_ref().unwrap();
    assert_eq!(drain.vms[0].restart_force_after_ms, None);
    assert_eq!(c.vm("vm1").restart_force_after_ms, None);
}

#[test]
fn drain_keeps_the_side_effect_only_of_a_guest_that_has_stopped() {
    for has_stopped in [false, true] {
        let mut c = after(WITHDRAWN_SHUTDOWNS, by_drain());
        if has_stopped {
            c.ok(powers_off());
        }
        c.ok(abort_drain());
        let drain = c.state.host("host1").unwrap().drain.as_ref().unwrap();
        let mut subjects = drain.side_effects.iter().flat_map(|effect| &effect.subjects);
        assert_eq!(subjects.any(|subject| subject == "vm/vm1"), has_stopped);
    }
}

#[test]
fn start_event_names_its_cause() {
    for (before, command, message) in [
        (by_user(), start("vm1"), "user/test withdrew the shutdown of vm1"),
        (
            [by_user(), vec![powers_off()]].concat(),
            start("vm1"),
            "user/test requested to start vm1",
        ),
        (
            by_drain(),
            abort_drain(),
            "the shutdown of vm1 for the drain of host1 is withdrawn",
        ),
        (
            [by_drain(), vec![powers_off()]].concat(),
            abort_drain(),
            "vm1 starts again after its shutdown for the drain of host1",
        ),
    ] {
        let events = after(WITHDRAWN_SHUTDOWNS, before).events_of(command);
        assert!(events.contains(&format!("vm.start: {message}")), "{events:?}");
    }
}

#[test]
fn refused_restart_names_the_remedy_for_the_shutdown() {
    for (shutdown, remedy) in [
        (by_drain(), "abort the drain of host1"),
        (by_user(), "`ctl vm start vm1` starts it"),
    ] {
        let fault = after(WITHDRAWN_SHUTDOWNS, shutdown).fault(restart_vm("vm1", false, 0));
        assert!(fault.message.ends_with(remedy), "{fault:?}");
    }
}
