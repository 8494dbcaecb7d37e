//! Limits of the connections to this controller's ports.

use std::time::Duration;

use drover_pki::{PING_TIMEOUT, Room};

/// Connection limits sized for a thousand agents and for administrators, possibly behind a single address.
pub(crate) const CONNECTIONS: Room = Room {
    all: 8192,
    neighbours: 4096,
};
/// Connection limits of the API port. It needs no client certificate, so each address gets only a small share.
pub(crate) const API_CONNECTIONS: Room = Room {
    all: 8192,
    neighbours: 256,
};
/// Interval between keep-alive pings, which detect clients that vanished without closing the connection.
pub(crate) const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
pub(crate) const KEEPALIVE_TIMEOUT: Duration = PING_TIMEOUT;
/// How long open calls may take when the process stops; long polls are cut off.
pub(crate) const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);
