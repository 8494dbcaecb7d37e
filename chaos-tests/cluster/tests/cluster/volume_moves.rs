//! A volume changes its pool with all that its guest has written, whoever dies meanwhile, and leaves no file behind.

use std::fs;
use std::path::PathBuf;

use drover_chaos_cluster::await_some;
use drover_chaos_cluster::points::{AFTER_IMPORT, BEFORE_IMPORT};
use drover_proto::pool_mark::{MARK_FILE, Mark};
use drover_proto::v1::VmState;

use super::storage_cluster::{Layout, MIB, StorageCluster, local_pool};
use super::volumes::{acknowledged, with_volume};
use super::*;

const POOLS: [&str; 2] = ["default", "fast"];

fn folder(cluster: &Cluster, pool: &str) -> PathBuf {
    match pool {
        "default" => cluster.volume_folder(""),
        other => cluster.scratch().join(other),
    }
}

/// The first two hosts have both pools. The VM has written to `data` and is stopped; returns what was acknowledged.
fn with_stopped_vm() -> Option<(Cluster, u64)> {
    let mut cluster = cluster()?;
    let [default, fast] = POOLS.map(|pool| folder(&cluster, pool));
    let mark = fs::read(default.join(MARK_FILE)).expect("the pool is marked");
    let mark = Mark {
        pool: "fast".into(),
        ..Mark::parse(&mark).expect("the mark is valid")
    };
    fs::create_dir(&fast).expect("the folder is new");
    fs::write(fast.join(MARK_FILE), mark.to_string()).expect("the folder is writable");
    for host in 0..2 {
        cluster.configure_agent(
            host,
            "pools",
            serde_json::json!({"default": default, "fast": fast}),
        );
    }
    await_some("two hosts to move volumes", || {
        let hosts = cluster.client.hosts().map_err(|fault| fault.to_string())?;
        let specs = hosts.iter().filter_map(|host| host.spec.as_ref());
        match specs
            .filter(|spec| spec.pools == POOLS && spec.supports_volume_moves)
            .count()
        {
            2 => Ok(()),
            some => Err(some.to_string()),
        }
    });
    cluster.await_ready();
    cluster
        .client
        .create_volume("data", 16 << 20)
        .expect("the volume is created");
    cluster
        .client
        .create_vm(&with_volume(VM, "data"), false)
        .expect("the VM is created");
    let written = run_once(&cluster, None);
    Some((cluster, written))
}

/// Starts the VM, checks that its journal has what was `written`, lets it write more, and stops it.
fn run_once(cluster: &Cluster, written: Option<u64>) -> u64 {
    cluster.client.start_vm(VM).expect("the VM starts");
    cluster.client.await_running(VM);
    let mut console = Console::new(VM);
    let now = acknowledged(cluster, &mut console, 2);
    if let Some(written) = written {
        console.journal_found(written);
    }
    cluster.client.stop_vm(VM).expect("the VM stops");
    cluster
        .client
        .await_vm(VM, "stopped", |vm| vm.state() == VmState::Stopped);
    now
}

/// Waits until no move is open, and the pools have the volume's one file and no other content.
fn await_only_in(cluster: &Cluster, pool: &str) {
    let volume = cluster
        .client
        .await_volume("data", "not moving", |volume| volume.moving.is_none());
    assert_eq!(volume.pool, pool, "{volume:?}");
    let file = folder(cluster, pool).join(format!("data/data-{}.raw", volume.content_id));
    await_some("the other files to be removed", || {
        let folders = POOLS.map(|pool| fs::read_dir(folder(cluster, pool).join("data")));
        let files = folders.into_iter().flatten().flatten().flatten();
        let files = files.filter(|entry| {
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
}

#[test]
fn a_move_ends_whole_after_the_death_of_its_agent_its_host_or_the_leader() {
    let Some((mut cluster, mut written)) = with_stopped_vm() else {
        return;
    };
    let steps = [
        ("agent", BEFORE_IMPORT),
        ("agent", AFTER_IMPORT),
        ("leader", AFTER_IMPORT),
        ("host", AFTER_IMPORT),
    ];
    for (step, (victim, point)) in steps.into_iter().enumerate() {
        let to = POOLS[(step + 1) % 2];
        cluster.hold(point);
        cluster.client.move_volume("data", to).unwrap();
        cluster.await_reached(point);
        let leader = cluster.leader();
        match victim {
            "agent" => cluster.kill_agent(0),
            "leader" => cluster.kill_controller(leader),
            _ => cluster.kill_host(0),
        }
        cluster.release(point);
        match victim {
            "agent" => cluster.start_agent(0),
            "leader" => cluster.start_controller(leader),
            _ => {}
        }
        await_only_in(&cluster, to);
        written = run_once(&cluster, Some(written));
    }
    cluster.at_most_one_runner.assert_clean();
}

#[test]
fn a_copy_that_a_start_has_overtaken_never_counts() {
    let Some((cluster, written)) = with_stopped_vm() else {
        return;
    };
    cluster.hold(AFTER_IMPORT);
    cluster.client.move_volume("data", "fast").unwrap();
    cluster.await_reached(AFTER_IMPORT);
    let written = run_once(&cluster, Some(written));
    cluster.release(AFTER_IMPORT);
    await_only_in(&cluster, "default");
    run_once(&cluster, Some(written));
    let failure = cluster.client.volumes().unwrap().remove(0).move_failure.unwrap();
    assert_eq!(failure.message, format!("VM {VM} was started"));
}

#[test]
fn a_volume_crosses_a_slow_link_compressed_and_arrives_unchanged() {
    const SIZE_MIB: u64 = 64;
    let Some(cluster) = StorageCluster::without_guests_or_skip(Layout::Local) else {
        return;
    };
    cluster.create_disk("data", &local_pool(0), SIZE_MIB, 1);
    for at in 2..SIZE_MIB {
        match at % 8 {
            0 => cluster.write_noise("data", at, at),
            _ => cluster.write("data", at, at),
        }
    }
    let content = cluster.content("data");
    cluster.shape_host(0, 50);
    let sent = || cluster.bytes_sent_by_host(0).expect("the link counts");
    let before = sent();
    cluster.run(&format!("volume move data --pool {}", local_pool(1)));
    let sent_mib = (sent() - before) / MIB;
    assert!(sent_mib < SIZE_MIB / 2, "{sent_mib} of {SIZE_MIB} MiB were sent");
    assert!(cluster.content("data") == content, "the data has changed");
}
