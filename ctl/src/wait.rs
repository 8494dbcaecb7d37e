//! Waiting for a state: the cluster is polled until the state is reached, the time is over or Ctrl-C is pressed.
//!
//! A wait says on standard error what it is waiting for and why, and again whenever the reason changes.

use std::time::{Duration, Instant};

use clap::Args;
use drover_views::BytesView;

use crate::bar::Bar;
use crate::failure::{CliError, Result};
use crate::output::Output;
use crate::units::parse_duration;

/// Default of `--timeout` for changes that take seconds.
pub const WAIT_DEFAULT: &str = "60s";
/// How often a state that is waited for is asked for.
pub const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A wait that is shorter than this is not worth a line.
const NOTICE_DELAY: Duration = Duration::from_secs(1);

/// How to wait for the change of a VM.
#[derive(Debug, Args)]
pub struct WaitArgs {
    /// Do not wait for the result
    #[arg(long)]
    pub no_wait: bool,
    /// Stop waiting after this time
    #[arg(long, value_parser = parse_duration, default_value = WAIT_DEFAULT, value_name = "DURATION")]
    pub timeout: Duration,
}

/// The option of a command whose wait depends on the amount of data.
#[derive(Clone, Copy, Debug, Args)]
pub struct TimeoutArg {
    /// Stop waiting after this time [default: no limit]
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    timeout: Option<Duration>,
}

impl TimeoutArg {
    /// The deadline, counted from now.
    pub fn deadline(self) -> Deadline {
        Deadline::after(self.timeout)
    }
}

/// The end of a time limit, which several waits of a command can share.
#[derive(Clone, Copy, Debug)]
pub struct Deadline {
    begun: Instant,
    timeout: Option<Duration>,
}

impl Deadline {
    /// The deadline `timeout` from now; `None` for no limit.
    pub fn after(timeout: impl Into<Option<Duration>>) -> Self {
        Self {
            begun: Instant::now(),
            timeout: timeout.into(),
        }
    }

    /// No limit.
    pub fn never() -> Self {
        Self::after(None::<Duration>)
    }

    /// The remaining time; `None` for no limit.
    pub fn left(self) -> Option<Duration> {
        self.timeout
            .map(|timeout| timeout.saturating_sub(self.begun.elapsed()))
    }

    /// This deadline, or `limit` from now if that is earlier.
    pub fn within(self, limit: Duration) -> Self {
        match self.left() {
            Some(left) if left <= limit => self,
            _ => Self::after(limit),
        }
    }

    /// Whether the time is over.
    pub fn has_passed(self) -> bool {
        self.left() == Some(Duration::ZERO)
    }

    /// Resolves when the time is over.
    pub async fn passed(self) {
        match self.timeout {
            Some(timeout) => tokio::time::sleep(timeout.saturating_sub(self.begun.elapsed())).await,
            None => std::future::pending().await,
        }
    }

    /// The error of a wait for `what` that has reached the deadline. `sequel` says what happens now.
    pub fn error(self, what: &str, sequel: &str) -> CliError {
        let seconds = self.timeout.unwrap_or_default().as_secs_f32();
        CliError::timed_out(format!("timed out after {seconds} s waiting for {what}")).followed_by(sequel)
    }
}

/// What to wait for, and how.
#[derive(Clone, Debug)]
pub struct Wait {
    /// Where notes go.
    pub out: Output,
    /// Completes "waiting for …".
    pub what: String,
    /// When to give up.
    pub deadline: Deadline,
    /// What happens if the wait ends early, for the error's message.
    pub sequel: String,
    /// Between an answer and the next request.
    pub interval: Duration,
    /// Time before the first note.
    pub notice_delay: Duration,
    /// Whether Ctrl-C ends the wait with an error. Afterwards it no longer ends the process by itself.
    pub handles_interrupt: bool,
}

/// What an answer means for a wait.
#[derive(Debug)]
pub enum WaitStatus {
    /// The state is reached.
    Done,
    /// Not yet, for this reason; empty if none is known.
    Pending(String),
    /// Not yet, data is being copied.
    Progress(BytesView),
    /// It will not be reached.
    Failed(CliError),
}

impl Wait {
    /// A wait for an operation that the cluster continues without `ctl`.
    pub fn new(out: Output, what: impl Into<String>, deadline: Deadline) -> Self {
        Self {
            out,
            what: what.into(),
            deadline,
            sequel: "the operation continues".to_owned(),
            interval: POLL_INTERVAL,
            notice_delay: NOTICE_DELAY,
            handles_interrupt: true,
        }
    }

    /// The same wait with another sequel.
    pub fn with_sequel(mut self, sequel: impl Into<String>) -> Self {
        self.sequel = sequel.into();
        self
    }

    /// The same wait, whose sequel says how to cancel operation `id`.
    pub fn with_cancel_hint(self, id: &str) -> Self {
        let sequel = format!("the operation continues, `ctl operation cancel {id}` cancels it");
        self.with_sequel(sequel)
    }

    /// Asks until `status` says that the state is reached, and returns that answer. Asks at least once, whatever the timeout.
    pub async fn until<T>(
        self,
        ask: impl AsyncFn() -> Result<T>,
        mut status: impl FnMut(&T) -> WaitStatus,
    ) -> Result<T> {
        let mut notes = Notes {
            begun: Instant::now(),
            last: String::new(),
            bar: None,
        };
        let poll = async {
            loop {
                let answer = ask().await?;
                if self.is_done(status(&answer), &mut notes)? {
                    return Ok::<T, CliError>(answer);
                }
                tokio::time::sleep(self.interval).await;
            }
        };
        tokio::select! {
            ended = poll => ended,
            _ = tokio::signal::ctrl_c(), if self.handles_interrupt => {
                Err(CliError::interrupted(format!("stopped waiting for {}", self.what)).followed_by(&self.sequel))
            }
        }
    }

    /// Reports a status; an error if the wait has failed or timed out.
    fn is_done(&self, status: WaitStatus, notes: &mut Notes) -> Result<bool> {
        let mut subject = self.what.clone();
        match status {
            WaitStatus::Done => return Ok(true),
            WaitStatus::Failed(failure) => return Err(failure),
            WaitStatus::Progress(progress) => {
                let label = format!("waiting for {subject}:");
                let bar = notes.bar.get_or_insert_with(|| Bar::new(self.out, &label));
                bar.show(&label, Some(progress));
            }
            WaitStatus::Pending(why) => {
                if !why.is_empty() {
                    subject = format!("{subject}: {why}");
                }
                if notes.last != subject && notes.begun.elapsed() >= self.notice_delay {
                    // Clears a bar from the terminal.
                    notes.bar = None;
                    self.out.note(&format!("waiting for {subject}"));
                    notes.last.clone_from(&subject);
                }
            }
        }
        if self.deadline.has_passed() {
            return Err(self.deadline.error(&subject, &self.sequel));
        }
        Ok(false)
    }
}

/// What a wait has shown so far.
struct Notes {
    begun: Instant,
    last: String,
    bar: Option<Bar>,
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::failure::Exit;
    use crate::output::Format;

    fn wait(timeout: Option<Duration>) -> Wait {
        let out = Output {
            format: Format::Table,
            quiet: true,
        };
        Wait {
            interval: Duration::ZERO,
            handles_interrupt: false,
            ..Wait::new(out, "three", Deadline::after(timeout))
        }
    }

    /// Waits for the third answer, with this timeout; returns also how often it asked.
    async fn third(timeout: Option<Duration>) -> (Result<u32>, u32) {
        let asked = Cell::new(0);
        let ask = async || {
            asked.set(asked.get() + 1);
            Ok(asked.get())
        };
        let status = |number: &u32| match number {
            3 => WaitStatus::Done,
            _ => WaitStatus::Pending(format!("only {number}")),
        };
        let ended = wait(timeout).until(ask, status).await;
        (ended, asked.get())
    }

    #[tokio::test]
    async fn a_wait_ends_with_the_answer_that_has_the_state() {
        let (ended, asked) = third(None).await;
        assert_eq!((ended.unwrap(), asked), (3, 3));
    }

    #[tokio::test]
    async fn a_wait_without_time_asks_once_and_says_what_is_missing() {
        let (ended, asked) = third(Some(Duration::ZERO)).await;
        let failure = ended.unwrap_err();
        assert_eq!((failure.exit, asked), (Exit::TimedOut, 1));
        assert_eq!(
            failure.message,
            "timed out after 0 s waiting for three: only 1; the operation continues"
        );
    }

    #[tokio::test]
    async fn a_state_that_will_not_come_ends_the_wait() {
        let status = |(): &()| WaitStatus::Failed(CliError::new(Exit::Refused, "vm_state", "stopped"));
        let ended = wait(None).until(async || Ok(()), status).await;
        assert_eq!(ended.unwrap_err().exit, Exit::Refused);
    }
}
