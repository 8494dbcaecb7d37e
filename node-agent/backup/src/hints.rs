//! Names each VM's newest backup in the folder `newest/UUID`, so that a listing need not read all snapshots.
//!
//! A hint is the line `GENERATION SNAPSHOT TAG`. The tag is an HMAC that also covers the names of all snapshots of the
//! generation. So a hint that is stale, damaged or forged is ignored, and costs only time. Hints are stored as locks, which
//! append-only stores and Object Lock allow to be deleted.

use std::collections::BTreeSet;
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine};
use drover_proto::v1::RepositoryAccess;
use drover_proto::{ApiError, Code};
use ring::hmac;

use crate::catalog;
use crate::format::id::Id;
use crate::format::snapshot::Snapshot;
use crate::repository::{self, Repository};
use crate::store::{FileKind, Store, sha256_hex};
use crate::tasks::both;

const FILE_BYTES_MAX: u64 = 256;

/// A generation's newest backup.
#[derive(Clone, Copy)]
pub(crate) struct Hint {
    pub generation: u32,
    pub newest: Id,
}

impl Hint {
    fn encode(self, access: &RepositoryAccess, snapshots: &BTreeSet<Id>) -> Vec<u8> {
        let line = format!("{} {}", self.generation, self.newest);
        let mut tag = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, access.password.as_bytes()));
        tag.update(format!("newest backup of {}: {line}", access.folder).as_bytes());
        for snapshot in snapshots {
            tag.update(&snapshot.0);
        }
        format!("{line} {}\n", BASE64_STANDARD.encode(tag.sign())).into_bytes()
    }

    /// Does not check the tag.
    fn parse(content: &[u8]) -> Option<Self> {
        let mut words = str::from_utf8(content).ok()?.split(' ');
        Some(Self {
            generation: words.next()?.parse().ok()?,
            newest: Id::parse(words.next()?)?,
        })
    }

    /// Replaces the VM's hint, if the store allows it. `snapshots` are all files of that kind in the generation.
    pub fn save(self, store: &dyn Store, access: &RepositoryAccess, snapshots: &BTreeSet<Id>) {
        if let Some(folder) = folder(access) {
            let _ = replace(store, &folder, Some(self.encode(access, snapshots)));
        }
    }
}

fn folder(access: &RepositoryAccess) -> Option<String> {
    Some(format!("newest/{}", access.folder.strip_prefix("vms/")?))
}

fn replace(store: &dyn Store, folder: &str, content: Option<Vec<u8>>) -> Result<(), ApiError> {
    let old = store.list(folder, FileKind::Lock)?;
    for file in &old {
        store.delete(folder, FileKind::Lock, &file.name)?;
    }
    let Some(content) = content else {
        return Ok(());
    };
    if old.is_empty() {
        store.create(folder)?;
    }
    store.put(folder, FileKind::Lock, &sha256_hex(&content), content)
}

/// The VM's newest backup with its repository. `None`: there is no valid hint, and the caller must read all snapshots.
///
/// # Errors
/// Only `store_unreachable`.
pub(crate) fn newest(
    store: &Arc<dyn Store>,
    access: &RepositoryAccess,
) -> Result<Option<(Arc<Repository>, Snapshot)>, ApiError> {
    match folder(access).map_or(Ok(None), |folder| follow(store, access, &folder)) {
        Err(error) if error.code != Code::StoreUnreachable => Ok(None),
        found => found,
    }
}

fn follow(
    store: &Arc<dyn Store>,
    access: &RepositoryAccess,
    folder: &str,
) -> Result<Option<(Arc<Repository>, Snapshot)>, ApiError> {
    let Some(file) = store.list(folder, FileKind::Lock)?.pop() else {
        return Ok(None);
    };
    let content = store.get(folder, FileKind::Lock, &file.name, 0..FILE_BYTES_MAX)?;
    let content = content.unwrap_or_default();
    let Some(hint) = Hint::parse(&content) else {
        return Ok(None);
    };
    let next = catalog::path(access, hint.generation.saturating_add(1));
    let (repository, has_next) = both(
        || Repository::open(store, access, hint.generation),
        || repository::exists(&**store, &next),
    );
    let repository = repository?;
    let (snapshots, newest) = both(
        || catalog::snapshot_ids(&repository),
        || catalog::load(&repository, hint.newest),
    );
    if content != hint.encode(access, &snapshots?) || has_next? {
        return Ok(None);
    }
    Ok(newest?.map(|snapshot| (repository, snapshot)))
}

/// Rewrites the hint of a VM unless it is valid. Ignores failures, and folders outside of `vms`.
pub(crate) fn refresh(store: &Arc<dyn Store>, access: &RepositoryAccess) {
    if let Some(folder) = folder(access)
        && matches!(newest(store, access), Ok(None))
        && let Ok(content) = current(store, access)
    {
        let _ = replace(&**store, &folder, content);
    }
}

/// The right content of the hint. `None`: the last generation has no backup, or an unreadable one that may be the newest.
fn current(store: &Arc<dyn Store>, access: &RepositoryAccess) -> Result<Option<Vec<u8>>, ApiError> {
    let Some(generation) = catalog::generations(store, access)?.pop() else {
        return Ok(None);
    };
    let repository = Repository::open(store, access, generation)?;
    let snapshots = catalog::snapshot_ids(&repository)?;
    let listing = catalog::read(&repository, &snapshots)?;
    let newest = listing
        .backups
        .first()
        .filter(|_| listing.problems.is_empty())
        .map(|listed| listed.id);
    Ok(newest.map(|newest| Hint { generation, newest }.encode(access, &snapshots)))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;
    use crate::testing::TestVm;

    #[test]
    fn a_hint_is_followed_only_while_the_repository_is_unchanged() {
        let root = tempfile::tempdir().unwrap();
        let vm = TestVm::in_folder(root.path()).unwrap();
        let (store, access) = (crate::store::open(&vm.store).unwrap(), &vm.repository);
        let hinted = || {
            newest(&store, access)
                .unwrap()
                .map(|(_, snapshot)| snapshot.backup)
        };
        let files = || {
            store
                .list(&folder(access).unwrap(), FileKind::Lock)
                .unwrap()
                .len()
        };
        let [_, second, third] = [3, 2, 1].map(|time_ms| vm.write_backup(&[1], "", time_ms).unwrap());
        assert_eq!((hinted(), files()), (Some(third.clone()), 1));

        let repository = Repository::open(&store, access, 1).unwrap();
        let listed = catalog::list(&repository).unwrap().backups;
        let id = listed[0].id;
        let file = repository.get(FileKind::Snapshot, id, 1 << 20).unwrap().unwrap();
        repository.delete(FileKind::Snapshot, id).unwrap();
        assert_eq!(hinted(), None);
        refresh(&store, access);
        assert_eq!(hinted(), Some(second));

        // An older worker adds a backup without a hint.
        repository.put(FileKind::Snapshot, id, file).unwrap();
        assert_eq!(hinted(), None);
        refresh(&store, access);
        assert_eq!(hinted(), Some(third));

        catalog::mark_damaged(&store, access, 1).unwrap();
        assert_eq!(hinted(), None);
        refresh(&store, access);
        assert_eq!(files(), 0);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn a_changed_hint_is_invalid(generation: u32, id: [u8; 32], at: prop::sample::Index, bit in 0..8u8) {
            let (access, snapshots) = (RepositoryAccess::default(), BTreeSet::from([Id(id)]));
            let is_valid = |content: &[u8]| Hint::parse(content).is_some_and(|hint| hint.encode(&access, &snapshots) == content);
            let mut content = Hint { generation, newest: Id(id) }.encode(&access, &snapshots);
            prop_assert!(is_valid(&content));
            let at = at.index(content.len());
            prop_assert!(!is_valid(&content[..at]));
            content[at] ^= 1u8 << bit;
            prop_assert!(!is_valid(&content));
        }
    }
}
