//! A pool without space: the cluster says so, and the guest waits instead of losing data.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use drover_chaos_cluster::await_some;
use drover_chaos_cluster::cluster::{CLUSTER_ID, controller_addrs, controller_name};
use drover_pki::{IdentityKind, TlsFiles, controller_dns};
use drover_probe::journal::BLOCKS_MAX;
use drover_proto::pool_mark::{MARK_FILE, Mark};
use drover_proto::v1::VmSpec;
use nix::sched::{CloneFlags, unshare};
use serde_json::json;

use super::volumes::{acknowledged, with_volume};
use super::*;

const POOL: &str = "small";
/// The guest gives a request up after a number of ticks, so slow ticks leave the test more time.
const PATIENT_JOURNAL: &str = "own=16M hot=4M rate=2000 disk=journal hz=100";

/// The output of a program that must succeed.
pub(super) fn output(command: &mut Command) -> String {
    let ended = command.output().expect("the program is installed");
    assert!(ended.status.success(), "{command:?}: {ended:?}");
    String::from_utf8_lossy(&ended.stdout).into_owned()
}

/// A pool of 4 MiB on the last host. Another file leaves half of the space that the guest's journal needs.
struct SmallPool(PathBuf);

impl SmallPool {
    fn mount(cluster: &mut Cluster) -> Self {
        let folder = cluster.scratch().join(POOL);
        fs::create_dir(&folder).expect("a folder");
        output(
            Command::new("mount")
                .args(["-t", "tmpfs", "-o", "size=4m", "tmpfs"])
                .arg(&folder),
        );
        let pool = Self(folder);
        let mark = Mark {
            cluster_id: CLUSTER_ID.to_owned(),
            pool: POOL.to_owned(),
        };
        fs::write(pool.0.join(MARK_FILE), mark.to_string()).expect("the pool is empty");
        fs::write(pool.0.join("other"), vec![1; 3584 << 10]).expect("it fits");
        cluster.configure_agent(HOSTS - 1, "pools", json!({ POOL: pool.0 }));
        await_some("a host to offer the pool", || {
            let hosts = cluster.client.hosts().map_err(|fault| fault.to_string())?;
            let specs = hosts.iter().filter_map(|host| host.spec.as_ref());
            let is_offered = specs.flat_map(|spec| &spec.pools).any(|name| name == POOL);
            is_offered.then_some(()).ok_or_else(|| format!("{hosts:?}"))
        });
        cluster.await_ready();
        pool
    }

    fn make_space(&self) {
        fs::remove_file(self.0.join("other")).expect("the file is there");
    }
}

impl Drop for SmallPool {
    fn drop(&mut self) {
        // Otherwise the cluster's folder cannot be removed.
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

/// Waits until the leader's metrics have `series` with this value.
fn await_metric(cluster: &Cluster, tls: &TlsFiles, series: &str, value: f64) {
    await_some(&format!("{series} to be {value}"), || {
        let leader = cluster.leader();
        let name = controller_dns(Some(&controller_name(leader)));
        let mut curl = Command::new("curl");
        curl.args(["--disable", "--silent", "--show-error", "--noproxy", "*"]);
        for (option, file) in [("--cacert", &tls.ca), ("--cert", &tls.cert), ("--key", &tls.key)] {
            curl.arg(option).arg(file);
        }
        curl.args(["--connect-to", &format!("::{}", controller_addrs()[leader])]);
        let metrics = output(curl.arg(format!("https://{name}/metrics")));
        let found = metrics
            .lines()
            .find_map(|line| line.strip_prefix(series)?.strip_prefix(' ')?.parse::<f64>().ok());
        (found == Some(value))
            .then_some(())
            .ok_or_else(|| format!("{found:?}"))
    });
}

/// What the VM's agent reports about its disk.
fn disk_problem(vm: &Vm) -> Option<&str> {
    let mut devices = vm.devices.iter().flat_map(|devices| &devices.devices);
    let disk = devices.find(|device| device.volume == "data")?;
    disk.reason.as_ref().map(|reason| reason.message.as_str())
}

#[test]
fn a_full_pool_is_reported_and_its_guest_goes_on_with_a_whole_journal_when_there_is_space() {
    if !require(&[Capability::Kvm, Capability::Namespaces, Capability::Curl]) {
        return;
    }
    // Before the cluster starts, so that its processes see the pool and no others do.
    unshare(CloneFlags::CLONE_NEWNS).expect("a mount namespace");
    output(Command::new("mount").args(["--make-rprivate", "/"]));
    let Some(mut cluster) = cluster() else { return };
    let pool = SmallPool::mount(&mut cluster);
    let monitor = cluster
        .issue(IdentityKind::Monitor, "monitor")
        .expect("a certificate");
    output(
        cluster
            .ctl()
            .args(["volume", "create", "data", "--size", "16M", "--pool", POOL]),
    );
    let before = cluster.client.last_event().expect("there are events");
    let spec = VmSpec {
        disks: with_volume(VM, "data").disks,
        ..probe_spec(VM, "", 64, 1, PATIENT_JOURNAL)
    };
    cluster.client.create_vm(&spec, true).expect("the VM is created");

    cluster.client.await_vm(VM, "waiting for space", |vm| {
        disk_problem(vm).is_some_and(|problem| problem.contains("full"))
    });
    let run = cluster.await_runs_exactly_once(VM);
    let events = cluster.client.events_after(before).expect("events are listed");
    let mut troubles = events.iter().filter(|event| event.kind == "vm.disk_trouble");
    assert!(
        troubles.any(|event| event.message.contains("volume data")),
        "{events:?}"
    );
    await_metric(&cluster, &monitor, "drover_troubled_disks{}", 1.0);
    let mut console = Console::new(VM);
    let held = acknowledged(&cluster, &mut console, 1);

    pool.make_space();
    cluster
        .client
        .await_vm(VM, "writing again", |vm| disk_problem(vm).is_none());
    await_metric(&cluster, &monitor, "drover_troubled_disks{}", 0.0);
    // The guest reads blocks back as it goes, and reports any that is lost.
    await_some("the journal to be written over twice", || {
        let now = acknowledged(&cluster, &mut console, 1);
        (now > held + 2 * BLOCKS_MAX)
            .then_some(())
            .ok_or_else(|| format!("{now}, {held} before"))
    });
    assert_eq!(cluster.await_runs_exactly_once(VM), run);
    assert_sound_at_the_end(&cluster, &mut console);
}

#[test]
fn the_trash_gives_its_space_to_a_guest_and_says_so() {
    if !require(&[Capability::Kvm, Capability::Namespaces]) {
        return;
    }
    unshare(CloneFlags::CLONE_NEWNS).expect("a mount namespace");
    output(Command::new("mount").args(["--make-rprivate", "/"]));
    let Some(mut cluster) = cluster() else { return };
    let pool = SmallPool::mount(&mut cluster);
    pool.make_space();
    let ctl = |line: &str| output(cluster.ctl().args(line.split(' ')));
    ctl(&format!("volume create old --size 16M --pool {POOL}"));
    ctl("vm create first --image probe --memory 64MiB --cmdline own=4M --disk old --start --wait");
    ctl("vm delete first");
    // The volume leaves the pool just above the trash's margin, which is less than the journal needs.
    let mut files = fs::read_dir(pool.0.join("old")).expect("its folder").flatten();
    let data = files.find(|file| file.path().extension().is_some_and(|end| end == "raw"));
    fs::write(data.expect("its file").path(), vec![1; 3_400 << 10]).expect("it fits");
    // The trash would take a later measurement for a pool that fills fast, and yield before the guest has written.
    await_some("the pool to be measured", || {
        let hosts = cluster.client.hosts().map_err(|fault| fault.to_string())?;
        let mut reports = hosts.iter().flat_map(|host| &host.pools);
        let is_measured =
            reports.any(|report| report.name == POOL && (1..1 << 20).contains(&report.free_bytes));
        is_measured.then_some(()).ok_or_else(|| format!("{hosts:?}"))
    });
    ctl("volume delete old");
    let before = cluster.client.last_event().expect("there are events");
    assert_eq!(ctl("trash list -q"), "first@1\nold@2\n");

    ctl(&format!("volume create data --size 16M --pool {POOL}"));
    let spec = VmSpec {
        disks: with_volume(VM, "data").disks,
        ..probe_spec(VM, "", 64, 1, PATIENT_JOURNAL)
    };
    cluster.client.create_vm(&spec, true).expect("the VM is created");
    cluster.client.await_running(VM);
    let mut console = Console::new(VM);
    await_some("the journal to be written over twice", || {
        let now = acknowledged(&cluster, &mut console, 1);
        (now > 2 * BLOCKS_MAX)
            .then_some(())
            .ok_or_else(|| now.to_string())
    });
    let events = cluster.client.events_after(before).expect("events are listed");
    let mut given_up = events.iter().filter(|event| event.kind == "trash.given_up");
    assert!(
        given_up.any(|event| event.message.contains("old@2")),
        "{events:?}"
    );
    assert_eq!(ctl("trash list -q"), "first@1\n");
    assert_sound_at_the_end(&cluster, &mut console);
}
