//! Stores a data file's [change-tracking record](crate::storage::tracking) next to it, in `data-<content>.tracking`.
//!
//! The record has a checksum, so the file is written in place and not synced. Older agents ignore it.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use drover_backup_protocol::tracking::{RECORD_BYTES_MAX, Token, file_stamp};
use drover_proto::Code;
use drover_proto::v1::Volume;

use super::{WRITER, data_file, decode_token, stream};
use crate::storage::pools::Pool;
use crate::storage::tracking::{RecordStore, Stored};
use crate::util::files::{private_options, read_at_most, unless_missing};
use crate::vmm::id::is_name;

const FLAGS: libc::c_int = libc::O_NOFOLLOW | libc::O_NONBLOCK;
/// Upper bound on the size of a fencing token, in bytes.
const TOKEN_BYTES_MAX: usize = 64;

pub(super) fn file(folder: &Path, content: u64) -> PathBuf {
    folder.join(data_file(content)).with_extension("tracking")
}

pub(super) fn read(path: &Path, bytes_max: usize) -> io::Result<Vec<u8>> {
    let file = File::options().read(true).custom_flags(FLAGS).open(path)?;
    read_at_most(file, bytes_max as u64)
}

fn token(folder: &Path) -> io::Result<Token> {
    let stored = unless_missing(read(&folder.join(WRITER), TOKEN_BYTES_MAX))?.unwrap_or_default();
    if stored.is_empty() {
        return Ok((0, 0));
    }
    decode_token(&stored).ok_or_else(|| io::Error::other("the volume's fencing token is malformed"))
}

fn pool_folder(pool: &Pool) -> io::Result<&Path> {
    pool.claim(Code::DiskUnusable)
        .map_err(|fault| io::Error::other(fault.message))
}

fn volume_folder(pool: &Pool, volume: &Volume) -> io::Result<PathBuf> {
    if !is_name(&volume.name) {
        return Err(io::Error::other("invalid volume name"));
    }
    Ok(pool_folder(pool)?.join(&volume.name))
}

impl RecordStore for Pool {
    fn load_record(&self, volume: &Volume) -> io::Result<Option<Stored>> {
        let folder = volume_folder(self, volume)?;
        let token = token(&folder)?;
        // Opening makes NFS fetch the current attributes.
        let path = folder.join(data_file(volume.content_id));
        let Some(data) = unless_missing(
            File::options()
                .read(true)
                .custom_flags(libc::O_NONBLOCK)
                .open(path),
        )?
        else {
            return Ok(None);
        };
        Ok(Some(Stored {
            token,
            stamp: file_stamp(&data.metadata()?),
            record: unless_missing(read(&file(&folder, volume.content_id), RECORD_BYTES_MAX))?,
        }))
    }

    fn store_record(&self, volume: &Volume, record: &[u8]) -> io::Result<()> {
        private_options()
            .truncate(true)
            .custom_flags(FLAGS)
            .open(file(&volume_folder(self, volume)?, volume.content_id))?
            .write_all(record)
    }

    /// Syncs the volume's file, because a crashed VMM may have left writes in this host's page cache.
    fn settle(&self, volume: &Volume) -> io::Result<()> {
        let data =
            stream::open_idle(pool_folder(self)?, volume).map_err(|fault| io::Error::other(fault.message))?;
        data.map_or(Ok(()), |data| data.sync_all())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::time::SystemTime;

    use drover_backup_protocol::tracking::BackupInstant;
    use rustix::fs::{FlockOperation, flock};
    use tempfile::TempDir;

    use super::super::{list, path, remove_content};
    use super::*;
    use crate::storage::tracking::{begin_instant, copy, load, store};

    const BLOCK: u64 = 64 << 10;

    /// A folder pool with a volume whose last writer had the token `(2, 5)`.
    struct Idle {
        folder: TempDir,
        pool: Pool,
        volume: Volume,
    }

    impl Idle {
        fn new(content_id: u64) -> Self {
            let folder = tempfile::tempdir().unwrap();
            let pool = Pool::new("dev", "default", folder.path());
            let volume = Volume {
                name: "db".into(),
                pool: "default".into(),
                size_bytes: 4 * BLOCK,
                initial_bytes: 4 * BLOCK,
                content_id,
                writer_generation: 2,
                initialized: true,
                ..Volume::default()
            };
            fs::create_dir(folder.path().join("db")).unwrap();
            File::create(path(folder.path(), &volume))
                .unwrap()
                .set_len(4 * BLOCK)
                .unwrap();
            let idle = Self { folder, pool, volume };
            idle.claim((2, 5));
            idle
        }

        /// An idle volume with a backup at the instant "a".
        fn backed_up() -> Self {
            let idle = Self::new(7);
            idle.back_up("", "a").unwrap_err();
            idle
        }

        fn claim(&self, (writers, epoch): Token) {
            let mut token = [*b"DROVERWR", writers.to_le_bytes(), epoch.to_le_bytes()].concat();
            let digest = blake3::hash(&token);
            token.extend(&digest.as_bytes()[..16]);
            fs::write(self.folder.path().join("db").join(WRITER), token).unwrap();
        }

        fn data(&self) -> File {
            File::open(path(self.folder.path(), &self.volume)).unwrap()
        }

        fn back_up(&self, base: &str, instant: &str) -> Result<Vec<u64>, String> {
            let instant = BackupInstant {
                store: "far".into(),
                base: base.into(),
                instant: instant.into(),
                slot: 1,
            };
            let changed = begin_instant(&self.pool, &self.volume, &instant)?;
            Ok(changed.runs().flatten().collect())
        }
    }

    #[test]
    fn idle_volume_reports_only_added_blocks_as_changed() {
        let mut idle = Idle::backed_up();
        assert_eq!(idle.back_up("a", "b"), Ok(Vec::new()));
        idle.volume.size_bytes = 6 * BLOCK;
        assert_eq!(idle.back_up("b", "c"), Ok(vec![4, 5]));
    }

    #[test]
    fn tracking_record_with_a_stale_fencing_token_is_not_stored() {
        let idle = Idle::backed_up();
        let late = load(&idle.pool, &idle.volume).unwrap().unwrap();
        let mut record = late.clone();
        record.token = (2, 6);
        record.tracking.mark(BLOCK, 1);
        idle.claim(record.token);
        store(&idle.pool, &idle.volume, record).unwrap();
        store(&idle.pool, &idle.volume, late).unwrap();
        assert_eq!(idle.back_up("a", "b"), Ok(vec![1]));
    }

    #[test]
    fn invalid_change_tracking_record_forces_one_full_backup() {
        let expect = |idle: &Idle, cause: &str| {
            assert!(idle.back_up("a", "b").unwrap_err().contains(cause), "{cause}");
            assert_eq!(idle.back_up("b", "a"), Ok(Vec::new()));
        };
        let idle = Idle::backed_up();
        idle.claim((2, 6));
        expect(&idle, "crashed");
        idle.data().set_modified(SystemTime::UNIX_EPOCH).unwrap();
        expect(&idle, "outside");
        fs::write(file(&idle.folder.path().join("db"), 7), "junk").unwrap();
        expect(&idle, "damaged");
    }

    #[test]
    fn tracking_does_not_start_while_the_volume_has_a_writer() {
        let idle = Idle::new(7);
        let locked = idle.data();
        flock(&locked, FlockOperation::LockExclusive).unwrap();
        assert!(idle.back_up("", "a").unwrap_err().contains("locked"));
        flock(&locked, FlockOperation::Unlock).unwrap();
        idle.claim((3, 1));
        assert!(idle.back_up("", "a").unwrap_err().contains("started"));
        assert_eq!(load(&idle.pool, &idle.volume).unwrap(), None);
    }

    #[test]
    fn moved_volume_keeps_its_changed_block_sets() {
        let (original, moved) = (Idle::backed_up(), Idle::new(8));
        moved.claim((1, 1));
        copy((&original.pool, &original.volume), (&moved.pool, &moved.volume)).unwrap();
        assert_eq!(moved.back_up("a", "b"), Ok(Vec::new()));
    }

    #[test]
    fn change_tracking_record_is_removed_with_the_volume_file() {
        let idle = Idle::backed_up();
        assert_eq!(list(idle.folder.path(), "default").unwrap()[0].files.len(), 1);
        remove_content(idle.folder.path(), "db", 7).unwrap();
        assert!(!file(&idle.folder.path().join("db"), 7).exists());
    }
}
