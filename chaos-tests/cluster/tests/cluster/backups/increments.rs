//! After the first backup only changed blocks are read, whatever has happened to the VM in between.

use drover_chaos_cluster::points::BACKUP_VMM;

use super::*;
use crate::storage_kills::begin;
use crate::volumes::acknowledged;

/// Takes a backup of the running guest, which must be an increment.
#[track_caller]
fn add_increment(cluster: &StorageCluster, console: &mut Console) {
    let written = acknowledged(cluster, console, 1);
    let backup = back_up(cluster);
    backup.assert_increment();
    assert_consistent(cluster, &backup, written);
}

#[test]
fn backups_stay_incremental_across_migrations_upgrades_moves_and_stops() {
    let Some(cluster) = with_store(Layout::Mixed) else {
        return;
    };
    let mut console = cluster.boot(VM, 0);
    let (host, _) = cluster.await_runs_exactly_once(VM);
    let first = back_up(&cluster);
    first.assert_full_read();
    assert_eq!(first.consistency, "crash-consistent");
    assert_consistent(&cluster, &first, console.acknowledged());
    let first_content = dump(&cluster, &first);
    add_increment(&cluster, &mut console);

    let (second, third) = (next(host), next(next(host)));
    for line in [
        format!("migrate {VM} {}", host_name(second)),
        format!("vm upgrade {VM} --force"),
        format!("migrate {VM} {} --pool {}", host_name(third), local_pool(third)),
    ] {
        let (_, epoch) = cluster.await_runs_exactly_once(VM);
        cluster.run(&line);
        assert!(cluster.await_runs_exactly_once(VM).1 > epoch, "{line}");
        add_increment(&cluster, &mut console);
    }

    cluster.stop(VM);
    console = cluster.boot(VM, console.acknowledged());
    add_increment(&cluster, &mut console);
    let written = acknowledged(&cluster, &mut console, 1);
    cluster.stop(VM);
    cluster.run(&format!("volume move {ROOT} --pool {SHARED}"));
    let stopped = back_up(&cluster);
    stopped.assert_increment();
    assert_equal(&cluster, &stopped);

    console = cluster.boot(VM, written);
    let audited = audit(&cluster);
    assert_eq!(audited.untracked_blocks(), [0, 0]);
    assert_consistent(&cluster, &audited, console.acknowledged());
    check_repository(&cluster, &audited);
    assert!(
        dump(&cluster, &first) == first_content,
        "the first backup has changed"
    );
    cluster.await_no_leftovers();
    assert_sound_at_the_end(&cluster, &mut console);
}

#[test]
fn a_stop_right_after_a_migration_keeps_the_changed_blocks() {
    let Some(cluster) = with_store(Layout::Shared) else {
        return;
    };
    cluster.boot(VM, 0);
    let (host, _) = cluster.await_runs_exactly_once(VM);
    back_up(&cluster);
    cluster.run(&format!("migrate {VM} {}", host_name(next(host))));
    cluster.stop(VM);
    let stopped = back_up(&cluster);
    stopped.assert_increment();
    assert_equal(&cluster, &stopped);
}

#[test]
fn a_backup_has_the_disks_of_its_instant_and_an_audit_finds_foreign_writes() {
    let Some(cluster) = with_store(Layout::Shared) else {
        return;
    };
    let mut console = cluster.boot(VM, 0);
    let before = console.acknowledged();
    let [_, _, before_send, _] = BACKUP_VMM;
    begin(&cluster, &format!("backup create {VM}"), before_send);
    let after = acknowledged(&cluster, &mut console, 2);
    cluster.release(before_send);
    cluster.await_no_leftovers();
    let saved = assert_consistent(&cluster, &newest(&cluster), before);
    assert!(
        saved < after,
        "the backup has write {saved}, which came after its instant"
    );

    write_noise(&cluster, DATA, 5, 4);
    let audited = audit(&cluster);
    assert_eq!(audited.untracked_blocks(), [0, 16]);
    assert_consistent(&cluster, &audited, after);
    add_increment(&cluster, &mut console);
    assert_sound_at_the_end(&cluster, &mut console);
}

#[test]
fn a_disk_that_the_guest_does_not_release_is_backed_up_and_can_be_kept() {
    let Some(cluster) = with_store(Layout::Shared) else {
        return;
    };
    cluster.boot(VM, 0);
    cluster.run(&format!("vm detach-disk {VM} {DATA} --no-wait"));
    let backup = back_up(&cluster);
    assert_eq!(backup.volumes().count(), 2, "{backup:?}");
    assert_eq!(cluster.disks(VM), [ROOT, DATA], "the detach still waits");
    // The command waits until the VMM has withdrawn its request.
    cluster.run(&format!("vm attach-disk {VM} {DATA}"));
    cluster.run(&format!("vm stop {VM}"));
    assert_eq!(cluster.disks(VM), [ROOT, DATA]);
}
