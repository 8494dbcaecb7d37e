//! How the source connects to its target.

use std::thread;

use drover_proto::ApiError;

/// The purpose of a connection to the target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnectionKind {
    /// The control channel between the two VMMs: always encrypted and authenticated.
    Control,
    /// A stream that carries pages.
    Pages {
        /// Whether the stream is unencrypted (no TLS).
        plaintext: bool,
    },
    /// A control channel that replaces a broken one in a post-copy. The broken one is not used again.
    Reconnect,
}

/// Opens connections to the target.
pub(super) trait Dial<S> {
    fn one(&mut self, kind: ConnectionKind) -> Result<S, ApiError>;

    /// Makes `count` connections.
    fn several(&mut self, kind: ConnectionKind, count: u32) -> impl Iterator<Item = Result<S, ApiError>> {
        (0..count).map(move |_| self.one(kind))
    }
}

/// A dialer that opens its connections sequentially.
pub(super) struct InTurn<D>(pub D);

impl<S, D: FnMut(ConnectionKind) -> Result<S, ApiError>> Dial<S> for InTurn<D> {
    fn one(&mut self, kind: ConnectionKind) -> Result<S, ApiError> {
        (self.0)(kind)
    }
}

/// Opens connections concurrently, because each connection takes two round trips.
pub(super) struct AtOnce<D>(pub D);

impl<S: Send, D: Fn(ConnectionKind) -> Result<S, ApiError> + Sync> Dial<S> for AtOnce<D> {
    fn one(&mut self, kind: ConnectionKind) -> Result<S, ApiError> {
        (self.0)(kind)
    }

    fn several(&mut self, kind: ConnectionKind, count: u32) -> impl Iterator<Item = Result<S, ApiError>> {
        let dial = || (self.0)(kind);
        let connections: Vec<_> = thread::scope(|scope| {
            let spawn = |_| {
                thread::Builder::new()
                    .name("dial".to_owned())
                    .spawn_scoped(scope, dial)
            };
            let threads: Vec<_> = (0..count).map(spawn).collect();
            let join = |thread: std::io::Result<thread::ScopedJoinHandle<'_, _>>| match thread {
                Ok(thread) => thread
                    .join()
                    .unwrap_or_else(|panic| std::panic::resume_unwind(panic)),
                Err(_) => dial(),
            };
            threads.into_iter().map(join).collect()
        });
        connections.into_iter()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Condvar, Mutex};
    use std::time::Duration;

    use super::*;

    #[test]
    fn connections_are_dialled_concurrently() {
        let (begun, changed) = (Mutex::new(0), Condvar::new());
        let dial = |_| {
            *begun.lock().unwrap() += 1;
            changed.notify_all();
            let patience = Duration::from_secs(10);
            let waited = changed.wait_timeout_while(begun.lock().unwrap(), patience, |begun| *begun < 8);
            Ok(*waited.unwrap().0)
        };
        let seen: Result<Vec<u32>, _> = AtOnce(dial).several(ConnectionKind::Control, 8).collect();
        assert_eq!(seen.unwrap(), [8; 8]);
    }
}
