//! Replaces three functions of the C library in this program. So the product's code and its libraries get simulated clocks
//! and seeded random numbers without knowing it, and new code cannot read a real clock by mistake.

#![allow(unsafe_code, reason = "functions of the C library take raw pointers")]

use libc::{c_int, c_uint, c_void, clockid_t, epoll_event, size_t, ssize_t, timespec};

use super::{clock, random, runtime};

/// clock_gettime(2).
///
/// # Safety
/// `time` must be valid for a write.
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(id: clockid_t, time: *mut timespec) -> c_int {
    let Some(ns) = clock::read(matches!(id, libc::CLOCK_REALTIME | libc::CLOCK_REALTIME_COARSE)) else {
        // SAFETY: the kernel writes one `timespec`, for which the caller has room.
        return c_int::try_from(unsafe { libc::syscall(libc::SYS_clock_gettime, id, time) }).unwrap_or(-1);
    };
    let value = timespec {
        tv_sec: (ns / 1_000_000_000).cast_signed(),
        tv_nsec: (ns % 1_000_000_000).cast_signed(),
    };
    // SAFETY: the caller promises it.
    unsafe { time.write(value) };
    0
}

/// getrandom(2). It seeds hash maps, the order of `select!` and openraft's timeouts, too.
///
/// # Safety
/// `buffer` must be valid for a write of `length` bytes.
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut c_void, length: size_t, _flags: c_uint) -> ssize_t {
    for at in 0..length {
        // SAFETY: the caller promises it, and `at` is below `length`.
        unsafe { buffer.cast::<u8>().add(at).write(random::byte_for_product()) };
    }
    length.cast_signed()
}

/// epoll_wait(2), in which a tokio runtime waits for its next timer. Returns at once without events.
#[unsafe(no_mangle)]
extern "C" fn epoll_wait(_epoll: c_int, _events: *mut epoll_event, _room: c_int, timeout_ms: c_int) -> c_int {
    runtime::on_wait(timeout_ms);
    0
}
