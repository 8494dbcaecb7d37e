use drover_proto::v1::command::Kind;
use drover_proto::v1::{self, Host, Migration, MigrationPhase, ObjectStatus, StatusTone, Vm, VmState};
use drover_proto::{ApiError, Code};
use drover_state::State;
use drover_state::levels::FEATURE_LEVEL;

use super::hosts::Hosts;
use super::{drains, vms};
use crate::reconcile::tests_support::{apply, cluster, vm_spec};

/// "web" runs on host1, without a lease.
fn with_web() -> State {
    let mut state = cluster();
    let level = v1::RaiseFeatureLevel { level: FEATURE_LEVEL };
    apply(&mut state, Kind::RaiseFeatureLevel(level));
    let spec = Some(v1::VmSpec {
        restart: v1::RestartPolicy::Never.into(),
        ..vm_spec("web", 64)
    });
    apply(&mut state, Kind::CreateVm(v1::CreateVm { spec, start: true }));
    let place = v1::PlaceVm {
        vm: "web".into(),
        host: "host1".into(),
        expected_epoch: 0,
    };
    apply(&mut state, Kind::PlaceVm(place));
    report(&mut state, VmState::Running);
    state
}

fn report(state: &mut State, reported: VmState) {
    report_with(state, reported, None);
}

fn report_with(state: &mut State, reported: VmState, devices: Option<v1::VmDevices>) {
    let report = v1::ReportVmRequest {
        host: "host1".into(),
        vm: "web".into(),
        epoch: 1,
        state: reported.into(),
        devices,
        ..Default::default()
    };
    apply(state, Kind::ReportVm(report));
}

/// Begins a drain of host1, which notes `reason` for "web", or else shuts it down.
fn drain_web(state: &mut State, reason: Option<v1::Reason>) {
    let drain = v1::DrainHostRequest {
        name: "host1".into(),
        on_stuck: v1::OnStuck::Stop.into(),
        ..Default::default()
    };
    apply(state, Kind::DrainHost(drain));
    let note = v1::NoteDrain {
        host: "host1".into(),
        vm: "web".into(),
        stops: reason.is_none(),
        reason,
        ..Default::default()
    };
    apply(state, Kind::NoteDrain(note));
}

/// What the drain of host1 says about its VMs.
fn lines(state: &State) -> Vec<String> {
    let mut host: Host = state.host("host1").unwrap().clone();
    drains::mark_remaining_vms(state, &mut host);
    let drain = drover_views::DrainView::from(host.drain.unwrap());
    drain.vms.iter().map(drover_views::DrainedVmView::line).collect()
}

fn web(state: &State) -> Vm {
    state.vm("web").unwrap().clone()
}

fn of_host(state: &State, name: &str) -> ObjectStatus {
    Hosts::new(state).status(state.host(name).unwrap())
}

fn lose(state: &mut State, host: &str) {
    apply(state, Kind::HostDown(v1::HostDown { host: host.into() }));
}

fn cordon(state: &mut State, host: &str) {
    let request = v1::CordonHostRequest {
        name: host.into(),
        ..Default::default()
    };
    apply(state, Kind::CordonHost(request));
}

fn notes(status: &ObjectStatus) -> String {
    let reasons = status.notes.iter().flat_map(|note| &note.reason);
    reasons
        .map(|why| why.message.as_str())
        .collect::<Vec<_>>()
        .join("\n")
}

#[test]
fn a_healthy_vm_and_its_host_have_only_their_states() {
    let state = with_web();
    let plain = |summary: &str| ObjectStatus {
        summary: summary.to_owned(),
        tone: StatusTone::Good.into(),
        ..Default::default()
    };
    assert_eq!(vms::status(&state, &web(&state)), plain("running"));
    assert_eq!(of_host(&state, "host1"), plain("up"));
}

#[test]
fn a_deletion_does_not_hide_an_unreachable_host() {
    let vm = Vm {
        state: VmState::Stopping.into(),
        deleting: true,
        reason: Some(ApiError::new(Code::HeardByWitnesses, "silent").to_reason()),
        ..Default::default()
    };
    let status = vms::status(&State::default(), &vm);
    assert_eq!(status.conditions, ["deleting", "unreachable"]);
    assert_eq!(
        (status.summary.as_str(), status.tone()),
        ("unreachable", StatusTone::Bad)
    );
    assert_eq!(notes(&status), "silent");
}

#[test]
fn a_shutdown_is_shown_until_it_is_withdrawn() {
    let mut state = with_web();
    for (force_after_ms, tone) in [(0, StatusTone::Warn), (5_000, StatusTone::Busy)] {
        let name = "web".to_owned();
        apply(
            &mut state,
            Kind::ShutdownVm(v1::ShutdownVm { name, force_after_ms }),
        );
        let status = vms::status(&state, &web(&state));
        assert_eq!(status.conditions, ["shutting_down"]);
        assert_eq!(status.tone(), tone);
        assert!(notes(&status).contains("`ctl vm stop web`"), "{status:?}");
    }
    apply(&mut state, Kind::StartVm(v1::StartVm { name: "web".into() }));
    assert_eq!(vms::status(&state, &web(&state)).summary, "running");
}

#[test]
fn each_pending_detach_has_a_note() {
    let state = with_web();
    let mut vm = web(&state);
    let nic = |network: &str, unplugged| v1::VmNic {
        network: network.into(),
        detach_revision: 1,
        unplugged,
        ..Default::default()
    };
    let spec = vm.spec.as_mut().unwrap();
    spec.nics = vec![nic("lan", false), nic("inherited", true)];
    spec.disks = vec![v1::VmDisk {
        volume: "data".into(),
        detach_revision: 2,
        ..Default::default()
    }];
    let status = vms::status(&state, &vm);
    assert_eq!(status.conditions, ["detaching"]);
    assert_eq!((status.tone(), status.notes.len()), (StatusTone::Warn, 2));
    let notes = notes(&status);
    assert!(notes.contains("disk data") && notes.contains("in lan"), "{notes}");
}

#[test]
fn a_pending_detach_does_not_hide_an_ignored_shutdown() {
    let state = with_web();
    let mut vm = web(&state);
    vm.shutdown = 1;
    vm.spec.as_mut().unwrap().disks = vec![v1::VmDisk {
        detach_revision: 1,
        ..Default::default()
    }];
    assert_eq!(vms::status(&state, &vm).summary, "running, asked to shut down");
}

#[test]
fn a_forward_is_closed_once_its_nic_is_detached() {
    let mut state = with_web();
    let host = v1::HostSpec {
        vxlan: "10.0.0.1".into(),
        networking: "ok".into(),
        nat: "ok".into(),
        supports_network_options: true,
        ..state.host("host1").unwrap().spec.clone().unwrap()
    };
    apply(&mut state, Kind::RegisterHost(host));
    let network = Some(v1::Network {
        name: "nat0".into(),
        nat: true,
        ..Default::default()
    });
    apply(&mut state, Kind::CreateNetwork(v1::CreateNetwork { network }));
    let nic = Some(v1::VmNic {
        network: "nat0".into(),
        mac: "52:54:00:00:00:01".into(),
        ..Default::default()
    });
    apply(
        &mut state,
        Kind::AttachNic(v1::AttachNic {
            vm: "web".into(),
            nic,
        }),
    );
    let add = v1::AddPortForwardRequest {
        network: "nat0".into(),
        forward: Some(v1::PortForward {
            port: 8080,
            vm: "web".into(),
            vm_port: 80,
            ..Default::default()
        }),
        ..Default::default()
    };
    apply(&mut state, Kind::AddPortForward(add));
    assert!(vms::status(&state, &web(&state)).conditions.is_empty());

    let detach = v1::DetachNic {
        vm: "web".into(),
        nic: "nat0".into(),
    };
    apply(&mut state, Kind::DetachNic(detach));
    let released = v1::VmDevices {
        revision: web(&state).spec.unwrap().devices_revision,
        reports_nics: true,
        ..Default::default()
    };
    report_with(&mut state, VmState::Running, Some(released));
    let status = vms::status(&state, &web(&state));
    assert_eq!(status.conditions, ["forward_closed"]);
    assert!(notes(&status).contains("tcp/8080"), "{status:?}");
}

#[test]
fn disk_trouble_lasts_while_the_host_reports_it() {
    let mut state = with_web();
    let mut status_with = |reason| {
        let disk = v1::VmDevice {
            volume: "data".into(),
            state: v1::VmDeviceState::Attached.into(),
            reason,
            ..Default::default()
        };
        let devices = v1::VmDevices {
            devices: vec![disk],
            ..Default::default()
        };
        report_with(&mut state, VmState::Running, Some(devices));
        vms::status(&state, &web(&state))
    };
    let status = status_with(Some(ApiError::new(Code::DiskUnusable, "full").to_reason()));
    assert_eq!(status.conditions, ["disk_trouble"]);
    assert_eq!(status.tone(), StatusTone::Bad);
    assert_eq!(status_with(None).summary, "running");
}

#[test]
fn a_lost_host_asks_for_one_confirmation_per_loss() {
    let mut state = with_web();
    lose(&mut state, "host1");
    assert!(notes(&of_host(&state, "host1")).contains("confirm-off"));
    let confirm = v1::ConfirmHostOffRequest {
        name: "host1".into(),
        ..Default::default()
    };
    apply(&mut state, Kind::ConfirmHostOff(confirm));
    let status = of_host(&state, "host1");
    assert_eq!(status.conditions, ["confirmed_off"]);
    assert!(!notes(&status).contains("confirm-off"), "{status:?}");

    let up = v1::HostUp {
        host: "host1".into(),
        ..Default::default()
    };
    apply(&mut state, Kind::HostUp(up));
    lose(&mut state, "host1");
    assert!(of_host(&state, "host1").conditions.is_empty());
}

#[test]
fn a_quarantine_names_what_ends_it() {
    let state = with_web();
    let host = Host {
        quarantined_ms: 1,
        ..state.host("host1").unwrap().clone()
    };
    let status = Hosts::new(&state).status(&host);
    assert_eq!(status.summary, "quarantined");
    assert!(notes(&status).contains("`ctl host release host1`"), "{status:?}");
}

#[test]
fn only_a_cordoned_host_without_guests_is_off_for_maintenance() {
    let mut state = with_web();
    for host in ["host1", "host2"] {
        cordon(&mut state, host);
        lose(&mut state, host);
    }
    let [lost, planned] = ["host1", "host2"].map(|host| of_host(&state, host));
    assert_eq!((lost.summary.as_str(), lost.tone()), ("down", StatusTone::Bad));
    assert_eq!(
        (planned.summary.as_str(), planned.tone()),
        ("off for maintenance", StatusTone::Off)
    );
    assert!(!notes(&planned).contains("lost"), "{planned:?}");
}

#[test]
fn a_vm_that_a_drain_shuts_down_remains_until_its_run_has_ended() {
    let mut state = with_web();
    drain_web(&mut state, None);
    assert_eq!(lines(&state), ["web is shutting down"]);
    assert!(notes(&vms::status(&state, &web(&state))).ends_with("abort the drain of host1"));
    report(&mut state, VmState::Stopped);
    assert_eq!(lines(&state), ["web was shut down"]);
    apply(&mut state, Kind::StopVm(v1::StopVm { name: "web".into() }));
    assert!(lines(&state).is_empty());
}

#[test]
fn a_drain_does_not_show_a_withdrawn_shutdown() {
    let mut state = with_web();
    drain_web(&mut state, None);
    apply(&mut state, Kind::StartVm(v1::StartVm { name: "web".into() }));
    assert_eq!(lines(&state), ["web is waiting for its migration"]);
}

#[test]
fn an_ended_drain_names_only_the_vms_that_still_explain_its_failure() {
    let why = ApiError::new(Code::NoHostFits, "full").to_reason();
    let mut aborted = with_web();
    drain_web(&mut aborted, Some(why.clone()));
    let mut failed = aborted.clone();
    let abort = v1::AbortDrainRequest {
        name: "host1".into(),
        ..Default::default()
    };
    apply(&mut aborted, Kind::AbortDrain(abort));
    assert!(lines(&aborted).is_empty());

    let end = v1::EndDrain {
        host: "host1".into(),
        reason: Some(why),
    };
    apply(&mut failed, Kind::EndDrain(end));
    assert!(lines(&failed)[0].starts_with("web cannot be migrated"));
    report(&mut failed, VmState::Stopped);
    assert!(lines(&failed).is_empty());
}

#[test]
fn a_drain_waits_for_a_post_copy_and_for_a_limit_that_is_too_low() {
    let delay = |phase: MigrationPhase, bandwidth_mib_s| {
        let migration = Migration {
            id: "m1".to_owned(),
            phase: phase.into(),
            options: Some(v1::MigrationOptions {
                bandwidth_mib_s,
                ..Default::default()
            }),
            progress: Some(v1::Progress {
                bytes_remaining: 120 << 20,
                ..Default::default()
            }),
            ..Default::default()
        };
        drains::delay(&migration, 60_000).map(|why| why.message)
    };
    assert!(
        delay(MigrationPhase::PostCopy, 0)
            .unwrap()
            .contains("post-copy m1")
    );
    assert!(
        delay(MigrationPhase::PreCopy, 1)
            .unwrap()
            .ends_with("`ctl migration cancel m1`")
    );
    assert_eq!(delay(MigrationPhase::PreCopy, 2), None);
    assert_eq!(delay(MigrationPhase::PreCopy, 0), None);
}
