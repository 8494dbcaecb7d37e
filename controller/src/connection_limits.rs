//! Limits of the connections to this controller's ports.

use std::time::Duration;

use drover_pki::{PING_TIMEOUT, Room};

/// Connections for a thousand agents and for administrators, possibly behind a single address.
pub(crate) const CONNECTIONS: Room = Room {
    all: 8192,
    neighbours: 4096,
};
/// Connections for browsers and programs. Anybody may open one, so no address gets more than a small part.
pub(crate) const API_CONNECTIONS: Room = Room {
    all: 8192,
    neighbours: 256,
};
/// Detects clients that are gone without closing the connection.
pub(crate) const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
pub(crate) const KEEPALIVE_TIMEOUT: Duration = PING_TIMEOUT;
/// How long open calls may take when the process stops; long polls are cut off.
pub(crate) const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);
