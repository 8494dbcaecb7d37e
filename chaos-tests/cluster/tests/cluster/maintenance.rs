//! `ctl maintenance run` over all hosts while a guest writes, ended at each of its steps.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::Stdio;

use super::*;

/// The command for each host. It ends only after a run was killed while it waited for the command, so that a kill which
/// comes late on a busy machine does not let `ctl` skip steps.
const EXEC: &str = r#"until [ -e "$FOLDER/$DROVER_HOST" ]; do kill -0 $PPID || exit 1; sleep 0.1; done
echo "$DROVER_HOST" >> "$FOLDER/done""#;

/// Runs `ctl` and kills it at the first line that no earlier run was killed at. Returns whether it came to its end.
fn run_until_new(cluster: &Cluster, folder: &Path, states: &mut BTreeSet<String>) -> bool {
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
    for line in said.lines() {
        let line = line.expect("ctl writes text");
        assert!(!line.starts_with("error"), "{line}");
        if states.insert(line.clone()) {
            child.kill().expect("it is this test's");
            let status = child.wait().expect("it was killed");
            println!("{status} after: {line}");
            if let Some(host) = line.strip_suffix(" is drained; running the command") {
                fs::write(folder.join(host), "").expect("it can be written");
            }
            // After its last line it may have ended before the kill. Another run would begin anew.
            return status.success();
        }
    }
    child.wait().expect("it ends").success()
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
    let mut kills = 0;
    while !run_until_new(&cluster, &folder, &mut states) {
        kills += 1;
        assert!(kills < 100, "it never ends: {states:?}");
    }
    // Each host is emptied, looked after, waited for and given back.
    assert!(kills >= 4 * HOSTS, "{states:?}");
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
        code == Some(7) && said.contains("again to continue"),
        "{code:?}: {said}"
    );

    // The first two wait for each other. The last installs another VMM on host1, to which the VM has returned by then.
    assert_eq!(cluster.await_runs_exactly_once(VM).0, 0);
    let new = super::upgrade::another_build(&cluster.vmm_program(), 1);
    fs::write(cluster.scratch().join("new"), new).expect("it can be written");
    let exec = format!(
        r#"touch "$DROVER_HOST.empty"
        until [ -e host1.empty ] && [ -e host2.empty ]; do sleep 0.1; done
        [ "$DROVER_HOST" = host3 ] || exit 0
        chmod +x new && mv new host1/drover-vmm
        until {:?} vm show {VM} -o json | grep -q '"upgrade_due": true'; do sleep 0.1; done"#,
        cluster.ctl().get_program()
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
