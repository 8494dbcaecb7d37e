//! Runs Ceph's and the system's programs. Each call has a time limit, and keys are passed only on standard input.

use std::fs::File;
use std::io::Write;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::Path;
use std::process::{Command, Stdio};

use drover_proto::Code;
use drover_proto::ceph::is_key;
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::unistd::{User, dup};

use crate::failure::{CliError, Exit, Result};
use crate::output::Output;
use crate::setup::files::failed;
use crate::setup::machine::unfit;

const FOLDERS_SCRIPT: &str = include_str!("../../../../deploy/ceph/folders.sh");
const LOCK_FILE: &str = "/run/drover-ceph.lock";
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// Time limit of a program, in the notation of timeout(1).
const TIMEOUT: &str = "60s";
/// The same for a step that formats or allocates.
const FORMAT_TIMEOUT: &str = "10m";
/// Number of final words of a program's messages that an error quotes.
const QUOTED_WORDS_MAX: usize = 80;
/// The programs that are needed, each with its package.
const PROGRAMS: [(&str, &str); 12] = [
    ("ceph-mon", "ceph-mon"),
    ("monmaptool", "ceph-mon"),
    ("ceph-mgr", "ceph-mgr"),
    ("ceph-osd", "ceph-osd"),
    ("ceph-bluestore-tool", "ceph-osd"),
    ("ceph", "ceph-common"),
    ("ceph-authtool", "ceph-common"),
    ("blkid", "util-linux"),
    ("flock", "util-linux"),
    ("partx", "util-linux"),
    ("setpriv", "util-linux"),
    ("sfdisk", "fdisk"),
];

/// This host's files or the request belong to another Ceph.
pub fn conflict(message: String) -> CliError {
    CliError::with_code(Exit::Refused, Code::CephConflict, message)
}

pub fn check_packages() -> Result<()> {
    let is_installed = |program: &str| PATH.split(':').any(|dir| Path::new(dir).join(program).exists());
    let missing = PROGRAMS.into_iter().filter(|(program, _)| !is_installed(program));
    let mut packages: Vec<&str> = missing.map(|(_, package)| package).collect();
    packages.dedup();
    if packages.is_empty() {
        return Ok(());
    }
    let message = format!("packages are missing; run: apt install {}", packages.join(" "));
    Err(CliError::new(Exit::Failed, "ceph_packages_missing", message))
}

/// Keeps a second run waiting. Children inherit the lock, because they may outlive a killed `ctl`.
pub fn lock(out: Output) -> Result<File> {
    let file = File::options()
        .append(true)
        .create(true)
        .mode(0o600)
        .open(LOCK_FILE)
        .map_err(failed(LOCK_FILE))?;
    if file.try_lock().is_err() {
        out.note("waiting for an earlier `ctl ceph join` on this host");
        file.lock().map_err(failed(LOCK_FILE))?;
    }
    fcntl(&file, FcntlArg::F_SETFD(FdFlag::empty()))
        .map_err(std::io::Error::from)
        .map_err(failed(LOCK_FILE))?;
    Ok(file)
}

pub fn ceph_user() -> Result<User> {
    let user = User::from_name("ceph").ok().flatten();
    user.ok_or_else(|| unfit("the user ceph is missing; install the package ceph-common again"))
}

/// Runs a program, and returns its trimmed output.
pub fn run(words: &[&str]) -> Result<String> {
    finish(limited(TIMEOUT).args(words), &words.join(" "), "")
}

/// Runs a program with the open `file` as its last argument. Unlike a name in /dev, that cannot lead to another disk.
pub fn run_on(file: &File, what: &str, words: &[&str], input: &str) -> Result<String> {
    let shared = share(file)?;
    let path = format!("/proc/self/fd/{}", shared.as_raw_fd());
    finish(limited(TIMEOUT).args(words).arg(path), what, input)
}

/// A descriptor that programs inherit. They keep its claim and its lock if `ctl` is killed.
pub fn share(file: &File) -> Result<OwnedFd> {
    dup(file)
        .map_err(std::io::Error::from)
        .map_err(failed("cannot duplicate a descriptor"))
}

/// Runs a command of Ceph's administrator. Each call costs most of a CPU-second, so do not poll with it.
pub fn ceph(words: &[&str], input: &str) -> Result<String> {
    let mut command = limited(TIMEOUT);
    command.args(["ceph", "--connect-timeout", "30"]).args(words);
    finish(&mut command, &format!("ceph {}", words.join(" ")), input).map_err(|failure| {
        CliError::with_code(Exit::Failed, Code::CephUnavailable, failure.message)
            .followed_by("see `ctl ceph status`, and repeat this command")
    })
}

/// Calls a function of `folders.sh` as the user `ceph`.
pub fn folders(function: &str, arguments: &[&str], input: &str) -> Result<()> {
    let user = ceph_user()?;
    let mut command = limited(FORMAT_TIMEOUT);
    command
        .args(["sh", "-c", FOLDERS_SCRIPT, "folders.sh", function])
        .args(arguments);
    command.uid(user.uid.as_raw()).gid(user.gid.as_raw());
    finish(
        &mut command,
        &format!("cannot {}", function.replace('_', " ")),
        input,
    )
    .map(drop)
}

/// Variables such as `CEPH_CONF` could select another Ceph, so none is passed on.
fn limited(timeout: &str) -> Command {
    let mut command = Command::new("timeout");
    command
        .args(["--signal", "KILL", timeout])
        .current_dir("/")
        .env_clear()
        .env("PATH", PATH)
        .env("LC_ALL", "C");
    command
}

/// `input` must fit into a pipe. It is written before the start, so that no program ever reads only a part of it.
fn finish(command: &mut Command, what: &str, input: &str) -> Result<String> {
    let (reader, mut writer) = std::io::pipe().map_err(failed(what))?;
    writer.write_all(input.as_bytes()).map_err(failed(what))?;
    drop(writer);
    let ended = command
        .stdin(Stdio::from(reader))
        .output()
        .map_err(failed(what))?;
    if ended.status.success() {
        return Ok(String::from_utf8_lossy(&ended.stdout).trim().to_owned());
    }
    let status = match ended.status.signal() {
        Some(nix::libc::SIGKILL) => "timed out or killed".to_owned(),
        _ => ended.status.to_string(),
    };
    let cause = excerpt(&String::from_utf8_lossy(&ended.stderr));
    Err(unfit(format!("{what} ({status}): {cause}")))
}

/// The end of `messages`, without keys.
fn excerpt(messages: &str) -> String {
    let has_key = |word: &str| word.split(['"', '\'', ',', ':', '(', ')', '.']).any(is_key);
    let words: Vec<&str> = messages
        .split_whitespace()
        .map(|word| if has_key(word) { "KEY" } else { word })
        .collect();
    words[words.len().saturating_sub(QUOTED_WORDS_MAX)..].join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_quotes_the_program_without_its_keys() {
        let input = format!("bad val={0}== in\n\"{0}==\", line 2", "A".repeat(38));
        let failure = finish(
            limited(TIMEOUT).args(["sh", "-c", "cat >&2; exit 3"]),
            "import",
            &input,
        )
        .unwrap_err();
        assert_eq!(failure.message, "import (exit status: 3): bad KEY in KEY line 2");
    }
}
