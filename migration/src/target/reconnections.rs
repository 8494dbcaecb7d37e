//! Accepts new control channels during a post-copy, on a thread of its own.
//!
//! The thread listens all the time, because the source may notice a broken connection before the target does. A source
//! has only one control channel at a time, so the newest one replaces all others.

use std::sync::atomic::Ordering;
use std::sync::{Mutex, PoisonError};

use drover_proto::ApiError;

use super::streams::PageReceivers;
use crate::control::Control;
use crate::stream_auth::StreamAuth;
use crate::transport::POLL_INTERVAL;

type Accept<'a, S> = dyn Fn(&StreamAuth, &Control) -> Result<Vec<S>, ApiError> + Sync + 'a;

/// State shared by the accepting thread and the engine's thread.
pub(super) struct Reconnections<'a, S> {
    accept: &'a Accept<'a, S>,
    /// Cancelled when the engine ends.
    listening: Control,
    /// The newest connection. [`PageReceivers::reconnected`] tells whether it is set, and changes only under this lock.
    newest: Mutex<Option<S>>,
}

impl<'a, S> Reconnections<'a, S> {
    pub fn new(accept: &'a Accept<'a, S>) -> Self {
        Self {
            accept,
            listening: Control::new(|_| {}),
            newest: Mutex::new(None),
        }
    }

    /// Accepts connections until [`Self::close`].
    pub fn listen(&self, auth: &StreamAuth, receivers: &PageReceivers<'_>) {
        while !self.listening.is_cancelled() {
            match (self.accept)(auth, &self.listening) {
                Ok(mut streams) => {
                    let mut newest = self.newest.lock().unwrap_or_else(PoisonError::into_inner);
                    *newest = streams.pop();
                    receivers.reconnected.store(newest.is_some(), Ordering::Release);
                    receivers.changed.notify_all();
                }
                Err(_) if self.listening.is_cancelled() => {}
                Err(fault) => {
                    tracing::debug!(%fault, "the source has not connected again");
                    std::thread::sleep(POLL_INTERVAL);
                }
            }
        }
    }

    /// Takes the most recently accepted connection, if any.
    pub fn take(&self, receivers: &PageReceivers<'_>) -> Option<S> {
        let mut newest = self.newest.lock().unwrap_or_else(PoisonError::into_inner);
        receivers.reconnected.store(false, Ordering::Release);
        newest.take()
    }

    /// Ends [`Self::listen`].
    pub fn close(&self) {
        self.listening.cancel();
    }
}
