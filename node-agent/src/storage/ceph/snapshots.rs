//! Snapshots on Ceph. For the snapshot `s7`, after the cluster's prefix:
//!
//! | name | content | created |
//! | --- | --- | --- |
//! | `snapshot_s7` | the index: the names of the volumes' images, one per line | first, by the agent |
//! | `<volume>.<content>@s7` | a volume in this pool, as an RBD snapshot | by the disk's process, which has the lock |
//! | `snapshot_s7.<file>` | memory, state, manifest, and copies of volumes in other pools | last, from the [staged](super::staging) files |
//!
//! A restored volume is a clone of its RBD snapshot. An image with snapshots or clones cannot be removed, so a removed content
//! is only renamed to `<volume>.<content>.removed`. Each removal ends by collecting these images, and whatever has no index.
//! Every step can be repeated, by any host.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use drover_proto::fd_passing::{SNAPSHOT_MANIFEST, SNAPSHOT_MEMORY, SNAPSHOT_STATE};
use drover_proto::v1::{Snapshot, Volume};
use drover_rbd::Pool;

use super::images::{self, ImageContent};
use super::{CephPool, staging};
use crate::config::Config;
use crate::host::copy;
use crate::storage::backend::kept_volumes;
use crate::storage::content::{Content, Sink};
use crate::storage::snapshots;

/// Begins the name of an index. Names of volumes have no underscore.
const INDEX: &str = "snapshot_";
/// Ends the name of a removed content.
const REMOVED: &str = ".removed";
/// Longest index, bytes.
const INDEX_BYTES_MAX: u64 = 64 << 10;

/// Lets one removal run at a time. Several would take an image's lock from each other, and wait for owners that have ended.
fn removal_turn() -> MutexGuard<'static, ()> {
    static TURN: Mutex<()> = Mutex::new(());
    TURN.lock().unwrap_or_else(PoisonError::into_inner)
}

fn memory_bytes(snapshot: &Snapshot) -> u64 {
    snapshot.spec.as_ref().map_or(0, |spec| spec.memory_mib << 20)
}

/// The names that a content's image may have, in the order in which it has them.
fn names_of(image: &str) -> [String; 2] {
    [image.to_owned(), format!("{image}{REMOVED}")]
}

/// The snapshots of VMs that contain this image.
fn snapshot_ids(pool: &Pool, image: &str) -> io::Result<Vec<String>> {
    let mut names = pool
        .open(image, false)?
        .map_or(Ok(Vec::new()), |image| image.snapshots())?;
    names.retain(|name| snapshots::is_id(name));
    Ok(names)
}

fn missing(name: &str) -> io::Error {
    io::Error::new(ErrorKind::NotFound, format!("{name} is missing in Ceph"))
}

impl CephPool {
    fn index(&self, id: &str) -> String {
        format!("{}{INDEX}{id}", self.prefix)
    }

    /// The id of the snapshot to which an index or a file belongs.
    fn snapshot_of<'a>(&self, image: &'a str) -> Option<&'a str> {
        image
            .strip_prefix(&self.prefix)?
            .strip_prefix(INDEX)?
            .split('.')
            .next()
    }

    /// The highest number of a snapshot.
    pub(super) fn last_snapshot(&self) -> io::Result<u64> {
        let images = self.connect()?.images()?;
        let number = |image: &String| self.snapshot_of(image)?.strip_prefix('s')?.parse().ok();
        Ok(images.iter().filter_map(number).max().unwrap_or(0))
    }

    /// Creates the index, and the folder for the VMM.
    pub(super) fn stage(&self, config: &Config, snapshot: &Snapshot) -> io::Result<PathBuf> {
        let folder = staging::create(config, &snapshot.id, memory_bytes(snapshot))?;
        let line = |(_, volume): (u32, &Volume)| self.image(&volume.name, volume.content_id) + "\n";
        let (pool, text) = (
            self.connect()?,
            kept_volumes(snapshot).map(line).collect::<String>(),
        );
        images::create_once(&pool, &self.index(&snapshot.id), &config.name, |part| {
            images::write(&pool, part, text.len() as u64, |sink| sink(text.as_bytes(), 0))
        })?;
        Ok(folder)
    }

    /// Copies the staged files to Ceph.
    pub(super) fn upload(&self, config: &Config, id: &str) -> io::Result<()> {
        let folder = snapshots::folder(&config.data_dir, &config.cluster_id, id)?;
        let (pool, index) = (self.connect()?, self.index(id));
        let upload = || {
            for entry in fs::read_dir(&folder)? {
                let entry = entry?;
                let (mut file, name) = (File::open(entry.path())?, entry.file_name());
                images::create_once(
                    &pool,
                    &format!("{index}.{}", name.display()),
                    &config.name,
                    |part| {
                        images::write(&pool, part, file.bytes()?, |sink| {
                            // The file is removed if the snapshot is cancelled.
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

    /// Creates a file of a snapshot that moves into this pool, unless it exists. Its index names no volumes.
    pub(super) fn write_file(
        &self,
        config: &Config,
        (id, name): (&str, &str),
        bytes: u64,
        fill: impl FnOnce(Sink<'_>) -> io::Result<()>,
    ) -> io::Result<()> {
        let (pool, index) = (self.connect()?, self.index(id));
        images::create_once(&pool, &index, &config.name, |part| {
            images::write(&pool, part, 1, |sink| sink(b"\n", 0))
        })?;
        images::create_once(&pool, &format!("{index}.{name}"), &config.name, |part| {
            images::write(&pool, part, bytes, fill)
        })
    }

    /// Copies the files that a VMM reads into the folder of the restore with this number.
    pub(super) fn download(
        &self,
        config: &Config,
        snapshot: &Snapshot,
        restore: u64,
        may_continue: &dyn Fn(u64) -> bool,
    ) -> io::Result<PathBuf> {
        let folder = staging::create(config, &staging::restore_id(restore), memory_bytes(snapshot))?;
        let check = |at| may_continue(at).then_some(()).ok_or_else(copy::stopped);
        for name in [SNAPSHOT_MANIFEST, SNAPSHOT_STATE, SNAPSHOT_MEMORY] {
            let image = format!("{}.{name}", self.index(&snapshot.id));
            let mut content =
                ImageContent::open(self.connect()?, &[(&image, None)])?.ok_or_else(|| missing(&image))?;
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

    /// Opens the content that the volume in `slot` had at the snapshot's instant.
    pub(super) fn open_disk(&self, id: &str, slot: u32, then: &Volume) -> io::Result<Box<dyn Content>> {
        let copy = format!("{}.{}", self.index(id), snapshots::disk_name(slot));
        let [image, removed] = names_of(&self.image(&then.name, then.content_id));
        let places = [(&*copy, None), (&*image, Some(id)), (&*removed, Some(id))];
        ImageContent::open(self.connect()?, &places)?.ok_or_else(|| missing(&format!("{image}@{id}")))
    }

    /// Creates the volume's content as a clone of `then` in the snapshot `id`, unless it exists.
    pub(super) fn clone_volume(
        &self,
        config: &Config,
        (id, then): (&str, &Volume),
        volume: &Volume,
        may_continue: &dyn Fn(u64) -> bool,
    ) -> io::Result<()> {
        let (pool, name) = (self.connect()?, self.image(&volume.name, volume.content_id));
        let parents = names_of(&self.image(&then.name, then.content_id));
        images::create_once(&pool, &name, &config.name, |part| {
            for parent in &parents {
                match pool.clone_snapshot(parent, id, part) {
                    Err(error) if error.kind() == ErrorKind::NotFound => {}
                    Ok(()) if !may_continue(0) => return Err(copy::stopped()),
                    cloned => return cloned,
                }
            }
            Err(missing(&format!("{}@{id}", parents[0])))
        })
    }

    /// Removes a snapshot. The clones of its volumes keep their data.
    pub(super) fn remove_index(&self, id: &str) -> io::Result<()> {
        let (pool, index) = (self.connect()?, self.index(id));
        let _turn = removal_turn();
        if let Some(image) = pool.open(&index, false)? {
            let mut text = vec![0; image.bytes()?.min(INDEX_BYTES_MAX) as usize];
            image.read(&mut text, 0)?;
            let text = String::from_utf8_lossy(&text);
            let volumes = text.lines().filter(|line| line.starts_with(&self.prefix));
            volumes
                .flat_map(names_of)
                .try_for_each(|image| pool.remove_snapshot(&image, id))?;
        }
        pool.remove(&index)?;
        images::remove_all(&pool, &format!("{index}."))?;
        self.collect(&pool)
    }

    /// Removes a content's image, now or with the last of its snapshots and clones.
    pub(super) fn remove_image(&self, pool: &Pool, image: &str) -> io::Result<()> {
        let _turn = removal_turn();
        let [_, removed] = names_of(image);
        pool.finish_rename(image, &removed)?;
        // With `rbd_move_to_trash_on_remove` set for the pool, librbd would remove an image with its snapshots.
        let removal = match snapshot_ids(pool, image)?.is_empty() {
            true => pool.remove(image),
            false => Err(ErrorKind::DirectoryNotEmpty.into()),
        };
        match removal {
            Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => pool.rename(image, &removed)?,
            removed => removed?,
        }
        self.collect(pool)
    }

    /// Removes the files and RBD snapshots that have no index, and the removed contents that nothing needs any more.
    fn collect(&self, pool: &Pool) -> io::Result<()> {
        let has_index = |id: &str| pool.open(&self.index(id), false).map(|index| index.is_some());
        let images = pool.images()?;
        for (image, id) in images
            .iter()
            .filter_map(|image| Some((image, self.snapshot_of(image)?)))
        {
            // An index that is being created is not there yet.
            let is_file = !image.starts_with(&format!("{}.part-", self.index(id)));
            if is_file && !images.contains(&self.index(id)) && !has_index(id)? {
                pool.remove(image)?;
            }
        }
        let mut unneeded = Vec::new();
        for name in images
            .iter()
            .filter(|image| image.starts_with(&self.prefix) && image.ends_with(REMOVED))
        {
            let mut is_needed = false;
            for id in snapshot_ids(pool, name)? {
                if has_index(&id)? {
                    is_needed = true;
                } else {
                    pool.remove_snapshot(name, &id)?;
                }
            }
            unneeded.extend((!is_needed).then_some(name));
        }
        // Removing a clone may free its parent.
        loop {
            let mut parents = Vec::new();
            for name in &unneeded {
                match pool.remove(name) {
                    Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => parents.push(*name),
                    removed => removed?,
                }
            }
            if parents.len() == unneeded.len() {
                return Ok(());
            }
            unneeded = parents;
        }
    }
}

/// Creates a new file; a cancelled download may still write to the previous one.
fn replace_file(path: &Path) -> io::Result<File> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        _ => File::create_new(path),
    }
}
