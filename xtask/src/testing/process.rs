//! Runs a job's programs with a timeout, and keeps their output in a log.

use std::cell::Cell;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use super::family::{self, Samples};
use super::job::Load;
use crate::Outcome;
use crate::tool::typed;

/// Characters of a job's id in the name of its log; file names have at most 255 bytes.
const NAME_CHARS_MAX: usize = 240;
/// The time that a killed job's guards get to clean up.
pub const CLEANUP_GRACE: Duration = Duration::from_secs(20);
/// Each sample of CPU times reads all of `/proc`, which takes milliseconds.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
/// Runs its arguments, and kills its process group at SIGTERM. Ctrl-C does not reach a job in a session of its own.
const END_GROUP_WITH_PARENT: &str = r#"trap 'kill -KILL 0' TERM; "$@" & wait "$!""#;

/// The place where a job runs.
pub struct Slot {
    /// The output of the job's last program.
    pub log: PathBuf,
    load: Load,
    /// The end of the whole run, which shortens every timeout.
    deadline: Option<Instant>,
    cpu: Cell<Duration>,
}

/// A program that ended within its timeout.
pub struct Exited {
    pub status: ExitStatus,
    /// Its standard output and standard error.
    pub output: String,
}

impl Exited {
    /// The output of a program that succeeded.
    pub fn success(self) -> Outcome<String> {
        if self.status.success() {
            Ok(self.output)
        } else {
            Err(self.status.to_string())
        }
    }

    /// The output of a Rust test that succeeded. The error is its first panic, if it has one.
    pub fn test_success(self) -> Outcome<String> {
        match first_panic(&self.output) {
            Some((place, message)) if !self.status.success() => Err(format!("{place} {message}")),
            _ => self.success(),
        }
    }
}

/// The place of the first panic in a program's output, and the first line of its message.
pub fn first_panic(output: &str) -> Option<(&str, &str)> {
    // The message follows the line `thread '…' panicked at FILE:LINE:`.
    let mut lines = output.split_once(" panicked at ")?.1.lines();
    Some((lines.next()?, lines.next().unwrap_or_default()))
}

impl Slot {
    /// The slot of the job `id`, with its log in the folder `logs`.
    pub fn new(logs: &Path, id: &str, load: Load, deadline: Option<Instant>) -> Self {
        let plain = |c: char| {
            if c.is_ascii_alphanumeric() || c == '_' {
                c
            } else {
                '-'
            }
        };
        let name: String = id
            .replace("::", "-")
            .chars()
            .map(plain)
            .take(NAME_CHARS_MAX)
            .collect();
        let log = logs.join(name + ".log");
        // The log of an earlier run must not be shown for this one.
        let _ = fs::remove_file(&log);
        Self {
            log,
            load,
            deadline,
            cpu: Cell::default(),
        }
    }

    /// Runs `command`. At the timeout it is killed with all its descendants, which is an error.
    pub fn run(&self, command: &Command, timeout: Duration) -> Outcome<Exited> {
        let failed = |error: std::io::Error| format!("`{}`: {error}", typed(command));
        let left = self
            .deadline
            .map(|deadline| deadline.saturating_duration_since(Instant::now()));
        let timeout = timeout.min(left.unwrap_or(timeout));
        if timeout.is_zero() {
            return Err("the run's deadline has passed".to_owned());
        }
        // A file and not a pipe, which a leaked descendant would keep open.
        let log = File::create(&self.log).map_err(failed)?;
        let child = self
            .wrapped(command)
            .stdin(Stdio::null())
            .stdout(log.try_clone().map_err(failed)?)
            .stderr(log)
            .spawn()
            .map_err(failed)?;
        let root = child.id();
        let (ended, end) = channel::<()>();
        let watcher = std::thread::spawn(move || watch(root, timeout, &end));
        let (status, reaped) = family::wait(child).map_err(failed)?;
        drop(ended);
        let (is_late, sampled) = watcher.join().expect("the watcher does not panic");
        // Both are lower bounds: samples miss short processes, and not every process is reaped.
        self.cpu.set(self.cpu.get() + reaped.max(sampled));
        if is_late {
            return Err(format!("killed at its timeout of {} s", timeout.as_secs()));
        }
        Ok(Exited {
            status,
            output: self.output(),
        })
    }

    /// The CPU time of all programs so far, with their descendants.
    pub fn cpu(&self) -> Duration {
        self.cpu.get()
    }

    /// The content of the log; empty if no program has run.
    pub fn output(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.log).unwrap_or_default()).into_owned()
    }

    /// `command` with the slot's priority. The kernel kills it if the runner is killed.
    fn wrapped(&self, command: &Command) -> Command {
        let mut wrapped = family::reaper();
        if self.load == Load::Background {
            // `nice` alone would yield only to this session, and daemons and emulators have their own.
            drover_priority::run_in_background(&mut wrapped);
            wrapped.args([
                "setpriv",
                "--pdeathsig",
                "TERM",
                "sh",
                "-c",
                END_GROUP_WITH_PARENT,
                "sh",
            ]);
            wrapped.args(["nice", "-n", "19"]);
        }
        wrapped.arg(command.get_program()).args(command.get_args());
        for (name, value) in command.get_envs() {
            match value {
                Some(value) => wrapped.env(name, value),
                None => wrapped.env_remove(name),
            };
        }
        if let Some(folder) = command.get_current_dir() {
            wrapped.current_dir(folder);
        }
        wrapped
    }
}

/// Samples the family of `root` until `end` is closed, or kills it at `timeout`. Returns whether it did, and the CPU time.
fn watch(root: u32, timeout: Duration, end: &Receiver<()>) -> (bool, Duration) {
    let (began, mut samples) = (Instant::now(), Samples::default());
    while let Some(left) = timeout.checked_sub(began.elapsed()) {
        if end.recv_timeout(left.min(SAMPLE_INTERVAL)) != Err(RecvTimeoutError::Timeout) {
            return (false, samples.total());
        }
        samples.take(root);
    }
    family::kill(root, CLEANUP_GRACE);
    (true, samples.total())
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};
    use std::os::unix::process::ExitStatusExt;

    use super::*;
    use crate::tool::command;

    #[test]
    fn a_program_gets_its_environment_and_is_killed_at_its_timeout() {
        let logs = tempfile::tempdir().unwrap();
        let slot = Slot::new(logs.path(), "a::b c/d", Load::Background, None);
        let mut shell = command("sh", &["-c", "echo $WORD; pwd >&2; exit 3"]);
        shell.env("WORD", "word").current_dir("/");
        let exited = slot.run(&shell, Duration::from_secs(600)).unwrap();
        assert_eq!((exited.status.code(), &*exited.output), (Some(3), "word\n/\n"));
        let hung = slot.run(&command("sleep", &["1000"]), Duration::from_secs(1));
        assert_eq!(hung.err().as_deref(), Some("killed at its timeout of 1 s"));
    }

    #[test]
    fn a_failed_rust_test_is_reported_with_its_first_panic() {
        let result = |wait_status, output: &str| {
            let (status, output) = (ExitStatus::from_raw(wait_status), output.to_owned());
            Exited { status, output }.test_success()
        };
        let output = "noise\nthread 'one' (7) panicked at src/a.rs:5:9:\nthe VM runs twice\nstack backtrace:\n\
                      thread 'two' (8) panicked at src/b.rs:1:1:\nthe lock is poisoned\n";
        assert_eq!(
            result(101 << 8, output).unwrap_err(),
            "src/a.rs:5:9: the VM runs twice"
        );
        assert_eq!(
            result(11, "Segmentation fault").unwrap_err(),
            "signal: 11 (SIGSEGV)"
        );
        assert_eq!(result(0, output).unwrap(), output);
    }

    #[test]
    fn a_background_job_yields_to_other_sessions() {
        let logs = tempfile::tempdir().unwrap();
        let slot = Slot::new(logs.path(), "lint", Load::Background, None);
        let session = command("cut", &["-d", " ", "-f", "6", "/proc/self/stat"]);
        let ours = Command::new("cut").args(session.get_args()).output().unwrap();
        let theirs = slot.run(&session, Duration::from_secs(600)).unwrap();
        assert_ne!(theirs.success().unwrap().as_bytes(), ours.stdout);
    }

    #[test]
    fn the_children_of_a_background_job_end_with_the_runner() {
        let logs = tempfile::tempdir().unwrap();
        let slot = Slot::new(logs.path(), "lint", Load::Background, None);
        let job = command("sh", &["-c", "(echo started; sleep 60; echo survived) & wait"]);
        // The kernel treats the end of the starting thread as the parent's death.
        let runner = std::thread::spawn(move || {
            let mut child = slot.wrapped(&job).stdout(Stdio::piped()).spawn().unwrap();
            let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
            assert_eq!(lines.next().unwrap().unwrap(), "started");
            (child, lines)
        });
        let (mut child, mut lines) = runner.join().unwrap();
        assert_eq!(lines.next().transpose().unwrap(), None);
        child.wait().unwrap();
    }
}
