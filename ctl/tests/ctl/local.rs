//! `ctl local` and `ctl host keep-running`, which work without controllers.

use std::os::unix::net::UnixListener;

use drover_capabilities::{Capability, require};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

use crate::dev::{Dev, await_some};
use crate::fake::{Ended, ctl};

fn assert_fails(ended: &Ended, code: i32, words: &str) {
    assert!(
        ended.code == Some(code) && ended.stderr.contains(words),
        "{ended:?}"
    );
}

#[test]
fn a_host_whose_vmms_have_exited_has_no_vms() {
    let dir = tempfile::tempdir().unwrap();
    let config = dir.path().join("agent.json");
    let run = |line: &str| {
        Ended::new(
            ctl(&dir.path().join("missing.json"), line)
                .arg("--config")
                .arg(&config)
                .output()
                .unwrap(),
        )
    };
    assert_fails(&run("local list"), 1, "--config");
    std::fs::write(&config, "{}").unwrap();
    assert_fails(&run("local list"), 2, "missing field `name`");

    let text = json!({"name": "host1", "data_dir": "data", "controllers": [], "cpus": 2});
    std::fs::write(&config, text.to_string()).unwrap();
    let folder = dir.path().join("data/vms/vm1/e1-start");
    std::fs::create_dir_all(&folder).unwrap();
    drop(UnixListener::bind(folder.join("vmm.sock")).unwrap());
    let list = run("local list --json").json();
    assert_eq!(
        (&list["vms"], &list["keeper"]["state"]),
        (&json!([]), &json!("stopped"))
    );
    assert_fails(&run("local console vm1"), 3, "does not run on host1");
    assert_fails(&run("local shutdown vm1 --force"), 3, "does not run on host1");
    assert_eq!(run("local shutdown --all --json").json(), json!([]));
    for line in [
        "local shutdown",
        "local shutdown vm1 --all",
        "host keep-running vm1 --cancel",
    ] {
        assert_eq!(run(line).code, Some(2), "{line}");
    }
    assert_fails(&run("host keep-running --yes"), 5, "keeper of host1 does not run");
}

/// Sends `signal` to the processes whose names in `ctl dev status` begin with one of `names`.
fn signal(dev: &Dev, names: &[&str], signal: Signal) {
    for (name, pid) in dev.all_pids() {
        if let Some(pid) = pid.filter(|_| names.iter().any(|wanted| name.starts_with(wanted))) {
            kill(Pid::from_raw(pid), signal).unwrap();
        }
    }
}

#[test]
fn the_last_host_resumes_and_shuts_down_its_guests_and_the_cluster_leaves_them_stopped() {
    if !require(&[Capability::Kvm]) {
        return;
    }
    let dev = Dev::new();
    let up = dev.done("dev up --no-linux");
    let config = format!("--config {}/host1/config.json", up["dir"].as_str().unwrap());
    let run = |line: &str| dev.run(&format!("{line} {config}"));
    let done = |line: &str| dev.done(&format!("{line} {config}"));
    let await_states = |wanted: Value| {
        await_some("the guests' states", || {
            let list = done("local list");
            let states: Value = list["vms"]
                .as_array()
                .unwrap()
                .iter()
                .map(|vm| vm["state"].clone())
                .collect();
            if states == wanted {
                Ok(())
            } else {
                Err(list.to_string())
            }
        });
    };
    for (vm, cmdline) in [
        ("deaf", "own=4M"),
        ("polite", "own=4M fault=button"),
        ("stuck", "own=4M"),
    ] {
        let line = format!(
            "vm create {vm} --image probe --memory 32MiB --host host1 --restart on-failure --start --wait"
        );
        let created = Ended::new(dev.command(&line).args(["--cmdline", cmdline]).output().unwrap());
        assert_eq!(created.code, Some(0), "{created:?}");
    }
    await_some("the guest's first words", || {
        let said = run("local console polite --no-follow");
        if said.stdout.contains("probe up") {
            Ok(())
        } else {
            Err(format!("{said:?}"))
        }
    });
    assert_fails(&run("host keep-running --yes"), 4, "has a valid lease");

    // Daemons first: they would restart their keepers and witnesses.
    signal(&dev, &["c1", "c2", "c3", "host"], Signal::SIGKILL);
    signal(
        &dev,
        &["keeper of host2", "keeper of host3", "witness of "],
        Signal::SIGKILL,
    );
    await_states(json!(["frozen", "frozen", "frozen"]));
    let list = done("local list");
    assert_eq!(list["vms"][0]["lease_left_ms"], 0);
    let stuck: i32 = serde_json::from_value(list["vms"][2]["pid"].clone()).unwrap();
    kill(Pid::from_raw(stuck), Signal::SIGSTOP).unwrap();
    done("local shutdown stuck --force");
    await_states(json!(["frozen", "frozen"]));
    assert_fails(&run("local shutdown polite"), 4, "polite is frozen");
    assert_fails(&run("host keep-running"), 2, "add --yes");
    assert_eq!(
        done("host keep-running polite --yes")["kept_running"],
        json!(["polite"])
    );
    await_states(json!(["frozen", "running"]));
    assert_eq!(
        done("local shutdown polite"),
        json!([{"name": "polite", "error": null}])
    );
    await_states(json!(["frozen", "stopped"]));
    assert_eq!(done("host keep-running --cancel")["kept_running"], json!([]));
    done("local shutdown deaf --force");
    await_states(json!(["stopped"]));

    dev.done("dev up --no-linux");
    for vm in ["deaf", "polite", "stuck"] {
        await_some("the VM to be stopped", || {
            let shown = dev.done(&format!("vm show {vm}"));
            if shown["state"] == "stopped" {
                Ok(())
            } else {
                Err(shown.to_string())
            }
        });
    }
}
