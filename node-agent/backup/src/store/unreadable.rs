//! Distinguishes a file that the store cannot read, as on a bad sector, from an outage with the same error.
//!
//! The key check proves nothing here: it is read so often that a cache may serve it after the disk has gone. So random bytes
//! of other packs are read between the attempts. A file is damaged only if it keeps failing while those are readable.

use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use drover_proto::{ApiError, Code};

use super::backend::Backend;
use super::interface::{FileKind, ListedFile};
use super::layout::is_hash;
use crate::format::id::random;
use crate::format::{damaged, split_damage};

/// Number of other packs that are tried. Half of them must be readable.
const PROBES: usize = 8;
/// Number of a repository's packs from which these are drawn.
const SAMPLE_MAX: usize = 1024;
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(5);

pub(super) struct UnreadableFiles {
    retry_time: Duration,
    /// Names of the files that have failed for all of `retry_time`. Their other parts are given up sooner.
    confirmed: Mutex<HashSet<String>>,
    /// Some packs of each repository, because a listing is expensive.
    samples: Mutex<HashMap<String, Vec<ListedFile>>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn random_number() -> u64 {
    u64::from_le_bytes(random())
}

impl UnreadableFiles {
    pub(super) fn new(retry_time: Duration) -> Self {
        Self {
            retry_time,
            confirmed: Mutex::default(),
            samples: Mutex::default(),
        }
    }

    /// Like [`Backend::get`], but `backup_damaged` is confirmed. An outage becomes `store_unreachable`.
    pub(super) fn get(
        &self,
        backend: &dyn Backend,
        repository: &str,
        kind: FileKind,
        name: &str,
        range: &Range<u64>,
    ) -> Result<Option<Vec<u8>>, ApiError> {
        let get = || split_damage(backend.get(repository, kind, name, range.clone()));
        if let Ok(content) = get()? {
            return Ok(content);
        }
        let (begun, mut alone_since) = (Instant::now(), None::<Instant>);
        loop {
            thread::sleep(begun.elapsed().clamp(PAUSE_MIN, PAUSE_MAX));
            let fault = match get()? {
                Ok(content) => return Ok(content),
                Err(fault) => fault.message,
            };
            // An attempt counts only if other packs were readable both before and after it.
            match (self.are_others_readable(backend, repository, name)?, alone_since) {
                (false, _) if begun.elapsed() >= self.retry_time => {
                    // The sample may have been listed during the outage.
                    lock(&self.samples).remove(repository);
                    return Err(ApiError::new(Code::StoreUnreachable, fault));
                }
                (false, _) => alone_since = None,
                (true, None) => alone_since = Some(Instant::now()),
                (true, Some(since)) => {
                    let mut confirmed = lock(&self.confirmed);
                    if since.elapsed() >= self.retry_time || confirmed.contains(name) {
                        confirmed.insert(name.to_owned());
                        return Err(damaged(format!(
                            "file {name:.8} of repository {repository} is unreadable, unlike its other files: {fault}"
                        )));
                    }
                }
            }
        }
    }

    fn are_others_readable(
        &self,
        backend: &dyn Backend,
        repository: &str,
        name: &str,
    ) -> Result<bool, ApiError> {
        let mut others = self.sample(backend, repository)?;
        others.retain(|pack| pack.name != name);
        others.sort_by_cached_key(|_| random_number());
        others.truncate(PROBES);
        let mut readable = 0;
        for pack in &others {
            let offset = random_number() % pack.bytes;
            let byte = split_damage(backend.get(repository, FileKind::Pack, &pack.name, offset..offset + 1))?;
            readable += usize::from(matches!(byte, Ok(Some(byte)) if !byte.is_empty()));
            if 2 * readable >= others.len() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn sample(&self, backend: &dyn Backend, repository: &str) -> Result<Vec<ListedFile>, ApiError> {
        // Hold the lock while listing, so that only one listing is in memory.
        let mut samples = lock(&self.samples);
        if !samples.contains_key(repository) {
            // If the listing fails, the waiting threads find no packs instead of repeating it in turn.
            let sample = samples.entry(repository.to_owned()).or_default();
            let packs = backend.list(repository, FileKind::Pack)?;
            let step = packs.len() / SAMPLE_MAX + 1;
            sample.extend(
                packs
                    .into_iter()
                    .filter(|pack| is_hash(&pack.name) && pack.bytes > 0)
                    .step_by(step),
            );
        }
        Ok(samples[repository].clone())
    }
}
