//! The CPU and I/O priority that puts controllers and agents before guests, and the way back for their children.
//!
//! On installed hosts the systemd units set it. [`raise`] does the same where Drover starts the daemons itself.
//!
//! Both priorities belong to a thread and are inherited. Lowering them needs no privilege, but cannot be undone
//! (setpriority(2), `ioprio_set`(2)). A nice value counts only within a scheduling group, and outside of CPU control groups
//! many kernels make each session such a group (sched(7), "The autogroup feature").
#![allow(unsafe_code, reason = "system calls without a safe wrapper")]

use std::ffi::CStr;
use std::os::unix::process::CommandExt;
use std::process::Command;

/// As in drover-agent.service. It weighs nine times as much as a guest's thread, close to the controller's `CPUWeight=`.
const DAEMON_NICE: libc::c_int = -10;
const DAEMON_NICE_TEXT: &[u8] = b"-10";
/// It weighs a ninth of a guest's thread.
const BACKGROUND_NICE: libc::c_int = 10;
const BACKGROUND_NICE_TEXT: &[u8] = b"10";
/// When memory runs out, the kernel ends a background program before any VMM that has less than half of the memory.
const BACKGROUND_OOM_SCORE_TEXT: &[u8] = b"500";

/// From linux/ioprio.h.
const IOPRIO_WHO_PROCESS: libc::c_long = 1;
const IOPRIO_CLASS_SHIFT: u32 = 13;
const IOPRIO_CLASS_RT: libc::c_long = 1;
const IOPRIO_CLASS_BE: libc::c_long = 2;
/// The I/O priority follows the nice value.
const IOPRIO_NONE: libc::c_long = 0;
/// The lowest level of the real-time class, as in the units.
const IOPRIO_DAEMON: libc::c_long = (IOPRIO_CLASS_RT << IOPRIO_CLASS_SHIFT) | 7;
/// The lowest level of the normal class. In the idle class, busy guests could starve a program.
const IOPRIO_BACKGROUND: libc::c_long = (IOPRIO_CLASS_BE << IOPRIO_CLASS_SHIFT) | 7;

fn nice() -> libc::c_int {
    // SAFETY: it has no preconditions.
    unsafe { libc::getpriority(libc::PRIO_PROCESS, 0) }
}

/// Gives the calling process and its session the daemons' priority, as far as it has the privilege. A process that was
/// started with a positive nice value stays as it is.
///
/// Call it between fork and exec, after `setsid`: otherwise the parent's session gets the priority too.
pub fn raise() {
    if nice() > 0 {
        return;
    }
    // SAFETY: async-signal-safe system calls with constants and an own descriptor. After a failure the priority stays.
    unsafe {
        libc::setpriority(libc::PRIO_PROCESS, 0, DAEMON_NICE);
        libc::syscall(libc::SYS_ioprio_set, IOPRIO_WHO_PROCESS, 0, IOPRIO_DAEMON);
    }
    write_setting(c"/proc/self/autogroup", DAEMON_NICE_TEXT);
}

/// Makes `command` start its program in a session of its own, behind guests for processors, disks and memory, and without the
/// daemon's ambient capabilities.
pub fn run_in_background(command: &mut Command) {
    let lower = || {
        // SAFETY: system calls with constants. After a failure the setting stays.
        let has_session = unsafe {
            libc::setpriority(libc::PRIO_PROCESS, 0, nice().max(BACKGROUND_NICE));
            libc::syscall(libc::SYS_ioprio_set, IOPRIO_WHO_PROCESS, 0, IOPRIO_BACKGROUND);
            libc::prctl(libc::PR_CAP_AMBIENT, libc::PR_CAP_AMBIENT_CLEAR_ALL, 0, 0, 0);
            libc::setsid() >= 0
        };
        if has_session {
            write_setting(c"/proc/self/autogroup", BACKGROUND_NICE_TEXT);
        }
        write_setting(c"/proc/self/oom_score_adj", BACKGROUND_OOM_SCORE_TEXT);
        Ok(())
    };
    // SAFETY: the closure makes only async-signal-safe system calls.
    unsafe { command.pre_exec(lower) };
}

/// Writes a file of the kernel, and ignores a failure. May run between fork and exec.
fn write_setting(path: &CStr, text: &[u8]) {
    // SAFETY: async-signal-safe system calls with valid buffers and an own descriptor.
    unsafe {
        let file = libc::open(path.as_ptr(), libc::O_WRONLY | libc::O_CLOEXEC);
        if file >= 0 {
            libc::write(file, text.as_ptr().cast(), text.len());
            libc::close(file);
        }
    }
}

/// Gives the calling thread normal priorities, unless its nice value is higher. May run between fork and exec. A child also
/// needs a session of its own, to leave its parent's scheduling group.
pub fn reset() {
    // SAFETY: system calls with constants. After a failure the thread keeps its priority.
    unsafe {
        if nice() < 0 {
            libc::setpriority(libc::PRIO_PROCESS, 0, 0);
        }
        libc::syscall(libc::SYS_ioprio_set, IOPRIO_WHO_PROCESS, 0, IOPRIO_NONE);
    }
}

/// Whether the calling thread has a raised CPU or I/O priority.
pub fn is_raised() -> bool {
    // SAFETY: it has no preconditions.
    let io = unsafe { libc::syscall(libc::SYS_ioprio_get, IOPRIO_WHO_PROCESS, 0) };
    nice() < 0 || io >> IOPRIO_CLASS_SHIFT == IOPRIO_CLASS_RT
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The nice value of a new session's process after `prepare`, and that of its group if the kernel has such groups.
    fn nice_values(prepare: fn()) -> Vec<i32> {
        let mut command = Command::new("sh");
        command.args(["-c", "nice; cut -d' ' -f3 /proc/self/autogroup"]);
        let start = move || {
            new_session();
            prepare();
            Ok(())
        };
        // SAFETY: the closure makes only async-signal-safe system calls.
        unsafe { command.pre_exec(start) };
        let output = String::from_utf8(command.output().unwrap().stdout).unwrap();
        output.lines().map(|line| line.parse().unwrap()).collect()
    }

    fn new_session() {
        // SAFETY: it has no preconditions.
        unsafe { libc::setsid() };
    }

    fn set_nice(value: libc::c_int) {
        // SAFETY: it has no preconditions.
        unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, value) };
    }

    #[test]
    fn a_daemon_and_its_session_get_the_priority_if_that_is_permitted() {
        let is_permitted = nice_values(|| set_nice(-1))[0] == -1;
        let raised = nice_values(|| {
            set_nice(0);
            raise();
        });
        if is_permitted {
            assert!(raised.iter().all(|value| *value == DAEMON_NICE), "{raised:?}");
        } else {
            assert_eq!(raised, nice_values(|| set_nice(0)));
        }
    }

    #[test]
    fn a_process_in_the_background_is_not_raised() {
        let raised = nice_values(|| {
            set_nice(19);
            raise();
        });
        assert_eq!(raised, nice_values(|| set_nice(19)));
    }

    #[test]
    fn reset_takes_the_priority_away() {
        let values = nice_values(|| {
            raise();
            reset();
        });
        assert_eq!(values[0], nice().max(0));
    }
}
