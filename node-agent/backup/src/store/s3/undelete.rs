//! Recovers the versions that Object Lock has protected.
//!
//! A lock protects one version of an object. Anyone with the credentials can still hide that version behind a delete marker
//! or a newer version. Some servers change a version's date when its lock is extended, so recovery goes by content.

use std::time::{Duration, Instant};

use drover_proto::ApiError;
use drover_proto::v1::{UndeleteBackupStoreResponse, UndeleteCursor};
use hyper::Method;

use super::S3;
use super::xml::Object;
use crate::store::http::Call;
use crate::store::layout::sha256_hex;

/// Maximum size of a version to recover. Neither Drover nor its restic runs write larger files.
const FILE_BYTES_MAX: u64 = 64 << 20;
/// Number of oldest versions to try. An attacker cannot know a file's name before its first version exists.
const CANDIDATES_MAX: usize = 3;
/// Maximum number of delete markers to remove per file. With more, uploading the file again takes fewer requests.
const MARKERS_MAX: usize = 8;

/// The progress of one call of `undelete`.
struct Recovery<'a> {
    start: Instant,
    limit: Duration,
    response: UndeleteBackupStoreResponse,
    cursor: &'a mut UndeleteCursor,
    /// Whether this call has processed a key. Each call must process at least one, so that repeated calls finish.
    has_advanced: bool,
}

impl Recovery<'_> {
    fn is_late(&self) -> bool {
        self.start.elapsed() >= self.limit
    }

    /// Records the outcome for one key. A failure does not stop the recovery of later files.
    fn pass(&mut self, key: &str, outcome: Result<bool, ApiError>) {
        match outcome {
            Ok(has_changed) => self.response.files += u64::from(has_changed),
            Err(failure) => {
                self.cursor.failure.get_or_insert_with(|| failure.into());
            }
        }
        key.clone_into(&mut self.cursor.after);
        self.has_advanced = true;
    }
}

impl S3 {
    pub(in crate::store) fn undelete(
        &self,
        limit: Duration,
        cursor: &mut UndeleteCursor,
    ) -> Result<UndeleteBackupStoreResponse, ApiError> {
        let after = cursor.after.clone();
        let position = Vec::from_iter((!after.is_empty()).then(|| ("key-marker", after.clone())));
        let mut recovery = Recovery {
            start: Instant::now(),
            limit,
            response: UndeleteBackupStoreResponse::default(),
            cursor,
            has_advanced: false,
        };
        // The versions of the last key may continue on the next page.
        let mut pending: Vec<Object> = Vec::new();
        self.pages(&self.prefix, &[("versions", "")], position, |page| {
            let was_open = !pending.is_empty();
            // Skip the pagination marker's own key, which some servers list again.
            pending.extend(page.objects.into_iter().filter(|object| object.key != after));
            let last_key = pending.iter().map(|object| object.key.clone()).max();
            let open = last_key.filter(|_| !page.next.is_empty());
            let complete = pending.extract_if(.., |object| Some(&object.key) != open.as_ref());
            self.recover_all(complete.collect(), &mut recovery);
            thin_out(&mut pending);
            if let Some(key) = open.filter(|_| recovery.is_late()) {
                // This key has too many versions for one call, so a retry would make no progress.
                if was_open && !recovery.has_advanced {
                    let endless = |_| Err(self.server.nonsense(&format!("too many versions of {key}")));
                    recovery.pass(&key, self.protected_name(&key).map_or(Ok(false), endless));
                }
                recovery.response.incomplete = recovery.has_advanced;
            }
            Ok(!recovery.response.incomplete)
        })?;
        if recovery.response.incomplete && recovery.cursor.after <= after {
            return Err(self.server.nonsense("a listing that does not continue"));
        }
        Ok(recovery.response)
    }

    fn recover_all(&self, mut objects: Vec<Object>, recovery: &mut Recovery<'_>) {
        // The sort is stable, so each key's versions remain the newest first.
        objects.sort_by(|a, b| a.key.cmp(&b.key));
        for versions in objects.chunk_by(|a, b| a.key == b.key) {
            let key = &versions[0].key;
            let hidden = self.protected_name(key).filter(|_| is_hidden(versions));
            if hidden.is_some() && recovery.has_advanced && recovery.is_late() {
                recovery.response.incomplete = true;
                break;
            }
            recovery.pass(key, hidden.map_or(Ok(false), |name| self.recover(name, versions)));
        }
    }

    /// Restores a file's original content from its `versions`. Returns whether the current version changed.
    fn recover(&self, name: &str, versions: &[Object]) -> Result<bool, ApiError> {
        let key = &versions[0].key;
        let (markers, contents): (Vec<_>, Vec<_>) =
            versions.iter().partition(|version| version.is_delete_marker);
        if contents.len() == 1 && markers.len() <= MARKERS_MAX && self.remove_markers(&markers)? {
            return Ok(true);
        }
        // `config` has no hash to verify, but it is written only once, so its oldest version is the original.
        for version in contents
            .iter()
            .rev()
            .take(CANDIDATES_MAX)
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

    /// Removing the delete markers saves a download and an upload, but the bucket may forbid it.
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

/// Drops the versions of one key that its recovery does not use. An intruder can add any number of them.
fn thin_out(versions: &mut Vec<Object>) {
    let mut older = versions
        .iter()
        .filter(|version| !version.is_delete_marker)
        .count();
    let (mut markers, mut has_current) = (0, false);
    versions.retain(|version| {
        if version.is_delete_marker {
            markers += 1;
            // Keep one extra marker to show that the limit was exceeded.
            return markers <= MARKERS_MAX + 1;
        }
        older -= 1;
        let is_current = version.is_latest && !std::mem::replace(&mut has_current, true);
        is_current || older < CANDIDATES_MAX
    });
}

/// Whether a key's current content may differ from its original content.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_filter_keeps_current_and_oldest_object_versions() {
        let version = |number: u64| Object {
            bytes: number,
            is_latest: number == 0,
            is_delete_marker: number % 2 == 1,
            ..Object::default()
        };
        let mut versions = Vec::new();
        for page in 0..5 {
            versions.extend((page * 100..page * 100 + 100).map(version));
            thin_out(&mut versions);
        }
        assert_eq!(versions.len(), 1 + MARKERS_MAX + 1 + CANDIDATES_MAX);
        versions.retain(|version| !version.is_delete_marker);
        assert_eq!(versions, [0, 494, 496, 498].map(version));
    }
}
