//! Why a request of a disk fails.

use std::convert::Infallible;
use std::{fmt, io};

/// Why a request failed. `E`: the errors of the device that made it, if there are any.
pub(crate) enum RequestError<E = Infallible> {
    /// The device rejected the request.
    Device(E),
    /// The disk reported an error.
    Io(io::Error),
    /// The VM is being paused while the request is held, its lease has ended, or a worker leaves the request to a thread.
    Postponed,
}

/// Why a change has not begun.
#[derive(Debug)]
pub(super) struct LeaseEnded;

impl fmt::Display for LeaseEnded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the VM's lease has ended")
    }
}

impl std::error::Error for LeaseEnded {}

impl<E> From<io::Error> for RequestError<E> {
    fn from(error: io::Error) -> Self {
        match error.get_ref().is_some_and(|cause| cause.is::<LeaseEnded>()) {
            true => Self::Postponed,
            false => Self::Io(error),
        }
    }
}
