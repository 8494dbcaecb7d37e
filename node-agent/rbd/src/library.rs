//! The functions of librbd and librados that are used, declared as in `librbd.h` and `librados.h` of Ceph 16. No maintained
//! crate has them.
#![allow(unsafe_code)]

use std::ffi::{c_char, c_int, c_void};
use std::io;
use std::sync::OnceLock;

use libloading::Library;

/// The only library to load. librbd depends on librados, so the symbols of both are found through it.
const FILE: &str = "librbd.so.1";

/// An opaque handle to a Ceph cluster, pool, image or compound operation.
pub type Handle = *mut c_void;
type Text = *const c_char;
type Progress = extern "C" fn(u64, u64, *mut c_void) -> c_int;
type Completed = extern "C" fn(Handle, *mut c_void);
type Extent = extern "C" fn(u64, usize, c_int, *mut c_void) -> c_int;

/// `rbd_config_option_t`
#[repr(C)]
#[derive(Clone, Copy)]
pub struct ConfigOption {
    pub name: Text,
    pub value: Text,
    pub source: c_int,
}

/// `rbd_snap_info_t`
#[repr(C)]
#[derive(Clone, Copy)]
pub struct SnapshotInfo {
    pub id: u64,
    pub size: u64,
    pub name: Text,
}

/// `rbd_image_info_t`
#[repr(C)]
pub struct ImageInfo {
    pub size: u64,
    pub object_size: u64,
    /// Fields that are not used here.
    pub rest: [u64; 18],
}

/// `rbd_linked_image_spec_t`
#[repr(C)]
pub struct LinkedImage {
    pub pool_id: i64,
    pub pool_name: Text,
    pub namespace: Text,
    pub id: Text,
    pub name: Text,
    pub is_in_trash: bool,
}

/// `rbd_snap_spec_t`
#[repr(C)]
pub struct LinkedSnapshot {
    pub id: u64,
    pub namespace_type: c_int,
    pub name: Text,
}

/// `rbd_image_watcher_t`
#[repr(C)]
#[derive(Clone, Copy)]
pub struct Watcher {
    pub address: Text,
    pub id: i64,
    pub cookie: u64,
}

macro_rules! functions {
    ($($name:ident($($argument:ty),*) $(-> $result:ty)?;)*) => {
        /// The loaded functions.
        pub struct Functions {
            $(pub $name: unsafe extern "C" fn($($argument),*) $(-> $result)?,)*
        }

        fn load() -> Result<Functions, libloading::Error> {
            // SAFETY: the library's initializers have no preconditions, the types are those of its headers, and it is never
            // unloaded.
            unsafe {
                let library = std::mem::ManuallyDrop::new(Library::new(FILE)?);
                Ok(Functions { $($name: *library.get(stringify!($name).as_bytes())?,)* })
            }
        }
    };
}

functions! {
    rados_create2(*mut Handle, Text, Text, u64) -> c_int;
    rados_conf_read_file(Handle, Text) -> c_int;
    rados_conf_get(Handle, Text, *mut c_char, usize) -> c_int;
    rados_conf_set(Handle, Text, Text) -> c_int;
    rados_connect(Handle) -> c_int;
    rados_shutdown(Handle);
    rados_buffer_free(*mut c_char);
    rados_mon_command(Handle, *const Text, usize, Text, usize, *mut *mut c_char, *mut usize, *mut *mut c_char, *mut usize) -> c_int;
    rados_wait_for_latest_osdmap(Handle) -> c_int;
    rados_ioctx_create(Handle, Text, *mut Handle) -> c_int;
    rados_ioctx_create2(Handle, i64, *mut Handle) -> c_int;
    rados_ioctx_get_id(Handle) -> i64;
    rados_ioctx_set_namespace(Handle, Text);
    rados_ioctx_destroy(Handle);
    rados_set_pool_full_try(Handle);
    rados_getxattr(Handle, Text, Text, *mut c_char, usize) -> c_int;
    rados_read(Handle, Text, *mut c_char, usize, u64) -> c_int;
    rados_write_full(Handle, Text, Text, usize) -> c_int;
    rados_append(Handle, Text, Text, usize) -> c_int;
    rados_exec(Handle, Text, Text, Text, Text, usize, *mut c_char, usize) -> c_int;
    rados_remove(Handle, Text) -> c_int;
    rados_create_write_op() -> Handle;
    rados_release_write_op(Handle);
    rados_write_op_create(Handle, c_int, Text);
    rados_write_op_cmpxattr(Handle, Text, u8, Text, usize);
    rados_write_op_cmpext(Handle, Text, usize, u64, *mut c_int);
    rados_write_op_remove(Handle);
    rados_write_op_setxattr(Handle, Text, Text, usize);
    rados_write_op_exec(Handle, Text, Text, Text, usize, *mut c_int);
    rados_write_op_operate(Handle, Handle, Text, *mut libc::time_t, c_int) -> c_int;
    rbd_create2(Handle, Text, u64, u64, *mut c_int) -> c_int;
    rbd_rename(Handle, Text, Text) -> c_int;
    rbd_remove(Handle, Text) -> c_int;
    rbd_open(Handle, Text, *mut Handle, Text) -> c_int;
    rbd_open_read_only(Handle, Text, *mut Handle, Text) -> c_int;
    rbd_open_by_id_read_only(Handle, Text, *mut Handle, Text) -> c_int;
    rbd_close(Handle) -> c_int;
    rbd_config_image_list(Handle, *mut ConfigOption, *mut c_int) -> c_int;
    rbd_config_image_list_cleanup(*mut ConfigOption, c_int);
    rbd_config_pool_list(Handle, *mut ConfigOption, *mut c_int) -> c_int;
    rbd_config_pool_list_cleanup(*mut ConfigOption, c_int);
    rbd_stat(Handle, *mut ImageInfo, usize) -> c_int;
    rbd_get_stripe_count(Handle, *mut u64) -> c_int;
    rbd_get_data_pool_id(Handle) -> i64;
    rbd_get_size(Handle, *mut u64) -> c_int;
    rbd_get_features(Handle, *mut u64) -> c_int;
    rbd_resize2(Handle, u64, bool, Progress, *mut c_void) -> c_int;
    rbd_read(Handle, u64, usize, *mut c_char) -> isize;
    rbd_write(Handle, u64, usize, Text) -> isize;
    rbd_compare_and_write(Handle, u64, usize, Text, Text, *mut u64, c_int) -> isize;
    rbd_aio_create_completion(*mut c_void, Completed, *mut Handle) -> c_int;
    rbd_aio_read(Handle, u64, usize, *mut c_char, Handle) -> c_int;
    rbd_aio_write(Handle, u64, usize, Text, Handle) -> c_int;
    rbd_aio_get_return_value(Handle) -> isize;
    rbd_aio_release(Handle);
    rbd_write_zeroes(Handle, u64, usize, c_int, c_int) -> isize;
    rbd_discard(Handle, u64, u64) -> c_int;
    rbd_diff_iterate2(Handle, Text, u64, u64, u8, u8, Extent, *mut c_void) -> c_int;
    rbd_snap_create2(Handle, Text, u32, Progress, *mut c_void) -> c_int;
    rbd_snap_remove(Handle, Text) -> c_int;
    rbd_snap_list(Handle, *mut SnapshotInfo, *mut c_int) -> c_int;
    rbd_snap_list_end(*mut SnapshotInfo);
    rbd_snap_set_by_id(Handle, u64) -> c_int;
    rbd_get_parent(Handle, *mut LinkedImage, *mut LinkedSnapshot) -> c_int;
    rbd_linked_image_spec_cleanup(*mut LinkedImage);
    rbd_snap_spec_cleanup(*mut LinkedSnapshot);
    rbd_flatten_with_progress(Handle, Progress, *mut c_void) -> c_int;
    rbd_clone(Handle, Text, Text, Handle, Text, u64, *mut c_int) -> c_int;
    rbd_watchers_list(Handle, *mut Watcher, *mut usize) -> c_int;
    rbd_watchers_list_cleanup(*mut Watcher, usize);
    rbd_lock_acquire(Handle, c_int) -> c_int;
    rbd_lock_release(Handle) -> c_int;
    rbd_lock_get_owners(Handle, *mut c_int, *mut *mut c_char, *mut usize) -> c_int;
    rbd_lock_get_owners_cleanup(*mut *mut c_char, usize);
    rbd_lock_break(Handle, c_int, Text) -> c_int;
}

/// Loads the library once. A failure is not cached: the package may be installed meanwhile.
pub fn functions() -> io::Result<&'static Functions> {
    static LOADED: OnceLock<Functions> = OnceLock::new();
    if let Some(functions) = LOADED.get() {
        return Ok(functions);
    }
    let functions = load()
        .map_err(|error| io::Error::other(format!("{error}; install librbd1 16 or newer on this host")))?;
    Ok(LOADED.get_or_init(|| functions))
}
