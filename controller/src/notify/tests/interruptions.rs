//! Each interruption of a guest is sent once: as an event if it is short, and as a problem if it lasts.

use drover_proto::v1::command::Kind;
use drover_proto::v1::{ConfirmHostOffRequest, CreateVm, HostDown, PlaceVm, SetHostLabelsRequest};

use super::World;
use crate::reconcile::tests_support::vm_spec;

const NOTHING: [&str; 0] = [];
const HOUR: u64 = 3_600;

/// A world in which these events have just happened to the VM "web".
fn after_events(kinds: &[&str]) -> World {
    let mut world = World::new();
    for kind in kinds {
        add_event(&mut world, kind);
    }
    world
}

fn add_event(world: &mut World, kind: &str) {
    world.add_events(kind, [("vm/web".to_owned(), format!("text of {kind}"))]);
}

fn titles(mut world: World) -> Vec<String> {
    world.pass(HOUR);
    let messages = world.take("ops").into_iter();
    messages.map(|message| message.title).collect()
}

#[test]
fn a_short_interruption_is_sent_once() {
    for kinds in [
        &["vm.placed", "vm.running", "vm.failed", "vm.restart", "vm.placed"][..],
        &["vm.unresponsive", "vm.failed"][..],
        &["vm.paused", "vm.running"][..],
        &["vm.unknown", "vm.resumed"][..],
        &["vm.disk_trouble"][..],
    ] {
        assert_eq!(
            titles(after_events(kinds)),
            ["VM web was interrupted"],
            "{kinds:?}"
        );
    }
}

#[test]
fn requests_and_failed_starts_interrupt_no_guest() {
    let kinds = [
        "vm.running",
        "vm.stop",
        "vm.stopped",
        "vm.start",
        "vm.placed",
        "vm.failed",
    ];
    assert_eq!(titles(after_events(&kinds)), NOTHING);
}

#[test]
fn a_failover_stands_for_its_interruption() {
    let world = after_events(&["vm.disk_trouble", "vm.evacuating"]);
    assert_eq!(titles(world), ["VM web has failed over"]);
}

#[test]
fn a_lasting_interruption_is_sent_only_as_its_problem() {
    let mut world = after_events(&["vm.failed"]);
    world.begin("vm_failed", "vm/web");
    assert_eq!(world.after(600), ["Began vm/web"]);
    add_event(&mut world, "vm.failed");
    world.pass(1);
    world.end("vm_failed", "vm/web");
    assert_eq!(world.after(HOUR), ["Ended vm/web"]);
}

#[test]
fn an_interruption_that_ends_within_the_delay_of_its_problem_survives_a_change_of_leader() {
    let mut world = after_events(&["vm.failed"]);
    world.begin("vm_failed", "vm/web");
    assert_eq!(world.after(30), NOTHING);
    world.end("vm_failed", "vm/web");
    world.change_leader();
    assert_eq!(world.after(30), ["Happened vm/web"]);
}

#[test]
fn the_end_of_a_lost_run_is_sent_unless_its_host_or_rack_is_silenced() {
    // No loss is listed, as after the return of the hosts.
    for (silenced, expected) in [
        ("rack/r2", &["VM web was interrupted"][..]),
        ("rack/r1", &[][..]),
        ("host/host1", &[][..]),
    ] {
        let mut world = World::new();
        world.apply(Kind::SetHostLabels(SetHostLabelsRequest {
            name: "host1".into(),
            set: vec!["rack=r1".into()],
            ..SetHostLabelsRequest::default()
        }));
        world.apply(Kind::CreateVm(CreateVm {
            spec: Some(vm_spec("web", 128)),
            start: true,
        }));
        world.apply(Kind::PlaceVm(PlaceVm {
            vm: "web".into(),
            host: "host1".into(),
            expected_epoch: 0,
        }));
        world.silence(silenced, 2 * HOUR);
        world.apply(Kind::HostDown(HostDown { host: "host1".into() }));
        world.apply(Kind::ConfirmHostOff(ConfirmHostOffRequest {
            name: "host1".into(),
            ..ConfirmHostOffRequest::default()
        }));
        assert_eq!(titles(world), expected, "{silenced}");
    }
}
