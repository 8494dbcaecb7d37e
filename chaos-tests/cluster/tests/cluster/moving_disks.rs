//! Disks move while their guest writes. Whoever dies meanwhile, the copy that the log names has every acknowledged write, and
//! the other one is removed.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use drover_chaos_cluster::await_some;
use drover_proto::Code;
use drover_proto::pool_mark::{MARK_FILE, Mark, local_pool_name};
use drover_proto::v1::{DrainPhase, MigrationPhase, OnStuck, VmState, Volume};

use super::volumes::{acknowledged, migrate_to_point, with_volume};
use super::*;

const BYTES: u64 = 64 << 20;
const HOSTS: usize = 2;

/// The steps of a move, and whether the hand-over is in the log by then.
const STEPS: [(&str, bool); 5] = [
    ("source.copying_disks", false),
    ("source.disks_copied", false),
    ("target.disks_flushed", false),
    ("agent.disk_stored", false),
    ("agent.after_commit", true),
];

fn local_pool(host: usize) -> String {
    local_pool_name(&host_name(host))
}

fn folder(cluster: &Cluster, pool: &str) -> PathBuf {
    match pool {
        "default" => cluster.volume_folder(""),
        other => cluster.scratch().join(other),
    }
}

/// The first two hosts have pools of their own, and the VM writes to `data` in that of the first.
fn with_local_disk() -> Option<(Cluster, Console)> {
    let mut cluster = cluster()?;
    let mark = fs::read(folder(&cluster, "default").join(MARK_FILE)).expect("the pool is marked");
    for host in 0..HOSTS {
        let pool = local_pool(host);
        let folder = folder(&cluster, &pool);
        let mark = Mark {
            pool,
            ..Mark::parse(&mark).expect("the mark is valid")
        };
        fs::create_dir(&folder).expect("the folder is new");
        fs::write(folder.join(MARK_FILE), mark.to_string()).expect("the folder is writable");
        cluster.configure_agent(host, "local_pool", serde_json::json!(folder));
    }
    await_some("the local pools", || {
        let hosts = cluster.client.hosts().map_err(|fault| fault.to_string())?;
        let specs = hosts.iter().filter_map(|host| host.spec.as_ref());
        match specs.filter(|spec| spec.pools.contains(&spec.local_pool)).count() {
            HOSTS => Ok(()),
            some => Err(some.to_string()),
        }
    });
    cluster.await_ready();
    let volume = Volume {
        name: "data".into(),
        pool: local_pool(0),
        size_bytes: BYTES,
        ..Volume::default()
    };
    cluster.client.create(volume).expect("the volume is created");
    let spec = with_volume(VM, "data");
    cluster.client.create_vm(&spec, true).expect("the VM is created");
    cluster.client.await_running(VM);
    let mut console = Console::new(VM);
    acknowledged(&cluster, &mut console, 1);
    Some((cluster, console))
}

/// Waits until no move is open, and all pools together have only the volume's own file. Returns its pool and its file.
fn await_one_file(cluster: &Cluster) -> (String, PathBuf) {
    let volume = (cluster.client).await_volume("data", "not moving", |volume| volume.moving.is_none());
    let file = folder(cluster, &volume.pool).join(format!("data/data-{}.raw", volume.content_id));
    await_some("the other files to be removed", || {
        let pools = (0..HOSTS).map(local_pool).chain(["default".to_owned()]);
        let folders = pools.flat_map(|pool| fs::read_dir(folder(cluster, &pool).join("data")));
        let files = folders.flatten().flatten().filter(|entry| {
            entry.file_name() != "writer"
                && !["identity", "writer"]
                    .map(|end| file.with_extension(end))
                    .contains(&entry.path())
        });
        match files.map(|entry| entry.path()).collect::<Vec<_>>() {
            found if found == [file.clone()] => Ok(()),
            found => Err(format!("{found:?}")),
        }
    });
    (volume.pool, file)
}

/// Boots the VM again; its journal must have what was `written`.
fn reboot(cluster: &Cluster, written: u64) -> Console {
    cluster.client.stop_vm(VM).expect("the VM stops");
    (cluster.client).await_vm(VM, "stopped", |vm| vm.state() == VmState::Stopped);
    cluster.client.start_vm(VM).expect("the VM starts");
    cluster.client.await_running(VM);
    let mut console = Console::new(VM);
    acknowledged(cluster, &mut console, 1);
    console.journal_found(written);
    console
}

#[test]
fn a_disk_follows_its_vm_to_another_host_and_into_another_pool_and_stays_thin() {
    let Some((cluster, mut console)) = with_local_disk() else {
        return;
    };
    let forecast = cluster
        .client
        .forecast(VM, &host_name(1), Default::default())
        .unwrap();
    assert_eq!(forecast.disks[0].to_pool, local_pool(1));
    assert!((1..BYTES / 2).contains(&forecast.forecast.unwrap().disk_bytes));

    // The guest writes on between the first pass and the pause.
    cluster.hold("source.disks_copied");
    let migration = cluster.client.migrate(VM, &host_name(1)).unwrap();
    cluster.await_reached("source.disks_copied");
    let refused = cluster.client.resize_volume("data", 2 * BYTES).unwrap_err();
    assert_eq!(refused.code, Code::VolumeMoving, "{refused}");
    (cluster.client).await_volume("data", "copied", |volume| volume.progress.is_some());
    cluster.release("source.disks_copied");
    let ended = cluster.client.await_end(&migration.id);
    assert!(
        ended.receipt.as_ref().unwrap().disks.unwrap().bytes > 0,
        "{ended:?}"
    );
    let (pool, file) = await_one_file(&cluster);
    assert_eq!(pool, local_pool(1));
    assert!(fs::metadata(file).unwrap().blocks() * 512 < BYTES / 2);
    acknowledged(&cluster, &mut console, 2);

    cluster.client.move_volume("data", "default").unwrap();
    assert_eq!(await_one_file(&cluster).0, "default");
    assert_eq!(cluster.await_runs_exactly_once(VM).0, 1);
    reboot(&cluster, acknowledged(&cluster, &mut console, 2));
    cluster.at_most_one_runner.assert_clean();
}

#[test]
fn a_drain_takes_a_local_disk_along() {
    let Some((cluster, mut console)) = with_local_disk() else {
        return;
    };
    cluster.client.drain_host(&host_name(0), OnStuck::Fail).unwrap();
    drains::await_phase(&cluster, &host_name(0), DrainPhase::Empty);
    assert_ne!(await_one_file(&cluster).0, local_pool(0));
    reboot(&cluster, acknowledged(&cluster, &mut console, 2));
}

#[test]
fn a_cancel_at_any_step_before_the_commit_keeps_the_old_file() {
    let Some((cluster, mut console)) = with_local_disk() else {
        return;
    };
    let before = await_one_file(&cluster);
    for (point, _) in STEPS.into_iter().filter(|(_, committed)| !committed) {
        cluster.hold(point);
        let moving = cluster
            .client
            .move_volume("data", "default")
            .unwrap()
            .moving
            .unwrap();
        cluster.await_reached(point);
        cluster.client.cancel(&moving.migration).unwrap();
        cluster.release(point);
        assert_eq!(await_one_file(&cluster), before, "{point}");
        cluster.await_runs_exactly_once(VM);
        acknowledged(&cluster, &mut console, 1);
    }
    reboot(&cluster, console.acknowledged());
    cluster.at_most_one_runner.assert_clean();
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Part {
    Vmm,
    Agent,
    Host,
}

/// Kills a part of the source or the target, or else the leader, at each step of a migration with a disk.
fn kill_at_every_step(victim: Option<(Part, bool)>) {
    let Some((mut cluster, mut console)) = with_local_disk() else {
        return;
    };
    for (point, committed) in STEPS {
        let (source, _) = cluster.await_runs_exactly_once(VM);
        let written = acknowledged(&cluster, &mut console, 1);
        let migration = migrate_to_point(&cluster, source, point);
        let leader = cluster.leader();
        let host = victim.map_or(0, |(_, is_source)| if is_source { source } else { 1 - source });
        match victim {
            Some((Part::Vmm, _)) => assert!(cluster.kill_vmms(host, VM) <= 1),
            Some((Part::Agent, _)) => cluster.kill_agent(host),
            Some((Part::Host, _)) => cluster.kill_host(host),
            None => cluster.kill_controller(leader),
        }
        cluster.release(point);
        match victim {
            Some((Part::Vmm, _)) => {}
            Some(_) => cluster.start_agent(host),
            None => cluster.start_controller(leader),
        }
        let ended = cluster.client.await_end(&migration.id);
        let is_moved = ended.phase() == MigrationPhase::Done;
        assert!(is_moved || !committed, "{point}: {ended:?}");
        let owner = if is_moved { 1 - source } else { source };
        assert_eq!(await_one_file(&cluster).0, local_pool(owner), "{point}");
        cluster.await_ready();
        if host != owner || victim.is_none_or(|(part, _)| part == Part::Agent) {
            assert_eq!(cluster.await_runs_exactly_once(VM).0, owner, "{point}");
            acknowledged(&cluster, &mut console, 2);
        } else {
            console = reboot(&cluster, written);
        }
    }
    reboot(&cluster, console.acknowledged());
    cluster.at_most_one_runner.assert_clean();
}

#[test]
fn the_source_vmm_dies() {
    kill_at_every_step(Some((Part::Vmm, true)));
}

#[test]
fn the_source_agent_dies() {
    kill_at_every_step(Some((Part::Agent, true)));
}

#[test]
fn the_source_host_dies() {
    kill_at_every_step(Some((Part::Host, true)));
}

#[test]
fn the_target_vmm_dies() {
    kill_at_every_step(Some((Part::Vmm, false)));
}

#[test]
fn the_target_agent_dies() {
    kill_at_every_step(Some((Part::Agent, false)));
}

#[test]
fn the_target_host_dies() {
    kill_at_every_step(Some((Part::Host, false)));
}

#[test]
fn the_leader_dies() {
    kill_at_every_step(None);
}
