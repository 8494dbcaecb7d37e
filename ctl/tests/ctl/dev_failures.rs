//! The core of the cluster tests for machines without KVM: controllers on this machine, agents and guests on emulated hosts.

use std::fs;
use std::path::Path;

use drover_capabilities::{Capability, require};
use drover_probe::report::{DiskFound, Second};
use serde_json::Value;

use crate::dev::{Dev, await_some};

/// A run of the VM: its host and epoch.
type Run = (String, u64);

/// The live processes of `ctl dev status`, by name. Each call takes the emulated processor from the daemons for a second.
fn processes(dev: &Dev) -> Vec<(String, i32)> {
    let all = dev.all_pids().into_iter();
    all.filter_map(|(name, pid)| Some((name, pid?))).collect()
}

/// The ids of the processes whose names begin with `name`.
fn pids(processes: &[(String, i32)], name: &str) -> Vec<i32> {
    let named = processes.iter().filter(|(other, _)| other.starts_with(name));
    named.map(|(_, pid)| *pid).collect()
}

/// Field 19 of proc_pid_stat(5). Counting begins after the name, which is field 2.
fn nice(pid: i32) -> String {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
    let mut fields = stat.rsplit_once(')').unwrap().1.split_whitespace();
    fields.nth(19 - 3).unwrap().to_owned()
}

fn kill(dev: &Dev, names: &[&str]) {
    let (mut line, processes) = ("dev exec kill -9".to_owned(), processes(dev));
    for name in names {
        let pids = pids(&processes, name);
        assert_eq!(pids.len(), 1, "{name}: {processes:?}");
        line += &format!(" {}", pids[0]);
    }
    let ended = dev.run(&line);
    assert_eq!(ended.code, Some(0), "{ended:?}");
}

/// The console's complete lines. The start of a report would read as a report without a disk.
fn console(dev: &Dev) -> String {
    let mut text = dev.run("vm console vm1 --no-follow").stdout;
    text.truncate(text.rfind('\n').unwrap_or(0));
    text
}

fn last_report(dev: &Dev) -> Option<Second> {
    console(dev)
        .lines()
        .rev()
        .find_map(|line| Second::parse(line.trim()))
}

/// Waits until the VM runs in an epoch from `epoch` on, has one VMM, and has reported that it lost nothing.
fn await_sound_run(dev: &Dev, epoch: u64) -> (Run, Second) {
    let run = await_some("one run of the VM", || {
        let vm = dev.done("vm show vm1");
        let placement = &vm["placement"];
        let is_running = vm["state"] == "running" && placement["epoch"].as_u64() >= Some(epoch);
        if !is_running {
            return Err(vm.to_string());
        }
        let (host, processes) = (placement["host"].as_str().unwrap(), processes(dev));
        if pids(&processes, "vm1 on ").len() != 1 {
            return Err(format!("{vm} {processes:?}"));
        }
        assert_eq!(
            pids(&processes, &format!("vm1 on {host}")).len(),
            1,
            "{processes:?}"
        );
        Ok((host.to_owned(), placement["epoch"].as_u64().unwrap()))
    });
    let before = last_report(dev).map_or(0, |report| report.t_s);
    let report = await_some("a new report", || {
        let report = last_report(dev);
        report
            .filter(|report| report.t_s > before)
            .ok_or_else(|| format!("{report:?}"))
    });
    assert_eq!(
        (report.lost, report.back, report.disk.map(|disk| disk.lost)),
        (0, 0, Some(0)),
        "{report}"
    );
    (run, report)
}

/// Migrates the VM to `target`, kills its VMM there while the leader waits at `point`, and returns the migration.
fn migrate_and_kill_target(dev: &Dev, point: &Path, target: &str) -> Value {
    fs::write(point, "").unwrap();
    let planned = dev.done(&format!("migrate vm1 {target} --detach"));
    let reached = format!("{}.reached", point.display());
    let show = || dev.done(&format!("migration show {}", planned["id"].as_str().unwrap()));
    let has_ended = |migration: &Value| matches!(migration["phase"].as_str(), Some("done" | "aborted"));
    await_some(&reached, || {
        let migration = show();
        if Path::new(&reached).exists() {
            return Ok(());
        }
        assert!(
            !has_ended(&migration),
            "the migration ended before {}: {migration}",
            point.display()
        );
        Err(migration.to_string())
    });
    kill(dev, &[&format!("vm1 on {target}")]);
    fs::remove_file(point).unwrap();
    await_some("the migration's end", || match show() {
        migration if has_ended(&migration) => Ok(migration),
        migration => Err(migration.to_string()),
    })
}

#[test]
fn a_vm_survives_a_migration_kills_beside_the_commit_a_drain_and_its_hosts_death() {
    if !require(&[Capability::EmulatedHost, Capability::Mke2fs]) {
        return;
    }
    let (dev, points) = (Dev::new(), tempfile::tempdir().unwrap());
    let mut up = dev.command("dev up --emulate --no-linux --timeout 5m");
    let up = up.env("DROVER_POINTS_DIR", points.path()).output().unwrap();
    assert!(up.status.success(), "{up:?}");
    let all = processes(&dev);
    assert_eq!(nice(pids(&all, "emulated machine")[0]), nice(pids(&all, "c1")[0]));
    dev.done("volume create data --size 1M");
    let mut create =
        dev.command("vm create vm1 --image probe --memory 32MiB --disk data --restart on-failure --start");
    let create = create
        .args(["--cmdline", "cpus=1 hz=100 own=1M rate=200 disk=journal"])
        .output()
        .unwrap();
    assert!(create.status.success(), "{create:?}");
    let other_than = |host: &str| if host == "host1" { "host2" } else { "host1" };
    let ((home, _), _) = await_sound_run(&dev, 1);

    // Before the commit, the first entry in the log decides: the source resumes, or the VM fails on the target and restarts.
    let point = points.path().join("controller.before_commit_propose");
    let migration = migrate_and_kill_target(&dev, &point, other_than(&home));
    let is_aborted = migration["phase"] == "aborted";
    let ((host, epoch), _) = await_sound_run(&dev, if is_aborted { 1 } else { 3 });
    assert!(
        !is_aborted || (&host, epoch) == (&home, 1),
        "{host} in epoch {epoch}: {migration}"
    );

    // After it the source never resumes, so the VM restarts.
    let point = points.path().join("controller.after_commit");
    let migration = migrate_and_kill_target(&dev, &point, other_than(&host));
    assert_eq!(migration["phase"], "done", "{migration}");
    let ((host, epoch), _) = await_sound_run(&dev, epoch + 2);

    let drained = dev.run(&format!("host drain {host}"));
    assert_eq!(drained.code, Some(0), "{drained:?}");
    let ((lost, moved), report) = await_sound_run(&dev, epoch + 1);
    assert!(lost != host && moved == epoch + 1, "{lost} in epoch {moved}");

    kill(
        &dev,
        &[&lost, &format!("keeper of {lost}"), &format!("vm1 on {lost}")],
    );
    let ((last, restarted), _) = await_sound_run(&dev, moved + 1);
    assert!(
        last != lost && last != host && restarted == moved + 1,
        "{last} in epoch {restarted}"
    );
    let found = console(&dev)
        .lines()
        .rev()
        .find_map(|line| DiskFound::parse(line.trim()))
        .unwrap();
    assert!(
        found.lost == 0 && found.sequence >= report.disk.unwrap().sequence,
        "{found:?} after {report}"
    );
}
