//! VMM processes. They outlive the agent, which recognizes them by a lock, not by process id.
//!
//! A VMM holds its `lock` file for its whole life. An agent that gets the lock knows that the VMM has exited. It keeps the
//! lock, so that a VMM that was slow to start exits at once. The lock is used only for VMMs of an earlier agent; a child is
//! simply waited for.
//!
//! A VMM that ignores the request to end is killed: a child by its process id, which is valid until the agent has waited for
//! it; another VMM by the process id that the kernel reports for its socket while its lock is held. The VMM itself is not
//! asked, because it may hang.
#![allow(
    unsafe_code,
    reason = "pre_exec, for setsid and prctl in the child; pidfd_open"
)]

use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::os::fd::{FromRawFd, OwnedFd, RawFd};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

use drover_proto::data_folder::VMM_SOCKET;
pub use drover_proto::data_folder::short_socket_path;
use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::net::UnixStream;
use tokio::process::Child;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::spawn_blocking;

use super::cgroup::CgroupFiles;
use super::numa::Binding;
use super::priority;
use crate::util::files::{private_options, read_at_most};

/// Number of bytes at the end of a log that are searched for an error.
const LOG_TAIL_BYTES: u64 = 16 * 1024;
/// Maximum length of an error message taken from a log, in characters.
const LOG_ERROR_MAX: usize = 400;

/// The lock of a VMM that has exited; while it is held, no VMM can run in that folder.
pub struct ExitedVmmLock(#[allow(dead_code, reason = "held, not read")] Flock<File>);

/// Starts `program --config <folder>/config.json` in its own session and control groups. Its output goes to
/// `<folder>/vmm.log`.
pub fn spawn(program: &Path, folder: &Path, groups: CgroupFiles) -> io::Result<Child> {
    spawn_on(program, folder, groups, None)
}

/// Like [`spawn`], and keeps the process on a NUMA node.
pub(crate) fn spawn_on(
    program: &Path,
    folder: &Path,
    mut groups: CgroupFiles,
    node: Option<Binding>,
) -> io::Result<Child> {
    let log = private_options().append(true).open(folder.join("vmm.log"))?;
    let mut command = Command::new(program);
    command
        .arg("--config")
        .arg(folder.join("config.json"))
        .current_dir(folder)
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log);
    // SAFETY: between fork and exec the closure makes only a few system calls, which are async-signal-safe
    // (signal-safety(7)).
    unsafe {
        command.pre_exec(move || {
            groups.join()?;
            // Bind after joining the cgroups: joining a cpuset can reset the affinity.
            if let Some(node) = &node {
                node.apply();
            }
            reset_oom_score();
            priority::reset();
            // VMMs must not inherit the agent's right to change the host's networks (PR_CAP_AMBIENT(2const)).
            if libc::prctl(libc::PR_CAP_AMBIENT, libc::PR_CAP_AMBIENT_CLEAR_ALL, 0, 0, 0) < 0 {
                return Err(io::Error::last_os_error());
            }
            nix::unistd::setsid().map(drop).map_err(io::Error::from)
        });
    }
    tokio::process::Command::from(command).spawn()
}

/// Resets the OOM score: the kernel spares the agent when memory runs out, but must not spare its VMMs.
pub(crate) fn reset_oom_score() {
    // SAFETY: system calls with constants and an own descriptor. If they fail, the VMM keeps the agent's OOM score, which
    // does no immediate harm.
    unsafe {
        let score = libc::open(
            c"/proc/self/oom_score_adj".as_ptr(),
            libc::O_WRONLY | libc::O_CLOEXEC,
        );
        if score >= 0 {
            libc::write(score, b"0".as_ptr().cast(), 1);
            libc::close(score);
        }
    }
}

/// Connects to the socket of the VMM in `folder`, however long its path is.
pub async fn connect(folder: &Path) -> io::Result<UnixStream> {
    connect_to(folder, VMM_SOCKET).await
}

/// Like [`connect`], for the socket `name`.
pub(crate) async fn connect_to(folder: &Path, name: &'static str) -> io::Result<UnixStream> {
    let folder = folder.to_owned();
    // Use a blocking thread, because the path lookup may wait for the disk.
    spawn_blocking(move || {
        let (path, _folder) = short_socket_path(&folder, name)?;
        Handle::current().block_on(UnixStream::connect(path))
    })
    .await?
}

/// Tries to lock `folder`. Succeeds only if no VMM or keeper runs in it.
pub fn try_lock(folder: &Path) -> io::Result<Option<ExitedVmmLock>> {
    match Flock::lock(open_lock(folder)?, FlockArg::LockExclusiveNonblock) {
        Ok(lock) => Ok(Some(ExitedVmmLock(lock))),
        Err((_, Errno::EWOULDBLOCK)) => Ok(None),
        Err((_, errno)) => Err(errno.into()),
    }
}

/// Waits until the VMM in `folder` has exited and returns its lock. Uses a thread, because flock(2) has no asynchronous
/// form. The thread ends when the VMM or the agent exits.
pub async fn wait_for_exit(folder: &Path) -> io::Result<ExitedVmmLock> {
    let file = open_lock(folder)?;
    let (answer, got) = oneshot::channel();
    std::thread::Builder::new()
        .name("vmm-lock".into())
        .spawn(move || {
            let mut file = file;
            let taken = loop {
                match Flock::lock(file, FlockArg::LockExclusive) {
                    Ok(lock) => break Ok(ExitedVmmLock(lock)),
                    Err((back, Errno::EINTR)) => file = back,
                    Err((_, errno)) => break Err(io::Error::from(errno)),
                }
            };
            let _ = answer.send(taken);
        })?;
    got.await.map_err(io::Error::other)?
}

fn open_lock(folder: &Path) -> io::Result<File> {
    private_options().open(folder.join("lock"))
}

/// The process id of an adopted VMM, read from its listening socket (`SO_PEERCRED`, unix(7)). Fails unless the VMM's
/// lock is still held, which proves that the process is alive.
pub async fn listener_pid(folder: &Path) -> io::Result<u32> {
    let peer = connect(folder).await?.peer_cred()?;
    // Open read-only, so that this also works on a file system that rejects writes.
    let lock = folder.join("lock");
    let lock = spawn_blocking(move || File::open(lock)).await??;
    if Flock::lock(lock, FlockArg::LockSharedNonblock).is_ok() {
        return Err(io::Error::other("its lock is free, so it has exited"));
    }
    peer.pid()
        .and_then(|pid| u32::try_from(pid).ok())
        .ok_or_else(|| io::Error::other("the kernel reports no process for its socket"))
}

/// Opens a descriptor for a process, which becomes readable when all its threads have exited (`pidfd_open`(2)).
pub(crate) fn open_pidfd(pid: u32) -> io::Result<OwnedFd> {
    // SAFETY: pidfd_open(2) takes no pointers.
    let opened = Errno::result(unsafe { libc::syscall(libc::SYS_pidfd_open, pid, 0) })?;
    let fd = RawFd::try_from(opened).map_err(io::Error::other)?;
    // SAFETY: the descriptor is new, so nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// The process's start time in clock ticks, used to detect PID reuse (`proc_pid_stat`(5), field 22).
pub(crate) fn start_time(pid: u32) -> io::Result<u64> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let ticks = stat
        .rsplit_once(") ")
        .and_then(|(_, rest)| rest.split(' ').nth(19));
    ticks.unwrap_or_default().parse().map_err(io::Error::other)
}

/// Whether a thread of the process is in one of `states`, which are the letters of `proc_pid_stat`(5).
pub(crate) fn has_thread_in(pid: u32, states: &[char]) -> bool {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task"))
        .into_iter()
        .flatten();
    threads.flatten().any(|thread| {
        let stat = std::fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
        stat.rsplit_once(") ")
            .is_some_and(|(_, rest)| rest.starts_with(states))
    })
}

/// Kills a VMM or keeper. The caller must know that `pid` belongs to it.
pub fn force_kill(pid: u32) -> io::Result<()> {
    match i32::try_from(pid) {
        Ok(pid) if pid > 1 => Ok(kill(Pid::from_raw(pid), Signal::SIGKILL)?),
        _ => Err(io::Error::other(format!(
            "{pid} cannot be the process id of a VMM or keeper"
        ))),
    }
}

/// The last error in the VMM's log, if there is one.
pub fn last_error(folder: &Path) -> Option<String> {
    let mut log = File::open(folder.join("vmm.log")).ok()?;
    let length = log.metadata().ok()?.len();
    log.seek(SeekFrom::Start(length.saturating_sub(LOG_TAIL_BYTES)))
        .ok()?;
    let tail = read_at_most(log, LOG_TAIL_BYTES).ok()?;
    let tail = String::from_utf8_lossy(&tail);
    // Besides the VMM's own errors, the log may contain a panic or an error of the dynamic loader.
    let tells = |line: &&str| {
        let line = line.to_ascii_lowercase();
        line.contains("error") || line.contains("panicked")
    };
    let plain = without_escapes(tail.lines().rev().find(tells)?.trim());
    Some(plain.chars().take(LOG_ERROR_MAX).collect())
}

/// Removes terminal colours: ESC, "[", up to the letter that ends the sequence (ECMA-48 §5.4).
fn without_escapes(line: &str) -> String {
    let mut plain = String::with_capacity(line.len());
    let mut chars = line.chars();
    while let Some(char) = chars.next() {
        if char == '\u{1b}' {
            let _ = chars
                .by_ref()
                .skip_while(|next| *next == '[')
                .find(char::is_ascii_alphabetic);
        } else if !char.is_control() {
            plain.push(char);
        }
    }
    plain
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;
    use std::os::unix::fs::PermissionsExt;

    use drover_capabilities::{Capability, require};

    use super::*;

    #[tokio::test]
    async fn wait_for_exit_acquires_and_keeps_the_released_lock() {
        let dir = tempfile::tempdir().unwrap();
        let held = try_lock(dir.path()).unwrap().expect("nobody holds it");
        assert!(try_lock(dir.path()).unwrap().is_none());
        let folder = dir.path().to_owned();
        let waiting = tokio::spawn(async move { wait_for_exit(&folder).await });
        drop(held);
        let taken = waiting.await.unwrap().unwrap();
        assert!(
            try_lock(dir.path()).unwrap().is_none(),
            "an abandoned VMM could come back"
        );
        drop(taken);
    }

    #[tokio::test]
    async fn vmm_does_not_inherit_the_agents_oom_protection() {
        if !require(&[Capability::OomProtection]) {
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let score = "/proc/self/oom_score_adj";
        std::fs::write(score, "-500").unwrap();
        let program = dir.path().join("vmm");
        std::fs::write(&program, format!("#!/bin/sh\ncat {score}\n")).unwrap();
        std::fs::set_permissions(&program, PermissionsExt::from_mode(0o700)).unwrap();
        let mut vmm = spawn(&program, dir.path(), CgroupFiles::default()).unwrap();
        assert!(vmm.wait().await.unwrap().success());
        let log = std::fs::read_to_string(dir.path().join("vmm.log")).unwrap();
        assert_eq!(log.trim(), "0");
    }

    #[tokio::test]
    async fn connect_handles_overlong_socket_paths() {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path().join("a".repeat(120));
        std::fs::create_dir(&folder).unwrap();
        assert!(connect(&folder).await.is_err());
        let through = File::open(&folder).unwrap();
        let _listener =
            tokio::net::UnixListener::bind(format!("/proc/self/fd/{}/vmm.sock", through.as_raw_fd()))
                .unwrap();
        assert!(connect(&folder).await.is_ok());
    }

    #[tokio::test]
    async fn listener_pid_needs_a_listener_and_a_held_lock() {
        let dir = tempfile::tempdir().unwrap();
        assert!(listener_pid(dir.path()).await.is_err(), "nobody listens");
        let _socket = tokio::net::UnixListener::bind(dir.path().join(VMM_SOCKET)).unwrap();
        assert!(listener_pid(dir.path()).await.is_err(), "nobody holds the lock");
        let _held = try_lock(dir.path()).unwrap();
        assert_eq!(listener_pid(dir.path()).await.unwrap(), std::process::id());
    }

    #[test]
    fn the_last_error_of_a_log_is_found_without_colours() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(last_error(dir.path()), None);
        let log =
            "INFO starts\n\u{1b}[2m12:00\u{1b}[0m \u{1b}[31mERROR\u{1b}[0m vmm: no kernel\nINFO ends\n\n";
        std::fs::write(dir.path().join("vmm.log"), log).unwrap();
        assert_eq!(last_error(dir.path()).unwrap(), "12:00 ERROR vmm: no kernel");
        std::fs::write(dir.path().join("vmm.log"), "INFO nothing of note\n").unwrap();
        assert_eq!(last_error(dir.path()), None);
        std::fs::write(dir.path().join("vmm.log"), "vmm: error while loading libx.so\n").unwrap();
        assert_eq!(
            last_error(dir.path()).unwrap(),
            "vmm: error while loading libx.so"
        );
    }
}
