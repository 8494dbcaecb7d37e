//! The page requests in flight, and how many pages may be requested before the guest needs them.
//!
//! The source answers in order, so a faulting page waits behind all pages in flight. That costs nothing while they only
//! fill the round trip, and adds delay once they queue at the link. The window therefore follows the latency of the
//! answers: it holds as many pages as arrive within one round trip plus a tolerated delay.

use std::collections::VecDeque;
use std::time::Duration;

/// The smallest window: a faulting page, and one neighbour that shows whether the link has room for more.
const PAGES_MIN: usize = 2;
/// The largest window, 16 MiB.
const PAGES_MAX: usize = 4096;
/// The tolerated delay is half a round trip, but at least this. Scheduling alone causes shorter delays.
const DELAY_MIN: Duration = Duration::from_micros(250);

#[derive(Debug)]
struct Request {
    sent_at: Duration,
    pages: usize,
    /// The value of [`Window::delivered`] at `sent_at`.
    delivered: u64,
    /// Whether it has at most one page and no request ahead of it, so that its latency is the current round trip.
    measures_round_trip: bool,
}

/// The unanswered requests of one control channel.
#[derive(Debug, Default)]
pub(super) struct Window {
    requests: VecDeque<Request>,
    /// The estimated window in pages, before [`PAGES_MIN`] is applied.
    size: usize,
    /// Pages that have arrived with content. Zero pages take no time, so they say nothing about the link.
    delivered: u64,
    round_trip: Option<Duration>,
}

impl Window {
    /// Number of requests in flight.
    pub fn requests(&self) -> usize {
        self.requests.len()
    }

    /// Number of further pages that fit, if the window has at least `size_min` pages.
    pub fn room(&self, size_min: usize) -> usize {
        let in_flight = self.requests.iter().map(|request| request.pages).sum();
        self.size.max(size_min).max(PAGES_MIN).saturating_sub(in_flight)
    }

    pub fn on_request(&mut self, now: Duration, pages: usize) {
        self.requests.push_back(Request {
            sent_at: now,
            pages,
            delivered: self.delivered,
            measures_round_trip: self.requests.is_empty() && pages <= 1,
        });
    }

    pub fn on_content(&mut self, pages: u64) {
        self.delivered = self.delivered.saturating_add(pages);
    }

    /// Ends the oldest request, if any, and adapts the window to its latency.
    pub fn on_answer(&mut self, now: Duration) {
        let Some(request) = self.requests.pop_front() else {
            return;
        };
        let latency = now.saturating_sub(request.sent_at);
        // The round trip may also rise, because the page streams fill the queues of the same link.
        let known = self.round_trip.filter(|_| !request.measures_round_trip);
        let round_trip = known.map_or(latency, |known| known.min(latency));
        self.round_trip = Some(round_trip);

        let tolerated = round_trip.saturating_add(DELAY_MIN.max(round_trip / 2));
        let delivered = u128::from(self.delivered - request.delivered);
        let fitting = delivered
            .saturating_mul(tolerated.as_nanos())
            .div_ceil(latency.as_nanos().max(1));
        let fitting =
            usize::try_from(fitting.min(2 * delivered)).map_or(PAGES_MAX, |pages| pages.min(PAGES_MAX));
        // Few pages may have been in flight, so a timely answer never shrinks the window, and a late one at most halves it.
        self.size = if latency <= tolerated {
            fitting.max(self.size)
        } else {
            fitting.clamp(self.size / 2, self.size)
        };
    }
}
