//! The side effects of changes, operations and drains.

use drover_proto::v1::{self, DrainPhase, OperationState, VmState};
use serde_json::{Value, json};

use crate::fake::{Fake, vm};
use crate::host::drained;
use crate::maintenance::{running, script};
use crate::operation::{cluster, operation};

const LINE: &str = "side effect: The forwards are deleted. (forward/nat0/tcp/8443 and 2 more)\n";

fn effects() -> Vec<v1::SideEffect> {
    vec![v1::SideEffect {
        kind: v1::SideEffectKind::ForwardDeleted.into(),
        subjects: vec!["forward/nat0/tcp/8443".into()],
        subject_count: 3,
        message: "The forwards are deleted.".into(),
        ..Default::default()
    }]
}

fn in_json() -> Value {
    json!([{
        "kind": "forward_deleted",
        "subjects": ["forward/nat0/tcp/8443"],
        "subject_count": 3,
        "message": "The forwards are deleted.",
    }])
}

#[test]
fn side_effects_of_a_change_are_printed_in_every_output_form() {
    let fake = Fake::start();
    let delete = |options: &str, side_effects| {
        let web = v1::Vm {
            side_effects,
            ..vm("web", VmState::Stopped)
        };
        fake.state().vms.insert("web".to_owned(), (web, vec![]));
        fake.run(&format!("vm delete web {options}"))
    };
    for options in ["", "--quiet"] {
        let ended = delete(options, effects());
        assert_eq!(
            (ended.code, ended.stderr.matches(LINE).count()),
            (Some(0), 1),
            "{ended:?}"
        );
    }
    let ended = delete("-o json", effects());
    assert_eq!(ended.json()["side_effects"], in_json());
    let lines = ended
        .stderr
        .lines()
        .filter_map(|line| serde_json::from_str::<Value>(line).ok());
    assert_eq!(Vec::from_iter(lines), [json!({"side_effect": in_json()[0]})]);
    assert_eq!(delete("-o json", Vec::new()).json().get("side_effects"), None);
}

#[test]
fn delete_names_the_volumes_that_stay_once() {
    let fake = Fake::start();
    let delete = |options: &str| {
        let kept = v1::SideEffect {
            kind: v1::SideEffectKind::DataKept.into(),
            subjects: vec!["volume/payroll".into()],
            ..Default::default()
        };
        let web = v1::Vm {
            side_effects: vec![kept],
            left_behind: Some(v1::LeftBehind {
                volumes: vec!["payroll".into()],
                snapshots: Vec::new(),
            }),
            ..vm("web", VmState::Stopped)
        };
        fake.state().vms.insert("web".to_owned(), (web, vec![]));
        fake.run(&format!("vm delete web {options}"))
    };
    let ended = delete("");
    assert_eq!(ended.stdout, "web deleted\n");
    assert!(ended.stderr.contains("volume/payroll"), "{ended:?}");
    assert_eq!(
        delete("-o json").json()["left_behind"]["volumes"],
        json!(["payroll"])
    );
}

#[test]
fn side_effects_of_an_operation_are_printed_once_unless_they_are_undone() {
    let with_effects = |state| v1::OperationRecord {
        side_effects: effects(),
        ..operation(state)
    };
    let running = with_effects(OperationState::Running);
    for (end, count) in [
        (with_effects(OperationState::Succeeded), 1),
        (with_effects(OperationState::Failed), 1),
        (operation(OperationState::Failed), 0),
    ] {
        let ended = cluster(vec![running.clone(), running.clone(), end]).run("operation wait o7");
        assert_eq!(ended.stderr.matches(LINE).count(), count, "{ended:?}");
    }
    let shown = cluster(vec![running]).run("operation show o7");
    assert!(shown.stdout.contains("The forwards are deleted."), "{shown:?}");
}

#[test]
fn drain_prints_its_side_effects_once_and_recalls_them_at_its_end() {
    let fake = drained(DrainPhase::Empty, None);
    fake.state().hosts[0].side_effects = effects();
    fake.state().hosts[0].drain.as_mut().unwrap().side_effects = effects();
    let ended = fake.run("host drain host1");
    assert_eq!(ended.stderr.matches(LINE).count(), 1, "{ended:?}");
    assert!(ended.stdout.contains("The drain has side effects"), "{ended:?}");
    assert_eq!(
        fake.run("host drain host1 -o json").json()["side_effects"],
        in_json()
    );
}

#[test]
fn dry_runs_of_drains_show_their_side_effects() {
    let fake = drained(DrainPhase::Empty, None);
    fake.state().drain_plan.side_effects = effects();
    script(&fake, [running(&[v1::MaintenanceStep::Ready])]);
    for ended in [
        fake.run("host drain host1 --dry-run --on-stuck stop"),
        fake.run("maintenance run --dry-run --exec false"),
    ] {
        assert!(
            ended.code == Some(0) && ended.stderr.contains(&format!("expected {LINE}")),
            "{ended:?}"
        );
    }
    let plan = fake.run("host drain host1 --dry-run -o json").json();
    assert_eq!(plan["side_effects"], in_json());
    assert_eq!(fake.calls("drain_host"), 0);
}
