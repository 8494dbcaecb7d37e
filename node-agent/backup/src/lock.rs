//! Implements restic's repository locks. Backups and restores hold a shared lock, which blocks `restic prune`.
//!
//! Each process writes its lock and then lists all locks, so at least one of two sees the other. A lock can still be
//! removed by a person, or while its process is suspended. So a writer [checks](Lock::check) it around each snapshot.

use std::sync::{Arc, Mutex, PoisonError, mpsc};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use drover_proto::{ApiError, Code};
use jiff::{SignedDuration, Timestamp};
use nix::errno::Errno;
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};

use crate::format::id::Id;
use crate::format::snapshot::make_printable;
use crate::format::{damaged, from_json, to_json};
use crate::repository::Repository;
use crate::store::FileKind;

/// restic refreshes its locks every 5 minutes, and calls them stale after 30.
const STALE_AFTER: SignedDuration = SignedDuration::from_mins(30);
/// A lock of this age has missed a refresh, even if the clocks differ by some minutes.
const OVERDUE_AFTER: SignedDuration = SignedDuration::from_mins(10);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
const JSON_BYTES_MAX: usize = 4096;

#[derive(Serialize, Deserialize)]
struct LockFile {
    time: String,
    exclusive: bool,
    #[serde(default)]
    hostname: String,
    #[serde(default)]
    pid: i32,
    /// The holder's boot and PID namespace; see [`pid_scope`]. `None` in locks written by restic.
    #[serde(default)]
    pid_scope: Option<String>,
}

/// The process that holds a lock.
struct Holder {
    file: LockFile,
    is_stale: bool,
    is_overdue: bool,
}

impl Holder {
    fn parse(json: &[u8]) -> Result<Self, ApiError> {
        let file: LockFile = from_json(json)?;
        let time: Timestamp = file.time.parse().map_err(|_| damaged("its time is malformed"))?;
        // Use the absolute age, so that a lock dated far in the future also counts as stale.
        let age = Timestamp::now().duration_since(time);
        let is_stale = age.abs() > STALE_AFTER;
        let is_overdue = is_stale || age > OVERDUE_AFTER;
        Ok(Self {
            file,
            is_stale,
            is_overdue,
        })
    }

    fn is_dead(&self) -> bool {
        let pid = self.file.pid;
        let is_local = self.file.pid_scope.is_some() && self.file.pid_scope == pid_scope();
        // Trust the host name only for an overdue lock, because another machine may have the same name.
        (is_local || (self.is_overdue && self.file.hostname == hostname()))
            && pid > 0
            && nix::sys::signal::kill(Pid::from_raw(pid), None) == Err(Errno::ESRCH)
    }

    /// A prune on another machine may still be deleting files, so even its stale lock is kept.
    fn can_be_removed(&self) -> bool {
        self.is_dead() || (self.is_stale && !self.file.exclusive)
    }

    fn refusal(mut self, repository: &Repository) -> ApiError {
        make_printable(&mut self.file.hostname, 64);
        let message = format!(
            "repository {} is locked by process {} on {}; try again later, or run `restic unlock` if that process has ended",
            repository.path, self.file.pid, self.file.hostname
        );
        ApiError::new(Code::RepositoryLocked, message)
    }
}

fn hostname() -> String {
    let name = nix::unistd::gethostname().unwrap_or_default();
    name.to_string_lossy().into_owned()
}

/// Names this boot of this machine and the PID namespace, within which a process ID is unique.
fn pid_scope() -> Option<String> {
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    let namespace = std::fs::read_link("/proc/self/ns/pid").ok()?;
    Some(format!("{} {}", boot.trim(), namespace.display()))
}

/// The locks of a repository.
#[derive(Default)]
struct Survey {
    holders: Vec<Holder>,
    /// Lock files that are damaged or still being written.
    unreadable: Vec<Id>,
    has_own: bool,
}

impl Survey {
    fn of(repository: &Repository, own: Option<Id>) -> Result<Self, ApiError> {
        let mut survey = Self::default();
        for (id, _) in repository.list(FileKind::Lock)? {
            if Some(id) == own {
                survey.has_own = true;
                continue;
            }
            match repository.load(FileKind::Lock, id, JSON_BYTES_MAX, Holder::parse) {
                Ok(Some(holder)) if holder.can_be_removed() => repository.delete(FileKind::Lock, id)?,
                Ok(holder) => survey.holders.extend(holder),
                Err(error) if error.code == Code::BackupDamaged => survey.unreadable.push(id),
                Err(error) => return Err(error),
            }
        }
        Ok(survey)
    }

    fn exclusive(self) -> Option<Holder> {
        self.holders.into_iter().find(|holder| holder.file.exclusive)
    }
}

/// Removes the locks that are stale, unreadable, or held by dead processes of this machine.
pub fn remove_stale(repository: &Repository) -> Result<(), ApiError> {
    if !Survey::of(repository, None)?.unreadable.is_empty() {
        thread::sleep(RETRY_INTERVAL);
        for id in Survey::of(repository, None)?.unreadable {
            repository.delete(FileKind::Lock, id)?;
        }
    }
    Ok(())
}

/// Removes the locks of a restic child process that has just exited.
pub fn remove_of_child(repository: &Repository, pid: i32) -> Result<(), ApiError> {
    for (id, _) in repository.list(FileKind::Lock)? {
        match repository.load(FileKind::Lock, id, JSON_BYTES_MAX, Holder::parse) {
            Ok(Some(Holder { file, .. })) if file.pid == pid && file.hostname == hostname() => {
                repository.delete(FileKind::Lock, id)?;
            }
            Err(error) if error.code != Code::BackupDamaged => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

/// Timeout and refresh interval of a lock.
#[derive(Clone, Copy, Debug)]
pub struct LockTiming {
    /// How long to wait for the end of an exclusive lock.
    pub wait: Duration,
    /// The time between two refreshes.
    pub refresh: Duration,
}

/// A shared lock, which is refreshed until it is dropped.
pub struct Lock {
    file: Arc<OwnFile>,
    refresher: Option<(mpsc::Sender<()>, JoinHandle<()>)>,
}

struct OwnFile {
    repository: Arc<Repository>,
    id: Mutex<Id>,
}

impl OwnFile {
    fn write(repository: &Repository) -> Result<Id, ApiError> {
        let file = LockFile {
            time: Timestamp::now().to_string(),
            exclusive: false,
            hostname: hostname(),
            pid: nix::unistd::getpid().as_raw(),
            pid_scope: pid_scope(),
        };
        Ok(repository.save(FileKind::Lock, &to_json(&file))?.0)
    }

    /// Replaces the lock file. A removed lock is not recreated, because a prune may have run since.
    fn refresh(&self) -> Result<(), ApiError> {
        let mut id = self.id.lock().unwrap_or_else(PoisonError::into_inner);
        let mut needless = Self::write(&self.repository)?;
        let old = self.repository.get(FileKind::Lock, *id, JSON_BYTES_MAX);
        if matches!(old, Ok(Some(_))) {
            std::mem::swap(&mut *id, &mut needless);
        }
        self.repository.delete(FileKind::Lock, needless)
    }
}

impl Drop for OwnFile {
    fn drop(&mut self) {
        let id = *self.id.get_mut().unwrap_or_else(PoisonError::into_inner);
        // If the deletion fails, the lock eventually becomes stale.
        let _ = self.repository.delete(FileKind::Lock, id);
    }
}

impl Lock {
    /// Acquires a lock. `None`: a prune left a stale lock, and only an operator can tell whether it has ended.
    ///
    /// # Errors
    /// `repository_locked` if an exclusive lock outlasts the wait.
    pub fn acquire(repository: &Arc<Repository>, timing: LockTiming) -> Result<Option<Self>, ApiError> {
        let deadline = Instant::now() + timing.wait;
        let file = loop {
            let id = OwnFile::write(repository)?;
            let file = OwnFile {
                repository: repository.clone(),
                id: Mutex::new(id),
            };
            match Survey::of(repository, Some(id))?.exclusive() {
                None => break Arc::new(file),
                Some(holder) if holder.is_stale => return Ok(None),
                Some(holder) if Instant::now() >= deadline => return Err(holder.refusal(repository)),
                Some(_) => drop(file),
            }
            thread::sleep(RETRY_INTERVAL);
        };
        let (stop, stopped) = mpsc::channel();
        let refreshed = file.clone();
        let refresher = thread::spawn(move || {
            while stopped.recv_timeout(timing.refresh) == Err(mpsc::RecvTimeoutError::Timeout) {
                // If the refresh fails, the old lock file is still valid.
                let _ = refreshed.refresh();
            }
        });
        Ok(Some(Self {
            file,
            refresher: Some((stop, refresher)),
        }))
    }

    /// Whether the lock has been held without a gap, and no prune is running in spite of it.
    pub fn check(&self) -> Result<bool, ApiError> {
        let id = self.file.id.lock().unwrap_or_else(PoisonError::into_inner);
        let survey = Survey::of(&self.file.repository, Some(*id))?;
        Ok(survey.has_own && survey.exclusive().is_none())
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        if let Some((stop, refresher)) = self.refresher.take() {
            drop(stop);
            let _ = refresher.join();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TestVm;

    #[test]
    fn fresh_lock_with_our_host_name_is_removed_only_if_local() {
        let folder = tempfile::tempdir().unwrap();
        let vm = TestVm::in_folder(folder.path()).unwrap();
        let store = crate::store::open(&vm.store).unwrap();
        let repository = Repository::create(&store, &vm.repository, 1).unwrap();
        // No process has this ID.
        let pid = i32::MAX;
        let write = |age_minutes, pid_scope| {
            let file = LockFile {
                time: (Timestamp::now() - SignedDuration::from_mins(age_minutes)).to_string(),
                exclusive: true,
                hostname: hostname(),
                pid,
                pid_scope,
            };
            repository.save(FileKind::Lock, &to_json(&file)).unwrap()
        };
        let locks = || repository.list(FileKind::Lock).unwrap();
        let fresh = [write(6, None), write(0, Some("another boot".to_owned()))];
        write(11, None);
        write(0, pid_scope());
        remove_stale(&repository).unwrap();
        remove_of_child(&repository, pid - 1).unwrap();
        assert!(locks().len() == 2 && locks().iter().all(|lock| fresh.contains(lock)));
        remove_of_child(&repository, pid).unwrap();
        assert!(locks().is_empty());
    }
}
