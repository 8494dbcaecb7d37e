//! Waits for a blocking eventfd beside another descriptor, or with a time limit.
#![allow(unsafe_code, reason = "`EventFd` offers only its raw descriptor")]

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::time::Duration;

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, ppoll};
use vmm_sys_util::eventfd::EventFd;

/// Waits until `event` was written, `other` can be read, or `timeout` has passed; a signal ends the wait too. Returns whether it
/// has read the event, which no other thread may read.
pub(crate) fn await_event(
    event: &EventFd,
    other: Option<BorrowedFd<'_>>,
    timeout: Option<Duration>,
) -> io::Result<bool> {
    if other.is_some() || timeout.is_some() {
        // SAFETY: `event` is borrowed, so its descriptor stays open.
        let event = unsafe { BorrowedFd::borrow_raw(event.as_raw_fd()) };
        let mut polled = [event, other.unwrap_or(event)].map(|fd| PollFd::new(fd, PollFlags::POLLIN));
        match ppoll(&mut polled, timeout.map(Into::into), None) {
            Ok(_) if polled[0].any() == Some(true) => {}
            Ok(_) | Err(Errno::EINTR) => return Ok(false),
            Err(error) => return Err(error.into()),
        }
    }
    event.read().map(|_| true)
}
