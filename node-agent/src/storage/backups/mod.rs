//! Runs the work of a backup job: starts the worker `drover-backup`, and connects it with disks.
//!
//! | file | what |
//! | --- | --- |
//! | `session.rs` | one worker with its disk stream; cancellation, and which error is reported |
//! | `take.rs` | a backup: its disks, then kernel and initrd |
//! | `running.rs` | the disks of a running VM, which its VMM sends |
//! | `stopped.rs` | the disks of a stopped VM |
//! | `send.rs` | one disk as frames |
//! | `nbd.rs` | reads an NBD export |
//! | `restore.rs` | new contents and images from a backup |
//! | `download.rs` | a restore's stream, which outlives its worker |

mod download;
mod nbd;
mod restore;
mod running;
mod send;
mod session;
mod stopped;
mod take;

use std::ffi::{OsStr, OsString};
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use drover_backup_protocol::worker::{self, PROGRAM, Worker};
use drover_proto::v1::backup_job::Work;
use drover_proto::v1::{
    BackupJob, BackupJobResult, MaintainBackups, ProbeBackupStoreRequest, StoreFinding, WorkerMaintain,
    WorkerRequest, worker_request,
};
use drover_proto::{ApiError, Code};
use tempfile::TempDir;
use tokio::sync::{Mutex, OnceCell};
use tokio::time::timeout;

use self::session::Run;
use super::backend::BackendOf;
use super::{Observer, Storage};
use crate::config::Config;
use crate::host::background::blocking;
use crate::vmm::handle::VmmHandle;

/// Subfolder of the data folder that holds each worker's scratch folder.
const SCRATCH_FOLDER: &str = "backups";
/// Time limit of a store's test, so that a hung store does not block the tests of others.
const CHECK_TIMEOUT: Duration = Duration::from_secs(45);

/// The backup jobs of this host.
pub(super) struct Backups {
    config: Arc<Config>,
    /// Set once the scratch folders of an earlier agent are removed.
    cleaned: OnceCell<()>,
    /// Held during the test of a store, which has one trial folder for this host.
    checking: Mutex<()>,
}

impl Backups {
    pub(super) fn new(config: Arc<Config>) -> Self {
        Self {
            config,
            cleaned: OnceCell::new(),
            checking: Mutex::new(()),
        }
    }

    /// The current values of `HostSpec.supports_backups` and `HostSpec.lacks_restic`.
    pub(super) fn support(&self) -> (bool, bool) {
        let has_worker = find_program(&self.config).is_ok_and(|program| is_executable(&program));
        (has_worker, has_worker && !has_restic(&search_path()))
    }

    /// The files on which [`Self::support`] depends.
    pub(super) fn programs(&self) -> Vec<PathBuf> {
        let mut paths = vec![
            self.config.vmm.with_file_name(PROGRAM),
            Path::new("/usr/bin").join(PROGRAM),
        ];
        paths.extend(std::env::current_exe().map(|agent| agent.with_file_name(PROGRAM)));
        paths.extend(std::env::split_paths(&search_path()).map(|folder| folder.join("restic")));
        paths
    }

    /// See [`Storage::run_backup_job`].
    pub(super) async fn run(
        &self,
        storage: &dyn Storage,
        backend_of: BackendOf<'_>,
        job: &BackupJob,
        vmm: Option<Arc<VmmHandle>>,
        observer: Observer<'_>,
    ) -> Result<BackupJobResult, ApiError> {
        let (program, scratch) = self.prepare().await?;
        let run = Run {
            config: &self.config,
            storage,
            backend_of,
            job,
            observer,
            program: &program,
            scratch: scratch.path(),
        };
        let outcome = match &job.work {
            Some(Work::Take(order)) => take::take(&run, order, vmm).await,
            Some(Work::Read(order)) => restore::restore(&run, order).await,
            Some(Work::Maintain(order)) => maintain(&run, order).await,
            None => {
                let message = "the host's agent is too old for this kind of backup job; upgrade it";
                Err(ApiError::new(Code::BackupUnsupported, message))
            }
        };
        remove_scratch(scratch).await;
        outcome
    }

    /// See [`Storage::check_backup_store`].
    pub(super) async fn check_store(
        &self,
        request: ProbeBackupStoreRequest,
    ) -> Result<Vec<StoreFinding>, ApiError> {
        let missing = || ApiError::new(Code::InvalidArgument, "check is missing").field("check");
        let check = request.check.ok_or_else(missing)?;
        let _turn = self.checking.lock().await;
        let (program, scratch) = self.prepare().await?;
        let request = WorkerRequest {
            store: request.store,
            work: Some(worker_request::Work::CheckStore(check)),
            scratch_folder: scratch.path().to_string_lossy().into_owned(),
        };
        let checking = async {
            let (mut worker, _socket) = Worker::start(&program, &request).await?;
            worker.result(|_| {}).await
        };
        let outcome = timeout(CHECK_TIMEOUT, checking).await;
        remove_scratch(scratch).await;
        let result = outcome.map_err(|_| {
            let seconds = CHECK_TIMEOUT.as_secs();
            let message = format!(
                "the test has not ended within {seconds} s; check the host's connection to the store"
            );
            ApiError::new(Code::StoreUnreachable, message)
        })?;
        Ok(result?.findings)
    }

    /// Finds the worker, and creates a scratch folder for it.
    async fn prepare(&self) -> Result<(PathBuf, TempDir), ApiError> {
        let folder = self.config.data_dir.join(SCRATCH_FOLDER);
        let leftovers = folder.clone();
        let clean = || blocking(move || fs::remove_dir_all(&leftovers).or_else(unless_missing));
        self.cleaned.get_or_try_init(clean).await?;
        let config = self.config.clone();
        blocking(move || {
            let program = find_program(&config)?;
            let scratch = fs::create_dir_all(&folder).and_then(|()| tempfile::tempdir_in(&folder));
            Ok((program, scratch.map_err(no_scratch)?))
        })
        .await
    }
}

async fn remove_scratch(scratch: TempDir) {
    if let Err(fault) = blocking(move || scratch.close().map_err(no_scratch)).await {
        tracing::warn!("{fault}");
    }
}

async fn maintain(run: &Run<'_>, order: &MaintainBackups) -> Result<BackupJobResult, ApiError> {
    let work = worker_request::Work::Maintain(WorkerMaintain {
        repository: run.job.repository.clone(),
        work: Some(order.clone()),
    });
    run.start(work).await?.finish(async { Ok(()) }).await
}

/// Finds `drover-backup` next to the configured VMM binary, falling back to the installed program.
fn find_program(config: &Config) -> Result<PathBuf, ApiError> {
    let beside = Some(config.vmm.with_file_name(PROGRAM)).filter(|path| path.is_file());
    beside.or_else(worker::installed).ok_or_else(|| {
        let message = format!(
            "{} does not have {PROGRAM}; install the package {PROGRAM} there",
            config.name
        );
        ApiError::new(Code::BackupUnsupported, message)
    })
}

/// The `PATH` that the worker inherits.
fn search_path() -> OsString {
    std::env::var_os("PATH").unwrap_or_else(|| "/usr/local/bin:/usr/bin:/bin".into())
}

fn has_restic(search_path: &OsStr) -> bool {
    std::env::split_paths(search_path).any(|folder| is_executable(&folder.join("restic")))
}

fn is_executable(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|found| found.is_file() && found.permissions().mode() & 0o111 != 0)
}

fn unless_missing(error: io::Error) -> Result<(), ApiError> {
    match error.kind() {
        ErrorKind::NotFound => Ok(()),
        _ => Err(no_scratch(error)),
    }
}

fn no_scratch(error: io::Error) -> ApiError {
    let message =
        format!("the folder {SCRATCH_FOLDER} in the agent's data folder cannot be changed: {error}");
    ApiError::new(Code::Internal, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restic_is_detected_only_if_executable_and_in_path() {
        let folder = tempfile::tempdir().unwrap();
        let search_path = std::env::join_paths([Path::new("/nonexistent"), folder.path()]).unwrap();
        let program = folder.path().join("restic");
        fs::write(&program, "").unwrap();
        assert!(!has_restic(&search_path));
        fs::set_permissions(program, fs::Permissions::from_mode(0o755)).unwrap();
        assert!(has_restic(&search_path));
    }
}
