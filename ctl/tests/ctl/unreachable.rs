//! Unreachable hosts: how they are shown, fenced and confirmed off.

use std::process::Stdio;

use drover_proto::{ApiError, Code, v1};
use serde_json::{Value, json};

use crate::cluster::host;
use crate::fake::{Ended, Fake};
use crate::host::answered;

fn with_host(why: Option<Code>) -> Fake {
    let fake = Fake::start();
    let mut host1 = host("host1");
    host1.unreachable = why.map(|code| ApiError::new(code, "for the test").into());
    fake.state().hosts = vec![host1];
    fake
}

fn without_terminal(fake: &Fake, line: &str) -> Ended {
    Ended::new(fake.ctl(line).stdin(Stdio::null()).output().unwrap())
}

pub fn assert_ends(ended: &Ended, code: i32, words: &str) {
    let says = ended.stdout.contains(words) || ended.stderr.contains(words);
    assert!(ended.code == Some(code) && says, "{ended:?}");
}

#[test]
fn an_unreachable_host_is_shown_with_its_remedy() {
    let fake = with_host(Some(Code::HeardByWitnesses));
    assert_ends(&fake.run("host list"), 0, "unreachable");
    assert_ends(&fake.run("host show host1"), 0, "ctl host fence host1");
}

#[test]
fn fencing_needs_a_confirmation_and_ends_when_the_host_is_down() {
    let fake = with_host(Some(Code::HeardByWitnesses));
    assert_ends(&without_terminal(&fake, "host fence host1"), 2, "--yes");
    assert!(fake.state().calls.iter().all(|(call, _)| *call != "fence_host"));
    assert_ends(&fake.run("host fence host1 --yes"), 0, "host1 is down");
}

#[test]
fn fencing_fails_if_witnesses_are_missing_or_the_host_returns() {
    let fake = with_host(Some(Code::WitnessesMissing));
    assert_ends(
        &fake.run("host fence host1 --yes"),
        4,
        "ctl host confirm-off host1",
    );
    assert_ends(
        &with_host(None).run("host fence host1 --yes"),
        4,
        "heard it again",
    );
}

#[test]
fn an_unreachable_host_is_not_confirmed_off_without_a_prompt() {
    let line = "host confirm-off host1";
    let fake = with_host(Some(Code::WitnessesMissing));
    assert_ends(&without_terminal(&fake, line), 2, "--yes");
    let fake = with_host(Some(Code::HeardByWitnesses));
    assert_ends(&without_terminal(&fake, line), 4, "ctl host fence host1");
}

/// host1 is up. The witnesses of host2 to host4 are missing, and host2 and host3 have rebooted.
fn after_power_cut() -> Fake {
    let fake = with_host(None);
    let mut availability = v1::Availability {
        witness_choice: Some(v1::WitnessChoice::default()),
        ..Default::default()
    };
    for (name, rebooted) in [("host2", true), ("host3", true), ("host4", false)] {
        let unreachable = Some(ApiError::new(Code::WitnessesMissing, "for the test").into());
        fake.state().hosts.push(v1::Host {
            unreachable,
            ..host(name)
        });
        availability.undecided_hosts.push(v1::UndecidedHost {
            name: name.into(),
            vms: 2,
            rebooted,
        });
    }
    fake.state().availability = Some(availability);
    fake
}

fn confirmations(fake: &Fake) -> usize {
    fake.state()
        .calls
        .iter()
        .filter(|(call, _)| *call == "confirm_host_off")
        .count()
}

#[test]
fn the_status_lists_undecided_hosts_with_the_commands() {
    let status = after_power_cut().run("cluster status");
    for words in [
        "host2 has rebooted; VMs that wait: 2",
        "host4 is silent",
        "confirm-off HOST...",
        "confirm-off --rebooted",
    ] {
        assert_ends(&status, 0, words);
    }
}

#[test]
fn rebooted_hosts_are_confirmed_after_one_prompt() {
    let (fake, line) = (after_power_cut(), "host confirm-off --rebooted");
    assert_ends(&without_terminal(&fake, line), 2, "--yes");
    let (asked, code) = answered(&fake, line, "yes");
    assert!(
        asked.contains("host3 (rebooted)") && asked.contains("is a copy") && !asked.contains("host4"),
        "{asked}"
    );
    assert_eq!((code, confirmations(&fake)), (Some(2), 0));
    assert_eq!(answered(&fake, line, "all").1, Some(0));
    assert_eq!(confirmations(&fake), 2);
}

#[test]
fn confirming_several_hosts_continues_after_a_refusal() {
    let fake = after_power_cut();
    let ended = fake.run("host confirm-off host1 host2 host4 --rebooted --yes -o json");
    assert_ends(&ended, 4, "confirmed 3 of 4 hosts");
    let outcomes: Value = serde_json::from_str(&ended.stdout).unwrap();
    assert_eq!(outcomes[0]["reason"]["code"], "host_up");
    assert_eq!(
        outcomes[3],
        json!({"host": "host4", "outcome": "confirmed", "reason": null})
    );
}

#[test]
fn no_host_is_confirmed_if_none_has_rebooted() {
    let (fake, line) = (after_power_cut(), "host confirm-off --rebooted -o json");
    fake.state()
        .availability
        .as_mut()
        .unwrap()
        .undecided_hosts
        .clear();
    assert_eq!(fake.run(line).json(), json!([]));
    assert_eq!(fake.run("host confirm-off --yes").code, Some(2));
}
