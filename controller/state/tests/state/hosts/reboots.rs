//! Tests host reboots: the runs that they end, and the rejection of delayed messages from an earlier boot.

use crate::common::*;
use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{AdoptHost, HostSpec, RaiseFeatureLevel, RemoveHostRequest, UpdateHost, VmState};
use drover_state::State;
use drover_state::levels::HOST_UPDATES;
use drover_state::limits::EARLIER_BOOTS_MAX;

fn registered(boot_id: &str) -> Kind {
    let mut spec = host_spec("host1");
    spec.boot_id = boot_id.into();
    Kind::RegisterHost(spec)
}

/// The two commands that carry a boot id: a heartbeat and a registration.
const NEWS: [fn(&str) -> Kind; 2] = [|boot_id| host_up("host1", boot_id), registered];

#[test]
fn message_from_an_earlier_boot_is_rejected_and_ends_no_run() {
    for reboots in NEWS {
        for late in NEWS {
            let mut c = Cluster::running();
            c.ok(reboots("boot-2"));
            c.ok(start("vm1"));
            c.run("vm1", "host1");
            let fault = c.apply(late("boot-1")).unwrap_err();
            assert_eq!(fault.code, Code::InvalidArgument);
            assert!(fault.field.ends_with("boot_id"), "{}", fault.field);
            assert!(fault.message.contains("boot-1"), "{}", fault.message);
            assert_eq!(c.refused(late("boot-1")), Code::InvalidArgument);
            assert_eq!(c.vm("vm1").state(), VmState::Running);
            assert_eq!(c.granted("host1"), ["vm1@2"]);
            c.ok(late("boot-2"));
            assert_eq!(c.vm("vm1").state(), VmState::Running);
        }
    }
}

#[test]
fn message_from_an_earlier_boot_does_not_mark_a_host_up() {
    let mut c = Cluster::running();
    c.ok(host_up("host1", "boot-2"));
    c.ok(host_down("host1"));
    assert_eq!(c.refused(host_up("host1", "boot-1")), Code::InvalidArgument);
    assert!(!c.state.host_is_up("host1"));
    c.ok(host_up("host1", "boot-2"));
    assert!(c.state.host_is_up("host1"));
}

#[test]
fn boot_id_history_is_bounded_and_survives_a_state_snapshot() {
    let mut c = Cluster::new();
    for boot in 2..=EARLIER_BOOTS_MAX + 3 {
        c.ok(host_up("host1", &format!("boot-{boot}")));
    }
    let mut c = Cluster {
        state: State::decode(&c.state.encode()).unwrap(),
        ..c
    };
    let kept = &c.state.host("host1").unwrap().earlier_boot_ids;
    assert_eq!((kept.len(), kept[0].as_str()), (EARLIER_BOOTS_MAX, "boot-3"));
    assert_eq!(c.refused(host_up("host1", "boot-3")), Code::InvalidArgument);
}

#[test]
fn overlong_boot_id_is_rejected() {
    let mut c = Cluster::new();
    assert_eq!(
        c.refused(host_up("host1", &"b".repeat(2_000))),
        Code::InvalidArgument
    );
}

#[test]
fn overlong_installation_id_is_rejected() {
    let mut spec = host_spec("host1");
    spec.installation = "x".repeat(2_000);
    let fault = Cluster::new().apply(Kind::RegisterHost(spec)).unwrap_err();
    assert_eq!(fault.field, "spec.installation");
}

#[test]
fn agent_reinstallation_ends_the_runs_on_its_host() {
    let registered = |installation: &str| {
        let mut spec = host_spec("host1");
        spec.installation = installation.into();
        Kind::RegisterHost(spec)
    };
    let mut c = Cluster::running();
    c.ok(registered("a"));
    c.ok(registered("a"));
    assert_eq!(
        c.vm("vm1").state(),
        VmState::Running,
        "the first to say it is no other"
    );
    c.ok(host_down("host1"));
    c.ok(registered("b"));
    assert_eq!(c.vm("vm1").state(), VmState::Failed);
    c.ok(host_up("host1", "boot-1"));
    assert!(
        c.granted("host1").is_empty(),
        "what an agent that is gone had started never runs again"
    );
}

/// A registration and a post-restore report with `boot_id`, both proposed while the host's boot id was `boot-1`.
fn replacing_first_boot(boot_id: &str) -> [Kind; 2] {
    let spec = Some(HostSpec {
        boot_id: boot_id.into(),
        ..host_spec("host1")
    });
    let report = AdoptHost {
        spec: spec.clone(),
        known_boot_id: Some("boot-1".into()),
        ..AdoptHost::default()
    };
    let known_boot_id = "boot-1".into();
    [
        Kind::UpdateHost(UpdateHost { spec, known_boot_id }),
        Kind::AdoptHost(report),
    ]
}

fn with_first_boot_down() -> Cluster {
    let mut c = Cluster::new();
    c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel { level: HOST_UPDATES }));
    c.ok(host_down("host1"));
    c
}

#[test]
fn registration_is_rejected_if_another_boot_registered_first() {
    for (first, late) in replacing_first_boot("boot-3")
        .into_iter()
        .zip(replacing_first_boot("boot-2"))
    {
        let mut c = with_first_boot_down();
        c.ok(first.clone());
        assert_eq!(c.refused(late), Code::HostNameTaken);
        c.ok(first);
        c.ok(host_up("host1", "boot-3"));
    }
}

#[test]
fn registration_is_rejected_if_the_host_was_removed_meanwhile() {
    for late in replacing_first_boot("boot-1") {
        let mut c = with_first_boot_down();
        c.ok(Kind::RemoveHost(RemoveHostRequest {
            name: "host1".into(),
            ..RemoveHostRequest::default()
        }));
        assert_eq!(c.refused(late), Code::HostNotFound);
        assert_eq!(c.state.host("host1"), None);
    }
}
