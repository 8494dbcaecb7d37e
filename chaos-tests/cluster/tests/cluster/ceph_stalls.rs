//! Ceph stops answering, for all hosts or for one. No guest runs.

use std::time::{Duration, Instant};

use drover_chaos_cluster::ceph::{Ceph, RBD_POOL, fetch_or_skip};
use drover_chaos_cluster::network::HUB_IP;
use drover_chaos_cluster::{await_some, await_within, wait_timeout};
use drover_proto::v1::VmState;

use super::ceph::{POOL, await_pool, ctl, with_pool};
use super::ceph_fencing::{Writer, with_image};
use super::ceph_snapshots::save;
use super::snapshots::stop;
use super::volumes::with_volume;
use super::*;

const SILENT: &str = "Ceph has not answered";
/// Longer than a host that stalls alone needs to withdraw its pool and to get an outage.
const LONG_STALL: Duration = Duration::from_secs(45);
/// Longer than a restarted agent waits for Ceph before it registers.
const RESTART_WATCH: Duration = Duration::from_secs(10);

fn start() -> Option<(Cluster, Ceph)> {
    let mut cluster = fetch_or_skip().then(|| Cluster::without_guests_or_skip(&Settings::default()))??;
    let ceph = with_pool(&mut cluster);
    Some((cluster, ceph))
}

/// For each host, whether it offers the pool, and whether it has an outage.
fn standings(cluster: &Cluster) -> Vec<(bool, bool)> {
    let hosts = await_some("the hosts", || {
        cluster.client.hosts().map_err(|fault| fault.to_string())
    });
    let standing = |host: &Host| {
        let mut pools = host.spec.iter().flat_map(|spec| &spec.pools);
        (pools.any(|pool| pool == POOL), host.outage.is_some())
    };
    hosts.iter().map(standing).collect()
}

fn await_waiting(cluster: &Cluster) -> Vm {
    cluster.client.await_vm(VM, "waiting for Ceph", |vm| {
        vm.reason
            .as_ref()
            .is_some_and(|why| why.code == "pool_stalled" && why.message.contains(POOL))
    })
}

#[test]
fn hosts_keep_the_pool_and_jobs_finish_after_a_long_stall() {
    let Some((mut cluster, ceph)) = start() else {
        return;
    };
    let content = vec![7; 8 << 20];
    cluster.add_image("disk.raw", &content);
    await_image(&cluster, "disk.raw", |image| !image.blake3.is_empty());
    let import = |cluster: &Cluster, name: &str| {
        ctl(
            cluster,
            &format!("volume create {name} --image disk.raw --pool {POOL} --no-wait"),
        )
        .unwrap();
    };
    import(&cluster, "moved");
    cluster
        .client
        .await_volume("moved", "imported", |volume| !volume.importing);

    ceph.pause(true);
    cluster.client.move_volume("moved", "default").unwrap();
    import(&cluster, "early");
    cluster.kill_agent(HOSTS - 1);
    cluster.start_agent(HOSTS - 1);
    await_pool(&cluster, POOL, SILENT);
    let since = Instant::now();
    while since.elapsed() < LONG_STALL {
        assert_eq!(standings(&cluster), [(true, false); HOSTS]);
        std::thread::sleep(Duration::from_millis(500));
    }
    import(&cluster, "late");
    ceph.pause(false);

    for name in ["early", "late"] {
        cluster
            .client
            .await_volume(name, "imported", |volume| !volume.importing);
        cluster.client.move_volume(name, "default").unwrap();
    }
    for name in ["moved", "early", "late"] {
        cluster
            .client
            .await_volume(name, "moved", |volume| volume.pool == "default");
        assert!(
            std::fs::read(cluster.volume_file(name)).unwrap() == content,
            "{name}"
        );
    }
    assert_eq!(standings(&cluster), [(true, false); HOSTS]);
}

#[test]
fn a_vm_says_that_it_waits_for_ceph_and_can_be_stopped() {
    let Some((cluster, ceph)) = start() else { return };
    // The VM normally gets a host before the stall is noticed, and waits there.
    ceph.pause(true);
    cluster.client.create_vm(&with_volume(VM, "data"), true).unwrap();
    let vm = await_waiting(&cluster);
    assert!(vm.restarts == 0 && vm.failed_hosts.is_empty(), "{vm:?}");
    stop(&cluster);

    await_pool(&cluster, POOL, SILENT);
    cluster.client.start_vm(VM).unwrap();
    assert_eq!(await_waiting(&cluster).state(), VmState::Pending);
    ceph.pause(false);
    // The first start that reaches Ceph creates the image, before it needs KVM.
    let epoch = |vm: &Vm| vm.placement.as_ref().map(|run| run.epoch);
    cluster
        .client
        .await_vm(VM, "placed", |now| epoch(now) > epoch(&vm));
    await_some("the volume's image", || {
        let images = ceph.run(&format!("rbd ls {RBD_POOL}"));
        let is_complete = images.contains(".data.") && !images.contains(".part-");
        is_complete.then_some(()).ok_or(images)
    });
}

#[test]
fn a_host_that_alone_gets_no_answer_loses_the_pool() {
    let Some((mut cluster, _ceph)) = start() else {
        return;
    };
    let await_first_host = |cluster: &Cluster, standing| {
        let mut expected = [(true, false); HOSTS];
        expected[0] = standing;
        await_within(
            LONG_STALL + wait_timeout(),
            "the first host's pool and outage",
            || {
                let now = standings(cluster);
                (now == expected).then_some(()).ok_or_else(|| format!("{now:?}"))
            },
        );
    };
    for rule in [
        "add table ip cut",
        "add chain ip cut out { type filter hook output priority 0 ; }",
        &format!("add rule ip cut out ip daddr {HUB_IP} drop"),
    ] {
        cluster.at_host(0, "nft", rule);
    }
    await_first_host(&cluster, (false, true));
    cluster.kill_agent(0);
    cluster.start_agent(0);
    let since = Instant::now();
    while since.elapsed() < RESTART_WATCH {
        assert!(!standings(&cluster)[0].0, "a restarted agent offers a lost pool");
        std::thread::sleep(Duration::from_millis(500));
    }
    cluster.heal_host(0);
    await_first_host(&cluster, (true, false));
}

#[test]
fn a_disk_that_is_opened_during_a_stall_works_afterwards() {
    let Some((cluster, ceph)) = with_image() else {
        return;
    };
    ceph.pause(true);
    // Each handshake completes without Ceph. Together they outlast the first process's timeout for a monitor.
    let [mut first, _, _] = [(); 3].map(|()| Writer::of(&cluster, &ceph, "disk"));
    ceph.pause(false);
    assert_eq!(first.acquire(1), 1);
    first.write(5).unwrap();
    assert_eq!(first.read(), 5);
}

const SNAPSHOT: u16 = 0x4403;

/// A writer that has acquired the image `disk`. Only the snapshot `s7` has an index.
fn writer_with_index(cluster: &Cluster, ceph: &Ceph) -> Writer {
    ceph.run(&format!("rbd create --size 1M {RBD_POOL}/disksnapshot_s7"));
    let mut writer = Writer::of(cluster, ceph, "disk");
    assert_eq!(writer.acquire(1), 1);
    writer
}

#[test]
fn a_snapshot_request_that_is_executed_after_the_removal_leaves_nothing() {
    let Some((cluster, ceph)) = with_image() else {
        return;
    };
    let mut writer = writer_with_index(&cluster, &ceph);
    for number in [7, 8] {
        writer.send_at((SNAPSHOT, 0), number, 0, &[]);
        writer.reply(0).unwrap();
    }
    // The process executes this request after it has checked both snapshots.
    assert_eq!(writer.acquire(1), 1);
    let listed = ceph.run(&format!("rbd snap ls --all {RBD_POOL}/disk"));
    assert!(listed.contains("s7") && !listed.contains("s8"), "{listed}");
}

#[test]
fn a_retaken_snapshot_replaces_the_one_that_a_stall_has_delayed() {
    const REPLACES: u16 = 1 << 13;
    let Some((cluster, ceph)) = with_image() else {
        return;
    };
    let mut writer = writer_with_index(&cluster, &ceph);
    writer.write(1).unwrap();
    ceph.pause(true);
    for flags in [REPLACES, 0, REPLACES] {
        writer.send_at((SNAPSHOT, flags), 7, 0, &[]);
    }
    ceph.pause(false);
    let succeeded = [(); 3].map(|()| writer.error().unwrap() == 0);
    assert_eq!(
        succeeded,
        [true, false, true],
        "the requests are executed in order"
    );

    writer.write(2).unwrap();
    writer.send_at((SNAPSHOT, REPLACES), 7, 0, &[]);
    writer.reply(0).unwrap();
    writer.write(3).unwrap();
    save(&cluster, &ceph, &format!("{RBD_POOL}/disk@s7"), "then.raw");
    assert_eq!(std::fs::read(cluster.scratch().join("then.raw")).unwrap()[0], 2);
    let listed = ceph.run(&format!("rbd snap ls --all {RBD_POOL}/disk"));
    assert_eq!(listed.matches("MiB").count(), 1, "{listed}");
}
