//! The descendants of a process: their CPU time, and their end.

#![allow(unsafe_code, reason = "system calls that std does not wrap")]

use std::collections::BTreeMap;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, Command, ExitStatus};
use std::time::{Duration, Instant};
use std::{fs, io};

/// The unit of times in `/proc`, which is fixed on x86-64.
const TICK_MS: u64 = 10;
/// Processes that are not our children cannot be awaited, so they are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Fields of proc_pid_stat(5).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Process {
    pid: u32,
    is_zombie: bool,
    parent: u32,
    group: u32,
    cpu_ticks: u64,
    /// Distinguishes processes that have had the same id.
    start_ticks: u64,
}

impl Process {
    fn read(pid: u32) -> Option<Self> {
        Self::parse(pid, &fs::read_to_string(format!("/proc/{pid}/stat")).ok()?)
    }

    /// The name in field 2 may hold anything, so counting begins after its last bracket.
    fn parse(pid: u32, stat: &str) -> Option<Self> {
        let fields: Vec<&str> = stat
            .rsplit_once(')')?
            .1
            .split_ascii_whitespace()
            .take(20)
            .collect();
        let number = |field: usize| fields.get(field - 3)?.parse::<u64>().ok();
        Some(Self {
            pid,
            is_zombie: *fields.first()? == "Z",
            parent: number(4)?.try_into().ok()?,
            group: number(5)?.try_into().ok()?,
            cpu_ticks: number(14)? + number(15)?,
            start_ticks: number(22)?,
        })
    }

    fn is_alive(&self) -> bool {
        Self::read(self.pid).is_some_and(|now| now.start_ticks == self.start_ticks && !now.is_zombie)
    }

    fn kill(&self) {
        if self.is_alive() {
            // SAFETY: the call takes only integers.
            unsafe { libc::kill(self.pid.cast_signed(), libc::SIGKILL) };
        }
    }
}

/// The processes `roots` and their descendants, except for this process.
fn members(roots: &[u32]) -> Vec<Process> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let (mut found, mut others): (Vec<_>, Vec<_>) = entries
        .filter_map(|entry| Process::read(entry.file_name().to_str()?.parse().ok()?))
        .partition(|process| roots.contains(&process.pid));
    let mut next = 0;
    while let Some(&parent) = found.get(next) {
        found.extend(others.extract_if(.., |process| process.parent == parent.pid));
        next += 1;
    }
    found.retain(|process| process.pid != std::process::id());
    found
}

/// Kills `root`, unless it is this process, and its descendants.
///
/// Our process group and that of `root` go first, as with Ctrl-C. The tests' guards are outside of them, and get up to
/// `grace` to remove their clusters and to restore the machine's settings.
pub fn kill(root: u32, grace: Duration) {
    let group = Process::read(std::process::id()).map(|own| own.group);
    let mut family = members(&[root]);
    family
        .iter()
        .filter(|process| Some(process.group) == group || process.group == root)
        .for_each(Process::kill);
    let began = Instant::now();
    while family.iter().any(Process::is_alive) && began.elapsed() < grace {
        std::thread::sleep(POLL_INTERVAL);
    }
    family.retain(Process::is_alive);
    let survivors: Vec<u32> = family.iter().map(|process| process.pid).collect();
    members(&survivors).iter().for_each(Process::kill);
}

/// A shell that runs its further arguments, and adopts and reaps their orphans. Daemons that detach thus remain its
/// descendants. The kernel kills the shell and its child if the calling thread ends.
pub fn reaper() -> Command {
    let mut shell = Command::new("sh");
    shell.args(["-c", r#"setpriv --pdeathsig KILL "$@"; exit"#, "sh"]);
    // SAFETY: the closure makes only system calls without pointers, which is allowed between fork and exec.
    unsafe {
        shell.pre_exec(|| {
            for (option, value) in [
                (libc::PR_SET_PDEATHSIG, libc::SIGKILL),
                (libc::PR_SET_CHILD_SUBREAPER, 1),
            ] {
                if libc::prctl(option, libc::c_long::from(value)) != 0 {
                    return Err(io::Error::last_os_error());
                }
            }
            Ok(())
        });
    }
    shell
}

/// Waits for `child`. The CPU time includes all descendants that were reaped.
pub fn wait(child: Child) -> io::Result<(ExitStatus, Duration)> {
    let mut status = 0;
    // SAFETY: the structure consists of integers.
    let mut usage: libc::rusage = unsafe { std::mem::zeroed() };
    // SAFETY: both pointers are to local variables of the right types.
    while unsafe { libc::wait4(child.id().cast_signed(), &raw mut status, 0, &raw mut usage) } < 0 {
        let error = io::Error::last_os_error();
        if error.kind() != io::ErrorKind::Interrupted {
            return Err(error);
        }
    }
    let micros =
        [usage.ru_utime, usage.ru_stime].map(|time| (time.tv_sec * 1_000_000 + time.tv_usec).unsigned_abs());
    Ok((
        ExitStatus::from_raw(status),
        Duration::from_micros(micros.iter().sum()),
    ))
}

/// The last known CPU time of each descendant. Unlike [`wait`] it covers processes that end with their PID namespace.
#[derive(Default)]
pub struct Samples(BTreeMap<(u32, u64), u64>);

impl Samples {
    pub fn take(&mut self, root: u32) {
        for process in members(&[root]) {
            self.0
                .insert((process.pid, process.start_ticks), process.cpu_ticks);
        }
    }

    pub fn total(&self) -> Duration {
        Duration::from_millis(self.0.values().sum::<u64>() * TICK_MS)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::process::{ChildStdout, Stdio};

    use super::*;

    /// Uses 0.2 s of CPU time.
    const BURN: &str = "until read -r s </proc/$$/stat; set -- $s; [ $((${14} + ${15})) -ge 20 ]; do :; done";

    /// Starts `script`, and waits until it has printed an empty line.
    fn start(script: &str) -> (Child, ChildStdout) {
        let mut child = reaper()
            .args(["sh", "-c", script])
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut output = child.stdout.take().unwrap();
        output.read_exact(&mut [0]).unwrap();
        (child, output)
    }

    #[test]
    fn fields_are_found_behind_any_name() {
        let process = Process::parse(7, "7 (a) b) S 5 6 7 0 -1 0 0 0 0 0 30 4 9 9 20 0 1 0 88 0").unwrap();
        assert_eq!(
            (
                process.parent,
                process.group,
                process.cpu_ticks,
                process.start_ticks
            ),
            (5, 6, 34, 88)
        );
        assert_eq!(Process::parse(7, "7 a"), None);
    }

    #[test]
    fn cpu_time_includes_a_detached_daemon_that_has_ended() {
        let (child, _) = start(&format!(
            "pid=$(setsid -f sh -c '{BURN}; echo $$'); while [ -e /proc/$pid ]; do :; done; echo"
        ));
        assert!(wait(child).unwrap().1 >= Duration::from_millis(200));
    }

    #[test]
    fn a_detached_daemon_is_sampled_and_killed() {
        let (child, output) = start(&format!(
            "setsid -f sh -c '{BURN}; echo; exec sleep 1000'; exec sleep 1000"
        ));
        let mut samples = Samples::default();
        samples.take(child.id());
        kill(child.id(), Duration::ZERO);
        // The output ends only when the daemon is gone.
        assert_eq!(io::read_to_string(output).unwrap(), "");
        assert!(!wait(child).unwrap().0.success());
        assert!(samples.total() >= Duration::from_millis(200));
    }

    #[test]
    fn a_guard_cleans_up_after_a_kill() {
        let (child, output) = start("sleep 1000 | setsid sh -c 'echo; cat; echo cleaned'");
        kill(child.id(), Duration::from_secs(600));
        assert_eq!(io::read_to_string(output).unwrap(), "cleaned\n");
        wait(child).unwrap();
    }
}
