//! Keeps a post-copy alive while its control channel is broken.
//!
//! ```text
//!  up ──LinkBroken──▶ down ──Reconnected──▶ up: Ready again, then every missing page is requested
//!                       └──the timeout, or the source has ended──▶ Ended{postcopy_lost}
//! ```
//!
//! The timeout counts until the source has answered a request, so connections that carry nothing do not extend it.
//! If the channel breaks before the VM may run, the attempt fails safely: the source still has the whole VM.

use std::time::Duration;

use drover_proto::v1::MigrationPhase;
use drover_proto::{ApiError, Code};

use super::{State, TargetProtocol};
use crate::handshake::feature;
use crate::stream_auth::StreamAuth;
use crate::target::events::{Action, Event};

/// Interval of progress reports while the link is down.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// The state of the control channel.
#[derive(Debug, Default)]
pub(super) struct Link {
    /// Reconnect timeout; `None` if the driver accepts no new connection.
    timeout: Option<Duration>,
    /// When and why the link broke, until the source answers again.
    lost: Option<(Duration, ApiError)>,
    is_down: bool,
}

impl Link {
    pub(super) fn refused_features(&self) -> u32 {
        self.timeout.map_or(feature::RECONNECT, |_| 0)
    }

    pub(super) fn on_answer(&mut self) {
        self.lost = None;
    }

    /// Milliseconds since the link went down, at least 1; 0 if it is up.
    pub(super) fn lost_ms(&self, now: Duration) -> u64 {
        match &self.lost {
            Some((since, _)) if self.is_down => {
                u64::try_from(now.saturating_sub(*since).as_millis()).map_or(u64::MAX, |ms| ms.max(1))
            }
            _ => 0,
        }
    }
}

impl TargetProtocol {
    /// Agrees to the feature `RECONNECT`: a post-copy waits for a new control channel for at most `timeout`.
    #[must_use]
    pub fn with_reconnect(mut self, timeout: Duration) -> Self {
        self.link.timeout = Some(timeout);
        self
    }

    /// The credentials that a new control channel must present; `None` if `RECONNECT` was not negotiated.
    pub fn reconnect_auth(&self) -> Option<StreamAuth> {
        self.has_feature(feature::RECONNECT).then_some(StreamAuth {
            streams: 1,
            plaintext: false,
            token: self.expected.token,
        })
    }

    /// Whether a post-copy has no control channel.
    pub fn is_waiting_for_link(&self) -> bool {
        self.link.is_down && self.state == State::PostCopy
    }

    /// To be called regularly in a post-copy: reports the wait for a new control channel, or ends it.
    /// `source_ended`: the cluster knows that the source's VMM has ended.
    pub fn check_link<'a>(&mut self, now: Duration, source_ended: bool) -> Option<Vec<Action<'a>>> {
        let (since, cause) = self.link.lost.as_ref().filter(|_| self.is_waiting_for_link())?;
        let waited = now.saturating_sub(*since);
        let why = if source_ended {
            "the source's VMM has ended".to_owned()
        } else if self.link.timeout.is_none_or(|timeout| waited >= timeout) {
            format!("the source did not connect again within {} s", waited.as_secs())
        } else {
            let is_due = now.saturating_sub(self.reported_at) >= REPORT_INTERVAL;
            return is_due.then(|| vec![self.report(now, MigrationPhase::PostCopy)]);
        };
        let fault = ApiError::new(Code::LinkLost, format!("{why} ({})", cause.message));
        Some(self.fail(fault))
    }

    fn can_reconnect(&self) -> bool {
        self.state == State::PostCopy && self.marked_ready && self.has_feature(feature::RECONNECT)
    }

    /// Stops waiting for answers, and completes the post-copy if all pages have arrived without them.
    fn abandon_requests<'a>(&mut self, now: Duration) -> Option<Vec<Action<'a>>> {
        self.missing_pages.as_mut()?.request_again();
        if self.marked_ready {
            self.complete(now)
        } else {
            None
        }
    }

    /// The source has given up. A VM that has all its pages no longer needs it.
    pub(super) fn on_source_cancelled<'a>(&mut self, now: Duration, fault: ApiError) -> Vec<Action<'a>> {
        self.abandon_requests(now).unwrap_or_else(|| self.fail(fault))
    }

    pub(super) fn on_link_broken<'a>(&mut self, now: Duration, fault: ApiError) -> Vec<Action<'a>> {
        if let Some(actions) = self.abandon_requests(now) {
            return actions;
        }
        if !self.can_reconnect() {
            return self.handle(now, Event::ConnectionFailed(fault));
        }
        tracing::warn!(%fault, "the link to the source is lost; waiting for it to connect again");
        self.link.lost.get_or_insert((now, fault));
        self.link.is_down = true;
        vec![Action::HangUp, self.report(now, MigrationPhase::PostCopy)]
    }

    pub(super) fn on_reconnected<'a>(&mut self, now: Duration) -> Result<Vec<Action<'a>>, ApiError> {
        if !self.can_reconnect() {
            return Err(ApiError::new(
                Code::Internal,
                "unexpected event: the source has connected again outside a post-copy",
            ));
        }
        tracing::info!("the source has connected again");
        self.link.is_down = false;
        // The state of the page streams is unknown, so treat them as broken. Pages that still arrive are placed.
        (0..self.negotiated.streams).for_each(|stream| self.broken_streams |= 1 << stream);
        if let Some(missing_pages) = &mut self.missing_pages {
            missing_pages.request_again();
        }
        let ready = Action::Send(self.ready());
        Ok(vec![ready, self.report(now, MigrationPhase::PostCopy)])
    }
}
