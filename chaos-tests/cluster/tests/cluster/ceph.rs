//! Volumes on a real Ceph, with the journaling guest.

use std::path::Path;
use std::time::{Duration, Instant};

use drover_chaos_cluster::ceph::{Ceph, RBD_POOL, USER, fetch_or_skip};
use drover_chaos_cluster::process::{find, kill_all};
use drover_chaos_cluster::{await_some, await_within, wait_timeout};
use drover_proto::v1::{VmSpec, VmState};

use super::ceph_pools::set_full;
use super::scratch::shell;
use super::snapshots::stop;
use super::volumes::{acknowledged, with_volume};
use super::*;

pub(super) const POOL: &str = "ceph1";

/// Runs `ctl` with these words; returns its output, or its error.
pub(super) fn ctl(cluster: &Cluster, words: &str) -> Result<String, String> {
    let output = cluster.ctl().args(words.split(' ')).output().expect("ctl starts");
    let text = |bytes| String::from_utf8(bytes).expect("it writes UTF-8");
    match output.status.success() {
        true => Ok(text(output.stdout)),
        false => Err(text(output.stderr)),
    }
}

fn add_pool(cluster: &Cluster, ceph: &Ceph, name: &str, rbd_pool: &str, keyring: &Path) {
    let (conf, keyring) = (ceph.conf(), keyring.display());
    let files = format!("--ceph {} --keyring {keyring}", conf.display());
    ctl(
        cluster,
        &format!("pool add {name} {files} --rbd-pool {rbd_pool} --ceph-user {USER}"),
    )
    .expect("the pool is added");
}

/// Waits until all hosts report a problem of the pool with these words; without words, until they can use it.
pub(super) fn await_pool(cluster: &Cluster, name: &str, problem: &str) {
    await_some(&format!("all hosts to report {name} with {problem:?}"), || {
        let hosts = cluster.client.hosts().map_err(|fault| fault.to_string())?;
        let fits = |host: &Host| match problem {
            "" => {
                let mut offered = host.spec.iter().flat_map(|spec| &spec.pools);
                let is_stalled = host.pools.iter().any(|pool| pool.name == name && pool.stalled);
                offered.any(|pool| pool == name) && !is_stalled
            }
            _ => host
                .pools
                .iter()
                .any(|pool| pool.name == name && pool.problem.contains(problem)),
        };
        let statuses = || format!("{:?}", hosts.iter().map(|host| &host.pools).collect::<Vec<_>>());
        hosts.iter().all(fits).then_some(()).ok_or_else(statuses)
    });
}

/// Starts a Ceph, and adds [`POOL`] with the empty volume `data`.
pub(super) fn with_pool(cluster: &mut Cluster) -> Ceph {
    let ceph = Ceph::start(cluster);
    cluster.use_libraries(ceph.library_path());
    add_pool(cluster, &ceph, POOL, RBD_POOL, &ceph.keyring());
    await_pool(cluster, POOL, "");
    ctl(cluster, &format!("volume create data --size 16M --pool {POOL}")).expect("the volume is created");
    ceph
}

/// Starts the VM, and returns its console once the guest writes.
pub(super) fn boot_on(cluster: &Cluster, volume: &str) -> Console {
    cluster
        .client
        .create_vm(&with_volume(VM, volume), true)
        .expect("the VM is created");
    cluster.client.await_running(VM);
    let mut console = Console::new(VM);
    assert!(acknowledged(cluster, &mut console, 2) > 0);
    console
}

/// Waits until the guest has made more writes durable; returns the last.
pub(super) fn await_writes(cluster: &Cluster, console: &mut Console) -> u64 {
    let before = acknowledged(cluster, console, 1);
    await_some("the guest to write", || {
        let now = acknowledged(cluster, console, 1);
        (now > before).then_some(now).ok_or(format!("still {before}"))
    })
}

/// Waits for a run after `epoch`, whose guest must find all writes up to `durable`.
fn await_new_run(cluster: &Cluster, epoch: u64, durable: u64) -> Console {
    cluster.client.await_vm(VM, "a new run", |vm| {
        vm.state() == VmState::Running && vm.placement.as_ref().is_some_and(|now| now.epoch > epoch)
    });
    let mut console = Console::new(VM);
    acknowledged(cluster, &mut console, 1);
    console.journal_found(durable);
    console
}

#[test]
fn a_vm_migrates_and_survives_the_loss_of_its_agent_its_disk_process_and_ceph() {
    let Some(mut cluster) = fetch_or_skip().then(cluster).flatten() else {
        return;
    };
    let ceph = with_pool(&mut cluster);
    let mut console = boot_on(&cluster, "data");
    let (source, _) = cluster.await_runs_exactly_once(VM);
    let migration = cluster.client.await_end(&migrate_on(&cluster, source).id);
    assert_done(&migration);
    println!("{:?}", migration.receipt);
    await_writes(&cluster, &mut console);
    assert_eq!(
        ceph.run("ceph osd blocklist ls").trim(),
        "",
        "the source released its lock"
    );

    let (host, epoch) = cluster.await_runs_exactly_once(VM);
    let disk_processes = |cluster: &Cluster| find("drover-agent", &cluster.data_dir(host));
    let serving = disk_processes(&cluster);
    assert_eq!(serving.len(), 1);
    cluster.kill_agent(host);
    cluster.start_agent(host);
    await_writes(&cluster, &mut console);
    assert_eq!(disk_processes(&cluster), serving);
    kill_all(&serving);
    await_writes(&cluster, &mut console);

    ctl(&cluster, "volume resize data 32M").unwrap();
    let image = ceph.run(&format!("rbd ls {RBD_POOL}"));
    await_some("the image to grow", || {
        let info = ceph.run(&format!("rbd info {RBD_POOL}/{}", image.trim()));
        info.contains("size 32 MiB").then_some(()).ok_or(info)
    });

    let seen = cluster.client.last_event().unwrap();
    let await_waiting = |waits: bool| {
        await_some("`vm show` to follow Ceph", || {
            let shown = ctl(&cluster, &format!("vm show {VM}"))?;
            (shown.contains("its guest waits") == waits)
                .then_some(())
                .ok_or(shown)
        });
    };
    await_waiting(false);
    ceph.pause(true);
    await_waiting(true);
    ceph.pause(false);
    await_waiting(false);
    let events = cluster.client.events_after(seen).unwrap();
    assert!(
        events.iter().any(|event| event.kind == "vm.disk_trouble"),
        "{events:?}"
    );
    let durable = await_writes(&cluster, &mut console);
    assert_eq!(cluster.await_runs_exactly_once(VM), (host, epoch));

    stop(&cluster);
    cluster.client.start_vm(VM).unwrap();
    await_new_run(&cluster, epoch, durable);
    cluster.at_most_one_runner.assert_clean();
}

#[test]
fn the_volume_of_a_running_vm_moves_out_and_in() {
    let Some(mut cluster) = fetch_or_skip().then(cluster).flatten() else {
        return;
    };
    let ceph = with_pool(&mut cluster);
    let mut console = boot_on(&cluster, "data");
    let await_no_image = || {
        await_some("Ceph to have no image", || {
            let objects = ceph.run(&format!("rados -p {RBD_POOL} ls"));
            (!objects.contains("drover.") && !objects.contains("rbd_data"))
                .then_some(())
                .ok_or(objects)
        });
    };
    ctl(&cluster, "volume move data --pool default").unwrap();
    await_writes(&cluster, &mut console);
    await_no_image();

    cluster.hold("target.disks_flushed");
    let moving = cluster.client.move_volume("data", POOL).unwrap().moving.unwrap();
    cluster.await_reached("target.disks_flushed");
    cluster.client.cancel(&moving.migration).unwrap();
    cluster.release("target.disks_flushed");
    await_no_image();

    let (source, _) = cluster.await_runs_exactly_once(VM);
    let target = host_name((source + 1) % HOSTS);
    println!(
        "{}",
        ctl(&cluster, &format!("migrate {VM} {target} --pool {POOL}")).unwrap()
    );
    let durable = await_writes(&cluster, &mut console);
    assert_eq!(ceph.run(&format!("rbd ls {RBD_POOL}")).lines().count(), 1);
    assert_eq!(ceph.run("ceph osd blocklist ls").trim(), "");
    let (_, epoch) = cluster.await_runs_exactly_once(VM);
    stop(&cluster);
    cluster.client.start_vm(VM).unwrap();
    await_new_run(&cluster, epoch, durable);
    cluster.at_most_one_runner.assert_clean();
}

#[test]
fn a_move_and_its_guest_continue_when_ceph_stalls_for_30_s() {
    let Some(mut cluster) = fetch_or_skip().then(cluster).flatten() else {
        return;
    };
    let ceph = with_pool(&mut cluster);
    let mut console = boot_on(&cluster, "data");
    // To another host during the pass and during the rounds of memory, and within the host.
    for (point, changes_host) in [
        ("source.copying_disks", true),
        ("source.disks_copied", true),
        ("source.disks_copied", false),
    ] {
        await_pool(&cluster, POOL, "");
        ctl(&cluster, "volume move data --pool default").unwrap();
        let (source, _) = cluster.await_runs_exactly_once(VM);
        let words = match changes_host {
            true => format!("migrate {VM} {} --pool {POOL}", host_name(1 - source)),
            false => format!("volume move data --pool {POOL}"),
        };
        cluster.hold(point);
        let mut moving = cluster.ctl().args(words.split(' ')).spawn().unwrap();
        cluster.await_reached(point);
        ceph.pause(true);
        await_writes(&cluster, &mut console);
        cluster.release(point);
        let until = Instant::now() + Duration::from_secs(30);
        while Instant::now() < until {
            await_writes(&cluster, &mut console);
        }
        assert_eq!(moving.try_wait().unwrap(), None, "{words} at {point}");
        ceph.pause(false);
        assert!(moving.wait().unwrap().success(), "{words} at {point}");
    }
    let durable = await_writes(&cluster, &mut console);
    let (_, epoch) = cluster.await_runs_exactly_once(VM);
    await_pool(&cluster, POOL, "");
    stop(&cluster);
    cluster.client.start_vm(VM).unwrap();
    await_new_run(&cluster, epoch, durable);
    cluster.at_most_one_runner.assert_clean();
}

#[test]
fn moves_count_only_data_and_respect_the_quota_and_no_disk_runs_with_a_cache() {
    let Some(mut cluster) = fetch_or_skip().then(cluster).flatten() else {
        return;
    };
    let mut ceph = with_pool(&mut cluster);
    ceph.start_manager(&cluster);
    ctl(&cluster, "volume resize data 16G").unwrap();
    let mut console = boot_on(&cluster, "data");
    await_writes(&cluster, &mut console);
    let moving = cluster
        .client
        .move_volume("data", "default")
        .unwrap()
        .moving
        .unwrap();
    let ended = cluster.client.await_end(&moving.migration);
    assert_done(&ended);
    let durable = await_writes(&cluster, &mut console);

    ceph.run(&format!("ceph osd pool set-quota {RBD_POOL} max_bytes 100M"));
    await_some("the quota to be reported", || {
        let pools = cluster.client.hosts().unwrap().remove(0).pools;
        let has_quota = pools
            .iter()
            .any(|pool| pool.name == POOL && pool.size_bytes == 100 << 20);
        has_quota.then_some(()).ok_or(format!("{pools:?}"))
    });
    let move_in = format!("volume move data --pool {POOL}");
    let refused = ctl(&cluster, &move_in).unwrap_err();
    assert!(refused.contains("512 MiB must remain"), "{refused}");
    let (_, epoch) = cluster.await_runs_exactly_once(VM);
    stop(&cluster);
    let refused = ctl(&cluster, &move_in).unwrap_err();
    assert!(refused.contains("512 MiB must remain"), "{refused}");
    cluster.client.start_vm(VM).unwrap();
    await_new_run(&cluster, epoch, durable);

    for option in ["rbd_cache", "rbd_clone_copy_on_read"] {
        ceph.run(&format!("rbd config pool set {RBD_POOL} {option} true"));
        let refused = ctl(&cluster, &move_in).unwrap_err();
        assert!(refused.contains(option), "{refused}");
        ceph.run(&format!("rbd config pool remove {RBD_POOL} {option}"));
    }
}

#[test]
fn the_volume_of_a_guest_that_waits_on_a_full_pool_is_exported_and_moved_with_all_its_writes() {
    let is_possible = require(&[Capability::QemuUtils]) && fetch_or_skip();
    let Some(mut cluster) = is_possible.then(cluster).flatten() else {
        return;
    };
    let mut ceph = with_pool(&mut cluster);
    ceph.start_manager(&cluster);
    // The guest gives a request up after 10,000 ticks. Slower ticks would make it write too slowly.
    let spec = with_volume(VM, "data");
    let cmdline = format!("{} hz=400", spec.cmdline);
    cluster
        .client
        .create_vm(&VmSpec { cmdline, ..spec }, true)
        .unwrap();
    let (_, epoch) = cluster.await_runs_exactly_once(VM);
    let mut console = Console::new(VM);
    await_writes(&cluster, &mut console);

    // Earlier releases did not create the trash, and a full pool refuses to.
    ceph.run(&format!("rados -p {RBD_POOL} rm rbd_trash"));
    set_full(&ceph, true);
    // It overwrites up to 64 MiB first.
    await_within(wait_timeout() * 3, "the guest to wait for space", || {
        let written = acknowledged(&cluster, &mut console, 1);
        let shown = ctl(&cluster, &format!("vm show {VM}"))?;
        shown
            .contains("its storage is full")
            .then_some(())
            .ok_or(format!("{written} writes; {shown}"))
    });
    let durable = acknowledged(&cluster, &mut console, 1);
    stop(&cluster);

    ctl(&cluster, "volume export data data.qcow2").unwrap();
    ctl(&cluster, "volume move data --pool default").unwrap();
    let moved = cluster.volume_file("data");
    shell(
        &cluster,
        &format!("qemu-img compare -f raw -F qcow2 {} data.qcow2", moved.display()),
    );
    cluster.client.start_vm(VM).unwrap();
    await_writes(&cluster, &mut await_new_run(&cluster, epoch, durable));
    await_some("the original to be removed", || {
        let objects = ceph.run(&format!("rados -p {RBD_POOL} ls"));
        (!objects.contains("rbd_data")).then_some(()).ok_or(objects)
    });
    cluster.at_most_one_runner.assert_clean();
}

#[test]
fn a_vm_fails_over_from_a_dead_host() {
    let Some(mut cluster) = fetch_or_skip().then(cluster).flatten() else {
        return;
    };
    let ceph = with_pool(&mut cluster);
    let mut console = boot_on(&cluster, "data");
    let durable = await_writes(&cluster, &mut console);

    // Unplugged first, so that Ceph does not see its connections close.
    let (dead, epoch) = cluster.await_runs_exactly_once(VM);
    cluster.network.unplug(CONTROLLERS + dead);
    cluster.kill_host(dead);
    let lost = Instant::now();
    let mut console = await_new_run(&cluster, epoch, durable);
    let found = console.journal_found(durable).sequence;
    while console.acknowledged() <= found {
        assert!(lost.elapsed() < wait_timeout(), "the guest does not write");
        console.await_more(&cluster.client, 1);
    }
    println!(
        "the guest reports new writes {:?} after the loss of its host",
        lost.elapsed()
    );
    assert_eq!(ceph.run("ceph osd blocklist ls").lines().count(), 1);
}

#[test]
fn a_paused_host_continues_after_its_vm_has_restarted_elsewhere() {
    let Some(mut cluster) = fetch_or_skip().then(cluster).flatten() else {
        return;
    };
    let ceph = with_pool(&mut cluster);
    let mut console = boot_on(&cluster, "data");
    let durable = await_writes(&cluster, &mut console);
    let (paused, epoch) = cluster.await_runs_exactly_once(VM);
    cluster.pause_host(paused, true);
    let mut console = await_new_run(&cluster, epoch, durable);
    await_writes(&cluster, &mut console);
    assert_eq!(ceph.run("ceph osd blocklist ls").lines().count(), 1);
    cluster.pause_host(paused, false);
    cluster.await_ready();
    let (_, epoch) = cluster.await_runs_exactly_once(VM);
    let durable = await_writes(&cluster, &mut console);

    stop(&cluster);
    cluster.client.start_vm(VM).unwrap();
    await_new_run(&cluster, epoch, durable);
    cluster.at_most_one_runner.assert_clean();
}

#[test]
fn volumes_are_imported_attached_moved_and_deleted() {
    let Some(mut cluster) = fetch_or_skip().then(cluster).flatten() else {
        return;
    };
    let ceph = with_pool(&mut cluster);
    let mut content = vec![0; 12 << 20];
    content[(5 << 20) - 100..][..5000].fill(7);
    cluster.add_image("disk.raw", &content);
    await_image(&cluster, "disk.raw", |image| !image.blake3.is_empty());
    ctl(
        &cluster,
        &format!("volume create copy --image disk.raw --pool {POOL}"),
    )
    .unwrap();
    cluster
        .client
        .await_volume("copy", "imported", |volume| !volume.importing);

    let mut console = boot_on(&cluster, "data");
    cluster.client.attach_disk(VM, "copy").unwrap();
    await_some("the disk to be locked by its VM", || {
        let images = ceph.run(&format!("rbd ls -l {RBD_POOL}"));
        let is_locked = |line: &str| line.contains(".copy.") && line.contains("excl");
        images.lines().any(is_locked).then_some(()).ok_or(images)
    });
    let durable = await_writes(&cluster, &mut console);
    let (_, epoch) = cluster.await_runs_exactly_once(VM);
    stop(&cluster);
    cluster.client.detach_disk(VM, "copy").unwrap();
    for (volume, pool) in [("copy", "default"), ("data", "default"), ("data", POOL)] {
        ctl(&cluster, &format!("volume move {volume} --pool {pool}")).unwrap();
    }
    assert!(std::fs::read(cluster.volume_file("copy")).unwrap() == content);
    cluster.client.start_vm(VM).unwrap();
    await_new_run(&cluster, epoch, durable);

    let refused = ctl(&cluster, &format!("pool remove {POOL}")).unwrap_err();
    assert!(refused.contains("contains volume data"), "{refused}");
    stop(&cluster);
    cluster.client.delete_vm(VM).unwrap();
    await_some("the volume to be free", || {
        cluster
            .client
            .delete_volume("data", true)
            .map_err(|fault| fault.to_string())
    });
    await_some("the pool to be empty", || {
        ctl(&cluster, &format!("pool remove {POOL}"))
    });
    let objects = ceph.run(&format!("rados -p {RBD_POOL} ls"));
    assert!(
        !objects.contains("drover.") && !objects.contains("rbd_data"),
        "{objects}"
    );
}

#[test]
fn hosts_say_why_they_cannot_use_a_pool() {
    if !fetch_or_skip() {
        return;
    }
    let Some(mut cluster) = Cluster::without_guests_or_skip(&Settings::default()) else {
        return;
    };
    let ceph = with_pool(&mut cluster);
    let text = std::fs::read_to_string(ceph.keyring()).unwrap();
    let key = text
        .split_whitespace()
        .skip_while(|word| *word != "key")
        .nth(2)
        .unwrap();
    let damaged = cluster.scratch().join("damaged.keyring");
    std::fs::write(&damaged, text.replace("key =", "kye =")).unwrap();
    let cases = [
        (
            "wrong-key",
            RBD_POOL,
            ceph.wrong_keyring(),
            "cannot log in to Ceph",
        ),
        ("damaged-key", RBD_POOL, damaged, "cannot log in to Ceph"),
        (
            "no-key",
            RBD_POOL,
            cluster.scratch().join("none"),
            "must be able to read it",
        ),
        ("no-pool", "none", ceph.keyring(), "Ceph pool none"),
    ];
    for (name, rbd_pool, keyring, problem) in cases {
        add_pool(&cluster, &ceph, name, rbd_pool, &keyring);
        await_pool(&cluster, name, problem);
        let refused = ctl(&cluster, &format!("volume create other --size 1M --pool {name}")).unwrap_err();
        assert!(refused.contains("no host has a pool"), "{refused}");
    }
    let listed = ctl(&cluster, "pool list").unwrap();
    assert!(
        listed
            .lines()
            .any(|line| line.split_whitespace().take(2).eq([POOL, "ceph"])),
        "{listed}"
    );
    let refused = ctl(
        &cluster,
        &format!("pool add p --ceph /c --rbd-pool p --keyring {key}"),
    )
    .unwrap_err();
    assert!(
        refused.contains("absolute path") && !refused.contains(key),
        "{refused}"
    );
    assert!(!format!("{:?}", cluster.client.hosts()).contains(key));
    assert!((0..HOSTS).all(|host| !cluster.agent_said(host, key)));

    // An empty file hides a library that is installed on this machine.
    std::fs::write(cluster.scratch().join("librbd.so.1"), "").unwrap();
    cluster.use_libraries(cluster.scratch().into());
    await_pool(&cluster, POOL, "install librbd1");
}
