//! The leader's task for one target. It sends the pending message until the target accepts it, or calls the heartbeat URL.
//!
//! A courier has no queue: the record says what is pending. So a hung target delays nothing but its own messages.

use std::sync::Arc;
use std::time::Duration;

use drover_notify::Refusal;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{NotifyCredentials, NotifyTarget, RecordDelivery};
use drover_state::State;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use super::message::pending_message;
use super::sender::{Backoff, Failure, NotifySender, settings_of};
use crate::consensus::Consensus;
use crate::problems::ProblemList;

/// Pause before a proposal or a confirmation of the lead is tried again.
const LOG_RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Minimum time between two records of a failing target's reason. Some servers put a request ID into each answer.
const REASON_INTERVAL: Duration = Duration::from_secs(600);
/// A daily quota has ended after this time, in ms.
const QUOTA_MS_MAX: u64 = 25 * 3_600_000;

/// The leader's list of problems.
pub(super) type Lists = watch::Receiver<Option<Arc<ProblemList>>>;

pub(super) type Settings = (NotifyTarget, NotifyCredentials);

/// Whether the pause after a failed attempt to send `notice` with `settings` ends early. A successful test ends it, and so
/// do another message and other settings.
pub(super) fn is_retry_due(state: &State, name: &str, notice: u64, settings: &Settings) -> bool {
    let delivery = state.delivery(name);
    delivery.is_none_or(|delivery| delivery.failure.is_none() || delivery.pending != notice)
        || settings_of(state, name).as_ref() != Some(settings)
}

/// The number of entries that no recipient gets if a refused message is given up. `None`: later messages wait for it.
fn missed_entries(refusal: Refusal, entries: usize, failing_ms: u64) -> Option<u32> {
    match refusal {
        Refusal::Unexplained if failing_ms < QUOTA_MS_MAX => None,
        Refusal::Message | Refusal::Unexplained => Some(u32::try_from(entries).unwrap_or(u32::MAX)),
        Refusal::SomeRecipients => Some(0),
    }
}

pub(super) struct Courier {
    consensus: Consensus,
    sender: NotifySender,
    lists: Lists,
    name: String,
    joined: u64,
    /// The settings of the last attempt to send a message.
    tried: Option<Settings>,
    backoff: Backoff,
    recorded_at: Option<Instant>,
}

impl Courier {
    pub(super) fn new(
        consensus: Consensus,
        sender: NotifySender,
        lists: Lists,
        name: String,
        joined: u64,
    ) -> Self {
        Self {
            consensus,
            sender,
            lists,
            name,
            joined,
            tried: None,
            backoff: Backoff::default(),
            recorded_at: None,
        }
    }

    pub(super) async fn run(mut self) {
        while let Some((target, credentials)) = self.consensus.read(|state| settings_of(state, &self.name)) {
            match target.heartbeat_ms {
                0 => self.send_next().await,
                _ => self.beat(&target, &credentials).await,
            }
        }
    }

    /// Waits for a message, and makes one attempt.
    async fn send_next(&mut self) {
        let next = |state: &State| {
            let delivery = (state.delivery(&self.name)).filter(|delivery| delivery.joined == self.joined)?;
            let list = self.lists.borrow().clone();
            let problems = list.as_ref().map_or(&[][..], |list| &list.problems[..]);
            let message = pending_message(state, &self.name, problems)?;
            Some((settings_of(state, &self.name)?, delivery.pending, message))
        };
        let (settings, notice, message) = self.consensus.wait_for(next).await;
        if self.tried.as_ref() != Some(&settings) {
            // The long pause and the recorded reason belong to the former settings.
            (self.backoff, self.recorded_at) = (Backoff::default(), None);
            self.tried = Some(settings.clone());
        }
        let (target, credentials) = &settings;
        let outcome = self.sender.send(target, credentials, &message).await;
        if outcome.is_ok() {
            tracing::info!(
                name = self.name,
                id = message.id,
                title = message.title,
                "notified"
            );
        }
        let refusal = outcome.as_ref().err().and_then(|failure| failure.refusal);
        let failing_ms = self.consensus.read(|state| {
            let failure = state.notify_failure(&self.name);
            failure.map_or(0, |failure| {
                self.consensus.now_ms(state).saturating_sub(failure.since_ms)
            })
        });
        let entries = message.entries.len() + message.omitted;
        let refused = refusal.and_then(|refusal| missed_entries(refusal, entries, failing_ms));
        if let Some(pause) = self.record(notice, outcome, refused).await {
            let is_due = |state: &State| is_retry_due(state, &self.name, notice, &settings);
            self.consensus.wait_until(pause, is_due).await;
        }
    }

    /// Calls the URL only with a confirmed lead, so that the calls stop with the quorum. Returns when the next call is due.
    async fn beat(&mut self, target: &NotifyTarget, credentials: &NotifyCredentials) {
        if self.consensus.linearize().await.is_err() {
            return sleep(LOG_RETRY_PAUSE).await;
        }
        let (began, interval) = (Instant::now(), Duration::from_millis(target.heartbeat_ms));
        let outcome = self.sender.heartbeat(target, credentials).await;
        let pause = self.record(0, outcome, None).await;
        sleep_until(began + pause.map_or(interval, |pause| pause.min(interval))).await;
    }

    /// Records the outcome of a call if it changes anything. After a failure, returns the pause before the next attempt.
    /// `refused` is the value of `RecordDelivery.refused`.
    async fn record(
        &mut self,
        notice: u64,
        outcome: Result<(), Failure>,
        refused: Option<u32>,
    ) -> Option<Duration> {
        let delivery = self.consensus.read(|state| state.delivery(&self.name).cloned());
        let (known, was_refused) =
            delivery.map_or((None, None), |delivery| (delivery.failure, delivery.refused));
        let (is_news, pause) = match &outcome {
            Ok(()) => {
                self.backoff = Backoff::default();
                (notice != 0 || known.is_some(), None)
            }
            Err(error) => {
                tracing::warn!(name = self.name, %error, "a notification target has failed");
                let may_update = self.recorded_at.is_none_or(|at| at.elapsed() >= REASON_INTERVAL);
                let is_news = known.is_none_or(|known| may_update && known.message != error.reason)
                    || refused.is_some() != was_refused.is_some();
                (is_news, Some(self.backoff.next_pause()))
            }
        };
        if is_news {
            let result = Kind::RecordDelivery(RecordDelivery {
                target: self.name.clone(),
                joined: self.joined,
                notice,
                error: outcome.err().map(|failure| failure.reason).unwrap_or_default(),
                refused,
            });
            // Without this record the message would be sent again. The task ends with the leadership.
            while self.consensus.propose_as_leader(result.clone()).await.is_err() {
                sleep(LOG_RETRY_PAUSE).await;
            }
            self.recorded_at = Some(Instant::now());
        }
        pause
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unexplained_refusal_is_given_up_only_after_a_daily_quota_has_ended() {
        let after = |hours: u64| missed_entries(Refusal::Unexplained, 3, hours * 3_600_000);
        assert_eq!([0, 24, 25].map(after), [None, None, Some(3)]);
    }
}
