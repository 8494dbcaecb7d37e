//! Authenticated connections to the other members.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use drover_pki::{Credentials, Link, LinkState, PING_TIMEOUT, TwoLinks, controller_dns, dial_watched};
use tonic::transport::Endpoint;

use super::types::Address;

/// Minimum timeout for a peer to accept a connection or acknowledge data.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Closes a dead connection early, so that a repaired network is used at once and not after TCP's retransmission
/// backoff.
const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(500);

/// One connection per peer and link, opened on first use.
pub(crate) struct Channels {
    credentials: Arc<Credentials>,
    answer_timeout: Duration,
    keepalive: Duration,
    made: BTreeMap<(u64, Address), Result<Arc<TwoLinks>, String>>,
}

impl Channels {
    /// `answer_timeout` is how long a peer may be silent before its connection is closed. Closing earlier would force
    /// an overloaded peer through repeated handshakes.
    pub(crate) fn new(credentials: Arc<Credentials>, answer_timeout: Duration) -> Self {
        Self {
            credentials,
            answer_timeout: answer_timeout.max(CONNECT_TIMEOUT),
            keepalive: KEEPALIVE_INTERVAL,
            made: BTreeMap::new(),
        }
    }

    /// Lengthens the ping interval. A leader calls at least once per `answer_timeout`, which detects dead connections.
    pub(crate) fn with_rare_pings(mut self) -> Self {
        self.keepalive += self.answer_timeout;
        self
    }

    pub(crate) fn to(&mut self, peer: u64, node: &Address) -> Result<Link, String> {
        Ok(self.links(peer, node)?.link())
    }

    /// See [`TwoLinks::state`].
    pub(crate) fn state(&mut self, peer: u64, node: &Address) -> Option<LinkState> {
        self.links(peer, node).ok()?.state()
    }

    fn links(&mut self, peer: u64, node: &Address) -> Result<Arc<TwoLinks>, String> {
        let made = self.made.entry((peer, node.clone())).or_insert_with(|| {
            let (credentials, answer_timeout) = (self.credentials.clone(), self.answer_timeout);
            let (dns_name, keepalive) = (controller_dns(Some(&node.name)), self.keepalive);
            let to = move |addr: &str| connect(&credentials, &dns_name, addr, answer_timeout, keepalive);
            TwoLinks::new(&node.addr, self.credentials.second_ips(), may_repeat, to)
        });
        made.clone()
    }
}

/// Whether a call is safe to retry. A duplicate first chunk would restart a snapshot, and `Join` writes to the log.
fn may_repeat(path: &str) -> bool {
    !path.ends_with("/InstallSnapshot") && !path.ends_with("/Join")
}

fn connect(
    credentials: &Arc<Credentials>,
    dns_name: &str,
    addr: &str,
    answer_timeout: Duration,
    keepalive: Duration,
) -> Result<Link, String> {
    let endpoint = Endpoint::from_shared(format!("http://{addr}"))
        .map_err(|error| error.to_string())?
        .connect_timeout(answer_timeout)
        .http2_keep_alive_interval(keepalive)
        .keep_alive_timeout(PING_TIMEOUT)
        .keep_alive_while_idle(true);
    let addr = addr.to_owned();
    let dial = move || dial_watched(addr.clone(), answer_timeout);
    credentials
        .link(&endpoint, dns_name, dial)
        .map_err(|error| error.to_string())
}
