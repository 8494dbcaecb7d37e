//! The benchmark's folders: their size and their page cache.

use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use nix::sys::statvfs::statvfs;
use nix::unistd::syncfs;

use crate::interrupt;

/// Fails unless the file system of `folder` has room for `bytes`.
pub fn check_space(folder: &Path, bytes: u64) -> Result<()> {
    let space = statvfs(folder).context("measuring the free space")?;
    let free = space.blocks_available() * space.fragment_size();
    ensure!(
        free >= bytes,
        "{} has {} MiB free, but the benchmark needs {} MiB; set TMPDIR to another folder, or lower --size-mib",
        folder.display(),
        free >> 20,
        bytes >> 20
    );
    Ok(())
}

/// `path` if it is a file, and otherwise all files below it.
fn files(path: &Path) -> Result<Vec<PathBuf>> {
    if !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let mut found = Vec::new();
    for entry in fs::read_dir(path).with_context(|| format!("listing {}", path.display()))? {
        found.extend(files(&entry?.path())?);
    }
    Ok(found)
}

/// The total length of the files in `folder`.
pub fn bytes(folder: &Path) -> Result<u64> {
    let mut total = 0;
    for file in files(folder)? {
        total += fs::metadata(file)?.len();
    }
    Ok(total)
}

/// Prepares a timed step that reads the file or folder `input`: syncs its file system, and reads it into the page cache.
pub fn prepare(input: &Path) -> Result<()> {
    syncfs(File::open(input)?).context("syncing the file system")?;
    let mut buffer = vec![0; 1 << 20];
    for path in files(input)? {
        let mut file = File::open(&path).with_context(|| format!("opening {}", path.display()))?;
        while file.read(&mut buffer)? > 0 {
            interrupt::check()?;
        }
    }
    Ok(())
}

/// Syncs a file, and returns the seconds that this took.
pub fn sync_seconds(path: &Path) -> Result<f64> {
    let begun = Instant::now();
    let synced = File::open(path).and_then(|file| file.sync_all());
    synced.with_context(|| format!("syncing {}", path.display()))?;
    Ok(begun.elapsed().as_secs_f64())
}

/// Copies a store by hard links, and returns the copy. Neither side changes a file that it has stored.
pub fn link_copy(store: &Path) -> Result<PathBuf> {
    let copy = store.with_extension("first");
    let status = Command::new("cp").arg("-al").arg(store).arg(&copy).status();
    ensure!(
        status.context("starting cp")?.success(),
        "{} cannot be copied",
        store.display()
    );
    Ok(copy)
}
