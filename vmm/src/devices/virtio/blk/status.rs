//! How the device answers a request (5.2.6), and why it rejects one.

use crate::block::request_error::RequestError;
use crate::devices::virtio::queue::DriverError;

/// The status returned to the driver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Status {
    Ok = 0,
    IoError = 1,
    Unsupported = 2,
}

/// Why the device rejected a request.
pub(super) enum Rejection {
    /// The request is invalid.
    Status(Status),
    /// The chain is malformed.
    DriverError(DriverError),
}

/// Why a driver's request failed.
pub(super) type Failure = RequestError<Rejection>;

impl From<DriverError> for Failure {
    fn from(broken: DriverError) -> Self {
        Self::Device(Rejection::DriverError(broken))
    }
}
