//! Deduplicates the error messages of an operation that is retried.

use drover_proto::ApiError;

/// Logs a repeated error only once, and once more when it is resolved.
pub struct ErrorLogger {
    what: &'static str,
    last: Option<String>,
}

impl ErrorLogger {
    /// Creates a logger; `what` names the operation in log messages.
    pub fn new(what: &'static str) -> Self {
        Self { what, last: None }
    }

    /// Logs the outcome of an attempt if it differs from that of the last one.
    pub fn log(&mut self, outcome: Result<(), &ApiError>) {
        match outcome {
            Ok(()) => {
                if self.last.take().is_some() {
                    tracing::info!("{}: working again", self.what);
                }
            }
            Err(fault) => {
                let text = fault.to_string();
                if self.last.as_ref() != Some(&text) {
                    tracing::warn!("{}: {text}; retrying", self.what);
                    self.last = Some(text);
                }
            }
        }
    }
}
