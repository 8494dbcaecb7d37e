//! Limits, lifetime, CPU time and memory of processes.
#![allow(unsafe_code)]

use std::fs::DirEntry;
use std::io;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::Signal;
use nix::time::ClockId;
use nix::unistd::Pid;

/// Raises the limit of open files to the hard limit, and returns it. Children inherit it.
pub fn raise_file_limit() -> io::Result<u64> {
    let mut limit = libc::rlimit {
        rlim_cur: 0,
        rlim_max: 0,
    };
    // SAFETY: `limit` is valid for writing during the call.
    Errno::result(unsafe { libc::getrlimit(libc::RLIMIT_NOFILE, &raw mut limit) })?;
    limit.rlim_cur = limit.rlim_max;
    // SAFETY: `limit` is valid for reading during the call.
    Errno::result(unsafe { libc::setrlimit(libc::RLIMIT_NOFILE, &raw const limit) })?;
    Ok(limit.rlim_cur)
}

/// A command whose process is killed when the thread that started it ends.
pub fn command(program: &Path) -> Command {
    let mut command = Command::new(program);
    command.stdin(Stdio::null());
    // SAFETY: the closure makes one system call, and neither allocates nor locks.
    unsafe { command.pre_exec(|| Ok(set_pdeathsig(Signal::SIGKILL)?)) };
    command
}

/// Puts a thread behind the keepers and witnesses; 0 is the calling one. May run between fork and exec.
///
/// In a cluster, keepers do not share their processors with three starting controllers and a thousand agents. Raising
/// their priority instead would need root.
pub fn yield_to_keepers(thread: u32) {
    const NICE_STEP: i32 = 10;
    // SAFETY: they have no preconditions. After a failure the thread keeps its priority.
    unsafe {
        let main = libc::getpriority(libc::PRIO_PROCESS, std::process::id());
        libc::setpriority(libc::PRIO_PROCESS, thread, main + NICE_STEP);
    }
}

/// Makes the command's process [yield to the keepers](yield_to_keepers).
pub fn start_behind_keepers(command: &mut Command) {
    // SAFETY: the closure makes three system calls, and neither allocates nor locks.
    unsafe {
        command.pre_exec(|| {
            yield_to_keepers(0);
            Ok(())
        })
    };
}

/// The ids of this process's threads that have this name.
pub fn threads_named(name: &str) -> io::Result<Vec<u32>> {
    let tasks = std::fs::read_dir("/proc/self/task")?.flatten();
    let has_name = |task: &DirEntry| {
        std::fs::read_to_string(task.path().join("comm")).is_ok_and(|comm| comm.trim_end() == name)
    };
    let id = |task: DirEntry| task.file_name().to_str()?.parse().ok();
    Ok(tasks.filter(has_name).filter_map(id).collect())
}

/// The process whose first argument is `option`, and whose other arguments mention `folder`.
pub fn with_option(option: &str, folder: &Path) -> Option<u32> {
    let (folder, entries) = (folder.to_str()?, std::fs::read_dir("/proc").ok()?);
    let mut pids = entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    pids.find(|pid: &u32| {
        let line = std::fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        line.split('\0').nth(1) == Some(option) && line.contains(folder)
    })
}

/// Sends SIGKILL to a process that is not a child.
pub fn kill(pid: u32) {
    // It may have ended already.
    let _ = nix::sys::signal::kill(Pid::from_raw(pid.cast_signed()), Signal::SIGKILL);
}

/// CPU seconds of a process; 0 if it does not exist.
pub fn cpu_s(pid: u32) -> f64 {
    ClockId::pid_cpu_clock_id(Pid::from_raw(pid.cast_signed())).map_or(0.0, seconds)
}

/// CPU seconds of the calling thread.
pub fn thread_cpu_s() -> f64 {
    seconds(ClockId::CLOCK_THREAD_CPUTIME_ID)
}

fn seconds(clock: ClockId) -> f64 {
    clock.now().map_or(0.0, |time| Duration::from(time).as_secs_f64())
}

/// Private memory of a process, clean and dirty, MiB; `None` if it has ended.
pub fn private_mib(pid: u32) -> Option<f64> {
    let rollup = std::fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).ok()?;
    let private = rollup.lines().filter(|line| line.starts_with("Private_"));
    let kib: u64 = private
        .filter_map(|line| line.split_whitespace().nth(1)?.parse::<u64>().ok())
        .sum();
    (kib > 0).then_some(kib as f64 / 1024.0)
}

/// Resident memory of a process, MiB; `None` if it has ended.
pub fn rss_mib(pid: u32) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    let kib: u64 = line.split_whitespace().next()?.parse().ok()?;
    Some(kib >> 10)
}
