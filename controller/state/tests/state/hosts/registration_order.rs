//! Tests host registrations from the same boot that arrive out of order.

use crate::common::*;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{HostSpec, RaiseFeatureLevel, UpdateHost};
use drover_state::levels::{ORDERED_REGISTRATIONS, level_of};

/// A spec of host1. Tests use `version` to tell registrations apart.
fn spec(version: &str, taken_boottime_ns: u64) -> HostSpec {
    HostSpec {
        version: version.into(),
        installation: "first".into(),
        taken_boottime_ns,
        ..host_spec("host1")
    }
}

fn registration(spec: HostSpec) -> Kind {
    Kind::UpdateHost(UpdateHost {
        spec: Some(spec),
        known_boot_id: "boot-1".into(),
    })
}

/// The version that the host has after the registration.
fn register(c: &mut Cluster, spec: HostSpec) -> String {
    c.ok(registration(spec)).host.unwrap().spec.unwrap().version
}

fn with_a_taken_at_10() -> Cluster {
    let mut c = Cluster::new();
    let level = ORDERED_REGISTRATIONS;
    c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel { level }));
    assert_eq!(register(&mut c, spec("a", 10)), "a");
    c
}

#[test]
fn repeated_registration_emits_no_event_and_supersedes_older_ones() {
    let mut c = with_a_taken_at_10();
    assert!(c.events_of(registration(spec("a", 30))).is_empty());
    assert_eq!(register(&mut c, spec("b", 20)), "a");
    c.ok(host_up("host1", "boot-1"));
    assert_eq!(register(&mut c, spec("b", 20)), "a");
    assert_eq!(register(&mut c, spec("b", 40)), "b");
}

#[test]
fn registration_without_timestamp_keeps_last_known_timestamp() {
    let mut c = with_a_taken_at_10();
    assert_eq!(register(&mut c, spec("older agent", 0)), "older agent");
    assert_eq!(register(&mut c, spec("b", 5)), "older agent");
}

#[test]
fn new_boot_or_installation_resets_the_registration_order() {
    let rebooted = HostSpec {
        boot_id: "boot-2".into(),
        ..spec("b", 5)
    };
    let reinstalled = HostSpec {
        installation: "second".into(),
        ..spec("b", 5)
    };
    for (heartbeat, next) in [
        (None, rebooted.clone()),
        (Some(host_up("host1", "boot-2")), rebooted),
        (None, reinstalled),
    ] {
        let mut c = with_a_taken_at_10();
        c.ok(host_down("host1"));
        if let Some(heartbeat) = heartbeat {
            c.ok(heartbeat);
        }
        assert_eq!(register(&mut c, next), "b");
    }
}

#[test]
fn registration_timestamp_needs_its_feature_level() {
    assert_eq!(level_of(&registration(spec("a", 10))), ORDERED_REGISTRATIONS);
    assert!(level_of(&registration(spec("a", 0))) < ORDERED_REGISTRATIONS);
}
