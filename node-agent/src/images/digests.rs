//! The digests of the images, and the sizes of disks that need a conversion. They are kept in the agent's data folder with
//! each file's size and times, so that only new and changed files are read.

use std::collections::BTreeMap;
use std::fs::{File, Metadata};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::host::store::replace_private;
use crate::util::files::read_at_most;

/// Name of the digest cache file in the agent's data folder.
const FILE: &str = "image-digests.json";
/// Maximum size of the digest cache file, in bytes.
const BYTES_MAX: u64 = 1 << 20;
/// Bytes of an image that are read at once.
const BLOCK_BYTES: usize = 1 << 20;

/// File metadata used to detect changes. Excludes the device number, which may change when the host restarts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stamp {
    inode: u64,
    /// The file's size.
    pub bytes: u64,
    modified: (i64, i64),
    changed: (i64, i64),
}

impl Stamp {
    /// The stamp of a file with this metadata.
    pub fn of(metadata: &Metadata) -> Self {
        Self {
            inode: metadata.ino(),
            bytes: metadata.len(),
            modified: (metadata.mtime(), metadata.mtime_nsec()),
            changed: (metadata.ctime(), metadata.ctime_nsec()),
        }
    }
}

#[derive(Serialize, Deserialize)]
struct Digest {
    stamp: Stamp,
    blake3: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    disk_bytes: Option<u64>,
}

/// A cache of image digests, keyed by image name.
pub struct Digests {
    path: PathBuf,
    known: Mutex<BTreeMap<String, Digest>>,
}

impl Digests {
    /// The digests that are stored in `data_dir`.
    pub fn load(data_dir: &Path) -> Self {
        let path = data_dir.join(FILE);
        let stored = File::open(&path).and_then(|file| read_at_most(file, BYTES_MAX));
        // Without a readable file all digests are computed again.
        let known = serde_json::from_slice(&stored.unwrap_or_default()).unwrap_or_default();
        Self {
            path,
            known: Mutex::new(known),
        }
    }

    /// The digest of the file with this name and stamp.
    pub fn get(&self, name: &str, stamp: Stamp) -> Option<String> {
        let known = self.known.lock();
        let digest = known.get(name).filter(|digest| digest.stamp == stamp)?;
        Some(digest.blake3.clone())
    }

    /// The name and the digest of each file.
    pub(crate) fn all(&self) -> Vec<(String, String)> {
        let known = self.known.lock();
        let pairs = known
            .iter()
            .map(|(name, digest)| (name.clone(), digest.blake3.clone()));
        pairs.collect()
    }

    /// The size of the disk in the file with this name and stamp, if [`Digests::set_disk_bytes`] has stored it.
    pub fn disk_bytes(&self, name: &str, stamp: Stamp) -> Option<u64> {
        self.known
            .lock()
            .get(name)
            .filter(|digest| digest.stamp == stamp)?
            .disk_bytes
    }

    /// Stores the size of the disk in a file whose digest is known.
    pub fn set_disk_bytes(&self, name: &str, stamp: Stamp, bytes: u64) {
        let mut known = self.known.lock();
        if let Some(digest) = known.get_mut(name).filter(|digest| digest.stamp == stamp) {
            digest.disk_bytes = Some(bytes);
            self.store(&known);
        }
    }

    /// Adds digests and drops those of files for which `exists` is false. Saves the cache if it changed.
    pub fn update(&self, new: Vec<(String, Stamp, String)>, exists: impl Fn(&str) -> bool) {
        let mut known = self.known.lock();
        let count = known.len();
        known.retain(|name, _| exists(name));
        if new.is_empty() && known.len() == count {
            return;
        }
        let digests = new.into_iter().map(|(name, stamp, blake3)| {
            (
                name,
                Digest {
                    stamp,
                    blake3,
                    disk_bytes: None,
                },
            )
        });
        known.extend(digests);
        self.store(&known);
    }

    fn store(&self, known: &BTreeMap<String, Digest>) {
        let text = serde_json::to_vec(known).map_err(io::Error::from);
        if let Err(error) = text.and_then(|text| replace_private(&self.path, &text)) {
            tracing::warn!(
                "cannot store the images' digests: {}: {error}",
                self.path.display()
            );
        }
    }
}

/// The digest of the file at `path`.
///
/// # Errors
/// `Interrupted` if the file does not, or no longer, match `stamp`; otherwise the I/O error.
pub fn compute(path: &Path, stamp: Stamp) -> io::Result<String> {
    let mut file = File::open(path)?;
    let mut hasher = blake3::Hasher::new();
    let mut block = vec![0; BLOCK_BYTES];
    loop {
        if Stamp::of(&file.metadata()?) != stamp {
            return Err(io::ErrorKind::Interrupted.into());
        }
        match file.read(&mut block)? {
            0 => return Ok(hasher.finalize().to_hex().to_string()),
            length => hasher.update(&block[..length]),
        };
    }
}
