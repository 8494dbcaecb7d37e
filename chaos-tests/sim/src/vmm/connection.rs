//! The connection between source and target. It carries the control channel and the one page stream together.

use std::time::Duration;

use drover_migration::codec::{Message, StreamEnd};
use drover_migration::post_copy::TIMEOUT_FACTOR;
use drover_migration::transport::{IDLE_TIMEOUT, SLOW_PEER_FACTOR, StreamError};
use drover_proto::{ApiError, Code};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use crate::kernel::net::stream::Stream;
use crate::kernel::random;

/// What source and target send each other.
pub enum Packet {
    /// A message on the control channel.
    Message(Message),
    /// Pages.
    Pages {
        /// Whether they are on the page stream, and not on the control channel.
        on_stream: bool,
        /// Round and page numbers, encoded as a frame of zero pages.
        frame: Vec<u8>,
        /// The content, eight bytes a page.
        data: Vec<u8>,
    },
    /// The end of a round on the page stream.
    StreamEnd(StreamEnd),
}

/// The error for a connection that is lost.
pub fn lost(what: &str) -> ApiError {
    ApiError::new(Code::LinkLost, what)
}

/// One side's end.
pub struct Connection {
    /// `None` after [`Connection::hang_up`].
    stream: Option<Stream<Packet>>,
    cancelled: watch::Receiver<bool>,
    timeout: Duration,
    silent_since: Instant,
}

impl Connection {
    /// The real timeout is much longer while the peer's host answers keepalives. Here it is one of the two by chance.
    pub fn new(stream: Stream<Packet>, cancelled: watch::Receiver<bool>) -> Self {
        let factor = if random::chance(25) { SLOW_PEER_FACTOR } else { 1 };
        Self {
            stream: Some(stream),
            cancelled,
            timeout: IDLE_TIMEOUT * factor,
            silent_since: Instant::now(),
        }
    }

    /// Whether the migration was cancelled.
    pub fn is_cancelled(&self) -> bool {
        *self.cancelled.borrow()
    }

    /// Closes the stream. Until [`Connection::replace`] nothing is sent or received, and nothing times out.
    pub fn hang_up(&mut self) {
        self.stream = None;
    }

    /// Continues on another stream.
    pub fn replace(&mut self, stream: Stream<Packet>) {
        self.stream = Some(stream);
        self.restart_timeout();
    }

    /// The source waits longer for its target from now on.
    pub fn begin_post_copy(&mut self) {
        self.timeout = self.timeout.max(IDLE_TIMEOUT * TIMEOUT_FACTOR);
    }

    /// Counts the peer's silence from now on.
    pub fn restart_timeout(&mut self) {
        self.silent_since = Instant::now();
    }

    /// Sends a packet. A failure shows at the next [`Connection::receive`].
    pub fn send(&self, packet: Packet) {
        if let Some(stream) = &self.stream {
            stream.send(packet);
        }
    }

    /// The next packet, or `None` at `until`.
    pub async fn receive(&mut self, until: Option<Instant>) -> Result<Option<Packet>, StreamError> {
        let Some(stream) = &mut self.stream else {
            sleep_until(until.ok_or_else(|| lost("the link is closed"))?).await;
            let is_cancelled = *self.cancelled.borrow();
            return if is_cancelled {
                Err(StreamError::Cancelled)
            } else {
                Ok(None)
            };
        };
        let lost_at = self.silent_since + self.timeout;
        let wake_at = until.map_or(lost_at, |until| until.min(lost_at));
        tokio::select! {
            biased;
            _ = self.cancelled.wait_for(|cancelled| *cancelled) => Err(StreamError::Cancelled),
            packet = stream.recv() => {
                self.silent_since = Instant::now();
                Ok(Some(packet.ok_or_else(|| lost("the peer closed the link"))?))
            }
            () = sleep_until(wake_at) => {
                if wake_at < lost_at { Ok(None) } else { Err(lost("the peer is silent").into()) }
            }
        }
    }
}
