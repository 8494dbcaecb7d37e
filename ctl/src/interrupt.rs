//! Ctrl-C, SIGTERM and SIGHUP for a command that must clean up before it ends.

use std::task::Poll;

use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::failure::{CliError, Result};

/// Catches the signals from its creation on. A signal that arrives between two steps cancels the next one.
pub struct Interrupts {
    signals: Vec<Signal>,
    what: &'static str,
}

impl Interrupts {
    /// `what` is the operation, such as "import".
    pub fn catch(what: &'static str) -> Result<Self> {
        let hangup = (!ignores_hangup()).then(SignalKind::hangup);
        let kinds = [SignalKind::interrupt(), SignalKind::terminate()];
        let signals: std::io::Result<_> = kinds.into_iter().chain(hangup).map(signal).collect();
        let signals = signals.map_err(|error| CliError::io("cannot handle Ctrl-C", &error))?;
        Ok(Self { signals, what })
    }

    /// Runs `step` until it ends or a signal arrives.
    pub async fn during<T>(&mut self, step: impl Future<Output = Result<T>>) -> Result<T> {
        let signals = &mut self.signals;
        let arrived = std::future::poll_fn(|context| {
            match signals
                .iter_mut()
                .any(|signal| signal.poll_recv(context).is_ready())
            {
                true => Poll::Ready(()),
                false => Poll::Pending,
            }
        });
        tokio::select! {
            biased;
            () = arrived => Err(CliError::interrupted(format!("{} cancelled", self.what))),
            ended = step => ended,
        }
    }
}

/// Whether this process was started by nohup(1), whose effect a handler would undo.
fn ignores_hangup() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    // The lowest bit of the mask is SIGHUP.
    ignored.is_some_and(|mask| u64::from_str_radix(mask.trim(), 16).is_ok_and(|mask| mask & 1 == 1))
}
