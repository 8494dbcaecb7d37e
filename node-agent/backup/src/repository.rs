//! Opens a restic repository in a store, and reads and writes its files with hash verification.

use std::collections::HashSet;
use std::ops::Range;
use std::sync::Arc;

use drover_proto::v1::RepositoryAccess;
use drover_proto::{ApiError, Code};

use crate::format::damaged;
use crate::format::id::Id;
use crate::format::key::{self, MasterKey};
use crate::format::seal::{Cipher, sealed_bytes_max};
use crate::store::{FileKind, KEY_CHECK, Store};

/// Maximum number of key files to try, as in restic.
const KEYS_MAX: usize = 20;

/// The path of a generation in its store.
pub fn path(access: &RepositoryAccess, generation: u32) -> String {
    format!("{}/{generation}", access.folder)
}

/// An open repository.
pub struct Repository {
    store: Arc<dyn Store>,
    pub path: String,
    pub generation: u32,
    pub cipher: Cipher,
}

impl Repository {
    /// Opens a repository for reading, which needs only its key.
    ///
    /// # Errors
    /// `wrong_recovery_key`, and `backup_damaged` if it has no intact key.
    pub fn open(
        store: &Arc<dyn Store>,
        access: &RepositoryAccess,
        generation: u32,
    ) -> Result<Arc<Self>, ApiError> {
        let path = path(access, generation);
        let key = find_key(&**store, &path, &access.password)?;
        let key = key.ok_or_else(|| damaged(format!("repository {path} has no key file")))?;
        Ok(Self::with_key(store, path, generation, &key))
    }

    /// Opens a repository for writing. Creates it, or completes a creation that was interrupted.
    pub fn create(
        store: &Arc<dyn Store>,
        access: &RepositoryAccess,
        generation: u32,
    ) -> Result<Arc<Self>, ApiError> {
        let path = path(access, generation);
        let config = read_config(&**store, &path)?;
        let key = match find_key(&**store, &path, &access.password)? {
            Some(key) => key,
            None if config.is_some() => return Err(damaged(format!("repository {path} has no key file"))),
            None => {
                // Require the key-check repository, because a server whose storage is not mounted looks like an empty store.
                if access.folder != KEY_CHECK && !has_key_check(&**store)? {
                    let message = format!(
                        "repository {path} cannot be created, because the backup store has lost its repository {KEY_CHECK}; check that the store's storage is mounted"
                    );
                    return Err(ApiError::new(Code::StoreRefused, message));
                }
                store.create(&path)?;
                let key = MasterKey::derive(&access.password, &path);
                let file = key.to_file(&access.password)?;
                store.put(&path, FileKind::Key, &Id::of(&file).to_string(), file)?;
                key
            }
        };
        let repository = Self::with_key(store, path, generation, &key);
        let config = config.map_or_else(|| repository.write_config(), Ok)?;
        key::check_config(&repository.cipher, config)
            .map_err(|error| repository.blame("the file config", error))?;
        Ok(repository)
    }

    fn with_key(store: &Arc<dyn Store>, path: String, generation: u32, key: &MasterKey) -> Arc<Self> {
        Arc::new(Self {
            store: store.clone(),
            path,
            generation,
            cipher: key.cipher(),
        })
    }

    fn write_config(&self) -> Result<Vec<u8>, ApiError> {
        let config = key::new_config(&self.cipher);
        match self
            .store
            .put(&self.path, FileKind::Config, "config", config.clone())
        {
            Ok(()) => Ok(config),
            // Another worker may have written `config` first.
            Err(error) if error.code == Code::StoreRefused => {
                read_config(&*self.store, &self.path)?.ok_or(error)
            }
            Err(error) => Err(error),
        }
    }

    /// Adds the repository path and `what` to a damage error.
    pub fn blame(&self, what: &str, error: ApiError) -> ApiError {
        blame(&self.path, what, error)
    }

    /// The files of one kind, with their sizes in bytes.
    pub fn list(&self, kind: FileKind) -> Result<Vec<(Id, u64)>, ApiError> {
        let files = self.store.list(&self.path, kind)?.into_iter();
        Ok(files
            .filter_map(|file| Some((Id::parse(&file.name)?, file.bytes)))
            .collect())
    }

    /// Stores a file whose hash is `id`.
    pub fn put(&self, kind: FileKind, id: Id, content: Vec<u8>) -> Result<(), ApiError> {
        self.store.put(&self.path, kind, &id.to_string(), content)
    }

    /// Stores an index, lock or snapshot, and returns its ID and size.
    pub fn save(&self, kind: FileKind, json: &[u8]) -> Result<(Id, u64), ApiError> {
        let sealed = self.cipher.seal_file(json)?;
        let (id, bytes) = (Id::of(&sealed), sealed.len() as u64);
        self.put(kind, id, sealed)?;
        Ok((id, bytes))
    }

    /// Reads a whole file without decrypting it. `None`: there is no such file.
    pub fn get(&self, kind: FileKind, id: Id, bytes_max: usize) -> Result<Option<Vec<u8>>, ApiError> {
        get(&*self.store, &self.path, kind, &id.to_string(), bytes_max)
    }

    /// Reads and parses an index, lock or snapshot. `None`: there is no such file.
    pub fn load<T>(
        &self,
        kind: FileKind,
        id: Id,
        json_bytes_max: usize,
        parse: impl FnOnce(&[u8]) -> Result<T, ApiError>,
    ) -> Result<Option<T>, ApiError> {
        let sealed = self.get(kind, id, sealed_bytes_max(json_bytes_max))?;
        let parsed = sealed.map(|sealed| parse(&self.cipher.open_file(sealed, json_bytes_max)?));
        parsed
            .transpose()
            .map_err(|error| self.blame(&describe(kind, &id.to_string()), error))
    }

    /// Reads exactly this range of a pack.
    pub fn read_pack(&self, pack: Id, range: Range<u64>) -> Result<Vec<u8>, ApiError> {
        let length = range.end - range.start;
        let bytes = self.read_pack_at_most(pack, range)?;
        let bytes = bytes.ok_or_else(|| self.missing_pack(pack))?;
        if bytes.len() as u64 != length {
            return Err(self.short_pack(pack));
        }
        Ok(bytes)
    }

    /// Reads as much of this range as the pack has. `None`: there is no such pack.
    pub fn read_pack_at_most(&self, pack: Id, range: Range<u64>) -> Result<Option<Vec<u8>>, ApiError> {
        self.store
            .get(&self.path, FileKind::Pack, &pack.to_string(), range)
    }

    /// The error for a pack that the store lacks.
    pub fn missing_pack(&self, pack: Id) -> ApiError {
        self.blame(&format!("pack {}", pack.short()), damaged("it is missing"))
    }

    /// The error for a pack that ends before one of its blobs.
    pub fn short_pack(&self, pack: Id) -> ApiError {
        self.blame(&format!("pack {}", pack.short()), damaged("it is too short"))
    }

    /// Fails if files may have seemed absent because the storage is not mounted, or because of a prune since `indexes` were
    /// listed. A prune deletes a pack only after the index files that name it.
    pub fn confirm_view(&self, indexes: &[(Id, u64)]) -> Result<(), ApiError> {
        require_key_check(&*self.store)?;
        let listed: HashSet<Id> = self
            .list(FileKind::Index)?
            .into_iter()
            .map(|(id, _)| id)
            .collect();
        // Some REST servers return empty listings while their storage fails.
        if indexes.is_empty() != listed.is_empty() || indexes.iter().any(|(id, _)| !listed.contains(id)) {
            return Err(self.pruned());
        }
        Ok(())
    }

    /// The error for an index file that has disappeared.
    pub fn pruned(&self) -> ApiError {
        let message = format!("repository {} was pruned while it was read; try again", self.path);
        ApiError::new(Code::BackupInterrupted, message)
    }

    pub fn delete(&self, kind: FileKind, id: Id) -> Result<(), ApiError> {
        self.store.delete(&self.path, kind, &id.to_string())
    }
}

/// Whether the creation of a repository has begun.
pub fn exists(store: &dyn Store, path: &str) -> Result<bool, ApiError> {
    Ok(read_config(store, path)?.is_some() || !store.list(path, FileKind::Key)?.is_empty())
}

/// Whether the store has its key check. A server whose storage is not mounted has none.
pub fn has_key_check(store: &dyn Store) -> Result<bool, ApiError> {
    exists(store, &format!("{KEY_CHECK}/1"))
}

pub fn require_key_check(store: &dyn Store) -> Result<(), ApiError> {
    has_key_check(store)?.then_some(()).ok_or_else(lost_key_check)
}

pub fn lost_key_check() -> ApiError {
    let message = format!(
        "the backup store has lost its repository {KEY_CHECK}; check that the store's storage is mounted"
    );
    ApiError::new(Code::StoreRefused, message)
}

fn read_config(store: &dyn Store, path: &str) -> Result<Option<Vec<u8>>, ApiError> {
    store.get(path, FileKind::Config, "config", 0..key::FILE_BYTES_MAX as u64)
}

fn get(
    store: &dyn Store,
    path: &str,
    kind: FileKind,
    name: &str,
    bytes_max: usize,
) -> Result<Option<Vec<u8>>, ApiError> {
    match store.get(path, kind, name, 0..bytes_max as u64)? {
        Some(bytes) if Id::of(&bytes).to_string() != name => {
            let cause = format!("it does not match its hash or exceeds {bytes_max} bytes");
            Err(blame(path, &describe(kind, name), damaged(cause)))
        }
        bytes => Ok(bytes),
    }
}

/// Decrypts the master key with `password`. `None`: the repository has no key file.
fn find_key(store: &dyn Store, path: &str, password: &str) -> Result<Option<MasterKey>, ApiError> {
    let mut files = store.list(path, FileKind::Key)?;
    // Try the smallest key file first, because that is Drover's own and the fastest to check.
    files.sort_by_key(|file| file.bytes);
    let mut failure = None;
    for file in files.iter().take(KEYS_MAX) {
        let key = get(store, path, FileKind::Key, &file.name, key::FILE_BYTES_MAX).and_then(|json| {
            let key = json.map_or(Ok(None), |json| MasterKey::from_file(&json, password));
            key.map_err(|error| blame(path, &describe(FileKind::Key, &file.name), error))
        });
        match key {
            Ok(Some(key)) => return Ok(Some(key)),
            Ok(None) => {
                let message = format!(
                    "the recovery key does not open repository {path}; use the key with which the store was first added"
                );
                failure.get_or_insert(ApiError::new(Code::WrongRecoveryKey, message));
            }
            Err(error) if error.code == Code::BackupDamaged => failure = Some(error),
            Err(error) => return Err(error),
        }
    }
    failure.map_or(Ok(None), Err)
}

fn describe(kind: FileKind, name: &str) -> String {
    format!("{} {name:.8}", format!("{kind:?}").to_lowercase())
}

fn blame(path: &str, what: &str, error: ApiError) -> ApiError {
    match error.code {
        Code::BackupDamaged => damaged(format!(
            "{what} of repository {path} is damaged: {}",
            error.message
        )),
        _ => error,
    }
}
