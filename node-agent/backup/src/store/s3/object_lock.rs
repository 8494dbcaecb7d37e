//! Object Lock: tests that the bucket has it, and extends the locks.
//!
//! A server that ignores `?retention` takes an extension for an upload, and replaces the file with the request's body. So no
//! lock of a backup is extended before the server has shown that it has Object Lock.

use drover_proto::{ApiError, Code};
use hyper::{Method, StatusCode};
use jiff::Timestamp;

use super::xml;
use super::{S3, is_missing, upload};
use crate::format::id::random;
use crate::store::backend::Backend;
use crate::store::http::{Call, is_overloaded};
use crate::store::interface::FileKind;
use crate::store::layout::{CHECKS, KEY_CHECK, VMS, is_component, is_hash, sha256_hex, without_generation};
use crate::tasks::{REQUESTS_MAX, map_in_parallel};

/// The Object Lock retention mode. In compliance mode not even the bucket's owner can shorten a lock.
const MODE: &str = "COMPLIANCE";
const DAY_SECONDS: i64 = 24 * 3600;
/// Maximum interval between two renewals of all locks, in days.
const STEP_DAYS_MAX: u32 = 10;
/// Lifetime of a trial object's lock. It exceeds the 15 minutes by which S3 lets clocks differ.
const TRIAL_SECONDS: i64 = 20 * 60;

pub(super) fn with_lock(call: Call, until: Timestamp) -> Call {
    call.header("x-amz-object-lock-mode", MODE)
        .header("x-amz-object-lock-retain-until-date", until.to_string())
}

fn at_second(second: i64) -> Timestamp {
    Timestamp::from_second(second).unwrap_or(Timestamp::MAX)
}

/// The end of a lock that is set at `now`. It advances in steps of whole days, because each step costs a request per file.
fn lock_end(now: Timestamp, days: u32) -> Timestamp {
    let step = i64::from((days / 3).clamp(1, STEP_DAYS_MAX));
    let day = now.as_second() / DAY_SECONDS + i64::from(days);
    at_second((day / step + 1) * step * DAY_SECONDS)
}

/// The time before which all files already have the lock that is due at `now`. `None`: all need a renewal.
fn covered_before(renewed_ms: u64, now: Timestamp, days: u32) -> Option<Timestamp> {
    let renewed = Timestamp::from_millisecond(renewed_ms.try_into().ok()?).ok()?;
    // The margin covers the server's clock, and uploads that were under way.
    (renewed <= now && lock_end(renewed, days) == lock_end(now, days))
        .then(|| at_second(renewed.as_second() - DAY_SECONDS))
}

/// Whether `path` lies in one of the repositories that are locked, in either layout.
fn is_in_locked_repository(path: &str) -> bool {
    let mut parts = path.split('/');
    let top = parts.next().unwrap_or_default();
    let is_flat = without_generation(top).is_some()
        && matches!(
            parts.next(),
            Some("config" | "keys" | "snapshots" | "index" | "data")
        );
    let mut endings = [KEY_CHECK, VMS, "clusters"]
        .into_iter()
        .filter_map(|name| top.strip_prefix(name));
    endings.any(|ending| ending.is_empty() || (is_flat && ending.starts_with('-')))
}

impl S3 {
    /// The end of a lock that is set at `now`. `None`: the store does not use Object Lock.
    pub(super) fn locked_until(&self, now: Timestamp) -> Option<Timestamp> {
        (self.object_lock_days > 0).then(|| lock_end(now, self.object_lock_days))
    }

    /// The last component of the key, if the key is a repository file that Object Lock should protect.
    pub(super) fn protected_name<'a>(&self, key: &'a str) -> Option<&'a str> {
        let path = key.strip_prefix(&self.prefix)?;
        let (folder, name) = path.rsplit_once('/')?;
        let is_ours = is_in_locked_repository(path) && path.split('/').all(is_component);
        (is_ours && !folder.ends_with("/locks") && (name == "config" || is_hash(name))).then_some(name)
    }

    fn lacks_object_lock(&self, evidence: &str) -> ApiError {
        let problem = format!(
            "has no working Object Lock: {evidence}; use a bucket that was created with Object Lock, or `--object-lock-days 0`"
        );
        self.server.title.error(Code::StoreUnsuitable, problem)
    }

    /// Fails if the bucket does not report Object Lock. Returns false if the credentials may not ask for it.
    pub(in crate::store) fn confirm_object_lock(&self) -> Result<bool, ApiError> {
        // A server that ignores the parameter answers with a listing.
        let answer = self.send(&Call::get(super::PAGE_BYTES_MAX), "", &[("object-lock", "")])?;
        match answer.status() {
            StatusCode::OK if xml::field(answer.body(), "ObjectLockEnabled") == "Enabled" => Ok(true),
            StatusCode::FORBIDDEN => Ok(false),
            status if is_overloaded(status) || xml::error_code(answer.body()) == "NoSuchBucket" => {
                Err(self.refusal(&answer, "show the Object Lock of", self.bucket.name()))
            }
            _ => Err(self.lacks_object_lock("its bucket does not report it as enabled")),
        }
    }

    /// Locks a new object in the stored repository `trial`, extends its lock, and tries to delete its version.
    pub(in crate::store) fn try_object_lock(&self, trial: &str) -> Result<(), ApiError> {
        let content = random::<32>();
        let name = sha256_hex(&content);
        let outcome = self.try_lock_of(&self.key(trial, FileKind::Pack, &name), &content);
        // An append-only bucket keeps the object, which does no harm.
        let _ = self.delete(trial, FileKind::Pack, &name);
        outcome
    }

    fn try_lock_of(&self, key: &str, content: &[u8]) -> Result<(), ApiError> {
        let require = |holds: bool, evidence| {
            holds
                .then_some(())
                .ok_or_else(|| self.lacks_object_lock(evidence))
        };
        let is_intact = || {
            let stored = self.read(key, &[], &(0..content.len() as u64 + 1));
            stored.map(|stored| stored.as_deref() == Some(content))
        };
        let end = Timestamp::now().as_second() + TRIAL_SECONDS;
        let answer = self.send(&with_lock(upload(content.to_vec()), at_second(end)), key, &[])?;
        let version = answer.headers().get("x-amz-version-id");
        let version = version
            .and_then(|id| id.to_str().ok())
            .unwrap_or_default()
            .to_owned();
        self.succeed(answer, "write and lock", key)?;
        require(!version.is_empty(), "it keeps no versions")?;
        require(
            self.is_locked_until(key, at_second(end))?,
            "it has not locked a new file",
        )?;
        let later = at_second(end + 60);
        self.extend_lock(key, later)?;
        require(is_intact()?, "extending a lock has overwritten the file")?;
        require(self.is_locked_until(key, later)?, "it has not extended a lock")?;
        self.send(
            &Call::new(Method::DELETE),
            key,
            &[("versionId", version.as_str())],
        )?;
        require(is_intact()?, "it has deleted a locked file")
    }

    /// Extends the locks in `folder` and of the key check, because new backups reuse old packs. Returns the next `renewed_ms`.
    pub(in crate::store) fn renew_locks(&self, folder: &str, renewed_ms: u64) -> Result<u64, ApiError> {
        let now = Timestamp::now();
        let Some(until) = self.locked_until(now) else {
            return Ok(0);
        };
        let detected = self.detect_layout()?;
        let layout = detected.unwrap_or(self.own_layout());
        if !self.confirm_object_lock()? {
            self.try_object_lock(&layout.stored(&format!("{CHECKS}/renewal/1")))?;
        }
        let covered = covered_before(renewed_ms, now, self.object_lock_days);
        for folder in [KEY_CHECK, folder] {
            let prefix = self.prefix.clone() + &layout.stored(&format!("{folder}/"));
            self.pages(&prefix, &[("list-type", "2")], Vec::new(), |mut page| {
                page.objects.retain(|object| {
                    let is_due = object
                        .modified
                        .zip(covered)
                        .is_none_or(|(modified, covered)| modified >= covered);
                    is_due && self.protected_name(&object.key).is_some()
                });
                map_in_parallel(&page.objects, REQUESTS_MAX, |object| {
                    self.extend_lock(&object.key, until)
                })?;
                Ok(true)
            })?;
        }
        // A store that does not show its key check may have hidden other files too.
        Ok(detected.map_or(0, |_| now.as_millisecond().unsigned_abs()))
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
        // A rejected extension is harmless if the existing lock already expires later.
        if self.is_locked_until(key, until)? {
            return Ok(());
        }
        Err(self.refusal(&answer, "extend the Object Lock of", key))
    }

    fn is_locked_until(&self, key: &str, until: Timestamp) -> Result<bool, ApiError> {
        let answer = self.send(&Call::get(0), key, &[("retention", "")])?;
        if answer.status() == StatusCode::FORBIDDEN || is_overloaded(answer.status()) {
            return Err(self.refusal(&answer, "show the Object Lock of", key));
        }
        let end = xml::field(answer.body(), "RetainUntilDate").parse::<Timestamp>();
        Ok(end.is_ok_and(|end| end >= until))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn noon(day: i64) -> Timestamp {
        at_second((20_000 + day) * DAY_SECONDS + DAY_SECONDS / 2)
    }

    #[test]
    fn locks_last_at_least_their_days_and_are_renewed_in_steps() {
        for (days, step) in [(1, 1), (7, 2), (30, 10), (365, 10)] {
            let mut full_renewals = 0;
            for day in 0..60 {
                let spare = lock_end(noon(day), days).as_second() - noon(day + i64::from(days)).as_second();
                assert!((0..=step * DAY_SECONDS).contains(&spare));
                match covered_before(noon(day - 1).as_millisecond().unsigned_abs(), noon(day), days) {
                    Some(covered) => assert_eq!(covered, noon(day - 2)),
                    None => full_renewals += 1,
                }
            }
            assert_eq!(full_renewals, 60 / step);
        }
    }

    #[test]
    fn an_unknown_or_future_renewal_covers_nothing() {
        for renewed_ms in [0, noon(1).as_millisecond().unsigned_abs(), u64::MAX] {
            assert_eq!(covered_before(renewed_ms, noon(0), 30), None);
        }
    }

    #[test]
    fn both_layouts_are_locked_but_no_trial_and_no_other_store() {
        for path in ["vms/a/1/config", "vms-a-1/data/00/00", "key-check-1/config"] {
            assert!(is_in_locked_repository(path), "{path}");
        }
        for path in ["checks/leader/1/config", "vms-2/vms/a/1/config", "vms-old/config"] {
            assert!(!is_in_locked_repository(path), "{path}");
        }
    }
}
