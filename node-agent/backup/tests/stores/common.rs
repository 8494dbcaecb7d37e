//! Checks shared by all kinds of store.

use std::io;

use drover_backup::Timing;
use drover_backup::store::{self, FileKind, ListedFile, Store, sha256_hex};
use drover_backup::testing::{TestVm, sample};
use drover_proto::v1::worker_request::Work;
use drover_proto::v1::{
    BackupCredentials, BackupJobResult, BackupRetention, BackupStore, MaintainBackups, PolicyRetention,
    RepositoryAccess, StoreAccess, StoreFinding, VmBackup, WorkerCheckStore, WorkerMaintain,
};
use drover_proto::{ApiError, Code};

pub const USER: &str = "access-key";
/// A secret that needs escaping in a URL.
pub const SECRET: &str = "s3cr/et+@:key";
pub const REPOSITORY: &str = "vms/one/1";
pub const DAY_MS: u64 = 86_400_000;
pub const FIRST_DAY_MS: u64 = 1_700_000_000_000;

pub fn access(url: &str) -> StoreAccess {
    StoreAccess {
        store: Some(BackupStore {
            name: "far".to_owned(),
            url: url.to_owned(),
            ..BackupStore::default()
        }),
        credentials: Some(BackupCredentials {
            user: USER.to_owned(),
            secret: SECRET.to_owned(),
            region: String::new(),
        }),
        bandwidth_mib_s: 0,
    }
}

/// Stores a file under its hash, and returns the hash.
pub fn put(store: &dyn Store, kind: FileKind, content: &[u8]) -> Result<String, ApiError> {
    let name = sha256_hex(content);
    store.put(REPOSITORY, kind, &name, content.to_vec())?;
    Ok(name)
}

#[track_caller]
pub fn assert_fails<T>(outcome: Result<T, ApiError>, code: Code, words: &str) {
    let Err(error) = outcome else {
        panic!("it has succeeded, expected {code}");
    };
    assert!(error.code == code && error.message.contains(words), "{error}");
    for secret in [SECRET, USER, "X-Amz-"] {
        assert!(!error.message.contains(secret), "{error}");
    }
}

/// Exercises all operations on an empty store.
pub fn check_files(access: &StoreAccess) -> Result<(), ApiError> {
    let store = store::open(access)?;
    store.create("key-check/1")?;
    assert!(store.list_vms()?.is_empty());
    assert!(store.list(REPOSITORY, FileKind::Pack)?.is_empty());
    assert_eq!(store.get(REPOSITORY, FileKind::Config, "", 0..9)?, None);
    for _ in 0..2 {
        store.register_vm("one")?;
        store.create(REPOSITORY)?;
        store.put(REPOSITORY, FileKind::Config, "", b"first".to_vec())?;
    }
    let replaced = store.put(REPOSITORY, FileKind::Config, "", b"other".to_vec());
    assert_fails(replaced, Code::StoreRefused, "another repository");
    assert_eq!(store.list_vms()?, ["one"]);

    for kind in [
        FileKind::Key,
        FileKind::Lock,
        FileKind::Snapshot,
        FileKind::Index,
        FileKind::Pack,
    ] {
        let name = put(&*store, kind, b"0123456789")?;
        put(&*store, kind, b"0123456789")?;
        assert_eq!(
            store.list(REPOSITORY, kind)?,
            [ListedFile {
                name: name.clone(),
                bytes: 10
            }]
        );
        for (range, expected) in [
            (0..u64::MAX, "0123456789"),
            (2..5, "234"),
            (8..20, "89"),
            (10..20, ""),
            (3..3, ""),
        ] {
            assert_eq!(
                store.get(REPOSITORY, kind, &name, range)?,
                Some(expected.as_bytes().to_vec())
            );
        }
        for _ in 0..2 {
            store.delete(REPOSITORY, kind, &name)?;
        }
        assert_eq!(store.get(REPOSITORY, kind, &name, 0..9)?, None);
    }
    let large = sample(1, 5 << 20);
    let name = put(&*store, FileKind::Pack, &large)?;
    assert!(store.get(REPOSITORY, FileKind::Pack, &name, 0..6 << 20)? == Some(large));

    assert_fails(store.create("vms/../x"), Code::InvalidArgument, "vms/../x");
    assert_fails(
        store.delete(REPOSITORY, FileKind::Key, "../config"),
        Code::InvalidArgument,
        "../config",
    );
    Ok(())
}

/// Stores more files than one page of S3 lists, and returns their sorted names.
pub fn put_many(store: &dyn Store) -> Result<Vec<String>, ApiError> {
    store.create(REPOSITORY)?;
    let names = (0..1100_u32).map(|number| put(store, FileKind::Pack, &number.to_le_bytes()));
    let mut names = names.collect::<Result<Vec<_>, _>>()?;
    names.sort();
    Ok(names)
}

pub fn names(store: &dyn Store, repository: &str, kind: FileKind) -> Result<Vec<String>, ApiError> {
    Ok(store
        .list(repository, kind)?
        .into_iter()
        .map(|file| file.name)
        .collect())
}

/// The test disk's content on `day`. No two days share a block.
pub fn disk(day: u64) -> Vec<u8> {
    sample(100 + day, 512 << 10)
}

pub fn back_up(vm: &TestVm, day: u64) -> Result<VmBackup, ApiError> {
    vm.write_backup(&disk(day), "nightly", FIRST_DAY_MS + day * DAY_MS)
}

/// A maintenance job that keeps `daily` daily backups of the policy "nightly" and verifies all data.
pub fn keep_days(daily: u32) -> MaintainBackups {
    MaintainBackups {
        retention: vec![PolicyRetention {
            policy: "nightly".to_owned(),
            keep: Some(BackupRetention {
                daily,
                ..BackupRetention::default()
            }),
            time_zone: "Europe/Berlin".to_owned(),
        }],
        verify_part: 1,
        verify_parts: 1,
        time_ms: FIRST_DAY_MS + 100 * DAY_MS,
        ..MaintainBackups::default()
    }
}

pub fn maintenance(vm: &TestVm, work: MaintainBackups) -> Work {
    Work::Maintain(WorkerMaintain {
        repository: Some(vm.repository.clone()),
        work: Some(work),
    })
}

pub fn maintain(vm: &TestVm, work: MaintainBackups) -> Result<BackupJobResult, ApiError> {
    Ok(vm
        .run(maintenance(vm, work), io::empty())?
        .result
        .job
        .unwrap_or_default())
}

/// Prunes and verifies a VM's backups in an empty store, then takes another backup.
pub fn check_maintenance(access: &StoreAccess) -> Result<(), ApiError> {
    let (vm, store) = (TestVm::new(access.clone())?, store::open(access)?);
    let stored_bytes = || -> Result<u64, ApiError> {
        let packs = store.list(&format!("{}/1", vm.repository.folder), FileKind::Pack)?;
        Ok(packs.iter().map(|pack| pack.bytes).sum())
    };
    let manual = vm.write_backup(&disk(9), "", FIRST_DAY_MS - DAY_MS)?;
    let backups = (0..4)
        .map(|day| back_up(&vm, day))
        .collect::<Result<Vec<_>, _>>()?;
    let before = stored_bytes()?;

    let work = MaintainBackups {
        verified_backup: backups[1].id.clone(),
        last_good_backup: backups[2].id.clone(),
        ..keep_days(1)
    };
    assert_eq!(maintain(&vm, work)?.deleted, 1);
    let work = MaintainBackups {
        verified_backup: backups[1].id.clone(),
        ..keep_days(1)
    };
    let result = maintain(&vm, work)?;
    assert_eq!((result.deleted, &result.newest_backup), (1, &backups[3].id));
    assert!(stored_bytes()? < before * 3 / 4);
    assert_eq!(vm.list()?.backups.len(), 3);
    let next = back_up(&vm, 4)?;
    for (backup, day) in [(&manual, 9), (&backups[1], 1), (&backups[3], 3), (&next, 4)] {
        assert!(vm.read_backup(backup)? == disk(day), "day {day}");
    }
    Ok(())
}

/// Tests the store with the key of [`TestVm`].
pub fn check_store(access: &StoreAccess, create: bool) -> Result<Vec<StoreFinding>, ApiError> {
    let repository = |folder: &str| RepositoryAccess {
        folder: folder.to_owned(),
        password: "5".repeat(64),
    };
    let work = WorkerCheckStore {
        key_check: Some(repository("key-check")),
        trial: Some(repository("checks/leader")),
        create,
    };
    let vm = TestVm {
        store: access.clone(),
        repository: RepositoryAccess::default(),
        timing: Timing::default(),
    };
    Ok(vm.run(Work::CheckStore(work), io::empty())?.result.findings)
}

/// Asserts that the test of the store finds no problem. Returns the names of its checks.
#[track_caller]
pub fn passed_checks(access: &StoreAccess, create: bool) -> String {
    let findings = check_store(access, create).unwrap();
    assert!(
        findings.iter().all(|finding| finding.problem.is_none()),
        "{findings:?}"
    );
    let names: Vec<_> = findings.into_iter().map(|finding| finding.check).collect();
    names.join(" ")
}
