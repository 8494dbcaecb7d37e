//! Keeps the agent's CPU and I/O priority, which its systemd unit raises, away from guests and from bulk work.
//!
//! Both priorities belong to a thread and are inherited. Lowering them needs no privilege, but cannot be undone
//! (setpriority(2), `ioprio_set`(2)).
#![allow(unsafe_code, reason = "system calls without a safe wrapper")]

/// From linux/ioprio.h.
const IOPRIO_WHO_PROCESS: libc::c_long = 1;
const IOPRIO_CLASS_SHIFT: u32 = 13;
const IOPRIO_CLASS_RT: libc::c_long = 1;
/// The I/O priority follows the nice value.
const IOPRIO_NONE: libc::c_long = 0;

/// Gives the calling thread normal priorities, unless its nice value is higher. May run between fork and exec.
pub(crate) fn reset() {
    // SAFETY: system calls with constants. After a failure the thread keeps its priority.
    unsafe {
        if libc::getpriority(libc::PRIO_PROCESS, 0) < 0 {
            libc::setpriority(libc::PRIO_PROCESS, 0, 0);
        }
        libc::syscall(libc::SYS_ioprio_set, IOPRIO_WHO_PROCESS, 0, IOPRIO_NONE);
    }
}

/// Runs `work` on a new thread with normal priorities, and waits for it.
pub(crate) fn as_normal<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    // SAFETY: they have no preconditions.
    let (nice, io) = unsafe {
        (
            libc::getpriority(libc::PRIO_PROCESS, 0),
            libc::syscall(libc::SYS_ioprio_get, IOPRIO_WHO_PROCESS, 0),
        )
    };
    if nice >= 0 && io >> IOPRIO_CLASS_SHIFT != IOPRIO_CLASS_RT {
        return work();
    }
    let runtime = tokio::runtime::Handle::try_current();
    let work = || {
        let _entered = runtime.as_ref().map(|runtime| runtime.enter());
        reset();
        work()
    };
    std::thread::scope(|scope| scope.spawn(work).join())
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}
