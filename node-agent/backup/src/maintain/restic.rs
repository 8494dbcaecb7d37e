//! Runs the distribution's restic on one repository.
//!
//! restic removes its lock when it is interrupted, but not when it is killed. So it runs under coreutils' `timeout`, which
//! gets SIGINT when the worker dies, passes that on, and kills restic if it lingers. The output goes to a file, because a
//! pipe without a reader would kill restic at its first message.
//!
//! Secrets are neither in its command line, nor in its environment, nor on a disk. It reads the password from a pipe, and the
//! store's credentials from files in memory, which it inherits.
#![allow(unsafe_code, reason = "settings of the child between fork and exec")]

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, ExitStatus};
use std::time::{Duration, Instant};

use drover_proto::v1::StoreAccess;
use drover_proto::{ApiError, Code};
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use super::limits::{self, SpaceFloor};
use crate::format::snapshot::make_printable;
use crate::store::{FileKind, Location, Store};

/// Time limit of a run. Two days are enough to verify 8 TiB at 50 MiB/s.
const TIME_MAX: Duration = Duration::from_secs(48 * 3600);
/// Time in which an interrupted restic may remove its lock.
const GRACE_MAX: Duration = Duration::from_secs(20);
/// Size of the end of a successful run's output that is returned.
const RESULT_BYTES_MAX: usize = 64 << 10;
/// The beginning of Go's messages about a certificate that it rejects.
const BAD_CERTIFICATE: &str = "x509:";
/// A shell script that records restic's process ID, which its lock names, and limits its memory. `ulimit` fails only if a
/// lower limit is in force.
const LAUNCHER: &str = r#"echo $$ > "$HOME/pid"; ulimit -d "$MEMORY_KIB" 2>/dev/null; exec restic "$@""#;
/// Output size at which restic is stopped. A healthy run writes a few lines.
const OUTPUT_BYTES_MAX: u64 = 4 << 20;
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Interval at which the worker probes the store, because restic would wait forever on a hung mount.
const PROBE_INTERVAL: Duration = Duration::from_secs(120);
const INHERITED: [&str; 9] = [
    "PATH",
    "SSL_CERT_FILE",
    "SSL_CERT_DIR",
    "http_proxy",
    "https_proxy",
    "no_proxy",
    "HTTP_PROXY",
    "HTTPS_PROXY",
    "NO_PROXY",
];
/// Lower-case phrases of restic's messages, with their error code and remedy. The first match wins.
const CAUSES: [(&[&str], Code, &str); 5] = [
    (
        &[BAD_CERTIFICATE],
        Code::StoreRefused,
        "restic needs a certificate that is in date and names the URL's host, so use a name of the certificate in the URL, \
         or give the server a new certificate",
    ),
    (
        &["out of memory", "cannot allocate memory", "pthread_create failed"],
        Code::BackupInterrupted,
        "it may use half of the host's available memory, so free some memory there",
    ),
    (&["already locked"], Code::RepositoryLocked, "try again later"),
    (
        &["no space left", "quota exceeded", "insufficient storage"],
        Code::StoreFull,
        "add space",
    ),
    (
        &[
            "access denied",
            "permission denied",
            "forbidden",
            "unauthorized",
            "read-only file system",
        ],
        Code::StoreRefused,
        "allow deletions, or mark the store as append-only",
    ),
];

/// One repository, and how restic reaches it.
pub(crate) struct Restic<'a> {
    pub(crate) access: &'a StoreAccess,
    pub(crate) store: &'a dyn Store,
    pub(crate) repository: String,
    pub(crate) password: &'a str,
    pub(crate) scratch: &'a Path,
}

/// A failed run of restic.
pub(crate) struct Failure {
    /// restic's full output. It may contain secrets.
    pub(crate) output: String,
    /// The error to report. Never `backup_damaged`, because restic's output alone does not prove damage.
    pub(crate) error: ApiError,
    /// The process ID that restic had.
    pub(crate) pid: Option<i32>,
}

impl From<ApiError> for Failure {
    fn from(error: ApiError) -> Self {
        Self {
            output: String::new(),
            error,
            pid: None,
        }
    }
}

fn cannot_run(error: impl std::fmt::Display) -> ApiError {
    ApiError::new(
        Code::BackupInterrupted,
        format!("restic cannot be run: {error}; check the space in the data folder"),
    )
}

fn encoded(text: &str) -> String {
    utf8_percent_encode(text, NON_ALPHANUMERIC).to_string()
}

/// Passes `content` to `command` as an in-memory file, whose path is in the environment variable `name`.
fn pass_file(command: &mut Command, name: &str, content: &str) -> io::Result<()> {
    let mut file = File::from(memfd_create(c"restic", MFdFlags::MFD_CLOEXEC)?);
    file.write_all(content.as_bytes())?;
    command.env(name, format!("/proc/self/fd/{}", file.as_raw_fd()));
    let inherit = move || -> io::Result<()> {
        fcntl(&file, FcntlArg::F_SETFD(FdFlag::empty()))?;
        Ok(())
    };
    // SAFETY: the closure makes one system call, and allocates nothing.
    unsafe { command.pre_exec(inherit) };
    Ok(())
}

impl Restic<'_> {
    /// Runs a subcommand. Stops it early if `is_hopeless` returns true for its output.
    pub(crate) fn run(&self, arguments: &[&str], is_hopeless: fn(&str) -> bool) -> Result<(), Failure> {
        self.run_within(TIME_MAX, arguments, is_hopeless).map(drop)
    }

    /// Runs a subcommand, and returns the end of its output.
    pub(crate) fn output(&self, arguments: &[&str]) -> Result<String, Failure> {
        self.run_within(TIME_MAX, arguments, |_| false)
    }

    /// Like [`Self::run`] and [`Self::output`]. After `time_max` it fails with `backup_interrupted`.
    pub(crate) fn run_within(
        &self,
        time_max: Duration,
        arguments: &[&str],
        is_hopeless: fn(&str) -> bool,
    ) -> Result<String, Failure> {
        let folder = tempfile::Builder::new()
            .prefix("restic-")
            .tempdir_in(self.scratch)
            .map_err(cannot_run)?;
        let log = tempfile::tempfile_in(folder.path()).map_err(cannot_run)?;
        let mut command = self.command(folder.path(), time_max)?;
        let mut child = self.start(command.args(arguments), &log).map_err(cannot_run)?;
        let watched = self.watch(&mut child, &log, is_hopeless);
        if !matches!(child.try_wait(), Ok(Some(_))) {
            let _ = kill(Pid::from_raw(child.id().cast_signed()), Signal::SIGINT);
        }
        let status = child.wait().map_err(cannot_run)?;
        let has_succeeded = watched? && status.success();
        let output = read(&log).map_err(cannot_run)?;
        if has_succeeded {
            let start = output.len().saturating_sub(RESULT_BYTES_MAX);
            return Ok(String::from_utf8_lossy(&output.as_bytes()[start..]).into_owned());
        }
        let error = self.explain(arguments.first().copied().unwrap_or_default(), status, &output);
        let pid = std::fs::read_to_string(folder.path().join("pid")).ok();
        let pid = pid.and_then(|text| text.trim().parse().ok());
        Err(Failure { output, error, pid })
    }

    /// Fails unless the store answers and has the repository.
    pub(crate) fn probe(&self) -> Result<(), ApiError> {
        let config = self
            .store
            .get(&self.repository, FileKind::Config, "config", 0..1)?;
        config.map(drop).ok_or_else(|| {
            let message = format!(
                "the backup store does not show the file config of repository {}; check its storage",
                self.repository
            );
            ApiError::new(Code::StoreUnreachable, message)
        })
    }

    fn command(&self, folder: &Path, time_max: Duration) -> Result<Command, ApiError> {
        let location = Location::of(self.access)?;
        let mut repository = location.stored_for_restic(&self.store.stored_path(&self.repository)?)?;
        let credentials = self.access.credentials.clone().unwrap_or_default();
        // For `timeout`, 0 would mean no limit.
        let seconds = |time: Duration| format!("{}s", time.as_secs().max(1));
        let mut command = Command::new("timeout");
        command
            .args(["--signal=INT", "--kill-after"])
            .args([GRACE_MAX.min(time_max / 4), time_max].map(seconds))
            .args(["/bin/sh", "-c", LAUNCHER, "sh"])
            .env_clear();
        command.envs(
            INHERITED
                .iter()
                .filter_map(|name| Some((name, std::env::var_os(name)?))),
        );
        // Limit restic's CPU and memory use, because it shares the host with guests.
        command.envs([("GOMAXPROCS", "2"), ("GOGC", "50")]);
        // Set a soft limit at which Go collects garbage more often, so that only live data reaches the hard limit.
        let memory_kib = limits::memory_kib();
        command.env("GOMEMLIMIT", format!("{}KiB", memory_kib / 3 * 2));
        command.env("MEMORY_KIB", memory_kib.to_string());
        command.envs([("HOME", folder), ("TMPDIR", folder)]);
        match &location {
            Location::Folder(_) => {
                command.arg("--no-cache");
            }
            // Use MinIO's JSON credentials format, because the AWS format cannot quote arbitrary keys.
            Location::S3(at) => {
                let keys = serde_json::json!({"version": "9", "hosts": {"s3": {
                    "accessKey": credentials.user,
                    "secretKey": credentials.secret,
                    "api": "S3v4",
                }}});
                pass_file(&mut command, "MINIO_SHARED_CREDENTIALS_FILE", &keys.to_string())
                    .map_err(cannot_run)?;
                command.args(["--option", "s3.bucket-lookup=path"]);
                command.env("AWS_DEFAULT_REGION", &at.region);
                // Set an invalid URL, so that restic never queries a cloud metadata service if it finds no keys.
                command.env("AWS_CONTAINER_CREDENTIALS_FULL_URI", "none");
            }
            Location::Rest(_) if credentials.user.is_empty() => {}
            // restic 0.14 accepts credentials only in the URL.
            Location::Rest(_) => {
                let login = format!(
                    "://{}:{}@",
                    encoded(&credentials.user),
                    encoded(&credentials.secret)
                );
                repository = repository.replacen("://", &login, 1);
            }
        }
        pass_file(&mut command, "RESTIC_REPOSITORY_FILE", &repository).map_err(cannot_run)?;
        if let Some(store) = self
            .access
            .store
            .as_ref()
            .filter(|store| !store.ca_pem.is_empty())
        {
            let file = folder.join("ca.pem");
            std::fs::write(&file, &store.ca_pem).map_err(cannot_run)?;
            command.arg("--cacert").arg(file);
        }
        if let Some(kib_s) = self.access.limit_kib_s() {
            let kib_s = kib_s.min(1 << 30);
            command.args([
                format!("--limit-upload={kib_s}"),
                format!("--limit-download={kib_s}"),
            ]);
        }
        Ok(command)
    }

    fn start(&self, command: &mut Command, log: &File) -> io::Result<Child> {
        let (reader, mut writer) = io::pipe()?;
        writeln!(writer, "{:.1024}", self.password)?;
        drop(writer);
        command
            .stdin(reader)
            .stdout(log.try_clone()?)
            .stderr(log.try_clone()?);
        let worker = nix::unistd::getpid();
        let prepare = move || -> io::Result<()> {
            nix::sys::prctl::set_pdeathsig(Signal::SIGINT)?;
            if nix::unistd::getppid() != worker {
                return Err(io::ErrorKind::BrokenPipe.into());
            }
            // Allow group access in the umask, so that restic can copy the group permissions of `config` to new files.
            nix::sys::stat::umask(nix::sys::stat::Mode::S_IRWXO);
            Ok(())
        };
        // SAFETY: the closure makes only system calls, and allocates nothing.
        unsafe { command.pre_exec(prepare) }.spawn()
    }

    /// Monitors the running restic. Returns true if it exited by itself.
    fn watch(&self, child: &mut Child, log: &File, is_hopeless: fn(&str) -> bool) -> Result<bool, ApiError> {
        let is_hopeless = |output: &str| output.contains(BAD_CERTIFICATE) || is_hopeless(output);
        let (mut probed, mut seen_bytes) = (Instant::now(), 0);
        // Skip the space check for a folder store: it has no cache, and may share a full file system that needs the prune.
        let has_cache = !matches!(Location::of(self.access)?, Location::Folder(_));
        let floor = has_cache.then(|| SpaceFloor::of(self.scratch));
        while child.try_wait().map_err(cannot_run)?.is_none() {
            floor.as_ref().map_or(Ok(()), SpaceFloor::check)?;
            let bytes = log.metadata().map_err(cannot_run)?.len();
            if bytes > OUTPUT_BYTES_MAX
                || (bytes > seen_bytes && is_hopeless(&read(log).map_err(cannot_run)?))
            {
                return Ok(false);
            }
            seen_bytes = bytes;
            if probed.elapsed() > PROBE_INTERVAL {
                self.probe()?;
                probed = Instant::now();
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(true)
    }

    fn explain(&self, subcommand: &str, status: ExitStatus, output: &str) -> ApiError {
        let lower = output.to_lowercase();
        let cause = CAUSES.iter().find_map(|(words, code, remedy)| {
            let word = words.iter().find(|word| lower.contains(**word))?;
            Some((*word, *code, *remedy))
        });
        let cause = cause.or_else(|| {
            has_failed_upload(&lower).then_some((
                "save(",
                Code::StoreFull,
                "the store is probably full, so add space",
            ))
        });
        let (word, code, remedy) = match status.code() {
            Some(126 | 127) => ("", Code::BackupUnsupported, "install the package restic"),
            None | Some(124 | 137) if !output.contains(BAD_CERTIFICATE) => (
                "",
                Code::BackupInterrupted,
                "it ran out of time or memory, or was killed",
            ),
            _ => cause.unwrap_or(("", Code::StoreUnreachable, "check the store, and try again")),
        };
        let mut lines = output.lines().filter(|line| !line.trim().is_empty());
        let mut words = [word, "fatal:", "error"]
            .into_iter()
            .filter(|word| !word.is_empty());
        let line = words.find_map(|word| lines.clone().find(|line| line.to_lowercase().contains(word)));
        let mut line = line.or_else(|| lines.next_back()).unwrap_or_default().to_owned();
        let credentials = self.access.credentials.clone().unwrap_or_default();
        for secret in [
            self.password,
            &credentials.secret,
            &encoded(&credentials.secret),
            &credentials.user,
        ] {
            if !secret.is_empty() {
                line = line.replace(secret, "***");
            }
        }
        let mut line = line.split(' ').map(without_login).collect::<Vec<_>>().join(" ");
        make_printable(&mut line, 400);
        ApiError::new(
            code,
            format!(
                "`restic {subcommand}` has failed for repository {}: {line}; {remedy}",
                self.repository
            ),
        )
    }
}

/// Whether restic's lower-case `output` has an upload that failed as it does on a full rclone or rest-server 0.10.
fn has_failed_upload(output: &str) -> bool {
    let answers = ["(400)", "(500)", "internal error"];
    output
        .lines()
        .any(|line| line.contains("save(") && answers.iter().any(|answer| line.contains(answer)))
}

/// Removes the login from a URL, where the password may be in any encoding.
fn without_login(word: &str) -> String {
    let parts = word
        .split_once("://")
        .and_then(|(scheme, rest)| Some((scheme, rest.rsplit_once('@')?.1)));
    parts.map_or_else(
        || word.to_owned(),
        |(scheme, address)| format!("{scheme}://{address}"),
    )
}

fn read(log: &File) -> io::Result<String> {
    let mut bytes = vec![0; log.metadata()?.len().min(OUTPUT_BYTES_MAX) as usize];
    log.read_exact_at(&mut bytes, 0)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_failed_upload_suggests_a_full_store() {
        let line = |call, status| {
            format!(
                "{call}(<data/1f>) returned error, retrying after 1s: server response unexpected: ({status})"
            )
        };
        assert!(has_failed_upload(&line("save", 500)) && has_failed_upload(&line("save", 400)));
        assert!(!has_failed_upload(&format!(
            "{}\n{}",
            line("load", 500),
            line("save", 503)
        )));
    }

    #[test]
    fn a_url_loses_only_its_login() {
        assert_eq!(
            without_login("rest:https://me:a%2F+@b@nas/x"),
            "rest:https://nas/x"
        );
        assert_eq!(without_login("https://nas/x"), "https://nas/x");
    }
}
