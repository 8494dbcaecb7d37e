//! Gives each emulator a processor of its own.
//!
//! An emulator claims its processor with an flock(2) on the processor's folder in sysfs. Every user can open that folder, also
//! from another network namespace, and the kernel releases the lock when the emulator ends. Containers that mount a sysfs of
//! their own do not see each other's claims, only each other's load.

#![allow(unsafe_code)]

use std::cmp::Reverse;
use std::fs::{self, File};
use std::io;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
use nix::unistd::Pid;

/// Has a folder `cpuN` for each processor.
const PROCESSORS: &str = "/sys/devices/system/cpu";
/// The time over which the load is measured: ten ticks of `/proc/stat`.
const SAMPLE: Duration = Duration::from_millis(100);
const THIS_THREAD: Pid = Pid::from_raw(0);

/// Pins `command` to one of the processors that this thread may use: the least busy one that no emulator has claimed. If all
/// are claimed, it shares the least busy one.
///
/// The claim lasts until `command` is dropped and its program has ended.
///
/// # Errors
/// The kernel does not tell which processors this thread may use.
pub fn pin_to_free_processor(command: &mut Command) -> io::Result<()> {
    let mut processors = allowed()?;
    if processors.len() > 1 {
        let stat = || fs::read_to_string("/proc/stat").unwrap_or_default();
        let before = stat();
        std::thread::sleep(SAMPLE);
        sort_by_load(&mut processors, &before, &stat());
    }
    pin(command, Path::new(PROCESSORS), &processors)
}

/// The processors that this thread may use; at least one.
fn allowed() -> io::Result<Vec<usize>> {
    let set = sched_getaffinity(THIS_THREAD)?;
    let is_allowed = |processor: &usize| set.is_set(*processor).unwrap_or(false);
    Ok((0..CpuSet::count()).filter(is_allowed).collect())
}

/// Puts the processor first that was least busy between two readings of `/proc/stat`. Among equals it is the last one, because
/// the first tends to get the interrupts.
fn sort_by_load(processors: &mut [usize], before: &str, after: &str) {
    processors.sort_by_cached_key(|&processor| {
        let spare = spare_ticks(after, processor).saturating_sub(spare_ticks(before, processor));
        Reverse((spare, processor))
    });
}

/// The time in which a processor was idle or ran programs of low priority: see `proc_stat`(5).
fn spare_ticks(stat: &str, processor: usize) -> u64 {
    let name = format!("cpu{processor} ");
    let line = stat.lines().find_map(|line| line.strip_prefix(&name));
    let ticks: Vec<u64> = line.unwrap_or_default().split(' ').flat_map(str::parse).collect();
    match ticks[..] {
        [_user, nice, _system, idle, iowait, ..] => nice + idle + iowait,
        _ => 0,
    }
}

/// The first of `processors` that is not claimed, with its lock.
fn claim(folders: &Path, processors: &[usize]) -> Option<(usize, File)> {
    processors.iter().find_map(|&processor| {
        let folder = File::open(folders.join(format!("cpu{processor}"))).ok()?;
        folder.try_lock().ok()?;
        Some((processor, folder))
    })
}

fn pin(command: &mut Command, folders: &Path, processors: &[usize]) -> io::Result<()> {
    let (claimed, lock) = claim(folders, processors).unzip();
    let mut one = CpuSet::new();
    one.set(claimed.unwrap_or(processors[0]))?;
    // SAFETY: between fork and exec only async-signal-safe functions may be called. sched_setaffinity(2) and fcntl(2) are plain
    // system calls; the closure neither allocates nor takes a lock.
    unsafe {
        command.pre_exec(move || {
            sched_setaffinity(THIS_THREAD, &one)?;
            // The program inherits the lock, because it may outlive its starter.
            if let Some(lock) = &lock {
                fcntl(lock, FcntlArg::F_SETFD(FdFlag::empty()))?;
            }
            Ok(())
        });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::process::{Child, Stdio};
    use std::time::Instant;

    use super::*;

    fn folders_of(processors: &[usize]) -> tempfile::TempDir {
        let folders = tempfile::tempdir().unwrap();
        for processor in processors {
            fs::create_dir(folders.path().join(format!("cpu{processor}"))).unwrap();
        }
        folders
    }

    /// Starts a program that runs until its input is closed, and returns it with its processor.
    fn start(folders: &Path, processors: &[usize]) -> (Child, usize) {
        let mut command = Command::new("cat");
        pin(&mut command, folders, processors).unwrap();
        let child = command.stdin(Stdio::piped()).spawn().unwrap();
        let status = fs::read_to_string(format!("/proc/{}/status", child.id())).unwrap();
        let list = status
            .lines()
            .find_map(|line| line.strip_prefix("Cpus_allowed_list:"));
        (child, list.unwrap().trim().parse().unwrap())
    }

    #[test]
    fn idle_processors_come_first() {
        let before = "cpu  9 9 9 9 9\ncpu0 0 0 0 0 0\ncpu1 0 0 0 0 0\ncpu2 0 0 0 0 0\ncpu10 0 0 0 900 0\n";
        let after = "cpu  9 9 9 9 9\ncpu0 0 0 0 5 5\ncpu1 1 9 0 0 0\ncpu2 0 0 5 5 0\ncpu10 10 0 0 900 0\n";
        let mut processors = [10, 1, 2, 0];
        sort_by_load(&mut processors, before, after);
        assert_eq!(processors, [0, 1, 2, 10]);
        sort_by_load(&mut processors, "", "");
        assert_eq!(processors, [10, 2, 1, 0]);
    }

    #[test]
    fn simultaneous_claims_get_different_processors() {
        let processors = [1, 3, 5, 7];
        let folders = folders_of(&processors);
        let claims = std::thread::scope(|scope| {
            let threads = [(); 6].map(|()| scope.spawn(|| claim(folders.path(), &processors)));
            threads.map(|thread| thread.join().unwrap())
        });
        let mut claimed: Vec<_> = claims.iter().flatten().map(|(processor, _)| *processor).collect();
        claimed.sort_unstable();
        assert_eq!(claimed, processors);
    }

    #[test]
    fn programs_share_a_processor_only_when_all_are_claimed() {
        let processors = allowed().unwrap();
        let folders = folders_of(&processors);
        let started = (0..=processors.len()).map(|_| start(folders.path(), &processors));
        let (children, used): (Vec<_>, Vec<_>) = started.unzip();
        assert_eq!(used, [&processors[..], &processors[..1]].concat());
        for mut child in children {
            child.wait().unwrap();
        }
    }

    #[test]
    fn a_killed_program_releases_its_processor() {
        let processors = &allowed().unwrap()[..1];
        let folders = folders_of(processors);
        let (mut child, _) = start(folders.path(), processors);
        assert!(claim(folders.path(), processors).is_none());
        child.kill().unwrap();
        child.wait().unwrap();
        // The child of another test has a copy of the lock between its fork and its exec.
        let deadline = Instant::now() + Duration::from_secs(30);
        while claim(folders.path(), processors).is_none() {
            assert!(Instant::now() < deadline, "the processor is still claimed");
            std::thread::yield_now();
        }
    }
}
