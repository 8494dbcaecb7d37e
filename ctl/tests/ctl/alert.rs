//! The list of problems, in `ctl alert list` and below `ctl cluster status`.

use drover_proto::v1;
use serde_json::{Value, json};

use crate::fake::Fake;

fn with_dead_hosts(count: usize) -> Fake {
    let fake = Fake::start();
    let problem = |number: usize| v1::Problem {
        kind: "host_down".into(),
        subject: format!("host/host{number}"),
        severity: v1::Severity::Critical.into(),
        title: format!("Host host{number} is down"),
        remedy: "bring it back".into(),
        runbook: "docs/runbooks/alerts.md#droverhostdown".into(),
        ..Default::default()
    };
    fake.state().problems = v1::ListProblemsResponse {
        problems: (1..=count).map(problem).collect(),
        kinds: vec![v1::ProblemKindTitle {
            kind: "host_down".into(),
            plural: "hosts are down".into(),
        }],
        incomplete: String::new(),
    };
    fake
}

#[test]
fn the_list_has_all_problems_and_the_status_the_first_of_each_kind() {
    let fake = with_dead_hosts(5);
    let listed = fake.run("alert list -o json").json();
    assert_eq!(
        (
            &listed[4]["subject"],
            &listed[4]["severity"],
            &listed[4]["caused_by"]
        ),
        (&json!("host/host5"), &json!("critical"), &Value::Null)
    );
    let said = fake.run("cluster status").stderr;
    for words in [
        "critical: Host host3 is down [host_down]",
        "fix: bring it back (docs/runbooks/",
        "5 hosts are down",
    ] {
        assert!(said.contains(words), "{said}");
    }
    assert!(!said.contains("host4"), "{said}");
}

#[test]
fn scripts_are_warned_of_an_incomplete_list() {
    let fake = with_dead_hosts(0);
    fake.state().problems.incomplete = "there is no leader".into();
    let ended = fake.run("alert list -o json");
    assert_eq!(ended.json(), json!([]));
    assert_eq!(ended.stderr, "warning: there is no leader\n");
}

#[test]
fn a_controller_that_is_too_old_is_named_and_does_not_look_healthy() {
    let fake = Fake::start();
    fake.state().unknown_calls = vec!["list_problems"];
    let message = format!(
        "{} is too old for this request; upgrade it, first to release 0.3.0",
        fake.addr
    );
    for (line, code) in [("alert list", 1), ("cluster status", 0)] {
        let ended = fake.run(line);
        assert!(
            ended.code == Some(code) && ended.stderr.contains(&message),
            "{line}: {ended:?}"
        );
    }
}
