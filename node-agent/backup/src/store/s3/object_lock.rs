//! Object Lock: extends the locks, and recovers what they have protected.
//!
//! A lock protects one version of an object. Anyone with the credentials can still hide that version behind a delete marker
//! or a newer version. Some servers change a version's date when its lock is extended, so recovery goes by content.

use std::time::{Duration, Instant};

use drover_proto::ApiError;
use drover_proto::v1::UndeleteBackupStoreResponse;
use hyper::Method;
use jiff::Timestamp;

use super::xml::{self, Object};
use super::{S3, is_missing, upload};
use crate::store::http::Call;
use crate::store::layout::{KEY_CHECK, VMS, is_component, is_hash, sha256_hex};
use crate::tasks::{REQUESTS_MAX, map_in_parallel};

/// In this mode not even the bucket's owner can shorten a lock.
pub(super) const MODE: &str = "COMPLIANCE";
const DAY_SECONDS: i64 = 24 * 3600;
/// Larger versions were not written by Drover or by its restic.
const FILE_BYTES_MAX: u64 = 64 << 20;
const VERSIONS_MAX: usize = 100_000;

impl S3 {
    /// The end of a lock that begins now: a midnight, so that hosts whose clocks differ rarely try to shorten a lock.
    pub(super) fn locked_until(&self) -> Option<Timestamp> {
        let day = Timestamp::now().as_second() / DAY_SECONDS + i64::from(self.object_lock_days) + 1;
        let until = Timestamp::from_second(day * DAY_SECONDS).unwrap_or(Timestamp::MAX);
        (self.object_lock_days > 0).then_some(until)
    }

    /// The last component of the key, if that is a repository's file which is worth keeping.
    fn protected_name<'a>(&self, key: &'a str) -> Option<&'a str> {
        let path = key.strip_prefix(&self.prefix)?;
        let (top, _) = path.split_once('/')?;
        let (folder, name) = path.rsplit_once('/')?;
        let is_ours = [KEY_CHECK, VMS, "clusters"].contains(&top) && path.split('/').all(is_component);
        (is_ours && !folder.ends_with("/locks") && (name == "config" || is_hash(name))).then_some(name)
    }

    /// New backups use old packs, so all files need the lock of the newest.
    pub(in crate::store) fn extend_locks(&self, folders: &[&str]) -> Result<(), ApiError> {
        let Some(until) = self.locked_until() else {
            return Ok(());
        };
        for folder in folders {
            self.pages(
                &format!("{}{folder}/", self.prefix),
                &[("list-type", "2")],
                |mut page| {
                    page.objects
                        .retain(|object| self.protected_name(&object.key).is_some());
                    map_in_parallel(&page.objects, REQUESTS_MAX, |object| {
                        self.extend_lock(&object.key, until)
                    })?;
                    Ok(true)
                },
            )?;
        }
        Ok(())
    }

    fn extend_lock(&self, key: &str, until: Timestamp) -> Result<(), ApiError> {
        let retention = format!(
            "<Retention xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\">\
             <Mode>{MODE}</Mode><RetainUntilDate>{until}</RetainUntilDate></Retention>"
        );
        let query = [("retention", "")];
        let answer = self.send(&upload(retention.into_bytes()), key, &query)?;
        if answer.status().is_success() || is_missing(&answer) {
            return Ok(());
        }
        // The lock may already be longer.
        let current = self.send(&Call::get(0), key, &query)?;
        match xml::field(current.body(), "RetainUntilDate").parse::<Timestamp>() {
            Ok(current) if current >= until => Ok(()),
            _ => Err(self.refusal(&answer, "extend the Object Lock of", key)),
        }
    }

    pub(in crate::store) fn undelete(
        &self,
        limit: Duration,
    ) -> Result<UndeleteBackupStoreResponse, ApiError> {
        let start = Instant::now();
        let mut response = UndeleteBackupStoreResponse::default();
        // The versions of the last key may continue on the next page.
        let mut pending: Vec<Object> = Vec::new();
        self.pages(&self.prefix, &[("versions", "")], |page| {
            let last_key = page.objects.iter().map(|object| object.key.clone()).max();
            pending.extend(page.objects);
            if pending.len() > VERSIONS_MAX {
                return Err(self
                    .server
                    .nonsense(&format!("more than {VERSIONS_MAX} versions of one file")));
            }
            if let Some(last_key) = last_key {
                let complete = pending.extract_if(.., |object| object.key != last_key).collect();
                self.recover_all(complete, start, limit, &mut response)?;
            }
            Ok(!response.incomplete)
        })?;
        if !response.incomplete {
            self.recover_all(pending, start, limit, &mut response)?;
        }
        Ok(response)
    }

    /// Each call recovers at least one file before it gives up, so that repeated calls finish.
    fn recover_all(
        &self,
        mut objects: Vec<Object>,
        start: Instant,
        limit: Duration,
        response: &mut UndeleteBackupStoreResponse,
    ) -> Result<(), ApiError> {
        // The sort is stable, so each key's versions remain the newest first.
        objects.sort_by(|a, b| a.key.cmp(&b.key));
        for versions in objects.chunk_by(|a, b| a.key == b.key) {
            let Some(name) = self
                .protected_name(&versions[0].key)
                .filter(|_| is_hidden(versions))
            else {
                continue;
            };
            if response.files > 0 && start.elapsed() >= limit {
                response.incomplete = true;
                break;
            }
            response.files += u64::from(self.recover(name, versions)?);
        }
        Ok(())
    }

    /// Returns whether it has changed the current version.
    fn recover(&self, name: &str, versions: &[Object]) -> Result<bool, ApiError> {
        let key = &versions[0].key;
        let (markers, contents): (Vec<_>, Vec<_>) =
            versions.iter().partition(|version| version.is_delete_marker);
        if contents.len() == 1 && self.remove_markers(&markers)? {
            return Ok(true);
        }
        // A `config` is not named by its hash, but it is written only once.
        for version in contents
            .iter()
            .rev()
            .filter(|version| version.bytes <= FILE_BYTES_MAX)
        {
            let query = [("versionId", version.version.as_str())];
            let content = self.read(key, &query, &(0..version.bytes + 1))?;
            let Some(content) = content.filter(|content| name == "config" || sha256_hex(content) == name)
            else {
                continue;
            };
            if self.read(key, &[], &(0..version.bytes + 1))?.as_ref() == Some(&content) {
                return Ok(false);
            }
            return self.write(key, content, true).map(|()| true);
        }
        Ok(false)
    }

    /// This spares a download and an upload, but the bucket may forbid it.
    fn remove_markers(&self, markers: &[&Object]) -> Result<bool, ApiError> {
        for marker in markers {
            let query = [("versionId", marker.version.as_str())];
            if !self
                .send(&Call::new(Method::DELETE), &marker.key, &query)?
                .status()
                .is_success()
            {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// Whether the first content that a key has had may differ from its current one.
fn is_hidden(versions: &[Object]) -> bool {
    let Some(oldest) = versions.iter().rfind(|version| !version.is_delete_marker) else {
        return false;
    };
    let current = versions
        .iter()
        .find(|version| version.is_latest && !version.is_delete_marker);
    current.is_none_or(|current| {
        current.version != oldest.version && (current.etag.is_empty() || current.etag != oldest.etag)
    })
}
