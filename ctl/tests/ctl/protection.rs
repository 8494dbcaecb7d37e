//! Tests `--protect`, and the prompts before something is deleted or overwritten.

use std::fs::File;
use std::io::Write;
use std::process::Command;

use drover_proto::v1;
use nix::pty::openpty;

use crate::fake::{Ended, Fake, vm};

/// A cluster in which `db` runs, `idle` is stopped, and no VM has the volume `data`.
fn cluster() -> Fake {
    let fake = Fake::start();
    for (name, state) in [("db", v1::VmState::Running), ("idle", v1::VmState::Stopped)] {
        fake.state()
            .vms
            .insert(name.into(), (vm(name, state), Vec::new()));
    }
    fake.state().volumes.push(v1::Volume {
        name: "data".to_owned(),
        pool: "default".to_owned(),
        ..Default::default()
    });
    fake
}

/// Runs a command on a terminal on which `answer` is typed.
fn on_terminal(mut command: Command, answer: &str) -> Ended {
    let terminal = openpty(None, None).unwrap();
    let mut keyboard = File::from(terminal.master);
    writeln!(keyboard, "{answer}").unwrap();
    Ended::new(command.stdin(terminal.slave).output().unwrap())
}

#[test]
fn a_declined_prompt_changes_nothing() {
    let fake = cluster();
    for line in [
        "vm delete db",
        "vm snapshot delete db s1",
        "vm snapshot restore idle s1",
        "volume delete data",
        "image delete debian",
        "network delete net",
        "firewall delete web",
        "backup delete db@latest",
        "backup prune",
        "backup policy delete daily",
        "backup store remove far",
        "notify remove mail",
        "user delete ada",
        "token revoke t1",
        "controller remove c3",
        "trash empty",
    ] {
        let ended = on_terminal(fake.ctl(line), "");
        let is_declined = ended.stderr.contains("[y/N]") && ended.stderr.contains("[confirmation]");
        assert!(is_declined && ended.code == Some(2), "{line}: {ended:?}");
    }
    // Only changes have a request ID.
    let calls = fake.state().calls.clone();
    assert!(calls.iter().all(|(_, id)| id.is_empty()), "{calls:?}");
}

#[test]
fn with_a_trash_only_running_vms_and_purges_get_a_prompt() {
    for (line, prompts) in [
        ("vm delete idle", false),
        ("volume delete data", false),
        ("vm delete db", true),
        ("vm delete idle --purge", true),
        ("volume delete data --purge", true),
    ] {
        let fake = cluster();
        fake.state().feature_level = drover_proto::trash::FEATURE_LEVEL;
        let ended = on_terminal(fake.ctl(line), "n");
        assert_eq!(ended.stderr.contains("[y/N]"), prompts, "{line}: {ended:?}");
        assert_eq!(ended.code == Some(0), !prompts, "{line}: {ended:?}");
        assert_eq!(
            ended.stderr.contains("cannot be undone"),
            line.ends_with("--purge")
        );
    }
}

#[test]
fn a_deletion_in_a_nearly_full_pool_gets_a_prompt() {
    let fake = cluster();
    fake.state().feature_level = drover_proto::trash::FEATURE_LEVEL;
    fake.state().hosts = vec![v1::Host {
        pools: vec![v1::PoolStatus {
            name: "default".to_owned(),
            size_bytes: 100 << 30,
            free_bytes: 5 << 30,
            ..Default::default()
        }],
        ..Default::default()
    }];
    let ended = on_terminal(fake.ctl("volume delete data"), "y");
    assert!(ended.stderr.contains("cannot be undone"), "{ended:?}");
}

#[test]
fn a_retention_time_that_deletes_entries_gets_a_prompt() {
    let fake = cluster();
    fake.state().feature_level = drover_proto::trash::FEATURE_LEVEL;
    fake.run("volume delete data");
    let ended = on_terminal(fake.ctl("cluster set --trash-retention 0"), "n");
    assert!(
        ended.stderr.contains("Delete data@1 from the trash?"),
        "{ended:?}"
    );
    assert_eq!(fake.calls("update_settings"), 0);
}

#[test]
fn a_running_vm_is_deleted_after_an_answer_or_with_the_option() {
    for (line, answer, prompts) in [("vm delete db", "y", true), ("vm delete db --yes", "n", false)] {
        let fake = cluster();
        let ended = on_terminal(fake.ctl(line), answer);
        assert_eq!(ended.stderr.contains("db is running"), prompts, "{ended:?}");
        assert!(!fake.state().vms.contains_key("db"), "{ended:?}");
    }
}

#[test]
fn a_script_that_was_started_from_a_terminal_gets_no_prompt() {
    let fake = cluster();
    // The shell leads a session on the terminal, and waits for `ctl` as a script does.
    let mut script = Command::new("setsid");
    script.args(["--ctty", "--wait", "sh", "-c", "\"$0\" vm delete db; exit $?"]);
    script
        .arg(env!("CARGO_BIN_EXE_ctl"))
        .env("DROVER_CONTEXT", &fake.context)
        .env_remove("DROVER_TOKEN");
    let ended = on_terminal(script, "n");
    assert_eq!(ended.code, Some(0), "{ended:?}");
    assert!(!fake.state().vms.contains_key("db"));
}

#[test]
fn protection_is_set_shown_and_ended() {
    let fake = cluster();
    fake.state().feature_level = 5;
    for (option, protected) in [("--protect", true), ("--no-protect", false)] {
        let changed = fake.run(&format!("-o json vm set db {option}")).json();
        assert_eq!(changed["spec"]["protected"], protected);
        assert_eq!(fake.run("vm show db").stdout.contains("protected"), protected);
        let changed = fake.run(&format!("-o json volume set data {option}")).json();
        assert_eq!(changed["protected"], protected);
    }
    for line in ["volume set data", "volume set data --protect --no-protect"] {
        assert_eq!(fake.run(line).code, Some(2), "{line}");
    }
}
