//! Chooses and runs the update program, and interprets its output. `docs/reference/configuration.md` has its interface.

use std::fs;
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::process::Stdio;

use drover_proto::maintenance::output_tail;
use drover_proto::v1::HostUpdates;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::{Pid, geteuid};
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;
use tokio::process::Command;

use super::Settings;

/// Environment variable that names a folder for the program's own files.
const DIR_VARIABLE: &str = "DROVER_UPDATE_DIR";
/// Number of bytes that are kept of the end of the output. It is also the capacity of a pipe.
const KEPT_BYTES_MAX: usize = 64 * 1024;
/// Number of lines at the end of a failed check's output that describe its problem.
const PROBLEM_LINES_MAX: usize = 4;

/// An update program that may run with the service's privileges.
pub(super) struct Program {
    path: PathBuf,
    state_dir: PathBuf,
}

/// The outcome of a run of the program.
pub(super) struct Outcome {
    /// The end of its standard output and standard error.
    output: String,
    /// How the program has failed; `None` after the exit code 0.
    failure: Option<String>,
}

impl Program {
    /// Returns the custom program if there is one. An untrusted one is an error, and does not select the shipped program.
    pub(super) fn choose(settings: &Settings) -> Result<Self, String> {
        let is_missing =
            |path: &Path| fs::symlink_metadata(path).is_err_and(|error| error.kind() == ErrorKind::NotFound);
        let path = match &settings.custom_program {
            Some(custom) if !is_missing(custom) => check_trusted(custom).map(|()| custom)?,
            _ => &settings.program,
        };
        Ok(Self {
            path: path.clone(),
            state_dir: settings.state_dir.clone(),
        })
    }

    /// Runs the program. If `stop` returns a reason first, kills the program with its process group.
    pub(super) async fn run(&self, arguments: &[&str], stop: impl Future<Output = String>) -> Outcome {
        let mut output = Vec::new();
        let failure = match self.supervise(arguments, stop, &mut output).await {
            Ok(failure) => failure,
            Err(error) => Some(format!("cannot run: {error}")),
        };
        let output = String::from_utf8_lossy(&output);
        let is_shown = |letter: &char| !letter.is_control() || matches!(letter, '\n' | '\t');
        Outcome {
            output: output.chars().filter(is_shown).collect(),
            failure: failure.map(|how| format!("`{} {}` {how}", self.path.display(), arguments.join(" "))),
        }
    }

    async fn supervise(
        &self,
        arguments: &[&str],
        stop: impl Future<Output = String>,
        output: &mut Vec<u8>,
    ) -> io::Result<Option<String>> {
        let (reader, writer) = io::pipe()?;
        let mut reader = pipe::Receiver::from_owned_fd(reader.into())?;
        let mut child = Command::new(&self.path)
            .args(arguments)
            .env(DIR_VARIABLE, &self.state_dir)
            .stdin(Stdio::null())
            .stdout(writer.try_clone()?)
            .stderr(writer)
            .process_group(0)
            .spawn()?;
        let group = child
            .id()
            .and_then(|id| i32::try_from(id).ok())
            .map(Pid::from_raw);
        let mut keep = |bytes: &[u8]| {
            // The journal gets the whole output.
            let _ = io::stderr().write_all(bytes);
            output.extend_from_slice(bytes);
            output.drain(..output.len().saturating_sub(KEPT_BYTES_MAX));
        };
        let (mut stop, mut stopped) = (pin!(stop), None);
        let (mut buffer, mut is_open) = (vec![0; KEPT_BYTES_MAX], true);
        let status = loop {
            tokio::select! {
                status = child.wait() => break status?,
                read = reader.read(&mut buffer), if is_open => match read {
                    Ok(length @ 1..) => keep(&buffer[..length]),
                    _ => is_open = false,
                },
                why = &mut stop, if stopped.is_none() => {
                    stopped = Some(why);
                    if let Some(group) = group {
                        // This fails only if the group has just ended.
                        let _ = killpg(group, Signal::SIGKILL);
                    }
                }
            }
        };
        // Do not wait for the end of the output: a daemon that a package has started may keep the pipe open.
        let length = nix::unistd::read(&reader, &mut buffer).unwrap_or(0);
        keep(&buffer[..length]);
        Ok((!status.success()).then(|| stopped.unwrap_or_else(|| format!("failed ({status})"))))
    }
}

/// Accepts a regular file that, like its folder, only the service's user can change. That user is root, except in tests.
fn check_trusted(path: &Path) -> Result<(), String> {
    let is_protected = |found: &fs::Metadata| found.uid() == geteuid().as_raw() && found.mode() & 0o022 == 0;
    let file = fs::symlink_metadata(path).ok();
    let folder = path.parent().and_then(|folder| fs::metadata(folder).ok());
    match file.zip(folder) {
        Some((file, folder)) if file.is_file() && is_protected(&file) && is_protected(&folder) => Ok(()),
        _ => Err(format!(
            "{} is refused: it must be a regular file, and it and its folder must belong to root and be writable only by root",
            path.display()
        )),
    }
}

impl Outcome {
    /// The result of an order. An error has the end of the output.
    pub(super) fn result(self) -> Result<(), String> {
        match self.failure {
            Some(failure) => Err(output_tail(&format!("{}\n{failure}", self.output.trim_end())).to_owned()),
            None => Ok(()),
        }
    }

    /// The needs that a check has printed.
    pub(super) fn updates(self) -> HostUpdates {
        let (mut packages, mut drover_packages, mut reboot_needed) = (None, Some(0), false);
        let mut messages = Vec::new();
        for line in self.output.lines().filter(|line| !line.trim().is_empty()) {
            match line.split_once('=') {
                Some(("packages", count)) => packages = count.parse().ok(),
                Some(("drover_packages", count)) => drover_packages = count.parse().ok(),
                Some(("reboot_needed", answer)) => reboot_needed = answer == "yes",
                _ => messages.push(line),
            }
        }
        let mut updates = HostUpdates {
            reboot_needed,
            ..HostUpdates::default()
        };
        match (self.failure, packages.zip(drover_packages)) {
            (None, Some(counts)) => (updates.packages, updates.drover_packages) = counts,
            (None, None) => updates.problem = "the update program did not print `packages=NUMBER`".to_owned(),
            (Some(failure), _) => {
                let last = messages[messages.len().saturating_sub(PROBLEM_LINES_MAX)..].iter();
                let lines: Vec<&str> = last.copied().chain([failure.as_str()]).collect();
                updates.problem = output_tail(&lines.join("; ")).to_owned();
            }
        }
        updates
    }
}
