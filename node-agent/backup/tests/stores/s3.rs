//! Tests the S3 store against SeaweedFS.

use std::sync::atomic::Ordering;
use std::sync::mpsc;
use std::time::Duration;

use drover_backup::store::{self, FileKind};
use drover_backup::testing::TestVm;
use drover_capabilities::{Capability, require, reserved_addr};
use drover_proto::v1::{StoreAccess, UndeleteCursor};
use drover_proto::{ApiError, Code};

use crate::common::{
    REPOSITORY, access, assert_fails, back_up, check_files, check_maintenance, disk, names, put, put_many,
};
use crate::servers::{Server, locked_hours, scripted, throttle};

/// Repeats `undelete` until it is complete. Returns the recovered files of each call, or the failure of a file.
fn undelete(access: &StoreAccess, limit: Duration) -> Result<Vec<u64>, ApiError> {
    let (mut cursor, mut files) = (UndeleteCursor::default(), Vec::new());
    loop {
        let part = store::undelete(access, limit, &mut cursor)?;
        files.push(part.files);
        if !part.incomplete {
            return cursor
                .failure
                .map_or(Ok(files), |why| Err(ApiError::reported(&why.code, &why)));
        }
    }
}

#[test]
fn files_are_stored_listed_and_deleted() {
    if require(&[Capability::S3Server]) {
        let (_server, access) = Server::s3(0);
        check_files(&access).unwrap();
    }
}

#[test]
fn backups_under_object_lock_are_pruned_and_verified() {
    if require(&[Capability::S3Server, Capability::Restic]) {
        let (_server, access) = Server::s3(1);
        check_maintenance(&access).unwrap();
    }
}

#[test]
fn throttled_requests_are_retried_and_listings_read_all_pages() {
    if !require(&[Capability::S3Server]) {
        return;
    }
    let (server, _) = Server::s3(0);
    let (proxy, connections) = throttle(server.addr, &[503, 429, 500, 400]);
    let store = store::open(&access(&format!("s3:http://{proxy}/vms"))).unwrap();
    let stored = put_many(&*store).unwrap();
    assert_eq!(names(&*store, REPOSITORY, FileKind::Pack).unwrap(), stored);
    let connections = connections.load(Ordering::Relaxed);
    assert!((5..20).contains(&connections), "{connections} connections");
}

#[test]
fn s3_configuration_errors_explain_the_fix() {
    if !require(&[Capability::S3Server]) {
        return;
    }
    let (server, right) = Server::s3(0);
    let missing = store::open(&access(&format!("s3:http://{}/missing", server.addr))).unwrap();
    let config = missing.get(REPOSITORY, FileKind::Config, "", 0..1);
    assert_fails(config, Code::StoreRefused, "create the bucket");

    let mut wrong = right.clone();
    wrong.credentials.get_or_insert_default().secret.push('x');
    assert_fails(
        store::open(&wrong).unwrap().list_vms(),
        Code::StoreRefused,
        "secret key",
    );

    let mut locked = right;
    locked.store.get_or_insert_default().object_lock_days = 1;
    let stored = put(&*store::open(&locked).unwrap(), FileKind::Pack, b"pack");
    assert_fails(stored, Code::StoreRefused, "Object Lock");
}

#[test]
fn a_server_that_does_not_listen_is_unreachable() {
    let store = store::open(&access(&format!("s3:http://{}/vms", reserved_addr()))).unwrap();
    assert_fails(store.list_vms(), Code::StoreUnreachable, "does not answer");
}

#[test]
fn object_locks_are_set_and_never_shortened() {
    if !require(&[Capability::S3Server]) {
        return;
    }
    let (server, mut access) = Server::s3(2);
    let store = store::open(&access).unwrap();
    let index = put(&*store, FileKind::Index, b"index").unwrap();
    let lock = put(&*store, FileKind::Lock, b"lock").unwrap();
    let hours = || locked_hours(&server, &format!("{REPOSITORY}/index/{index}")).unwrap();
    assert!((47..=72).contains(&hours()));
    for days in [10, 1] {
        access.store.get_or_insert_default().object_lock_days = days;
        store::renew_object_lock(&access, "vms/one", 0).unwrap();
        assert!((239..=312).contains(&hours()));
    }
    assert_eq!(locked_hours(&server, &format!("{REPOSITORY}/locks/{lock}")), None);
}

#[test]
fn deleted_and_overwritten_backups_are_recovered() {
    if !require(&[Capability::S3Server]) {
        return;
    }
    let (_server, access) = Server::s3(1);
    let (vm, store) = (
        TestVm::new(access.clone()).unwrap(),
        store::open(&access).unwrap(),
    );
    let backup = back_up(&vm, 0).unwrap();
    let repository = format!("{}/1", vm.repository.folder);
    store::renew_object_lock(&access, &vm.repository.folder, 0).unwrap();
    store.delete(&repository, FileKind::Config, "").unwrap();
    store
        .put(&repository, FileKind::Config, "", b"junk".to_vec())
        .unwrap();
    let mut lost = 1;
    for kind in [FileKind::Key, FileKind::Snapshot, FileKind::Index, FileKind::Pack] {
        for name in names(&*store, &repository, kind).unwrap() {
            if matches!(kind, FileKind::Pack | FileKind::Index) {
                store.put(&repository, kind, &name, b"junk".to_vec()).unwrap();
            }
            if kind != FileKind::Index {
                store.delete(&repository, kind, &name).unwrap();
            }
            lost += 1;
        }
    }
    assert!(vm.read_backup(&backup).is_err());

    let calls = undelete(&access, Duration::ZERO).unwrap();
    assert_eq!((calls.iter().sum::<u64>(), calls.iter().max()), (lost, Some(&1)));
    assert_eq!(undelete(&access, Duration::MAX).unwrap(), [0]);
    assert!(vm.read_backup(&backup).unwrap() == disk(0));
    assert_eq!(back_up(&vm, 1).unwrap().generation, 1);
}

#[test]
fn recovery_reads_all_pages_of_versions() {
    if !require(&[Capability::S3Server]) {
        return;
    }
    let (_server, access) = Server::s3(1);
    let store = store::open(&access).unwrap();
    let stored = put_many(&*store).unwrap();
    // The first page ends between the delete marker and the version of the second deleted pack.
    for name in [&stored[1], &stored[998], &stored[1099]] {
        store.delete(REPOSITORY, FileKind::Pack, name).unwrap();
    }
    assert_eq!(undelete(&access, Duration::MAX).unwrap(), [3]);
    // With a zero time limit, a call ends after one page, even if that page has nothing to recover.
    store.delete(REPOSITORY, FileKind::Pack, &stored[1099]).unwrap();
    assert_eq!(undelete(&access, Duration::ZERO).unwrap(), [0, 0, 1]);
    assert_eq!(names(&*store, REPOSITORY, FileKind::Pack).unwrap(), stored);
}

#[test]
fn undelete_continues_past_rejected_and_heavily_versioned_files() {
    let [refused, junk, deleted] = ["a", "b", "c"].map(|digit| digit.repeat(64));
    let entry = |tag: &str, name: &str, version: u32| {
        format!(
            "<{tag}><Key>{REPOSITORY}/index/{name}</Key><VersionId>v{version}</VersionId><Size>4</Size>\
             <IsLatest>{}</IsLatest></{tag}>",
            version == 0
        )
    };
    let mut listing = String::from("<ListVersionsResult>");
    listing.extend((0..2).map(|version| entry("Version", &refused, version)));
    listing.extend((0..200).map(|version| entry("Version", &junk, version)));
    listing.extend([entry("DeleteMarker", &deleted, 0), entry("Version", &deleted, 1)]);
    listing += "</ListVersionsResult>";
    let (sender, requests) = mpsc::channel();
    let server = scripted(move |request| {
        sender.send(request.to_owned()).unwrap();
        if request.contains(&refused) {
            (403, "<Error><Code>AccessDenied</Code></Error>".to_owned())
        } else if request.contains("/index/") {
            (200, "junk".to_owned())
        } else {
            (200, listing.clone())
        }
    });
    let outcome = undelete(&access(&format!("s3:http://{server}/vms")), Duration::MAX);
    assert_fails(outcome, Code::StoreRefused, "AccessDenied");
    let requests: Vec<String> = requests.try_iter().collect();
    assert!(requests.len() < 10, "{} requests", requests.len());
    let last = requests.last().unwrap();
    assert!(last.starts_with("DELETE") && last.contains(&deleted), "{last}");
}

#[test]
fn recovery_skips_a_file_with_too_many_versions_for_one_call() {
    let [endless, deleted] = ["a", "b"].map(|digit| format!("{REPOSITORY}/index/{}", digit.repeat(64)));
    let entry = |tag: &str, key: &str| format!("<{tag}><Key>{key}</Key><Size>4</Size></{tag}>");
    let (sender, requests) = mpsc::channel();
    let server = scripted(move |request| {
        sender.send(request.to_owned()).unwrap();
        let page = if request.contains("key-marker") && !request.contains("version-id-marker") {
            entry("DeleteMarker", &deleted) + &entry("Version", &deleted)
        } else {
            format!(
                "{}<IsTruncated>true</IsTruncated><NextKeyMarker>{endless}</NextKeyMarker>\
                 <NextVersionIdMarker>v</NextVersionIdMarker>",
                entry("Version", &endless)
            )
        };
        (200, format!("<ListVersionsResult>{page}</ListVersionsResult>"))
    });
    let failure = undelete(&access(&format!("s3:http://{server}/vms")), Duration::ZERO).unwrap_err();
    assert!(failure.message.contains("too many versions"), "{failure}");
    assert!(requests.try_iter().last().unwrap().starts_with("DELETE"));
}

#[test]
fn renewal_touches_no_backup_while_object_lock_is_unproven() {
    let (sender, requests) = mpsc::channel();
    let server = scripted(move |request| {
        sender.send(request.to_owned()).unwrap();
        let is_question = request.starts_with("GET") && request.contains("object-lock");
        (if is_question { 403 } else { 200 }, String::new())
    });
    let mut access = access(&format!("s3:http://{server}/vms"));
    access.store.get_or_insert_default().object_lock_days = 30;
    assert_fails(
        store::renew_object_lock(&access, "vms/one", 0),
        Code::StoreUnsuitable,
        "no versions",
    );
    for request in requests.try_iter() {
        assert!(
            request.starts_with("GET") || request.contains("/checks/"),
            "{request}"
        );
    }
}

#[test]
fn a_listing_of_a_missing_prefix_is_empty() {
    let server = scripted(|_| (404, "<Error><Code>NoSuchKey</Code></Error>".to_owned()));
    let store = store::open(&access(&format!("s3:http://{server}/vms"))).unwrap();
    assert!(store.list(REPOSITORY, FileKind::Lock).unwrap().is_empty());
}
