//! Tests that a BMC is used only for the host whose system it controls.

use drover_proto::Code;
use drover_proto::v1::BmcIdentity::{self, Accepted, Mismatch, Unspecified, Unverified, Verified};
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    BmcSystem, EndSwitchOff, HardwareId, HostSpec, NoteBmcCheck, OrderSwitchOff, RaiseFeatureLevel,
    SetHostBmcRequest,
};
use drover_state::levels::BMC_IDENTITY;
use drover_state::{State, bmc_access};

use crate::common::*;

/// A UUID and a serial number.
type Id = (&'static str, &'static str);

const A: Id = ("a1b2c3d4-8909-11eb-8000-7cc25510000a", "SN-A");
const B: Id = ("a1b2c3d4-8909-11eb-8000-7cc25510000b", "SN-B");
const C: Id = ("a1b2c3d4-8909-11eb-8000-7cc25510000c", "SN-C");
const NONE: Id = ("03000200-0400-0500-0006-000700080009", "Default string");

fn hardware_id((uuid, serial): Id) -> Option<HardwareId> {
    Some(HardwareId {
        uuid: uuid.into(),
        serials: vec![serial.into()],
    })
}

fn system(number: u32, id: Id) -> Option<BmcSystem> {
    Some(BmcSystem {
        path: format!("/redfish/v1/Systems/{number}"),
        hardware_id: hardware_id(id),
    })
}

fn register(host: &str, id: Id) -> Kind {
    Kind::RegisterHost(HostSpec {
        hardware_id: hardware_id(id),
        ..host_spec(host)
    })
}

fn raise(level: u32) -> Kind {
    Kind::RaiseFeatureLevel(RaiseFeatureLevel { level })
}

fn cluster(host1: Id, host2: Id) -> Cluster {
    let mut c = Cluster::running();
    c.ok(raise(BMC_IDENTITY));
    c.ok(register("host1", host1));
    c.ok(register("host2", host2));
    c
}

fn set(host: &str, url: &str, system: Option<BmcSystem>) -> Kind {
    Kind::SetHostBmc(SetHostBmcRequest {
        name: host.into(),
        url: url.into(),
        system,
        ..SetHostBmcRequest::default()
    })
}

fn accepting(mut set: Kind) -> Kind {
    if let Kind::SetHostBmc(request) = &mut set {
        request.accept_identity = true;
    }
    set
}

/// The BMC of host1 reports `id`. Returns the events.
fn read(c: &mut Cluster, id: Id) -> String {
    let note = NoteBmcCheck {
        system: system(1, id),
        ..bmc_access(&c.state, "host1").unwrap().note(None, false)
    };
    c.events_of(Kind::NoteBmcCheck(note)).concat()
}

fn identity(c: &Cluster, host: &str) -> BmcIdentity {
    c.state.host(host).unwrap().bmc.as_ref().unwrap().identity()
}

#[test]
fn new_bmc_is_compared_with_its_host() {
    let refused = Err(Code::BmcFailed);
    for (host1, host2, bmc, expected) in [
        (A, B, A, Ok(Verified)),
        (
            A,
            B,
            ("D4C3B2A1-0989-EB11-8000-7CC25510000A", "other"),
            Ok(Verified),
        ),
        (A, B, (NONE.0, " sn-a "), Ok(Verified)),
        (("", ".7XK2Q13.CN7016."), B, (A.0, "CN7016"), Ok(Verified)),
        (A, (A.0, B.1), A, Ok(Verified)),
        (A, B, NONE, Ok(Unverified)),
        (NONE, B, A, Ok(Unverified)),
        (NONE, B, (A.0, B.1), Ok(Unverified)),
        ((A.0, ""), B, ("", A.1), Ok(Unverified)),
        (A, A, A, Ok(Unverified)),
        (A, A, C, refused),
        (A, B, C, refused),
        (A, B, ("", C.1), refused),
        (A, B, (C.0, A.1), refused),
        (A, (A.0, B.1), (A.0, B.1), refused),
        (NONE, B, B, refused),
    ] {
        let mut c = cluster(host1, host2);
        let result = c.apply(set("host1", "https://bmc", system(1, bmc)));
        let result = result.map(|_| identity(&c, "host1")).map_err(|fault| fault.code);
        assert_eq!(result, expected, "{host1:?} {host2:?} {bmc:?}");
    }
}

#[test]
fn system_of_another_host_is_refused_under_any_url() {
    for (id, url) in [
        (NONE, "https://bmc"),
        (NONE, "https://BMC:443/redfish/v1/Systems/1/"),
        (A, "https://10.0.1.11"),
    ] {
        let mut c = cluster(NONE, NONE);
        c.ok(set("host1", "https://bmc", system(1, id)));
        let fault = c.fault(set("host2", url, system(1, id)));
        assert!(fault.field == "url" && fault.message.contains("host1"), "{fault}");
        c.ok(set("host1", url, system(1, id)));
    }
}

#[test]
fn different_systems_of_one_bmc_are_allowed() {
    let mut c = cluster(NONE, NONE);
    for (host, number) in [("host1", 1), ("host2", 2)] {
        c.ok(set(
            host,
            &format!("https://bmc/redfish/v1/Systems/{number}"),
            system(number, ("", "CHASSIS7")),
        ));
    }
    assert_eq!(identity(&c, "host1"), Unverified);
}

#[test]
fn existing_pair_is_unused_until_one_host_is_verified_or_gives_it_up() {
    let both = |c: &Cluster| ["host1", "host2"].map(|host| identity(c, host));
    let mut c = Cluster::new();
    c.ok(raise(BMC_IDENTITY - 1));
    c.ok(set("host1", "https://bmc", None));
    c.ok(set("host2", "https://bmc/redfish/v1/Systems/1", None));
    assert_eq!(both(&c), [Unspecified; 2]);
    assert_eq!(
        c.events_of(raise(BMC_IDENTITY))
            .concat()
            .matches("host.bmc_mismatch:")
            .count(),
        2
    );
    let paired = c.state.clone();
    c.ok(set("host2", "", None));
    assert_eq!(identity(&c, "host1"), Unverified);
    c.state = paired;
    c.ok(register("host1", A));
    read(&mut c, A);
    assert_eq!(both(&c), [Verified, Mismatch]);
    assert_eq!(State::decode(&c.state.encode()).unwrap(), c.state);
}

#[test]
fn mismatched_bmc_gets_no_order_and_is_not_believed() {
    let mut c = cluster(A, B);
    c.ok(set("host1", "https://bmc", system(1, A)));
    c.ok(host_down("host1"));
    let (host, since_ms) = ("host1".to_owned(), c.now_ms);
    let order = Kind::OrderSwitchOff(OrderSwitchOff {
        host: host.clone(),
        since_ms,
        found_off: false,
    });
    let end = Kind::EndSwitchOff(EndSwitchOff {
        host,
        since_ms,
        reason: None,
    });
    c.ok(order.clone());
    assert!(read(&mut c, B).contains("which is host2"));
    assert_eq!(read(&mut c, NONE), "", "missing values end no mismatch");
    assert_eq!(c.refused(order), Code::BmcFailed);
    assert_eq!(c.refused(end.clone()), Code::BmcFailed);
    read(&mut c, A);
    c.ok(end);
}

#[test]
fn replaced_mainboard_matches_after_the_next_check() {
    let mut c = cluster(A, B);
    c.ok(set("host1", "https://bmc", system(1, A)));
    c.ok(register("host1", C));
    assert_eq!(identity(&c, "host1"), Mismatch);
    assert!(read(&mut c, C).starts_with("host.bmc_mismatch_ended"));
    assert_eq!(identity(&c, "host1"), Verified);
}

#[test]
fn acceptance_covers_only_the_current_values_and_no_other_host() {
    let mut c = cluster(A, B);
    assert_eq!(
        c.refused(accepting(set("host1", "https://bmc", system(1, B)))),
        Code::BmcFailed
    );
    c.ok(accepting(set("host1", "https://bmc", system(1, C))));
    assert_eq!(
        c.refused(accepting(set("host2", "https://bmc", system(1, C)))),
        Code::BmcFailed
    );
    read(&mut c, ("", "SN-D"));
    assert_eq!(identity(&c, "host1"), Mismatch);
    read(&mut c, C);
    assert_eq!(identity(&c, "host1"), Accepted);
    c.ok(register("host1", ("", "SN-D")));
    assert_eq!(identity(&c, "host1"), Mismatch);
}

#[test]
fn shared_id_is_a_mismatch_only_for_a_host_with_another_id() {
    let mut c = cluster(A, B);
    c.ok(register("host3", B));
    for host in ["host2", "host3"] {
        c.ok(set(host, &format!("https://bmc-{host}"), system(1, B)));
        assert_eq!(identity(&c, host), Unverified);
    }
    assert_eq!(
        c.refused(set("host1", "https://bmc", system(1, B))),
        Code::BmcFailed
    );
    c.ok(set("host1", "https://bmc", system(1, (B.0, A.1))));
    assert_eq!(identity(&c, "host1"), Verified);
}

#[test]
fn registration_without_an_id_ends_no_mismatch() {
    let mut c = cluster(A, B);
    c.ok(set("host1", "https://bmc", system(1, A)));
    read(&mut c, C);
    c.ok(Kind::RegisterHost(host_spec("host1")));
    assert_eq!(identity(&c, "host1"), Mismatch);
}

#[test]
fn omitted_values_stay_until_a_reported_value_changes() {
    let mut c = cluster(A, B);
    c.ok(set("host1", "https://bmc", system(1, (A.0, "other"))));
    for (id, expected) in [
        (("", "other"), Verified),
        (NONE, Verified),
        (C, Mismatch),
        (("", A.1), Verified),
    ] {
        read(&mut c, id);
        assert_eq!(identity(&c, "host1"), expected, "{id:?}");
    }
}
