//! `ctl maintenance run --exec` over all hosts while a guest writes, with a client that is ended at each step.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::Stdio;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

use super::*;

/// The command for each host. It ends only after a run was killed while it waited for the command, so that a kill which
/// comes late on a busy machine does not let `ctl` skip steps.
const EXEC: &str = r#"until [ -e "$FOLDER/$DROVER_HOST" ]; do kill -0 $PPID || exit 1; sleep 0.1; done
echo "$DROVER_HOST" >> "$FOLDER/done""#;

/// What `ctl` prints after the name of a host whose command is due.
const RUNS_COMMAND: &str = " is drained, and is being updated";

/// Runs `ctl`, and ends it at the first line that no earlier one was ended at. Only the command of host2 gets SIGKILL, because the
/// cluster then waits ten seconds for the client.
fn run_until_new(cluster: &Cluster, folder: &Path, states: &mut BTreeSet<String>) {
    let mut child = cluster
        .ctl()
        .args(["maintenance", "run", "--settle", "1s", "--exec"])
        .arg(EXEC)
        .env("FOLDER", folder)
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .expect("ctl starts");
    let said = BufReader::new(child.stderr.take().expect("it is piped"));
    let mut lines = said.lines().map(|line| line.expect("ctl writes text"));
    let new = lines.find(|line| {
        assert!(!line.starts_with("error"), "{line}");
        states.insert(line.clone())
    });
    let Some(line) = new else {
        return assert!(child.wait().expect("it ends").success());
    };
    let host = line.strip_suffix(RUNS_COMMAND);
    let signal = match host {
        Some("host2") => Signal::SIGKILL,
        _ => Signal::SIGINT,
    };
    let pid = Pid::from_raw(child.id().try_into().expect("a process id"));
    kill(pid, signal).expect("it is this test's");
    println!("{} after: {line}", child.wait().expect("it ends"));
    if let Some(host) = host {
        fs::write(folder.join(host), "").expect("it can be written");
    }
}

/// Whether the first run is done. It may have ended just before its client, and the next client would begin anew.
fn is_done(cluster: &Cluster) -> bool {
    let run: Value =
        serde_json::from_str(&scratch::ctl(cluster, "maintenance status -o json")).expect("JSON");
    assert!(run.is_null() || run["number"] == 1, "{run}");
    run["state"] == "done"
}

#[test]
fn a_maintenance_run_that_is_killed_at_each_step_goes_on_and_ends_with_all_hosts_done() {
    let Some(cluster) = cluster() else { return };
    // A drain fails if its migrations do not converge, and a busy emulated host sends less than 1 MiB a second.
    let guest = if slowdown() == 1 {
        STEADY
    } else {
        "own=4M hot=256K rate=2000"
    };
    let mut console = boot(&cluster, 1, guest);
    let home = cluster.await_runs_exactly_once(VM).0;
    let folder = cluster.scratch().join("maintenance");
    fs::create_dir(&folder).expect("a folder");

    let mut states = BTreeSet::new();
    while !is_done(&cluster) {
        run_until_new(&cluster, &folder, &mut states);
        assert!(states.len() < 100, "it never ends: {states:?}");
    }
    // Each host is emptied, looked after, waited for and given back.
    assert!(states.len() >= 4 * HOSTS, "{states:?}");
    let done = fs::read_to_string(folder.join("done")).expect("the command has run");
    let done: BTreeSet<&str> = done.lines().collect();
    assert_eq!(done.len(), HOSTS, "{done:?}");
    assert_eq!(
        cluster.await_runs_exactly_once(VM).0,
        home,
        "it has its place back"
    );
    console.await_more(&cluster.client, 2);
    for host in cluster.client.hosts().expect("a controller answers") {
        assert!(host.cordon.is_none() && host.drain.is_none(), "{host:?}");
    }
    cluster.at_most_one_runner.assert_clean();
}

#[test]
fn a_run_gives_up_on_a_command_that_never_ends_drains_two_hosts_at_once_and_leaves_no_old_vmm() {
    let Some(cluster) = cluster() else { return };
    let mut console = boot(&cluster, 1, STEADY);
    let run = |options: &str, exec: &str| {
        let mut ctl = cluster.ctl();
        ctl.args(["maintenance", "run", "--settle", "1s", "--exec", exec])
            .args(options.split(' '));
        let ended = ctl.output().expect("ctl starts");
        (
            ended.status.code(),
            String::from_utf8_lossy(&ended.stderr).into_owned(),
        )
    };
    let (code, said) = run("--hosts host2 --timeout 3s", "exec sleep 600");
    assert!(
        code == Some(7) && said.contains("continue with the same `ctl maintenance run --exec` command"),
        "{code:?}: {said}"
    );

    // The first two wait for each other. The last installs another VMM on host1, after the VM has returned there.
    assert_eq!(cluster.await_runs_exactly_once(VM).0, 0);
    let new = super::upgrade::another_build(&cluster.vmm_program(), 1);
    fs::write(cluster.scratch().join("new"), new).expect("it can be written");
    let exec = format!(
        r#"touch "$DROVER_HOST.empty"
        until [ -e host1.empty ] && [ -e host2.empty ]; do sleep 0.1; done
        [ "$DROVER_HOST" = host3 ] || exit 0
        until {ctl:?} maintenance status | grep -q 'host1 is done'; do sleep 0.1; done
        chmod +x new && mv new host1/drover-vmm
        until {ctl:?} vm show {VM} -o json | grep -q '"upgrade_due": true'; do sleep 0.1; done"#,
        ctl = cluster.ctl().get_program()
    );
    let (code, said) = run("--anew --parallel 2 --timeout 2m", &exec);
    assert_eq!(code, Some(0), "{said}");
    let last = cluster
        .client
        .await_end(&cluster.client.vm(VM).expect("it exists").last_migration);
    assert_eq!((&*last.from, &*last.to), ("host1", "host1"), "{said}");
    assert_done(&last);
    assert_sound_at_the_end(&cluster, &mut console);
}
