//! The controller's account of VMs, hosts and drains.

use drover_proto::v1::{self, DrainPhase, VmState};

use crate::cluster::host;
use crate::fake::{Fake, vm};
use crate::host::drained;
use crate::unreachable::assert_ends;
use crate::vm::with_vm1;

fn reason(message: &str) -> v1::Reason {
    v1::Reason {
        code: "some_code".into(),
        message: message.into(),
        details: Vec::new(),
    }
}

pub fn status(summary: &str, conditions: &[&str], notes: &[&str]) -> Option<v1::ObjectStatus> {
    let note = |message: &&str| v1::StatusNote {
        tone: v1::StatusTone::Warn.into(),
        reason: Some(reason(message)),
    };
    Some(v1::ObjectStatus {
        summary: summary.into(),
        tone: v1::StatusTone::Warn.into(),
        conditions: conditions.iter().map(|&code| code.to_owned()).collect(),
        notes: notes.iter().map(note).collect(),
    })
}

#[test]
fn a_vm_is_shown_with_its_conditions_and_each_note_once() {
    let fake = with_vm1(v1::Vm {
        reason: Some(reason("no answer")),
        status: status(
            "unresponsive",
            &["vmm_unresponsive", "detaching"],
            &["no answer", "unmount it"],
        ),
        ..vm("vm1", VmState::Running)
    });
    assert_ends(&fake.run("vm list"), 0, " running,vmm_unresponsive,detaching ");
    let shown = fake.run("vm show vm1").stdout;
    for words in ["unresponsive", "no answer", "unmount it"] {
        assert_eq!(shown.matches(words).count(), 1, "{shown}");
    }
    let json = fake.run("vm show vm1 -o json").json();
    assert_eq!(json["state"], "running");
    assert_eq!(json["status"]["conditions"][1], "detaching");
}

#[test]
fn an_older_controller_gives_the_plain_state() {
    let fake = with_vm1(v1::Vm {
        restarting: true,
        ..vm("vm1", VmState::Running)
    });
    assert_ends(&fake.run("vm list"), 0, " running ");
}

#[test]
fn a_host_is_shown_with_its_conditions_and_notes() {
    let fake = Fake::start();
    fake.state().hosts = vec![v1::Host {
        state: v1::HostState::Down.into(),
        status: status(
            "off for maintenance",
            &["cordoned", "off_for_maintenance"],
            &["no VM waits"],
        ),
        ..host("host1")
    }];
    assert_ends(&fake.run("host list"), 0, " down,cordoned,off_for_maintenance ");
    assert_ends(&fake.run("host show host1"), 0, "off for maintenance");
    assert_ends(&fake.run("host show host1"), 0, "no VM waits");
}

#[test]
fn a_drain_does_not_call_a_running_guest_shut_down() {
    let fake = drained(DrainPhase::Moving, None);
    fake.state().hosts[0].drain.as_mut().unwrap().vms = vec![v1::DrainedVm {
        vm: "db".into(),
        stopped: true,
        still_here: true,
        ..Default::default()
    }];
    let said = fake.run("host drain host1 --timeout 1ms").stderr;
    assert!(
        said.contains("db is shutting down") && !said.contains("was shut down"),
        "{said}"
    );
}
