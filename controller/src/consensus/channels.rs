//! Authenticated connections to the other members.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use drover_pki::{Credentials, Link, PING_TIMEOUT, controller_dns, dial_watched};
use tonic::transport::Endpoint;

use super::types::Address;

/// Least time that a peer has to accept a connection, and to acknowledge data.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Closes a dead connection early, so that a repaired network is used at once and not after TCP's retransmission
/// backoff.
const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(500);

/// One connection per peer, opened on first use.
pub(crate) struct Channels {
    credentials: Arc<Credentials>,
    answer_timeout: Duration,
    made: BTreeMap<(u64, Address), Result<Link, String>>,
}

impl Channels {
    /// `answer_timeout`: how long peers may be silent that are not given up. Closing a connection earlier would cost an
    /// overloaded peer another handshake, again and again.
    pub(crate) fn new(credentials: Arc<Credentials>, answer_timeout: Duration) -> Self {
        Self {
            credentials,
            answer_timeout: answer_timeout.max(CONNECT_TIMEOUT),
            made: BTreeMap::new(),
        }
    }

    /// The connection to `peer`.
    pub(crate) fn to(&mut self, peer: u64, node: &Address) -> Result<Link, String> {
        let made = self.made.entry((peer, node.clone()));
        made.or_insert_with(|| connect(&self.credentials, node, self.answer_timeout))
            .clone()
    }
}

fn connect(credentials: &Arc<Credentials>, node: &Address, answer_timeout: Duration) -> Result<Link, String> {
    let endpoint = Endpoint::from_shared(format!("http://{}", node.addr))
        .map_err(|error| error.to_string())?
        .connect_timeout(answer_timeout)
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT)
        .keep_alive_while_idle(true);
    let addr = node.addr.clone();
    let dial = move || dial_watched(addr.clone(), answer_timeout);
    credentials
        .link(&endpoint, &controller_dns(Some(&node.name)), dial)
        .map_err(|error| error.to_string())
}
