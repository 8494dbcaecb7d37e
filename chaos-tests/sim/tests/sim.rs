//! Some seeds, each twice: they break no rule, and replay exactly.

use std::process::Command;

fn simulate(arguments: &[&str]) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_drover-sim"))
        .args(arguments)
        .output()
        .expect("it was built");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success(), "{text}");
    text
}

#[test]
fn seeds_break_no_rule_and_have_the_same_trace_twice() {
    let output = simulate(&["--seeds", "2", "--twice", "--jobs", "1"]);
    assert!(
        output.starts_with("2 seeds, ") && output.contains(" 0 violations"),
        "{output}"
    );
    assert!(!output.contains(" 0 faults"), "{output}");
}

#[test]
fn a_seed_has_the_same_timeline_in_another_process_and_with_logs() {
    let timeline = |arguments: &[&str]| -> Vec<String> {
        let output = simulate(arguments);
        let is_event = |line: &&str| !line.contains(" s      ") && !line.contains("per CPU-second");
        output.lines().filter(is_event).map(str::to_owned).collect()
    };
    let first = timeline(&["--seed", "9"]);
    assert_eq!(first, timeline(&["--seed", "9", "--logs", "info"]));
    assert!(
        first.last().is_some_and(|line| line.starts_with("trace ")),
        "{first:?}"
    );
    assert_ne!(first.last(), timeline(&["--seed", "10"]).last());
}

#[test]
fn seeds_with_maintenance_runs_maintain_a_host_and_have_the_same_trace_twice() {
    let output = simulate(&[
        "--maintenance",
        "--seeds",
        "2",
        "--twice",
        "--counts",
        "--jobs",
        "1",
    ]);
    assert!(output.contains(" a seed maintains a host"), "{output}");
}

/// Any change of the product changes what a seed reaches, so the test takes as many as it needs.
#[test]
fn the_workload_completes_backups_restores_and_prunes() {
    let mut missing = vec![
        " backup succeeds",
        " backup-restore succeeds",
        " backup-deletion succeeds",
        " backup-pruning succeeds",
        " backup-protection succeeds",
        " SetVolumeBackup",
    ];
    for first in (1..80).step_by(8) {
        let output = simulate(&[
            "--backups",
            "--counts",
            "--seeds",
            "8",
            "--first",
            &first.to_string(),
        ]);
        missing.retain(|goal| !output.contains(goal));
        if missing.is_empty() {
            return;
        }
    }
    panic!("ten runs with backups have not reached {missing:?}");
}
