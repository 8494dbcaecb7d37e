//! Tests the REST store against `rclone serve restic`.

use drover_backup::store::{self, FileKind};
use drover_backup::testing::{TestVm, sample};
use drover_capabilities::{Capability, require, reserved_addr};
use drover_proto::Code;
use drover_proto::v1::MaintainBackups;

use crate::common::{
    REPOSITORY, access, assert_fails, back_up, check_files, check_maintenance, keep_days, maintain, names,
    put, put_many,
};
use crate::servers::{Server, scripted};

#[test]
fn files_are_stored_listed_and_deleted() {
    if require(&[Capability::Rclone]) {
        let (_server, access) = Server::rest(&[]);
        check_files(&access).unwrap();
    }
}

#[test]
fn backups_are_pruned_and_verified() {
    if require(&[Capability::Rclone, Capability::Restic]) {
        let (_server, access) = Server::rest(&[]);
        check_maintenance(&access).unwrap();
    }
}

#[test]
fn many_files_are_listed() {
    if require(&[Capability::Rclone]) {
        let (_server, access) = Server::rest(&[]);
        let store = store::open(&access).unwrap();
        let stored = put_many(&*store).unwrap();
        assert_eq!(names(&*store, REPOSITORY, FileKind::Pack).unwrap(), stored);
    }
}

#[test]
fn append_only_server_allows_reupload_but_no_modification() {
    if !require(&[Capability::Rclone]) {
        return;
    }
    let (_server, access) = Server::rest(&["--append-only"]);
    let store = store::open(&access).unwrap();
    store.create(REPOSITORY).unwrap();
    let name = put(&*store, FileKind::Pack, b"pack").unwrap();
    put(&*store, FileKind::Pack, b"pack").unwrap();
    let replaced = store.put(REPOSITORY, FileKind::Pack, &name, b"junk".to_vec());
    assert_fails(replaced, Code::StoreRefused, "403");
    assert_fails(
        store.delete(REPOSITORY, FileKind::Pack, &name),
        Code::StoreRefused,
        "append-only",
    );
    // The server rejects the repeated large upload before it completes.
    for _ in 0..2 {
        put(&*store, FileKind::Pack, &sample(1, 16 << 20)).unwrap();
    }
}

#[test]
fn an_append_only_store_is_verified_but_not_pruned() {
    if !require(&[Capability::Rclone, Capability::Restic]) {
        return;
    }
    let (_server, mut access) = Server::rest(&["--append-only"]);
    access.store.get_or_insert_default().append_only = true;
    let vm = TestVm::new(access).unwrap();
    let backups = [0, 1].map(|day| back_up(&vm, day).unwrap());
    let result = maintain(&vm, keep_days(1)).unwrap();
    assert_eq!((result.deleted, &result.newest_backup), (0, &backups[1].id));
    let work = MaintainBackups {
        delete: vec![backups[0].id.clone()],
        ..MaintainBackups::default()
    };
    assert_fails(maintain(&vm, work), Code::StoreRefused, "append-only");
    assert_eq!(vm.list().unwrap().backups.len(), 2);
}

#[test]
fn a_wrong_password_is_refused() {
    if require(&[Capability::Rclone]) {
        let (_server, mut access) = Server::rest(&[]);
        access.credentials.get_or_insert_default().secret.push('x');
        assert_fails(
            store::open(&access).unwrap().list_vms(),
            Code::StoreRefused,
            "credentials",
        );
    }
}

#[test]
fn a_server_that_does_not_listen_is_unreachable() {
    let store = store::open(&access(&format!("rest:http://{}", reserved_addr()))).unwrap();
    assert_fails(store.list_vms(), Code::StoreUnreachable, "does not answer");
}

#[test]
fn backup_fails_if_the_server_storage_is_unexpectedly_empty() {
    if !require(&[Capability::Rclone]) {
        return;
    }
    let [(_first, used), (_second, empty)] = [Server::rest(&[]), Server::rest(&[])];
    let mut vm = TestVm::new(used).unwrap();
    vm.store = empty;
    assert_fails(back_up(&vm, 0), Code::StoreRefused, "mounted");
    assert!(store::open(&vm.store).unwrap().list_vms().unwrap().is_empty());
}

#[test]
fn a_listing_of_version_1_gets_its_sizes() {
    let server = scripted(|request| {
        let listing = format!("[{:?}]", "a".repeat(64));
        (
            200,
            if request.contains("/data/ ") {
                listing
            } else {
                "pack".to_owned()
            },
        )
    });
    let store = store::open(&access(&format!("rest:http://{server}"))).unwrap();
    let files = store.list(REPOSITORY, FileKind::Pack).unwrap();
    assert_eq!((files.len(), files[0].bytes), (1, 4));
}
