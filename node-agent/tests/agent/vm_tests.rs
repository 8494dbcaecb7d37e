//! Tests the VM lifecycle.

use std::os::unix::fs::PermissionsExt;

use drover_node_agent::cluster::grants::LeaseTerms;
use drover_node_agent::util::clock::boottime_ns;
use drover_proto::Code;
use drover_proto::v1::*;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::fake_fleet::{Call, LEASE_MS};
use crate::fake_vmm::{CAGE, SLOW};
use crate::world::{World, kill_9, lives, run, until_ended};

pub fn started(script: &mut crate::fake_fleet::Script) {
    script.desired = run(1, None);
    script.grants = vec![("vm1".into(), 1)];
}

pub fn stopping() -> HostDesired {
    HostDesired {
        stopping: vec![VmRef {
            vm: "vm1".into(),
            epoch: 1,
            ..VmRef::default()
        }],
        ..HostDesired::default()
    }
}

pub async fn vm_starts_gets_a_lease_and_is_reported_running() {
    let world = World::new().await;
    // Read the clock before the agent starts, because its very first heartbeat may return the grant.
    let before_ns = boottime_ns();
    let _agent = world.agent().await;
    world.fleet.say(started);
    let info = world.until_state("e1-start", VmmState::Running).await;
    let lease_ns = LEASE_MS * 1_000_000;
    let now_ns = boottime_ns();
    assert!(
        (before_ns + lease_ns..=now_ns + lease_ns).contains(&info.deadline_boottime_ns),
        "not from the time of sending"
    );
    let report = world.fleet.until_vm(VmState::Running, 1).await;
    assert_eq!((report.host.as_str(), report.vm.as_str()), ("host1", "vm1"));
    let mode = |name| {
        world
            .folder("e1-start")
            .join(name)
            .metadata()
            .unwrap()
            .permissions()
            .mode()
            & 0o777
    };
    assert_eq!((mode("config.json"), mode(".")), (0o600, 0o700));
    assert_eq!(
        std::fs::read_to_string(world.folder("highest_epoch"))
            .unwrap()
            .trim(),
        "1"
    );
    // The VMM has its own session, so signals from the agent's terminal do not reach it.
    let pid = Pid::from_raw(i32::try_from(info.pid).unwrap());
    assert_eq!(nix::unistd::getsid(Some(pid)).unwrap(), pid);
    // The lease is renewed periodically.
    world
        .until_vmm("e1-start", "granted again", |now| {
            now.deadline_boottime_ns > info.deadline_boottime_ns
        })
        .await;
}

pub async fn vm_waits_for_the_sandbox_probe_and_starts_sandboxed() {
    let mut world = World::new().await;
    let slow = world.dir.path().join("slow");
    std::fs::write(&slow, "").unwrap();
    world.cage(&format!("{CAGE}=1 {SLOW}={}", slow.display()));
    let _agent = world.agent().await;
    world.fleet.say(started);
    let registered = |wanted: &'static str| {
        move |call: &Call| match call {
            Call::Register(spec) if spec.sandbox.contains(wanted) => Some(()),
            _ => None,
        }
    };
    let awaited = registered("has not answered yet");
    world
        .fleet
        .until("it is told that the answer is awaited", awaited)
        .await;
    assert!(
        !world.folder("e1-start").exists(),
        "it was started without knowing"
    );
    std::fs::remove_file(&slow).unwrap();
    // This fake VMM exits if its configuration has no sandbox.
    world.until_state("e1-start", VmmState::Running).await;
    world
        .fleet
        .until("it is told what it has", registered("ok"))
        .await;
}

/// The fake VMM ignores lease revisions, like older VMM versions.
pub async fn older_terms_with_a_later_deadline_do_not_revoke_a_lease() {
    let world = World::new().await;
    let _agent = world.agent().await;
    world.fleet.say(started);
    let runs_without_lease = async |without_lease, revision| {
        let terms = LeaseTerms {
            without_lease,
            restarts_without_lease: false,
            revision,
        };
        world.fleet.say(|script| script.terms = terms);
        // A heartbeat that is sent from now on gets these terms.
        let deadline_ns = boottime_ns() + LEASE_MS * 1_000_000;
        let renewed = |info: &VmmInfo| info.deadline_boottime_ns > deadline_ns;
        world
            .until_vmm("e1-start", "granted again", renewed)
            .await
            .without_lease
    };
    assert!(runs_without_lease(true, 2).await);
    assert!(!runs_without_lease(false, 3).await);
    assert!(!runs_without_lease(true, 2).await, "the older terms have won");
    assert!(runs_without_lease(true, 4).await);
}

pub async fn vm_keeps_running_during_an_agent_restart() {
    let world = World::new().await;
    let agent = world.agent().await;
    world.fleet.say(started);
    let before = world.until_state("e1-start", VmmState::Running).await;
    world.fleet.until_vm(VmState::Running, 1).await;
    drop(agent);
    assert!(lives(&before));
    let _agent = world.agent().await;
    let granted = |info: &VmmInfo| info.deadline_boottime_ns > before.deadline_boottime_ns;
    let after = world
        .until_vmm("e1-start", "granted by the second agent", granted)
        .await;
    assert_eq!(after.pid, before.pid);
    assert_eq!(after.state(), VmmState::Running);
}

pub async fn a_vmm_that_was_killed_is_reported_failed_and_its_epoch_is_never_started_again() {
    let world = World::new().await;
    let agent = world.agent().await;
    world.fleet.say(started);
    kill_9(&world.until_state("e1-start", VmmState::Running).await);
    let report = world.fleet.until_vm(VmState::Failed, 1).await;
    let reason = report.reason.unwrap();
    assert_eq!(reason.code, Code::VmmDied.as_str());
    assert!(reason.message.contains("SIGKILL"), "{}", reason.message);
    world.fleet.say(|script| script.desired = HostDesired::default());
    world.until_file("e1-start", "over").await;
    // An outdated desired state arrives, for this agent and for the next one.
    world.fleet.forget_calls();
    world.fleet.say(started);
    world.fleet.until_vm(VmState::Failed, 1).await;
    drop(agent);
    world.fleet.forget_calls();
    let _agent = world.agent().await;
    world.fleet.until_vm(VmState::Failed, 1).await;
    assert!(!world.folder("e1-start").join("vmm.sock").exists());
}

pub async fn a_vmm_that_was_killed_while_no_agent_watched_is_reported_failed() {
    let world = World::new().await;
    let agent = world.agent().await;
    world.fleet.say(started);
    let info = world.until_state("e1-start", VmmState::Running).await;
    drop(agent);
    kill_9(&info);
    let _agent = world.agent().await;
    let reason = world.fleet.until_vm(VmState::Failed, 1).await.reason.unwrap();
    assert_eq!(reason.code, Code::VmmDied.as_str());
}

pub async fn a_vmm_that_was_forced_off_on_its_host_is_reported_stopped() {
    let world = World::new().await;
    let agent = world.agent().await;
    world.fleet.say(started);
    let info = world.until_state("e1-start", VmmState::Running).await;
    drop(agent);
    std::fs::write(
        world
            .folder("e1-start")
            .join(drover_proto::data_folder::FORCED_OFF),
        "",
    )
    .unwrap();
    kill_9(&info);
    let _agent = world.agent().await;
    let reason = world.fleet.until_vm(VmState::Stopped, 1).await.reason.unwrap();
    assert_eq!(reason.code, Code::ForcedOff.as_str());
}

pub async fn a_vm_that_is_stopped_is_destroyed_and_reported_stopped() {
    let world = World::new().await;
    let _agent = world.agent().await;
    world.fleet.say(started);
    let info = world.until_state("e1-start", VmmState::Running).await;
    world
        .fleet
        .say(|script| (script.desired, script.grants) = (stopping(), vec![]));
    world.fleet.until_vm(VmState::Stopped, 1).await;
    until_ended(&info).await;
    world.fleet.say(|script| script.desired = HostDesired::default());
    world.until_file("e1-start", "over").await;
    assert!(
        !world
            .fleet
            .calls()
            .iter()
            .any(|call| matches!(call, Call::Vm(vm) if vm.state() == VmState::Failed))
    );
}

pub async fn stop_of_a_never_started_vm_is_reported_as_stopped() {
    let world = World::new().await;
    let _agent = world.agent().await;
    world.fleet.say(|script| script.desired = stopping());
    world.fleet.until_vm(VmState::Stopped, 1).await;
    // A late start is refused.
    world.fleet.say(started);
    world.fleet.until_vm(VmState::Failed, 1).await;
    assert!(!world.folder("e1-start").exists());
}

pub async fn a_guest_that_fails_is_reported_with_its_reason_and_then_destroyed() {
    let world = World::new().await;
    let _agent = world.agent().await;
    world.fleet.say(started);
    let info = world.until_state("e1-start", VmmState::Running).await;
    world.happen("e1-start", "fail").await;
    let reason = world.fleet.until_vm(VmState::Failed, 1).await.reason.unwrap();
    assert_eq!(reason.code, Code::GuestTripleFault.as_str());
    world.fleet.say(|script| script.desired = HostDesired::default());
    world.until_file("e1-start", "over").await;
    until_ended(&info).await;
}

pub async fn a_guest_that_shuts_itself_down_is_reported_stopped() {
    let world = World::new().await;
    let _agent = world.agent().await;
    world.fleet.say(started);
    world.until_state("e1-start", VmmState::Running).await;
    world.happen("e1-start", "exit").await;
    let reason = world.fleet.until_vm(VmState::Stopped, 1).await.reason.unwrap();
    assert!(reason.message.contains("shut itself down"), "{}", reason.message);
}

pub async fn a_vmm_that_cannot_start_is_reported_with_the_error_in_its_log() {
    let world = World::new().await;
    let _agent = world.agent().await;
    world.fleet.say(|script| {
        started(script);
        script.desired.vms[0].spec.as_mut().unwrap().cmdline = "die".into();
    });
    let reason = world.fleet.until_vm(VmState::Failed, 1).await.reason.unwrap();
    assert_eq!(reason.code, Code::VmmDied.as_str());
    assert!(reason.message.contains("exit status: 6"), "{}", reason.message);
    assert!(
        reason.message.contains("ERROR fake: the kernel is none"),
        "{}",
        reason.message
    );
}

pub async fn start_error_names_the_missing_image() {
    let world = World::new().await;
    let _agent = world.agent().await;
    for (epoch, kernel) in [(1, "absent"), (2, "../kernel")] {
        world.fleet.say(|script| {
            script.desired = run(epoch, None);
            script.desired.vms[0].spec.as_mut().unwrap().kernel = kernel.into();
        });
        let reason = world.fleet.until_vm(VmState::Failed, epoch).await.reason.unwrap();
        assert_eq!(reason.code, Code::ImageNotFound.as_str());
        assert!(reason.message.contains(kernel), "{}", reason.message);
    }
}

pub async fn vm_survives_controller_silence_and_an_unconfirmed_removal() {
    let world = World::new().await;
    let agent = world.agent().await;
    world.fleet.say(started);
    let info = world.until_state("e1-start", VmmState::Running).await;
    // There is no leader, and the agent restarts meanwhile.
    world.fleet.say(|script| script.mute = true);
    drop(agent);
    let _agent = world.agent().await;
    // A controller that is cut off returns an outdated state, but the leader's heartbeats have another revision.
    world.fleet.say(|script| {
        let revision = script.desired.revision;
        script.mute = false;
        script.desired = HostDesired::default();
        script.confirmed_revision = revision;
    });
    world.fleet.until_heartbeats(20).await;
    let granted = |now: &VmmInfo| now.deadline_boottime_ns > info.deadline_boottime_ns;
    let now = world.until_vmm("e1-start", "granted", granted).await;
    assert_eq!((now.state(), now.pid), (VmmState::Running, info.pid));
    // The leader confirms that state.
    world.fleet.say(|script| script.confirmed_revision = 0);
    world.until_file("e1-start", "over").await;
    until_ended(&info).await;
}

fn kill_report(call: &Call) -> Option<(String, u64)> {
    match call {
        Call::Vm(report) if report.killed => Some((report.vm.clone(), report.epoch)),
        _ => None,
    }
}

pub async fn hung_vmm_is_killed_on_stop() {
    let world = World::new().await;
    let _agent = world.agent().await;
    world.fleet.say(started);
    let info = world.until_state("e1-start", VmmState::Running).await;
    kill(Pid::from_raw(i32::try_from(info.pid).unwrap()), Signal::SIGSTOP).unwrap();
    world
        .fleet
        .say(|script| (script.desired, script.grants) = (stopping(), vec![]));
    world.fleet.until_vm(VmState::Stopped, 1).await;
    until_ended(&info).await;
    let killed = world.fleet.until("a report of the kill", kill_report).await;
    assert_eq!(killed, ("vm1".to_owned(), 1));
}

pub async fn a_vmm_that_flushes_tracked_disks_slowly_is_not_killed() {
    assert_not_killed("slow-flush").await;
}

pub async fn a_vmm_with_tracked_disks_that_answers_its_stop_late_is_not_killed() {
    assert_not_killed("slow-answer").await;
}

async fn assert_not_killed(cmdline: &str) {
    let world = World::new().await;
    let _agent = world.agent().await;
    world.fleet.say(|script| {
        started(script);
        script.desired.vms[0].spec.as_mut().unwrap().cmdline = cmdline.into();
    });
    let info = world.until_state("e1-start", VmmState::Running).await;
    world
        .fleet
        .say(|script| (script.desired, script.grants) = (stopping(), vec![]));
    world.fleet.until_vm(VmState::Stopped, 1).await;
    until_ended(&info).await;
    assert_eq!(world.fleet.calls().iter().find_map(kill_report), None);
}

pub async fn only_hung_vmms_are_killed_after_lease_expiry() {
    let (hung, healthy) = (World::new().await, World::new().await);
    let mut runs = Vec::new();
    for world in [&healthy, &hung] {
        let agent = world.agent().await;
        world.fleet.say(|script| {
            started(script);
            script.lease_ms = Some(5_000);
            let spec = script.desired.vms[0].spec.as_mut().unwrap();
            spec.set_restart(drover_proto::v1::RestartPolicy::OnFailure);
        });
        let info = world.until_state("e1-start", VmmState::Running).await;
        world.fleet.say(|script| script.mute = true);
        runs.push((Pid::from_raw(i32::try_from(info.pid).unwrap()), agent));
    }
    kill(runs[1].0, Signal::SIGSTOP).unwrap();
    let killed = async {
        while kill(runs[1].0, None).is_ok() {
            tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        }
    };
    let limit = std::time::Duration::from_secs(180);
    tokio::time::timeout(limit, killed)
        .await
        .expect("the hung VMM is killed");
    kill(runs[0].0, None).expect("the VMM that answers is left alone");
}

pub async fn vmm_that_ignores_destroy_is_killed_even_after_an_agent_restart() {
    let world = World::new().await;
    let agent = world.agent().await;
    world.fleet.say(|script| {
        started(script);
        script.desired.vms[0].spec.as_mut().unwrap().cmdline = "deaf".into();
    });
    let info = world.until_state("e1-start", VmmState::Running).await;
    drop(agent);
    world
        .fleet
        .say(|script| (script.desired, script.grants) = (stopping(), vec![]));
    let _agent = world.agent().await;
    world.fleet.until_vm(VmState::Stopped, 1).await;
    until_ended(&info).await;
    let killed = world.fleet.until("a report of the kill", kill_report).await;
    assert_eq!(killed, ("vm1".to_owned(), 1));
}
