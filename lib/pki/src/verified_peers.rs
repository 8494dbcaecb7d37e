//! Identifies the peer of each request, and refuses it if its certificate is revoked.
//!
//! Parsing and signatures are cached, so that heartbeats and calls to witnesses stay cheap. The revocations are looked up every
//! time, so they also apply to open connections. A certificate's expiry only refuses new connections.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};

use drover_proto::ApiError;
use drover_proto::v1::Revocations;

use crate::{VerifiedPeer, check_descent};

/// Certificates that are cached: one for each connection that a controller accepts.
const PEERS_MAX: usize = 8192;

/// Certificates by their bytes, each with the `daemon_revision` at which its descent was verified.
#[derive(Debug, Default)]
pub struct VerifiedPeers(Mutex<HashMap<Vec<u8>, (VerifiedPeer, u64)>>);

impl VerifiedPeers {
    /// The caller, unless it belongs to another cluster or `revocations` cover it.
    pub fn admit<T>(
        &self,
        call: &tonic::Request<T>,
        cluster: &str,
        revocations: &Revocations,
    ) -> Result<VerifiedPeer, ApiError> {
        let peers = || self.0.lock().unwrap_or_else(PoisonError::into_inner);
        // The simulator's network has no chains.
        let chain = call.peer_certs().unwrap_or_default();
        let known = chain.first().and_then(|own| peers().get(&**own).cloned());
        if let Some((peer, _)) = known.filter(|(_, revision)| *revision == revocations.daemon_revision) {
            revocations.check(&peer.certificate)?;
            return Ok(peer);
        }
        let peer = VerifiedPeer::of_request(call, cluster)?;
        revocations.check(&peer.certificate)?;
        if let Some(own) = chain.first() {
            check_descent(&chain, revocations.anchor.as_ref())?;
            let mut peers = peers();
            if peers.len() >= PEERS_MAX {
                peers.clear();
            }
            peers.insert(own.to_vec(), (peer.clone(), revocations.daemon_revision));
        }
        Ok(peer)
    }
}
