//! Text of users, guests and hosts cannot pass for a line of `ctl`.

use drover_proto::v1::{self, VmState};

use crate::fake::{Fake, vm};
use crate::vm::with_vm1;

const FORGED: &str = "new fans\n   999  2030-01-01T00:00:00.000Z  host.down\r\u{85}\u{2028}\u{202e}";

fn assert_is_safe(text: &str) {
    assert!(
        !text.contains(['\r', '\u{85}', '\u{2028}', '\u{202e}']),
        "{text:?}"
    );
}

#[test]
fn a_stored_event_is_one_bounded_line() {
    let fake = Fake::start();
    fake.state().events = vec![v1::Event {
        seq: 1,
        subject: FORGED.to_owned(),
        message: FORGED.repeat(1000),
        ..Default::default()
    }];
    let shown = fake.run("events").stdout;
    assert_eq!(shown.lines().count(), 1, "{shown}");
    assert!(shown.contains("new fans\\n") && shown.len() < 6_000, "{shown}");
    assert_is_safe(&shown);

    let json = fake.run("events -o json");
    assert_is_safe(&json.stdout);
    assert_eq!(json.json()[0]["subject"], FORGED);
}

#[test]
fn a_row_of_a_list_is_one_line() {
    let mut vm1 = vm("vm1", VmState::Running);
    vm1.spec.as_mut().unwrap().kernel = FORGED.to_owned();
    let shown = with_vm1(vm1).run("vm list").stdout;
    assert_eq!(shown.lines().count(), 2, "{shown}");
    assert!(shown.contains("new fans\\n"), "{shown}");
    assert_is_safe(&shown);
}

#[test]
fn an_error_is_bounded_and_its_further_lines_are_indented() {
    let fake = Fake::start();
    let file = format!("missing\nwarning: {}", "x".repeat(100_000));
    let ended = fake.ctl("cluster restore").arg(file).output().unwrap();
    let said = String::from_utf8(ended.stderr).unwrap();
    assert!(said.len() < 17 << 10, "{}", said.len());
    assert!(said.starts_with("error: missing\n  warning: x"), "{said}");
}
