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

/// Opens a connection to the target.
pub(super) type Dial<'a, S> = &'a (dyn Fn(ConnectionKind) -> Result<S, ApiError> + Sync);

/// Opens `count` connections concurrently, because each connection takes two round trips.
pub(super) fn several<S: Send>(
    dial: Dial<'_, S>,
    kind: ConnectionKind,
    count: u32,
) -> Vec<Result<S, ApiError>> {
    let dial = || dial(kind);
    thread::scope(|scope| {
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
    })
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
        let seen: Result<Vec<u32>, _> = several(&dial, ConnectionKind::Control, 8).into_iter().collect();
        assert_eq!(seen.unwrap(), [8; 8]);
    }
}
