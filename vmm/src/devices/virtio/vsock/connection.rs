//! The host side of a connection to a port of the guest. Dropping it closes the connection.

use std::sync::Arc;

use drover_proto::{ApiError, Code};

use super::packet::PortPair;
use super::streams::{CloseReason, ReadResult};
use super::{Vsock, Wakeups};

/// A client's connection to a port of the guest. One task may send while another reads.
pub struct Connection {
    vsock: Arc<Vsock>,
    pair: PortPair,
    wakeups: Arc<Wakeups>,
}

impl Connection {
    pub(super) fn new(vsock: Arc<Vsock>, pair: PortPair, wakeups: Arc<Wakeups>) -> Self {
        Self { vsock, pair, wakeups }
    }

    /// Waits until the guest has accepted the connection, or returns why it has not.
    pub async fn opened(&self) -> Result<(), ApiError> {
        loop {
            if let Some(opened) = self.vsock.change(|state| state.streams.opened(self.pair)) {
                return opened.map_err(|reason| self.fault(reason));
            }
            self.wakeups.can_read.notified().await;
        }
    }

    /// Sends all of `bytes`; waits while the guest has no space. False: it accepts nothing any more.
    pub async fn send(&self, mut bytes: &[u8]) -> bool {
        while !bytes.is_empty() {
            match self.vsock.change(|state| state.streams.send(self.pair, bytes)) {
                None => return false,
                Some(0) => self.wakeups.can_send.notified().await,
                Some(taken) => bytes = &bytes[taken..],
            }
        }
        true
    }

    /// Finishes sending.
    pub fn finish(&self) {
        self.vsock.change(|state| state.streams.finish(self.pair));
    }

    /// Reads the next bytes, at most `max`, or waits for them.
    pub async fn read(&self, max: usize) -> ReadResult {
        loop {
            if let Some(result) = self.vsock.change(|state| state.streams.read(self.pair, max)) {
                return result;
            }
            self.wakeups.can_read.notified().await;
        }
    }

    /// The error for a connection that ended, unless both sides had finished.
    pub fn fault(&self, reason: CloseReason) -> ApiError {
        let port = self.pair.guest;
        let (code, message) = match reason {
            CloseReason::Closed => (Code::ConnectionReset, "the connection was closed".to_owned()),
            CloseReason::Refused => (
                Code::PortClosed,
                format!("no program in the guest listens on vsock port {port}"),
            ),
            CloseReason::Reset => (
                Code::ConnectionReset,
                format!("the guest has reset the connection to its port {port}"),
            ),
            CloseReason::DriverGone => (
                Code::ConnectionReset,
                "the guest's vsock driver has stopped: the guest is rebooting, has unloaded the driver, \
                 or has violated the protocol"
                    .to_owned(),
            ),
            CloseReason::Moved => (
                Code::VmMoved,
                "the VM has moved to another VMM; its connections do not move with it: connect again"
                    .to_owned(),
            ),
            CloseReason::Stopped => (Code::VmStopped, "the VM has stopped".to_owned()),
        };
        ApiError::new(code, message)
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.vsock.change(|state| {
            state.streams.close(self.pair);
            state.clients.remove(&self.pair);
        });
    }
}
