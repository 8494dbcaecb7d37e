//! Why a request of a disk fails.

use std::convert::Infallible;
use std::io;

/// Why a request failed. `E`: the errors of the device that made it, if there are any.
pub(crate) enum RequestError<E = Infallible> {
    /// The device rejected the request.
    Device(E),
    /// The disk reported an error.
    Io(io::Error),
    /// The VM is being paused while the request is held.
    Postponed,
}

impl<E> From<io::Error> for RequestError<E> {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}
