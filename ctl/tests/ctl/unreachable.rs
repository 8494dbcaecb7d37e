//! Unreachable hosts: how they are shown, fenced and confirmed off.

use std::process::Stdio;

use drover_proto::{ApiError, Code};

use crate::cluster::host;
use crate::fake::{Ended, Fake};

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

fn assert_ends(ended: &Ended, code: i32, words: &str) {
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
