//! What commands say while they wait, and `--timeout`.

use std::io::{BufRead, BufReader};
use std::process::Stdio;

use drover_proto::{ApiError, Code, v1};

use crate::fake::{Fake, migration, vm};
use crate::host::drained;
use crate::snapshot::in_progress;

/// A VM that is pending because no host is suitable.
fn without_host(name: &str) -> v1::Vm {
    v1::Vm {
        reason: Some(ApiError::new(Code::NoHostFits, "host1 is full").into()),
        ..vm(name, v1::VmState::Pending)
    }
}

#[test]
fn a_wait_names_its_goal_and_each_reason_once() {
    let fake = Fake::start();
    fake.state()
        .vms
        .insert("vm1".into(), (without_host("vm1"), vec![]));
    let mut command = fake.ctl("vm start vm1");
    command.stdout(Stdio::null()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    let mut lines = BufReader::new(child.stderr.take().unwrap()).lines();
    let first = "waiting for vm1 to be running: it is pending: host1 is full [no_host_fits]";
    assert_eq!(lines.next().unwrap().unwrap(), first);

    let calls = fake.state().calls.len();
    fake.wait_until("more polls", |state| state.calls.len() >= calls + 3);
    let starting = vm("vm1", v1::VmState::Starting);
    fake.state().vms.insert("vm1".into(), (starting, vec![]));
    let second = "waiting for vm1 to be running: it is starting";
    assert_eq!(lines.next().unwrap().unwrap(), second);

    fake.state().vms.get_mut("vm1").unwrap().1 = vec![v1::VmState::Running];
    assert!(lines.next().is_none());
    assert_eq!(child.wait().unwrap().code(), Some(0));
}

#[test]
fn a_timeout_exits_with_7_and_cancels_nothing() {
    let fake = drained(v1::DrainPhase::Moving, None);
    {
        let mut state = fake.state();
        state.vms.insert("vm1".into(), (without_host("vm1"), vec![]));
        state.migration = vec![migration(v1::MigrationPhase::PreCopy)];
        state.snapshots = vec![(in_progress(0), vec![])];
        state.fills = vec![v1::Volume::default(); 100];
        state.balance_plan.moves = vec![v1::BalanceMove {
            vm: "vm1".into(),
            ..Default::default()
        }];
    }
    for (line, goal) in [
        ("vm start vm1", "vm1 to be running: it is pending: host1 is full"),
        ("migrate vm1 host2", "m1"),
        ("migration show m1 --follow", "m1"),
        ("vm upgrade vm1 --force", "m1"),
        ("balance --apply", "m1"),
        ("host drain host1", "host1 to be empty"),
        ("vm snapshot create vm1", "snapshot s7 of vm1"),
        ("vm snapshot restore vm1 s7", "vm1 to be running"),
        ("volume create root --image debian", "the import of root"),
    ] {
        let ended = fake.run(&format!("{line} --timeout 300ms"));
        let error = ended.stderr.lines().last().unwrap_or_default();
        let start = format!("error: timed out after 0.3 s waiting for {goal}");
        assert!(
            ended.code == Some(7) && error.starts_with(&start) && error.contains("continues"),
            "{line}: {ended:?}"
        );
    }
    for call in [
        "cancel_migration",
        "abort_drain",
        "delete_snapshot",
        "delete_volume",
    ] {
        assert_eq!(fake.calls(call), 0, "{call}");
    }
}

#[test]
fn a_port_that_stays_closed_times_out_with_the_reason() {
    let ended = Fake::start().run("vm connect vm1 8 --timeout 1ms");
    let error = "waiting for port 8 of vm1: nobody in the guest listens";
    assert!(ended.code == Some(7) && ended.stderr.contains(error), "{ended:?}");
}
