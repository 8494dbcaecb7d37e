//! What the cluster reports and still restores when a store loses files or is away.

use drover_chaos_cluster::points::RESTORE_DISKS;
use drover_proto::v1::OperationState;

use super::*;
use crate::storage_kills::begin;

fn await_log(cluster: &Cluster, words: &str) {
    await_some(words, || {
        cluster
            .agent_said(0, words)
            .then_some(())
            .ok_or_else(|| "not in the log".to_owned())
    });
}

#[test]
fn a_lost_pack_is_reported_until_its_backup_is_pruned_and_the_rest_restores() {
    let Some(cluster) = with_store_without_guests(Layout::Shared) else {
        return;
    };
    let (intact, without_pack) = (back_up(&cluster), cluster.contents(VM));
    let (damaged, pack) = back_up_new_pack(&cluster);
    await_problems(&cluster, &[]);
    fs::remove_file(pack).unwrap();

    // Nobody asks for a verification: the next backup notices the loss.
    let later = back_up(&cluster);
    assert_eq!(later.generation, 2, "{later:?}");
    await_problems(&cluster, &["damaged"]);
    await_backup_event(&cluster, "backup.problem", "");
    await_some("only the damaged backup to be marked", || {
        let backups = list(&cluster);
        let is_marked = backups
            .iter()
            .map(|backup| backup.damage.is_some())
            .eq([false, true, false]);
        is_marked.then_some(()).ok_or_else(|| format!("{backups:?}"))
    });
    assert_refused(&cluster, &format!("backup verify {VM}"), "backup_damaged");

    let restore = format!("backup restore {VM}@{} --as rescued", damaged.id);
    let refusal = cluster.try_run(&restore).unwrap_err();
    assert!(refusal.contains("--allow-damage"), "{refusal}");
    cluster.await_no_leftovers();
    let printed = cluster.try_run(&format!("{restore} --allow-damage")).unwrap();
    assert!(printed.contains(&(5 * MIB).to_string()), "no range in {printed}");
    assert!(
        cluster.contents("rescued") == without_pack,
        "more than the pack is lost"
    );
    await_backup_event(&cluster, "backup.restored_with_damage", "");
    await_problems(&cluster, &["damaged"]);

    cluster.await_no_leftovers();
    cluster.run(&format!("backup prune {VM} --damaged --yes"));
    await_problems(&cluster, &[]);
    await_backup_event(&cluster, "backup.problem_ended", "");
    assert_eq!(ids(&cluster), [later.id.as_str(), intact.id.as_str()]);
    assert!(
        dump(&cluster, &intact) == without_pack,
        "the intact backup has changed"
    );
    cluster.run(&format!("backup verify {VM}"));
}

#[test]
fn a_store_is_checked_from_the_leader_and_every_host() {
    let Some(cluster) = with_store_without_guests(Layout::Shared) else {
        return;
    };
    let machines: Vec<Value> = read(&cluster, &format!("store check {STORE}"));
    let names: Vec<_> = machines
        .iter()
        .filter_map(|machine| machine["host"].as_str())
        .collect();
    assert_eq!(names, ["leader", "host1", "host2", "host3"]);
    for machine in &machines {
        let checks = machine["checks"].as_array().expect("a list");
        assert!(checks.iter().all(|check| check["result"] == "ok"), "{machine}");
        assert!(checks.iter().any(|check| check["check"] == "restic"), "{machine}");
    }

    shell(&cluster, &format!("mv {STORE} away; mkdir {STORE}"));
    let printed = cluster
        .try_run(&format!("backup store check {STORE} --host host2"))
        .unwrap_err();
    assert!(printed.contains("host2"), "{printed}");
    assert!(
        files_in(&cluster.scratch().join(STORE)).is_empty(),
        "the check has created a store"
    );
}

#[test]
fn a_restore_waits_for_its_store_and_outlives_its_worker_without_starting_over() {
    let Some(cluster) = with_store_without_guests(Layout::Local) else {
        return;
    };
    back_up(&cluster);
    let contents = cluster.contents(VM);
    cluster.write(ROOT, 1, 99);
    cluster.write(DATA, 8, 99);
    cluster.await_no_leftovers();

    // The first disk does not fit into the socket, so the worker has not read the second one yet.
    let id = begin(
        &cluster,
        &format!("backup restore {VM}@latest --yes"),
        RESTORE_DISKS,
    );
    shell(&cluster, &format!("mv {STORE} away; mkdir {STORE}"));
    cluster.release(RESTORE_DISKS);
    await_log(&cluster, "waiting for the store");
    assert_eq!(cluster.kill_backup_workers(0), 1);
    await_log(&cluster, "a restore was interrupted");
    // Another attempt would never get past this point.
    cluster.hold(RESTORE_DISKS);
    shell(&cluster, &format!("mv -T away {STORE}"));

    cluster.await_no_leftovers();
    let operations = cluster.operations(false).unwrap();
    let restore = operations.iter().find(|operation| operation.id == id).unwrap();
    assert_eq!(restore.state(), OperationState::Succeeded, "{restore:?}");
    assert!(cluster.contents(VM) == contents, "the restored VM differs");
    assert_eq!(back_up(&cluster).generation, 1, "the outage was taken for damage");
}
