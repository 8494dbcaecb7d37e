//! Stores written by older versions must open, whichever RocksDB release either version was linked with.
//!
//! `../stores/rocksdb-7.8` holds the files that [`fill`] left in version 0.1.0 with RocksDB 7.8, as after a crash.

use std::fs;
use std::path::Path;

use drover_storage::{Entry, LogStore, OnDurable, RaftSnapshot, RocksStore, StorageError};
use tempfile::TempDir;

/// Runs a write and waits until it is durable.
fn durable(write: impl FnOnce(OnDurable)) -> Result<(), StorageError> {
    let (done, wait) = std::sync::mpsc::channel();
    write(Box::new(move |result| done.send(result).unwrap()));
    wait.recv().expect("every write is reported")
}

fn entries(from: u64, to: u64) -> Vec<Entry> {
    let entry = |index: u64| Entry {
        index,
        bytes: format!("entry {index} ").repeat(3).into_bytes(),
    };
    (from..to).map(entry).collect()
}

fn snapshot() -> RaftSnapshot {
    RaftSnapshot {
        meta: b"through 9".to_vec(),
        data: (0..=255).cycle().take(3000).collect(),
    }
}

/// Fills a new store with data in both a table and the write-ahead log, and copies its files to `crashed`.
fn fill(folder: &Path, crashed: &Path) {
    let store = RocksStore::open(folder).unwrap();
    durable(|done| store.save_vote(b"term 1", done)).unwrap();
    durable(|done| store.append(&entries(0, 30), done)).unwrap();
    durable(|done| store.save_snapshot(&snapshot(), done)).unwrap();
    durable(|done| store.purge(9, b"mark 9", done)).unwrap();
    drop(store);
    // Reopening flushes the write-ahead log to a table.
    let store = RocksStore::open(folder).unwrap();
    durable(|done| store.truncate(25, done)).unwrap();
    durable(|done| store.append(&entries(25, 40), done)).unwrap();
    store.save_committed(Some(b"39")).unwrap();
    durable(|done| store.save_vote(b"term 2", done)).unwrap();
    copy(folder, crashed);
}

fn copy(from: &Path, to: &Path) {
    for file in fs::read_dir(from).unwrap() {
        let file = file.unwrap();
        fs::copy(file.path(), to.join(file.file_name())).unwrap();
    }
}

fn check(folder: &Path) {
    let store = RocksStore::open(folder).unwrap();
    assert_eq!(store.vote().unwrap().as_deref(), Some(&b"term 2"[..]));
    assert_eq!(store.committed().unwrap().as_deref(), Some(&b"39"[..]));
    assert_eq!(store.purged().unwrap().as_deref(), Some(&b"mark 9"[..]));
    assert_eq!(store.snapshot().unwrap(), Some(snapshot()));
    assert_eq!(store.read(0..u64::MAX, usize::MAX).unwrap(), entries(10, 40));
    durable(|done| store.append(&entries(40, 41), done)).unwrap();
    drop(store);
    let store = RocksStore::open(folder).unwrap();
    assert_eq!(store.read(0..u64::MAX, usize::MAX).unwrap(), entries(10, 41));
}

#[test]
fn store_from_rocksdb_7_8_opens_and_accepts_writes() {
    let folder = TempDir::new().unwrap();
    copy(Path::new("tests/stores/rocksdb-7.8"), folder.path());
    check(folder.path());
}

#[test]
fn freshly_filled_store_matches_the_old_fixture() {
    let (folder, crashed) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    fill(folder.path(), crashed.path());
    check(crashed.path());
}
