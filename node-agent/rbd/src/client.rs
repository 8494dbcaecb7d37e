//! Safe wrappers for a Ceph pool, its RADOS objects and its RBD images.
#![allow(unsafe_code)]

mod adoption;
mod directory;
mod holes;
mod layers;
mod layout;
mod monitors;
mod removal;
mod rename;
mod snapshots;
mod space;
mod tracking;
mod transfer;

use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::ptr::{null, null_mut};
use std::time::Duration;

use drover_failpoints::seeded_bug;
use serde::{Deserialize, Serialize};
use tracing::info;

pub use self::holes::Holes;
pub use self::layout::Layout;
pub use self::monitors::{Key, Monitors, Reply};
pub use self::snapshots::Reader;
pub(crate) use self::space::is_full;
pub(crate) use self::transfer::Transfer;
use crate::library::{ConfigOption, Functions, Handle, Watcher, functions};

/// How long a fenced client stays blocklisted. Must exceed the longest time for which a host could be paused.
const BLOCKLIST_DURATION: Duration = Duration::from_secs(10 * 365 * 24 * 3600);
/// Layering, exclusive lock, object map, fast diff and deep flatten. Fencing needs the lock, whatever the site's default is.
const FEATURES: u64 = 0x3d;
/// `RBD_LOCK_MODE_EXCLUSIVE`: the lock is not handed to another client that asks for it.
const LOCK_EXCLUSIVE: c_int = 0;
/// `LIBRADOS_CREATE_EXCLUSIVE`
const CREATE_EXCLUSIVE: c_int = 1;
/// `LIBRADOS_CMPXATTR_OP_EQ`
const COMPARE_EQUAL: u8 = 1;
/// The extended attribute that holds an object's value, and its greatest length.
const VALUE: &CStr = c"value";
const VALUE_BYTES_MAX: usize = 256;

/// How to reach a pool. Contains no key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// Path of Ceph's configuration file.
    pub conf: String,
    /// Path of the keyring.
    pub keyring: String,
    /// The Ceph user, without `client.`.
    pub user: String,
    /// The pool's name in Ceph.
    pub rbd_pool: String,
}

/// Converts a Ceph return value, which is a negative errno on failure, to a result.
fn check(result: impl TryInto<i64>) -> io::Result<usize> {
    let result = result.try_into().unwrap_or(i64::MAX);
    let errno = || i32::try_from(-result).unwrap_or(libc::EIO);
    usize::try_from(result).map_err(|_| io::Error::from_raw_os_error(errno()))
}

/// Replaces the message of `error`. Keeps only the kind `TimedOut`, because callers would take `NotFound` for a missing image.
fn explained(error: &io::Error, message: String) -> io::Error {
    match error.kind() {
        ErrorKind::TimedOut => io::Error::new(ErrorKind::TimedOut, message),
        _ => io::Error::other(message),
    }
}

/// A connection to one pool.
pub struct Pool {
    ceph: &'static Functions,
    monitors: Monitors,
    io: Handle,
    settings: Settings,
    layout: Layout,
    timeout: Option<Duration>,
    /// How long the clients that this one fences stay blocklisted.
    pub(crate) blocklist_duration: Duration,
}

// SAFETY: librados allows concurrent calls with one cluster and one I/O context.
unsafe impl Sync for Pool {}

impl Pool {
    /// Connects. A disk's writer passes no `timeout`, and its later calls wait for Ceph indefinitely. Image management
    /// passes a timeout, which may be zero for no limit.
    ///
    /// # Errors
    /// Each error states the problem and its remedy. The kind is `TimedOut` if Ceph has not answered.
    pub fn connect(settings: &Settings, layout: &Layout, timeout: Option<Duration>) -> io::Result<Self> {
        Self::connect_with(settings, layout, timeout, timeout.is_none())
    }

    /// Opens a second connection to the pool, configured to be able to break locks.
    pub(crate) fn connect_for_fencing(&self) -> io::Result<Self> {
        let mut pool = Self::connect_with(&self.settings, &self.layout, self.timeout, true)?;
        pool.blocklist_duration = self.blocklist_duration;
        Ok(pool)
    }

    pub(crate) fn connect_with(
        settings: &Settings,
        layout: &Layout,
        timeout: Option<Duration>,
        fences: bool,
    ) -> io::Result<Self> {
        let Settings {
            conf,
            keyring,
            user,
            rbd_pool,
        } = settings;
        let ceph = functions()?;
        let (key, limit) = (Key::File(keyring), timeout.unwrap_or_default());
        let configure = |monitors: &Monitors| Self::configure(monitors, layout, fences);
        let mut pool = Self {
            ceph,
            monitors: Monitors::connect_with(conf, user, key, limit, configure)?,
            io: null_mut(),
            settings: settings.clone(),
            layout: layout.clone(),
            timeout,
            blocklist_duration: BLOCKLIST_DURATION,
        };
        let name = CString::new(&**rbd_pool)?;
        // SAFETY: the handle is connected, and the string is terminated.
        check(unsafe { (ceph.rados_ioctx_create)(pool.monitors.cluster, name.as_ptr(), &mut pool.io) })
            .map_err(|error| {
                explained(
                    &error,
                    format!("Ceph pool {rbd_pool}: {error}; see `ceph osd pool ls`"),
                )
            })?;
        pool.prepare(pool.io)?;
        Ok(pool)
    }

    /// Sets up a new I/O context of this connection.
    fn prepare(&self, io: Handle) -> io::Result<()> {
        let namespace = CString::new(&*self.layout.namespace)?;
        // SAFETY: the handle is valid and not shared yet, and the string is terminated.
        unsafe {
            (self.ceph.rados_ioctx_set_namespace)(io, namespace.as_ptr());
            // Without this flag, all changes to a full pool block, even those that remove data or release a lock.
            (self.ceph.rados_set_pool_full_try)(io);
        }
        Ok(())
    }

    fn configure(monitors: &Monitors, layout: &Layout, fences: bool) -> io::Result<()> {
        // librbd breaks a lost client's lock on demand, even on a clone's parent, and by default blocklists the client
        // for only an hour. So set a long expiry. Ceph 16 then fails to break the lock instead, which is also safe.
        let blocklist_seconds = if fences { 0 } else { BLOCKLIST_DURATION.as_secs() }.to_string();
        let options = [
            ("rbd_blocklist_expire_seconds", blocklist_seconds.as_str()),
            // With clone format 2, a snapshot can be removed while it has clones, and is freed with its last clone.
            ("rbd_default_clone_format", "2"),
            ("rbd_move_to_trash_on_remove", "false"),
            ("rbd_move_parent_to_trash_on_remove", "false"),
            // Disable caching, so that acknowledged writes are durable and no host reads stale data after a migration.
            ("rbd_cache", "false"),
            ("rbd_plugins", ""),
            // Disable copy-on-read, because it makes a read of a clone take the lock without fencing.
            ("rbd_clone_copy_on_read", "false"),
            // Avoids a thread switch per request. A call then blocks at librados' limit of 100 MiB in flight.
            ("rbd_non_blocking_aio", "false"),
            (
                "rbd_blocklist_on_break_lock",
                if seeded_bug("no-blocklist") {
                    "false"
                } else {
                    "true"
                },
            ),
            // An operation forwarded to the lock's owner is resent after this time, in case the owner has exited.
            ("rbd_request_timed_out_seconds", "5"),
        ];
        let data_pool = Some(layout.data_pool.as_str()).filter(|name| !name.is_empty());
        let data_pool = data_pool.map(|name| (layout::DATA_POOL_OPTION, name));
        monitors.set_options(options.into_iter().chain(data_pool))
    }

    /// Fences the image's lock owner if it is disconnected. If that client still serves a VM, the VMM reconnects.
    fn fence_lost_owner(&self, name: &str) -> io::Result<()> {
        let Some(image) = self.open(name, true)? else {
            return Ok(());
        };
        let Some(owner) = image.lock_owner()? else {
            return Ok(());
        };
        image.fence_if_lost(name, &owner).map(drop)
    }

    /// Blocklists the client at `address` for `duration`, and waits for the updated OSD map.
    pub(crate) fn blocklist(&self, address: &str, duration: Duration) -> io::Result<()> {
        let command = serde_json::json!({
            "prefix": "osd blocklist", "blocklistop": "add", "addr": address, "expire": duration.as_secs_f64(),
        });
        self.command(&command)?;
        // SAFETY: the handle is valid.
        check(unsafe { (self.ceph.rados_wait_for_latest_osdmap)(self.monitors.cluster) }).map(drop)
    }

    /// The value of an object; `None` if it does not exist.
    pub(crate) fn value(&self, object: &str) -> io::Result<Option<String>> {
        let (object, mut value) = (CString::new(object)?, [0_u8; VALUE_BYTES_MAX]);
        // SAFETY: the strings are terminated, and the buffer has the given length.
        let read = unsafe {
            (self.ceph.rados_getxattr)(
                self.io,
                object.as_ptr(),
                VALUE.as_ptr(),
                value.as_mut_ptr().cast(),
                value.len(),
            )
        };
        match check(read) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            read => Ok(Some(String::from_utf8_lossy(&value[..read?]).into_owned())),
        }
    }

    /// Compare-and-swap: sets the value of `object` to `new` if it equals `old`. Returns whether it was set.
    pub(crate) fn swap_value(&self, object: &str, old: Option<&str>, new: &str) -> io::Result<bool> {
        let (ceph, object) = (self.ceph, CString::new(object)?);
        // SAFETY: the operation is released once, after its use; names are terminated, and values have the given lengths.
        let result = unsafe {
            let operation = (ceph.rados_create_write_op)();
            match old {
                None => (ceph.rados_write_op_create)(operation, CREATE_EXCLUSIVE, null()),
                Some(old) => (ceph.rados_write_op_cmpxattr)(
                    operation,
                    VALUE.as_ptr(),
                    COMPARE_EQUAL,
                    old.as_ptr().cast(),
                    old.len(),
                ),
            }
            (ceph.rados_write_op_setxattr)(operation, VALUE.as_ptr(), new.as_ptr().cast(), new.len());
            let result = (ceph.rados_write_op_operate)(operation, self.io, object.as_ptr(), null_mut(), 0);
            (ceph.rados_release_write_op)(operation);
            result
        };
        match -result {
            libc::EEXIST | libc::ECANCELED => Ok(false),
            _ => check(result).map(|_| true),
        }
    }

    pub(crate) fn remove_object(&self, object: &str) -> io::Result<()> {
        let object = CString::new(object)?;
        // SAFETY: the handle is valid, and the string is terminated.
        unless_missing(check(unsafe {
            (self.ceph.rados_remove)(self.io, object.as_ptr())
        }))
    }

    /// Creates a thin image; fails with `AlreadyExists` if there is one.
    pub fn create(&self, name: &str, bytes: u64) -> io::Result<()> {
        self.create_trash();
        let (name, mut default_order) = (CString::new(name)?, 0);
        // SAFETY: the handle is valid, and the string is terminated.
        check(unsafe { (self.ceph.rbd_create2)(self.io, name.as_ptr(), bytes, FEATURES, &mut default_order) })
            .map(drop)
    }

    /// Opens an image, without its lock; `None` if it does not exist.
    pub fn open(&self, name: &str, writable: bool) -> io::Result<Option<Image<'_>>> {
        let open = if writable {
            self.ceph.rbd_open
        } else {
            self.ceph.rbd_open_read_only
        };
        let (name, mut handle) = (CString::new(name)?, null_mut());
        // SAFETY: the handle is valid, the string is terminated, and null selects no snapshot.
        match check(unsafe { open(self.io, name.as_ptr(), &mut handle, null()) }) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            opened => opened.map(|_| Some(Image { pool: self, handle })),
        }
    }
}

extern "C" fn ignore_progress(_: u64, _: u64, _: *mut c_void) -> c_int {
    0
}

fn unless_missing(result: io::Result<usize>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        if !self.io.is_null() {
            // SAFETY: the handle is released once, and no image is open: images borrow the pool.
            unsafe { (self.ceph.rados_ioctx_destroy)(self.io) };
        }
    }
}

/// An open image. Offsets and lengths are bytes.
pub struct Image<'a> {
    pub(crate) pool: &'a Pool,
    handle: Handle,
}

// SAFETY: librbd allows concurrent calls with one image.
unsafe impl Sync for Image<'_> {}

impl Image<'_> {
    /// The image size in bytes.
    pub fn bytes(&self) -> io::Result<u64> {
        let mut bytes = 0;
        // SAFETY: the handle is valid.
        check(unsafe { (self.pool.ceph.rbd_get_size)(self.handle, &mut bytes) }).map(|_| bytes)
    }

    /// Grows the image to at least this size. Acquires its lock without fencing.
    pub fn grow(&self, bytes: u64) -> io::Result<()> {
        if self.bytes()? >= bytes {
            return Ok(());
        }
        // SAFETY: the handle is valid, and the callback uses no argument.
        check(unsafe { (self.pool.ceph.rbd_resize2)(self.handle, bytes, false, ignore_progress, null_mut()) })
            .map(drop)
    }

    /// Reads into `out` from offset `at`. Pads with zeros beyond the image's end, because images grow only before a write.
    pub fn read(&self, out: &mut [u8], at: u64) -> io::Result<()> {
        let inside = usize::try_from(self.bytes()?.saturating_sub(at)).unwrap_or(usize::MAX);
        let (out, beyond) = out.split_at_mut(inside.min(out.len()));
        beyond.fill(0);
        if out.is_empty() {
            return Ok(());
        }
        // SAFETY: the buffer has the given length.
        let read = unsafe { (self.pool.ceph.rbd_read)(self.handle, at, out.len(), out.as_mut_ptr().cast()) };
        complete(read, out.len())
    }

    /// Writes durably.
    pub fn write(&self, data: &[u8], at: u64) -> io::Result<()> {
        // SAFETY: the buffer has the given length.
        let written =
            unsafe { (self.pool.ceph.rbd_write)(self.handle, at, data.len(), data.as_ptr().cast()) };
        complete(written, data.len())
    }

    pub(crate) fn write_zeroes(&self, at: u64, len: u32) -> io::Result<()> {
        // SAFETY: the handle is valid.
        check(unsafe { (self.pool.ceph.rbd_write_zeroes)(self.handle, at, len as usize, 0, 0) }).map(drop)
    }

    pub(crate) fn discard(&self, at: u64, len: u32) -> io::Result<()> {
        // SAFETY: the handle is valid.
        check(unsafe { (self.pool.ceph.rbd_discard)(self.handle, at, len.into()) }).map(drop)
    }

    /// The parts of `range` that may contain data, sorted.
    pub fn extents(&self, range: Range<u64>) -> io::Result<Vec<Range<u64>>> {
        self.differences(range, true, false)
    }

    /// Lists the extents that may hold data. `whole_objects` is much faster, but relies on the object map.
    fn differences(
        &self,
        range: Range<u64>,
        with_ancestors: bool,
        whole_objects: bool,
    ) -> io::Result<Vec<Range<u64>>> {
        extern "C" fn collect(at: u64, len: usize, exists: c_int, extents: *mut c_void) -> c_int {
            if exists != 0 {
                // SAFETY: `extents` points to the vector below, and librbd calls this on the calling thread.
                unsafe { &mut *extents.cast::<Vec<Range<u64>>>() }.push(at..at + len as u64);
            }
            0
        }
        let mut extents: Vec<Range<u64>> = Vec::new();
        let (len, argument) = (range.end - range.start, (&raw mut extents).cast());
        // SAFETY: the vector outlives the call.
        check(unsafe {
            (self.pool.ceph.rbd_diff_iterate2)(
                self.handle,
                null(),
                range.start,
                len,
                with_ancestors.into(),
                whole_objects.into(),
                collect,
                argument,
            )
        })?;
        extents.sort_by_key(|extent| extent.start);
        Ok(extents)
    }

    /// Fails if the settings of the Ceph pool or of the image turn a cache or copy-on-read on again.
    pub fn check_options(&self) -> io::Result<()> {
        let ceph = self.pool.ceph;
        let options = list_options(
            self.handle,
            ceph.rbd_config_image_list,
            ceph.rbd_config_image_list_cleanup,
        )?;
        let is_unsafe = |(name, value): &&(String, String)| match name.as_str() {
            "rbd_cache" | "rbd_clone_copy_on_read" => !matches!(value.as_str(), "false" | "0"),
            "rbd_plugins" => !value.is_empty(),
            _ => false,
        };
        options.iter().find(is_unsafe).map_or(Ok(()), |(name, _)| {
            Err(io::Error::other(format!(
                "Ceph's option {name} is set for the pool or the image, and could lose writes; remove it by `rbd config`"
            )))
        })
    }

    /// The address of the client that has the lock. The image must be open for writing.
    pub fn lock_owner(&self) -> io::Result<Option<String>> {
        let (mut mode, mut owner, mut count) = (0, null_mut(), 1);
        // SAFETY: there is room for one owner, which is a terminated string until it is freed.
        unsafe {
            match check((self.pool.ceph.rbd_lock_get_owners)(
                self.handle,
                &mut mode,
                &mut owner,
                &mut count,
            )) {
                Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
                found => found?,
            };
            let address = (count > 0).then(|| text(owner));
            (self.pool.ceph.rbd_lock_get_owners_cleanup)(&mut owner, count);
            Ok(address)
        }
    }

    /// The addresses of the clients that have the image open for writing. Ceph drops a client after 30 s of silence.
    pub fn watchers(&self) -> io::Result<Vec<String>> {
        let (ceph, mut count) = (self.pool.ceph, 8);
        let empty = Watcher {
            address: null(),
            id: 0,
            cookie: 0,
        };
        loop {
            let mut watchers = vec![empty; count];
            // SAFETY: there is room for `count` watchers, whose addresses are terminated strings until they are freed.
            unsafe {
                let result = (ceph.rbd_watchers_list)(self.handle, watchers.as_mut_ptr(), &mut count);
                // On `ERANGE`, `count` holds the required capacity.
                if result != -libc::ERANGE {
                    check(result)?;
                    let addresses = watchers[..count]
                        .iter()
                        .map(|watcher| text(watcher.address))
                        .collect();
                    (ceph.rbd_watchers_list_cleanup)(watchers.as_mut_ptr(), count);
                    return Ok(addresses);
                }
            }
        }
    }

    pub(crate) fn lock(&self) -> io::Result<()> {
        // SAFETY: the handle is valid.
        check(unsafe { (self.pool.ceph.rbd_lock_acquire)(self.handle, LOCK_EXCLUSIVE) }).map(drop)
    }

    pub(crate) fn unlock(&self) -> io::Result<()> {
        // SAFETY: the handle is valid.
        check(unsafe { (self.pool.ceph.rbd_lock_release)(self.handle) }).map(drop)
    }

    /// Fences `owner` if it has the lock and is disconnected. Returns false if it is still connected.
    pub(crate) fn fence_if_lost(&self, name: &str, owner: &str) -> io::Result<bool> {
        if self.watchers()?.iter().any(|watcher| watcher == owner) {
            return Ok(false);
        }
        // Recheck the owner: a client that has since released the lock and exited is not a watcher either.
        if self.lock_owner()?.as_deref() == Some(owner) {
            let fencing = self.pool.connect_for_fencing()?;
            if let Some(image) = fencing.open(name, true)? {
                image.fence(name, owner)?;
            }
        }
        Ok(true)
    }

    /// Blocklists the owner of the lock, and breaks the lock.
    pub(crate) fn fence(&self, name: &str, owner: &str) -> io::Result<()> {
        info!(image = name, owner, "fencing the previous writer");
        if !seeded_bug("no-blocklist") {
            let duration = self.pool.blocklist_duration;
            self.pool.blocklist(owner, duration).map_err(|error| {
                explained(
                    &error,
                    format!("cannot blocklist {owner}: {error}; the Ceph user needs mon 'profile rbd'"),
                )
            })?;
        }
        self.break_lock(owner)
    }

    /// Breaks the lock held by `owner`. Succeeds if the image is unlocked, and fails if another client holds the lock.
    pub(crate) fn break_lock(&self, owner: &str) -> io::Result<()> {
        let owner = CString::new(owner)?;
        // SAFETY: the handle is valid, and the string is terminated.
        unless_missing(check(unsafe {
            (self.pool.ceph.rbd_lock_break)(self.handle, LOCK_EXCLUSIVE, owner.as_ptr())
        }))
    }
}

/// Lists the options of an image or a pool. `list` and `cleanup` are librbd's functions for that kind of `handle`.
fn list_options(
    handle: Handle,
    list: unsafe extern "C" fn(Handle, *mut ConfigOption, *mut c_int) -> c_int,
    cleanup: unsafe extern "C" fn(*mut ConfigOption, c_int),
) -> io::Result<Vec<(String, String)>> {
    let mut count = 0;
    let empty = ConfigOption {
        name: null(),
        value: null(),
        source: 0,
    };
    loop {
        let mut options = vec![empty; check(count)?];
        // SAFETY: there is room for `count` options, whose strings are terminated until they are freed.
        unsafe {
            let result = list(handle, options.as_mut_ptr(), &mut count);
            // On `ERANGE`, `count` holds the required capacity.
            if result != -libc::ERANGE {
                check(result)?;
                let filled = check(count)?.min(options.len());
                let texts = options[..filled]
                    .iter()
                    .map(|option| (text(option.name), text(option.value)))
                    .collect();
                cleanup(options.as_mut_ptr(), count);
                return Ok(texts);
            }
        }
    }
}

/// A string in Ceph's encoding.
fn encode(text: &str) -> Vec<u8> {
    [&(text.len() as u32).to_le_bytes(), text.as_bytes()].concat()
}

/// # Safety
/// `string` must be terminated.
unsafe fn text(string: *const c_char) -> String {
    // SAFETY: the caller guarantees that the string is terminated.
    unsafe { CStr::from_ptr(string) }.to_string_lossy().into_owned()
}

fn complete(result: isize, len: usize) -> io::Result<()> {
    match check(result)? == len {
        true => Ok(()),
        false => Err(ErrorKind::UnexpectedEof.into()),
    }
}

impl Drop for Image<'_> {
    fn drop(&mut self) {
        // SAFETY: the handle is closed once. Without a cache, an error loses nothing.
        unsafe { (self.pool.ceph.rbd_close)(self.handle) };
    }
}
