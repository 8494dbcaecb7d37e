//! A function that the `rocksdb` crate refers to and RocksDB 7.8 lacks. The build script enables this module only if the
//! library does not have it.
//!
//! The crate wraps many more functions that old libraries lack, but the linker discards the wrappers that nothing uses.
#![allow(unsafe_code, reason = "the linker needs the function's C name")]

/// The destructor of `rocksdb::Options` calls this only if a write buffer manager was set, which the store never does.
// SAFETY: no other symbol has this name; see above.
#[unsafe(no_mangle)]
extern "C" fn rocksdb_write_buffer_manager_destroy(_manager: *mut std::ffi::c_void) {
    unreachable!("this RocksDB cannot create a write buffer manager");
}
