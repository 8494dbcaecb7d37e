//! Tests a store before it is trusted: tries all that its settings rely on, through the worker and through restic.
//!
//! Apart from a new store's key check, it writes only to this machine's trial repository. A store that merely refuses writes
//! or deletions gets a warning, because its backups still restore.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use drover_proto::v1::{RepositoryAccess, StoreAccess, StoreFinding, WorkerCheckStore};
use drover_proto::{ApiError, Code};

use crate::format::id::random;
use crate::job::Job;
use crate::maintain::restic::Restic;
use crate::repository::{self, Repository};
use crate::store::{self, CHECKS, FileKind, KEY_CHECK, ListedFile, Store, Title, sha256_hex};

/// How long a failed request is repeated. A person waits, and some servers report a full disk as a temporary failure.
const RETRY_TIME: Duration = Duration::from_secs(3);
/// Time from the start of the test after which restic is stopped. The controllers wait for 50 s.
const TIME_MAX: Duration = Duration::from_secs(30);
/// Size of the trial file. It exceeds the response that is accepted from a server that ignores ranges.
const FILE_BYTES: u64 = 96 << 10;

/// Why a check has not passed.
enum Problem {
    Warning(ApiError),
    Fatal(ApiError),
}

impl From<ApiError> for Problem {
    fn from(error: ApiError) -> Self {
        Self::Fatal(error)
    }
}

fn warning(error: ApiError, advice: &str) -> Problem {
    Problem::Warning(ApiError::new(error.code, format!("{}; {advice}", error.message)))
}

fn finding(check: &str, outcome: Result<(), Problem>) -> StoreFinding {
    StoreFinding {
        check: check.to_owned(),
        is_fatal: matches!(outcome, Err(Problem::Fatal(_))),
        problem: outcome
            .err()
            .map(|(Problem::Warning(error) | Problem::Fatal(error))| error.into()),
    }
}

/// Returns a finding for each check that applies to the store. Fails if the store cannot be opened.
pub(crate) fn check_store(
    job: &Job,
    access: &StoreAccess,
    request: &WorkerCheckStore,
) -> Result<Vec<StoreFinding>, ApiError> {
    let key_check = given(request.key_check.as_ref(), "key_check", KEY_CHECK)?;
    let trial = given(request.trial.as_ref(), "trial", &format!("{CHECKS}/"))?;
    let mut settings = access.store.clone().unwrap_or_default();
    settings.total_bandwidth_kib_s = None;
    let access = &StoreAccess {
        store: Some(settings.clone()),
        ..access.clone()
    };
    let store = Arc::new(store::open_with_retry_time(access, RETRY_TIME)?);
    let test = Test {
        access,
        store: store.clone(),
        trial,
        path: repository::path(trial, 1),
        scratch: &job.scratch,
        start: Instant::now(),
    };
    let creates = request.create && !settings.read_only();
    let has_object_lock = settings.object_lock_days > 0;
    if !repository::exists(&*store, &repository::path(key_check, 1))? {
        // A new key check would accept a key that opens none of the backups.
        if store.has_vms()? {
            return Err(test.refusal(
                "has backups, but has lost its folder key-check; recover that folder, or copy it from another store with \
                 the same recovery key",
            ));
        }
        if !creates {
            return Err(test.refusal(
                "has no folder key-check, so no cluster has used it; check its URL and its mount, or create a store with \
                 `--new-key`",
            ));
        }
        if has_object_lock && let Err(problem) = test.object_lock(false) {
            return Ok(vec![finding("object-lock", Err(problem))]);
        }
    }
    if creates {
        Repository::create(&test.store, key_check, 1)?;
    } else {
        Repository::open(&test.store, key_check, 1)?;
    }
    store.list_vms()?;

    let mut findings = vec![finding("open", Ok(()))];
    let mut record = |check: &str, outcome: Result<(), Problem>| {
        let has_passed = outcome.is_ok();
        findings.push(finding(check, outcome));
        has_passed
    };
    let writes = !settings.read_only() && record("write", test.write());
    let prunes = writes && record("delete", test.delete(settings.append_only)) && !settings.append_only;
    if has_object_lock {
        record("object-lock", test.object_lock(writes));
    }
    record("restic", test.restic(key_check, prunes, settings.read_only()));
    if writes {
        // The next test removes what is left.
        let _ = test.clear();
    }
    Ok(findings)
}

fn given<'a>(
    access: Option<&'a RepositoryAccess>,
    field: &str,
    prefix: &str,
) -> Result<&'a RepositoryAccess, ApiError> {
    let access = access.filter(|access| access.folder.starts_with(prefix) && !access.password.is_empty());
    access.ok_or_else(|| {
        let message = format!("{field} needs a password, and a folder that begins with {prefix:?}");
        ApiError::new(Code::InvalidArgument, message).field(field)
    })
}

/// The name and content of the trial file. They are constant, so that tests do not fill an append-only store.
fn trial_file() -> (String, Vec<u8>) {
    let content: Vec<u8> = (0..FILE_BYTES / 8).flat_map(u64::to_le_bytes).collect();
    (sha256_hex(&content), content)
}

struct Test<'a> {
    access: &'a StoreAccess,
    store: Arc<dyn Store>,
    trial: &'a RepositoryAccess,
    /// The path of the trial repository.
    path: String,
    scratch: &'a Path,
    start: Instant,
}

impl Test<'_> {
    fn refusal(&self, problem: &str) -> ApiError {
        Title::of(self.access).error(Code::StoreRefused, problem)
    }

    fn require(&self, holds: bool, fault: &str) -> Result<(), Problem> {
        if holds {
            return Ok(());
        }
        let problem =
            format!("{fault}; switch off the caches of its server and proxies, or use another server");
        Err(Title::of(self.access)
            .error(Code::StoreUnsuitable, problem)
            .into())
    }

    fn delete_all(&self, kind: FileKind) -> Result<(), ApiError> {
        let files = self.store.list(&self.path, kind)?;
        files
            .iter()
            .try_for_each(|file| self.store.delete(&self.path, kind, &file.name))
    }

    /// Deletes the trial repository. The key goes last, because a `config` without it counts as damage.
    fn clear(&self) -> Result<(), ApiError> {
        for kind in [FileKind::Lock, FileKind::Index, FileKind::Pack] {
            self.delete_all(kind)?;
        }
        if repository::exists(&*self.store, &self.path)? {
            self.store.delete(&self.path, FileKind::Config, "config")?;
        }
        self.delete_all(FileKind::Key)
    }

    fn write(&self) -> Result<(), Problem> {
        // An append-only store refuses this, and its trial repository is used again.
        let _ = self.clear();
        let (name, content) = trial_file();
        let lock = random::<32>();
        Repository::create(&self.store, self.trial, 1)
            .and_then(|_| self.store.put(&self.path, FileKind::Pack, &name, content.clone()))
            .and_then(|()| {
                self.store
                    .put(&self.path, FileKind::Lock, &sha256_hex(&lock), lock.to_vec())
            })
            .map_err(|error| match error.code {
                Code::StoreFull => warning(error, "backups fail until then; `ctl backup prune` frees space; use `--read-only` if it is only for restores"),
                _ => warning(
                    error,
                    "backups fail until then; use `--read-only` if it is only for restores",
                ),
            })?;
        let get = |name: &str, range| self.store.get(&self.path, FileKind::Pack, name, range);
        for range in [0..FILE_BYTES + 1, 1000..3000, FILE_BYTES - 8..FILE_BYTES] {
            let expected = &content[range.start as usize..range.end.min(FILE_BYTES) as usize];
            self.require(
                get(&name, range)?.as_deref() == Some(expected),
                "returns other bytes than were written",
            )?;
        }
        self.require(
            get(&sha256_hex(&lock), 0..1)?.is_none(),
            "returns a file that was never written",
        )?;
        let listed = self.store.list(&self.path, FileKind::Pack)?;
        self.require(
            listed.contains(&ListedFile {
                name,
                bytes: FILE_BYTES,
            }),
            "does not list a new file with its size",
        )
    }

    fn delete(&self, is_append_only: bool) -> Result<(), Problem> {
        self.delete_all(FileKind::Lock).map_err(|error| {
            warning(
                error,
                "even with `--append-only`, backups must be able to delete the files in `locks` folders",
            )
        })?;
        let (name, _) = trial_file();
        match self.store.delete(&self.path, FileKind::Pack, &name) {
            Err(error) if is_append_only && error.code == Code::StoreRefused => Ok(()),
            Err(error) => Err(warning(
                error,
                "pruning fails, unless `--append-only` leaves it to the server's owner",
            )),
            Ok(()) if is_append_only => {
                let problem = "is marked as append-only, but its server allows deletions; forbid them there";
                Err(Problem::Warning(
                    Title::of(self.access).error(Code::StoreUnsuitable, problem),
                ))
            }
            Ok(()) => {
                let listed = self.store.list(&self.path, FileKind::Pack)?;
                self.require(
                    listed.iter().all(|file| file.name != name),
                    "still lists a deleted file",
                )
            }
        }
    }

    fn object_lock(&self, writes: bool) -> Result<(), Problem> {
        let trial = writes.then(|| self.store.stored_path(&self.path)).transpose()?;
        Ok(store::check_object_lock(
            self.access,
            trial.as_deref(),
            RETRY_TIME,
        )?)
    }

    fn restic(&self, key_check: &RepositoryAccess, prunes: bool, is_read_only: bool) -> Result<(), Problem> {
        let run = |repository: &RepositoryAccess, arguments: &[&str]| {
            let restic = Restic {
                access: self.access,
                store: &*self.store,
                repository: repository::path(repository, 1),
                password: &repository.password,
                scratch: self.scratch,
            };
            let outcome = restic.run_within(TIME_MAX.saturating_sub(self.start.elapsed()), arguments, |_| {
                false
            });
            outcome.map(drop).map_err(|failure| match failure.error.code {
                Code::BackupUnsupported
                | Code::BackupInterrupted
                | Code::RepositoryLocked
                | Code::StoreFull => warning(failure.error, "verification and pruning are untested"),
                _ if is_read_only => warning(failure.error, "restores work, but verification fails"),
                _ => Problem::Fatal(failure.error),
            })
        };
        run(key_check, &["check", "--no-lock"])?;
        if prunes {
            run(self.trial, &["prune"])?;
        }
        Ok(())
    }
}
