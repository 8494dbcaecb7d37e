//! Tests repository locking between restic and `drover-backup`.

use std::fs;
use std::time::Duration;

use aes256ctr_poly1305aes::Aes256CtrPoly1305Aes;
use aes256ctr_poly1305aes::aead::AeadInPlace;
use base64::prelude::{BASE64_STANDARD, Engine};
use drover_backup::testing::{sample, whole_stream};
use drover_backup::{catalog, store};
use drover_capabilities::{Capability, require};
use drover_proto::Code;
use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};

use crate::common::{BLOCK, Fixture, SEGMENT, before_end};

/// Writes the lock of a process on another machine.
fn lock_elsewhere(fixture: &Fixture, exclusive: bool, age_minutes: i64) {
    let key: Value = serde_json::from_slice(&fixture.run_restic("--no-lock cat masterkey")).unwrap();
    let parts = [&key["encrypt"], &key["mac"]["k"], &key["mac"]["r"]];
    let key = parts
        .map(|part| BASE64_STANDARD.decode(part.as_str().unwrap()).unwrap())
        .concat();
    let time = (Timestamp::now() - SignedDuration::from_mins(age_minutes)).to_string();
    let lock = json!({"time": time, "exclusive": exclusive, "hostname": "far\u{1b}[2J", "pid": 7});
    let (nonce, mut text) = ([1; 16], lock.to_string().into_bytes());
    let cipher = Aes256CtrPoly1305Aes::new(key[..].into());
    let tag = cipher
        .encrypt_in_place_detached(&nonce.into(), &[], &mut text)
        .unwrap();
    let file = [&nonce[..], &text, &tag].concat();
    fs::write(
        fixture.repository().join("locks").join(store::sha256_hex(&file)),
        file,
    )
    .unwrap();
}

#[test]
fn refreshed_backup_lock_blocks_restic_prune() {
    if !require(&[Capability::Restic]) {
        return;
    }
    let (mut fixture, disk) = (Fixture::new(), sample(1, 4 * BLOCK));
    fixture.vm.timing.lock.refresh = Duration::from_secs(1);
    let prune = || {
        let first = fixture.files("locks");
        while fixture.files("locks").iter().any(|lock| first.contains(lock)) {
            std::thread::sleep(Duration::from_millis(10));
        }
        let output = fixture.restic("prune").output().unwrap();
        assert!(
            String::from_utf8_lossy(&output.stderr).contains("already locked"),
            "{output:?}"
        );
    };
    let backup = fixture
        .take(before_end(&whole_stream(&disk), prune))
        .unwrap()
        .backup();
    fixture.assert_restores(&backup, &disk);
}

#[test]
fn forced_prune_fails_only_the_backup_in_progress() {
    if !require(&[Capability::Restic]) {
        return;
    }
    let (fixture, old, disk) = (Fixture::new(), sample(1, BLOCK), sample(2, 4 * SEGMENT));
    let earlier = fixture.vm.write_backup(&old, "", 1).unwrap();
    let prune = || {
        while fixture.files("data").len() < 3 {
            std::thread::sleep(Duration::from_millis(10));
        }
        fixture.run_restic("unlock --remove-all");
        fixture.run_restic("prune");
    };
    let error = fixture.take(before_end(&whole_stream(&disk), prune)).unwrap_err();
    assert_eq!(error.code, Code::BackupInterrupted);
    let retry = fixture.vm.write_backup(&disk, "", 2).unwrap();
    fixture.run_restic("check --read-data");
    fixture.assert_restores(&earlier, &old);
    fixture.assert_restores(&retry, &disk);
    assert_eq!(fixture.vm.list().unwrap().backups, [retry, earlier]);
}

#[test]
fn only_stale_and_unreadable_shared_locks_are_removed() {
    if !require(&[Capability::Restic]) {
        return;
    }
    let fixture = Fixture::new();
    fixture.vm.write_backup(&[1], "", 1).unwrap();
    lock_elsewhere(&fixture, false, 20);
    lock_elsewhere(&fixture, false, -20);
    let fresh = fixture.files("locks");
    lock_elsewhere(&fixture, false, 31);
    lock_elsewhere(&fixture, false, -24 * 60);
    fs::write(fixture.repository().join("locks").join("0".repeat(64)), "").unwrap();
    catalog::remove_stale_locks(
        &store::open(&fixture.vm.store).unwrap(),
        &fixture.vm.repository,
        1,
    )
    .unwrap();
    assert_eq!(fixture.files("locks"), fresh);
}

#[test]
fn an_exclusive_lock_refuses_jobs_but_not_listings() {
    if !require(&[Capability::Restic]) {
        return;
    }
    let mut fixture = Fixture::new();
    fixture.vm.timing.lock.wait = Duration::ZERO;
    let backup = fixture.vm.write_backup(&[1], "", 1).unwrap();
    lock_elsewhere(&fixture, true, 1);
    for error in [
        fixture.vm.write_backup(&[2], "", 2).unwrap_err(),
        fixture.vm.read_backup(&backup).unwrap_err(),
    ] {
        assert_eq!(error.code, Code::RepositoryLocked);
        assert!(error.message.contains("process 7 on far?[2J"), "{error}");
    }
    assert_eq!(fixture.vm.list().unwrap().backups, [backup]);
    assert_eq!(fixture.files("locks").len(), 1);
}

#[test]
fn stale_exclusive_lock_does_not_block_backup_or_restore() {
    if !require(&[Capability::Restic]) {
        return;
    }
    let fixture = Fixture::new();
    let backup = fixture.vm.write_backup(&[1], "", 1).unwrap();
    lock_elsewhere(&fixture, true, 31);
    assert_eq!(fixture.vm.read_backup(&backup).unwrap(), [1]);
    assert_eq!(fixture.vm.write_backup(&[2], "", 2).unwrap().generation, 2);
    assert_eq!(fixture.files("locks").len(), 1);
}
