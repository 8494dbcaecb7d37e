//! Runs a job's programs with a timeout, and keeps their output in a log.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use super::job::Load;
use crate::Outcome;
use crate::tool::typed;

/// Characters of a job's id in the name of its log; file names have at most 255 bytes.
const NAME_CHARS_MAX: usize = 240;

/// The place where a job runs.
pub struct Slot {
    /// The output of the job's last program.
    pub log: PathBuf,
    load: Load,
    processor: Option<usize>,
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
}

impl Slot {
    /// The slot of the job `id`, with its log in the folder `logs`.
    pub fn new(logs: &Path, id: &str, load: Load, processor: Option<usize>) -> Self {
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
        Self { log, load, processor }
    }

    /// Runs `command`. At the timeout it is killed with all its descendants, which is an error.
    pub fn run(&self, command: &Command, timeout: Duration) -> Outcome<Exited> {
        let failed = |error: std::io::Error| format!("`{}`: {error}", typed(command));
        // A file and not a pipe, which a leaked descendant would keep open.
        let log = File::create(&self.log).map_err(failed)?;
        let mut child = self
            .wrapped(command)
            .stdin(Stdio::null())
            .stdout(log.try_clone().map_err(failed)?)
            .stderr(log)
            .spawn()
            .map_err(failed)?;
        let root = child.id();
        let (ended, end) = channel::<()>();
        let watch = std::thread::spawn(move || {
            let late = end.recv_timeout(timeout) == Err(RecvTimeoutError::Timeout);
            if late {
                kill_with_descendants(root);
            }
            late
        });
        let status = child.wait().map_err(failed)?;
        drop(ended);
        if watch.join().is_ok_and(|late| late) {
            return Err(format!("killed at its timeout of {} s", timeout.as_secs()));
        }
        Ok(Exited {
            status,
            output: self.output(),
        })
    }

    /// The content of the log; empty if no program has run.
    pub fn output(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.log).unwrap_or_default()).into_owned()
    }

    /// `command` with the slot's priority and processor. The kernel kills it if the runner is killed.
    fn wrapped(&self, command: &Command) -> Command {
        let mut wrapped = Command::new("setpriv");
        wrapped.args(["--pdeathsig", "KILL"]);
        if self.load == Load::Background {
            wrapped.args(["nice", "-n", "19"]);
        }
        if let Some(processor) = self.processor {
            wrapped.args(["taskset", "-c", &processor.to_string()]);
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

/// Kills a process that we started, and all its descendants.
fn kill_with_descendants(root: u32) {
    let mut found = vec![root];
    let parents = parents();
    let mut next = 0;
    while let Some(&parent) = found.get(next) {
        found.extend(
            parents
                .iter()
                .filter(|(_, of)| *of == parent)
                .map(|(pid, _)| *pid),
        );
        next += 1;
    }
    let mut kill = Command::new("sh");
    kill.args(["-c", r#"kill -KILL "$@""#, "kill"]);
    kill.args(found.iter().map(u32::to_string));
    // Those that ended meanwhile make it fail, and that is no harm.
    let _ = kill.stderr(Stdio::null()).status();
}

/// Every process and its parent.
fn parents() -> Vec<(u32, u32)> {
    let Ok(entries) = std::fs::read_dir("/proc") else {
        return Vec::new();
    };
    entries
        .flatten()
        .filter_map(|entry| {
            let pid = entry.file_name().to_str()?.parse().ok()?;
            let stat = std::fs::read_to_string(entry.path().join("stat")).ok()?;
            Some((pid, parent_in(&stat)?))
        })
        .collect()
}

/// Field 4 of proc(5)'s `stat`. The name in field 2 may hold anything, so counting begins after its last bracket.
fn parent_in(stat: &str) -> Option<u32> {
    stat[stat.rfind(')')? + 1..]
        .split_whitespace()
        .nth(1)?
        .parse()
        .ok()
}

#[cfg(test)]
mod tests {
    use std::io::Read;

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
    fn the_parent_is_found_behind_any_name() {
        assert_eq!(parent_in("7 (a) b) S 5 7 7 0"), Some(5));
        assert_eq!(parent_in("7 a"), None);
    }

    #[test]
    fn a_killed_runner_takes_its_children_with_it() {
        // The child of the shell holds the pipe as well: the output ends only when both are gone.
        let mut shell = Command::new("sh")
            .args(["-c", "sleep 1000 & echo up; wait"])
            .stdout(Stdio::piped())
            .spawn()
            .expect("sh starts");
        let mut output = shell.stdout.take().expect("a pipe");
        let mut up = [0; 3];
        output.read_exact(&mut up).expect("its first line");
        kill_with_descendants(shell.id());
        let mut rest = Vec::new();
        output.read_to_end(&mut rest).expect("the pipe's end");
        assert!(!shell.wait().expect("its end").success());
        assert!(rest.is_empty());
    }
}
