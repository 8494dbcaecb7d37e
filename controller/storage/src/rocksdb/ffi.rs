//! RocksDB's C interface (`rocksdb/c.h`), as far as [`super`] uses it; its comments say what each call does.
//!
//! Written by hand: generated bindings need libclang and fit only one version, while these declarations are the same in
//! every release from 7.8 to 11.8. `tests/storage/declarations.rs` compares them with the installed header.
#![allow(non_camel_case_types, reason = "the names of the header")]

use std::ffi::{c_char, c_int, c_uchar, c_void};

/// Links the library that this crate compiles.
#[cfg(feature = "bundled-rocksdb")]
use librocksdb_sys as _;

/// `rocksdb_point_in_time_recovery`
pub const POINT_IN_TIME_RECOVERY: c_int = 2;

/// Opaque types.
macro_rules! opaque {
    ($($name:ident)*) => {
        $(#[repr(C)]
        pub struct $name {
            _hidden: [u8; 0],
            _neither_send_nor_sync: std::marker::PhantomData<*mut u8>,
        })*
    };
}

opaque! {
    rocksdb_t
    rocksdb_options_t
    rocksdb_readoptions_t
    rocksdb_writeoptions_t
    rocksdb_writebatch_t
    rocksdb_iterator_t
    rocksdb_pinnableslice_t
    rocksdb_snapshot_t
}

// One declaration per line, without type aliases: the test parses them.
#[rustfmt::skip]
#[cfg_attr(not(feature = "bundled-rocksdb"), link(name = "rocksdb"))]
unsafe extern "C" {
    pub fn rocksdb_open(options: *const rocksdb_options_t, name: *const c_char, errptr: *mut *mut c_char) -> *mut rocksdb_t;
    pub fn rocksdb_close(db: *mut rocksdb_t);
    pub fn rocksdb_free(ptr: *mut c_void);

    pub safe fn rocksdb_options_create() -> *mut rocksdb_options_t;
    pub fn rocksdb_options_destroy(options: *mut rocksdb_options_t);
    pub fn rocksdb_options_set_create_if_missing(options: *mut rocksdb_options_t, on: c_uchar);
    pub fn rocksdb_options_set_manual_wal_flush(options: *mut rocksdb_options_t, on: c_uchar);
    pub fn rocksdb_options_set_wal_recovery_mode(options: *mut rocksdb_options_t, mode: c_int);
    pub fn rocksdb_options_set_paranoid_checks(options: *mut rocksdb_options_t, on: c_uchar);
    pub fn rocksdb_options_set_write_buffer_size(options: *mut rocksdb_options_t, bytes: usize);
    pub fn rocksdb_options_set_keep_log_file_num(options: *mut rocksdb_options_t, files: usize);
    pub fn rocksdb_options_set_max_log_file_size(options: *mut rocksdb_options_t, bytes: usize);

    pub fn rocksdb_get_latest_sequence_number(db: *mut rocksdb_t) -> u64;
    pub fn rocksdb_flush_wal(db: *mut rocksdb_t, sync: c_uchar, errptr: *mut *mut c_char);

    pub safe fn rocksdb_writeoptions_create() -> *mut rocksdb_writeoptions_t;
    pub fn rocksdb_writeoptions_destroy(options: *mut rocksdb_writeoptions_t);
    pub fn rocksdb_write(db: *mut rocksdb_t, options: *const rocksdb_writeoptions_t, batch: *mut rocksdb_writebatch_t, errptr: *mut *mut c_char);
    pub safe fn rocksdb_writebatch_create() -> *mut rocksdb_writebatch_t;
    pub fn rocksdb_writebatch_destroy(batch: *mut rocksdb_writebatch_t);
    pub fn rocksdb_writebatch_put(batch: *mut rocksdb_writebatch_t, key: *const c_char, klen: usize, val: *const c_char, vlen: usize);
    pub fn rocksdb_writebatch_delete(batch: *mut rocksdb_writebatch_t, key: *const c_char, klen: usize);
    pub fn rocksdb_writebatch_delete_range(batch: *mut rocksdb_writebatch_t, start: *const c_char, start_len: usize, end: *const c_char, end_len: usize);

    pub safe fn rocksdb_readoptions_create() -> *mut rocksdb_readoptions_t;
    pub fn rocksdb_readoptions_destroy(options: *mut rocksdb_readoptions_t);
    pub fn rocksdb_readoptions_set_snapshot(options: *mut rocksdb_readoptions_t, snapshot: *const rocksdb_snapshot_t);
    pub fn rocksdb_readoptions_set_iterate_upper_bound(options: *mut rocksdb_readoptions_t, key: *const c_char, keylen: usize);
    pub fn rocksdb_create_snapshot(db: *mut rocksdb_t) -> *const rocksdb_snapshot_t;
    pub fn rocksdb_release_snapshot(db: *mut rocksdb_t, snapshot: *const rocksdb_snapshot_t);

    pub fn rocksdb_get_pinned(db: *mut rocksdb_t, options: *const rocksdb_readoptions_t, key: *const c_char, keylen: usize, errptr: *mut *mut c_char) -> *mut rocksdb_pinnableslice_t;
    pub fn rocksdb_pinnableslice_value(value: *const rocksdb_pinnableslice_t, vlen: *mut usize) -> *const c_char;
    pub fn rocksdb_pinnableslice_destroy(value: *mut rocksdb_pinnableslice_t);

    pub fn rocksdb_create_iterator(db: *mut rocksdb_t, options: *const rocksdb_readoptions_t) -> *mut rocksdb_iterator_t;
    pub fn rocksdb_iter_destroy(iterator: *mut rocksdb_iterator_t);
    pub fn rocksdb_iter_seek(iterator: *mut rocksdb_iterator_t, key: *const c_char, keylen: usize);
    pub fn rocksdb_iter_next(iterator: *mut rocksdb_iterator_t);
    pub fn rocksdb_iter_valid(iterator: *const rocksdb_iterator_t) -> c_uchar;
    pub fn rocksdb_iter_key(iterator: *const rocksdb_iterator_t, klen: *mut usize) -> *const c_char;
    pub fn rocksdb_iter_value(iterator: *const rocksdb_iterator_t, vlen: *mut usize) -> *const c_char;
    pub fn rocksdb_iter_get_error(iterator: *const rocksdb_iterator_t, errptr: *mut *mut c_char);
}
