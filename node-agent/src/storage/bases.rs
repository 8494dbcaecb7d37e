//! Bases: converted images, which later volumes from the same image are cloned from.
//!
//! A base is a cache that the controllers do not know. It never changes, and an import that finds none converts the image.
//! Hosts that convert an image at once each keep a base, so they need no agreement. [Ceph](super::ceph) has its own bases.
//!
//! In a folder with reflinks a base is `.bases/<key>.<host>`. It gets that name only when it is complete, and its modification
//! time is its last use. No volume depends on it, so it can be removed at any time:
//!
//! | when | by |
//! | --- | --- |
//! | the image was deleted or replaced | the host that made it, because other hosts may never have had the image |
//! | it was not used for [`UNUSED_MAX`] | any host |
//! | the pool has reached its reserve | any host |

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use drover_proto::Code;
use drover_proto::space::Space;
use parking_lot::Mutex;
use tokio::task::spawn_blocking;

use super::pools::Pool;
use crate::images::digests::Digests;
use crate::util::error_logger::ErrorLogger;
use crate::util::files::{create_private_folder, path_error, unless_missing};

/// The folder of the bases in a pool. Volume names never start with a dot.
pub(super) const FOLDER: &str = ".bases";
/// Time after which an unused base image is removed from a folder pool.
pub(super) const UNUSED_MAX: Duration = Duration::from_secs(7 * 24 * 3600);
/// Interval between scans for base images to remove.
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);
/// How often a waiting import polls for its lock.
const TURN_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The cache key of an image's base. Includes the file name, because its extension can determine the format.
pub(super) fn key(image: &str, digest: &str) -> String {
    blake3::hash(format!("{digest}/{image}").as_bytes()).to_hex()[..32].to_owned()
}

/// A lock that serializes this host's imports of one image into a pool, so that later imports reuse the base.
pub(super) struct Turn(String);

static TAKEN: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

impl Turn {
    /// Blocks until the lock is acquired; `None` if the wait was cancelled.
    pub(super) fn wait(pool: &str, key: &str, may_continue: &dyn Fn(u64) -> bool) -> Option<Self> {
        let name = format!("{pool}/{key}");
        while !TAKEN.lock().insert(name.clone()) {
            if !may_continue(0) {
                return None;
            }
            std::thread::sleep(TURN_POLL_INTERVAL);
        }
        Some(Self(name))
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        TAKEN.lock().remove(&self.0);
    }
}

/// The key, the host and the path of each base in the pool's folder, sorted.
fn list(pool: &Path) -> io::Result<BTreeSet<(String, String, PathBuf)>> {
    let mut bases = BTreeSet::new();
    let Some(entries) = unless_missing(fs::read_dir(pool.join(FOLDER)))? else {
        return Ok(bases);
    };
    for entry in entries {
        let entry = entry?;
        let name = entry.file_name();
        // Skip names with an empty key, such as `.nfs<number>`, which NFS gives to deleted files that are still open.
        if let Some((key, host)) = name.to_str().and_then(|name| name.split_once('.'))
            && !key.is_empty()
        {
            bases.insert((key.to_owned(), host.to_owned(), entry.path()));
        }
    }
    Ok(bases)
}

/// Opens a cached base image for `key`, and updates its last-use time.
pub(super) fn open(pool: &Path, key: &str) -> Option<File> {
    let bases = list(pool).ok()?;
    let (_, _, path) = bases.iter().find(|(other, ..)| other == key)?;
    let base = File::open(path).ok()?;
    // If this fails, the base only expires early.
    let _ = base.set_modified(SystemTime::now());
    Some(base)
}

/// Publishes the complete, synced file `temp` as this host's base image for `key`.
pub(super) fn add(pool: &Path, (key, host): (&str, &str), temp: &Path) -> io::Result<()> {
    let folder = pool.join(FOLDER);
    create_private_folder(&folder)?;
    fs::rename(temp, folder.join(format!("{key}.{host}")))
}

/// Removes the unwanted bases. `images` are the keys of this host's images.
pub(super) fn sweep(pool: &Path, host: &str, images: &BTreeSet<String>, now: SystemTime) -> io::Result<()> {
    for (key, maker, path) in list(pool)? {
        let remove_if_unwanted = || -> io::Result<()> {
            let unused = now.duration_since(fs::metadata(&path)?.modified()?);
            let is_unwanted = (maker == host && !images.contains(&key))
                || unused.is_ok_and(|unused| unused > UNUSED_MAX)
                || Space::of_folder(pool).is_some_and(|space| space.check(0).is_err());
            if is_unwanted {
                fs::remove_file(&path)
            } else {
                Ok(())
            }
        };
        unless_missing(remove_if_unwanted())?;
    }
    Ok(())
}

/// Periodically removes unneeded base images from the pool. Never returns.
pub(super) async fn clean(pool: Pool, host: String, digests: Arc<Digests>) {
    let mut errors = ErrorLogger::new("removing converted images");
    loop {
        tokio::time::sleep(SWEEP_INTERVAL).await;
        let (pool, host, digests) = (pool.clone(), host.clone(), digests.clone());
        let sweep_pool = move || {
            if !pool.folder.join(FOLDER).is_dir() {
                return Ok(());
            }
            let folder = pool.claim(Code::Internal)?;
            let images = digests.all().into_iter();
            let images: BTreeSet<String> = images.map(|(name, digest)| key(&name, &digest)).collect();
            sweep(folder, &host, &images, SystemTime::now()).map_err(path_error(Code::Internal, folder))
        };
        if let Ok(swept) = spawn_blocking(sweep_pool).await {
            errors.log(swept.as_ref().map(|_| ()));
        }
    }
}
