//! `ctl cluster validate` on healthy and broken clusters, interrupted and killed. It never leaves anything behind.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Output, Stdio};

use drover_chaos_cluster::cluster::CLUSTER_ID;
use drover_chaos_cluster::points::BEFORE_SNAPSHOT;
use drover_chaos_cluster::{await_some, await_within, wait_timeout};
use drover_proto::pool_mark::{MARK_FILE, Mark, local_pool_name};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

use super::full_pool::output;
use super::*;

/// The name of the probe's VM and volume, and the beginning of all other temporary names.
const PROBE: &str = "drover-validate";
/// The guest of a user's VM.
const IDLE: &str = "own=4M rate=200 hz=100";

/// A cluster in which a busy machine exceeds no limit. Without nftables the hosts' own checks fail.
fn patient_cluster() -> Option<Cluster> {
    let usual = Settings::default();
    let settings = Settings {
        lease_ms: usual.lease_ms * 5,
        drift_margin_ms: usual.drift_margin_ms * 5,
        max_downtime_ms: usual.max_downtime_ms * 10,
        prepare_timeout_ms: usual.prepare_timeout_ms * 5,
        stall_timeout_ms: usual.stall_timeout_ms * 5,
        switchover_timeout_ms: usual.switchover_timeout_ms * 5,
        ..usual
    };
    require(&[Capability::Kvm, Capability::Nft]).then(|| Cluster::or_skip(&settings))?
}

fn start(cluster: &Cluster) -> Child {
    start_with(cluster, &[])
}

fn start_with(cluster: &Cluster, options: &[&str]) -> Child {
    let mut ctl = cluster.ctl();
    ctl.args(["cluster", "validate", "--memory", "32", "-o", "json"])
        .args(options);
    let piped = ctl.stdout(Stdio::piped()).stderr(Stdio::piped());
    piped.spawn().expect("ctl starts")
}

/// A run that has ended.
struct Ended {
    code: Option<i32>,
    report: Value,
    error: String,
}

impl Ended {
    fn of(run: Child) -> Self {
        let Output {
            status,
            stdout,
            stderr,
        } = run.wait_with_output().expect("ctl ends");
        let error = String::from_utf8_lossy(&stderr).into_owned();
        println!("{status}\n{}{error}", String::from_utf8_lossy(&stdout));
        Self {
            code: status.code(),
            report: serde_json::from_slice(&stdout).unwrap_or_default(),
            error,
        }
    }

    /// The checks with one of these results, each as its name, pool, source and host. Host checks depend on the machine.
    fn checks(&self, results: &[&str]) -> Vec<String> {
        let checks = self.report["checks"].as_array().expect("a list").iter();
        let words = |check: &Value| {
            let words = ["check", "pool", "from", "host"].map(|key| check[key].as_str());
            words.into_iter().flatten().collect::<Vec<_>>().join(" ")
        };
        checks
            .filter(|check| {
                check["check"] != "host" && results.iter().any(|result| check["result"] == *result)
            })
            .map(words)
            .collect()
    }
}

/// Makes a folder for a pool.
fn pool_folder(cluster: &Cluster, folder: &str, pool: &str) -> PathBuf {
    let folder = cluster.scratch().join(folder);
    let mark = Mark {
        cluster_id: CLUSTER_ID.to_owned(),
        pool: pool.to_owned(),
    };
    fs::create_dir(&folder).expect("the folder is new");
    fs::write(folder.join(MARK_FILE), mark.to_string()).expect("the folder is writable");
    folder
}

/// Waits until the hosts have reported on so many pools together, and offer those without a problem.
fn await_pools(cluster: &mut Cluster, count: usize) {
    await_some("the hosts to report their pools", || {
        let hosts = cluster.client.hosts().map_err(|fault| fault.to_string())?;
        let reported = |host: &Host| {
            let offered = host.spec.clone().unwrap_or_default().pools;
            let pools = host.pools.iter();
            (pools.filter(|pool| offered.contains(&pool.name) == pool.problem.is_empty())).count()
        };
        let is_complete = hosts.iter().map(reported).sum::<usize>() == count;
        is_complete.then_some(()).ok_or_else(|| format!("{hosts:?}"))
    });
    cluster.await_ready();
    // A host stays up while its agent restarts.
    await_some("all agents to answer", || {
        let checked = cluster.ctl().args(["host", "check", "--all"]).output();
        let said = String::from_utf8_lossy(&checked.expect("ctl starts").stdout).into_owned();
        (said.matches("huge-pages").count() == HOSTS)
            .then_some(())
            .ok_or(said)
    });
}

/// The files below `folder`, except pool marks and fencing tokens, which outlive their volumes.
fn files_in(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let paths = entries.map(|entry| entry.path());
    paths
        .filter(|path| !path.ends_with(MARK_FILE) && !path.ends_with("writer"))
        .flat_map(|path| {
            if path.is_dir() {
                files_in(&path)
            } else {
                vec![path]
            }
        })
        .collect()
}

/// The objects are gone as soon as `ctl` has ended; hosts remove processes and files a little later.
fn assert_nothing_left(cluster: &Cluster, pools: &[PathBuf]) {
    for list in ["vm list", "volume list", "vm snapshot list"] {
        let listed = output(cluster.ctl().args(list.split(' ')));
        assert!(!listed.contains(PROBE), "{listed}");
    }
    let mut images = files_in(&cluster.images());
    images.retain(|path| path.to_string_lossy().contains(PROBE));
    assert!(images.is_empty(), "{images:?}");
    cluster.await_no_vmm(PROBE);
    await_some("the pools to be empty", || {
        let mut files = files_in(&cluster.volume_folder(""));
        files.extend(pools.iter().flat_map(|pool| files_in(pool)));
        files.is_empty().then_some(()).ok_or_else(|| format!("{files:?}"))
    });
    cluster.at_most_one_runner.assert_clean();
}

/// Starts a run, and returns when it has a VM, a volume and an unfinished snapshot.
fn start_until_snapshot(cluster: &Cluster) -> Child {
    cluster.hold(BEFORE_SNAPSHOT);
    let mut run = start(cluster);
    await_within(wait_timeout() * 5, "the snapshot to begin", || {
        assert_eq!(run.try_wait().expect("it is a child"), None, "ctl has ended");
        let is_reached = cluster.reached(BEFORE_SNAPSHOT);
        is_reached.then_some(()).ok_or_else(String::new)
    });
    run
}

fn cordon(cluster: &Cluster, hosts: &[&str]) {
    for host in hosts {
        output(cluster.ctl().args(["host", "cordon", host]));
    }
}

#[test]
fn a_healthy_cluster_passes_and_its_vm_is_not_touched() {
    let Some(mut cluster) = patient_cluster() else {
        return;
    };
    let local = [0, 2].map(|host| {
        let pool = local_pool_name(&host_name(host));
        let folder = pool_folder(&cluster, &pool, &pool);
        cluster.configure_agent(host, "local_pool", json!(folder));
        folder
    });
    await_pools(&mut cluster, 4);
    let mut console = boot(&cluster, 1, IDLE);
    let place = cluster.await_runs_exactly_once(VM);

    let ended = Ended::of(start(&cluster));
    assert_eq!((ended.code, &ended.report["result"]), (Some(0), &json!("passed")));
    let expected = [
        "controllers",
        "start host1",
        "migration host1 host2",
        "migration host2 host3",
        "migration host3 host1",
        "memory host1",
        "write default host1",
        "fencing default",
        "snapshot default host1",
        "write default host2",
        "write local-host1 host1",
        "fencing local-host1",
        "snapshot local-host1 host1",
        "disk-move local-host1",
        "write local-host3 host3",
        "fencing local-host3",
        "snapshot local-host3 host3",
        "disk-move local-host3",
        "cleanup",
    ];
    assert_eq!(ended.checks(&["passed", "warning"]), expected);
    assert!(ended.checks(&["passed"]).contains(&"fencing default".to_owned()));
    for figure in ["throughput_bytes_per_s", "blackout_us"] {
        assert!(ended.report[figure].as_u64() > Some(0), "{figure}");
    }
    assert!(ended.report["sync_us"].is_u64());
    assert_nothing_left(&cluster, &local);
    assert_eq!(cluster.await_runs_exactly_once(VM), place);
    assert_sound_at_the_end(&cluster, &mut console);
}

/// Two hosts without pools, which keeps it short enough for an emulated host.
#[test]
fn a_full_probe_is_compared_with_plain_tcp() {
    let Some(mut cluster) = Cluster::with_hosts_or_skip(&Settings::default(), 2) else {
        return;
    };
    cluster.configure_agent(0, "pools", json!({}));
    await_some("host1 to register without pools", || {
        let hosts = cluster.client.hosts().map_err(|fault| fault.to_string())?;
        let offers_none = |host: &Host| host.spec.as_ref().is_some_and(|spec| spec.pools.is_empty());
        hosts
            .iter()
            .all(offers_none)
            .then_some(())
            .ok_or_else(|| format!("{hosts:?}"))
    });
    let ended = Ended::of(start_with(&cluster, &["--timeout", "10m"]));
    let expected = [
        "controllers",
        "start host1",
        "migration host1 host2",
        "migration host2 host1",
        "memory host1",
        "cleanup",
    ];
    assert_eq!(ended.checks(&["passed", "warning"]), expected);
    let checks = ended.report["checks"].as_array().expect("a list").iter();
    for found in checks
        .filter(|check| check["check"] == "migration")
        .chain([&ended.report])
    {
        for figure in ["throughput_bytes_per_s", "tcp_bytes_per_s"] {
            assert!(found[figure].as_u64() > Some(0), "{figure} in {found}");
        }
    }
    cluster.await_no_vmm(PROBE);
    cluster.at_most_one_runner.assert_clean();
}

#[test]
fn a_probe_that_fits_no_host_is_refused_with_its_size() {
    let Some(cluster) = Cluster::without_guests_or_skip(&Settings::default()) else {
        return;
    };
    let mut ctl = cluster.ctl();
    let refused = ctl.args(["cluster", "validate", "--memory", "64GiB"]).output();
    let refused = refused.expect("ctl starts");
    let error = String::from_utf8_lossy(&refused.stderr);
    assert_eq!(refused.status.code(), Some(4), "{error}");
    for words in ["65536 MiB needed", "give a smaller --memory"] {
        assert!(error.contains(words), "{error}");
    }
}

#[test]
fn a_pool_that_a_host_loses_during_the_run_fails_on_that_host() {
    let Some(mut cluster) = patient_cluster() else {
        return;
    };
    let (default, archive) = (
        cluster.volume_folder(""),
        pool_folder(&cluster, "archive", "archive"),
    );
    for host in 0..HOSTS {
        cluster.configure_agent(host, "pools", json!({ "default": default, "archive": archive }));
    }
    await_pools(&mut cluster, 6);
    let run = start_until_snapshot(&cluster);
    cluster.configure_agent(1, "pools", json!({ "default": default }));
    await_pools(&mut cluster, 5);
    cluster.release(BEFORE_SNAPSHOT);

    assert_eq!(Ended::of(run).checks(&["failed"]), ["write archive host2"]);
    assert_nothing_left(&cluster, &[archive]);
}

#[test]
fn a_pool_that_the_hosts_do_not_share_fails_and_is_named() {
    let Some(mut cluster) = patient_cluster() else {
        return;
    };
    // host2 has other storage under the pool's name, with a file that nobody locks. host3 has not mounted the pool.
    let other = pool_folder(&cluster, "other", "default");
    fs::create_dir(other.join(PROBE)).expect("the folder is new");
    fs::write(other.join(PROBE).join("data-1.raw"), "").expect("the folder is writable");
    cluster.configure_agent(1, "pools", json!({ "default": other }));
    let unmounted = cluster.scratch().join("unmounted");
    fs::create_dir(&unmounted).expect("the folder is new");
    cluster.configure_agent(2, "pools", json!({ "default": unmounted }));
    await_pools(&mut cluster, 3);

    let ended = Ended::of(start(&cluster));
    assert_eq!((ended.code, &ended.report["result"]), (Some(1), &json!("failed")));
    assert_eq!(
        ended.checks(&["failed"]),
        ["write default host3", "fencing default", "write default host2"]
    );
    for words in ["check_failed", "write (default on host2)", "fencing (default)"] {
        assert!(ended.error.contains(words), "{words}");
    }
    assert_nothing_left(&cluster, &[]);
}

#[test]
fn ctrl_c_leaves_nothing_and_a_second_run_is_refused_meanwhile() {
    let Some(cluster) = patient_cluster() else { return };
    cordon(&cluster, &["host2", "host3"]);
    let run = start_until_snapshot(&cluster);

    let second = Ended::of(start_with(&cluster, &["--timeout", "1s"]));
    assert!(second.code == Some(4) && second.error.contains("validation_active"));
    assert!(second.error.contains("ctl operation cancel o"));
    assert!(!cluster.client.vm(PROBE).expect("the probe stays").deleting);

    let pid = Pid::from_raw(run.id().try_into().expect("a process id"));
    kill(pid, Signal::SIGINT).expect("ctl runs");
    await_some("the probe's deletion", || match cluster.client.vm(PROBE) {
        Ok(vm) if !vm.deleting => Err(format!("{vm:?}")),
        _ => Ok(()),
    });
    cluster.release(BEFORE_SNAPSHOT);
    let ended = Ended::of(run);
    assert_eq!(
        (ended.code, &ended.report["result"]),
        (Some(130), &json!("incomplete"))
    );
    assert_eq!(
        ended.checks(&["skipped"]),
        [
            "migration host1 host2",
            "migration host1 host3",
            "migration host1"
        ]
    );
    assert_nothing_left(&cluster, &[]);
}

#[test]
fn a_cancelled_run_says_so_and_fails_no_check() {
    let Some(cluster) = patient_cluster() else { return };
    cordon(&cluster, &["host2", "host3"]);
    let run = start_until_snapshot(&cluster);
    let active = output(
        cluster
            .ctl()
            .args(["operation", "list", "--active", "-o", "json"]),
    );
    let active: Vec<Value> = serde_json::from_str(&active).expect("a list");
    let validation = active.iter().find(|operation| operation["kind"] == "validation");
    let id = validation
        .and_then(|found| found["id"].as_str())
        .expect("it is listed");
    output(cluster.ctl().args(["operation", "cancel", id, "--no-wait"]));
    cluster.release(BEFORE_SNAPSHOT);

    let ended = Ended::of(run);
    assert_eq!(
        (ended.code, &ended.report["result"]),
        (Some(4), &json!("incomplete"))
    );
    assert!(
        ended.error.contains("(validate the cluster) was cancelled"),
        "{}",
        ended.error
    );
    assert_nothing_left(&cluster, &[]);
}

#[test]
fn the_next_run_waits_until_the_cluster_has_removed_what_a_killed_run_left() {
    let Some(cluster) = patient_cluster() else { return };
    cordon(&cluster, &["host2", "host3"]);
    let mut run = start_until_snapshot(&cluster);
    run.kill().expect("ctl runs");
    run.wait().expect("it was killed");
    cluster.release(BEFORE_SNAPSHOT);
    cluster.await_runs_exactly_once(PROBE);

    cordon(&cluster, &["host1"]);
    let ended = Ended::of(start(&cluster));
    assert_eq!(
        (ended.code, &ended.report["result"]),
        (Some(4), &json!("incomplete"))
    );
    assert_eq!(ended.checks(&["passed", "warning"]), ["controllers", "cleanup"]);
    assert_eq!(
        output(cluster.ctl().args(["operation", "list", "--active", "-q"])).trim(),
        ""
    );
    assert_nothing_left(&cluster, &[]);
}

#[test]
fn admission_control_skips_the_probe() {
    let Some(cluster) = patient_cluster() else { return };
    // This VM cannot survive the loss of all hosts, so the policy admits no other.
    boot(&cluster, 1, IDLE);
    let restart = drover_proto::v1::RestartPolicy::OnFailure;
    cluster
        .client
        .set_restart(VM, restart)
        .expect("the policy is set");
    let policy = "cluster set failures-to-tolerate 3 --enforce";
    output(cluster.ctl().args(policy.split(' ')));
    let ended = Ended::of(start(&cluster));
    assert_eq!(ended.code, Some(4));
    let skipped = ended.checks(&["skipped"]);
    assert_eq!(skipped[..3], ["start host1", "start host2", "start host3"]);
    assert_nothing_left(&cluster, &[]);
}

#[test]
fn a_users_volume_with_the_probes_name_and_size_is_kept() {
    let Some(cluster) = patient_cluster() else { return };
    output(cluster.ctl().args(["volume", "create", PROBE, "--size", "3MiB"]));
    let ended = Ended::of(start(&cluster));
    assert!(ended.error.contains("volume_exists"), "{}", ended.error);
    assert!(output(cluster.ctl().args(["volume", "list"])).contains(PROBE));
}

#[test]
fn a_cluster_shutdown_ends_the_validation() {
    let Some(cluster) = patient_cluster() else { return };
    cordon(&cluster, &["host2", "host3"]);
    let run = start_until_snapshot(&cluster);
    output(
        cluster
            .ctl()
            .args(["cluster", "shutdown", "--yes", "--force-after", "1s"]),
    );
    cluster.release(BEFORE_SNAPSHOT);
    let ended = Ended::of(run);
    assert!(ended.error.contains("cluster_shutdown"), "{}", ended.error);
    assert_nothing_left(&cluster, &[]);
}
