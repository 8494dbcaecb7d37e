//! Tests what retention, expiry and pruning must never delete.

use std::fs;
use std::process::Command;

use drover_capabilities::{Capability, require};
use drover_proto::v1::BackupHealth;
use nix::sched::{CloneFlags, unshare};

use crate::site::{Site, TODAY, below, flip, keep_one, prune_damaged, survey, verify};

#[test]
fn protection_survives_the_loss_of_its_mark_or_of_the_cluster() {
    if !require(&[Capability::Restic]) {
        return;
    }
    let mut site = Site::new(3);
    let id = site.id(0);
    site.succeed(|work| work.protect.push(id.clone()));
    fs::remove_dir_all(site.folder.path().join("protected")).unwrap();
    assert_eq!(site.succeed(keep_one), 1);

    site.health = BackupHealth::default();
    assert_eq!(site.succeed(keep_one), 0);
    assert_eq!(site.fail(|work| work.delete.push(id.clone())), "backup_protected");
    assert_eq!(site.restorable(), [0, 2]);

    site.succeed(|work| work.unprotect.push(id.clone()));
    assert_eq!(site.succeed(keep_one), 1);
    assert_eq!(site.fail(|work| work.protect.push(id)), "backup_not_found");
    assert!(site.health.missing.is_empty() && site.health.protected.is_empty());
}

#[test]
fn unreadable_marks_stop_all_deletion() {
    let mut site = Site::new(2);
    fs::write(site.folder.path().join("protected"), "not a folder").unwrap();
    assert_eq!(site.fail(keep_one), "store_refused");
    assert_eq!(site.restorable(), [0, 1]);
}

#[test]
fn a_damaged_backup_displaces_no_intact_one() {
    let mut site = Site::new(3);
    for pack in &site.packs[1..] {
        fs::remove_file(pack).unwrap();
    }
    assert_eq!(site.succeed(keep_one), 0);
    site.back_up(&[9]);
    assert_eq!(site.succeed(keep_one), 3);
    assert!(site.health.damaged.is_empty() && !site.packs[0].exists());
    assert_eq!(site.restorable(), [3]);
}

#[test]
fn deleting_damaged_backups_spares_repaired_protected_and_unreported_ones() {
    if !require(&[Capability::Restic]) {
        return;
    }
    let mut site = Site::new(4);
    let id = site.id(1);
    site.succeed(|work| work.protect.push(id));
    for pack in &site.packs[..3] {
        flip(pack, 40);
    }
    assert_eq!(site.fail(verify), "backup_damaged");
    flip(&site.packs[0], 40);
    fs::remove_file(&site.packs[3]).unwrap();
    assert_eq!(site.succeed(prune_damaged), 1);
    assert_eq!(site.days(&site.health.damaged), [1, 3]);
    assert_eq!(site.restorable(), [0]);
}

#[test]
fn the_data_of_a_missing_backup_stays_until_the_loss_is_accepted() {
    if !require(&[Capability::Restic]) {
        return;
    }
    let mut site = Site::new(3);
    let snapshot = site.snapshot(0);
    let content = fs::read(&snapshot).unwrap();
    fs::remove_file(&snapshot).unwrap();
    assert_eq!(site.succeed(keep_one), 1);
    assert_eq!(site.fail(|work| work.prune = true), "backup_damaged");
    fs::write(&snapshot, content).unwrap();
    site.succeed(survey);
    assert!(site.health.missing.is_empty());
    assert_eq!(site.restorable(), [0, 2]);

    let before = site.health.usage.unwrap().stored_bytes;
    fs::remove_file(&snapshot).unwrap();
    // The user has not been told of this loss yet.
    assert_eq!(site.fail(prune_damaged), "backup_damaged");
    site.succeed(prune_damaged);
    assert!(site.health.missing.is_empty());
    assert!((1..before / 2).contains(&site.health.usage.unwrap().stored_bytes));
}

#[test]
fn deleting_damaged_backups_spares_the_data_of_a_protected_missing_one() {
    let mut site = Site::new(2);
    let (id, snapshot) = (site.id(0), site.snapshot(0));
    site.succeed(|work| work.protect.push(id));
    let content = fs::read(&snapshot).unwrap();
    fs::remove_file(&snapshot).unwrap();
    site.succeed(survey);
    assert_eq!(site.fail(prune_damaged), "backup_damaged");
    fs::write(&snapshot, content).unwrap();
    assert_eq!(site.restorable(), [0, 1]);
}

#[test]
fn a_backup_that_inherits_known_damage_displaces_no_intact_one() {
    if !require(&[Capability::Restic]) {
        return;
    }
    let mut site = Site::new(2);
    flip(&site.packs[1], 40);
    site.settings().read_only = Some(true);
    assert_eq!(site.fail(verify), "backup_damaged");
    site.settings().read_only = None;
    assert_eq!(site.back_up(&[2]), 1);
    assert_eq!(site.succeed(keep_one), 0);
    assert_eq!(site.days(&site.health.damaged), [1, 2]);
    assert_eq!(site.back_up(&[2]), 2);
    assert_eq!(site.restorable(), [0, 3]);
}

#[test]
fn restic_does_not_prune_beside_a_lost_copy_of_a_block() {
    let mut site = Site::new(2);
    site.back_up(&[1, 3]);
    site.back_up(&[1, 4]);
    fs::remove_file(&site.packs[0]).unwrap();
    assert_eq!(site.succeed(keep_one), 3);
    assert!(site.health.damaged.is_empty() && site.packs[2].exists());
    assert_eq!(site.restorable(), [3]);
}

#[test]
fn backups_expire_only_if_the_store_confirms_their_age() {
    if !require(&[Capability::Restic]) {
        return;
    }
    let expire = |site: &mut Site, through, days| {
        let id = site.id(through);
        site.settings().expire_deleted_days = Some(days);
        site.succeed(|work| (work.expire_through, work.last_good_backup) = (id.clone(), id))
    };
    let mut site = Site::new(3);
    let id = site.id(0);
    site.succeed(|work| work.protect.push(id));
    assert_eq!(expire(&mut site, 2, 0), 0, "expiry is off");
    assert_eq!(expire(&mut site, 1, 30), 0, "there is a newer backup");
    assert_eq!(expire(&mut site, 2, TODAY - 1), 0, "the backup is too young");
    assert_eq!(expire(&mut site, 2, TODAY - 2), 2);
    assert_eq!(site.restorable(), [0]);

    let mut site = Site::new(2);
    flip(&site.snapshot(1), 40);
    assert_eq!(expire(&mut site, 0, 30), 0, "an unreadable backup may be newer");
}

#[test]
fn a_store_without_a_free_byte_is_pruned() {
    if !require(&[Capability::Restic, Capability::Namespaces]) {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().to_str().unwrap().to_owned();
    let run = |program, arguments: &[&str]| {
        assert!(Command::new(program).args(arguments).status().unwrap().success());
    };
    // Only this thread, and the threads and processes that it starts, see the mount.
    unshare(CloneFlags::CLONE_NEWNS).unwrap();
    run("mount", &["--make-rprivate", "/"]);
    run("mount", &["-t", "tmpfs", "-o", "size=1m", "tmpfs", &path]);
    let mut site = Site::at(folder, 4);
    let filled = fs::write(site.folder.path().join("filler"), vec![1; 1 << 20]);
    let result = site.run(|work| {
        keep_one(work);
        verify(work);
    });
    let generation = result
        .as_ref()
        .is_ok_and(|result| result.failure.is_none())
        .then(|| site.back_up(&[9]));
    let restorable = site.restorable();
    run("umount", &["--lazy", &path]);
    assert!(filled.is_err());
    assert_eq!((generation, restorable), (Some(1), vec![3, 4]), "{result:?}");
}

#[test]
fn a_backup_whose_index_is_lost_with_all_its_packs_displaces_no_intact_one() {
    let mut site = Site::new(1);
    let repository = site.snapshot(0).ancestors().nth(2).unwrap().to_owned();
    let before = below(&repository);
    site.back_up(&[2]);
    for added in &below(&repository) - &before {
        if added.is_file() && added != site.snapshot(1) {
            fs::remove_file(added).unwrap();
        }
    }
    assert_eq!(site.succeed(keep_one), 0);
    assert_eq!(site.days(&site.health.damaged), [1]);
    assert_eq!(site.restorable(), [0]);
}
