//! Snapshots on Ceph. For the snapshot `s7`, after the cluster's prefix:
//!
//! | name | content | created |
//! | --- | --- | --- |
//! | `snapshot_s7` | the index: the names of the volumes' images, one per line | first, by the agent |
//! | `<volume>.<content>@s7` | a volume in this pool, as an RBD snapshot | by the disk's process, which has the lock; of a stopped VM by the agent |
//! | `snapshot_s7.<file>` | memory, state, manifest, and copies of volumes in other pools | last, from the [staged](super::staging) files |
//!
//! A restored volume is a clone of its RBD snapshot. A clone with too many ancestors also gets a [pin](PIN), which makes its
//! disk's process flatten it. Every step can be repeated, by any host.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use drover_proto::fd_passing::{SNAPSHOT_MANIFEST, SNAPSHOT_MEMORY, SNAPSHOT_STATE};
use drover_proto::v1::{Snapshot, Volume};
use drover_rbd::{PIN, Pool};

use super::images::{self, ImageContent};
use super::{CephPool, staging};
use crate::config::Config;
use crate::host::copy;
use crate::storage::backend::kept_volumes;
use crate::storage::content::{Content, Sink};
use crate::storage::snapshots;
use crate::util::files::remove_if_present;

/// Name prefix of a snapshot's index image. It cannot clash with volume names, which have no underscore.
const INDEX: &str = "snapshot_";
/// Name suffix of an image whose removal is deferred.
pub(super) const REMOVED: &str = ".removed";
/// Maximum number of ancestors before a clone is flattened. Each ancestor slows down reads and occupies space.
const ANCESTORS_MAX: usize = 4;

/// The two possible names of a volume's image: the normal name, and the name while its removal is deferred.
pub(super) fn names_of(image: &str) -> [String; 2] {
    [image.to_owned(), format!("{image}{REMOVED}")]
}

fn is_too_deep(pool: &Pool, image: &str) -> io::Result<bool> {
    let image = pool.open(image, false)?.ok_or(ErrorKind::NotFound)?;
    Ok(image.ancestors()?.len() > ANCESTORS_MAX)
}

fn missing(name: &str) -> io::Error {
    io::Error::new(ErrorKind::NotFound, format!("{name} is missing in Ceph"))
}

impl CephPool {
    pub(super) fn index(&self, id: &str) -> String {
        format!("{}{INDEX}{id}", self.prefix)
    }

    /// The id of the snapshot to which an index or a file belongs.
    pub(super) fn snapshot_of<'a>(&self, image: &'a str) -> Option<&'a str> {
        image
            .strip_prefix(&self.prefix)?
            .strip_prefix(INDEX)?
            .split('.')
            .next()
    }

    /// The highest snapshot number in the pool.
    pub(super) fn last_snapshot(&self) -> io::Result<u64> {
        let images = self.connect()?.find_images(&self.index(""))?;
        let number = |(image, _): &(String, String)| self.snapshot_of(image)?.strip_prefix('s')?.parse().ok();
        Ok(images.iter().filter_map(number).max().unwrap_or(0))
    }

    /// Creates the snapshot's index, and the local staging folder that the VMM writes to.
    pub(super) fn stage(&self, config: &Config, snapshot: &Snapshot) -> io::Result<PathBuf> {
        let folder = staging::create(config, &snapshot.id, snapshot.memory_bytes())?;
        self.create_index(config, snapshot).map(|()| folder)
    }

    /// Creates the index unless it exists.
    pub(super) fn create_index(&self, config: &Config, snapshot: &Snapshot) -> io::Result<()> {
        let line = |(_, volume): (u32, &Volume)| self.image_of(volume) + "\n";
        let (pool, text) = (
            self.connect()?,
            kept_volumes(snapshot).map(line).collect::<String>() + "\n",
        );
        images::create_once(&pool, &self.index(&snapshot.id), &config.name, |part| {
            images::write(&pool, part, text.len() as u64, |sink| sink(text.as_bytes(), 0))
        })
    }

    /// Copies the staged files to Ceph.
    pub(super) fn upload(&self, config: &Config, id: &str) -> io::Result<()> {
        let folder = snapshots::folder(&config.data_dir, &config.cluster_id, id)?;
        let (pool, index) = (self.connect_for_upload()?, self.index(id));
        let upload = || {
            for entry in fs::read_dir(&folder)? {
                let entry = entry?;
                let (mut file, name) = (File::open(entry.path())?, entry.file_name());
                // A disk-only snapshot has empty memory and state files.
                if file.bytes()? == 0 {
                    continue;
                }
                images::create_once(
                    &pool,
                    &format!("{index}.{}", name.display()),
                    &config.name,
                    |part| {
                        images::write(&pool, part, file.bytes()?, |sink| {
                            // Stop if the staged file disappears, which means that the snapshot was cancelled.
                            file.read_all(u64::MAX, &|data, at| {
                                entry.metadata().and_then(|_| sink(data, at))
                            })
                        })
                    },
                )?;
            }
            Ok(())
        };
        let uploaded = upload();
        if pool.open(&index, false)?.is_none() {
            // Another host has removed the snapshot meanwhile.
            return self.collect(&pool).and(Err(missing(&index)));
        }
        uploaded
    }

    /// Whether a file of a snapshot is complete.
    pub(super) fn has_file(&self, id: &str, name: &str) -> io::Result<bool> {
        let (pool, image) = (self.connect()?, format!("{}.{name}", self.index(id)));
        let exists = pool.open(&image, false)?.is_some();
        Ok(exists)
    }

    /// Creates a file of a snapshot that moves into this pool, unless it exists. A moved snapshot's index lists no volumes.
    pub(super) fn write_file(
        &self,
        config: &Config,
        (id, name): (&str, &str),
        bytes: u64,
        fill: impl FnOnce(Sink<'_>) -> io::Result<()>,
    ) -> io::Result<()> {
        let (pool, index) = (self.connect_for_copy()?, self.index(id));
        images::create_once(&pool, &index, &config.name, |part| {
            images::write(&pool, part, 1, |sink| sink(b"\n", 0))
        })?;
        images::create_once(&pool, &format!("{index}.{name}"), &config.name, |part| {
            images::write(&pool, part, bytes, fill)
        })
    }

    /// Downloads the snapshot files that the VMM needs from Ceph into the restore's local staging folder.
    pub(super) fn download(
        &self,
        config: &Config,
        snapshot: &Snapshot,
        restore: u64,
        may_continue: &dyn Fn(u64) -> bool,
    ) -> io::Result<PathBuf> {
        let folder = staging::create(config, &staging::restore_id(restore), snapshot.memory_bytes())?;
        let check = |at| may_continue(at).then_some(()).ok_or_else(copy::stopped);
        for name in [SNAPSHOT_MANIFEST, SNAPSHOT_STATE, SNAPSHOT_MEMORY] {
            let image = format!("{}.{name}", self.index(&snapshot.id));
            let mut content = ImageContent::open(self.connect_for_copy()?, &[(&image, None)])?
                .ok_or_else(|| missing(&image))?;
            check(0)?;
            let file = replace_file(&folder.join(name))?;
            file.set_len(content.bytes()?)?;
            let writer = copy::GuardedWriter::default();
            content.read_all(u64::MAX, &|data, at| {
                check(at).and_then(|()| writer.write(&file, data, at))
            })?;
        }
        Ok(folder)
    }

    /// Opens the snapshot's copy of the disk in `slot`.
    pub(super) fn open_disk(&self, id: &str, slot: u32, then: &Volume) -> io::Result<Box<dyn Content>> {
        let copy = format!("{}.{}", self.index(id), snapshots::disk_name(slot));
        let [image, removed] = names_of(&self.image_of(then));
        let places = [(&*copy, None), (&*image, Some(id)), (&*removed, Some(id))];
        ImageContent::open(self.connect_for_copy()?, &places)?
            .ok_or_else(|| missing(&format!("{image}@{id}")))
    }

    /// Clones the volume's image from snapshot `id`, unless it exists. `then` is the source volume at snapshot time.
    pub(super) fn clone_volume(
        &self,
        config: &Config,
        (id, then): (&str, &Volume),
        volume: &Volume,
        may_continue: &dyn Fn(u64) -> bool,
    ) -> io::Result<()> {
        let (pool, name) = (self.connect()?, self.image_of(volume));
        let parents = names_of(&self.image_of(then));
        let clone = |part: &str| {
            for parent in &parents {
                match pool.clone_snapshot(parent, id, part) {
                    Err(error) if error.kind() == ErrorKind::NotFound => {}
                    Ok(()) if !may_continue(0) => return Err(copy::stopped()),
                    cloned => return cloned,
                }
            }
            Err(missing(&format!("{}@{id}", parents[0])))
        };
        images::create_once(&pool, &name, &config.name, clone)?;
        let pin = || match is_too_deep(&pool, &name)? {
            true => images::create_once(&pool, &format!("{name}{PIN}"), &config.name, clone),
            false => Ok(()),
        };
        if let Err(error) = pin() {
            tracing::warn!(image = name, "the clone will not be flattened: {error}");
        }
        Ok(())
    }
}

/// Replaces `path` with a new file, because a cancelled download may still be writing to the old file.
fn replace_file(path: &Path) -> io::Result<File> {
    remove_if_present(path)?;
    File::create_new(path)
}
