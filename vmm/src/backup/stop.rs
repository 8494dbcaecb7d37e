//! The signal that ends a backup's threads.

use std::sync::OnceLock;

use drover_proto::{ApiError, Code};

/// The error of a backup that may succeed at a later attempt.
pub(crate) fn interrupted(cause: &str) -> ApiError {
    ApiError::new(
        Code::BackupInterrupted,
        format!("the backup was interrupted: {cause}"),
    )
}

/// Why a backup cannot continue. The first cause is kept. Setting it never blocks, and waiting threads poll it.
#[derive(Debug, Default)]
pub(crate) struct Stop(OnceLock<ApiError>);

impl Stop {
    pub fn set(&self, fault: ApiError) {
        self.0.get_or_init(|| fault);
    }

    /// Fails once the backup has been stopped.
    pub fn check(&self) -> Result<(), ApiError> {
        self.0.get().map_or(Ok(()), |fault| Err(fault.clone()))
    }
}
