//! Each party of a backup is killed at each of its steps. The operation succeeds at a later attempt, and its backup is right.

use drover_chaos_cluster::points::{AFTER_IMPORT, BACKUP_DISKS, BACKUP_VMM, BEFORE_IMPORT};

use super::*;
use crate::storage_kills::{JOB, Party, begin, boot_after_kill, steps, survive};
use crate::volumes::acknowledged;

/// The points of a running VM's backup at which the party exists.
fn points(party: Party) -> Vec<&'static str> {
    let [ready, sent] = BACKUP_DISKS;
    let with_worker = [&[ready][..], &BACKUP_VMM, &[sent]].concat();
    match party {
        Party::Worker => with_worker,
        _ => [&[BEFORE_IMPORT][..], &with_worker, &[AFTER_IMPORT]].concat(),
    }
}

fn kill_at_every_step(party: Party) {
    let Some(mut cluster) = with_store(Layout::Local) else {
        return;
    };
    let mut console = cluster.boot(VM, 0);
    let mut last = back_up(&cluster);
    for point in points(party) {
        let (run, written) = (cluster.await_runs_exactly_once(VM), console.acknowledged());
        survive(&mut cluster, &format!("backup create {VM}"), (point, party));
        let backup = newest(&cluster);
        assert_ne!(backup.id, last.id, "{point}");
        assert_consistent(&cluster, &backup, written);
        if party == Party::Vmm {
            console = boot_after_kill(&cluster, written);
            last = back_up(&cluster);
            assert_consistent(&cluster, &last, console.acknowledged());
        } else {
            backup.assert_increment();
            assert_eq!(cluster.await_runs_exactly_once(VM), run, "{point}");
            let later = acknowledged(&cluster, &mut console, 1);
            assert!(later > written, "{point}: the guest's writes wait");
            last = backup;
        }
    }
    let audited = audit(&cluster);
    assert_eq!(audited.untracked_blocks(), [0, 0]);
    assert_consistent(&cluster, &audited, console.acknowledged());
    check_repository(&cluster, &audited);
    // Pruning needs the repository without the locks of killed workers.
    cluster.run(&format!("backup delete {VM}@{}", last.id));
    check_repository(&cluster, &audited);
    assert_sound_at_the_end(&cluster, &mut console);
}

#[test]
fn a_backup_survives_its_worker() {
    kill_at_every_step(Party::Worker);
}

#[test]
fn a_backup_survives_its_agent() {
    kill_at_every_step(Party::Agent(0));
}

#[test]
fn a_backup_survives_its_vmm() {
    kill_at_every_step(Party::Vmm);
}

#[test]
fn a_backup_survives_the_leader() {
    kill_at_every_step(Party::Leader);
}

#[test]
fn the_backup_and_the_restore_of_a_stopped_vm_survive_each_party() {
    let Some(mut cluster) = with_store(Layout::Local) else {
        return;
    };
    let written = cluster.run_once(VM, 0);
    for (seed, step) in (10..).zip(steps(&BACKUP_DISKS, &[Party::Worker, Party::Agent(0)])) {
        write_noise(&cluster, DATA, 5, seed);
        survive(&mut cluster, &format!("backup create {VM}"), step);
        assert_equal(&cluster, &newest(&cluster));
    }
    let contents = cluster.contents(VM);
    for step in steps(&[BEFORE_IMPORT, AFTER_IMPORT], &JOB) {
        cluster.write(ROOT, 1, 99);
        cluster.write(DATA, 8, 99);
        survive(&mut cluster, &format!("backup restore {VM}@latest --yes"), step);
        assert!(cluster.contents(VM) == contents, "{step:?}: the volumes differ");
    }
    cluster.boot(VM, written);
    cluster.at_most_one_runner.assert_clean();
}

#[test]
fn a_stalled_backup_does_not_block_a_drain() {
    let Some(cluster) = with_store(Layout::Shared) else {
        return;
    };
    let mut console = cluster.boot(VM, 0);
    let (source, _) = cluster.await_runs_exactly_once(VM);
    back_up(&cluster);
    let written = acknowledged(&cluster, &mut console, 1);
    let [_, _, before_send, _] = BACKUP_VMM;
    begin(&cluster, &format!("backup create {VM}"), before_send);
    cluster.run(&format!("host drain {}", host_name(source)));
    assert_ne!(cluster.await_runs_exactly_once(VM).0, source);

    // The next attempt is on the VM's new host.
    cluster.release(before_send);
    cluster.await_no_leftovers();
    let backups = list(&cluster);
    assert_eq!(backups.len(), 2, "{backups:?}");
    backups[0].assert_increment();
    assert_consistent(&cluster, &backups[0], written);
    assert_sound_at_the_end(&cluster, &mut console);
}
